//! Keeps one server for each mounted file system. Its mounts share it, because it handles the
//! revocations.

use crate::mounts::Mounts;
use cluster::FsId;
use cluster::config::Config;
use failure::{Context, Outcome};
use fuse::{Lost, LostLock, Server, WritebackFailure};
use node::Node;
use node::lost_writes;
use reports::losses::{Cause, LockHolder};
use reports::names::show_name;
use std::sync::Arc;
use tokio::runtime::Handle;

impl Mounts {
    /// The server for the mounts of a file system. The first call opens the file system.
    pub(in crate::mounts) async fn server(&self, fs: &str) -> Outcome<Arc<Server>> {
        let name = fs.to_owned();
        let (id, fs) = self.node.mounts.filesystem(fs).await?;
        if !self.servers.lock().await.contains_key(&id) {
            let what = || {
                format!("cannot read the root directory of {name} ('pulsar fsck {name}' checks it)")
            };
            let root = self.node.mounts.across_reverts(id, || fs.require_root());
            root.await.context(what)?;
        }

        let mut servers = self.servers.lock().await;
        if let Some(server) = servers.get(&id) {
            return Ok(server.clone());
        }

        let node = Arc::downgrade(&self.node);
        let runtime = Handle::current();
        let server = Arc::new(Server::new(fs));
        self.blocklist.add(&name, &server);

        let blocklist = Arc::downgrade(&self.blocklist);
        server.on_loss(Box::new(move |lost| {
            // Any thread may report a loss.
            let _runtime = runtime.enter();
            let blocks_programs = matches!(lost, Lost::Data(_) | Lost::Locks(_));
            if blocks_programs && let Some(blocklist) = &blocklist.upgrade() {
                blocklist.lost();
            }

            // Write-behind outlives the mount, and the disks refuse it once an administrator has
            // deleted the file system. A new one may have the same name by then.
            if let Some(node) = &node.upgrade()
                && node.config().filesystems.contains_key(&id)
            {
                tell(node, id, &name, &lost);
            }
        }));
        servers.insert(id, server.clone());
        Ok(server)
    }

    /// Drops the servers of file systems that were deleted.
    pub(crate) async fn close_deleted(&self, config: &Config) {
        self.servers
            .lock()
            .await
            .retain(|fs, _| config.filesystems.contains_key(fs));
    }
}

fn tell(node: &Arc<Node>, id: FsId, fs: &str, lost: &Lost) {
    let held = |lock: &LostLock| {
        (
            lock.ino,
            LockHolder {
                pid: lock.pid,
                command: lock.name.as_ref().map(|name| show_name(name.as_bytes())),
            },
        )
    };
    match lost {
        Lost::Data(files) => lost_writes::tell(&node.damage, fs, files),
        Lost::Locks(locks) => {
            lost_writes::tell_locks(&node.damage, fs, locks.iter().map(held).collect())
        }
        Lost::Writeback {
            ino,
            generation,
            failure,
        } => {
            let cause = match failure {
                WritebackFailure::NoSpace => Cause::NoSpace,
                WritebackFailure::OverQuota => Cause::OverQuota,
                WritebackFailure::Conflict => Cause::Conflict,
                WritebackFailure::Other => Cause::WriteFailed,
            };
            lost_writes::tell_stores(&node.damage, id, *ino, *generation, cause);
        }
        Lost::Emptied(ino) => lost_writes::tell_emptied(&node.damage, id, *ino),
    }
}
