//! Follows the unwritten changes during a stop, and records those that the stop loses.

use crate::damage::DamageTopic;
use crate::damage::lost_writes::{loss_now, name_files};
use cluster::Cluster;
use fs::{FileSystem, Ino};
use reports::losses::Cause;
use sld::{ObjectId, PulsarDisk};
use std::sync::Arc;
use std::time::Duration;

/// How often a stop looks whether it is stuck.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a node that stops searches for the paths of lost files. It can read only cached data
/// then.
const LAST_WORDS: Duration = Duration::from_millis(200);

/// If the daemon has been unable to flush for this long, it exits without flushing.
const STUCK: Duration = Duration::from_secs(2);

/// The daemon waits this long instead if exiting would lose changes. They must survive a short
/// network failure.
const STUCK_WITH_CHANGES: Duration = Duration::from_secs(5);

/// The time that a slow disk may need for one scattered group, beside other work.
const SLOW_GROUP_TIME: Duration = Duration::from_secs(120);

/// The data that programs have written to the open file systems of this node. Used during shutdown.
pub struct Written {
    cluster: Arc<dyn Cluster>,
    /// The open file systems, with their names and disks.
    filesystems: Vec<(String, Arc<FileSystem>, PulsarDisk)>,
}

impl Written {
    fn is_dirty(&self) -> bool {
        self.filesystems
            .iter()
            .any(|(.., disk)| disk.status().dirty_bytes > 0)
    }

    /// Returns once the daemon has been unable to flush for so long that it should give up.
    pub async fn is_stuck(&self) {
        let is_stuck = || {
            let disks = self.filesystems.iter().map(|(.., disk)| disk);
            let mut changed = disks
                .filter(|disk| disk.status().dirty_bytes > 0)
                .peekable();
            if changed.peek().is_some() {
                return changed.all(|disk| disk.is_stuck_for() >= STUCK_WITH_CHANGES);
            }
            self.cluster.waited_since(self.cluster.lease_until()) >= STUCK
        };
        while !is_stuck() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Records the data that is not durable, and never will be. Returns whether there is any.
    pub async fn tell_lost(&self, topic: &DamageTopic) -> bool {
        let mut losses = Vec::new();
        for (name, fs, disk) in &self.filesystems {
            let inode = |object| {
                if let ObjectId::Inode(ino) = object {
                    Some(Ino(ino))
                } else {
                    None
                }
            };
            let files: Vec<Ino> = disk.dirty_objects().into_iter().filter_map(inode).collect();
            if !files.is_empty()
                && let Some(loss) = topic.add_loss(loss_now(topic, Cause::Stop, name, &files))
            {
                losses.push((fs, loss));
            }
        }

        for (fs, loss) in &losses {
            name_files(
                topic,
                &fs.for_purpose(sld::Purpose::LastKnown),
                loss,
                LAST_WORDS,
            )
            .await;
        }

        !losses.is_empty()
    }
}

impl DamageTopic {
    /// Like `writes_stand_still`, but gives slow disks more time for changes that would be lost.
    pub async fn changes_stand_still(&self, changes: &Written, time: Duration) {
        let is_worth_waiting = || {
            changes.is_dirty()
                && self.base.cluster.lease_valid()
                && self.base.mirror.backlog().has_slow_disks
        };
        let usual = async {
            self.health.writes_stand_still(time).await;
            while is_worth_waiting() {
                self.health.writes_stand_still(time).await;
            }
        };
        tokio::select! {
            biased;
            () = usual => {}
            () = self.health.writes_stand_still(SLOW_GROUP_TIME) => {}
        }
    }

    /// The data that programs have written on this node.
    pub fn written(&self) -> Written {
        let config = self.base.config();
        let mut filesystems = Vec::new();
        for (id, info) in &config.filesystems {
            if let Some(fs) = self.mounts.if_open(*id) {
                filesystems.push((info.name.clone(), fs, self.base.sld.disk(*id)));
            }
        }
        Written {
            cluster: self.base.cluster.clone(),
            filesystems,
        }
    }
}
