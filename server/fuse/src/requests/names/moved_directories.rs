//! Lets the kernel follow a directory that another node has moved to another parent.
//!
//! The kernel has a directory in one place only. When a look-up finds it elsewhere, the kernel
//! moves its own entry. It needs the lock of the old parent for that, and the mount's lock for
//! renames. It waits for neither, and returns `ESTALE` instead. A `rename` between directories
//! holds the second lock itself, so it would always fail.
//!
//! From Linux 6.18 on, the daemon first makes the kernel forget a directory that nobody uses. Any
//! other directory is *displaced*. Its `rename` fails once, and the kernel restarts the call. The
//! retry asks for the attributes of the new parent before it takes a lock. That request waits while
//! `pulsar-helper` looks the directory up.
//!
//! Excludes: the old name (`inner_mounts`), threads that the daemon cannot see (`syscall`), and a
//! call whose two names are both displaced. The kernel restarts a call only once.

use crate::caller::Thread;
use crate::kernel::hashed_name::HashedName;
use crate::kernel::names::Name;
use crate::requests::context::Context;
use crate::requests::upcalls::MountUpcalls;
use fs::{Attributes, FileKind};
use fuser::INodeNo;
use lru::LruCache;
use parking_lot::Mutex;
use std::io::ErrorKind;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Maximum depth to which the daemon evicts a moved directory's tree from the kernel.
const LEVELS_MAX: usize = 16;
/// The daemon remembers this many displaced directories.
const DISPLACED_MAX: usize = 65_536;
/// How long the daemon expects the retry of a rename.
const RETRY_LASTS: Duration = Duration::from_secs(5);
/// The longest wait of a retry. It ends the wait of a thread that holds the parent's lock unseen.
const FOLLOW_MAX: Duration = Duration::from_secs(2);
/// The pause after a look-up that has met one of the two locks.
const AGAIN: Duration = Duration::from_millis(1);

/// A rename that has looked up a displaced directory.
#[derive(Debug)]
pub(crate) struct Retry {
    thread: u32,
    since: Instant,
    parent: INodeNo,
    name: Name,
    node: u64,
}

/// The displaced directories of one mount.
#[derive(Debug)]
pub(crate) struct Displaced {
    /// The kernel does not say whether a look-up or a listing has moved its entry. So only the
    /// daemon's own look-up takes a directory off this list.
    nodes: Mutex<LruCache<u64, ()>>,
    /// A thread has one for each displaced directory on its paths.
    retries: Mutex<Vec<Retry>>,
    /// The task that has this lock may move entries (`follow`).
    pub(super) mover: tokio::sync::Mutex<()>,
}

impl Default for Displaced {
    fn default() -> Self {
        Displaced {
            nodes: Mutex::new(LruCache::unbounded()),
            retries: Mutex::default(),
            mover: tokio::sync::Mutex::default(),
        }
    }
}

impl Displaced {
    fn add(&self, node: u64) {
        let mut nodes = self.nodes.lock();
        nodes.put(node, ());
        if nodes.len() > DISPLACED_MAX {
            nodes.pop_lru();
        }
    }

    /// Whether the kernel must ask for a directory's attributes on each walk.
    pub(crate) fn watch(&self, directory: u64) -> bool {
        let mut retries = self.retries.lock();
        retries.retain(|retry| retry.since.elapsed() < RETRY_LASTS);
        retries.iter().any(|retry| retry.parent.0 == directory)
    }

    fn expect(&self, retry: Retry) {
        let mut retries = self.retries.lock();
        retries.retain(|other| other.thread != retry.thread || other.node != retry.node);
        retries.push(retry);
    }

    /// Takes the retries for which a thread may have asked for a directory's attributes.
    pub(crate) fn take_retries(&self, thread: u32, directory: INodeNo) -> Vec<Retry> {
        let is_wanted = |retry: &mut Retry| retry.thread == thread && retry.parent == directory;
        self.retries.lock().extract_if(.., is_wanted).collect()
    }

    /// Records that a thread's earlier look-ups need no retry.
    pub(crate) fn end(&self, thread: u32) {
        self.retries.lock().retain(|retry| retry.thread != thread);
    }
}

impl Context {
    /// Call this before the kernel gets an inode at this place.
    pub(crate) async fn make_way(&self, found: &Attributes, directory: INodeNo, name: &[u8]) {
        if found.kind != FileKind::Directory {
            return;
        }

        let node = self.identity.node(found.ino);
        let is_displaced = match self.cache.name_of(node) {
            Some(last) if last.is_beside(&HashedName::new(directory.0, name)) => false,
            Some(_) => !self.evict_tree(node).await,
            // The previous daemon has passed on no place.
            None => self.cache.contains(node),
        };
        if is_displaced {
            self.displaced.add(node);
        }
    }

    /// Makes the kernel forget a directory that no program uses. Returns whether it has done so.
    async fn evict_tree(&self, node: u64) -> bool {
        if !self.abilities().prunes {
            return false;
        }
        let device = self.invalidator.device();
        if !device.forget_unused(&[node]) {
            return true;
        }

        // The kernel keeps a directory while it has anything in it. So it must forget the lowest
        // level first.
        let cache = self.cache.clone();
        let forgotten = self.runtime.spawn_blocking(move || {
            let mut levels = vec![vec![node]];
            while let Some(next) = levels
                .last()
                .map(|level| cache.found_in(level))
                .filter(|next| !next.is_empty())
                && levels.len() < LEVELS_MAX
            {
                levels.push(next);
            }
            for level in levels[1..].iter().rev() {
                device.forget_unused(level);
            }
            !device.forget_unused(&[node])
        });
        forgotten.await.unwrap_or(false)
    }

    /// Call this after `make_way`, before a thread gets the reply to its look-up.
    pub(crate) async fn expect_retry(
        &self,
        thread: u32,
        found: &Attributes,
        parent: INodeNo,
        name: &[u8],
    ) {
        let node = self.identity.node(found.ino);
        let is_displaced =
            found.kind == FileKind::Directory && self.displaced.nodes.lock().contains(&node);
        if !is_displaced || !Box::pin(Thread(thread).renames()).await {
            return;
        }

        self.displaced.expect(Retry {
            thread,
            since: Instant::now(),
            parent,
            name: name.into(),
            node,
        });
        self.changed(self.ino(parent).0);
    }

    /// Waits until the kernel has moved its entry of a displaced directory.
    pub(crate) async fn follow_move(&self, retry: Retry) {
        // If the first try has found the directory, its thread still holds the parent's lock.
        if Thread(retry.thread).has_used_names().await {
            return;
        }

        let followed = async {
            loop {
                match self.look_up_through_mount(retry.parent, &retry.name).await {
                    Ok(()) => break,
                    Err(error) if error.kind() == ErrorKind::StaleNetworkFileHandle => {}
                    Err(_) => return,
                }
                sleep(AGAIN).await;
            }
            self.displaced.nodes.lock().pop(&retry.node);
        };
        let _ = timeout(FOLLOW_MAX, followed).await;
    }
}
