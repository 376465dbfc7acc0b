//! `pulsar fsck`: checks a file system in use. With `--repair` it also runs `fs::upkeep::repair`,
//! and then the collector.
//!
//! Invariants:
//! - It replaces nothing while a copy is missing, since that copy may still be good.
//! - It destroys no older version of lost metadata, unless the administrator has chosen that.
//! - It changes things only while no node or copy comes or goes. So it waits for moves of copies.

pub(super) mod repaired_files;
pub(super) mod unreadable;

use crate::base::task_locks::lock_collector;
use crate::base::waits::Wait;
use crate::base::{Answers, tell};
use crate::damage::DamageTopic;
use crate::damage::fsck::repaired_files::RepairedFiles;
use crate::damage::fsck::unreadable::MirrorsAway;
use cluster::config::{Config, Member, MemberState};
use cluster::{BoxFuture, Epoch, FsId};
use failure::{Context, Failure, Outcome, bail};
use fs::upkeep::check::Report;
use fs::{FileSystem, FsError};
use reports::answer::{Answer, TaskReport};
use reports::check::repair::{self, RepairLog, repair_into};
use reports::check::report_of;
use reports::hurt::{HurtReport, OlderVersions};
use reports::status::node_name;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The interval between checks of the moves that a repair waits for.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The findings of a check that has reached all mirrors.
struct Checked {
    id: FsId,
    fs: Arc<FileSystem>,
    /// The epoch at the start of the check.
    began: Epoch,
    found: Report,
    hurt: HurtReport,
}

impl Checked {
    /// The report for the administrator: the findings of the check, and the files with lost blocks.
    async fn report(&self) -> TaskReport {
        let mut found = self.found.clone();
        self.hurt.drop_repeats(&mut found);
        let mut report = report_of(&self.hurt.name, &self.fs, &found).await;
        self.hurt.add_to(&mut report);
        report
    }

    /// The report of a dry run: the changes that a repair would make, followed by the findings.
    /// `older` is the choice about older versions of lost blocks, if the administrator has made
    /// one.
    async fn preview(&self, older: Option<OlderVersions>) -> TaskReport {
        let mut plan = match older {
            Some(OlderVersions::Accept) => self.hurt.acceptances("would"),
            Some(OlderVersions::Discard) => Vec::new(),
            None => Vec::from_iter(self.hurt.open_choice()),
        };
        // Nobody knows what remains to be rebuilt once the older metadata is back.
        let restores_metadata =
            older == Some(OlderVersions::Accept) && self.hurt.open_choice().is_some();
        if !restores_metadata {
            plan.extend(repair::plan(&self.hurt.name, &self.fs, &self.found).await);
        }

        let mut report = self.report().await;
        report.lines.splice(..0, plan);
        report
    }
}

/// A repair frees the lost blocks that nothing uses only once, and then repairs what that leaves.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Round {
    First,
    AfterFreeing,
}

fn failed_repair(name: &str, error: FsError) -> Failure {
    let why = match error {
        FsError::Again => "the cluster has changed meanwhile; run it again".into(),
        error => error.to_string(),
    };
    Failure::new(format!("cannot repair {name}: {why}"))
}

impl DamageTopic {
    /// Checks a file system in use, without changing anything.
    pub async fn fsck(&self, name: &str, answers: &Answers) -> Outcome<TaskReport> {
        let check = async { Ok(self.check_fully(name, answers).await?.report().await) };
        self.or_check_partly(name, answers, Box::pin(check)).await
    }

    /// Checks a file system, and finds its files with lost blocks. It waits for mirrors that are
    /// out of reach.
    async fn check_fully(&self, name: &str, answers: &Answers) -> Outcome<Checked> {
        let (id, fs) = self.mounts.filesystem_until_revert(name).await?;
        let began = self.base.config().epoch;
        let found = fs
            .check(&mut tell(answers))
            .await
            .context(|| format!("cannot check {name}"))?;
        // This comes second, because the check may find further lost blocks.
        let hurt = self.hurt_files(id, name, &fs, answers).await?;
        Ok(Checked {
            id,
            fs,
            began,
            found,
            hurt,
        })
    }

    /// Runs a full check, or an incomplete one if mirrors are out of reach.
    async fn or_check_partly(
        &self,
        name: &str,
        answers: &Answers,
        full: BoxFuture<'_, Outcome<TaskReport>>,
    ) -> Outcome<TaskReport> {
        let check = async {
            match self.while_in_reach(name, &MirrorsAway::new(), full).await {
                Ok(report) => report,
                Err(away) => self.check_partly(name, away, answers).await,
            }
        };
        self.base
            .explaining(answers, |wait| matches!(wait, Wait::Majority), check)
            .await
    }

    /// Checks a file system in use, repairs it, and checks it again. A dry run only lists the
    /// changes. `older` is the choice about older versions of lost blocks, if the administrator has
    /// made one.
    pub async fn repair(
        self: &Arc<Self>,
        name: &str,
        dry_run: bool,
        older: Option<OlderVersions>,
        answers: &Answers,
    ) -> Outcome<TaskReport> {
        let check = Box::pin(self.check_fully(name, answers));
        if dry_run {
            let preview = async { Ok(check.await?.preview(older).await) };
            return self.or_check_partly(name, answers, Box::pin(preview)).await;
        }

        let check = self
            .base
            .explaining(answers, |wait| matches!(wait, Wait::Majority), check);
        let Ok(checked) = self.while_in_reach(name, &MirrorsAway::new(), check).await else {
            bail!(
                "cannot repair {name}: a part of it is out of reach. 'pulsar status' names the \
                 missing disks, and 'pulsar fsck {name}' the files"
            );
        };
        let checked = checked?;
        let id = checked.id;
        let may_free_lost_blocks = !checked.hurt.hurt.unmatched.is_empty();
        let has_work = !checked.found.is_clean() || older.is_some() || may_free_lost_blocks;
        if !has_work && Copies::of(&self.base.config(), id) != Copies::Ready {
            return Ok(checked.report().await);
        }

        let (start, _lock) = self.lock_for_repair(&checked.fs, id, name, answers).await?;
        Box::pin(self.repair_from(&start, name, checked, older, answers)).await
    }

    /// Waits until no copies move, and takes the collector's lock. Returns the configuration at the
    /// repair's start, and the lock. The collector must not run, because it would mistake inodes
    /// without an entry for lost ones.
    async fn lock_for_repair(
        &self,
        fs: &FileSystem,
        id: FsId,
        name: &str,
        answers: &Answers,
    ) -> Outcome<(Arc<Config>, sld::TokenSet)> {
        loop {
            let start = self.until_copies_rest(id, name, answers).await?;
            match lock_collector(fs, id, name).await {
                // After a revert has closed mirrors, the automatic repair takes the same lock.
                Err(_) if !self.base.config().suspects(id).is_empty() => {
                    tell(answers)("waiting for the automatic repair", 0, 1)
                }
                task_lock => return Ok((start, task_lock?)),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Repairs the findings of a check, and reports the changes and the remaining damage. It makes
    /// changes only while the copies stay as in `start`. The caller must hold the collector's lock.
    async fn repair_from(
        &self,
        start: &Config,
        name: &str,
        checked: Checked,
        older: Option<OlderVersions>,
        answers: &Answers,
    ) -> Outcome<TaskReport> {
        let Checked {
            id,
            fs,
            began,
            mut found,
            mut hurt,
        } = checked;
        let fs = fs.for_purpose(sld::Purpose::Repair);
        let failed = |error| failed_repair(name, error);
        let is_undisturbed = || self.base.config().is_undisturbed_since(start, id);
        let progress = &mut tell(answers);
        let mut log = RepairLog::default();
        let mut files = RepairedFiles::new(self, name, &fs);

        // A copy that has returned since the check may have brought older versions.
        if began != start.epoch {
            hurt = self.hurt_files(id, name, &fs, answers).await?;
        }
        if hurt.is_uncertain {
            return Err(failed(FsError::Again));
        }
        if older == Some(OlderVersions::Accept) {
            files.announce_older(&hurt).await;
            log.lines = self.accept_older(&fs, &hurt).await?;
            log.repaired = log.lines.len() as u64;
            found = fs.check(progress).await.map_err(failed)?;
        } else if older.is_none()
            && let Some(choice) = hurt.open_choice()
        {
            bail!("{choice}. Nothing was changed");
        }

        for round in [Round::First, Round::AfterFreeing] {
            found = repair_into(
                &mut log,
                name,
                &fs,
                found,
                &is_undisturbed,
                &mut files,
                progress,
            )
            .await
            .map_err(failed)?;
            hurt = self.hurt_files(id, name, &fs, answers).await?;
            if round == Round::AfterFreeing || !is_undisturbed() {
                break;
            }
            let freed = self
                .free_untagged(&fs, &hurt, answers)
                .await
                .map_err(failed)?;
            if freed == 0 {
                break;
            }

            // If one of them was an inode, its other blocks are leftovers now.
            log.lines.push(format!(
                "{name}: {freed} lost blocks that nothing uses were freed"
            ));
            log.repaired += freed;
            found = fs.check(progress).await.map_err(failed)?;
        }

        if found.has_sound_structures() {
            self.confirm_repair(id, &fs, began).await?;
        }
        hurt.drop_repeats(&mut found);
        let mut report = log.report(name, &fs, &found).await;
        hurt.add_to(&mut report);
        if !answers.is_closed() {
            files.withdraw().await;
        }
        Ok(report)
    }

    /// Waits for moves of copies, and returns the configuration after them. Refuses if the file
    /// system lacks a current copy.
    async fn until_copies_rest(
        &self,
        id: FsId,
        name: &str,
        answers: &Answers,
    ) -> Outcome<Arc<Config>> {
        let mut note = Some(
            "the repair waits while the cluster moves copies; 'pulsar balance stop' prevents \
             further moves",
        );
        while !answers.is_closed() {
            let config = self.base.config();
            match Copies::of(&config, id) {
                Copies::Ready => return Ok(config),
                Copies::Missing(nodes) => {
                    bail!(
                        "{name} has copies that are missing or out of date, on {}. They may still \
                         have what is damaged here. Repair the file system once 'pulsar status' \
                         names no problem with them",
                        nodes.into_iter().collect::<Vec<_>>().join(", ")
                    );
                }
                Copies::Moving => {}
            }

            if let Some(text) = note.take() {
                let _ = answers.send(Answer::Note { text: text.into() }).await;
            }

            // The client gives up on a silent daemon.
            tell(answers)("waiting for copies to move", 0, 1);
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        Err(Failure::new("the command was interrupted"))
    }
}

/// The epoch since which a copy is outdated if it has never been current.
const MADE_ANEW: Epoch = Epoch(0);

/// Whether the copies allow a repair of a file system.
#[derive(Debug, PartialEq, Eq)]
enum Copies {
    Ready,
    /// The file system has all its copies, but the cluster makes further ones, or is about to.
    Moving,
    /// These nodes have copies that are out of date or out of reach.
    Missing(BTreeSet<String>),
}

impl Copies {
    /// Judges the copies for a repair of `fs`. Only its own copies count as missing, but a move in
    /// any file system delays the repair, because it starts new epochs.
    fn of(config: &Config, fs: FsId) -> Copies {
        let is_good = |copy: &Member| copy.state == MemberState::InSync && config.serves(copy.disk);
        let mut missing = BTreeSet::new();
        let mut is_moving = false;
        for mirror in config.mirrors.values() {
            let wanted = config
                .filesystems
                .get(&mirror.fs)
                .map_or(0, |fs| usize::from(fs.copies));
            let has_all_copies = config.count_copies(mirror, is_good) >= wanted;
            for copy in mirror.members.iter().filter(|copy| !is_good(copy)) {
                match copy.state {
                    // The target of a move has only what the other copies gave it. So it is not
                    // missing, even while it is out of reach.
                    MemberState::Syncing { since: MADE_ANEW } if has_all_copies => is_moving = true,
                    MemberState::Stale { since: MADE_ANEW } if has_all_copies => {}
                    _ if mirror.fs == fs => {
                        let node = config.node_of(copy.disk);
                        missing.extend(node.map(|node| node_name(config, node)));
                    }
                    _ => {}
                }
            }
        }

        if !missing.is_empty() {
            Copies::Missing(missing)
        } else if is_moving || will_balance(config) {
            Copies::Moving
        } else {
            Copies::Ready
        }
    }
}

/// Whether the cluster is going to move or remove another copy. Between two moves it pauses until
/// the disks have cleared the vacated space, so this asks the planner as if they had.
fn will_balance(config: &Config) -> bool {
    // Nothing balances while a copy is absent, and the planned removal of a copy may wait for its
    // return.
    let mut copies = config.mirrors.values().flat_map(|mirror| &mirror.members);
    if copies.any(|copy| matches!(copy.state, MemberState::Stale { .. })) {
        return false;
    }

    let mut cleared = config.clone();
    for disk in cleared.disks.values_mut() {
        disk.waste.clear();
    }
    cluster::planner::next_change(&cleared).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::{DiskId, MirrorId};
    use reports::testing::three;

    /// Judges a cluster whose first mirror has copies in these states, on n1, n2 and n3.
    fn with(states: &[MemberState]) -> Copies {
        let mut config = three();
        let copies = states.iter().zip(1..).map(|(state, disk)| Member {
            disk: DiskId(disk),
            map: cluster::config::CopyMap::contiguous(0),
            state: *state,
        });
        config.mirrors.get_mut(&MirrorId(1)).unwrap().members = copies.collect();
        Copies::of(&config, FsId(1))
    }

    #[test]
    fn a_move_only_delays_a_repair() {
        let good = MemberState::InSync;
        assert_eq!(with(&[good, good]), Copies::Ready);
        assert_eq!(
            with(&[good, good, MemberState::Syncing { since: Epoch(0) }]),
            Copies::Moving
        );
        assert_eq!(
            with(&[good, good, good]),
            Copies::Moving,
            "the cluster drops one of them next"
        );
        assert_eq!(
            with(&[good, good, MemberState::Stale { since: Epoch(0) }]),
            Copies::Ready,
            "this move has stalled"
        );
    }

    #[test]
    fn a_missing_copy_prevents_a_repair() {
        let good = MemberState::InSync;
        let on = |node: &str| Copies::Missing([node.into()].into());
        assert_eq!(
            with(&[good, MemberState::Syncing { since: Epoch(0) }]),
            on("n2")
        );
        assert_eq!(
            with(&[good, good, MemberState::Stale { since: Epoch(3) }]),
            on("n3")
        );
    }
}
