//! A map that keeps one fact in a mount state for each of its entries.

use super::{Fact, MountState};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Debug)]
pub(crate) struct Mirrored<K, V> {
    map: BTreeMap<K, V>,
    fact: fn(K, V) -> Fact,
    mount_state: Arc<MountState>,
}

impl<K, V> std::ops::Deref for Mirrored<K, V> {
    type Target = BTreeMap<K, V>;

    fn deref(&self) -> &BTreeMap<K, V> {
        &self.map
    }
}

impl<K: Copy + Ord, V: Copy> Mirrored<K, V> {
    pub(crate) fn new(mount_state: &Arc<MountState>, fact: fn(K, V) -> Fact) -> Self {
        Mirrored {
            map: BTreeMap::new(),
            fact,
            mount_state: mount_state.clone(),
        }
    }

    /// Notes the new fact first, so that a crash cannot lose the entry.
    pub(crate) fn insert(&mut self, key: K, value: V) {
        let fact = (self.fact)(key, value);
        self.mount_state.note(fact);
        if let Some(before) = self
            .map
            .insert(key, value)
            .map(|before| (self.fact)(key, before))
            .filter(|before| *before != fact)
        {
            self.mount_state.erase(before);
        }
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        self.map
            .remove(key)
            .inspect(|value| self.mount_state.erase((self.fact)(*key, *value)))
    }

    pub(crate) fn retain(&mut self, stays: impl Fn(K, V) -> bool) {
        self.map.retain(|key, value| {
            let stays = stays(*key, *value);
            if !stays {
                self.mount_state.erase((self.fact)(*key, *value));
            }
            stays
        });
    }
}
