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
const PATH_TIME_MAX: Duration = Duration::from_millis(200);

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
    filesystems: Vec<OpenFs>,
}

/// A file system that this node has opened.
struct OpenFs {
    name: String,
    fs: Arc<FileSystem>,
    disk: PulsarDisk,
}

impl OpenFs {
    fn is_dirty(&self) -> bool {
        self.disk.status().dirty_bytes > 0
    }

    fn dirty_files(&self) -> Vec<Ino> {
        let mut files = Vec::new();
        for object in self.disk.dirty_objects() {
            if let ObjectId::Inode(ino) = object {
                files.push(Ino(ino));
            }
        }
        files
    }
}

impl Written {
    fn is_dirty(&self) -> bool {
        self.filesystems.iter().any(OpenFs::is_dirty)
    }

    /// Returns once the daemon has been unable to flush for so long that it should give up.
    pub async fn is_stuck(&self) {
        while !self.should_give_up() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether all file systems with unwritten changes are stuck. If none has any, the time since
    /// the end of this node's lease decides.
    fn should_give_up(&self) -> bool {
        let dirty = self.filesystems.iter().filter(|open| open.is_dirty());
        let mut dirty = dirty.peekable();
        if dirty.peek().is_some() {
            return dirty.all(|open| open.disk.is_stuck_for() >= STUCK_WITH_CHANGES);
        }
        self.cluster.waited_since(self.cluster.lease_until()) >= STUCK
    }

    /// Records the files with unwritten changes as lost, because the daemon is about to exit.
    /// Returns whether there are any.
    pub async fn tell_lost(&self, topic: &DamageTopic) -> bool {
        let mut losses = Vec::new();
        for open in &self.filesystems {
            let files = open.dirty_files();
            if files.is_empty() {
                continue;
            }
            let loss = loss_now(topic, Cause::Stop, &open.name, &files);
            if let Some(loss) = topic.add_loss(loss) {
                losses.push((&open.fs, loss));
            }
        }

        for (fs, loss) in &losses {
            let cached = fs.for_purpose(sld::Purpose::LastKnown);
            name_files(topic, &cached, loss, PATH_TIME_MAX).await;
        }

        !losses.is_empty()
    }
}

impl DamageTopic {
    /// Returns once no disk has made a write of this node durable for `time`. While slow disks may
    /// still take changes that a stop would lose, it allows them up to `SLOW_GROUP_TIME` without
    /// progress.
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

    /// Collects the open file systems of this node, so that a stop can follow their unwritten
    /// changes.
    pub fn written(&self) -> Written {
        let config = self.base.config();
        let mut filesystems = Vec::new();
        for (id, info) in &config.filesystems {
            if let Some(fs) = self.mounts.if_open(*id) {
                filesystems.push(OpenFs {
                    name: info.name.clone(),
                    fs,
                    disk: self.base.sld.disk(*id),
                });
            }
        }
        Written {
            cluster: self.base.cluster.clone(),
            filesystems,
        }
    }
}
