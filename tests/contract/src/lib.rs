//! What 1.x promises to scripts, to other nodes and to stored data, as lists of facts.
//!
//! A list has one fact on each line. The folder of a release holds the facts that this release has
//! added, and `next` holds those that no release has yet. `ended` names the facts that only
//! programs from before the last release needed.
//!
//! Invariant: nothing here removes a line, or writes into the folder of a release.

mod ended;
pub mod source;

use std::collections::BTreeSet;
use std::fs;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

/// The folder of the facts that no release has yet.
const NEXT: &str = "next";

/// The folder `tests/contract`.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Compares today's facts with the recorded list of this name. With `PULSAR_BLESS=1`, it records
/// new facts.
///
/// # Panics
///
/// If a recorded fact is gone, or if a new fact is not recorded.
pub fn check(list: &str, facts: impl IntoIterator<Item = String>) {
    let may_add = std::env::var_os("PULSAR_BLESS").is_some();
    let facts = BTreeSet::from_iter(facts);
    if let Err(problem) = compare(root(), list, &facts, may_add) {
        panic!("{problem}");
    }
}

/// The facts that all releases and `next` have recorded in the list of this name, and that have not
/// ended.
pub fn recorded(list: &str) -> BTreeSet<String> {
    recorded_below(root(), list)
}

fn recorded_below(root: &Path, list: &str) -> BTreeSet<String> {
    let mut facts = BTreeSet::new();
    for folder in fs::read_dir(root).expect("the contract can be listed") {
        let folder = folder.expect("the contract can be listed");
        if folder.file_name() == ended::FOLDER {
            continue;
        }
        let path = file_of(&folder.path(), list);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if is_absent(&error) => continue,
            Err(error) => panic!("cannot read {}: {error}", path.display()),
        };
        facts.extend(text.lines().map(str::to_owned));
    }

    for fact in ended::facts(root, list) {
        let was_recorded = facts.remove(&fact);
        assert!(was_recorded, "{list} has no such line to end: {fact}");
    }
    facts
}

fn is_absent(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

fn file_of(folder: &Path, list: &str) -> PathBuf {
    folder.join(format!("{list}.txt"))
}

fn compare(root: &Path, list: &str, facts: &BTreeSet<String>, may_add: bool) -> Result<(), String> {
    assert!(!facts.is_empty(), "the test has found no fact for {list}");
    let recorded = recorded_below(root, list);
    let gone = as_lines(recorded.difference(facts));
    let new = as_lines(facts.difference(&recorded));

    if !gone.is_empty() {
        return Err(format!(
            "This change breaks the promise of 1.x. tests/contract/README.md says which facts may \
             end. Otherwise bring these lines of tests/contract/*/{list}.txt back:\n{gone}\nThese \
             are new:\n{new}"
        ));
    }
    let alive = as_lines(ended::facts(root, list).intersection(facts));
    if !alive.is_empty() {
        return Err(format!(
            "tests/contract/ended names these lines of {list}, but they still hold:\n{alive}"
        ));
    }
    if new.is_empty() {
        return Ok(());
    }
    if !may_add {
        return Err(format!(
            "tests/contract/{NEXT}/{list}.txt lacks these lines. If 1.x shall promise them, repeat \
             this test with PULSAR_BLESS=1:\n{new}"
        ));
    }

    let next = root.join(NEXT);
    append(&next, list, &new).map_err(|error| format!("cannot write {}: {error}", next.display()))
}

fn as_lines<'a>(facts: impl Iterator<Item = &'a String>) -> String {
    facts.map(|fact| format!("{fact}\n")).collect()
}

fn append(folder: &Path, list: &str, lines: &str) -> std::io::Result<()> {
    fs::create_dir_all(folder)?;
    let mut file = fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(file_of(folder, list))?;
    file.write_all(lines.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn released(lines: &str) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        append(&root.path().join("1.0.0"), "flags", lines).unwrap();
        root
    }

    fn facts(lines: &[&str]) -> BTreeSet<String> {
        lines.iter().map(|line| line.to_string()).collect()
    }

    #[test]
    fn no_blessing_accepts_a_removal() {
        let root = released("--json\n--yes\n");
        let renamed = facts(&["--json", "--force"]);

        for may_add in [false, true] {
            let problem = compare(root.path(), "flags", &renamed, may_add).unwrap_err();
            assert!(problem.contains("back:\n--yes\n"), "{problem}");
        }
        assert!(!root.path().join(NEXT).exists());
    }

    fn ended_in(list: &str) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        append(&root.path().join("1.0.0"), list, "a\nb\n").unwrap();
        let lines = format!("# Only 0.2.0 has sent this.\n[{list}]\nb\n");
        append(&root.path().join(ended::FOLDER), "peers", &lines).unwrap();
        root
    }

    #[test]
    fn an_ended_fact_must_be_gone() {
        let root = ended_in("postcard");
        compare(root.path(), "postcard", &facts(&["a"]), false).unwrap();

        let problem = compare(root.path(), "postcard", &facts(&["a", "b"]), true).unwrap_err();
        assert!(problem.contains("still hold:\nb\n"), "{problem}");
    }

    #[test]
    #[should_panic = "no fact of metrics may end"]
    fn facts_for_scripts_never_end() {
        let root = ended_in("metrics");
        recorded_below(root.path(), "metrics");
    }

    #[test]
    fn a_blessed_addition_binds_too() {
        let root = released("--json\n");
        let grown = facts(&["--json", "--yes"]);
        assert!(compare(root.path(), "flags", &grown, false).is_err());

        compare(root.path(), "flags", &grown, true).unwrap();
        compare(root.path(), "flags", &grown, false).unwrap();
        assert!(compare(root.path(), "flags", &facts(&["--json"]), true).is_err());
    }
}
