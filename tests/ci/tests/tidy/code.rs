//! Rules about the structure of the code, its names and its dependencies.

use crate::{check, files, is_test, root, sources};
use std::fs;

/// Maximum number of lines in a source file, so that each has only one topic.
const FILE_LINES_MAX: usize = 2000;
/// Maximum number of words in a test's name.
const TEST_WORDS_MAX: usize = 7;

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
        "server/fuse/tests/kernel.rs",
        "/decoders.rs",
        "tools/src/cli/reference.rs",
    ];

    let mut problems = Vec::new();
    for (name, text) in sources().filter(|(name, _)| {
        // The tests of `sld` save more than that, because they link the optimised library.
        let is_own_program = name.starts_with("tests/") || name.starts_with("sld/tests/");
        !is_own_program && !EXEMPT.iter().any(|end| name.ends_with(end))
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

/// docs/internals/design.md explains the words that the code uses instead.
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
                || name.starts_with("server/daemon/src/mounts/");
            let has_write_gates = name.starts_with("server/fuse/")
                || name.starts_with("tests/harness/tests/clusters/semantics/");
            let is_meant = match *old {
                "keeper" => keeps_descriptors,
                "gate" => has_write_gates,
                _ => false,
            };
            if !is_meant {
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
        if name.starts_with("tools/") || name.starts_with("server/daemon/") {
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
        if ["tools/", "server/daemon/", "server/fuse/"]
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
            "base/cluster/src/",
            "base/consensus/src/",
            "mirror/src/",
            "sld/src/",
            "fs/src/",
            "server/reports/src/",
            "server/node/src/",
            "workloads/services/src/",
            "workloads/services/kv/src/",
        ]
        .iter()
        .find_map(|l| name.strip_prefix(l));

        let Some(inside) = layer else { continue };
        // Each product of `services` has a shell in its own folder.
        let in_product = inside
            .split_once('/')
            .filter(|_| name.starts_with("workloads/services/src/"));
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
        let way_in = name
            .starts_with("workloads/services/src/")
            .then_some("shell::");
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
    const SMALL: [&str; 2] = ["base/cluster/src/watch.rs", "sld/src/calls.rs"];
    let mut problems = Vec::new();
    for (name, text) in sources() {
        let is_optimised = [
            "base/cluster/src/",
            "base/network/src/",
            "mirror/src/",
            "sld/src/",
            "fs/src/",
            "server/fuse/src/",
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
