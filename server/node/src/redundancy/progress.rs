//! Follows the moves of copies after a change, and shows their progress to the administrator.

use crate::base::Answers;
use crate::redundancy::RedundancyTopic;
use cluster::config::{Config, Drainee, Member, MemberState};
use cluster::{DiskId, MirrorId, VecSet, planner};
use failure::{Outcome, bail};
use reports::answer::Answer;
use reports::consequences::{Copy, size};
use reports::rules::sole_copies::{has_only_stranded, require_none_stranded};
use reports::status::facts::{NodeFacts, RedundancyFacts};
use reports::status::{PendingDrop, drops};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// A command explains its wait once its move has stood still for this long.
const STANDSTILL: Duration = Duration::from_secs(5);

/// The copies of some mirrors that are in sync.
fn in_sync_copies(config: &Config, mirrors: &VecSet<MirrorId>) -> BTreeSet<Copy> {
    let mut copies = BTreeSet::new();
    for id in mirrors {
        let Some(mirror) = config.mirrors.get(id) else {
            continue;
        };
        for copy in &mirror.members {
            if copy.state == MemberState::InSync {
                copies.insert((*id, copy.disk));
            }
        }
    }
    copies
}

/// The progress of the copies that a change makes.
#[derive(Default)]
struct CopyProgress {
    /// The size of each copy that it has made, or has yet to make.
    sizes: BTreeMap<Copy, u64>,
    done_bytes: u64,
}

impl CopyProgress {
    fn total_bytes(&self) -> u64 {
        self.sizes.values().sum()
    }

    /// Returns the next progress report, which compares the copies that are in sync now with those
    /// of `end`, the configuration after all moves.
    fn update(
        &mut self,
        config: &Config,
        end: &Config,
        mirrors: &VecSet<MirrorId>,
        work: &RedundancyFacts,
    ) -> Answer {
        let finished = in_sync_copies(config, mirrors);
        let unfinished = &in_sync_copies(end, mirrors) - &finished;

        // A later plan may choose other places than the first one foresaw.
        self.sizes.retain(|copy, _| finished.contains(copy));
        let mut left_bytes: u64 = 0;
        for &(mirror, disk) in &unfinished {
            let bytes = end.mirrors.get(&mirror).map_or(0, size);
            self.sizes.insert((mirror, disk), bytes);
            left_bytes += bytes;
        }
        for resync in &work.resync {
            if unfinished.contains(&(MirrorId(resync.mirror), DiskId(resync.disk))) {
                left_bytes = left_bytes.saturating_sub(resync.scanned_bytes);
            }
        }

        // A node that does not answer, or has finished a copy meanwhile, reports too little.
        let total = self.total_bytes();
        let reported = total.saturating_sub(left_bytes);
        self.done_bytes = reported.max(self.done_bytes).min(total);

        let text = if unfinished.is_empty() {
            "waiting for the other nodes"
        } else {
            "making copies"
        };
        Answer::Progress {
            text: text.into(),
            done: self.done_bytes,
            total,
        }
    }
}

/// The progress of a change that makes no copies, and only compares those that stay.
#[derive(Default)]
struct ComparisonProgress {
    total_bytes: u64,
}

impl ComparisonProgress {
    /// Returns the next progress report. The total is the most that was ever left to compare.
    fn update(&mut self, pending: &[PendingDrop]) -> Answer {
        let rest = drops::unchecked_bytes(pending);
        self.total_bytes = self.total_bytes.max(rest);
        Answer::Progress {
            text: "checking the copies that stay".into(),
            done: self.total_bytes - rest,
            total: self.total_bytes,
        }
    }
}

/// Tells an administrator which absent disk a command waits for, once for each cause.
struct WaitNotes {
    told: BTreeSet<String>,
    /// When the cluster last made or compared a copy for the command.
    worked_at: Instant,
}

impl WaitNotes {
    fn new() -> WaitNotes {
        WaitNotes {
            told: BTreeSet::new(),
            worked_at: Instant::now(),
        }
    }

    /// Returns a note if the command waits for a disk, unless the administrator has had that note.
    /// `pending` has the copies whose removal waits for a comparison.
    fn next(
        &mut self,
        config: &Config,
        mirrors: &VecSet<MirrorId>,
        pending: &[PendingDrop],
    ) -> Option<Answer> {
        let is_filling = |copy: &Member| {
            matches!(copy.state, MemberState::Syncing { .. }) && config.serves(copy.disk)
        };
        let infos = mirrors.iter().filter_map(|id| config.mirrors.get(id));
        let with_source =
            infos.filter(|info| info.members.iter().any(|copy| config.is_current(copy)));
        let mut copies = with_source.flat_map(|info| &info.members);
        if !pending.is_empty() || copies.any(is_filling) {
            self.worked_at = Instant::now();
        }

        let text = match drops::waiting(config, pending) {
            Some(problem) => drops::as_note(&problem),
            None if self.worked_at.elapsed() < STANDSTILL => return None,
            None => drops::absent_target(config, mirrors)?,
        };
        let is_new = self.told.insert(text.clone());
        is_new.then_some(Answer::Note { text })
    }
}

impl RedundancyTopic {
    /// Reports the progress while the copies leave a node or a disk, until `is_done` holds. `what`
    /// names the drain or the removal in messages.
    ///
    /// It fails if the remaining copies cannot move, or if `is_wanted` turns false because another
    /// command has cancelled the move.
    pub(crate) async fn follow_exit(
        &self,
        drainee: Drainee,
        what: &str,
        answers: &Answers,
        is_wanted: impl Fn(&Config) -> bool,
        is_done: impl Fn(&Config) -> bool,
    ) -> Outcome<()> {
        let has_copy_there = |config: &Config, id: &MirrorId| {
            config.mirrors[id]
                .members
                .iter()
                .any(|copy| config.covers(drainee, copy.disk))
        };
        let is_stuck = |config: &Config| config.lacking().any(|id| has_copy_there(config, &id));
        let config = self.base.config();
        let mirrors = config
            .mirrors
            .keys()
            .copied()
            .filter(|id| has_copy_there(&config, id))
            .collect();

        self.follow(&mirrors, answers, |config| {
            !is_wanted(config)
                || is_done(config)
                || is_stuck(config)
                || has_only_stranded(config, drainee)
        })
        .await;
        match self.base.config() {
            config if !is_wanted(&config) => {
                bail!("another command has ended {what}; see 'pulsar status'")
            }
            config if is_stuck(&config) => {
                bail!(
                    "{what} waits, because no other node has room for its last copies; add a node \
                     or a disk"
                )
            }
            config => require_none_stranded(&config, drainee),
        }
    }

    /// Reports the progress until the planner can do nothing more for these mirrors, and `is_done`
    /// holds. If the client disconnects, the cluster continues.
    pub async fn follow(
        &self,
        mirrors: &VecSet<MirrorId>,
        answers: &Answers,
        is_done: impl Fn(&Config) -> bool,
    ) {
        let mut views = self.base.cluster.view();
        // A configuration, and the one that its moves lead to. This saves runs of the planner.
        let mut forecast = None::<(Arc<Config>, Config)>;
        let mut copying = CopyProgress::default();
        let mut notes = WaitNotes::new();
        let mut comparing = ComparisonProgress::default();
        while !answers.is_closed() {
            let config = views.borrow_and_update().config.clone();
            forecast.take_if(|(basis, _)| *basis != config);
            let (_, end) =
                forecast.get_or_insert_with(|| (config.clone(), planner::mended(&config)));
            let has_arrived = |id: &MirrorId| config.mirrors.get(id) == end.mirrors.get(id);
            if mirrors.iter().all(has_arrived) && is_done(&config) {
                return;
            }

            let mut work = self.work_of_all_nodes().await;
            work.pending_drops
                .retain(|drop| mirrors.contains(&drop.mirror));
            if let Some(note) = notes.next(&config, mirrors, &work.pending_drops) {
                let _ = answers.send(note).await;
            }

            let mut progress = copying.update(&config, end, mirrors, &work);
            if copying.total_bytes() == 0 && !work.pending_drops.is_empty() {
                progress = comparing.update(&work.pending_drops);
            }
            let _ = answers.send(progress).await;

            let changed = views.wait_for(|view| view.config != config);
            let _ = tokio::time::timeout(PROGRESS_INTERVAL, changed).await;
        }
    }

    /// The resyncs of all nodes that answer, and the copies that wait for their removal.
    async fn work_of_all_nodes(&self) -> RedundancyFacts {
        let mut all = RedundancyFacts::default();
        for (_, facts) in self.base.ask_all::<NodeFacts>(()).await {
            let Some(facts) = facts else { continue };
            all.resync.extend(facts.redundancy.resync);
            all.pending_drops.extend(facts.redundancy.pending_drops);
        }
        all
    }
}
