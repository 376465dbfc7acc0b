//! One run of a replication: it asks the target what it has, and sends what it lacks.
//!
//! Invariant: the source keeps the snapshots that the target has, or has in part. Only the target's
//! answer tells which these are.

use super::link::{Link, converse, read_report};
use super::pace::Paced;
use super::source::Stream;
use super::{Meter, Opened};
use cluster::config::{
    Origin, Replica, Revert, Run, Snapshot, SnapshotCommand, Snapshots, TargetPlace,
};
use cluster::ids::hex;
use failure::{Cause, Context, Failure, Outcome, bail};
use fs::transfer::record::Path;
use fs::transfer::step::{Comparison, Header, Lacks, Purpose, Wants};
use fs::transfer::{Exclusions, Keeping, Precautions, Request, Scope};
use reports::transfer::{Change, Flaws, PartialStream, SnapshotId, TargetReport};
use std::time::Duration;
use tokio::time::Instant;

/// How long a receiver may take nothing. One record can make it remove a large tree.
const STALL_TIME_MAX: Duration = Duration::from_secs(15 * 60);
/// How long a receiver may take after the end of a stream. Its last step comes then.
const END_TIME_MAX: Duration = Duration::from_secs(2 * 3600);
/// The most streams of changes in one run. Each further one brings what the target has found
/// missing in the one before.
const ROUNDS_MAX: usize = 4;

/// The timetable pauses below this number of free blocks.
const FREE_BLOCKS_MIN: u64 = 1 << 16;
/// A small file system needs only one free block in this many.
const BLOCKS_PER_FREE_BLOCK: u64 = 200;

/// The remedy for a copy on which no stream of changes fits.
const MENDS: &str = "'pulsar replicate verify --repair' compares it, and sends what differs";
/// The first advice after a loss at the source.
pub(super) const COPY_BACK: &str =
    "it may have the only intact version of some files, so first copy those back";
/// The way to go on if the target cannot keep its old files.
const DISCARDS: &str = "'pulsar replicate verify --repair --discard' overwrites them instead";
/// The way to go on without any deletion.
const KEEPS: &str = "'pulsar replicate verify --repair' moves them aside instead";

/// Why a run begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trigger {
    Timetable,
    Command,
    Force,
    /// It first compares the whole copy, by checksums. So it also adopts a directory that others
    /// have filled.
    Repair,
    /// A repair that may also continue the copy of another file system.
    Adopt,
    /// A repair that lets the target keep nothing, even after a loss at the source.
    Discard,
}

impl Trigger {
    pub(super) fn of_repair(discards: bool) -> Trigger {
        if discards {
            Trigger::Discard
        } else {
            Trigger::Repair
        }
    }

    fn repairs(self) -> bool {
        matches!(self, Trigger::Repair | Trigger::Adopt | Trigger::Discard)
    }
}

/// The options that shape the streams of a replication.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RunOptions {
    /// The directory of the source that the target stands for.
    pub(super) dir: Path,
    pub(super) exclude: Exclusions,
    /// Whether a run changes the copy while its data arrives, and so needs no space to stage.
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

/// The newest snapshot that both sites have. One that has come from the target counts too, as after
/// a fail-over, and after the way back.
pub(super) fn last_common<'a>(own: &'a Snapshots, target: &TargetReport) -> Option<&'a Snapshot> {
    own.whole().rev().find(|snapshot| {
        let has_come = matches!(snapshot.title.origin, Origin::Received { .. });
        let uuid = hex(&snapshot.title.uuid);
        let earlier = target.snapshots.iter().filter(|_| has_come);
        target
            .current
            .iter()
            .chain(earlier)
            .any(|id| id.uuid == uuid)
    })
}

fn plan(own: &Snapshots, target: &TargetReport, has_run: bool, force: bool) -> Outcome<Plan> {
    let is = |snapshot: &Snapshot, id: &SnapshotId| hex(&snapshot.title.uuid) == id.uuid;
    let gone = |id: &SnapshotId| {
        let why = if own.named(&id.name).is_some() {
            format!("differs at the source, as after an accepted loss; {COPY_BACK}")
        } else {
            "the source lacks".into()
        };
        Failure::new(format!(
            "the target builds on the snapshot {}, which {why}; {MENDS}",
            id.name
        ))
    };

    let find = |id: &SnapshotId| {
        own.whole()
            .find(|snapshot| is(snapshot, id))
            .cloned()
            .ok_or_else(|| gone(id))
    };
    if let Some(partial) = &target.partial {
        // With `force`, a target on Pulsar returns to the stream's base. So it gets rid of a stream
        // that can never end.
        let can_return = partial.from.as_ref().is_some_and(|from| {
            target
                .snapshots
                .iter()
                .any(|snapshot| snapshot.uuid == from.uuid)
        });
        if !(force && can_return) {
            return Ok(Plan::Resume(
                partial.from.as_ref().map(find).transpose()?,
                find(&partial.to)?,
                partial.position,
            ));
        }
    }

    if let Some(compared) = &target.compared {
        return find(compared).map(|compared| Plan::Advance(Some(compared)));
    }

    match (last_common(own, target), &target.current) {
        (None, Some(current)) => Err(gone(current)),
        (None, None) if has_run && !force => Err(Failure::new(
            "the target has lost its state; check that its disk is mounted, or fill it with \
             'pulsar replicate verify FS TARGET --repair'",
        )),
        (common, _) => Ok(Plan::Advance(common.cloned())),
    }
}

/// Whether a run gives up a partial stream. A first stream can hold the work of weeks, so it stays
/// unless it cannot end.
fn gives_up(own: &Snapshots, partial: &PartialStream, trigger: Trigger) -> bool {
    let has = |id: &SnapshotId| {
        own.whole()
            .any(|snapshot| hex(&snapshot.title.uuid) == id.uuid)
    };
    let is_cheap = partial.from.is_some() || partial.is_full;
    match trigger {
        _ if !partial.from.iter().chain([&partial.to]).all(has) => true,
        Trigger::Timetable | Trigger::Command => false,
        Trigger::Force => is_cheap,
        Trigger::Repair | Trigger::Adopt | Trigger::Discard => is_cheap || !partial.is_staged,
    }
}

// Window rc.4: its receiver sends an error without the cause, and with the remedy as a part of it.
fn lack_of_space_in(message: &str) -> Option<&str> {
    if !message.contains("No space left") && !message.contains("quota exceeded") {
        return None;
    }

    let end_of = |words: &str| Some(message.find(words)? + words.len());
    let end = end_of("The copy is unchanged").or_else(|| message.find("; --force"));
    Some(&message[..end.unwrap_or(message.len())])
}

/// Names the way out for a target that may be too full to keep its old files.
fn explain_lack_of_space(failure: Failure, keeping: Keeping, in_place: bool) -> Failure {
    // The target knows of no loss, so the remedies after its error would only fill it further.
    let error = match failure.cause {
        Some(Cause::TargetFull) => Some(failure.without_remedy()),
        _ => lack_of_space_in(&failure.message),
    };
    let Some(error) = error else {
        return failure;
    };

    let why = match keeping {
        Keeping::Differing => {
            "After the loss here, it needs space to keep the old version of each file that differs"
        }
        // A staged stream needs the same space whether the old files stay or go.
        Keeping::Remade if in_place => {
            "If files were damaged here, it needs space to keep their old versions"
        }
        Keeping::Remade => return failure,
        Keeping::Nothing => {
            return Failure::new(format!(
                "{error}. Free some space there, and repeat this command. If earlier runs have \
                 moved files to .pulsar-receive/aside, copy back what you need, and delete them \
                 with 'pulsar receive DIR --empty-aside' there"
            ));
        }
    };
    Failure::new(format!(
        "{error}. {why}; {COPY_BACK}. If you cannot free that space, {DISCARDS}"
    ))
}

struct RunProgress {
    run: Run,
    report: TargetReport,
    warnings: Vec<String>,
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
    pub(super) trigger: Trigger,
    pub(super) options: RunOptions,
    pub(super) meter: &'a Meter,
}

impl Opened {
    /// Whether a loss has taken the snapshot that a target has of a directory. A comparison then
    /// cannot tell the work of programs from the effects of that loss.
    pub(super) async fn has_lost_base(&self, target: &TargetReport, dir: &Path) -> bool {
        let all = self.snapshots();
        let current = target.current.as_ref();
        if let Some(base) = all.shown().find(|own| is_current(own, target)) {
            return self.has_lost(base, dir).await;
        }

        // A revert gives each snapshot a new identity.
        let has_other_identity = current.is_some_and(|id| all.named(&id.name).is_some());
        has_other_identity || self.node.config().last_revert(self.id) != Revert::default()
    }
}

/// Whether a run makes its target delete the files that it would move aside, because that cannot
/// tell them from the remains of a dropped stream. The run may be the one that drops it.
pub(super) fn deletes_remains(target: &TargetReport, trigger: Trigger) -> bool {
    let is_broken = target.partial.as_ref().is_some_and(|own| !own.is_staged);
    let is_torn = (target.is_torn || is_broken) && target.current.is_some();
    is_torn && trigger == Trigger::Force
}

fn is_current(snapshot: &Snapshot, target: &TargetReport) -> bool {
    let current = target.current.as_ref();
    current.is_some_and(|id| id.uuid == hex(&snapshot.title.uuid))
}

impl Runner<'_> {
    /// Whether damage or a repair may have hurt a file that a torn copy has. The comparison that
    /// mends such a copy skips the archive since its last run, which has the marks of repairs.
    async fn skips_damage(&self, report: &TargetReport) -> bool {
        let all = self.fs.snapshots();
        let name_of = |id: Option<&SnapshotId>| {
            let id = id?;
            let found = all.whole().find(|own| hex(&own.title.uuid) == id.uuid);
            found.map(|own| own.title.name.clone())
        };
        let sides = (
            name_of(report.current.as_ref()),
            name_of(report.compared.as_ref()),
        );
        if !report.is_torn || sides.0.is_none() || sides.1.is_none() {
            return false;
        }

        let scope = Scope {
            dir: self.options.dir.clone(),
            only: None,
        };
        match Box::pin(self.fs.diff(&sides, &scope, self.meter)).await {
            Ok(lines) => lines.iter().any(|line| line.change == Change::Unreadable),
            Err(why) => {
                tracing::warn!("{} keeps all files that differ: {why}", self.target);
                true
            }
        }
    }

    /// How the next stream of changes protects the files of the target.
    async fn precautions(&self, report: &TargetReport) -> Precautions {
        let dir = &self.options.dir;
        let follows_loss = report.compared.is_some()
            && (self.fs.has_lost_base(report, dir).await || self.skips_damage(report).await);
        let keeping = if self.trigger == Trigger::Discard {
            Keeping::Nothing
        } else if follows_loss {
            Keeping::Differing
        } else {
            Keeping::Remade
        };

        let config = self.fs.node.config();
        let has_lost_blocks = !config.lost_blocks.runs_of(&config, self.fs.id).is_empty();

        // Each run tries an unreadable file again as a whole. If the stream announced its size, a
        // target without that much space would refuse all other changes too.
        let retries_files = report.flaws.skipped > 0;
        Precautions {
            keeping,
            reads_first: retries_files || self.options.in_place && has_lost_blocks,
        }
    }

    /// Keeps only those snapshots of a report on which this replication can build.
    async fn accept(&self, mut report: TargetReport) -> Outcome<TargetReport> {
        self.fs.require_mounted(self.target, &report)?;
        Box::pin(self.fs.forget_misfits(&mut report, &self.options.dir))
            .await
            .map(|_| report)
    }

    /// Fails unless the target may take this run.
    pub(super) async fn ask_target(&self) -> Outcome<TargetReport> {
        let report = self.fetch_report().await?;
        self.check_report(&report)?;
        Ok(report)
    }

    /// Fails unless the target answers, and has its mount.
    pub(super) async fn fetch_report(&self) -> Outcome<TargetReport> {
        self.meter.set("asking the target", 0, 0);
        let report = self.meter.on_target(self.link.state()).await?;
        let report = self.accept(report).await?;
        Box::pin(self.fs.record_contact(self.target, &report)).await?;
        Ok(report)
    }

    /// Fails if the target has taken over, or has the copy of another file system.
    pub(super) fn check_report(&self, report: &TargetReport) -> Outcome<()> {
        // The advice for a promoted target would lead against the site in production.
        if self.fs.judge(report, |pair| Ok(pair.is_fed_by_target()))? {
            bail!(
                "it is the source of this replica now; end the old direction with 'pulsar \
                 replicate remove {} {}' here",
                self.fs.name,
                self.target
            );
        }
        self.fs.judge(report, |pair| pair.check_role())?;

        // Somebody may have mounted another disk there.
        if self.trigger != Trigger::Adopt && report.source.is_some() {
            self.fs.judge(report, |pair| pair.check_origin())?;
        }
        Ok(())
    }

    async fn begin(&self) -> Outcome<RunProgress> {
        let report = self.ask_target().await?;
        Ok(RunProgress {
            run: Run::default(),
            report,
            warnings: Vec::new(),
        })
    }

    fn plan(&self, report: &TargetReport) -> Outcome<Plan> {
        plan(
            &self.fs.snapshots(),
            report,
            self.replica.last.is_some(),
            self.trigger == Trigger::Force,
        )
    }

    async fn wants(&self, report: &TargetReport) -> Outcome<Wants> {
        if report.pending + report.flaws.skipped == 0 {
            return Ok(Wants {
                source: self.fs.uuid(),
                lacks: Lacks::new(),
            });
        }
        self.meter.on_target(self.link.lacks()).await
    }

    async fn take_snapshot(&self) -> Outcome<Snapshot> {
        if self.trigger == Trigger::Timetable {
            self.require_space().await?;
        }
        self.meter.set("taking a snapshot", 0, 0);
        self.fs
            .take_dated("replica", Origin::Replication(self.target.into()))
            .await
    }

    /// Deletes this replication's snapshots, except the needed one, the target's, and a number of
    /// the newest.
    async fn release(
        &self,
        report: &TargetReport,
        needed: Option<&Snapshot>,
        spared: usize,
    ) -> Outcome<()> {
        let all = self.fs.snapshots();
        let origin = Origin::Replication(self.target.into());
        let own = Vec::from_iter(
            all.shown()
                .rev()
                .filter(|snapshot| snapshot.title.origin == origin && Some(*snapshot) != needed),
        );
        let unneeded = own.into_iter().skip(spared);
        let unneeded = Vec::from_iter(unneeded.filter(|own| !is_current(own, report)));
        self.fs.delete(unneeded.into_iter()).await
    }

    /// A stream that mends these lacks.
    fn stream(
        &self,
        report: &TargetReport,
        from: Option<Snapshot>,
        to: Snapshot,
        lacks: Lacks,
    ) -> Stream {
        let purpose = if self.options.in_place {
            Purpose::InPlace
        } else {
            Purpose::Stage
        };
        let header = Header {
            purpose,
            exclude: [report.exclude.clone(), self.options.exclude.clone()],
            ..Header::default()
        };
        let request = Request {
            header,
            lacks,
            ..Request::default()
        };
        Stream {
            from,
            to,
            scope: Scope {
                dir: self.options.dir.clone(),
                only: None,
            },
            request,
        }
    }

    async fn send(&self, course: &mut RunProgress, stream: &Stream) -> Outcome<()> {
        let began = Instant::now();
        let every_s = self.replica.every.to_string();
        let mut options = vec!["--json", "--every-s", &every_s];
        if self.trigger == Trigger::Force {
            options.push("--force");
        }
        if let Some(place) = &course.report.place {
            match place.kind() {
                TargetPlace::Plain => {}
                TargetPlace::Inner => options.extend(["--expect", "inner"]),
                TargetPlace::Root => options.extend(["--expect", "root"]),
            }
        }

        let receiver = self.link.receiver(&options);
        let feed = |input| async move {
            let paced = Paced::new(input, self.rate);
            let sent = self
                .fs
                .send(stream, paced, STALL_TIME_MAX, self.meter)
                .await;
            self.meter.wait_for_target(true);
            sent
        };

        let (sent, printed) = Box::pin(converse(receiver, END_TIME_MAX, feed)).await?;
        self.meter.wait_for_target(false);
        course.run.bytes += sent.bytes;
        course.run.seconds += began.elapsed().as_secs();
        if !printed.warnings.is_empty() {
            course.warnings.push(printed.warnings);
        }
        course.report = self.accept(read_report(&printed.output)?).await?;
        Ok(())
    }

    /// Sends changes, and records them as a further part of a run.
    async fn deliver(&self, course: &mut RunProgress, mut stream: Stream) -> Outcome<()> {
        let precautions = self.precautions(&course.report).await;
        stream.request.precautions = precautions;
        let deletes = course.report.is_torn && deletes_remains(&course.report, self.trigger);
        if precautions.keeping == Keeping::Differing && deletes {
            bail!("--force would delete its files, but after the loss here {COPY_BACK}. {KEEPS}");
        }

        let sent = self.send(course, &stream).await;
        let in_place = self.options.in_place;
        sent.map_err(|failure| explain_lack_of_space(failure, precautions.keeping, in_place))?;

        // The status must not call the copy whole while it waits for a further stream.
        self.fs
            .record_flaws(self.target, &course.report.flaws)
            .await?;
        course.run.as_of = stream.to.title.taken;

        let target = self.target.into();
        let run = course.run;
        let ran = if course.report.has_gaps {
            SnapshotCommand::RanWithGaps(target, run)
        } else {
            SnapshotCommand::Ran(target, Ok(run))
        };
        self.fs.change(ran).await?;
        self.release(&course.report, Some(&stream.to), 0).await?;
        self.fs
            .node
            .snapshots
            .note_common(self.fs.id, stream.from.as_ref(), &stream.to)
            .await
    }

    /// Lets the target compare itself with a snapshot. If it has that one, its own exclusions
    /// count.
    async fn compare(
        &self,
        course: &mut RunProgress,
        (with, is_common): (&Snapshot, bool),
        how: Comparison,
        lacks: Lacks,
    ) -> Outcome<()> {
        let mut stream = self.stream(&course.report, None, with.clone(), lacks);
        let header = &mut stream.request.header;
        header.purpose = Purpose::Compare(how);
        if is_common {
            header.exclude[1] = course.report.exclude.clone();
        }
        self.send(course, &stream).await
    }

    /// A file system that has filled without a snapshot has kept few blocks for removals, so nobody
    /// could empty it under a first one. One with a snapshot must run, because only that frees its
    /// removed files.
    async fn require_space(&self) -> Outcome<()> {
        let usage = self
            .fs
            .fs
            .disk()
            .usage()
            .await
            .context(|| "the free space is unknown".into())?;
        let snapshots = self.fs.fs.disk().snapshots();
        if !usage.is_partial
            && snapshots.shown().next().is_none()
            && usage.available() < FREE_BLOCKS_MIN.min(usage.blocks / BLOCKS_PER_FREE_BLOCK)
        {
            bail!("the source is full; remove some files");
        }

        Ok(())
    }

    /// Compares the whole copy with its snapshot by checksums, or with the present if it has none.
    /// It changes no file.
    pub(super) async fn verify(&self) -> Outcome<Flaws> {
        let mut course = self.begin().await?;
        if course
            .report
            .partial
            .take()
            .is_some_and(|partial| !partial.is_staged)
        {
            bail!("it has a part of a stream; let 'pulsar replicate run' end that first");
        }

        let mut common = self.common(&course.report).ok().flatten();
        if let Some(base) = &common
            && self.fs.has_lost(base, &self.options.dir).await
        {
            common = None;
        }
        let how = Comparison {
            is_thorough: true,
            mends: false,
        };
        let is_common = common.is_some();
        let dirs = [self.options.dir.clone()];
        let side = self.fs.side(common, &dirs, self.meter).await?;
        self.compare(&mut course, (&side.snapshot, is_common), how, Lacks::new())
            .await
            .map(|()| course.report.flaws)
    }

    /// The snapshot from which the next stream starts.
    fn common(&self, report: &TargetReport) -> Outcome<Option<Snapshot>> {
        match self.plan(report)? {
            Plan::Advance(common) => Ok(common),
            Plan::Resume(..) => bail!(
                "the target has kept a part of a stream; 'pulsar receive --drop' there drops it"
            ),
        }
    }

    /// Ends the stream that the target has in part, one way or the other.
    async fn end_partial(&self, course: &mut RunProgress) -> Outcome<()> {
        let Some(partial) = course.report.partial.clone() else {
            return Ok(());
        };

        // Only an earlier release can continue a stream of version 1.
        let is_old = partial.version != Some(2);
        if is_old || gives_up(&self.fs.snapshots(), &partial, self.trigger) {
            let report = self.meter.on_target(self.link.drop_partial()).await?;
            course.report = self.accept(report).await?;
            return Ok(());
        }

        if let Plan::Resume(from, to, position) = self.plan(&course.report)? {
            let lacks = self.wants(&course.report).await?.lacks;
            let mut stream = self.stream(&course.report, from, to, lacks);
            stream.request.skipped = position;
            self.deliver(course, stream).await?;
        }

        Ok(())
    }

    /// Finds the snapshot from which the next stream starts, and what the target lacks of it.
    async fn survey(
        &self,
        course: &mut RunProgress,
        repairs: bool,
    ) -> Outcome<(Option<Snapshot>, Lacks)> {
        let report = &course.report;
        let wants = self.wants(&course.report).await?;
        let common = match self.common(report) {
            _ if report.is_torn && report.compared.is_none() => None,
            Ok(None) if repairs => None,
            // A comparison with the present needs no base, and the target keeps all that differs.
            Ok(Some(base)) if self.fs.has_lost(&base, &self.options.dir).await => None,
            // An administrator has ordered the repair that the target still waits for.
            Err(_) if repairs || report.compared.is_some() => None,
            common => Some(common?),
        };

        // A stream of version 1 has not told which files it has skipped.
        let is_unknown =
            report.has_gaps && report.flaws.skipped == 0 || wants.source != self.fs.uuid();
        let is_thorough = repairs || is_unknown || common.is_none();
        let needs_comparison = is_thorough || wants.lacks.values().any(|lack| lack.is_doubted);
        let (with, is_common) = match common {
            Some(Some(common)) if needs_comparison => (common, true),
            Some(common) => return Ok((common, wants.lacks)),
            None => {
                self.release(report, None, 1).await?;
                (self.take_snapshot().await?, false)
            }
        };

        self.compare(
            course,
            (&with, is_common),
            Comparison {
                is_thorough,
                mends: true,
            },
            wants.lacks,
        )
        .await?;
        Ok((Some(with), self.wants(&course.report).await?.lacks))
    }

    /// Brings the target up to date, and sends what it finds missing.
    pub(super) async fn run(&self) -> Outcome<(Run, Receipt)> {
        let mut course = self.begin().await?;
        Box::pin(self.end_partial(&mut course)).await?;
        for round in 0..ROUNDS_MAX {
            let (common, lacks) =
                Box::pin(self.survey(&mut course, self.trigger.repairs() && round == 0)).await?;
            // The stream of the last failed run may still be on its way.
            self.release(&course.report, common.as_ref(), 1).await?;
            let stream = self.stream(&course.report, common, self.take_snapshot().await?, lacks);
            Box::pin(self.deliver(&mut course, stream)).await?;
            if course.report.pending == 0 {
                break;
            }
        }

        let RunProgress {
            run,
            report: TargetReport {
                has_gaps, flaws, ..
            },
            mut warnings,
        } = course;
        warnings.extend(
            flaws
                .first_skipped
                .first()
                .map(|first| format!("the first skipped file is {first}")),
        );
        Ok((
            run,
            Receipt {
                has_gaps,
                flaws,
                warnings: warnings.join("; "),
            },
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::config::Title;

    fn id(number: u8) -> SnapshotId {
        SnapshotId {
            name: number.to_string(),
            uuid: hex(&[number; 16]),
        }
    }

    #[test]
    fn runs_build_on_the_common_snapshot() {
        let mut own = Snapshots::default();
        let came_back = Origin::Received {
            dir: "/".into(),
            is_replica: false,
        };
        for (number, origin) in
            (0..).zip([Origin::Replication("t".into()), came_back, Origin::Manual])
        {
            own.add(
                0,
                Title {
                    name: number.to_string(),
                    uuid: [number; 16],
                    taken: 0,
                    origin,
                },
            );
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
        assert_eq!(
            next(has(Some(0), &[]), false),
            Some(Plan::Advance(Some(at(0))))
        );
        assert_eq!(
            next(has(Some(0), &[0, 1, 2]), false),
            Some(Plan::Advance(Some(at(1))))
        );
        assert_eq!(
            next(partial(2), false),
            Some(Plan::Resume(Some(at(0)), at(2), 7))
        );
        assert_eq!(next(partial(2), true), Some(Plan::Advance(Some(at(0)))));
        assert_eq!(
            [false, true].map(|force| next(partial(9), force)),
            [None, Some(Plan::Advance(Some(at(0))))]
        );
        assert_eq!(
            [false, true].map(|force| next(has(None, &[]), force)),
            [None, Some(Plan::Advance(None))]
        );
        assert_eq!(next(has(Some(9), &[]), true), None);
        assert_eq!(
            next(
                TargetReport {
                    compared: Some(id(2)),
                    ..has(Some(9), &[])
                },
                false
            ),
            Some(Plan::Advance(Some(at(2))))
        );
    }

    #[test]
    fn only_a_hopeless_first_stream_is_dropped() {
        let mut own = Snapshots::default();
        own.add(
            0,
            Title {
                uuid: [0; 16],
                ..Title::default()
            },
        );

        let drops = |from: Option<u8>, to, is_full| {
            let partial = PartialStream {
                from: from.map(id),
                to: id(to),
                position: 7,
                version: Some(2),
                is_staged: true,
                is_full,
            };
            [Trigger::Timetable, Trigger::Force].map(|trigger| gives_up(&own, &partial, trigger))
        };
        assert_eq!(
            [drops(None, 0, false), drops(None, 0, true)],
            [[false, false], [false, true]]
        );
        assert_eq!(
            [drops(Some(0), 0, false), drops(Some(0), 9, false)],
            [[false, true], [true, true]]
        );
    }
}
