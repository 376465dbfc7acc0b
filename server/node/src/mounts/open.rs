//! Opens the file systems on this node, and flushes them.

use crate::base::NEWS_TIME_MAX;
use crate::base::notice::Notice;
use crate::base::questions::DeadReply;
use crate::mounts::MountTopic;
use cluster::config::Config;
use cluster::{FsId, View, watch};
use failure::{Context, Failure, Outcome, bail};
use fs::{FileSystem, FsError};
use sld::{DiskError, FlushTarget};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The most removed directories in one reply.
const DEAD_MAX: usize = 16_384;

/// Prefetches for the programs that walk through a file system, as long as that exists.
async fn prefetch(fs: Arc<FileSystem>, id: FsId, mut views: watch::Receiver<Arc<View>>) {
    tokio::select! {
        biased;
        _ = views.wait_for(|view| !view.config.filesystems.contains_key(&id)) => {}
        () = fs.prefetch() => {}
    }
}

fn no_such_filesystem(config: &Config, name: &str) -> Failure {
    let formatted = config.filesystems.values().filter(|info| info.formatted);
    let names = Vec::from_iter(formatted.map(|info| info.name.as_str()));
    let others = if names.is_empty() {
        "it has none; make one with 'pulsar mkfs NAME'".into()
    } else {
        format!("it has: {}", names.join(", "))
    };

    let cluster = &config.name;
    Failure::new(format!(
        "there is no file system {name} in cluster {cluster}; {others}"
    ))
}

impl MountTopic {
    /// Opens a file system, once per node.
    ///
    /// # Errors
    /// If there is none of that name, or it is damaged. Without a majority this waits.
    pub async fn filesystem(&self, name: &str) -> Outcome<(FsId, Arc<FileSystem>)> {
        let id = self.find_formatted(name).await?;
        let open = self.open.lock().entry(id).or_default().clone();

        match open.get_or_try_init(|| self.open_first_time(id)).await {
            Ok(fs) => Ok((id, fs.clone())),
            Err(FsError::Disk(DiskError::Corrupt(_))) => bail!(
                "cannot open {name}: its superblock is damaged on every copy, and has no spare. \
                 Bring back any absent node or disk. If there is none, stop the daemons, and copy \
                 the files out with 'pulsar salvage'"
            ),
            Err(error) => bail!("cannot open {name}: {error}"),
        }
    }

    /// Waits briefly until this node knows a formatted file system of this name.
    async fn find_formatted(&self, name: &str) -> Outcome<FsId> {
        let known = |view: &View| {
            let (id, info) = view.config.fs_named(name)?;
            info.formatted.then_some(id)
        };
        let mut views = self.base.cluster.view();

        // Before this node is a member, it does not know which file systems there are.
        views
            .wait_for(|view| view.member || known(view).is_some())
            .await
            .context(|| format!("cannot open {name}"))?;

        // Another node may have just created the file system.
        let appears = views.wait_for(|view| known(view).is_some());
        if let Ok(Ok(())) = tokio::time::timeout(NEWS_TIME_MAX, appears).await
            && let Some(id) = known(&views.borrow())
        {
            return Ok(id);
        }
        Err(no_such_filesystem(&self.base.config(), name))
    }

    /// Opens a file system, connects it to the other nodes, and starts its prefetching.
    async fn open_first_time(&self, id: FsId) -> fs::Result<Arc<FileSystem>> {
        let base = &self.base;
        let mount = || {
            let host = base.host.clone();
            let clock = Arc::new(move || fs::Time::from_nanos(host.wall_ns()));
            FileSystem::mount(Arc::new(base.sld.disk(id)), clock)
        };
        let fs = Arc::new(self.across_reverts(id, mount).await?);

        fs.on_recall(base.recaller(id));
        fs.set_feed(base.feeds.open(id, base.sld.disk(id)));
        base.sld.disk(id).on_lack(base.space_seeker(id));
        base.spawn(prefetch(fs.clone(), id, base.cluster.view()));
        Ok(fs)
    }

    /// Repeats a read that a revert has ended. A mount that waits for a lost copy must succeed once
    /// an administrator has given that copy up.
    pub async fn across_reverts<T, F>(&self, id: FsId, read: impl Fn() -> F) -> fs::Result<T>
    where
        F: Future<Output = fs::Result<T>>,
    {
        loop {
            let began = self.base.config().epoch;
            let result = read().await;
            if result.is_ok() || !self.base.config().last_revert(id).abandons(began) {
                return result;
            }
        }
    }

    /// Like `filesystem`, for work that the next revert must end. See [`FileSystem::until_revert`].
    pub async fn filesystem_until_revert(&self, name: &str) -> Outcome<(FsId, Arc<FileSystem>)> {
        let (id, fs) = self.filesystem(name).await?;
        Ok((id, Arc::new(fs.until_revert())))
    }

    /// The file systems that are open on this node.
    pub(crate) fn opened(&self) -> Vec<Arc<FileSystem>> {
        self.open
            .lock()
            .values()
            .filter_map(|fs| fs.get().cloned())
            .collect()
    }

    /// Closes file systems that were deleted.
    pub fn close_deleted(&self, config: &Config) {
        self.open
            .lock()
            .retain(|fs, _| config.filesystems.contains_key(fs));
    }

    /// Flushes all data written on this node. The programs that wrote the data get any loss
    /// reports, not the caller.
    pub async fn write_back(&self) {
        for fs in self.opened() {
            if let Err(error) = fs.sync().await {
                tracing::warn!(%error, "cannot flush all data written on this node");
            }
        }
    }

    /// Gives the space of this node's removed files to all nodes.
    pub(crate) async fn free_for_others(&self, id: FsId) {
        let Some(fs) = self.if_open(id) else {
            return;
        };
        let disk = self.base.sld.disk(id);
        fs.free_for_others().await;
        // This fails only while the node stops, and the stop flushes everything.
        let _ = disk.flush_frees().await;
    }

    /// Frees the files that programs have just removed on any node. The files of a node that hangs
    /// keep their space.
    pub(crate) async fn free_everywhere(&self, id: FsId) {
        let others = self.base.announce(Notice::Free(id));
        let all = async { tokio::join!(self.free_for_others(id), others) };
        let _ = tokio::time::timeout(sld::blocks::recalls::RECALL_TIME_MAX, all).await;
    }

    /// Makes the changes of all nodes durable.
    pub(crate) async fn write_back_everywhere(&self) {
        tokio::join!(self.write_back(), self.base.announce(Notice::Flush));
    }

    /// Flushes all data written on this node.
    ///
    /// # Errors
    /// If some of the data was lost. That is reported once, because no other caller flushes the
    /// disks in this way.
    pub async fn sync(&self) -> Outcome<()> {
        let mut synced = Ok(());
        for fs in self.opened() {
            let flushed = fs.disk().flush(&[FlushTarget::All]).await;
            synced = synced.and(flushed);
        }
        synced.context(|| "cannot flush all data".into())
    }

    /// The removed directories that the kernel of any node still holds.
    pub async fn dead_directories(&self, fs: cluster::FsId) -> BTreeSet<fs::Ino> {
        let replies = self
            .base
            .ask::<DeadReply>(&Vec::from_iter(self.base.config().up()), fs)
            .await;
        replies
            .into_iter()
            .flat_map(|(_, reply)| reply.dead)
            .collect()
    }

    /// Makes the flushes that other nodes ask for wait until this node's programs have stopped
    /// writing. Call this at the start of shutdown, before the daemon stops serving its mounts.
    pub fn begin_end(&self) {
        self.ending.send_replace(true);
    }

    /// Lets the watchers of other nodes fetch the last changes. Call this once local writes have
    /// stopped.
    pub async fn drain_feeds(&self) {
        self.base.feeds.drain().await;
    }

    /// A file system, if this node has opened it.
    pub(crate) fn if_open(&self, id: FsId) -> Option<Arc<FileSystem>> {
        self.open.lock().get(&id)?.get().cloned()
    }

    /// Whether this node has opened a file system, or is opening it.
    pub(crate) fn has_begun_to_open(&self, id: FsId) -> bool {
        self.open.lock().contains_key(&id)
    }

    /// Drops all open file systems.
    pub(crate) fn close_all(&self) {
        self.open.lock().clear();
    }

    /// Lets the flushes that other nodes ask for run again, because no program writes any more.
    pub(crate) fn finish_end(&self) {
        self.ending.send_replace(false);
    }

    /// Writes all changes to the disks, for a node that stops or checks a file system.
    pub(crate) async fn flush_for_others(&self) {
        // If this node is also stopping, it cannot flush later. So it first waits until
        // local programs have stopped writing.
        let _ = self.ending.subscribe().wait_for(|ending| !ending).await;
        self.write_back().await;
    }

    /// The removed directories of a file system that programs on this node still use.
    pub(crate) fn answer_dead_directories(&self, id: FsId) -> DeadReply {
        let fs = self.if_open(id);
        let mut dead = fs.map(|fs| fs.dead_directories()).unwrap_or_default();
        dead.truncate(DEAD_MAX);
        DeadReply { dead }
    }
}
