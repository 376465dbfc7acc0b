//! Collects the file locks of all nodes. Each node names its processes, and the node that asks
//! names the files.

use crate::base::questions::LocksReply;
use crate::mounts::MountTopic;
use cluster::config::Config;
use fs::Ino;
use reports::locks::{DatabaseWait, Lock, LockReport};
use reports::names::{show_name, show_path};
use reports::status::{SCHEMA_VERSION, node_name};
use sld::locks::{LockKind, LockRange, LockSpace};
use sld::{LockUse, ObjectId, PolledLock};
use std::time::Duration;

/// The maximum number of locks in the answer of one node.
const LISTED_MAX: usize = 2000;
/// The maximum number of waits of one node that `status` names.
const DATABASE_WAITS_MAX: usize = 16;
/// The timeout for finding all paths. A directory may be out of reach.
const PATHS_TIME_MAX: Duration = Duration::from_secs(3);

/// The name under which reports show the kind of a lock. Merely opening a directory takes the right
/// to lock it, and that must not look like a program's `flock`.
fn call_of(lock: &LockUse) -> &'static str {
    match lock.target.space {
        LockSpace::Flock if lock.range == LockRange::OF_DIRECTORY => "directory",
        LockSpace::Flock => "flock",
        LockSpace::Record => "fcntl",
    }
}

impl MountTopic {
    /// Describes a lock of this node without its path. Returns `None` unless it is on an inode of a
    /// known file system.
    fn describe_lock(&self, config: &Config, lock: &LockUse) -> Option<Lock> {
        let ObjectId::Inode(inode) = lock.target.object else {
            return None;
        };

        let is_flock = lock.target.space == LockSpace::Flock;
        let has_end = !is_flock && lock.range.end != u64::MAX;
        Some(Lock {
            fs: self.fs_name_of(Ino(inode))?,
            inode: config.inode_number(inode),
            path: None,
            node: node_name(config, self.base.cluster.local()),
            pid: lock.pid,
            command: self
                .base
                .host
                .program_name(lock.pid)
                .map(|name| show_name(&name)),
            waits: lock.waits,
            age_ms: u64::try_from(lock.age.as_millis()).unwrap_or(u64::MAX),
            call: call_of(lock).into(),
            exclusive: lock.kind == LockKind::Write,
            start: lock.range.start,
            end: has_end.then_some(lock.range.end),
        })
    }

    /// The locks of this node's processes, without paths.
    pub(crate) fn local_locks(&self) -> LockReport {
        let config = self.base.config();
        let all = self.base.locks.list();
        let describe = |lock| self.describe_lock(&config, lock);
        let locks = all.iter().take(LISTED_MAX).filter_map(describe).collect();
        LockReport {
            locks,
            omitted: all.len().saturating_sub(LISTED_MAX),
            ..LockReport::default()
        }
    }

    /// The locks of all nodes that are up, with the paths that it finds in time. Within a file,
    /// held locks come before awaited ones, and older ones first.
    pub async fn all_locks(&self) -> LockReport {
        let mut report = LockReport {
            schema_version: SCHEMA_VERSION,
            ..LockReport::default()
        };
        for (node, facts) in self.base.ask_all::<LocksReply>(()).await {
            match facts.map(|reply| reply.locks) {
                Some(part) => {
                    report.locks.extend(part.locks);
                    report.omitted += part.omitted;
                }
                None => report.silent.push(node),
            }
        }

        report
            .locks
            .sort_by_key(|lock| (lock.inode, lock.waits, std::cmp::Reverse(lock.age_ms)));
        let name_files = async {
            for locks in report.locks.chunk_by_mut(|a, b| a.inode == b.inode) {
                let path = self.locked_path(&locks[0]).await;
                for lock in locks.iter_mut() {
                    lock.path.clone_from(&path);
                }
            }
        };
        let _ = tokio::time::timeout(PATHS_TIME_MAX, name_files).await;
        report
    }

    /// This node's processes that have long waited for their turn at a database, without paths.
    pub(super) fn local_database_waits(&self) -> Vec<DatabaseWait> {
        let config = self.base.config();
        let describe = |polled: PolledLock| {
            Some(DatabaseWait {
                lock: self.describe_lock(&config, &polled.wanted)?,
                holder: node_name(&config, polled.holder),
            })
        };
        let polled = self.base.locks.polled().into_iter();
        polled
            .take(DATABASE_WAITS_MAX)
            .filter_map(describe)
            .collect()
    }

    /// Fills in the paths of the awaited databases, as far as it finds them within `limit`.
    pub(crate) async fn name_databases(&self, waits: &mut [DatabaseWait], limit: Duration) {
        let name_files = async {
            for wait in waits {
                wait.lock.path = self.locked_path(&wait.lock).await;
            }
        };
        let _ = tokio::time::timeout(limit, name_files).await;
    }

    /// The printable path of a lock's file, if it can be found.
    async fn locked_path(&self, lock: &Lock) -> Option<String> {
        let (_, fs) = self.filesystem(&lock.fs).await.ok()?;
        let ino = fs.inode_with(lock.inode);
        Some(show_path(&fs.path_of(ino).await.ok()??))
    }
}
