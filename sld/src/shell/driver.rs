//! The task that hands groups to the mirrors. Each disk has only one, because the order of the
//! groups matters.

use super::disk::{DiskShared, State};
use super::hold;
use crate::api::ObjectId;
use crate::blocks::allocator::Outcome;
use crate::blocks::writeback::{Settled, Submission, Ticket};
use crate::blocks::young::Young;
use cluster::config::Life;
use cluster::{BlockNo, Epoch, Incarnation, MirrorId};
use mirror::{Kind, MirrorError, Origin, Version};
use parking_lot::MutexGuard;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// Interval between checks of the age of dirty blocks.
pub(super) const AGE_TICK: Duration = Duration::from_millis(250);
/// Age at which changes are written after `Disk::start_writeback`. With one more tick, they start
/// within a second, and still in large groups.
const AGE_WHEN_ASKED: Duration = Duration::from_millis(700);
/// Maximum number of bytes older than `age_start` that each check asks to write.
const AGE_BYTES: usize = 4 << 20;

/// The end of a call to the mirrors for a group.
enum Step {
    /// The disks have answered its claims, and refuse the blocks at these indexes.
    Vetted(MirrorId, Result<BTreeSet<u32>, MirrorError>),
    /// The group has ended with this counter, or with 0 if it was empty.
    Written(Result<u64, MirrorError>),
}

impl DiskShared {
    /// Hands groups to the mirrors, and handles the results, until the file system is deleted.
    pub(super) async fn drive(self: Arc<Self>) {
        let mut groups: JoinSet<(Ticket, Step)> = JoinSet::new();
        let mut tick = tokio::time::interval(AGE_TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut has_ticked = false;
        loop {
            self.submit_groups(has_ticked, &mut groups);
            has_ticked = false;

            tokio::select! {
                biased;
                _ = tick.tick() => {
                    if self.close_if_deleted() {
                        break;
                    }
                    self.age();
                    has_ticked = true;
                }
                Some(done) = groups.join_next(), if !groups.is_empty() => {
                    if let Ok((ticket, result)) = done {
                        self.advance(ticket, result);
                    }
                    while let Some(done) = groups.try_join_next() {
                        if let Ok((ticket, result)) = done {
                            self.advance(ticket, result);
                        }
                    }
                }
                () = self.wake_driver.notified() => {}
            }
        }
        self.dissolve().await;
    }

    /// Hands all groups that are ready to the mirrors, in their order. After a tick, versions may
    /// also overtake those that wait for a slow mirror.
    fn submit_groups(&self, has_ticked: bool, groups: &mut JoinSet<(Ticket, Step)>) {
        let mut state = self.state.lock();
        state.wb.set_has_older_copy(self.has_older_copy());
        // Parked versions wait until the node's return has decided which of them stay.
        let new = if state.parked.is_some() {
            Vec::new()
        } else if has_ticked {
            state.wb.overtake()
        } else {
            state.wb.pump()
        };

        let mut questions = Vec::new();
        for submission in std::mem::take(&mut state.again).into_iter().chain(new) {
            if !submission.claims.is_empty() {
                questions.push((
                    submission.ticket,
                    submission.mirror,
                    submission.claims.clone(),
                ));
            }
            state.vetting.push(submission);
        }

        let ready = state.vetting.take_ready();
        state.writing += ready.len();
        let origin = Some(Origin {
            incarnation: state.incarnation,
            epoch: state.epoch,
        });
        drop(state);

        for (ticket, mirror, claims) in questions {
            let answer = self.node.mirrors.refused(self.fs, mirror, claims);
            groups.spawn(async move { (ticket, Step::Vetted(mirror, answer.await)) });
        }

        for Submission {
            ticket,
            mirror,
            group,
            ..
        } in ready
        {
            if group.writes.is_empty() {
                groups.spawn(async move { (ticket, Step::Written(Ok(0))) });
            } else {
                // This call fixes the order of the groups, so it must not move into the task.
                let write = self.node.mirrors.submit_as(origin, mirror, group);
                groups.spawn(
                    async move { (ticket, Step::Written(write.await.map(Version::counter))) },
                );
            }
        }
    }

    /// Asks for the versions to be written that have been dirty for long enough.
    fn age(&self) {
        let now = self.node.cluster.now();
        let options = &self.node.options;
        let dirty_limit = self.node.dirty_limit();
        if hold::is_on() {
            return;
        }

        let State {
            wb,
            writeback_asked_at,
            ..
        } = &mut *self.state.lock();
        wb.want_old(
            (now - AGE_WHEN_ASKED).min(*writeback_asked_at),
            usize::MAX,
            usize::MAX,
        );
        if wb.has_slow_stream() {
            wb.want_burst(now, dirty_limit);
        } else {
            wb.want_old(now - options.age_start, AGE_BYTES, dirty_limit / 4);
        }
        wb.want_old(now - options.age_max, usize::MAX, usize::MAX);
    }

    /// Handles the end of a call to the mirrors.
    fn advance(self: &Arc<Self>, ticket: Ticket, step: Step) {
        let mut state = self.state.lock();
        if matches!(step, Step::Written(_)) {
            state.writing -= 1;
        }

        match step {
            Step::Vetted(mirror, Ok(refused)) => {
                state.vetting.answered(mirror, ticket, &refused);
                state.wb.refuse(ticket, &refused);
                if !refused.is_empty() {
                    state.commit_barrier.young = Young::default();
                }
                return;
            }
            Step::Written(Ok(counter)) => state.wb.sent(ticket, counter),
            // The node's return decides about the group, or a revert drops it.
            Step::Written(Err(MirrorError::Fenced { counter })) => {
                state.wb.sent(ticket, counter);
                return;
            }
            Step::Vetted(_, Err(MirrorError::Fenced { .. } | MirrorError::Shutdown))
            | Step::Written(Err(MirrorError::Shutdown)) => return,
            // The return must find these versions, or it would keep those that point to them.
            Step::Vetted(_, Err(MirrorError::NoSuchBlock { block }))
            | Step::Written(Err(MirrorError::NoSuchBlock { block }))
                if self.was_trimmed_without(state.incarnation, block.mirror) =>
            {
                return;
            }
            Step::Vetted(_, Err(error)) | Step::Written(Err(error)) => {
                // The disks refuse the last writes to a deleted file system, and nobody misses
                // them.
                let config = self.node.cluster.view().borrow().config.clone();
                if config.filesystems.contains_key(&self.fs) {
                    tracing::error!(fs = %self.fs, %error, "cannot complete a write");
                }
                state.wb.refuse_all(ticket);
            }
        }

        if state.parked.is_none() {
            // The group's flushes end even if the disks have refused some blocks, so that no revoke
            // waits for ever.
            if let Some(born) = state.wb.born(ticket) {
                self.node.calls.done(born);
            }
            let settled = state.wb.acked(ticket);
            self.settle(state, settled);
        }
    }

    /// Whether a trim has taken space from a mirror, and the others have declared this incarnation
    /// dead.
    fn was_trimmed_without(&self, incarnation: Incarnation, mirror: MirrorId) -> bool {
        let config = self.config();
        config.filesystems.contains_key(&self.fs)
            && config.was_trimmed_after(mirror, Epoch(0))
            && config.has_ended(Life(self.node.cluster.local(), incarnation))
    }

    /// Acts on versions that are durable or lost.
    pub(super) fn settle(self: &Arc<Self>, mut state: MutexGuard<'_, State>, mut settled: Settled) {
        let mut outcome = Outcome::default();
        state.moved = self.node.cluster.now();
        let losers: BTreeSet<ObjectId> = settled.lost.iter().map(|(_, object)| *object).collect();
        let lost = Vec::from_iter(losers);
        if !lost.is_empty() {
            if let Some(upcalls) = self.upcalls.get() {
                upcalls.undone(&lost);
            }
            // New flushes wait until `tell_lost` has told the file system.
            state.untold += 1;
        }
        self.tell_unsaved(&state, &settled.saved, false);
        state.losses.add(std::mem::take(&mut settled.lost));

        let (freed, wakes) = state.settled(settled, &mut outcome);
        drop(state);

        // Freed blocks come first. Once a flush ends, tokens may go, and with them the knowledge
        // that the blocks were ours.
        self.came_back(&freed);
        self.outcome(outcome);
        if !lost.is_empty() {
            self.tell_lost(&lost);
        }

        // This ends the waits in `flush.rs`, and with them each successful `fsync`. A flush that a
        // loss has broken finds its sender dropped instead, and runs `finish_broken_flush`.
        for wake in wakes {
            let _ = wake.send(());
        }
        self.cache_space.notify_waiters();
    }

    /// Tells the file system which of these objects are now in the given state. The lock keeps
    /// these calls in order.
    pub(super) fn tell_unsaved(&self, state: &State, objects: &[ObjectId], is_unsaved: bool) {
        let Some(upcalls) = self.upcalls.get() else {
            return;
        };
        for object in objects
            .iter()
            .filter(|object| state.wb.is_unsaved(**object) == is_unsaved)
        {
            upcalls.unsaved(*object, is_unsaved);
        }
    }
}

impl State {
    /// Applies the effects of settled versions. Returns the blocks that have come back, and the
    /// wakers for the callers of flushes that are complete.
    fn settled(
        &mut self,
        settled: Settled,
        outcome: &mut Outcome,
    ) -> (Vec<(BlockNo, ObjectId)>, Vec<oneshot::Sender<()>>) {
        for block in settled.durable {
            self.allocator.durable(block, outcome);
        }
        for block in settled.kept {
            self.allocator.stays(block);
        }

        for (block, object, tag, data) in settled.clean {
            if tag.kind != Kind::Kept {
                self.cache.insert_written(object, block, tag, &data);
            }
        }

        let mut wakes = Vec::new();
        for flush in &settled.flushed {
            if let Some(wake) = self.flushes.remove(flush) {
                wakes.push(wake);
            }
        }
        (settled.freed, wakes)
    }
}
