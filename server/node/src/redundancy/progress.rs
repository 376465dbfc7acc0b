//! Follows the moves of copies after a change, and shows their progress to the administrator.

use crate::base::Answers;
use crate::redundancy::RedundancyTopic;
use cluster::config::{Config, Drainee, Member, MemberState};
use cluster::{DiskId, MirrorId, VecSet, planner};
use failure::{Outcome, bail};
use reports::answer::Answer;
use reports::consequences::{Copy, size};
use reports::rules::sole_copies::{has_only_stranded, require_none_stranded};
use reports::status::facts::NodeFacts;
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
fn current(config: &Config, mirrors: &VecSet<MirrorId>) -> BTreeSet<Copy> {
    let copies = mirrors.iter().flat_map(|id| {
        config
            .mirrors
            .get(id)
            .into_iter()
            .flat_map(|m| &m.members)
            .map(|copy| (*id, copy))
    });
    copies
        .filter(|(_, copy)| copy.state == MemberState::InSync)
        .map(|(id, copy)| (id, copy.disk))
        .collect()
}

/// The progress of a change that makes no copies, and only compares those that stay.
#[derive(Default)]
struct ComparisonProgress {
    total_bytes: u64,
}

impl ComparisonProgress {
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
        let sourced = infos.filter(|info| info.members.iter().any(|copy| config.is_current(copy)));
        let mut copies = sourced.flat_map(|info| &info.members);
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
    /// Follows the copies off a node or a disk, whichever command has started that. Fails if they
    /// stop, or are no longer to move.
    pub(crate) async fn follow_exit(
        &self,
        drainee: Drainee,
        what: &str,
        answers: &Answers,
        is_wanted: impl Fn(&Config) -> bool,
        is_done: impl Fn(&Config) -> bool,
    ) -> Outcome<()> {
        let is_on_it = |config: &Config, id: &MirrorId| {
            config.mirrors[id]
                .members
                .iter()
                .any(|copy| config.covers(drainee, copy.disk))
        };
        let is_stuck = |config: &Config| config.lacking().any(|id| is_on_it(config, &id));
        let config = self.base.config();
        let mirrors = config
            .mirrors
            .keys()
            .copied()
            .filter(|id| is_on_it(&config, id))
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
        let mut known = None::<(Arc<Config>, Config)>;
        let mut all = BTreeMap::<Copy, u64>::new();
        let mut done = 0;
        let mut notes = WaitNotes::new();
        let mut comparing = ComparisonProgress::default();
        while !answers.is_closed() {
            let config = views.borrow_and_update().config.clone();
            known.take_if(|(of, _)| *of != config);
            let (_, end) = known.get_or_insert_with(|| (config.clone(), planner::mended(&config)));
            if mirrors
                .iter()
                .all(|id| config.mirrors.get(id) == end.mirrors.get(id))
                && is_done(&config)
            {
                return;
            }

            let left: BTreeSet<Copy> = &current(end, mirrors) - &current(&config, mirrors);
            let size_of = |mirror: &MirrorId| end.mirrors.get(mirror).map_or(0, size);
            let mut resyncs = Vec::new();
            let mut pending = Vec::new();
            for (_, facts) in self.base.ask_all::<NodeFacts>(()).await {
                let Some(facts) = facts else { continue };
                resyncs.extend(facts.redundancy.resync);
                pending.extend(facts.redundancy.pending_drops);
            }

            pending.retain(|drop| mirrors.contains(&drop.mirror));
            if let Some(note) = notes.next(&config, mirrors, &pending) {
                let _ = answers.send(note).await;
            }

            let of_these = resyncs
                .iter()
                .filter(|resync| left.contains(&(MirrorId(resync.mirror), DiskId(resync.disk))));
            let compared: u64 = of_these.map(|resync| resync.scanned_bytes).sum();
            let rest = left
                .iter()
                .map(|(mirror, _)| size_of(mirror))
                .sum::<u64>()
                .saturating_sub(compared);

            // A later plan may choose other places than the first one foresaw.
            let finished = current(&config, mirrors);
            all.retain(|copy, _| finished.contains(copy));
            all.extend(left.iter().map(|copy| (*copy, size_of(&copy.0))));
            let total: u64 = all.values().sum();

            // A node that does not answer, or has finished a copy meanwhile, reports too little.
            done = total.saturating_sub(rest).max(done).min(total);
            let text = if left.is_empty() {
                "waiting for the other nodes"
            } else {
                "making copies"
            };
            let mut progress = Answer::Progress {
                text: text.into(),
                done,
                total,
            };
            if total == 0 && !pending.is_empty() {
                progress = comparing.update(&pending);
            }
            let _ = answers.send(progress).await;
            let _ = tokio::time::timeout(
                PROGRESS_INTERVAL,
                views.wait_for(|view| view.config != config),
            )
            .await;
        }
    }
}
