//! Rules about the source text that no compiler checks.

use std::fs;
use std::path::{Path, PathBuf};

/// Maximum number of lines in a source file, so that each has only one topic.
const FILE_LINES_MAX: usize = 2000;
/// Maximum number of words in a test's name.
const TEST_WORDS_MAX: usize = 7;
/// Maximum number of words in the guides, as `wc -w` counts them.
const GUIDE_WORDS_MAX: usize = 22_000;
/// The pages in `docs/` that are no guides: the references, and the pages for developers.
const NO_GUIDES: [&str; 8] = [
    "semantics",
    "commands",
    "settings",
    "problems",
    "protocol",
    "format",
    "kernel-cache",
    "testing",
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("the crate is in the workspace")
        .to_owned()
}

/// Lists the text files below a directory. It enters no mount, no build and no local cluster.
fn collect(dir: &Path, found: &mut Vec<(String, String)>) {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    for entry in fs::read_dir(dir).expect("the source tree can be read") {
        let entry = entry.expect("the source tree can be read");
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            let is_foreign = || {
                mounts.contains(&format!(" {} ", path.display())) || path.join("dev.json").exists()
            };
            if name != "target" && !name.starts_with('.') && !is_foreign() {
                collect(&path, found);
            }
        } else if [".rs", ".md", ".toml"].iter().any(|e| name.ends_with(e)) {
            let text = fs::read_to_string(&path).expect("source files are UTF-8");
            let name = path
                .strip_prefix(root())
                .unwrap_or(&path)
                .to_string_lossy()
                .into_owned();
            found.push((name, text));
        }
    }
}

fn files() -> Vec<(String, String)> {
    let mut found = Vec::new();
    collect(&root(), &mut found);
    found.sort();
    assert!(found.len() > 30, "the source tree was not found");
    found
}

fn sources() -> impl Iterator<Item = (String, String)> {
    // This file contains the forbidden words.
    files()
        .into_iter()
        .filter(|(name, _)| name.ends_with(".rs") && !name.ends_with("tests/tidy.rs"))
}

fn check(problems: Vec<String>) {
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

fn is_test(line: &str) -> bool {
    line.trim_start().starts_with("#[test]") || line.trim_start().starts_with("#[tokio::test")
}

#[test]
fn source_files_are_short() {
    let long = sources()
        .map(|(name, text)| (name, text.lines().count()))
        .filter(|(_, n)| *n > FILE_LINES_MAX);
    check(
        long.map(|(name, n)| format!("{name}: {n} lines, more than {FILE_LINES_MAX}: split it"))
            .collect(),
    );
}

#[test]
fn files_open_with_their_purpose() {
    let bare = sources()
        .filter(|(name, _)| !name.ends_with("/tests.rs"))
        .filter(|(_, text)| {
            !text
                .trim_start_matches("#!")
                .trim_start()
                .starts_with("//!")
        });
    check(
        bare.map(|(name, _)| {
            format!("{name}: does not open with //! (purpose, invariants, exclusions)")
        })
        .collect(),
    );
}

/// A test's name is one short sentence: subject, verb, result. The circumstances go into its
/// comment.
#[test]
fn test_names_are_short() {
    let mut problems = Vec::new();
    for (name, text) in sources() {
        let lines: Vec<&str> = text.lines().collect();
        for at in (0..lines.len()).filter(|at| is_test(lines[*at])) {
            let function = lines[at..]
                .iter()
                .find_map(|line| line.split_once("fn ")?.1.split_once('('));
            let (function, _) = function.expect("a test is a function");
            if function.split('_').count() > TEST_WORDS_MAX {
                problems.push(format!(
                    "{name}:{}: {function} has more than {TEST_WORDS_MAX} words",
                    at + 1
                ));
            }
        }
    }

    check(problems);
}

/// A test stands in the module `tests` of the code that it checks: inline, or in `tests.rs` and the
/// files below it. Each further test program would cost the build a link of its own.
#[test]
fn unit_tests_live_in_modules_named_tests() {
    // The first one mounts, so it needs a process of its own. The others exist only for the fuzzer,
    // and for the manual.
    const EXEMPT: [&str; 3] = [
        "fuse/tests/kernel.rs",
        "/decoders.rs",
        "tools/src/cli/reference.rs",
    ];

    let mut problems = Vec::new();
    for (name, text) in sources().filter(|(name, _)| {
        !name.starts_with("tests/") && !EXEMPT.iter().any(|end| name.ends_with(end))
    }) {
        let is_in_tests = name
            .split_once("/src/")
            .is_some_and(|(_, rest)| rest.split(['/', '.']).any(|part| part == "tests"));
        let before_tests = text.split("mod tests {").next().unwrap_or_default();
        if !is_in_tests && before_tests.lines().any(is_test) {
            problems.push(format!(
                "{name}: move its tests into a module `tests` below src"
            ));
        }
    }

    check(problems);
}

/// The words of a source, in lower case, each with its line. Text in quotes, and in backticks
/// within a comment, may name what users and older versions know, so it is left out.
fn words_of(text: &str) -> Vec<(usize, String)> {
    let mut words = Vec::new();
    let mut is_in_string = false;
    // Quotes within a raw string do not end it.
    for (at, line) in text
        .lines()
        .enumerate()
        .filter(|(_, line)| !(line.contains("r#\"") && line.contains("\"#")))
    {
        let line = ["\\\\", "\\\"", "'\"'"]
            .iter()
            .fold(line.to_owned(), |line, escape| line.replace(escape, " "));
        let is_comment = !is_in_string && line.trim_start().starts_with("//");
        let mut plain = String::new();
        let mut is_quoted = is_in_string;
        let mut last = ' ';
        for c in line.chars() {
            is_quoted ^= c == '"' || is_comment && c == '`';
            if c.is_ascii_uppercase() && last.is_ascii_lowercase() {
                plain.push(' ');
            }
            plain.push(if c.is_ascii_alphabetic() && !is_quoted {
                c.to_ascii_lowercase()
            } else {
                ' '
            });
            last = c;
        }

        is_in_string = is_quoted && !is_comment;
        words.extend(
            plain
                .split_whitespace()
                .map(|word| (at + 1, word.to_owned())),
        );
    }

    words
}

/// ARCHITECTURE.md explains the words that the code uses instead.
#[test]
fn sources_use_the_words_of_the_trade() {
    const REPLACED: [(&str, &str); 14] = [
        ("barred", "blocked"),
        ("bequest", "saved locks"),
        ("council", "voter"),
        ("door", "quiescer, or listen address"),
        ("farewell", "saved mount"),
        ("gate", "name barrier, or commit barrier"),
        ("keeper", "supervisor, or descriptor keeper"),
        ("ledger", "mount state, or quota file"),
        ("lobby", "connection limit"),
        ("parcel", "mount descriptors"),
        ("room", "space"),
        ("seat", "resource group"),
        ("shelf", "disk, or snapshot directory"),
        ("wave", "batch"),
    ];

    let mut problems = Vec::new();
    for (name, text) in sources() {
        for pair in words_of(&text).windows(2) {
            let (_, before) = &pair[0];
            let (line, word) = &pair[1];
            let Some((old, new)) = REPLACED
                .iter()
                .find(|(old, _)| word.strip_suffix('s').unwrap_or(word) == *old)
            else {
                continue;
            };

            let keeps_descriptors = ["fd", "descriptor"].contains(&before.as_str())
                || name.starts_with("daemon/src/mounts/");
            if *old != "keeper" || !keeps_descriptors {
                problems.push(format!("{name}:{line}: say {new} instead of {old}"));
            }
        }
    }

    check(problems);
}

#[test]
fn no_source_has_open_tasks() {
    let mut problems = Vec::new();
    for (name, text) in sources() {
        for (at, line) in text.lines().enumerate() {
            for word in [
                "TODO",
                "FIXME",
                "XXX",
                "HACK",
                "todo!(",
                "unimplemented!(",
                "dbg!(",
            ] {
                if line.contains(word) {
                    problems.push(format!("{name}:{}: {word}", at + 1));
                }
            }
        }
    }

    check(problems);
}

#[test]
fn no_file_names_its_build_machine() {
    // The directory of this checkout, and the user's home. Ignores a home that is empty or the root
    // directory.
    let checkout = Some(root().display().to_string());
    let places: Vec<String> = [checkout, std::env::var("HOME").ok()]
        .into_iter()
        .flatten()
        .map(|place| format!("{}/", place.trim_end_matches('/')))
        .filter(|place| place.len() > 2)
        .collect();
    let mut problems = Vec::new();
    for (name, text) in files() {
        for (at, line) in text.lines().enumerate() {
            for word in &places {
                // A checkout at /src is no part of `fs/src/`.
                let begins_path = |start: usize| {
                    !line[..start].ends_with(|c: char| c.is_alphanumeric() || "}*._".contains(c))
                };
                if line
                    .match_indices(word.as_str())
                    .any(|(start, _)| begins_path(start))
                {
                    problems.push(format!("{name}:{}: {word}", at + 1));
                }
            }
        }
    }

    check(problems);
}

/// An unbiased `select!` makes random choices that do not depend on the seed.
#[test]
fn select_is_biased_so_that_seeds_replay() {
    let mut problems = Vec::new();
    for (name, text) in sources() {
        // The command line and the daemon never run in the simulator.
        if name.starts_with("tools/") || name.starts_with("daemon/") {
            continue;
        }

        let lines: Vec<&str> = text.lines().collect();
        for (at, line) in lines.iter().enumerate() {
            let next = lines[at + 1..]
                .iter()
                .find(|l| !l.trim().is_empty() && !l.trim().starts_with("//"));
            if line.contains("select! {") && !next.is_some_and(|l| l.trim().starts_with("biased;"))
            {
                problems.push(format!("{name}:{}: select! without biased;", at + 1));
            }
        }
    }

    check(problems);
}

/// tokio's `watch` wakes waiters in a random order, but `cluster::watch` does not.
#[test]
fn simulated_code_avoids_tokio_watch() {
    let mut problems = Vec::new();
    for (name, text) in sources() {
        // The simulator runs neither the daemon nor the file system's interface to the kernel.
        if ["tools/", "daemon/", "fuse/"]
            .iter()
            .any(|place| name.starts_with(place))
        {
            continue;
        }
        for (at, line) in text.lines().enumerate() {
            let used = line.split("tokio::sync::").nth(1).is_some_and(|rest| {
                rest.starts_with("watch")
                    || rest.starts_with('{')
                        && rest.split([',', '{', '}', ' ']).any(|w| w == "watch")
            });
            if used && !line.trim_start().starts_with("//") {
                problems.push(format!(
                    "{name}:{}: tokio::sync::watch; use cluster::watch",
                    at + 1
                ));
            }
        }
    }

    check(problems);
}

/// Only shells can use the operating system.
#[test]
fn cores_are_pure() {
    let mut problems = Vec::new();
    for (name, text) in sources() {
        let layer = [
            "cluster/src/",
            "consensus/src/",
            "mirror/src/",
            "sld/src/",
            "fs/src/",
            "node/src/",
            "services/src/",
            "services/kv/src/",
        ]
        .iter()
        .find_map(|l| name.strip_prefix(l));

        let Some(inside) = layer else { continue };
        // Each product of `services` has a shell in its own folder.
        let in_product = inside
            .split_once('/')
            .filter(|_| name.starts_with("services/src/"));
        let is_shell =
            in_product.is_some_and(|(_, rest)| rest == "shell.rs" || rest.starts_with("shell/"));
        let is_shell = is_shell || name.starts_with("fs/src/transfer/receive");
        if is_shell
            || ["shell", "testing"]
                .iter()
                .any(|place| inside.starts_with(place))
            || inside.contains("tests")
        {
            continue;
        }

        // These shells call each other, so Rust's privacy cannot keep the cores out of them.
        let way_in = name.starts_with("services/src/").then_some("shell::");
        let code = text.split("#[cfg(test)]").next().unwrap_or_default();
        for (at, line) in code.lines().enumerate() {
            for word in [
                "std::thread",
                "spawn_blocking",
                "std::net",
                "std::fs::",
                "std::process",
                "rand::",
                "unsafe {",
            ]
            .into_iter()
            .chain(way_in)
            {
                if line.contains(word) && !line.trim_start().starts_with("//") {
                    problems.push(format!("{name}:{}: {word} outside a shell", at + 1));
                }
            }
        }
    }

    check(problems);
}

/// Rust compiles the body of an `async fn` again in each crate that awaits it. A crate at level 0
/// would even run its own, unoptimised copy.
#[test]
fn futures_leave_optimised_crates_in_boxes() {
    // These only poll the caller's future, or wait for a notification.
    const SMALL: [&str; 2] = ["cluster/src/watch.rs", "sld/src/calls.rs"];
    let mut problems = Vec::new();
    for (name, text) in sources() {
        let is_optimised = [
            "cluster/src/",
            "mirror/src/",
            "sld/src/",
            "fs/src/",
            "fuse/src/",
        ]
        .iter()
        .any(|c| name.starts_with(c));
        if !is_optimised || name.contains("test") || SMALL.contains(&name.as_str()) {
            continue;
        }

        let public = text
            .match_indices("pub fn ")
            .chain(text.match_indices("pub async fn "))
            .map(|(at, _)| (at, false));
        for (at, is_trait) in public.chain(
            text.match_indices("\npub trait ")
                .map(|(at, _)| (at + 1, true)),
        ) {
            let item = text[at..]
                .split(if is_trait { "\n}" } else { " {" })
                .next()
                .unwrap_or_default();
            if item.contains("async fn ") || item.contains("-> impl Future") {
                problems.push(format!(
                    "{name}:{}: return a BoxFuture",
                    text[..at].lines().count() + 1
                ));
            }
        }
    }

    check(problems);
}

/// An optimised crate would link the unoptimised generic functions of such a dependency, even
/// `Vec::len`.
#[test]
fn optimised_crates_depend_on_optimised_ones() {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).expect("the manifest can be read");
    let trial = manifest
        .split("[profile.trial.package]")
        .nth(1)
        .and_then(|rest| rest.split("\n[").next())
        .unwrap_or_default();
    let plain: Vec<&str> = trial
        .lines()
        .filter_map(|line| line.strip_suffix(".opt-level = 0"))
        .collect();
    let tree = "tree --offline --package pulsar-tools --edges normal,no-proc-macro --prefix depth"
        .split(' ');
    let tree = std::process::Command::new(env!("CARGO"))
        .args(tree)
        .current_dir(root())
        .output()
        .expect("cargo runs");
    let tree = String::from_utf8_lossy(&tree.stdout);

    assert!(
        plain.contains(&"pulsar-tools") && tree.contains("pulsar-fs"),
        "the profile or the crates were not found"
    );

    let mut path = Vec::<&str>::new();
    let mut problems = Vec::new();
    for line in tree.lines() {
        let (depth, rest) = line.split_at(line.find(|c: char| !c.is_ascii_digit()).unwrap_or(0));
        let name = rest.split(' ').next().unwrap_or_default();
        path.truncate(depth.parse().expect("a line begins with its depth"));
        if let Some(user) = path
            .last()
            .filter(|user| plain.contains(&name) && !plain.contains(user))
        {
            problems.push(format!(
                "Cargo.toml: {user} is optimised, and depends on {name} at level 0"
            ));
        }
        path.push(name);
    }

    check(problems);
}

#[test]
fn parts_of_fs_import_only_downwards() {
    const ORDER: [&str; 8] = [
        "charges", "error", "store", "ops", "upkeep", "snapshot", "quota", "transfer",
    ];

    let mut problems = Vec::new();
    for (name, text) in sources().filter(|(name, _)| !name.contains("test")) {
        let Some(own) = ORDER
            .iter()
            .position(|part| name.starts_with(&format!("fs/src/{part}")))
        else {
            continue;
        };

        let code = text.split("#[cfg(test)]\nmod ").next().unwrap_or_default();
        let above = ORDER[own + 1..]
            .iter()
            .filter(|part| code.contains(&format!("crate::{part}::")));
        problems.extend(
            above.map(|part| format!("{name}: imports {part}, which builds on {}", ORDER[own])),
        );
    }

    check(problems);
}

/// No signature shows a task-local value, and a `spawn` silently loses it. The one exception only
/// says why a call waits.
#[test]
fn no_task_local_value_switches_rules() {
    let found =
        sources().filter(|(name, text)| text.contains("task_local!") && name != "sld/src/calls.rs");
    check(
        found
            .map(|(name, _)| format!("{name}: pass an argument instead of a task-local value"))
            .collect(),
    );
}

/// The anchors that GitHub gives to the headings of a page.
fn anchors(page: &str) -> Vec<String> {
    let headings = page
        .split("```")
        .step_by(2)
        .flat_map(str::lines)
        .filter(|line| line.starts_with('#'));
    let kept = |c: char| c.is_alphanumeric() || " -_".contains(c);
    headings
        .map(|line| {
            line.trim_start_matches('#')
                .trim()
                .to_lowercase()
                .replace(|c| !kept(c), "")
                .replace(' ', "-")
        })
        .collect()
}

#[test]
fn links_in_documents_resolve() {
    let mut problems = Vec::new();
    for (name, text) in files()
        .into_iter()
        .filter(|(name, _)| name.ends_with(".md"))
    {
        let page = root().join(&name);
        let targets = text
            .split("](")
            .skip(1)
            .filter_map(|rest| rest.split(')').next());
        for target in targets.filter(|target| !target.contains("://")) {
            let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
            let path = if path.is_empty() {
                page.clone()
            } else {
                page.with_file_name(path)
            };
            let has_anchor = || {
                fs::read_to_string(&path)
                    .is_ok_and(|page| anchors(&page).iter().any(|one| one == anchor))
            };
            if !path.exists() || !anchor.is_empty() && !has_anchor() {
                problems.push(format!("{name}: link to {target}, which does not exist"));
            }
        }
    }

    check(problems);
}

#[test]
fn pages_that_comments_name_exist() {
    let mut problems = Vec::new();
    for (name, text) in sources() {
        let pages = text
            .split("docs/")
            .skip(1)
            .filter_map(|rest| Some(rest.split_once(".md")?.0));
        let pages = pages.filter(|page| page.chars().all(|c| c.is_ascii_lowercase() || c == '-'));
        let missing = pages.filter(|page| !root().join(format!("docs/{page}.md")).exists());
        problems.extend(
            missing.map(|page| format!("{name}: names docs/{page}.md, which does not exist")),
        );
    }

    check(problems);
}

/// An administrator can read all guides in an evening, and finds each from the README.
#[test]
fn guides_are_short_and_listed() {
    let readme = fs::read_to_string(root().join("README.md")).expect("the README can be read");
    let mut words = readme.split_whitespace().count();
    let mut problems = Vec::new();
    for (name, text) in files() {
        let page = name
            .strip_prefix("docs/")
            .and_then(|rest| rest.strip_suffix(".md"));
        if page.is_some_and(|page| !NO_GUIDES.contains(&page)) {
            words += text.split_whitespace().count();
            if !readme.contains(&format!("]({name})")) {
                problems.push(format!("README.md: no link to {name}"));
            }
        }
    }

    if words > GUIDE_WORDS_MAX {
        problems.push(format!(
            "the guides have {words} words, more than {GUIDE_WORDS_MAX}: cut the rare cases"
        ));
    }
    check(problems);
}

/// Every function that a document names must exist. (Shorter words are options, fields or system
/// calls.)
#[test]
fn functions_that_documents_name_exist() {
    let code: String = files()
        .into_iter()
        .filter(|(name, _)| name.ends_with(".rs"))
        .map(|(_, text)| text)
        .collect();
    let functions: std::collections::BTreeSet<&str> = code
        .split("fn ")
        .skip(1)
        .map(|rest| {
            rest.split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
                .next()
                .unwrap_or_default()
        })
        .collect();

    let mut problems = Vec::new();
    for (name, text) in files()
        .into_iter()
        .filter(|(name, _)| name.ends_with(".md"))
    {
        for word in text.split('`').skip(1).step_by(2) {
            let is_name = word
                .chars()
                .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_');
            if is_name && word.matches('_').count() >= 3 && !functions.contains(word) {
                problems.push(format!("{name}: {word} does not exist"));
            }
        }
    }

    check(problems);
}

/// A test that checks a promise quotes it in its doc comment, as `semantics.md: "The sentence."`
#[test]
fn quoted_promises_appear_in_the_manual() {
    let fold = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let manual = fold(
        &fs::read_to_string(root().join("docs/semantics.md")).expect("the manual can be read"),
    );
    let mut problems = Vec::new();
    let mut seen = 0;
    for (name, text) in sources() {
        let comments: Vec<&str> = text
            .lines()
            .filter_map(|line| line.trim_start().strip_prefix("///"))
            .collect();
        for rest in fold(&comments.join(" ")).split("semantics.md: \"").skip(1) {
            let sentence = rest.split('"').next().unwrap_or_default();
            seen += 1;
            if !sentence.ends_with('.') || !manual.contains(sentence) {
                problems.push(format!(
                    "{name}: docs/semantics.md does not say \"{sentence}\""
                ));
            }
        }
    }

    assert!(seen > 40, "only {seen} promises found");
    check(problems);
}

/// `pulsar explain` prints the rows of this page.
#[test]
fn manual_explains_every_problem_code() {
    let page = fs::read_to_string(root().join("docs/problems.md")).expect("the manual can be read");
    let rows = page.lines().filter(|line| line.matches(" | ").count() == 2);
    let explained: Vec<&str> = rows
        .filter_map(|row| row.strip_prefix("| `")?.split('`').next())
        .collect();
    let tools = sources().filter(|(name, _)| {
        ["node/", "services/", "daemon/", "tools/"]
            .iter()
            .any(|place| name.starts_with(place))
    });
    let code: String = tools
        .map(|(_, text)| text.split_whitespace().collect::<String>())
        .collect();
    let parts: Vec<&str> = code.split('"').collect();
    let is_code = |at: &&[&str]| {
        at[0].ends_with("Problem{code:") || at[0].ends_with("add(") && at[2].contains("Level::")
    };
    let used: Vec<&str> = parts.windows(3).filter(is_code).map(|at| at[1]).collect();

    assert!(used.len() > 10, "only {used:?} found");
    let missing = used
        .iter()
        .filter(|code| !explained.contains(code))
        .map(|code| format!("docs/problems.md lacks {code}"));
    let unused = explained
        .iter()
        .filter(|code| !parts.contains(code))
        .map(|code| format!("no problem has the code {code}"));
    check(missing.chain(unused).collect());
}

/// Cargo adds the features of `[dev-dependencies]` only when it builds tests. `./ci` would then
/// compile these libraries again, and all that depends on them.
#[test]
fn tests_add_no_feature_to_a_library() {
    let libraries = |edges: &str| {
        let tree = [
            "tree",
            "--frozen",
            "--workspace",
            "--prefix",
            "none",
            "--edges",
            edges,
            "--format",
            "{p} {f}",
        ];
        let tree = std::process::Command::new(env!("CARGO"))
            .args(tree)
            .current_dir(root())
            .output()
            .expect("cargo runs");
        let tree = String::from_utf8_lossy(&tree.stdout);
        std::collections::BTreeSet::from_iter(
            tree.lines()
                .map(|line| line.trim_end_matches(" (*)").to_owned()),
        )
    };

    let plain = libraries("normal,build");
    let for_tests = libraries("normal,build,dev");
    assert!(plain.len() > 100, "only {plain:?} found");
    check(
        plain
            .difference(&for_tests)
            .map(|line| format!("{line}: tests add a feature; add it in tests/sim/Cargo.toml"))
            .collect(),
    );
}
