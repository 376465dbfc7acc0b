//! Holds the contract's folders of releases, and the marks of the window, to the last release.

use crate::{check, root, sources};
use std::fs;
use std::process::Command;

fn git(args: &[&str]) -> Option<Vec<u8>> {
    let output = Command::new("git")
        .args(args)
        .current_dir(root())
        .output()
        .ok()?;
    output.status.success().then_some(output.stdout)
}

/// The commit from which the tests upgrade.
fn last_release() -> String {
    let script = fs::read_to_string(root().join("tests/previous.sh")).expect("the script exists");
    let found = script
        .lines()
        .find_map(|line| line.split_once("!= last ] || commit="));
    let (_, commit) = found.expect("the script names the last release");
    commit.to_owned()
}

#[test]
fn the_folders_of_releases_never_change() {
    const CONTRACT: &str = "tests/contract/";
    let commit = last_release();
    let Some(listing) = git(&["ls-tree", "-r", "--name-only", &commit, CONTRACT]) else {
        return harness::skip("this checkout lacks the commit of the last release");
    };
    let listing = String::from_utf8_lossy(&listing);
    let is_released =
        |file: &&str| file[CONTRACT.len()..].starts_with(|c: char| c.is_ascii_digit());
    let files = Vec::from_iter(listing.lines().filter(is_released));
    assert!(files.len() > 30, "only {files:?} found");

    let mut problems = Vec::new();
    for file in files {
        let released = git(&["cat-file", "blob", &format!("{commit}:{file}")]);
        if fs::read(root().join(file)).ok() != released {
            problems.push(format!(
                "{file} is a promise; run: git restore --source {commit:.8} {file}"
            ));
        }
    }
    check(problems);
}

/// The name of the last release in a mark: `rc.4` for 1.0.0-rc.4, and `1.1.0` for that version.
fn name_in_marks() -> Option<String> {
    let manifest = git(&[
        "cat-file",
        "blob",
        &format!("{}:Cargo.toml", last_release()),
    ])?;
    let manifest = String::from_utf8_lossy(&manifest);
    let version = manifest
        .lines()
        .find_map(|line| line.strip_circumfix("version = \"", '"'))
        .expect("the workspace has a version");
    let name = version.split_once('-').map_or(version, |(_, name)| name);
    Some(name.to_owned())
}

/// Whether a comment begins like a mark of any release, however it is spelled.
fn resembles_a_mark(comment: &str) -> bool {
    let comment = comment
        .trim_start_matches(['/', '!', '#', ' '])
        .to_lowercase();
    let words = ["window", "for"];
    let rest = words.iter().find_map(|word| comment.strip_prefix(word));
    let release = rest.and_then(|rest| rest.split_once(':'));
    release.is_some_and(|(release, _)| {
        let release = release.trim().trim_start_matches(['r', 'c', '.']);
        release.starts_with(|c: char| c.is_ascii_digit()) && !release.contains(' ')
    })
}

#[test]
fn window_marks_name_the_last_release() {
    const SCRIPT: &str = "packaging/steps.sh";
    let Some(release) = name_in_marks() else {
        return harness::skip("this checkout lacks the commit of the last release");
    };
    let script = fs::read_to_string(root().join(SCRIPT)).expect("the script exists");

    let mut problems = Vec::new();
    for (file, text) in sources().chain([(SCRIPT.to_owned(), script)]) {
        let opening = if file == SCRIPT { "#" } else { "//" };
        let mark = format!("{opening} Window {release}: ");
        for (line, number) in text.lines().map(str::trim_start).zip(1..) {
            if line.starts_with(opening) && resembles_a_mark(line) && !line.starts_with(&mark) {
                problems.push(format!(
                    "{file}:{number}: begin this comment with '{mark}', or delete its code if \
                     {release} does not need it"
                ));
            }
        }
    }
    check(problems);
}

#[test]
fn misspelled_marks_are_recognized() {
    for comment in ["// For rc.4: a", "/// Window rc.3: a", "// window 1.1.0: a"] {
        assert!(resembles_a_mark(comment), "{comment}");
    }
    for comment in [
        "// For example: a",
        "// Window sizes: a",
        "// For 2 nodes: a",
    ] {
        assert!(!resembles_a_mark(comment), "{comment}");
    }
}
