//! Remembers in which epoch this node last used each object, or got each lock. Pure.
//!
//! A node that was declared dead may keep a change or a lock only if no other node has had it
//! meanwhile. The masters do not remember that, so each node does.
//!
//! Invariant: the table has every key that this node has noted in an epoch after `known_after`.

use cluster::Epoch;
use std::collections::BTreeMap;

/// The recent past of one node.
#[derive(Clone, Debug)]
pub struct History<K> {
    epoch: Epoch,
    /// `None` before this daemon's first epoch.
    known_after: Option<Epoch>,
    last: BTreeMap<K, Epoch>,
    max: usize,
}

impl<K: Copy + Ord> History<K> {
    /// Creates a history of at most `max` keys.
    pub fn new(max: usize) -> Self {
        History {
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

    /// Notes a key in the current epoch.
    pub fn note(&mut self, key: K) {
        self.last.insert(key, self.epoch);
        if self.last.len() > self.max {
            let oldest = self.last.values().copied().min().unwrap_or(self.epoch);
            self.last.retain(|_, noted| *noted > oldest);
            self.known_after = self.known_after.max(Some(oldest));
        }
    }

    /// The keys of the epochs after this one. `None` if some of them may be forgotten.
    pub fn after(&self, epoch: Epoch) -> Option<Vec<K>> {
        self.among(self.last.keys(), epoch)
    }

    /// Like `after`, but only among some keys.
    pub fn among<'a>(&'a self, keys: impl Iterator<Item = &'a K>, epoch: Epoch) -> Option<Vec<K>> {
        let later = keys
            .copied()
            .filter(|key| self.last.get(key).is_some_and(|noted| *noted > epoch));
        (self.known_after? <= epoch).then(|| later.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_histories_give_no_answer() {
        let mut history = History::new(100);
        assert_eq!(history.after(Epoch(9)), None);
        history.begin_epoch(Epoch(5));
        history.note(0);
        assert_eq!(
            history.after(Epoch(3)),
            None,
            "an earlier daemon ran in epoch 4"
        );
        assert_eq!(history.after(Epoch(4)), Some(vec![0]));
        assert_eq!(history.after(Epoch(5)), Some(vec![]));

        history.begin_epoch(Epoch(6));
        for key in 1..=100 {
            history.note(key);
        }
        assert_eq!(history.after(Epoch(4)), None);
        assert_eq!(history.after(Epoch(5)).map(|list| list.len()), Some(100));
        assert_eq!(history.among([0, 7, 200].iter(), Epoch(5)), Some(vec![7]));
    }
}
