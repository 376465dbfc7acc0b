//! The direction of the imports within a crate. Cargo forbids a circle only between crates.

use crate::{check, sources};
use std::collections::{BTreeMap, BTreeSet};

/// The folders whose header, in `lib.rs` or `mod.rs`, has a table of their modules in layers.
const LAYERED_FOLDERS: &[&str] = &[
    "server/fuse/src/",
    "mirror/src/shell/",
    "server/node/src/",
    "workloads/services/src/",
];

/// For each top module, the others that it imports, each with one of the importing files.
type Imports = BTreeMap<String, BTreeMap<String, String>>;

fn first_word(text: &str) -> &str {
    let mut words = text
        .trim_start()
        .split(|c: char| !c.is_alphanumeric() && c != '_');
    words.next().unwrap_or_default()
}

/// The text from the start of each branch of a path, which may fork as `{a, b::{c, d}}` does.
fn branches(path: &str) -> Vec<&str> {
    if !path.starts_with('{') {
        return vec![path];
    }

    let mut branches = Vec::new();
    let mut depth = 0;
    for (at, sign) in path.match_indices(['{', ',', '}']) {
        match sign {
            "{" => depth += 1,
            "}" if depth == 1 => break,
            "}" => depth -= 1,
            _ => {}
        }
        if depth == 1 && sign != "}" {
            branches.push(path[at + 1..].trim_start());
        }
    }
    branches.retain(|branch| !branch.starts_with('}'));
    branches
}

/// The names that follow `modules` in the branches of a path.
fn names_below<'a>(modules: &[&str], path: &'a str) -> Vec<&'a str> {
    let branches = branches(path).into_iter();
    let Some((module, inner)) = modules.split_first() else {
        return branches.map(first_word).collect();
    };
    branches
        .filter_map(|branch| branch.strip_prefix(module)?.strip_prefix("::"))
        .flat_map(|rest| names_below(inner, rest))
        .collect()
}

/// The modules from the crate's root down to a file or a folder.
fn modules_to(path: &str) -> Vec<&str> {
    let (_, in_crate) = path.split_once("/src/").expect("the path is in a crate");
    let names = in_crate.trim_end_matches(".rs").split('/');
    names.filter(|name| !["", "mod"].contains(name)).collect()
}

/// The names directly below `modules` that a file reaches through `crate::` or `super::`.
fn names_used<'a>(modules: &[&str], file: &str, code: &'a str) -> Vec<&'a str> {
    let from_root = code.split("crate::").skip(1);
    let mut names = Vec::from_iter(from_root.flat_map(|path| names_below(modules, path)));

    for (at, _) in code.match_indices("super::") {
        let (before, mut path) = code.split_at(at);
        if before.ends_with("super::") {
            continue;
        }

        let mut depth = modules_to(file).len() + usize::from(ends_in_inline_module(before));
        while let Some(rest) = path.strip_prefix("super::") {
            path = rest;
            depth = depth.saturating_sub(1);
        }
        if let Some(remaining) = modules.get(depth..) {
            names.extend(names_below(remaining, path));
        }
    }
    names
}

fn ends_in_inline_module(code: &str) -> bool {
    let mut outermost = code.lines().filter(|line| !line.starts_with(' '));
    outermost
        .rfind(|line| !line.is_empty())
        .is_some_and(|line| line.contains("mod ") && line.ends_with('{'))
}

/// The names that the crate's root takes from one of its inner folders.
fn names_in_root(folder: &str) -> BTreeSet<String> {
    let (crate_folder, _) = folder.split_once("/src/").expect("the path is in a crate");
    let (_, lib) = sources()
        .find(|(file, _)| *file == format!("{crate_folder}/src/lib.rs"))
        .expect("the crate is a library");

    let prefix = format!("use {}::", modules_to(folder).join("::"));
    let statements = lib.split(&prefix).skip(1);
    let paths = statements.filter_map(|statement| statement.split(';').next());
    let branches = paths.flat_map(|path| path.split(','));
    let names = branches.filter_map(|branch| branch.trim().rsplit([':', '{', ' ']).next());
    names.map(|name| first_word(name).into()).collect()
}

fn imports_in(folder: &str) -> Imports {
    let modules = modules_to(folder);
    let in_root = names_in_root(folder);

    let mut imports = Imports::new();
    for (file, text) in sources() {
        let Some(path) = file.strip_prefix(folder) else {
            continue;
        };
        let module = first_word(path);
        let lines = text.lines().filter(|line| !line.trim().starts_with("//"));
        let code = Vec::from_iter(lines).join("\n");

        let mut names = names_used(&modules, &file, &code);
        let through_root = names_used(&[], &file, &code).into_iter();
        names.extend(through_root.filter(|name| !name.is_empty() && in_root.contains(*name)));

        let own = imports.entry(module.into()).or_default();
        for name in names {
            if name != module {
                own.insert(name.into(), file.clone());
            }
        }
    }
    imports
}

#[test]
fn the_scan_resolves_paths_in_inner_folders() {
    let code = "
use crate::shell::{a, b::{x, y},};
use crate::{format::x, shell::c};
use super::x;
use super::super::d::X;
fn f() { super::super::super::shell::e::f() }
mod tests {
    use super::super::y;
    use super::super::super::f;
}";
    let names = names_used(&["shell"], "mirror/src/shell/disk/open.rs", code);
    assert_eq!(names, ["a", "b", "c", "d", "e", "f"]);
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
    let imports = imports_in("server/daemon/src/");
    assert!(leads_to(&imports, "life", "watchdog"), "the scan is blind");

    let mut problems = Vec::new();
    for (module, imported) in &imports {
        for (other, file) in imported {
            if leads_to(&imports, other, module) {
                problems.push(format!(
                    "{file}: imports {other}, which needs {module}; see server/daemon/src/lib.rs"
                ));
            }
        }
    }
    check(problems);
}

/// The row of each module in the table of a header, counted from the top.
fn layers_in(header: &str) -> BTreeMap<String, usize> {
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

fn upward_imports_in(folder: &str) -> Vec<String> {
    let (header, text) = sources()
        .find(|(file, _)| matches!(file.strip_prefix(folder), Some("lib.rs" | "mod.rs")))
        .expect("a layered folder has a header");
    let layers = layers_in(&text);

    let mut imports = imports_in(folder);
    imports.retain(|module, _| !["lib", "mod", "tests"].contains(&module.as_str()));
    let sees_imports = imports.values().any(|imported| !imported.is_empty());
    assert!(sees_imports, "the scan of {folder} is blind");
    assert_eq!(
        Vec::from_iter(layers.keys()),
        Vec::from_iter(imports.keys()),
        "the table in {header} must have each module"
    );

    let mut problems = Vec::new();
    for (module, imported) in &imports {
        for (other, file) in imported {
            // A name that the header or the root exports has no layer, and could hide any module.
            let is_below = layers.get(other) > layers.get(module);
            if !is_below {
                problems.push(format!(
                    "{file}: imports {other}, which is no layer below {module}; see {header}"
                ));
            }
        }
    }
    problems
}

#[test]
fn layers_import_only_downwards() {
    let folders = LAYERED_FOLDERS.iter().copied();
    check(folders.flat_map(upward_imports_in).collect());
}

/// The readers of old stored forms, besides the file that declares their module `legacy`.
const LEGACY_READERS: [&str; 6] = [
    "base/cluster/src/config/command.rs",
    "base/cluster/src/config/level.rs",
    "base/cluster/src/config/reverts.rs",
    "base/cluster/src/config/stored.rs",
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
