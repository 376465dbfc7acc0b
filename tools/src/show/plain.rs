//! Takes the epochs and mirrors out of the sentences with which `pulsar status` begins.
//!
//! Scripts search these sentences, so the daemons of all versions send them unchanged, and only a
//! terminal gets other words.

/// Replaces the words from `first` to `last`.
struct Rule {
    first: &'static str,
    last: &'static str,
    plain: &'static str,
}

const RULES: [Rule; 5] = [
    Rule {
        first: "yes, but ",
        last: " mirrors have",
        plain: "yes, but some data has",
    },
    Rule {
        first: "part of it cannot be reached (",
        last: " mirrors)",
        plain: "part of it cannot be reached",
    },
    Rule {
        first: "not to ",
        last: " mirrors",
        plain: "not to that part",
    },
    Rule {
        first: "in a moment: epoch ",
        last: ")",
        plain: "in a moment: the cluster is recovering from a change",
    },
    Rule {
        first: "no current copy of ",
        last: " can be reached",
        plain: "no current copy of some data can be reached",
    },
];

/// The sentence for a terminal. One that no rule knows stays as it is.
pub(super) fn reword(sentence: &str) -> String {
    if let Some((start, _)) = sentence.split_once("last known state, from epoch ") {
        return format!("{start}last known state");
    }

    for rule in &RULES {
        if let Some(rest) = sentence.strip_prefix(rule.first)
            && let Some((_, end)) = rest.split_once(rule.last)
        {
            return format!("{}{end}", rule.plain);
        }
    }
    sentence.into()
}
