//! A map that keeps one fact in a ledger for each of its entries.

use super::{Fact, Ledger};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Debug)]
pub(crate) struct Mirrored<K, V> {
    map: BTreeMap<K, V>,
    fact: fn(K, V) -> Fact,
    ledger: Arc<Ledger>,
}

impl<K, V> std::ops::Deref for Mirrored<K, V> {
    type Target = BTreeMap<K, V>;

    fn deref(&self) -> &BTreeMap<K, V> {
        &self.map
    }
}

impl<K: Copy + Ord, V: Copy> Mirrored<K, V> {
    pub(crate) fn new(ledger: &Arc<Ledger>, fact: fn(K, V) -> Fact) -> Self {
        Mirrored { map: BTreeMap::new(), fact, ledger: ledger.clone() }
    }

    /// Notes the new fact first, so that a crash cannot lose the entry.
    pub(crate) fn insert(&mut self, key: K, value: V) {
        let fact = (self.fact)(key, value);
        self.ledger.note(fact);
        if let Some(before) = self.map.insert(key, value).map(|before| (self.fact)(key, before)).filter(|before| *before != fact)
        {
            self.ledger.erase(before);
        }
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        self.map.remove(key).inspect(|value| self.ledger.erase((self.fact)(*key, *value)))
    }

    pub(crate) fn retain(&mut self, stays: impl Fn(K, V) -> bool) {
        self.map.retain(|key, value| {
            let stays = stays(*key, *value);
            if !stays {
                self.ledger.erase((self.fact)(*key, *value));
            }
            stays
        });
    }
}
