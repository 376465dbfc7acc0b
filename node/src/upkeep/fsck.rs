//! `pulsar fsck`: checks a file system in use. With `--repair` it also runs `fs::upkeep::repair`,
//! and then the collector.
//!
//! Invariants:
//! - It replaces nothing while a copy is missing, since that copy may still be good.
//! - It changes things within one epoch only. Moves of copies start epochs, so it waits for them.

use super::repair;
use crate::collector::Collector;
use crate::failure::{Context, Failure, Outcome, bail};
use crate::node::{Answers, Node, tell};
use crate::report::answer::{Answer, TaskReport};
use crate::report::check::report_of;
use crate::report::status::node_name;
use crate::waits::Wait;
use cluster::config::{Config, Member, MemberState};
use cluster::{Epoch, FsId};
use fs::FsError;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The interval between checks of the moves that a repair waits for.
const LOOK: Duration = Duration::from_millis(500);

impl Node {
    /// Checks a file system in use, without changing anything.
    pub async fn fsck(&self, name: &str, answers: &Answers) -> Outcome<TaskReport> {
        let check = async {
            let (_, fs) = self.filesystem_until_revert(name).await?;
            let found = fs
                .check(&mut tell(answers))
                .await
                .context(|| format!("cannot check {name}"))?;
            Ok(report_of(name, &fs, &found).await)
        };
        self.explaining(answers, |wait| matches!(wait, Wait::Majority), check)
            .await
    }

    /// Repairs a file system in use, and checks it again.
    pub async fn repair(
        self: &Arc<Self>,
        name: &str,
        dry_run: bool,
        answers: &Answers,
    ) -> Outcome<TaskReport> {
        let what = || format!("cannot repair {name}");
        let (id, fs) = self.filesystem_until_revert(name).await?;
        let began = self.config().epoch;
        let found = fs.check(&mut tell(answers)).await.context(what)?;
        if dry_run || (found.is_clean() && Copies::of(&self.config(), id) != Copies::Ready) {
            let mut report = report_of(name, &fs, &found).await;
            report
                .lines
                .splice(..0, repair::plan(name, &fs, &found).await);
            return Ok(report);
        }

        let (epoch, _lock) = loop {
            let epoch = self.until_copies_rest(id, name, answers).await?;
            // The collector would mistake inodes without an entry for lost ones.
            match Collector::task_lock(&fs, id, name).await {
                Err(_) if !self.config().suspects(id).is_empty() => {
                    tell(answers)("waiting for the automatic repair", 0, 1)
                }
                task_lock => break (epoch, task_lock?),
            }
            tokio::time::sleep(LOOK).await;
        };

        let fs = fs.for_purpose(sld::Purpose::Repair);
        match repair::repair(
            name,
            &fs,
            found,
            &|| self.config().epoch == epoch,
            &mut tell(answers),
        )
        .await
        {
            Ok(report) if report.found == 0 => {
                self.confirm_repair(id, &fs, began).await.map(|()| report)
            }
            Err(FsError::Again) => Err(Failure::new(format!(
                "{}: the cluster has changed meanwhile; run it again",
                what()
            ))),
            done => done.context(what),
        }
    }

    /// Waits for moves of copies, and returns the epoch after them. Refuses if the file system
    /// lacks a current copy.
    async fn until_copies_rest(&self, id: FsId, name: &str, answers: &Answers) -> Outcome<Epoch> {
        let mut note = Some(
            "the repair waits while the cluster moves copies; 'pulsar balance stop' prevents \
             further moves",
        );
        while !answers.is_closed() {
            let config = self.config();
            match Copies::of(&config, id) {
                Copies::Ready => return Ok(config.epoch),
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
            tokio::time::sleep(LOOK).await;
        }

        Err(Failure::new("the command was interrupted"))
    }
}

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
    fn of(config: &Config, fs: FsId) -> Copies {
        let is_good = |copy: &Member| copy.state == MemberState::InSync && config.serves(copy.disk);
        let mut missing = BTreeSet::new();
        let mut is_moving = false;
        for mirror in config.mirrors.values() {
            let wanted = config
                .filesystems
                .get(&mirror.fs)
                .map_or(0, |fs| usize::from(fs.copies));
            let is_full = config.count_copies(mirror, is_good) >= wanted;
            for copy in mirror.members.iter().filter(|copy| !is_good(copy)) {
                match copy.state {
                    // The target of a move has only what the other copies gave it.
                    MemberState::Syncing { since: Epoch(0) } if is_full => is_moving = true,
                    MemberState::Stale { since: Epoch(0) } if is_full => {}
                    _ if mirror.fs == fs => missing.extend(
                        config
                            .node_of(copy.disk)
                            .map(|node| node_name(config, node)),
                    ),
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

/// Whether the balancing has another step. Between two moves, it pauses until the disks have
/// cleared the vacated space.
fn will_balance(config: &Config) -> bool {
    let mut cleared = config.clone();
    for disk in cleared.disks.values_mut() {
        disk.waste.clear();
    }
    cluster::planner::next_change(&cleared).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::three;
    use cluster::{DiskId, MirrorId};

    /// Judges a cluster whose first mirror has copies in these states, on n1, n2 and n3.
    fn with(states: &[MemberState]) -> Copies {
        let mut config = Config {
            level: cluster::config::Level::POOL,
            ..three()
        };
        let copies = states.iter().zip(1..).map(|(state, disk)| Member {
            disk: DiskId(disk),
            base: 0,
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
