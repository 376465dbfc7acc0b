//! Keeps the snapshots of a directory that receives streams.

use super::source::version;
use super::{Meter, Opened, without_rescued};
use cluster::config::{Origin, Role, Snapshot, SnapshotCommand};
use cluster::ids::hex;
use failure::{Context, Outcome, bail};
use fs::FsError;
use fs::transfer::receive::{STATE, TargetState};
use fs::transfer::record::{Path, Subject};
use fs::transfer::{OWN_DIRECTORY, Scope};
use reports::names::show_path;
use reports::transfer::{SnapshotId, TargetReport};

/// The number of a replication's snapshots that a target keeps. Programs may still read the one
/// before the last.
const REPLICAS_KEPT: usize = 2;
/// The size limit of a receiver's state, and the size of one read.
const STATE_BYTES_MAX: u64 = 1 << 30;
const READ_BYTES: u32 = 1 << 20;

/// Whether a stream into this directory has brought the snapshot. `None` if no stream has brought
/// it.
fn has_arrived_in(snapshot: &Snapshot, wanted: &Path) -> Option<bool> {
    if let Origin::Received { dir, .. } = &snapshot.title.origin {
        Some(*dir == show_path(&wanted.0))
    } else {
        None
    }
}

impl Opened {
    /// The snapshots that another site can have for a directory, newest first.
    pub(super) fn bases(&self, dir: &Path) -> Vec<SnapshotId> {
        let all = self.snapshots();
        all.whole()
            .rev()
            .filter(|snapshot| has_arrived_in(snapshot, dir) != Some(false))
            .map(|snapshot| (&version(snapshot)).into())
            .collect()
    }

    /// The state that the receiver of a directory had in a snapshot.
    async fn receiver_in(&self, snapshot: &Snapshot, dir: &Path) -> Outcome<TargetState> {
        let view = self.fs.as_of(snapshot);
        let path = dir.join(OWN_DIRECTORY.as_bytes()).join(STATE.as_bytes());
        let read = async {
            let file = view.lookup_path(&path.0).await?;
            let mut text = Vec::new();
            for at in (0..file.size.min(STATE_BYTES_MAX)).step_by(READ_BYTES as usize) {
                text.extend_from_slice(
                    &view
                        .read_unnoticed(file.ino, at, READ_BYTES)
                        .await?
                        .contiguous(),
                );
            }
            Ok::<_, FsError>(serde_json::from_slice::<TargetState>(&text).unwrap_or_default())
        };

        match read.await {
            Err(FsError::NotFound) => Ok(TargetState::default()),
            state => state.context(|| {
                format!(
                    "cannot read {} in {}",
                    show_path(&path.0),
                    snapshot.title.name
                )
            }),
        }
    }

    /// The directory of its source that a received snapshot has in one of its own.
    async fn carried_by(&self, snapshot: &Snapshot, dir: &Path) -> Outcome<Path> {
        let state = self.receiver_in(snapshot, dir).await?;
        Ok(state
            .partial()
            .map_or(state.source, |partial| partial.subject.dir))
    }

    /// The receiver's state after the last stream into the root.
    pub(super) async fn last_received(&self) -> Outcome<TargetState> {
        let all = self.snapshots();
        let Some(last) = all.shown().rev().find(|own| own.has_arrived_whole()) else {
            return Ok(TargetState::default());
        };
        self.receiver_in(last, &Path::default()).await
    }

    /// Forgets those of a target's snapshots that have arrived here, but pair other directories
    /// than this one and the target. A stream that builds on them would change the wrong files.
    /// Returns a sentence about the newest of them.
    pub(super) async fn forget_misfits(
        &self,
        report: &mut TargetReport,
        dir: &Path,
    ) -> Outcome<Option<String>> {
        let all = self.snapshots();
        let mut said = None;
        for own in all.shown().rev() {
            let uuid = hex(&own.title.uuid);
            if report
                .current
                .as_ref()
                .is_some_and(|current| current.uuid == uuid)
            {
                break;
            }

            let Origin::Received { dir: here, .. } = &own.title.origin else {
                continue;
            };
            if report.snapshots.iter().all(|id| id.uuid != uuid) {
                continue;
            }

            let why = if has_arrived_in(own, dir) == Some(true) {
                let carried = show_path(&self.carried_by(own, dir).await?.0);
                if report
                    .place
                    .as_ref()
                    .and_then(|place| place.dir.as_ref())
                    .is_none_or(|there| *there == carried)
                {
                    continue;
                }

                format!(
                    "This is a copy of its directory {carried}, so the way back needs that as the \
                     target"
                )
            } else {
                format!("Its copy lies in {here} here, so the way back needs that as --dir")
            };
            report.snapshots.retain(|id| id.uuid != uuid);
            said.get_or_insert(why);
        }

        Ok(said)
    }

    /// Whether a snapshot equals the last one that a replica has received before it. That holds in
    /// all other file systems.
    pub(super) async fn is_between_streams(&self, taken: &Snapshot) -> Outcome<bool> {
        let all = self.snapshots();
        let whole = all
            .in_this_role()
            .filter(|snapshot| snapshot.has_arrived_whole() && snapshot.number < taken.number)
            .last();
        let Some(whole) = whole.filter(|_| all.sites.is_read_only()) else {
            return Ok(true);
        };

        let sides = (
            Some(whole.title.name.clone()),
            Some(taken.title.name.clone()),
        );
        Ok(!self.differs(&sides).await?)
    }

    /// Whether two states differ. After a crash the collector moves files to `lost+found`, and that
    /// does not count.
    pub(super) async fn differs(&self, sides: &(Option<String>, Option<String>)) -> Outcome<bool> {
        let lines = Box::pin(self.diff(sides, &Scope::default(), &Meter::default())).await?;
        Ok(!without_rescued(lines).is_empty())
    }

    /// Takes the snapshot of a stream, and returns its name.
    pub(super) async fn keep_received(&self, dir: &Path, subject: &Subject) -> Outcome<String> {
        let own = || {
            Vec::from_iter(
                self.snapshots()
                    .all
                    .into_iter()
                    .filter(|snapshot| has_arrived_in(snapshot, dir) == Some(true)),
            )
        };

        // A receiver that was killed after this step repeats it.
        let taken = match own()
            .pop()
            .filter(|last| last.title.uuid == subject.to.uuid)
        {
            Some(taken) => taken,
            None => {
                let origin = Origin::Received {
                    dir: show_path(&dir.0),
                    is_replica: subject.is_replica,
                };
                self.take(&subject.to.name, origin, Some(subject.to.uuid))
                    .await?
            }
        };

        // Programs may have written before the snapshot point, so the snapshot must not keep the
        // source's identity.
        if taken.has_arrived_whole() && self.snapshots().sites.role == Some(Role::Promoted) {
            let all = self.snapshots();
            self.delete(
                all.in_this_role()
                    .filter(|snapshot| snapshot.number == taken.number),
            )
            .await?;
            bail!("{}", reports::replicas::PROMOTED);
        }

        let mut replicas = own();
        replicas.retain(|own| {
            matches!(
                own.title.origin,
                Origin::Received {
                    is_replica: true,
                    ..
                }
            )
        });
        for old in &replicas[..replicas.len().saturating_sub(REPLICAS_KEPT)] {
            self.node.snapshots.retire_received(self.id, old).await?;
        }

        let all = self.snapshots();
        let from = subject.from.as_ref().and_then(|from| {
            all.shown()
                .find(|snapshot| snapshot.title.uuid == from.uuid)
        });

        // The first stream of this replica builds on what it has sent, so the direction has turned.
        let is_first = all.sites.is_read_only()
            && all
                .in_this_role()
                .find(|snapshot| snapshot.has_arrived_whole())
                == Some(&taken);
        if let Some(target) = from
            .and_then(|from| all.holder(from))
            .filter(|_| is_first && subject.is_replica)
        {
            self.change(SnapshotCommand::Replicate(target.into(), None))
                .await?;
        }

        self.node
            .snapshots
            .note_common(self.id, from, &taken)
            .await?;
        Ok(taken.title.name)
    }
}
