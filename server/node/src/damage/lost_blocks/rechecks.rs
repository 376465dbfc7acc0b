//! Reads lost blocks again, and takes the healed ones off the list.
//!
//! A read of a bad sector can stall its drive, and any read wakes it. So a listed block is read
//! only for a reason: it is new, it was written or freed, a copy on this node has become current
//! or has passed a scrub, or an administrator checks the file system.
//!
//! An entry of the list is a *run* of blocks. In a *coarse* run only some blocks are lost, and only
//! the first one is known to be.
//!
//! Invariant: a block stays listed unless a read has succeeded, or the block no longer exists.

use crate::base::{Answers, tell};
use crate::damage::DamageTopic;
use crate::damage::lost_blocks::PAUSE;
use cluster::config::{BlockSpan, LostBlockChange, LostBlocks, LostRun};
use cluster::{BlockNo, DiskId, FsId, MirrorId};
use mirror::BlockHealth;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The number of blocks that one step reads.
const STEP_BLOCKS: u32 = 256;
/// The maximum number of lost blocks that one check of a file system learns of: 4 GiB. A later
/// check gets the next ones once these have healed.
const CHECKED_MAX: usize = 1 << 20;
/// The maximum number of changes in one command.
const CHANGES_MAX: usize = 4096;
/// The pause after an unfinished recheck doubles up to this limit.
const RETRY_MAX: Duration = Duration::from_secs(3600);
/// That pause is also this many times as long as the recheck, which may have stalled a drive.
const RETRY_FACTOR: u32 = 20;

/// The results of reading some runs again.
#[derive(Default)]
struct Recheck {
    changes: Vec<LostBlockChange>,
    /// The blocks that are not known to be intact, up to `CHECKED_MAX` of them.
    remaining: Vec<(BlockNo, BlockHealth)>,
    /// The blocks with a copy that was out of reach.
    unknown: LostBlocks,
}

impl Recheck {
    /// Notes the result of reading the next block of a run, and the change of the list that follows
    /// from it.
    fn add(&mut self, run: &LostRun, block: BlockNo, health: BlockHealth) {
        let span = BlockSpan::new(block, 1);
        match health {
            BlockHealth::Intact => return self.add_healed(run, span),
            BlockHealth::Unknown => self.unknown.add(LostRun::new(span, None)),
            BlockHealth::Lost { older, .. } => {
                let has_older = older.is_some();
                if has_older != run.has_older {
                    self.add_older(run, span, has_older);
                }
            }
        }
        if self.remaining.len() < CHECKED_MAX {
            self.remaining.push((block, health));
        }
    }

    /// Notes that a lost block has gained or lost an older version. Neighbouring blocks share one
    /// change, because each change splits a run, and every disk writes it.
    fn add_older(&mut self, run: &LostRun, span: BlockSpan, has_older: bool) {
        if run.is_coarse {
            // Only some blocks of such a run are lost, so one older version marks the whole run.
            let change = LostBlockChange::HasOlder(run.span, has_older);
            if has_older && self.changes.last() != Some(&change) {
                self.changes.push(change);
            }
            return;
        }

        if let Some(LostBlockChange::HasOlder(last, last_has_older)) = self.changes.last_mut()
            && *last_has_older == has_older
            && block_after(*last) == span.first()
        {
            last.end = span.end;
        } else {
            self.changes
                .push(LostBlockChange::HasOlder(span, has_older));
        }
    }

    /// Notes that a block is intact again. It extends the last change if that has healed the block
    /// before it. Otherwise the block must be known as lost, so a coarse run heals only from its
    /// start.
    fn add_healed(&mut self, run: &LostRun, span: BlockSpan) {
        if let Some(LostBlockChange::Healed(last)) = self.changes.last_mut()
            && block_after(*last) == span.first()
        {
            last.end = span.end;
        } else if run.certain().overlap(span).is_some() {
            self.changes.push(LostBlockChange::Healed(span));
        }
    }
}

fn block_after(span: BlockSpan) -> BlockNo {
    BlockNo::new(span.mirror, span.end)
}

/// Splits a span into the steps of a recheck.
fn steps(span: BlockSpan) -> impl Iterator<Item = BlockSpan> {
    let firsts = span.blocks().step_by(STEP_BLOCKS as usize);
    firsts.filter_map(move |first| BlockSpan::new(first, STEP_BLOCKS).overlap(span))
}

/// Selects the parts of the listed runs for which a recheck was requested. A coarse run, of which
/// only the first block is known to be lost, is selected whole if that block was requested.
fn due_parts(list: &LostBlocks, requested: &LostBlocks) -> Vec<LostRun> {
    let mut parts = Vec::new();
    for run in list.runs() {
        for request in requested.overlapping(run.certain()) {
            if run.is_coarse {
                parts.push(*run);
            } else if let Some(span) = run.span.overlap(request.span) {
                parts.push(LostRun { span, ..*run });
            }
        }
    }
    parts
}

impl DamageTopic {
    /// Reads all lost blocks of a file system again, including the acknowledged ones, and updates
    /// the list. Returns those that are still lost or out of reach, in order.
    pub async fn recheck_lost_blocks(
        &self,
        fs: FsId,
        answers: &Answers,
    ) -> Vec<(BlockNo, BlockHealth)> {
        let listed = self.all_lost_blocks().await;
        let runs = listed.runs_of(&self.base.config(), fs);
        let total = runs.iter().map(|run| u64::from(run.span.count())).sum();
        let mut done = 0;
        let mut recheck = Recheck::default();
        for run in &runs {
            for step in steps(run.span) {
                tell(answers)("reading the lost blocks again", done, total);
                self.recheck_step(run, step, &mut recheck).await;
                done += u64::from(step.count());
            }
        }

        let is_recorded = self.record_recheck(&recheck.changes).await;
        if !is_recorded {
            // `watch_lost_blocks` then reads them again, and updates the list.
            for run in &runs {
                self.base.mirror.lost_news().ask_for_recheck(run.span);
            }
        }
        recheck.remaining
    }

    /// Reads some blocks of a run again, and adds the results to `recheck`. Returns whether all of
    /// them are intact.
    async fn recheck_step(&self, run: &LostRun, step: BlockSpan, recheck: &mut Recheck) -> bool {
        let found = self.base.mirror.recheck(step.blocks().collect()).await;
        for (block, health) in step.blocks().zip(&found) {
            recheck.add(run, block, *health);
        }
        found.iter().all(|health| *health == BlockHealth::Intact)
    }

    /// Applies the results of a recheck to this node's findings and to the cluster's list. Returns
    /// whether the list has taken all of them.
    async fn record_recheck(&self, changes: &[LostBlockChange]) -> bool {
        let news = self.base.mirror.lost_news();
        news.update_unrecorded(changes);
        for batch in changes.chunks(CHANGES_MAX) {
            if !self.change_lost_blocks(batch.to_vec()).await {
                return false;
            }
        }

        // If a run has become coarse meanwhile, it may now begin with an intact block.
        let config = self.base.config();
        for change in changes {
            if let LostBlockChange::Healed(span) = change {
                let next = BlockSpan::new(block_after(*span), 1);
                let mut runs_there = config.lost_blocks.overlapping(next);
                if runs_there.any(|run| run.is_coarse) {
                    news.ask_for_recheck(next);
                }
            }
        }
        true
    }

    /// Carries out the requested rechecks, until the node stops. It repeats the unfinished ones
    /// after a pause that grows.
    pub(crate) async fn watch_lost_blocks(self: Arc<Self>) {
        let news = self.base.mirror.lost_news();
        let mut unfinished = LostBlocks::default();
        let mut retry_after = PAUSE;
        loop {
            if unfinished.is_empty() {
                retry_after = PAUSE;
                news.until_recheck().await;
            } else if timeout(retry_after, news.until_recheck()).await.is_err() {
                // No new request has come, so it is the turn of the unfinished runs.
                retry_after *= 2;
                for run in std::mem::take(&mut unfinished).runs() {
                    news.ask_for_recheck(run.span);
                }
                news.until_recheck().await;
            }
            sleep(PAUSE).await;

            let began = self.base.cluster.now();
            let due = due_parts(&self.known_lost_blocks(), &news.take_rechecks());
            for run in self.recheck_runs(due).await {
                unfinished.add(LostRun::new(run.span, None));
            }

            let time_taken = self.base.cluster.now().since(began);
            retry_after = retry_after.max(time_taken * RETRY_FACTOR).min(RETRY_MAX);
        }
    }

    /// Reads some runs again, and updates the list. Returns the runs that need another recheck.
    /// These include the findings that the list lacks, because no server watches them.
    async fn recheck_runs(&self, runs: Vec<LostRun>) -> Vec<LostRun> {
        let mut recheck = Recheck::default();
        for run in &runs {
            for step in steps(run.span) {
                let is_intact = self.recheck_step(run, step, &mut recheck).await;
                // A coarse run heals only from its start, so its first bad step ends the search.
                if run.is_coarse && !is_intact {
                    break;
                }
            }
        }

        let is_recorded = self.record_recheck(&recheck.changes).await;
        let mut unfinished = if is_recorded {
            recheck.unknown.runs().to_vec()
        } else {
            runs
        };
        let news = self.base.mirror.lost_news();
        let unrecorded = news.unrecorded(&self.base.config());
        unfinished.extend(unrecorded.runs());
        unfinished
    }

    /// Asks for a recheck whenever a copy here becomes current, and at the daemon's start. That
    /// copy may bring a block or its older version, and a stop may have cut a recheck short.
    pub(crate) async fn recheck_returned_copies(self: Arc<Self>) {
        let mut views = self.base.cluster.view();
        let mut before = BTreeSet::new();
        loop {
            let current = self.own_current_copies();
            for (mirror, _) in current.difference(&before) {
                self.ask_for_recheck_of(*mirror);
            }
            before = current;
            if views.changed().await.is_err() {
                return;
            }
        }
    }

    /// Asks for a recheck of the lost blocks of all mirrors with a current copy on this node. It
    /// follows a scrub without losses, because a sector can work again without a write.
    pub(crate) fn recheck_own_copies(&self) {
        for (mirror, _) in self.own_current_copies() {
            self.ask_for_recheck_of(mirror);
        }
    }

    fn ask_for_recheck_of(&self, mirror: MirrorId) {
        let whole_mirror = BlockSpan::new(BlockNo::new(mirror, 0), u32::MAX);
        for run in self.base.config().lost_blocks.overlapping(whole_mirror) {
            self.base.mirror.lost_news().ask_for_recheck(run.span);
        }
    }

    /// The in-sync copies on this node. There are none while it is not a member.
    fn own_current_copies(&self) -> BTreeSet<(MirrorId, DiskId)> {
        let view = self.base.cluster.view().borrow().clone();
        let mut copies = BTreeSet::new();
        for mirror in view.config.mirrors.keys() {
            for disk in view.config.in_sync_disks(*mirror) {
                if view.member && view.config.node_of(disk) == Some(view.me) {
                    copies.insert((*mirror, disk));
                }
            }
        }
        copies
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The blocks that stay listed if the third of five is lost, and the fourth is out of reach.
    fn listed_after_recheck(is_coarse: bool) -> Vec<u32> {
        let span = BlockSpan::new(BlockNo::new(MirrorId(1), 0), 5);
        let run = LostRun {
            is_coarse,
            ..LostRun::new(span, None)
        };
        let mut recheck = Recheck::default();
        for block in span.blocks() {
            let health = match block.index {
                2 => BlockHealth::Lost {
                    tag: None,
                    older: Some(sld::Tag::default()),
                },
                3 => BlockHealth::Unknown,
                _ => BlockHealth::Intact,
            };
            recheck.add(&run, block, health);
        }
        assert_eq!(recheck.remaining.len(), 2);

        let mut list = LostBlocks::default();
        list.add(run);
        list.apply(&recheck.changes);
        assert!(list.runs()[0].has_older);
        let blocks = list.runs().iter().flat_map(|run| run.span.blocks());
        blocks.map(|block| block.index).collect()
    }

    #[test]
    fn only_intact_blocks_leave_the_list() {
        assert_eq!(listed_after_recheck(false), [2, 3]);
    }

    #[test]
    fn neighbours_with_older_versions_share_one_change() {
        let span = BlockSpan::new(BlockNo::new(MirrorId(1), 0), 1000);
        let health = BlockHealth::Lost {
            tag: None,
            older: Some(sld::Tag::default()),
        };
        for is_coarse in [false, true] {
            let run = LostRun {
                is_coarse,
                ..LostRun::new(span, None)
            };
            let mut recheck = Recheck::default();
            for block in span.blocks() {
                recheck.add(&run, block, health);
            }
            assert_eq!(recheck.changes.len(), 1);
            assert_eq!(recheck.changes[0], LostBlockChange::HasOlder(span, true));
        }
    }

    #[test]
    fn coarse_runs_shrink_from_their_start() {
        assert_eq!(listed_after_recheck(true), [2, 3, 4]);
    }
}
