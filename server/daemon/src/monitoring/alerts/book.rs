//! The state of the alerts that all nodes share: the destinations, the mutes, and what each
//! destination has been told. Pure.
//!
//! The nodes merge their books instead of using Raft's log. So a node without a quorum can record
//! what it has sent, and no URL gets onto a data disk.
//!
//! Invariants:
//! - Nodes that have merged the same books have the same book, whatever the order.
//! - A destination that was removed never returns, not even from an old book.
//! - No date decides between two versions of an entry, so a wrong clock undoes no change.

use reports::alerts::{Destination, ListedDestination, ListedMute, MutePattern};
use reports::problem::{Problem, ProblemId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A record that no alert has renewed for this long is forgotten.
const TOLD_KEPT_S: u64 = 30 * 86_400;
/// The most records of what was told. Beyond that, the oldest ones go.
const TOLD_MAX: usize = 8192;

/// A value that any node may change. Each change raises the revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Revised<T> {
    revision: u64,
    value: T,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Mute {
    pattern: MutePattern,
    /// Its end in seconds since 1970. A cancelled mute has ended at 0.
    until_s: Option<u64>,
}

/// The last word that a destination has had about a problem.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Told {
    /// The id of the destination.
    pub destination: String,
    /// The problem. The book keeps neither its remedy nor the secrets in its sentence.
    pub problem: Problem,
    /// When it began, in seconds since 1970.
    pub began_s: u64,
    /// The time of that word, likewise.
    pub told_s: u64,
    pub has_ended: bool,
    /// How many times in a row it has come back soon after its end.
    pub returns: u32,
}

/// One node's copy of the shared state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AlertBook {
    /// By their random ids. A destination never changes, and is `None` after its removal.
    destinations: BTreeMap<String, Option<Destination>>,
    mutes: BTreeMap<String, Revised<Mute>>,
    told: BTreeMap<String, Revised<Told>>,
}

/// A text that stands for a problem's identity.
pub(super) fn problem_key(id: &ProblemId) -> String {
    format!("{} {}", id.code, json(&id.subject))
}

fn told_key(destination: &str, id: &ProblemId) -> String {
    format!("{destination} {}", problem_key(id))
}

fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("a book has only texts as keys")
}

fn revise<T>(entries: &mut BTreeMap<String, Revised<T>>, key: String, value: T) {
    let known = entries.get(&key);
    let revision = known.map_or(0, |known| known.revision.saturating_add(1));
    entries.insert(key, Revised { revision, value });
}

/// The higher revision wins. Between equal ones any rule will do, if all nodes use the same.
fn merge_entries<T: Serialize>(
    own: &mut BTreeMap<String, Revised<T>>,
    theirs: BTreeMap<String, Revised<T>>,
) {
    let rank = |entry: &Revised<T>| (entry.revision, json(&entry.value));
    for (key, entry) in theirs {
        if own.get(&key).is_none_or(|known| rank(known) < rank(&entry)) {
            own.insert(key, entry);
        }
    }
}

impl AlertBook {
    /// Equal books have equal digests.
    pub(super) fn digest(&self) -> String {
        blake3::hash(json(self).as_bytes()).to_hex().to_string()
    }

    /// Adds the book of a file or of another node.
    pub(super) fn merge(&mut self, other: AlertBook) {
        for (id, theirs) in other.destinations {
            let own = self.destinations.entry(id).or_insert(theirs.clone());
            *own = theirs.min(own.take());
        }
        merge_entries(&mut self.mutes, other.mutes);
        merge_entries(&mut self.told, other.told);
    }

    /// Drops the records that are old, too many, or of a removed destination.
    pub(super) fn prune(&mut self, now_s: u64) {
        self.told.retain(|_, told| {
            let told = &told.value;
            let is_removed = self.destinations.get(&told.destination) == Some(&None);
            !is_removed && now_s.saturating_sub(told.told_s) < TOLD_KEPT_S
        });

        let excess = self.told.len().saturating_sub(TOLD_MAX);
        if excess > 0 {
            let age = |(key, told): (&String, &Revised<Told>)| {
                (!told.value.has_ended, told.value.told_s, key.clone())
            };
            let mut by_age = Vec::from_iter(self.told.iter().map(age));
            by_age.sort();
            for (.., key) in &by_age[..excess] {
                self.told.remove(key);
            }
        }
    }

    pub(super) fn destinations(&self) -> Vec<ListedDestination> {
        let listed = |(id, destination): (&String, &Option<Destination>)| {
            Some(ListedDestination {
                id: id.clone(),
                destination: destination.clone()?,
            })
        };
        self.destinations.iter().filter_map(listed).collect()
    }

    pub(super) fn has_destination(&self, id: &str) -> bool {
        matches!(self.destinations.get(id), Some(Some(_)))
    }

    /// Returns `false` if this id has been used before.
    pub(super) fn add(&mut self, id: &str, destination: &Destination) -> bool {
        let is_new = !self.destinations.contains_key(id);
        if is_new {
            let destination = Some(destination.clone());
            self.destinations.insert(id.into(), destination);
        }
        is_new
    }

    pub(super) fn remove(&mut self, id: &str) {
        self.destinations.insert(id.into(), None);
    }

    /// The mutes in force.
    pub(super) fn mutes(&self, now_s: u64) -> Vec<ListedMute> {
        let listed = |mute: &Revised<Mute>| ListedMute {
            pattern: mute.value.pattern.clone(),
            left_s: mute.value.until_s.map(|end_s| end_s.saturating_sub(now_s)),
        };
        let all = self.mutes.values().map(listed);
        all.filter(|mute| mute.left_s != Some(0)).collect()
    }

    pub(super) fn mute(&mut self, pattern: MutePattern, until_s: Option<u64>) {
        let key = pattern.to_string();
        revise(&mut self.mutes, key, Mute { pattern, until_s });
    }

    pub(super) fn unmute(&mut self, pattern: MutePattern) {
        self.mute(pattern, Some(0));
    }

    pub(super) fn told(&self, destination: &str, id: &ProblemId) -> Option<&Told> {
        let found = self.told.get(&told_key(destination, id));
        found.map(|told| &told.value)
    }

    /// The problems whose end a destination has not been told.
    pub(super) fn open(&self, destination: &str) -> Vec<&Told> {
        let all = self.all_told(destination);
        all.filter(|told| !told.has_ended).collect()
    }

    /// The last word about each problem that a destination has had.
    pub(super) fn all_told<'a>(&'a self, destination: &str) -> impl Iterator<Item = &'a Told> {
        let all = self.told.values().map(|told| &told.value);
        all.filter(move |told| told.destination == destination)
    }

    /// When a destination has last got an alert, in seconds since 1970.
    pub(super) fn last_told_s(&self, destination: &str) -> Option<u64> {
        self.all_told(destination).map(|told| told.told_s).max()
    }

    /// Records a word that has been delivered.
    pub(super) fn record(&mut self, mut told: Told) {
        told.problem.hide_names();
        // No later alert needs the remedy, and a full book must fit into one message.
        told.problem.action = String::new();
        let key = told_key(&told.destination, &told.problem.id());
        revise(&mut self.told, key, told);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::prng::Prng;
    use reports::problem::ProblemCode;

    fn change(book: &mut AlertBook, random: &mut Prng) {
        let id = random.below(4).to_string();
        let pattern = MutePattern {
            code: "fs_full".into(),
            name: Some(id.clone()),
        };
        match random.below(6) {
            0 => drop(book.add(&id, &Destination::typed("mailto:root"))),
            1 => book.remove(&id),
            2 => book.mute(pattern, Some(random.below(100))),
            3 => book.unmute(pattern),
            _ => book.record(Told {
                destination: id,
                problem: Problem::new(ProblemCode::FsFull, "what", "action"),
                began_s: 0,
                told_s: random.below(100),
                has_ended: random.one_in(2),
                returns: 0,
            }),
        }
    }

    #[test]
    fn books_agree_in_any_order() {
        for seed in 0..50 {
            let mut random = Prng::new(seed);
            let mut books = [(); 3].map(|()| AlertBook::default());
            for _ in 0..30 {
                let [to, from] = [(); 2].map(|()| random.below(3) as usize);
                change(&mut books[to], &mut random);
                if random.one_in(3) {
                    let other = books[from].clone();
                    books[to].merge(other);
                }
            }

            let merged = |order: [usize; 3]| {
                let mut all = AlertBook::default();
                for index in order {
                    all.merge(books[index].clone());
                }
                all
            };
            let all = merged([0, 1, 2]);
            assert_eq!(all, merged([2, 0, 1]), "seed {seed}");
            assert_eq!(all.digest(), merged([1, 2, 0]).digest());
            for (id, destination) in books.iter().flat_map(|book| &book.destinations) {
                assert!(destination.is_some() || !all.has_destination(id));
            }
        }
    }
}
