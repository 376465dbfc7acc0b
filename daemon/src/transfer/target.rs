//! Keeps the snapshots of a directory that receives streams.

use super::Opened;
use super::source::version;
use cluster::config::{Origin, Role, Snapshot, SnapshotCommand};
use fs::transfer::record::{Path, Subject};
use node::failure::{Outcome, bail};
use node::report::names::show_path;
use node::report::transfer::SnapshotId;

/// The number of a replication's snapshots that a target keeps. Programs may still read the one before the last.
const REPLICAS_KEPT: usize = 2;

/// Whether a stream into this directory has brought the snapshot. `None` if no stream has brought it.
fn has_arrived_in(snapshot: &Snapshot, wanted: &Path) -> Option<bool> {
    if let Origin::Received { dir, .. } = &snapshot.title.origin { Some(*dir == show_path(&wanted.0)) } else { None }
}

impl Opened {
    /// The snapshots that another site can have for a directory, newest first.
    pub(super) fn bases(&self, dir: &Path) -> Vec<SnapshotId> {
        let all = self.snapshots();
        all.shown().rev().filter(|own| has_arrived_in(own, dir) != Some(false)).map(|own| (&version(own)).into()).collect()
    }

    /// Takes the snapshot of a stream, and returns its name.
    pub(super) async fn keep_received(&self, dir: &Path, subject: &Subject) -> Outcome<String> {
        let own = || Vec::from_iter(self.snapshots().all.into_iter().filter(|own| has_arrived_in(own, dir) == Some(true)));
        // A receiver that was killed after this step repeats it.
        let taken = match own().pop().filter(|last| last.title.uuid == subject.to.uuid) {
            Some(taken) => taken,
            None => {
                let origin = Origin::Received { dir: show_path(&dir.0), is_replica: subject.is_replica };
                self.take(&subject.to.name, origin, Some(subject.to.uuid)).await?
            }
        };
        // Programs may have written before the cut, so the snapshot must not keep the source's identity.
        if taken.has_arrived_whole() && self.snapshots().sites.role == Some(Role::Promoted) {
            let all = self.snapshots();
            self.delete(all.in_this_role().filter(|own| own.number == taken.number)).await?;
            bail!("{}", super::role::PROMOTED);
        }
        let mut replicas = own();
        replicas.retain(|own| matches!(own.title.origin, Origin::Received { is_replica: true, .. }));
        for old in &replicas[..replicas.len().saturating_sub(REPLICAS_KEPT)] {
            self.node.retire_received(self.id, old).await?;
        }
        let all = self.snapshots();
        let from = subject.from.as_ref().and_then(|from| all.shown().find(|own| own.title.uuid == from.uuid));
        // The stream builds on what this replica has sent, so the direction has turned.
        if let Some(target) = from.and_then(|from| all.holder(from)).filter(|_| all.sites.is_read_only() && subject.is_replica) {
            self.change(SnapshotCommand::Replicate(target.into(), None)).await?;
        }
        self.node.note_common(self.id, from, &taken).await?;
        Ok(taken.title.name)
    }
}
