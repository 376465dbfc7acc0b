//! Knows the mounts of this node, and asks the other nodes for theirs.

use crate::mounts::MountTopic;
use cluster::node::Role;
use failure::{Failure, Outcome, bail};
use reports::status::facts::NodeFacts;
use reports::status::{self, MountInfo};
use serde::Serialize;
use std::sync::Weak;
use std::time::Duration;

/// How long the status page waits for the mounts of the other nodes.
const MOUNTS_TIME_MAX: Duration = Duration::from_millis(600);

/// A daemon learns of an `umount` only after it has returned, and after the echoes that still run.
pub(super) const UNMOUNT_LAG: Duration = Duration::from_secs(1);

/// On a busy machine that takes several times as long.
const UNMOUNT_LAGS_MAX: u32 = 3;

/// Lets the leader know whether programs may depend on this node.
pub(super) async fn tell_of_mounts(topic: Weak<MountTopic>) {
    while let Some(topic) = topic.upgrade() {
        let has_mounts = topic.has_mounts.get().is_some_and(|ask| ask());
        topic.base.cluster.set_role(Role::Mounts, has_mounts);
        drop(topic);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// A mount on some node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ClusterMount {
    /// The name of the node.
    pub node: String,
    /// The name of the file system.
    pub fs: String,
    /// The mount point.
    pub dir: String,
}

impl MountTopic {
    /// Fails if any running node has mounted a file system or one of its snapshots.
    pub(crate) async fn require_unmounted(&self, name: &str) -> Outcome<()> {
        let mounted = self.mounted(|_, fs| fs == name).await?;
        if !mounted.is_empty() {
            bail!("{name} is in use: unmount {} first", mounted.join(", "));
        }
        Ok(())
    }

    /// The mounts of all nodes that answer, this node's first.
    pub async fn mounts_everywhere(&self) -> Vec<MountInfo> {
        let up = Vec::from_iter(self.base.config().up());
        let mut replies = self.base.ask::<NodeFacts>(&up, ()).await;
        let own = replies.remove(&self.base.cluster.local());

        let mut mounts = Vec::new();
        for facts in own.into_iter().chain(replies.into_values()) {
            mounts.extend(facts.mounts.served);
        }
        mounts
    }

    /// Lists the mounts of a volume's path on all nodes that answer.
    pub async fn mounts_of_volume(&self, fs: &str, name: &str) -> Vec<String> {
        let mut found = Vec::new();
        for (node, facts) in self.base.ask_all::<NodeFacts>(()).await {
            let mounts = facts.into_iter().flat_map(|facts| facts.mounts.served);
            let here = mounts.filter(|mount| mount.fs == fs);
            for (volume, dir) in here.flat_map(|mount| mount.volumes_by_path) {
                if volume == name {
                    found.push(format!("{dir} ({node})"));
                }
            }
        }

        found.sort();
        found.dedup();
        found
    }

    /// Lists the mounts that `is_meant` selects by the names of their node and file system, each as
    /// "DIR (NODE)". While it finds some, it asks again for a few seconds, because a daemon hears
    /// of an `umount` late. Fails if a node that is up does not answer.
    pub(crate) async fn mounted(
        &self,
        is_meant: impl Fn(&str, &str) -> bool,
    ) -> Outcome<Vec<String>> {
        for _ in 0..UNMOUNT_LAGS_MAX {
            if self.mounted_now(&is_meant).await?.is_empty() {
                return Ok(Vec::new());
            }
            tokio::time::sleep(UNMOUNT_LAG).await;
        }
        self.mounted_now(&is_meant).await
    }

    /// Like `mounted`, but asks only once. The mount of a snapshot (`NAME@SNAPSHOT`) counts as one
    /// of its file system.
    async fn mounted_now(&self, is_meant: impl Fn(&str, &str) -> bool) -> Outcome<Vec<String>> {
        let mut found = Vec::new();
        for (node, facts) in self.base.ask_all::<NodeFacts>(()).await {
            let advice = if self.base.cluster.lease_valid() {
                "try again"
            } else {
                "this node has no majority: see 'pulsar status'"
            };
            let facts = facts.ok_or_else(|| {
                Failure::new(format!("{node} did not report its mounts; {advice}"))
            })?;
            let here =
                facts.mounts.served.iter().filter(|mount| {
                    is_meant(&node, mount.fs.split('@').next().unwrap_or_default())
                });
            found.extend(here.map(|mount| format!("{} ({node})", mount.dir)));
        }

        Ok(found)
    }

    /// The mount points of all nodes that answer quickly, including the mounts of single
    /// directories. Outside the majority, it lists only those of this node.
    pub async fn mounts_of_all(&self) -> Vec<ClusterMount> {
        let config = self.base.config();
        let me = self.base.cluster.local();
        let mut others = Vec::from_iter(config.up());
        others.retain(|node| *node != me && self.base.is_in_majority());
        let replies = self
            .base
            .ask_within::<NodeFacts>(&others, (), MOUNTS_TIME_MAX);
        let replies = replies.await.into_iter();
        let theirs = replies.map(|(node, facts)| (node, facts.mounts.served));

        let mut all = Vec::new();
        for (node, mounts) in theirs.chain([(me, self.own_mounts())]) {
            for mount in mounts {
                for dir in [mount.dir].into_iter().chain(mount.directory_mounts) {
                    let listed = ClusterMount {
                        node: config.node_name(node),
                        fs: mount.fs.clone(),
                        dir,
                    };
                    // Each whole mount of a file system reports the same directories.
                    if !all.contains(&listed) {
                        all.push(listed);
                    }
                }
            }
        }
        all
    }

    /// Sets or clears the problem of a mount that the daemon has failed to restore.
    pub fn note_dead_mount(&self, dir: String, problem: Option<status::Problem>) {
        let mut dead_mounts = self.dead_mounts.lock();
        match problem {
            Some(problem) => dead_mounts.insert(dir, problem),
            None => dead_mounts.remove(&dir),
        };
    }

    /// Sets the function that lists this node's mounts.
    pub fn set_mounted(&self, mounted: impl Fn() -> Vec<MountInfo> + Send + Sync + 'static) {
        let _ = self.mounted.set(Box::new(mounted));
    }

    /// Sets the function that says whether this node has any mount. The node calls it each second,
    /// so it must be cheaper than the list.
    pub fn set_has_mounts(&self, has_mounts: impl Fn() -> bool + Send + Sync + 'static) {
        let _ = self.has_mounts.set(Box::new(has_mounts));
    }

    /// The mounts that this node serves.
    pub(super) fn own_mounts(&self) -> Vec<MountInfo> {
        self.mounted
            .get()
            .map(|mounted| mounted())
            .unwrap_or_default()
    }
}
