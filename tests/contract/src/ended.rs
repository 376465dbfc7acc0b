//! The facts that only programs from before the last release needed.
//!
//! Each file of the folder has one topic. A line `[LIST]` names the list of the facts below it, and
//! a line that begins with `#` says why they could end.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

pub(crate) const FOLDER: &str = "ended";

/// These lists have facts that only Pulsar's own programs use. The others are for scripts, or are
/// about stored data alone.
const LISTS_THAT_SHRINK: [&str; 7] = [
    "commands",
    "keys",
    "mount-state",
    "postcard",
    "sentences",
    "spelled-keys",
    "variables",
];

/// The ended facts of the list of this name.
pub(crate) fn facts(root: &Path, list: &str) -> BTreeSet<String> {
    let topics = match fs::read_dir(root.join(FOLDER)) {
        Ok(topics) => topics,
        Err(error) if crate::is_absent(&error) => return BTreeSet::new(),
        Err(error) => panic!("cannot list the ended facts: {error}"),
    };

    let mut facts = BTreeSet::new();
    for topic in topics {
        let topic = topic.expect("the ended facts can be listed");
        let text = fs::read_to_string(topic.path()).expect("the ended facts can be read");
        facts.extend(facts_in(&text, list).into_iter().map(str::to_owned));
    }
    facts
}

fn facts_in<'a>(text: &'a str, list: &str) -> Vec<&'a str> {
    let mut current_list = None;
    let mut facts = Vec::new();
    for line in text.lines() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        if let Some(name) = line.strip_circumfix('[', ']') {
            assert!(
                LISTS_THAT_SHRINK.contains(&name),
                "no fact of {name} may end"
            );
            current_list = Some(name);
        } else if current_list.expect("a list's name comes before its facts") == list {
            facts.push(line);
        }
    }
    facts
}
