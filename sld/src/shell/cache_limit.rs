//! Changes the limit of the block caches while the node runs.
//!
//! Excludes: the choice of that limit (the caller, which knows the machine's memory).

use super::disk::DiskShared;
use super::node::{Node, Sld};
use cluster::BoxFuture;
use std::sync::atomic::Ordering;

/// A cache shrinks by this much under one hold of its disk's lock, so that calls pass in between.
const PORTION_BYTES: usize = 4 << 20;
/// No lack of memory lowers the limit of the dirty blocks further, because streams would stall.
const DIRTY_BYTES_MIN: usize = 16 << 20;
/// Beside a shrunken cache, the dirty blocks take at most one part in this many of its limit.
const DIRTY_PARTS: usize = 4;

impl Sld {
    /// The memory of each file system's cache, in bytes.
    pub fn cache_sizes(&self) -> Vec<usize> {
        let mut sizes = Vec::new();
        for disk in self.node.disks() {
            sizes.push(disk.state.lock().cache.bytes());
        }
        sizes
    }

    /// The memory of all caches and dirty blocks, in bytes. A lower limit could free some of it.
    pub fn block_bytes(&self) -> usize {
        let mut bytes = 0;
        for disk in self.node.disks() {
            let state = disk.state.lock();
            bytes += state.cache.bytes() + state.wb.dirty_bytes();
        }
        bytes
    }

    /// The limit of each cache at the node's start, in bytes.
    pub fn usual_cache_limit(&self) -> usize {
        self.node.options.cache_bytes
    }

    /// The current limit of each cache, in bytes.
    pub fn cache_limit(&self) -> usize {
        self.node.cache_limit.load(Ordering::Relaxed)
    }

    /// Sets the limit of each file system's cache, and waits until all have shrunk to it. The
    /// limit of the dirty blocks shrinks with it, but never grows beyond its usual size.
    pub fn limit_caches(&self, bytes_max: usize) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.node.cache_limit.store(bytes_max, Ordering::Relaxed);
            for disk in self.node.disks() {
                while !disk.approach_cache_limit(bytes_max) {
                    tokio::task::yield_now().await;
                }
            }
        })
    }
}

impl Node {
    /// The current limit of each file system's dirty blocks, in bytes.
    pub(super) fn dirty_limit(&self) -> usize {
        let usual_bytes = self.options.dirty_bytes;
        let cache_bytes = self.cache_limit.load(Ordering::Relaxed);
        if cache_bytes >= self.options.cache_bytes {
            return usual_bytes;
        }
        usual_bytes.min(DIRTY_BYTES_MIN.max(cache_bytes / DIRTY_PARTS))
    }
}

impl DiskShared {
    /// Takes one step towards a limit. Returns whether that was the last one.
    fn approach_cache_limit(&self, bytes_max: usize) -> bool {
        let cache = &mut self.state.lock().cache;
        let next = cache.bytes().saturating_sub(PORTION_BYTES).max(bytes_max);
        cache.set_limit(next);
        next == bytes_max
    }
}
