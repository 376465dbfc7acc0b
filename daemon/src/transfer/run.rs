//! One run of a replication: it asks the target what it has, and sends what it lacks.
//!
//! Invariant: the source keeps the snapshots that the target has, or has in part. Only the target's answer tells which these are.

use super::link::{Link, converse, read_report};
use super::pace::Paced;
use super::source::Stream;
use super::{Meter, Opened};
use cluster::config::{Origin, Replica, Run, Snapshot, SnapshotCommand, Snapshots};
use cluster::ids::hex;
use fs::transfer::{Exclusions, Scope};
use node::failure::{Context, Failure, Outcome, bail};
use node::report::transfer::{Flaws, SnapshotId, TargetReport};
use std::time::Duration;
use tokio::time::Instant;

/// How long a receiver may take nothing. One record can make it remove a large tree.
const STALL_TIME_MAX: Duration = Duration::from_secs(15 * 60);

/// The timetable pauses below this number of free blocks, unless that exceeds this part of the file system.
const FREE_MIN: (u64, u64) = (1 << 16, 200);

/// The refusal for a target that reads only version 1.
const NEEDS_STAGING: &str = "exclusions and comparisons need version 2 of the stream; upgrade pulsar on the target";

/// Why a run begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urge {
    Timetable,
    Command,
    Force,
    /// It first compares the whole copy, by checksums. So it also adopts a directory that others have filled.
    Repair,
}

/// What a replication sends, and how.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RunOptions {
    /// The directory of the source that the target stands for.
    pub(super) dir: fs::transfer::record::Path,
    pub(super) exclude: Exclusions,
    /// Whether a run changes the copy while its data arrives, and so needs no room to stage.
    pub(super) in_place: bool,
}

/// The next stream for a target.
#[derive(Debug, PartialEq, Eq)]
enum Plan {
    /// The rest of a stream, from a position.
    Resume(Option<Snapshot>, Snapshot, u64),
    /// A new snapshot, after one that both sites have.
    Advance(Option<Snapshot>),
}

fn plan(own: &Snapshots, target: &TargetReport, has_run: bool, force: bool) -> Outcome<Plan> {
    let is = |snapshot: &Snapshot, id: &SnapshotId| hex(&snapshot.title.uuid) == id.uuid;
    let gone = |id: &SnapshotId| {
        let why =
            if own.named(&id.name).is_some() { "differs at the source, as after an accepted loss" } else { "the source lacks" };
        Failure::new(format!("the target builds on the snapshot {}, which {why}; choose an empty directory", id.name))
    };
    let find = |id: &SnapshotId| own.shown().find(|snapshot| is(snapshot, id)).cloned().ok_or_else(|| gone(id));
    if let Some(partial) = &target.partial {
        // With `force`, a target on Pulsar returns to the stream's base. So it gets rid of a stream that can never end.
        let can_return = partial.from.as_ref().is_some_and(|from| target.snapshots.iter().any(|own| own.uuid == from.uuid));
        if !(force && can_return) {
            return Ok(Plan::Resume(partial.from.as_ref().map(find).transpose()?, find(&partial.to)?, partial.position));
        }
    }
    // A snapshot that has come from the target is common too. That is so after a fail-over, and after the way back.
    let is_common = |snapshot: &&Snapshot| {
        let has_come = matches!(&snapshot.title.origin, Origin::Received { dir, .. } if dir == "/");
        target.current.iter().chain(target.snapshots.iter().filter(|_| has_come)).any(|id| is(snapshot, id))
    };
    match (own.shown().rev().find(is_common), &target.current) {
        (None, Some(current)) => Err(gone(current)),
        (None, None) if has_run && !force => Err(Failure::new(
            "the target has lost its state; check that its disk is mounted, or fill it with 'pulsar replicate run FS TARGET --force'",
        )),
        (common, _) => Ok(Plan::Advance(common.cloned())),
    }
}

/// The receiver reports this after a stream.
pub(super) struct Receipt {
    pub(super) has_gaps: bool,
    pub(super) flaws: Flaws,
    pub(super) warnings: String,
}

pub(super) struct Runner<'a> {
    pub(super) fs: &'a Opened,
    pub(super) target: &'a str,
    pub(super) link: Link,
    /// The limit on the stream, in bytes a second.
    pub(super) rate: Option<u64>,
    pub(super) replica: Replica,
    pub(super) urge: Urge,
    pub(super) options: RunOptions,
    pub(super) meter: &'a Meter,
}

impl Runner<'_> {
    fn receiver(&self, options: &[&str]) -> tokio::process::Command {
        self.link.receiver(options)
    }

    async fn plan(&self) -> Outcome<Plan> {
        self.meter.set("asking the target", 0, 0);
        let report = self.link.state().await?;
        self.fs.judge(&report, |pair| pair.check_role())?;
        plan(&self.fs.snapshots(), &report, self.replica.last.is_some(), self.urge == Urge::Force)
    }

    /// Deletes this replication's snapshots, except the needed one and a number of the newest.
    async fn release(&self, needed: Option<&Snapshot>, spared: usize) -> Outcome<()> {
        let (all, origin) = (self.fs.snapshots(), Origin::Replication(self.target.into()));
        let own =
            Vec::from_iter(all.shown().rev().filter(|snapshot| snapshot.title.origin == origin && Some(*snapshot) != needed));
        self.fs.delete(own.into_iter().skip(spared)).await
    }

    /// Sends a stream, and records it as a further part of a run.
    async fn deliver(&self, run: &mut Run, from: Option<Snapshot>, to: Snapshot, position: u64) -> Outcome<Receipt> {
        let (began, stream) =
            (Instant::now(), Stream { from, to, scope: Scope { dir: self.options.dir.clone(), only: None }, position });
        let receiver = self.receiver(if self.urge == Urge::Force { &["--json", "--force"] } else { &["--json"] });
        let feed = |input| self.fs.send(&stream, Paced::new(input, self.rate), STALL_TIME_MAX, self.meter);
        let (bytes, printed) = converse(receiver, STALL_TIME_MAX, feed).await?;
        let TargetReport { has_gaps, flaws, .. } = read_report(&printed.output)?;
        *run = Run { as_of: stream.to.title.taken, bytes: run.bytes + bytes, seconds: run.seconds + began.elapsed().as_secs() };
        let target = self.target.into();
        let ran = if has_gaps { SnapshotCommand::RanWithGaps(target, *run) } else { SnapshotCommand::Ran(target, Ok(*run)) };
        self.fs.change(ran).await?;
        self.release(Some(&stream.to), 0).await?;
        self.fs.node.note_common(self.fs.id, stream.from.as_ref(), &stream.to).await?;
        Ok(Receipt { has_gaps, flaws, warnings: printed.warnings })
    }

    /// A file system that has filled without a snapshot has kept no blocks for removals, so nobody could empty it under a first one.
    /// One with a snapshot must run, because only that frees its removed files.
    async fn require_room(&self) -> Outcome<()> {
        let usage = self.fs.fs.disk().usage().await.context(|| "the free space is unknown".into())?;
        if !usage.is_partial && usage.for_removals == 0 && usage.free < FREE_MIN.0.min(usage.blocks / FREE_MIN.1) {
            bail!("the source is full; remove some files");
        }
        Ok(())
    }

    /// Compares the whole copy with its snapshot, by checksums, and changes no file. The differences are among the flaws.
    pub(super) async fn verify(&self) -> Outcome<Receipt> {
        self.plan().await?;
        bail!("{NEEDS_STAGING}");
    }

    /// Brings the target up to date.
    pub(super) async fn run(&self) -> Outcome<(Run, Receipt)> {
        if self.urge == Urge::Repair || self.options.exclude != Exclusions::default() {
            bail!("{NEEDS_STAGING}");
        }
        let mut run = Run::default();
        let (common, earlier) = match self.plan().await? {
            Plan::Advance(common) => (common, String::new()),
            Plan::Resume(from, to, position) => (Some(to.clone()), self.deliver(&mut run, from, to, position).await?.warnings),
        };
        // The stream of the last failed run may still be on its way.
        self.release(common.as_ref(), 1).await?;
        if self.urge == Urge::Timetable {
            self.require_room().await?;
        }
        self.meter.set("taking a snapshot", 0, 0);
        let to = self.fs.take_dated("replica", Origin::Replication(self.target.into())).await?;
        let Receipt { has_gaps, flaws, warnings } = self.deliver(&mut run, common, to, 0).await?;
        let warnings = Vec::from_iter([earlier, warnings].into_iter().filter(|text| !text.is_empty())).join("; ");
        Ok((run, Receipt { has_gaps, flaws, warnings }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::config::Title;
    use node::report::transfer::PartialStream;

    fn id(number: u8) -> SnapshotId {
        SnapshotId { name: number.to_string(), uuid: hex(&[number; 16]) }
    }

    #[test]
    fn runs_build_on_the_common_snapshot() {
        let mut own = Snapshots::default();
        let came_back = Origin::Received { dir: "/".into(), is_replica: false };
        for (number, origin) in (0..).zip([Origin::Replication("t".into()), came_back, Origin::Manual]) {
            own.add(0, Title { name: number.to_string(), uuid: [number; 16], taken: 0, origin });
        }
        let at = |number: usize| own.all[number].clone();
        let has = |current: Option<u8>, snapshots: &[u8]| TargetReport {
            current: current.map(id),
            snapshots: snapshots.iter().copied().map(id).collect(),
            ..TargetReport::default()
        };
        let partial = |to| TargetReport {
            partial: Some(PartialStream {
                from: Some(id(0)),
                to: id(to),
                position: 7,
                version: None,
                is_staged: false,
                is_full: false,
            }),
            ..has(Some(0), &[0])
        };
        let next = |target, force| plan(&own, &target, true, force).ok();
        assert_eq!(next(has(Some(0), &[]), false), Some(Plan::Advance(Some(at(0)))));
        assert_eq!(next(has(Some(0), &[0, 1, 2]), false), Some(Plan::Advance(Some(at(1)))));
        assert_eq!(next(partial(2), false), Some(Plan::Resume(Some(at(0)), at(2), 7)));
        assert_eq!(next(partial(2), true), Some(Plan::Advance(Some(at(0)))));
        assert_eq!([false, true].map(|force| next(partial(9), force)), [None, Some(Plan::Advance(Some(at(0))))]);
        assert_eq!([false, true].map(|force| next(has(None, &[]), force)), [None, Some(Plan::Advance(None))]);
        assert_eq!(next(has(Some(9), &[]), true), None);
    }
}
