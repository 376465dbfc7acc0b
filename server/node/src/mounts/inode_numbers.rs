//! `fs set NAME inodes=portable`, which changes all inode numbers of a file system.
//!
//! Invariant: the numbers change only while no node has a mount of the file system. Each node
//! promises that for one revision, and the switch is void in any other. A node that wants to mount
//! ends that revision first. So does a restart, with which a daemon forgets its promises.
//!
//! Excludes: the numbers (`cluster::numbering`), and the list of the mounts (the daemon).

use crate::base::questions::UnmountedReply;
use crate::mounts::MountTopic;
use crate::mounts::listing::UNMOUNT_LAG;
use cluster::config::{Command, Config, Level, PoolCommand};
use cluster::numbering::Numbering;
use cluster::{FsId, Revision, VecMap, VecSet};
use failure::{Context, Outcome, bail};
use parking_lot::Mutex;
use reports::status::node_name;
use std::sync::{Arc, OnceLock};

/// How often the command asks the nodes. A growth of any file system ends their promises.
const ATTEMPTS_MAX: usize = 5;

/// Lists the directories on which a file system is mounted, or will be again. `None` if the daemon
/// cannot tell yet.
pub type MountSearch = Box<dyn Fn(&str) -> Option<Vec<String>> + Send + Sync>;

/// Keeps this node's mounts and a switch apart.
#[derive(Default)]
pub(crate) struct MountPromises {
    search: OnceLock<MountSearch>,
    entries: Mutex<VecMap<FsId, Entry>>,
}

#[derive(Default)]
struct Entry {
    /// The number of mounts that the search may not find yet.
    beginning: usize,
    /// No mount begins up to this revision.
    promised: Option<Revision>,
}

/// A mount that is about to be served. Keep this until the [`MountSearch`] finds it.
pub struct BeginningMount {
    promises: Arc<MountPromises>,
    fs: FsId,
    /// The numbering of its file system.
    pub numbering: Numbering,
}

impl Drop for BeginningMount {
    fn drop(&mut self) {
        self.promises
            .entries
            .lock()
            .entry(self.fs)
            .or_default()
            .beginning -= 1;
    }
}

impl MountPromises {
    /// Lets a mount begin. If this node has promised not to mount the file system, it returns the
    /// revision that must end first.
    fn enter(self: &Arc<Self>, config: &Config, fs: FsId) -> Result<BeginningMount, Revision> {
        let mut entries = self.entries.lock();
        let entry = entries.entry(fs).or_default();
        if let Some(promised) = entry.promised
            && promised >= config.revision()
        {
            return Err(promised);
        }

        entry.beginning += 1;
        Ok(BeginningMount {
            promises: self.clone(),
            fs,
            numbering: config.numbering_of(fs),
        })
    }

    /// Returns the mount points of a file system on this node, or `None` if it cannot tell yet. If
    /// the list is empty, the node thereby promises to begin no mount until `revision` has ended.
    pub(crate) fn promise(
        &self,
        config: &Config,
        fs: FsId,
        revision: Revision,
    ) -> Option<Vec<String>> {
        let name = &config.filesystems.get(&fs)?.name;
        let mut entries = self.entries.lock();
        let entry = entries.entry(fs).or_default();
        if entry.beginning > 0 {
            return None;
        }

        let mounts = self.search.get()?(name)?;
        if mounts.is_empty() {
            entry.promised = entry.promised.max(Some(revision));
        }
        Some(mounts)
    }
}

impl MountTopic {
    /// Sets the function that finds this node's mounts for a switch.
    pub fn set_mount_search(&self, search: MountSearch) {
        let _ = self.mount_promises.search.set(search);
    }

    /// Waits until no switch can change the inode numbers beneath a new mount.
    pub async fn begin_mount(&self, fs: FsId) -> Outcome<BeginningMount> {
        loop {
            let revision = match self.mount_promises.enter(&self.base.config(), fs) {
                Ok(mount) => return Ok(mount),
                Err(revision) => revision,
            };

            // A release of no mirrors only begins a new revision, which ends all promises.
            let mirrors = VecSet::new();
            self.base
                .commit(Command::Pool(PoolCommand::Release { revision, mirrors }))
                .await?;
            let mut views = self.base.cluster.view();
            let ended = views.wait_for(|view| view.config.revision() > revision);
            ended.await.context(|| "the daemon is stopping".into())?;
        }
    }

    /// Gives all inodes of a file system portable numbers.
    pub(crate) async fn switch_inode_numbers(
        &self,
        fs: FsId,
        name: &str,
        dry_run: bool,
    ) -> Outcome<String> {
        self.base.require(Level::GUARDS).await?;
        let is_done = || self.base.config().numbering_of(fs) == Numbering::Portable;
        if is_done() {
            return Ok(format!(
                "file system {name} has portable inode numbers already"
            ));
        }

        for _ in 0..ATTEMPTS_MAX {
            let mut promised = self.collect_unmounted(fs, name).await;
            if promised.is_err() {
                // A daemon may not have heard of a recent `umount` yet.
                tokio::time::sleep(UNMOUNT_LAG).await;
                promised = self.collect_unmounted(fs, name).await;
            }
            let revision = promised?;
            if dry_run {
                return Ok(format!(
                    "file system {name} would get portable inode numbers; nothing was changed"
                ));
            }

            self.base
                .propose(Command::Pool(PoolCommand::SwitchInodeNumbers(fs, revision)))
                .await?;
            if is_done() {
                return Ok(format!(
                    "file system {name} has portable inode numbers; backup programs will read each \
                     file once more, and the clients of NFS must mount it again"
                ));
            }
        }
        bail!("the cluster keeps changing, so {name} has kept its inode numbers; try again")
    }

    /// Returns the revision for which all nodes have promised to have no mount of a file system.
    async fn collect_unmounted(&self, fs: FsId, name: &str) -> Outcome<Revision> {
        let config = self.base.config();
        let absent = config.nodes.values().filter(|node| !node.up);
        let absent = Vec::from_iter(absent.map(|node| &*node.name));
        if !absent.is_empty() {
            bail!(
                "a node that is down may still have {name} mounted: start or remove {} first",
                absent.join(", ")
            );
        }

        let revision = config.revision();
        let nodes = Vec::from_iter(config.up());
        let mut replies = self
            .base
            .ask::<UnmountedReply>(&nodes, (fs, revision))
            .await;
        let mut mounted = Vec::new();
        for id in nodes {
            let node = node_name(&config, id);
            let Some(dirs) = replies.remove(&id).and_then(|reply| reply.mount_points) else {
                bail!("{node} cannot tell yet whether it has {name} mounted; try again");
            };
            mounted.extend(dirs.iter().map(|dir| format!("{dir} ({node})")));
        }

        if !mounted.is_empty() {
            bail!("{name} is in use: unmount {} first", mounted.join(", "));
        }
        Ok(revision)
    }

    /// Promises not to mount a file system in a revision, unless this node has mounts of it.
    pub(crate) fn answer_unmounted(&self, fs: FsId, revision: Revision) -> UnmountedReply {
        let mount_points = self
            .mount_promises
            .promise(&self.base.config(), fs, revision);
        UnmountedReply { mount_points }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::ids::REGION_BLOCKS;
    use cluster::testing::test_config;

    const FS: FsId = FsId(1);

    fn node_with(mounts: Option<Vec<String>>) -> Arc<MountPromises> {
        let promises = Arc::<MountPromises>::default();
        let _ = promises.search.set(Box::new(move |_| mounts.clone()));
        promises
    }

    #[test]
    fn promises_and_mounts_exclude_each_other() {
        let mut config = test_config(3, 2, REGION_BLOCKS);
        let revision = config.revision();
        let promises = node_with(Some(Vec::new()));

        let mount = promises.enter(&config, FS);
        assert_eq!(promises.promise(&config, FS, revision), None);
        drop(mount);
        assert_eq!(promises.promise(&config, FS, revision), Some(Vec::new()));
        assert_eq!(promises.enter(&config, FS).err(), Some(revision));

        config.epoch = config.epoch.next();
        assert!(promises.enter(&config, FS).is_ok());
    }

    #[test]
    fn a_refusal_holds_no_mount_back() {
        let config = test_config(3, 2, REGION_BLOCKS);
        for mounts in [None, Some(vec!["/mnt".to_owned()])] {
            let promises = node_with(mounts.clone());
            assert_eq!(promises.promise(&config, FS, config.revision()), mounts);
            assert!(promises.enter(&config, FS).is_ok());
        }
    }
}
