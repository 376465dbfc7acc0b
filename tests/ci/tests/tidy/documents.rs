//! Rules about the documents: they agree with each other, and with the code.

use crate::{check, files, root, sources};
use std::fs;
use std::path::Path;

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

/// Whether the file exists and, unless `anchor` is empty, has a heading with that anchor.
fn resolves(path: &Path, anchor: &str) -> bool {
    if anchor.is_empty() {
        return path.exists();
    }
    fs::read_to_string(path).is_ok_and(|page| anchors(&page).iter().any(|one| one == anchor))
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
            if !resolves(&path, anchor) {
                problems.push(format!("{name}: link to {target}, which does not exist"));
            }
        }
    }

    check(problems);
}

/// The texts that lie directly in `packaging/`: alert rules, unit files and scripts.
fn packaging_texts() -> Vec<(String, String)> {
    let mut texts = Vec::new();
    for entry in fs::read_dir(root().join("packaging")).expect("the folder can be read") {
        let entry = entry.expect("the folder can be read");
        if entry.path().is_file() {
            let text = fs::read_to_string(entry.path()).expect("the file is text");
            texts.push((format!("packaging/{}", entry.file_name().display()), text));
        }
    }
    texts
}

/// Comments, messages, man pages and alert rules name a page by its path from the top.
#[test]
fn pages_that_the_code_names_exist() {
    let ends_target = |c: char| !c.is_ascii_alphanumeric() && !"-_/.#".contains(c);
    let mut problems = Vec::new();
    for (name, text) in sources().chain(packaging_texts()) {
        for rest in text.split("docs/").skip(1) {
            let target = rest.split(ends_target).next().unwrap_or_default();
            let target = target.trim_end_matches('.');
            let (page, anchor) = target.split_once('#').unwrap_or((target, ""));
            if page.ends_with(".md") && !resolves(&root().join("docs").join(page), anchor) {
                problems.push(format!("{name}: names docs/{target}, which does not exist"));
            }
        }
    }

    check(problems);
}

/// A page names a source file by its path from the top, or by the end of that path. The map of the
/// code names folders in the same way.
#[test]
fn sources_that_documents_name_exist() {
    let files = files();
    let paths = Vec::from_iter(files.iter().map(|(name, _)| format!("/{name}")));
    let is_path = |word: &str| {
        word.chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_/.".contains(c))
    };

    let mut problems = Vec::new();
    for (name, text) in files.iter().filter(|(name, _)| name.ends_with(".md")) {
        for word in text.split('`').filter(|word| is_path(word)) {
            let is_file = word.ends_with(".rs");
            let is_folder = word.ends_with('/') && name == "ARCHITECTURE.md";
            let part = format!("/{word}");
            if (is_file || is_folder) && !paths.iter().any(|path| path.contains(&part)) {
                problems.push(format!("{name}: {word} does not exist"));
            }
        }
    }

    check(problems);
}

/// The map of the code leads to a function as "`name` in `path`".
#[test]
fn the_map_names_each_functions_file() {
    let map = fs::read_to_string(root().join("ARCHITECTURE.md")).expect("the page can be read");
    let pieces = Vec::from_iter(map.split('`'));
    let mut problems = Vec::new();
    for window in pieces.windows(3) {
        let function = window[0];
        let path = window[2];
        let is_function = function.starts_with(|c: char| c.is_ascii_lowercase());
        if !is_function || window[1] != " in " || !path.contains("/src/") {
            continue;
        }

        let code = fs::read_to_string(root().join(path)).unwrap_or_default();
        let has_function = ['(', '<']
            .iter()
            .any(|next| code.contains(&format!("fn {function}{next}")));
        if !has_function {
            problems.push(format!(
                "ARCHITECTURE.md: {path} has no function {function}"
            ));
        }
    }

    check(problems);
}

/// A reader finds each of the user's pages from the index, and a contributor finds the others.
#[test]
fn an_index_lists_each_page() {
    let read = |page| fs::read_to_string(root().join(page)).expect("the page can be read");
    let index = read("docs/README.md");
    let contributing = read("CONTRIBUTING.md");
    let mut problems = Vec::new();
    for (name, _) in files() {
        let Some(page) = name.strip_prefix("docs/") else {
            continue;
        };
        if page.starts_with("internals/") {
            if !contributing.contains(&format!("]({name})")) {
                problems.push(format!("CONTRIBUTING.md: no link to {name}"));
            }
        } else if page != "README.md" && !index.contains(&format!("]({page})")) {
            problems.push(format!("docs/README.md: no link to {page}"));
        }
    }

    check(problems);
}

/// Every function or metric that a document names must exist. (Shorter words are options, fields or
/// system calls.)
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
    let metrics: String = sources()
        .filter(|(name, _)| name.starts_with("server/daemon/src/status_server/metrics"))
        .map(|(_, text)| text)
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
            if !is_name || word.matches('_').count() < 3 || functions.contains(word) {
                continue;
            }

            let metric = word.trim_start_matches("pulsar_");
            if !metrics.contains(&format!("\"{metric}\"")) {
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
    let mut problems = Vec::new();
    let mut seen = 0;
    for page in ["semantics.md", "limits.md"] {
        let path = root().join("docs/reference").join(page);
        let manual = fold(&fs::read_to_string(path).expect("the manual can be read"));
        let opening = format!("{page}: \"");
        for (name, text) in sources().filter(|(_, text)| text.contains(page)) {
            let comments: Vec<&str> = text
                .lines()
                .filter_map(|line| line.trim_start().strip_prefix("///"))
                .collect();
            for rest in fold(&comments.join(" ")).split(&opening).skip(1) {
                let sentence = rest.split('"').next().unwrap_or_default();
                seen += 1;
                if !sentence.ends_with('.') || !manual.contains(sentence) {
                    problems.push(format!("{name}: {page} does not say \"{sentence}\""));
                }
            }
        }
    }

    assert!(seen > 40, "only {seen} promises found");
    check(problems);
}

/// The manual's page is generated from the table, so a row that nothing raises would mislead.
#[test]
fn some_code_raises_each_problem() {
    const TABLE: &str = "server/reports/src/problem/codes.rs";
    let table = fs::read_to_string(root().join(TABLE)).expect("the table can be read");
    let rows = table.lines().filter(|line| line.ends_with("\" {"));
    let codes = Vec::from_iter(rows.filter_map(|row| row.split_whitespace().next()));
    assert!(codes.len() > 80, "only {codes:?} found");

    let mut product = String::new();
    for (name, text) in sources() {
        if !name.starts_with("tests/") {
            product += text.split("\nmod tests {").next().unwrap_or_default();
        }
    }
    let unused = codes
        .iter()
        .filter(|code| !product.contains(&format!("ProblemCode::{code},")))
        .map(|code| format!("no problem has the code {code}"));
    check(unused.collect());
}

/// The text of a page's section with this heading.
fn section(page: &str, heading: &str) -> String {
    let text = fs::read_to_string(root().join(page)).expect("the page can be read");
    let (_, rest) = text
        .split_once(&format!("\n## {heading}\n"))
        .expect("the page has the section");
    rest.split("\n## ").next().unwrap_or(rest).to_owned()
}

/// Markdown as a reader sees it: on one line, and without emphasis, pictures and targets of links.
fn as_read(text: &str) -> String {
    let lines = text.lines().filter(|line| !line.starts_with("!["));
    let lines = lines.map(|line| line.trim_start_matches("- "));
    let words: Vec<&str> = lines.flat_map(str::split_whitespace).collect();
    let mut text = words.join(" ").replace("**", "").replace('[', "");
    while let Some(start) = text.find("](") {
        let len = text[start..].find(')').expect("the link ends");
        text.replace_range(start..=start + len, "");
    }
    text
}

/// Whether `./ci` runs a test of this name, and not only `./ci long`.
fn runs_in_ci(code: &str, test: &str) -> bool {
    let attributes = if let Some((before, _)) = code.split_once(&format!("fn {test}(")) {
        before.rsplit("\n\n").next()
    } else if let Some((before, _)) = code.split_once(&format!("    {test}: \"")) {
        before.rsplit("scripts! {").next()
    } else {
        None
    };
    attributes.is_some_and(|attributes| !attributes.contains("\"long:"))
}

#[test]
fn each_promise_has_a_test_in_ci() {
    const NO_PROMISE: &str = "The crates' Rust interfaces are internal.";
    let readme = fs::read_to_string(root().join("README.md")).expect("the README can be read");
    let readme = as_read(&readme);
    let code: String = sources().map(|(_, text)| text).collect();
    let promises = ["What Pulsar offers", "What 1.x promises"];
    let promises = promises.map(|heading| section("README.md", heading));
    let mut untested = as_read(&promises.concat()).replace(NO_PROMISE, "");

    let mut problems = Vec::new();
    let table = section("docs/internals/testing.md", "The promises of the README");
    for row in table.lines().filter(|line| line.starts_with("| \"")) {
        let (quotes, tests) = row.split_once(" | ").expect("a row has two cells");
        for quote in quotes.split('"').skip(1).step_by(2) {
            if !readme.contains(quote) {
                problems.push(format!(
                    "docs/internals/testing.md: the README does not say \"{quote}\""
                ));
            }
            untested = untested.replace(quote, "");
        }

        let in_backticks = tests.split('`').skip(1).step_by(2);
        let tests: Vec<&str> = in_backticks.filter(|name| name.contains('_')).collect();
        if tests.is_empty() {
            problems.push(format!("docs/internals/testing.md: no test for {quotes}"));
        }
        for test in tests {
            if !runs_in_ci(&code, test) {
                problems.push(format!(
                    "docs/internals/testing.md: ./ci does not run {test}"
                ));
            }
        }
    }

    let untested = untested.trim();
    if !untested.is_empty() {
        problems.push(format!(
            "docs/internals/testing.md names no test for: {untested}"
        ));
    }
    check(problems);
}
