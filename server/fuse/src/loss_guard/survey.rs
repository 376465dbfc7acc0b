//! Compares the table of losses with the processes that run.

use super::losses::Subject;
use super::{BlockedProgram, LossGuard};
use crate::caller::{Census, Fate, OldestProcess, PROC_WAIT_MAX, Program, Thread, Ticks};
use crate::mount_state::StrandedLock;
use cluster::numbering::Numbering;
use fs::Ino;
use linux::look::IfKnown;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The kernel sends the release of a handle only after `close` has returned. It arrives within this
/// time.
const RELEASE_TIME: Duration = Duration::from_millis(10);

/// The processes that the last survey has found.
pub(super) type Elders = BTreeMap<Program, OldestProcess>;

impl LossGuard {
    /// Call this before a refusal, because its reason may just have ended.
    pub(super) async fn look(self: &Arc<Self>) {
        tokio::time::sleep(RELEASE_TIME).await;
        let _ = tokio::time::timeout(PROC_WAIT_MAX, self.survey()).await;
    }

    /// Unblocks the sessions whose time is over, and forgets the programs that have ended.
    pub(super) async fn survey(self: &Arc<Self>) {
        let loss_guard = self.clone();
        let mut elders = self.elders.clone().lock_owned().await;
        let _ =
            tokio::task::spawn_blocking(move || loss_guard.survey_at(Ticks::now(), &mut elders))
                .await;
    }

    /// Can wait for the mount.
    pub(super) fn survey_at(&self, now: Ticks, elders: &mut Elders) {
        // The blocks stay until the next survey, which comes within a second.
        if let Err(error) = self.try_survey(now, elders) {
            tracing::debug!(%error, "cannot look for the blocked programs");
        }
    }

    fn try_survey(&self, now: Ticks, elders: &mut Elders) -> io::Result<()> {
        let (expired, subjects) = {
            let losses = self.losses();
            (losses.expired(now), losses.subjects())
        };

        // One census can miss a process that forks and exits.
        let mut census = Census::default();
        let mut second = Census::default();
        let known = std::mem::take(elders);
        let mut since = BTreeMap::new();
        for (subject, _) in subjects.into_keys() {
            let started = match subject {
                Subject::Process(process) => Thread(process).started()?,
                Subject::Program(program) => {
                    let mut oldest_process = known
                        .get(&program)
                        .copied()
                        .filter(|oldest_process| oldest_process.is_still_in(program));
                    for census in [&mut census, &mut second] {
                        if oldest_process.is_none() {
                            oldest_process = census.oldest_process(program)?;
                        }
                    }
                    if let Some(oldest_process) = oldest_process {
                        elders.insert(program, oldest_process);
                    }
                    oldest_process.map(|oldest_process| oldest_process.since)
                }
            };
            since.insert(subject, started);
        }

        for session in expired {
            let mut members = Vec::new();
            for process in census.members(session.into())? {
                members.extend(process.started()?.map(|started| (process.0, started)));
            }
            self.losses().expire(session, &members);
        }

        self.losses().tidy(&since, now);
        self.forget_closed_locks([&mut census, &mut second])
    }

    /// Unblocks the programs that have closed their lock files on a dead mount.
    fn forget_closed_locks(&self, mut censuses: [&mut Census; 2]) -> io::Result<()> {
        let stranded = self.losses().stranded();
        for locks in stranded.chunk_by(|one, next| one.program == next.program) {
            let mut closed = locks.to_vec();
            for census in &mut censuses {
                if closed.is_empty() {
                    break;
                }
                let members = census.members(locks[0].program)?.iter().copied();
                let open = still_open(members, closed.iter().copied())?;
                closed.retain(|lock| !open.contains(lock));
            }

            for lock in closed {
                self.losses().close_stranded(lock);
            }
        }
        Ok(())
    }

    /// The processes whose calls the mount would refuse until they start again.
    pub(crate) fn blocked(&self) -> Vec<BlockedProgram> {
        let subjects = self.losses().subjects_to_restart();
        let mut census = Census::default();
        let mut all = Vec::new();
        for ((subject, reason), (ino, was_refused)) in subjects {
            let members = match subject {
                Subject::Process(process) => vec![Thread(process)],
                // The next report names them, if `/proc` can be read then.
                Subject::Program(program) => census.members(program).unwrap_or_default().to_vec(),
            };
            all.extend(
                members
                    .into_iter()
                    .filter(|process| process.fate() != Fate::Gone)
                    .filter_map(|process| {
                        let session = process.session()?.0;
                        let name = process.program()?;
                        let control_group = process.reported_group().if_known();
                        Some(BlockedProgram {
                            session,
                            pid: process.0,
                            name,
                            control_group,
                            reason,
                            ino,
                            was_refused,
                        })
                    }),
            );
        }

        all
    }
}

/// Those locks whose file one of these processes has open on the dead mount.
pub(crate) fn still_open(
    processes: impl Iterator<Item = Thread>,
    locks: impl Iterator<Item = StrandedLock>,
) -> io::Result<BTreeSet<StrandedLock>> {
    let mut locks = BTreeSet::from_iter(locks);
    // The file system may have switched its numbers since that mount has ended.
    let numbers_of = |ino: Ino| Numbering::ALL.map(|numbering| numbering.number(ino.0));
    let inodes = BTreeSet::from_iter(locks.iter().flat_map(|lock| numbers_of(lock.ino)));
    let mut open = BTreeSet::new();
    for process in processes {
        for (ino, device) in process.open_among(&inodes)? {
            open.insert((ino, Some(device)));
            open.insert((ino, None));
        }
    }

    locks.retain(|lock| {
        let mut numbers = numbers_of(lock.ino).into_iter();
        numbers.any(|number| open.contains(&(number, lock.device)))
    });
    Ok(locks)
}
