//! Runs the programs of a job on three nodes at once, and collects their calls.
//!
//! A wrong result ends only its step, because some file systems promise no coherence. All other
//! errors end the run.

use crate::calls::Calls;
use crate::jobs::{Figure, Unit, Work, at_once};
use crate::meters::Meter;
use cluster::prng::Prng;
use harness::cluster::clock;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(super) const NODES: usize = 3;

/// The work directory on three nodes.
pub(super) struct Team<'a> {
    pub(super) work: &'a Work<'a>,
    dirs: [PathBuf; NODES],
}

/// One program of a job. Programs with the roles 0, 1 and 2 run on different nodes, and role 3 runs
/// beside role 0.
pub(super) struct Program<'a> {
    pub(super) role: usize,
    pub(super) prng: Prng,
    team: &'a Team<'a>,
    begun: Duration,
    jobs: BTreeMap<&'static str, Calls>,
}

/// The calls of all programs, by the name of their figure.
pub(super) struct Timed(BTreeMap<&'static str, Calls>);

/// Fails with a wrong result, unless the condition holds.
pub(super) fn verify(holds: bool, otherwise: &str) -> io::Result<()> {
    if holds {
        Ok(())
    } else {
        Err(io::Error::new(ErrorKind::InvalidData, otherwise))
    }
}

/// Returns `None` if another node has taken the file away first.
pub(super) fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(e) if is_gone(&e) => Ok(None),
        result => result.map(Some),
    }
}

fn is_gone(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle
    )
}

impl<'a> Team<'a> {
    /// Each turn moves the roles on by one node, so that none always runs beside a metadata server.
    pub(super) fn of(work: &'a Work<'a>) -> Option<Team<'a>> {
        let mut dirs = [work.dir.clone(), work.other.clone()?, work.third.clone()?];
        dirs.rotate_left(work.turn as usize % NODES);
        Some(Team { work, dirs })
    }

    pub(super) fn dir(&self, role: usize) -> &Path {
        &self.dirs[role % NODES]
    }

    /// Lets each node make its part of the files. The job must not pay for their write-back.
    pub(super) fn prepare(
        &self,
        make: impl Fn(usize, &Path) -> io::Result<()> + Sync,
    ) -> io::Result<()> {
        at_once(NODES, |role| make(role, self.dir(role)))?;
        self.dirs
            .iter()
            .try_for_each(|dir| Ok(nix::unistd::syncfs(File::open(dir)?)?))
    }

    pub(super) fn run(
        &self,
        roles: usize,
        body: impl Fn(&mut Program) -> io::Result<()> + Sync,
    ) -> io::Result<Timed> {
        let programs = at_once(roles, |role| {
            let mut program = Program {
                role,
                prng: Prng::new(role as u64),
                team: self,
                begun: clock(),
                jobs: BTreeMap::new(),
            };
            self.judge(body(&mut program)).map(|()| program.jobs)
        })?;

        let mut all = BTreeMap::new();
        for (job, calls) in programs.into_iter().flatten() {
            let calls = all.remove(job).into_iter().fold(calls, Calls::join);
            all.insert(job, calls);
        }
        Ok(Timed(all))
    }

    /// Records an error that an old cache can explain, and returns any other.
    pub(super) fn judge(&self, result: io::Result<()>) -> io::Result<()> {
        match result {
            Err(e)
                if is_gone(&e)
                    || matches!(e.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) =>
            {
                *self.work.wrong.lock().entry(e.to_string()).or_default() += 1;
                Ok(())
            }
            result => result,
        }
    }

    /// Runs programs, and returns the rate of `job`. If the file system has meters, `count` is a
    /// meter's growth for each step.
    pub(super) fn metered(
        &self,
        job: &'static str,
        (count, meter): (&'static str, Meter),
        body: impl Fn(&mut Program) -> io::Result<()> + Sync,
    ) -> io::Result<Vec<Figure>> {
        let read = || {
            self.work
                .meters
                .map(|meters| meters.count(meter))
                .transpose()
        };
        let before = read()?;
        let timed = self.run(NODES, body)?;
        let after = read()?;
        let each = |(before, after): (u64, u64)| {
            after.saturating_sub(before) as f64 / timed.steps(job).max(1) as f64
        };
        let counted = before
            .zip(after)
            .map(|counts| Figure::new(count, each(counts), Unit::Count));
        Ok(timed.rates([job]).chain(counted).collect())
    }
}

impl Program<'_> {
    pub(super) fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.team.dir(self.role).join(name)
    }

    /// Repeats a step until the time is up, at least once and at most `most` times.
    pub(super) fn repeat(
        &mut self,
        most: u64,
        mut step: impl FnMut(&mut Self, u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let end = self.begun + self.team.work.effort.time;
        (0..most)
            .take_while(|done| *done == 0 || clock() < end)
            .try_for_each(|done| self.team.judge(step(self, done)))
    }

    /// See [`Calls::step`].
    pub(super) fn step<T>(
        &mut self,
        job: &'static str,
        call: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        named(job, self.calls(job).step(call))
    }

    /// See [`Calls::also`].
    pub(super) fn also<T>(
        &mut self,
        job: &'static str,
        call: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        named(job, self.calls(job).also(call))
    }

    fn calls(&mut self, job: &'static str) -> &mut Calls {
        self.jobs
            .entry(job)
            .or_insert_with(|| Calls::since(self.begun))
    }
}

fn named<T>(job: &str, result: io::Result<T>) -> io::Result<T> {
    result.map_err(|e| io::Error::new(e.kind(), format!("{job}: {e}")))
}

impl Timed {
    /// Returns `None` if wrong results have kept all programs from the job.
    pub(super) fn calls(&self, job: &str) -> Option<&Calls> {
        self.0.get(job)
    }

    pub(super) fn steps(&self, job: &str) -> u64 {
        self.calls(job).map_or(0, Calls::steps)
    }

    pub(super) fn rates<const N: usize>(
        &self,
        jobs: [&'static str; N],
    ) -> impl Iterator<Item = Figure> {
        jobs.into_iter()
            .filter_map(|job| Some(Figure::rate(job, self.calls(job)?)))
    }
}
