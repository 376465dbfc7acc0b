//! The direction of the imports within `daemon` and `fuse`. Cargo forbids a circle only between
//! crates.

use crate::{check, sources};
use std::collections::{BTreeMap, BTreeSet};

/// For each top module, the others that it imports, each with one of the importing files.
type Imports = BTreeMap<String, BTreeMap<String, String>>;

fn first_word(text: &str) -> &str {
    let mut words = text
        .trim_start()
        .split(|c: char| !c.is_alphanumeric() && c != '_');
    words.next().unwrap_or_default()
}

/// The first name of each path that starts with `root`, also in `root::{a, b::{c, d}}`.
fn names_below<'a>(root: &str, code: &'a str) -> Vec<&'a str> {
    let mut names = Vec::new();
    for path in code.split(root).skip(1) {
        if !path.starts_with('{') {
            names.push(first_word(path));
            continue;
        }

        let mut depth = 0;
        for (at, sign) in path.match_indices(['{', ',', '}']) {
            match sign {
                "{" => depth += 1,
                "}" if depth == 1 => break,
                "}" => depth -= 1,
                _ => {}
            }
            if depth == 1 && sign != "}" {
                names.push(first_word(&path[at + 1..]));
            }
        }
    }
    names
}

fn imports_in(folder: &str) -> Imports {
    let mut imports = Imports::new();
    for (file, text) in sources() {
        let Some(path) = file.strip_prefix(folder) else {
            continue;
        };
        let module = first_word(path);
        let depth = path.trim_end_matches("/mod.rs").split('/').count();
        let lines = text.lines().filter(|line| !line.trim().starts_with("//"));
        let code = Vec::from_iter(lines).join("\n");

        let mut names = names_below("crate::", &code);
        let up_to_crate = format!("\nuse {}", "super::".repeat(depth));
        names.extend(names_below(&up_to_crate, &code));

        let own = imports.entry(module.into()).or_default();
        for name in names {
            if name != module {
                own.insert(name.into(), file.clone());
            }
        }
    }
    imports
}

fn leads_to(imports: &Imports, from: &str, to: &str) -> bool {
    let mut seen = BTreeSet::new();
    let mut pending = vec![from];
    while let Some(module) = pending.pop() {
        if seen.insert(module)
            && let Some(next) = imports.get(module)
        {
            pending.extend(next.keys().map(String::as_str));
        }
    }
    seen.contains(to)
}

#[test]
fn the_daemons_modules_form_no_circle() {
    let imports = imports_in("daemon/src/");
    assert!(leads_to(&imports, "life", "watchdog"), "the scan is blind");

    let mut problems = Vec::new();
    for (module, imported) in &imports {
        for (other, file) in imported {
            if leads_to(&imports, other, module) {
                problems.push(format!(
                    "{file}: imports {other}, which needs {module}; see daemon/src/lib.rs"
                ));
            }
        }
    }
    check(problems);
}

/// The row of each module in the table that opens `fuse/src/lib.rs`, counted from the top.
fn layers_of_fuse() -> BTreeMap<String, usize> {
    let (_, header) = sources()
        .find(|(file, _)| file == "fuse/src/lib.rs")
        .unwrap();
    let rows = header.lines().filter(|line| line.starts_with("//! | `"));

    let mut layers = BTreeMap::new();
    for (layer, row) in rows.enumerate() {
        let modules = row.split('|').nth(1).unwrap();
        for module in modules.split(',') {
            layers.insert(module.trim().trim_matches('`').into(), layer);
        }
    }
    layers
}

#[test]
fn layers_of_fuse_import_only_downwards() {
    let layers = layers_of_fuse();
    let mut imports = imports_in("fuse/src/");
    imports.remove("lib");
    assert!(leads_to(&imports, "serve", "caller"), "the scan is blind");
    assert_eq!(
        Vec::from_iter(layers.keys()),
        Vec::from_iter(imports.keys()),
        "the table in fuse/src/lib.rs must have each module"
    );

    let mut problems = Vec::new();
    for (module, imported) in &imports {
        for (other, file) in imported {
            // A name that the crate's root exports has no layer, and could hide any module.
            let is_below = layers.get(other) > layers.get(module);
            if !is_below {
                problems.push(format!(
                    "{file}: imports {other}, which is no layer below {module}; see fuse/src/lib.rs"
                ));
            }
        }
    }
    check(problems);
}

/// The readers of old stored forms, besides the file that declares their module `legacy`.
const LEGACY_READERS: [&str; 6] = [
    "cluster/src/config/command.rs",
    "cluster/src/config/level.rs",
    "cluster/src/config/reverts.rs",
    "cluster/src/config/stored.rs",
    "mirror/src/format/summary.rs",
    "mirror/src/shell/disk/mend.rs",
];

#[test]
fn only_readers_know_old_stored_forms() {
    let mut problems = Vec::new();
    for (file, text) in sources() {
        if file.contains("legacy") || file.contains("tests") {
            continue;
        }

        let is_reader = text.contains("mod legacy;") || LEGACY_READERS.contains(&file.as_str());
        let product = text
            .split("#[cfg(test)]\nmod tests {")
            .next()
            .unwrap_or_default();
        for line in product
            .lines()
            .filter(|line| !line.trim().starts_with("//"))
        {
            if line.contains("legacy::") && !is_reader {
                problems.push(format!(
                    "{file}: only the reader of a format may use its `legacy`"
                ));
            }
            if line.contains("Level::old(") {
                problems.push(format!(
                    "{file}: only `legacy` may name a level below the floor"
                ));
            }
        }
    }
    check(problems);
}
