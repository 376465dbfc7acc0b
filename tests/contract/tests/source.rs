//! The lists that come from the product's source. A running cluster shows only some of their facts.

use contract::source::{self, File, Literal, literals};
use std::collections::BTreeSet;

/// The methods that search a text.
const SEARCHES: [&str; 9] = [
    ".contains(",
    ".ends_with(",
    ".find(",
    ".rsplit_once(",
    ".split_once(",
    ".starts_with(",
    ".strip_prefix(",
    ".strip_suffix(",
    ".trim_start_matches(",
];

/// Pulsar searches for these words in the output of CRIU, Linux, systemd, `ip` and clap.
const FOREIGN_WORDS: [&str; 6] = [
    "Error (",
    "rlimit: ",
    " (deleted)",
    "{ path=",
    "qdisc tbf",
    " dev",
];

/// The name of the constant whose value this literal is.
fn constant_name(literal: &Literal) -> Option<&str> {
    let declaration = literal.before.strip_suffix(":&str=")?;
    let (_, name) = declaration.rsplit_once("const")?;
    Some(name)
}

/// Whether some code searches a text for the constant of this name.
fn is_searched_for(files: &[File], name: &str) -> bool {
    let mut calls = files.iter().flat_map(|file| {
        let uses = file.code.match_indices(name);
        uses.map(|(at, _)| (&file.code[..at], &file.code[at + name.len()..]))
    });
    calls.any(|(before, after)| {
        let before = before.trim_end_matches(|c: char| c.is_ascii_lowercase() || "&:_".contains(c));
        ends_with_search(before) && after.starts_with([')', ','])
    })
}

fn ends_with_search(code: &str) -> bool {
    SEARCHES.iter().any(|search| code.ends_with(search))
}

fn has_words(text: &str) -> bool {
    text.contains(' ') && text.contains(char::is_alphabetic) && !FOREIGN_WORDS.contains(&text)
}

/// Some messages are a protocol: another node, an older daemon or a later command searches them.
#[test]
fn parsed_sentences_stay() {
    let files = source::product();
    let recorded = contract::recorded("sentences");
    let mut facts = BTreeSet::new();
    for literal in literals(&files, "") {
        let fact = format!("\"{}\"", literal.text);
        let is_searched = || {
            ends_with_search(&literal.before)
                || constant_name(literal).is_some_and(|name| is_searched_for(&files, name))
        };
        // The scan misses a sentence in a pattern, so the list has some lines that people added.
        if recorded.contains(&fact) || has_words(&literal.text) && is_searched() {
            facts.insert(fact);
        }
    }

    for literal in literals(&files, "workloads/services/src/reason") {
        if let Some(code) = literal.before.strip_suffix('=')
            && let Some((_, variant)) = code.rsplit_once(['{', ','])
            && variant.starts_with(char::is_uppercase)
            && variant.chars().all(char::is_alphabetic)
        {
            facts.insert(format!("Reason::{variant} \"{}\"", literal.text));
        }
    }
    contract::check("sentences", facts);
}

#[test]
fn problem_codes_stay() {
    let files = source::product();
    let mut facts = Vec::new();
    for literal in literals(&files, "server/reports/src/problem/codes.rs") {
        if literal.before.ends_with('=') {
            facts.push(literal.text.clone());
        }
    }
    contract::check("problem-codes", facts);
}

#[test]
fn routes_stay() {
    const SERVERS: [(&str, &str); 3] = [
        ("status page", "server/daemon/src/status_server/mod.rs"),
        ("Docker", "workloads/volumes/src/docker"),
        ("kubelet", "workloads/volumes/src/kubernetes"),
    ];

    let files = source::product();
    let recorded = contract::recorded("routes");
    let mut facts = Vec::new();
    for (server, place) in SERVERS {
        for literal in literals(&files, place) {
            let is_pattern = literal.after.starts_with("=>") || literal.after == "|";
            let fact = format!("{server}: {}", literal.text);
            if is_pattern && literal.text.starts_with('/') || recorded.contains(&fact) {
                facts.push(fact);
            }
        }
    }
    contract::check("routes", facts);
}

#[test]
fn environment_variables_stay() {
    // The first place that fits says who uses the variable.
    const USERS: [(&str, &str); 5] = [
        (
            "a rehearsal gets",
            "workloads/services/src/programs/shell/rehearse",
        ),
        ("a hook gets", "server/daemon/src/monitoring/hooks"),
        (
            "a service gets",
            "workloads/services/src/programs/shell/launch",
        ),
        (
            "a service gets",
            "workloads/services/src/programs/shell/program",
        ),
        ("pulsar uses", ""),
    ];
    const CALLS: [&str; 3] = ["env::var(", "env::var_os(", ".env("];

    let recorded = contract::recorded("variables");
    let mut facts = Vec::new();
    for file in source::product() {
        let mut users = USERS.iter();
        let (user, _) = users.find(|(_, at)| file.path.starts_with(at)).unwrap();
        if file.code.contains("EnvFilter::try_from_default_env(") {
            facts.push(format!("{user} RUST_LOG"));
        }

        for Literal { before, text, .. } in &file.literals {
            let exported = text.strip_prefix("export ");
            let exported = exported.and_then(|rest| rest.split_once('='));
            let name = exported.map_or(text.as_str(), |(name, _)| name);
            let is_name = name.chars().all(|c| c.is_ascii_uppercase() || c == '_');
            let is_of_build = before.ends_with("env!(");
            if !is_name || is_of_build {
                continue;
            }

            let fact = format!("{user} {name}");
            if name.starts_with("PULSAR_")
                || exported.is_some()
                || CALLS.iter().any(|call| before.ends_with(call))
                || recorded.contains(&fact)
            {
                facts.push(fact);
            }
        }
    }
    contract::check("variables", facts);
}

/// These are the values of the labels `layer` and `op` in the metrics.
#[test]
fn metered_operations_stay() {
    let mut facts = Vec::new();
    for file in source::product() {
        let mut layer = None;
        for Literal { before, text, .. } in &file.literals {
            if before.ends_with("meters!{") {
                layer = Some(text);
            } else if before.contains('}') {
                layer = None;
            } else if let Some(layer) = layer {
                facts.push(format!("layer=\"{layer}\" op=\"{text}\""));
            }
        }
    }
    contract::check("operations", facts);
}

/// The cluster tests provoke the common codes. Some others need damage, a signal or a panic.
#[test]
fn named_exit_codes_stay() {
    let mut facts = Vec::new();
    for file in source::product() {
        let is_of_fsck = file.path == "tools/src/offline/exit.rs";
        for statement in file.code.split(';') {
            if let Some((_, constant)) = statement.rsplit_once("const")
                && let Some((name, rest)) = constant.split_once(':')
                && let Some(("u8" | "i32", code)) = rest.split_once('=')
                && (is_of_fsck || name.starts_with("EXIT_"))
            {
                facts.push(format!("{name} {code}"));
            }
        }
    }
    contract::check("named-exit-codes", facts);
}

/// The language of `pulsar apply` refuses each key that its table of sections lacks.
#[test]
fn keys_of_services_stay() {
    let files = source::product();
    let literals = Vec::from_iter(literals(&files, "workloads/services/src/language"));

    let mut facts = Vec::new();
    for pair in literals.windows(2) {
        let section = pair[0];
        let keys = pair[1];
        if section.before.contains("Kind::") && keys.text.split(", ").count() > 3 {
            for key in keys.text.split(", ") {
                facts.push(format!("[{}] {key}", section.text));
            }
        }
    }
    contract::check("service-keys", facts);
}
