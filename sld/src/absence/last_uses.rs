//! Remembers in which epoch this node last used each object, or got each lock. Pure.
//!
//! A node that was declared dead may keep a change or a lock only if no other node has had it
//! meanwhile. The masters do not remember that, so each node does.
//!
//! Invariant: the table has every key that this node has noted in an epoch after `known_after`,
//! except those of deleted file systems.

use cluster::Epoch;
use std::collections::BTreeMap;

/// The recent past of one node. Each key can have details of the type `V`.
#[derive(Clone, Debug)]
pub struct LastUses<K, V = ()> {
    epoch: Epoch,
    /// `None` before this daemon's first epoch.
    known_after: Option<Epoch>,
    last: BTreeMap<K, (Epoch, V)>,
    max: usize,
}

impl<K: Copy + Ord, V: Default> LastUses<K, V> {
    /// Creates a table of at most `max` keys.
    pub fn new(max: usize) -> Self {
        LastUses {
            epoch: Epoch(0),
            known_after: None,
            last: BTreeMap::new(),
            max,
        }
    }

    /// Begins an epoch in which the node is a member. An earlier daemon of this node may have run
    /// before the first one.
    pub fn begin_epoch(&mut self, epoch: Epoch) {
        self.epoch = self.epoch.max(epoch);
        self.known_after
            .get_or_insert(Epoch(epoch.0.saturating_sub(1)));
    }

    /// The table has all keys of the epochs after this one.
    pub fn known_after(&self) -> Option<Epoch> {
        self.known_after
    }

    /// All keys, with their details.
    pub fn entries(&self) -> impl Iterator<Item = (K, &V)> {
        self.last.iter().map(|(key, (_, details))| (*key, details))
    }

    /// Notes a key in the current epoch.
    pub fn note(&mut self, key: K) {
        self.update(key, |_, _| ());
    }

    /// Like `note`, and lets `change` update the key's details for the current epoch.
    pub fn update(&mut self, key: K, change: impl FnOnce(&mut V, Epoch)) {
        let (noted, details) = self.last.entry(key).or_default();
        *noted = self.epoch;
        change(details, self.epoch);

        if self.last.len() > self.max {
            let epochs = self.last.values().map(|(noted, _)| *noted);
            let oldest = epochs.min().unwrap_or(self.epoch);
            self.last.retain(|_, (noted, _)| *noted > oldest);
            self.known_after = self.known_after.max(Some(oldest));
        }
    }

    /// Forgets keys for which no absent node can keep anything.
    pub fn forget(&mut self, is_gone: impl Fn(&K) -> bool) {
        self.last.retain(|key, _| !is_gone(key));
    }

    /// The keys of the epochs after this one, with their details. `None` if some of them may be
    /// forgotten.
    pub fn after(&self, epoch: Epoch) -> Option<Vec<(K, &V)>> {
        let later = self.last.iter().filter(|(_, (noted, _))| *noted > epoch);
        let entries = later.map(|(key, (_, details))| (*key, details));
        (self.known_after? <= epoch).then(|| entries.collect())
    }

    /// Like `after`, but only among some keys, and without their details.
    pub fn among<'a>(&'a self, keys: impl Iterator<Item = &'a K>, epoch: Epoch) -> Option<Vec<K>> {
        let later = keys
            .copied()
            .filter(|key| self.last.get(key).is_some_and(|(noted, _)| *noted > epoch));
        (self.known_after? <= epoch).then(|| later.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_tables_give_no_answer() {
        let mut uses: LastUses<u32> = LastUses::new(100);
        assert_eq!(uses.after(Epoch(9)), None);
        uses.begin_epoch(Epoch(5));
        uses.note(0);
        assert_eq!(
            uses.after(Epoch(3)),
            None,
            "an earlier daemon ran in epoch 4"
        );
        assert_eq!(uses.after(Epoch(4)), Some(vec![(0, &())]));
        assert_eq!(uses.after(Epoch(5)), Some(vec![]));

        uses.begin_epoch(Epoch(6));
        for key in 1..=100 {
            uses.note(key);
        }
        assert_eq!(uses.after(Epoch(4)), None);
        assert_eq!(uses.after(Epoch(5)).map(|list| list.len()), Some(100));
        assert_eq!(uses.among([0, 7, 200].iter(), Epoch(5)), Some(vec![7]));
    }
}
