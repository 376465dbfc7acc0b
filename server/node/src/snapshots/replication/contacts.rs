//! Remembers which targets of replications have answered since this daemon's start.
//!
//! The configuration has only the last run. The other site may have taken over since, while this
//! one was down.

use crate::snapshots::SnapshotTopic;
use cluster::FsId;
use reports::status::facts::{NodeFacts, Targets};

impl SnapshotTopic {
    /// Notes that the target of a replication has reported its state. It also forgets the targets
    /// of replications that no longer exist.
    pub fn note_contact(&self, fs: FsId, target: &str) {
        let config = self.base.config();
        let mut contacts = self.contacts.lock();
        contacts.retain(|(fs, target)| config.snapshots_of(*fs).replicas.contains_key(target));
        contacts.insert((fs, target.into()));
    }

    /// The replications whose target has answered none of the running daemons.
    pub async fn unchecked_targets(&self) -> Targets {
        let config = self.base.config();
        let mut unchecked = Targets::new();
        for fs in config.filesystems.keys() {
            let targets = config.snapshots_of(*fs).replicas.keys();
            unchecked.extend(targets.map(|target| (*fs, target.clone())));
        }
        unchecked.retain(|replication| !self.contacts.lock().contains(replication));
        if unchecked.is_empty() {
            return unchecked;
        }

        let up = Vec::from_iter(config.up());
        for (_, facts) in self.base.ask::<NodeFacts>(&up, ()).await {
            unchecked.retain(|replication| !facts.snapshots.contacts.contains(replication));
        }
        unchecked
    }
}
