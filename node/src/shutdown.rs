//! The steps of a clean stop: all nodes flush, this one releases its tokens, and closes its disks.

use crate::losses::{loss_now, name_files};
use crate::node::Node;
use cluster::{Cluster, FsId, View};
use fs::{FileSystem, Ino};
use reports::losses::Cause;
use sld::{ObjectId, PulsarDisk};
use std::sync::Arc;
use std::time::Duration;

/// A node that has had no lease for this many checks in a row counts as cut off.
const LONELY_POLLS: u32 = 10;
/// How long a stopping node waits for all nodes to flush.
const LEAVING_MAX: Duration = Duration::from_secs(8);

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
/// How often the daemon checks whether it can flush.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a node that stops waits until its disks carry the configuration.
const CONFIG_TIME_MAX: Duration = Duration::from_secs(5);
/// How long it waits for the state directory to take its timers.
const TIMERS_TIME_MAX: Duration = Duration::from_secs(2);

impl Node {
    /// Returns once no disk has made a write of this node durable for this long.
    pub async fn writes_stand_still(&self, time: Duration) {
        let mut last = self.mirror().backlog().written;
        let mut idle = Duration::ZERO;
        while idle < time {
            tokio::time::sleep(POLL_INTERVAL).await;
            let written = self.mirror().backlog().written;
            idle = if written == last {
                idle + POLL_INTERVAL
            } else {
                Duration::ZERO
            };
            last = written;
        }
    }

    /// Like `writes_stand_still`, but gives slow disks more time for changes that would be lost.
    pub async fn changes_stand_still(&self, changes: &Written, time: Duration) {
        let is_worth_waiting = || {
            changes.is_dirty()
                && self.cluster.lease_valid()
                && self.mirror().backlog().has_slow_disks
        };
        let usual = async {
            self.writes_stand_still(time).await;
            while is_worth_waiting() {
                self.writes_stand_still(time).await;
            }
        };
        tokio::select! {
            biased;
            () = usual => {}
            () = self.writes_stand_still(SLOW_GROUP_TIME) => {}
        }
    }

    /// Whether this node is leaving the cluster.
    pub fn is_leaving(&self) -> bool {
        self.config()
            .nodes
            .get(&self.cluster.local())
            .is_some_and(|node| node.leaving)
    }

    /// Returns when this node is leaving the cluster and has nothing that the others still need.
    pub async fn has_left(&self) {
        let me = self.cluster.local();
        let left = |view: &View| {
            let node = view.config.nodes.get(&me);
            view.member
                && node.is_some_and(|node| node.leaving && !node.voter)
                && !view.config.has_copies(me)
        };
        if self
            .cluster
            .view()
            .wait_for(|view| left(view))
            .await
            .is_err()
        {
            std::future::pending::<()>().await;
        }
    }

    /// The data that programs have written on this node.
    pub fn written(&self) -> Written {
        let config = self.config();
        let open = self.open.lock();
        let entry = |id: &FsId, fs| {
            Some((
                config.filesystems.get(id)?.name.clone(),
                fs,
                self.sld.disk(*id),
            ))
        };
        let all = open
            .iter()
            .filter_map(|(id, fs)| entry(id, fs.get()?.clone()));

        Written {
            cluster: self.cluster.clone(),
            filesystems: all.collect(),
        }
    }

    /// Call this at the start of shutdown, before the daemon stops serving its mounts.
    pub fn begin_end(&self) {
        self.ending.send_replace(true);
    }

    /// Lets the watchers of other nodes fetch the last changes. Call this once local writes have
    /// stopped.
    pub async fn drain_feeds(&self) {
        self.feeds.drain().await;
    }

    /// Flushes the writes of all nodes. Call this once local writes have stopped. If all nodes stop
    /// together, the last ones have no majority left to flush to.
    pub async fn take_leave(&self) {
        self.ending.send_replace(false);
        let alone = async {
            // Without a majority nothing can be made durable, so there is no point in waiting for
            // others.
            let mut polls = 0;
            while polls < LONELY_POLLS {
                tokio::time::sleep(POLL_INTERVAL).await;
                polls = if self.cluster.lease_valid() {
                    0
                } else {
                    polls + 1
                };
            }
        };

        let done = tokio::select! {
            biased;
            _ = async { tokio::join!(self.close_accounts(), self.write_back_everywhere()) } => true,
            () = tokio::time::sleep(LEAVING_MAX) => false,
            () = alone => false,
        };
        if !done {
            tracing::warn!("not every node flushed its data before this node stopped");
        }
    }

    /// Stops the tasks that were started here. They would otherwise keep the node alive.
    pub fn halt(&self) {
        self.tasks.lock().abort_all();
        self.collector.stop();
        self.open.lock().clear();
    }

    /// Stops the tasks, makes writes durable, and releases this node's tokens. It needs the other
    /// nodes.
    pub async fn flush(&self) {
        self.halt();
        if let Err(e) = self.sld.shutdown().await {
            tracing::warn!("the shutdown was not clean: {e}");
        }
    }

    /// Closes this node's disks, with every block at its home and the newest configuration on each.
    /// It also saves the timers, and needs no other node.
    pub async fn close_disks(&self) {
        if tokio::time::timeout(CONFIG_TIME_MAX, self.mirror.until_config_is_on_own_disks())
            .await
            .is_err()
        {
            tracing::warn!("writing the configuration to a disk took too long");
        }
        self.mirror.shutdown().await;

        if tokio::time::timeout(TIMERS_TIME_MAX, self.save_timers())
            .await
            .is_err()
        {
            tracing::warn!("saving the timers took too long, so grace times may end late");
        }
    }
}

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
    pub async fn tell_lost(&self, node: &Node) -> bool {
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
                && let Some(loss) = node.add_loss(loss_now(node, Cause::Stop, name, &files))
            {
                losses.push((fs, loss));
            }
        }

        for (fs, loss) in &losses {
            name_files(
                node,
                &fs.for_purpose(sld::Purpose::LastKnown),
                loss,
                LAST_WORDS,
            )
            .await;
        }

        !losses.is_empty()
    }
}
