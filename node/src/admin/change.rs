//! Carries out an administrator's change. It tries the command on a copy of the configuration
//! first. That shows what the command will move and what is at risk, and a refused command changes
//! nothing.

use super::classes::class_moves;
use crate::losses::loss_now;
use crate::node::{Answers, Node, in_full};
use crate::questions::NodeFacts;
use cluster::config::{Command, Config, Drainee, Member, MemberState, NodeInfo};
use cluster::planner::{self, Preview};
use cluster::{DiskId, MirrorId, NodeId, VecSet};
use failure::{Failure, Outcome, bail};
use reports::answer::Answer;
use reports::consequences::{Copy, consequences, lingering_stand_ins, reverted, size};
use reports::losses::Cause;
use reports::outdated_copies;
use reports::rules::departures;
use reports::rules::sole_copies::{has_only_stranded, keeping_sole_copies, require_none_stranded};
use reports::status::{MountInfo, PendingDrop, drops};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// A command explains its wait once its move has stood still for this long.
const STANDSTILL: Duration = Duration::from_secs(5);
/// A daemon learns of an `umount` only after it has returned, and after the echoes that still run.
pub(super) const UNMOUNT_LAG: Duration = Duration::from_secs(1);
/// On a busy machine that takes several times as long.
const UNMOUNT_LAGS_MAX: u32 = 3;

/// The options of a command.
#[derive(Clone, Copy, Debug, Default)]
pub struct How {
    /// Only report what it would do.
    pub dry_run: bool,
    /// Cancel an earlier command that has not finished.
    pub cancel: bool,
    /// Continue with older copies where the only current ones are lost.
    pub accept_loss: bool,
}

/// Finds a node by its name, or else by its number: `4` or `n4`.
pub fn find_node<'a>(config: &'a Config, text: &str) -> Outcome<(NodeId, &'a NodeInfo)> {
    let by_name = config.nodes.iter().find(|(_, node)| node.name == text);
    let by_number = || config.nodes.get_key_value(&node_number(config, text)?);
    let Some((id, node)) = by_name.or_else(by_number) else {
        let names = config.node_names(config.nodes.keys());
        bail!("there is no node {text}; the nodes are: {names}");
    };
    Ok((*id, node))
}

/// Reads a node's number, unless names in this cluster have the same form. Among n1, n2 and n3, the
/// text `n4` means a machine that has left, even if n3 has the number 4.
fn node_number(config: &Config, text: &str) -> Option<NodeId> {
    let prefix = if text.starts_with('n') { "n" } else { "" };
    let read = |text: &str| text.strip_prefix(prefix)?.parse().ok().map(NodeId);
    if config.nodes.values().any(|node| read(&node.name).is_some()) {
        return None;
    }
    read(text)
}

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

impl Node {
    /// Tries a command on a copy of the configuration, reports the consequences, and proposes it to
    /// the cluster. Returns the mirrors whose copies change, or `None` after a dry run.
    ///
    /// # Errors
    /// If the cluster refuses the command, or has no space to carry it out.
    pub async fn change(
        self: &Arc<Self>,
        command: Command,
        how: How,
        answers: &Answers,
    ) -> Outcome<Option<VecSet<MirrorId>>> {
        let before = self.config();
        let command = keeping_sole_copies(&before, command);
        departures::protect_copies(&before, &self.cluster.findings(), &command)?;
        let Preview {
            after,
            mirrors,
            end,
        } = planner::preview(&before, &command).map_err(Failure::new)?;

        let mut notes = class_moves(&before, &end);
        notes.extend(consequences(&before, &after));
        notes.extend(lingering_stand_ins(&before, &end));
        notes.extend(outdated_copies::given_up(&after, &end));
        if how.dry_run {
            // The command itself says this when it gets there.
            notes.extend(drops::foreseen_wait(&before, &after));
        }
        notes.extend(self.revert_costs(&before, &after).await);
        for text in notes {
            let _ = answers.send(Answer::Note { text }).await;
        }

        if how.dry_run {
            return Ok(None);
        }

        let node = self.clone();
        let reverted = reverted(&before, &after);
        in_full(async move {
            node.propose(command).await?;
            for fs in reverted.keys() {
                node.add_loss(loss_now(&node, Cause::Accepted, fs, &[]));
            }
            Ok(())
        })
        .await?;
        Ok(Some(mirrors))
    }

    /// Proposes the steps that `plan` finds, and plans again if another change has come first. The
    /// cluster also refuses the repetition of a command whose reply got lost, so only `is_done` can
    /// tell the result.
    pub(crate) async fn carry_out(
        &self,
        plan: impl Fn(&Config) -> Outcome<Command>,
        is_done: impl Fn(&Config) -> bool,
    ) -> Outcome<()> {
        loop {
            let config = self.config();
            match self.propose(plan(&config)?).await {
                Err(_) if is_done(&self.config()) => return Ok(()),
                Err(_) if *self.config() != *config => {}
                decided => return decided.map(drop),
            }
        }
    }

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
        let config = self.config();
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
        match self.config() {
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
        let mut views = self.cluster.view();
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
            for (_, facts) in self.ask_all::<NodeFacts>(()).await {
                let Some(facts) = facts else { continue };
                resyncs.extend(facts.resync);
                pending.extend(facts.pending_drops);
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

    pub(crate) async fn require_unmounted(&self, name: &str) -> Outcome<()> {
        let mounted = self.mounted(|_, fs| fs == name).await?;
        if !mounted.is_empty() {
            bail!("{name} is in use: unmount {} first", mounted.join(", "));
        }
        Ok(())
    }

    /// The mounts of all nodes that answer, this node's first.
    pub async fn mounts_everywhere(&self) -> Vec<MountInfo> {
        let mut facts = self
            .ask::<NodeFacts>(&Vec::from_iter(self.config().up()), ())
            .await;
        facts
            .remove(&self.cluster.local())
            .into_iter()
            .chain(facts.into_values())
            .flat_map(|facts| facts.mounts)
            .collect()
    }

    /// Lists the mounts of a volume's path on all nodes that answer.
    pub async fn mounts_of_volume(&self, fs: &str, name: &str) -> Vec<String> {
        let mut found = Vec::new();
        for (node, facts) in self.ask_all::<NodeFacts>(()).await {
            let mounts = facts.into_iter().flat_map(|facts| facts.mounts);
            let here = mounts.filter(|mount| mount.fs == fs);
            for (volume, dir) in here.flat_map(|mount| mount.volumes_by_path) {
                if volume == name {
                    found.push(format!("{dir} ({node})"));
                }
            }
        }

        found.sort();
        found.dedup();
        found
    }

    /// Lists the mounts that `is_meant` selects by the names of their node and file system. Fails
    /// if a node that is up does not answer.
    pub(crate) async fn mounted(
        &self,
        is_meant: impl Fn(&str, &str) -> bool,
    ) -> Outcome<Vec<String>> {
        for _ in 0..UNMOUNT_LAGS_MAX {
            if self.mounted_now(&is_meant).await?.is_empty() {
                return Ok(Vec::new());
            }
            tokio::time::sleep(UNMOUNT_LAG).await;
        }
        self.mounted_now(&is_meant).await
    }

    async fn mounted_now(&self, is_meant: impl Fn(&str, &str) -> bool) -> Outcome<Vec<String>> {
        let mut found = Vec::new();
        for (node, facts) in self.ask_all::<NodeFacts>(()).await {
            let advice = if self.cluster.lease_valid() {
                "try again"
            } else {
                "this node has no majority: see 'pulsar status'"
            };
            let facts = facts.ok_or_else(|| {
                Failure::new(format!("{node} did not report its mounts; {advice}"))
            })?;
            let here = facts
                .mounts
                .iter()
                .filter(|mount| is_meant(&node, mount.fs.split('@').next().unwrap_or_default()));
            found.extend(here.map(|mount| format!("{} ({node})", mount.dir)));
        }

        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of the node that a text means, among nodes with the numbers 1, 2 and so on.
    fn number(names: &[&str], text: &str) -> Option<u32> {
        let mut config = Config::default();
        for (number, name) in (1..).zip(names) {
            let node = NodeInfo {
                name: (*name).into(),
                ..NodeInfo::default()
            };
            config.nodes.insert(NodeId(number), node);
        }
        find_node(&config, text).ok().map(|(id, _)| id.0)
    }

    #[test]
    fn a_name_beats_a_number() {
        assert_eq!(number(&["n2", "n1"], "n1"), Some(2));
        assert_eq!(number(&["2", "1"], "1"), Some(2));
        assert_eq!(number(&["n2", "n1"], "1"), Some(1));
        assert_eq!(number(&["north", "south"], "n2"), Some(2));
    }

    #[test]
    fn a_missing_name_is_no_number() {
        assert_eq!(number(&["n2", "n3"], "n1"), None);
        assert_eq!(number(&["2", "3"], "1"), None);
    }
}
