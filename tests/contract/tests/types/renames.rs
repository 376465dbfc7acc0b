//! Lets the Rust names of encoded types change. Their facts keep the recorded names.
//!
//! Invariant: a rename changes no byte, no key and no word of JSON in a fact. It counts only if the
//! old name is gone, so it cannot hide a swap.

use std::collections::BTreeSet;

/// The newest comes first. Each entry has the names of its time.
pub(crate) const RENAMES: &[Rename] = &[
    Rename::Item {
        old: "services History",
        new: "services PastFailures",
    },
    Rename::Field {
        of: "sld Msg::Reassert",
        old: "history",
        new: "epochs",
    },
    Rename::Item {
        old: "consensus History",
        new: "consensus Lineage",
    },
    Rename::Item {
        old: "mirror Kind::History",
        new: "mirror Kind::Archive",
    },
    Rename::Item {
        old: "node Level",
        new: "node Severity",
    },
    Rename::Item {
        old: "node Standing",
        new: "node MemberStanding",
    },
    Rename::Item {
        old: "cluster Step",
        new: "cluster PlanStep",
    },
    Rename::Item {
        old: "cluster Standing",
        new: "cluster TenancyStanding",
    },
    Rename::Item {
        old: "fs Step",
        new: "fs StreamStep",
    },
    Rename::Item {
        old: "mirror Found",
        new: "mirror FoundBlock",
    },
    Rename::Item {
        old: "services Step",
        new: "services LoggedCall",
    },
];

pub(crate) enum Rename {
    /// A type or a variant, as its facts begin: `sld Grant`, or `sld Msg::Grant`.
    Item {
        old: &'static str,
        new: &'static str,
    },
    /// A field of such an item.
    Field {
        of: &'static str,
        old: &'static str,
        new: &'static str,
    },
}

/// The name with which the facts of a crate begin. The reports were recorded as a part of `node`.
pub(crate) fn recorded_crate(name: &str) -> &str {
    match name {
        "reports" => "node",
        other => other,
    }
}

/// The values whose fields travel side by side as the facts of a node.
const PARTS_OF_NODE_FACTS: [&str; 7] = [
    "BaseFacts",
    "HealthFacts",
    "MountFacts",
    "SnapshotFacts",
    "DamageFacts",
    "RedundancyFacts",
    "DriveFacts",
];

/// The type that owns the keys of a type. A key can move between the parts of one object.
pub(crate) fn owner_of_keys(name: &str) -> &str {
    if PARTS_OF_NODE_FACTS.contains(&name) {
        "NodeFacts"
    } else {
        name
    }
}

fn ends_word(letter: char) -> bool {
    !letter.is_alphanumeric() && letter != '_'
}

/// The rest of a fact that begins with this item.
fn behind<'a>(item: &str, fact: &'a str) -> Option<&'a str> {
    let rest = fact.strip_prefix(item)?;
    rest.starts_with(ends_word).then_some(rest)
}

/// The name of an item without its crate.
fn name_of(item: &str) -> &str {
    let (_, name) = item.split_once(' ').expect("an item begins with its crate");
    assert!(
        !name.replace("::", "").contains(ends_word),
        "{item} is no type and no variant"
    );
    name
}

/// Replaces a type's name, but no variant, key or word with the same letters.
fn replace_type(text: &str, from: &str, to: &str) -> String {
    let mut replaced = String::new();
    for piece in text.split_inclusive(ends_word) {
        if piece.trim_end_matches(ends_word) == from && !replaced.ends_with([':', '.', '"']) {
            replaced += &piece.replace(from, to);
        } else {
            replaced += piece;
        }
    }
    replaced
}

impl Rename {
    fn has_old_name(&self, fact: &str) -> bool {
        match *self {
            Rename::Item { old, .. } => behind(old, fact).is_some(),
            Rename::Field { of, old, .. } => {
                behind(of, fact).is_some_and(|rest| rest.contains(&format!(" {old}: ")))
            }
        }
    }

    fn undo(&self, fact: &str) -> String {
        match *self {
            Rename::Item { old, new } => {
                let fact = behind(new, fact).map_or(fact.into(), |rest| format!("{old}{rest}"));
                replace_type(&fact, name_of(new), name_of(old))
            }
            Rename::Field { of, old, new } if behind(of, fact).is_some() => {
                fact.replace(&format!(" {new}: "), &format!(" {old}: "))
            }
            Rename::Field { .. } => fact.into(),
        }
    }
}

/// Gives each fact the names under which it was recorded. A new fact keeps today's names.
pub(crate) fn as_recorded(
    mut facts: Vec<String>,
    renames: &[Rename],
    recorded: &BTreeSet<String>,
) -> Vec<String> {
    let mut earlier = facts.clone();
    for rename in renames {
        let has_old_name = |fact: &String| rename.has_old_name(fact);
        if earlier.iter().any(has_old_name) || !recorded.iter().any(has_old_name) {
            continue;
        }

        for (fact, earlier) in facts.iter_mut().zip(&mut earlier) {
            *earlier = rename.undo(earlier);
            if !recorded.contains(fact) && recorded.contains(earlier) {
                fact.clone_from(earlier);
            }
        }
    }
    facts
}
