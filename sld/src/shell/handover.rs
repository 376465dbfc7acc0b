//! Gives up tokens that other nodes want: tells the file system, flushes, and answers the master.

use super::disk::{DiskShared, SMALL_BYTES, SYNC_PAUSE, State};
use super::flush::flushed;
use super::meters;
use crate::api::{Extent, FlushTarget, Mode, ObjectId, RUN_MAX};
use crate::blocks::allocator::Outcome;
use crate::blocks::cache::Outdated;
use crate::tokens::changes::Missed;
use crate::tokens::holder::{Holder, Out};
use crate::tokens::message::Structures;
use cluster::{BlockNo, Instant, MirrorId};
use lru::LruCache;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// A file counts as watched for this time after another node has had to wait for its data.
const WATCH: Duration = Duration::from_secs(30);
const WATCHED_MAX: NonZeroUsize = NonZeroUsize::new(256).unwrap();
/// If two dirty files are revoked within this time, another node probably walks through all of
/// them.
const NEIGHBOURLY: Duration = Duration::from_millis(100);
/// The maximum number of changed structures that a grant fetches before an operation needs them.
const RENEWED_MAX: usize = 64;
/// The maximum number of structures that travel with an inode. The next holder fetches more than
/// these in one read.
const CARRIED_MAX: usize = 4;

/// A token that this node gives up, down to the mode `keep`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Revoked {
    pub(super) object: ObjectId,
    pub(super) keep: Option<Mode>,
    pub(super) generation: u64,
}

impl Revoked {
    fn is_region(&self) -> bool {
        matches!(self.object, ObjectId::Region(..))
    }
}

/// The recent hand-overs of dirty inodes.
pub(super) struct Handovers {
    /// The time of each inode's last hand-over.
    times: LruCache<ObjectId, Instant>,
    /// The number of operations under each inode's last grant, also for clean ones.
    operations: LruCache<ObjectId, u16>,
    /// Tokens whose flush is over. Those that end together share their envelopes.
    flushed: Vec<Revoked>,
}

impl Default for Handovers {
    fn default() -> Self {
        Handovers {
            times: LruCache::new(WATCHED_MAX),
            operations: LruCache::new(WATCHED_MAX),
            flushed: Vec::new(),
        }
    }
}

impl Handovers {
    pub(super) fn is_watched(&self, object: ObjectId, now: Instant) -> bool {
        self.times
            .peek(&object)
            .is_some_and(|last| now.since(*last) < WATCH)
    }
}

impl DiskShared {
    /// Gives up tokens that other nodes want, and that have no users any more.
    pub(super) fn revoke(self: &Arc<Self>, mut tokens: Vec<Revoked>) {
        // A token that cannot leave at once drops out of the list, and a task gives it up later.
        tokens.retain(|token| !self.delays_revoke(*token) && self.prepare_revoke(*token));
        self.give_up(&tokens);
    }

    /// Returns whether the token can leave at once. Otherwise a task gives it up later.
    fn prepare_revoke(self: &Arc<Self>, token: Revoked) -> bool {
        let running = meters::GIVE_UP.begin();
        let began = self.node.cluster.now();
        let mut wait = Duration::ZERO;
        let flush = if let ObjectId::Region(mirror, n) = token.object {
            let mut state = self.state.lock();
            let written = state.allocator.close((MirrorId(mirror), n));
            let targets: Vec<FlushTarget> = written.into_iter().map(FlushTarget::Block).collect();
            self.begin_flush(&mut state, &targets)
        } else {
            if let Some(upcalls) = self.upcalls.get() {
                wait = upcalls.revoked(token.object, token.keep);
            }
            self.flush_for_other(&mut self.state.lock(), token.object, began)
        };
        if flush.is_none() && wait.is_zero() {
            return true;
        }

        let disk = self.clone();
        let until = tokio::time::Instant::now() + wait;
        let revoking = Box::pin(async move {
            let _running = running;
            if let Some(done) = flush {
                let is_durable = flushed(done).await;
                // The node has lost all its tokens meanwhile, so it has none to give up.
                if disk.state.lock().generation != token.generation {
                    return;
                }
                if !is_durable {
                    // The node's return has dropped some of the blocks, and the rest may still be
                    // dirty.
                    disk.revoke(vec![token]);
                    return;
                }
            }

            // The kernel may use what it has cached until then.
            if !wait.is_zero() {
                tokio::time::sleep_until(until).await;
            }
            disk.state.lock().handovers.flushed.push(token);

            // A new task runs after those that the same group has woken. So their tokens
            // leave together, and share envelopes.
            let node = disk.node.clone();
            node.spawn(async move {
                let tokens = std::mem::take(&mut disk.state.lock().handovers.flushed);
                disk.give_up(&tokens);
            });
        });

        self.node
            .spawn(self.node.calls.watch("revoke", Some(self.fs), revoking));
        false
    }

    /// Begins the flush of an object that another node wants. Returns `None` if none is needed.
    fn flush_for_other(
        &self,
        state: &mut State,
        object: ObjectId,
        now: Instant,
    ) -> Option<oneshot::Receiver<()>> {
        // Parked versions do not belong to a token before the return has taken it for good.
        if state.parked.is_some() {
            return None;
        }

        let flush = self.begin_flush(state, &[FlushTarget::Object(object)])?;
        let last = state.handovers.times.peek_mru();
        if last.is_some_and(|(other, at)| *other != object && now.since(*at) < NEIGHBOURLY) {
            state.wb.want_old(now, SMALL_BYTES, usize::MAX);
        }

        // A file that changes hands again and again waits for small flushes, as a program that
        // syncs does.
        let earlier = state.handovers.times.put(object, now);
        if earlier.is_some() {
            state.syncs_until = now + SYNC_PAUSE;
        }
        Some(flush)
    }

    /// Answers the masters of tokens whose flushes are over.
    fn give_up(self: &Arc<Self>, tokens: &[Revoked]) {
        for token in tokens.iter().filter(|token| token.is_region()) {
            self.give_up_region(*token);
        }
        if tokens.iter().all(Revoked::is_region) {
            return;
        }

        // One step serves all tokens, so that their messages share envelopes.
        self.node.step(|t, now, step| {
            t.with(now, step, |holder, out| {
                for token in tokens.iter().filter(|token| !token.is_region()) {
                    self.give_up_object(*token, holder, out);
                }
            });
        });
    }

    /// Gives up a token, and puts the object's clean blocks to sleep or drops them. Both happen
    /// under the `tokens` lock, so no new grant can come between them.
    fn give_up_object(&self, token: Revoked, holder: &mut Holder, out: &mut Out) {
        let object = token.object;
        let mut state = self.state.lock();
        let carried = if holder.is_wanted(object) {
            state.to_carry(object, holder.written_blocks(object))
        } else {
            Vec::new()
        };

        let operations = holder.operations(object);
        match holder.flushed_with(token.generation, object, carried, out) {
            Some(grant) => {
                state.cache.put_asleep(object, grant);
                state.handovers.operations.put(object, operations);
            }
            None if token.keep.is_none() => state.cache.drop_object(object),
            None => {}
        }
    }

    fn give_up_region(
        self: &Arc<Self>,
        Revoked {
            object, generation, ..
        }: Revoked,
    ) {
        let ObjectId::Region(mirror, n) = object else {
            return;
        };

        let id = (MirrorId(mirror), n);
        let reserved = self.node.step(|t, now, step| {
            let reserved = {
                let mut state = self.state.lock();
                if state.generation != generation {
                    Vec::new()
                } else {
                    state.allocator.gone(id)
                }
            };
            t.with(now, step, |h, out| {
                h.flushed(generation, object, reserved.clone(), out)
            });
            reserved
        });

        // Blocks that have become durable between the two steps are no longer reserved.
        let state = self.state.lock();
        let blocks = reserved.into_iter().map(|i| BlockNo::new(id.0, i));
        let unreserve: Vec<BlockNo> = blocks.filter(|b| !state.allocator.is_pending(*b)).collect();
        drop(state);
        self.outcome(Outcome {
            unreserve,
            ..Outcome::default()
        });
    }

    pub(super) fn let_go(&self, inode: ObjectId) {
        // If this node frees the inode, the return of its block ends the token without a flush.
        if !self.state.lock().wb.is_dirty(inode) {
            self.node
                .step(|t, now, step| t.with(now, step, |h, out| h.give_up(inode, out)));
        }
    }

    /// Wakes the sleeping blocks of an object whose token has come back. Call this under the
    /// `tokens` lock.
    ///
    /// Returns the blocks to fetch again. A short time slice would otherwise end while it reads
    /// them one by one.
    pub(super) fn granted(
        &self,
        object: ObjectId,
        missed: Option<Missed>,
    ) -> Vec<(ObjectId, BlockNo)> {
        let State {
            cache, handovers, ..
        } = &mut *self.state.lock();
        let Some(Missed { since, changes }) = missed else {
            cache.drop_asleep(object);
            return Vec::new();
        };

        let Outdated { structures, pages } = cache.wake(object, since, &changes.extents);
        // A freed block can change without the object's token, so only a pointer may bring it into
        // the cache.
        if changes.has_frees {
            return Vec::new();
        }

        // A node that rarely reads the file must not wait for the pages of a busy writer.
        let earned = handovers
            .operations
            .pop(&object)
            .map_or(0, usize::from)
            .min(RUN_MAX as usize);
        structures
            .into_iter()
            .take(RENEWED_MAX)
            .chain(pages.into_iter().take(earned))
            .map(|block| (object, block))
            .collect()
    }

    /// Caches the structures that came with a token. Call this under the `tokens` lock.
    pub(super) fn carried(&self, object: ObjectId, blocks: &Structures) {
        // Such a grant may be from the epoch before the revert.
        if self.reverts.is_under_way() {
            return;
        }

        let mut state = self.state.lock();
        for (block, contents) in blocks {
            if state.wb.newest(*block).is_none() && !state.cache.has(object, *block) {
                // The cache treats all kinds of structures alike.
                state
                    .cache
                    .insert(object, *block, mirror::Kind::Inode, &contents.unpack());
            }
        }
    }
}

impl State {
    /// The structures that travel with a token: the inode, and the others that this node has
    /// `written` if they are few.
    fn to_carry(&self, object: ObjectId, written: &[Extent]) -> Structures {
        let ObjectId::Inode(own) = object else {
            return Vec::new();
        };

        let own = BlockNo::unpack(own);
        let others = self
            .cache
            .structures_in(object, written)
            .filter(|block| *block != own);
        let mut blocks = Vec::from_iter(others.take(CARRIED_MAX + 1));
        if blocks.len() > CARRIED_MAX {
            blocks.clear();
        }

        blocks
            .into_iter()
            .chain([own])
            .filter_map(|block| Some((block, self.cache.packed(object, block)?)))
            .collect()
    }
}
