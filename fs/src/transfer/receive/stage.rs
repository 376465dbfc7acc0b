//! Stages a stream, and changes the copy after its end.
//!
//! New files wait in the directory `run`, and two logs there hold the changes of names and of old
//! files. The last step reads only these, in phases. The state names the phase, and all of one
//! phase is durable before the next begins.
//!
//! Invariants:
//! - Before the last step, the copy is untouched. Removing the log of names drops the run, and
//!   needs no space.
//! - The last step begins only with a reserve for all that it writes.
//! - In place, the last step for the names comes before the data, and the data goes straight into
//!   the copy.

use super::cursor::{Cursor, misfit};
use super::effect::{At, Effects, Tally, free_name};
use super::facts::free_bytes;
use super::successors::UnreadableSuccessors;
use super::tree::{self, insist, make_directory};
use super::{ASIDE, Omissions, RUN, ReceiveError, Result, STAGING, Target, cannot};
use crate::planted::{self, Bug};
use crate::store::directory::check_name;
use crate::transfer::record::{self, Beginning, Checksum, Decoder, Record, StreamError, Subject};
use crate::transfer::step::{self, Fate, Header, Lack, Purpose, StreamStep, Was, Way};
use rustix::fs::{self, FallocateFlags, Mode, OFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::fd::OwnedFd;
use tokio::time::Instant;

/// The files of the two logs.
pub(super) const LOGS: [&str; 2] = ["names", "contents"];
/// The index of the log of the names. A stream of version 1 lies there too.
pub(super) const NAMES: usize = 0;
/// The index of the log of the contents.
const CONTENTS: usize = 1;
const WAITING: &str = "waiting";
/// The tree of a whole stream.
const TREE: &str = "tree";
const RESERVE: &str = "reserve";
/// The space for a name in a directory, and for a block.
const NAME_BYTES: u64 = 512;
const BLOCK_BYTES: u64 = 4096;
/// The last step takes its reserve in slices of at least this size.
const SLICE_BYTES: u64 = 4 << 20;
const BUFFER_BYTES: usize = 256 << 10;

/// How far a run has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Phase {
    /// The stream arrives.
    Staging,
    /// Inodes leave the names that they lose, and wait for others.
    Taking,
    /// The other old names go.
    Removing,
    /// The new names come.
    Placing,
    /// Inodes get their bytes and attributes.
    Filling,
    /// The copy equals the snapshot.
    Done,
}

/// A stream that a target has in part, or whose last step has not ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Run {
    pub(super) header: Header,
    pub(super) version: u32,
    /// The number of its durable steps.
    pub(super) position: u64,
    pub(super) phase: Phase,
    /// The sizes of the logs, and the offset in one of them up to which this phase is durable.
    logs: [u64; 2],
    applied: u64,
    /// The space that the last step needs.
    needs: u64,
    pub(super) is_full: bool,
    pub(super) tally: Tally,
}

impl Run {
    /// Whether the rest of it needs no stream.
    pub(super) fn has_arrived(&self) -> bool {
        self.phase == Phase::Done
            || self.phase > Phase::Staging && self.header.purpose == Purpose::Stage
    }

    fn is_whole(&self) -> bool {
        self.header.subject.from.is_none()
    }

    /// The name of its directory below `aside`.
    fn label(&self) -> String {
        let name = &self.header.subject.to.name;
        if check_name(name.as_bytes()).is_ok() && !name.starts_with('.') {
            name.clone()
        } else {
            "unnamed".into()
        }
    }
}

/// A log that grows.
struct Log {
    file: BufWriter<File>,
    len: u64,
    way: Way,
}

impl Log {
    /// Opens a log, and forgets what lies beyond its durable size.
    fn open(dir: &OwnedFd, name: &str, len: u64) -> io::Result<Log> {
        let flags =
            OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = File::from(fs::openat(dir, name, flags, Mode::RUSR | Mode::WUSR)?);
        file.set_len(len).map(|()| Log {
            file: BufWriter::with_capacity(BUFFER_BYTES, file),
            len,
            way: Way::default(),
        })
    }

    fn append(&mut self, record: &impl Serialize) -> Result<()> {
        let encoded = postcard::to_vec(record).expect("postcard encodes each step and record");
        let mut frame = Vec::new();
        record::frame(&mut frame, &Checksum::default(), &encoded);
        self.len += frame.len() as u64;
        self.file
            .write_all(&frame)
            .map_err(cannot("stage the stream"))
    }

    fn add(&mut self, step: &StreamStep) -> Result<()> {
        for way_step in &self.way.tell() {
            self.append(way_step)?;
        }
        self.append(step)
    }

    fn flush(&mut self) -> Result<u64> {
        self.file
            .flush()
            .map(|()| self.len)
            .map_err(cannot("stage the stream"))
    }
}

fn read_log(dir: &OwnedFd, name: &str) -> Result<Decoder<BufReader<File>>> {
    let file = fs::openat(
        dir,
        name,
        OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    );
    Ok(Decoder::of_log(BufReader::with_capacity(
        BUFFER_BYTES,
        file.map_err(cannot("read the staged stream"))?.into(),
    )))
}

fn damaged(error: StreamError) -> ReceiveError {
    ReceiveError::Target("read the staged stream".into(), io::Error::other(error))
}

/// Finds the names of the inodes that the source could not read.
fn unreadable_successors(dir: &OwnedFd, run: &Run) -> Result<UnreadableSuccessors> {
    let mut found = UnreadableSuccessors::default();
    if run.tally.unreadable.is_empty() || planted::is(Bug::UnreadableSuccessorReplaces) {
        return Ok(found);
    }

    let mut log = read_log(dir, LOGS[NAMES])?;
    let mut way = Vec::new();
    while log.bytes < run.logs[NAMES] {
        match log.step().map_err(damaged)? {
            StreamStep::Up(depth) => way.truncate(depth as usize),
            StreamStep::Down(dir) => way.push(dir),
            StreamStep::Make(entry, ..)
            | StreamStep::Put(entry, _)
            | StreamStep::Unreadable(entry, _)
                if run.tally.unreadable.contains(&entry.number) =>
            {
                found.add(&way, &entry);
            }
            _ => {}
        }
    }
    Ok(found)
}

fn open_reserve(dir: &OwnedFd, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    fs::openat(
        dir,
        RESERVE,
        OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC | flags,
        Mode::RUSR | Mode::WUSR,
    )
}

/// Gives a part of the reserve to the last step. Returns false if nothing is left.
fn release(dir: &OwnedFd) -> bool {
    let shrink = |file: OwnedFd| {
        let size = fs::fstat(&file)?.st_size as u64;
        fs::ftruncate(&file, size.saturating_sub(SLICE_BYTES.max(size / 8)))?;
        fs::fsync(&file).map(|()| size > 0)
    };
    open_reserve(dir, OFlags::empty())
        .and_then(shrink)
        .unwrap_or(false)
}

/// The directory `run`, and what applies steps.
struct Work<'a> {
    dir: OwnedFd,
    effects: Effects<'a>,
}

fn attribute_bytes(facts: &record::Facts) -> u64 {
    let bytes = facts
        .xattrs
        .iter()
        .map(|(name, value)| (name.len() + value.len()) as u64)
        .sum::<u64>();
    bytes.next_multiple_of(BLOCK_BYTES)
}

/// Stages one step of a stream of changes. Returns the space that it needs later, if it goes into a
/// log.
fn stage_change(
    effects: &mut Effects<'_>,
    [names, contents]: &mut [Log; 2],
    step: &StreamStep,
) -> Result<Option<u64>> {
    let Some(entry) = step.entry() else {
        return Ok(None);
    };
    match step {
        StreamStep::Old(_, was, wanted) => {
            let fate =
                effects.despite_damage(|effects| effects.judge(entry, was.as_ref(), *wanted))?;
            let was = was.as_ref().filter(|_| fate == *wanted).map(|was| Was {
                rights: None,
                ..*was
            });
            names.add(&StreamStep::Old(entry.clone(), was, fate))?;
            Ok(match fate {
                Fate::Stays => None,
                Fate::Goes | Fate::Ends => Some(0),
                Fate::Shares | Fate::Waits | Fate::Aside => Some(NAME_BYTES),
            })
        }
        StreamStep::Make(_, new, size, _) => {
            effects.make(entry, new, *size, At::Waiting)?;
            names.add(step).map(|()| Some(NAME_BYTES))
        }
        StreamStep::Put(..) => names.add(step).map(|()| Some(NAME_BYTES)),
        StreamStep::Unreadable(..) => {
            if !entry.name.is_empty() {
                names.add(step)?;
            }
            effects.fill(step, At::Waiting).map(|()| None)
        }
        StreamStep::Write(..) | StreamStep::Punch(..) | StreamStep::Facts(..)
            if effects.tally.lacks_whole(entry.number) =>
        {
            Ok(None)
        }
        StreamStep::Write(..) | StreamStep::Punch(..) if effects.is_waiting(entry.number) => {
            effects.fill(step, At::Waiting).map(|()| None)
        }
        StreamStep::Write(_, _, bytes) => contents
            .add(step)
            .map(|()| Some(bytes.len() as u64 + BLOCK_BYTES)),
        StreamStep::Punch(..) => contents.add(step).map(|()| Some(BLOCK_BYTES)),
        StreamStep::Facts(_, facts) => contents.add(step).map(|()| Some(attribute_bytes(facts))),
        _ => Err(misfit("a comparison among its changes")),
    }
}

/// Stages one step of a whole stream, which builds its tree in the directory `run`.
fn stage_whole(
    effects: &mut Effects<'_>,
    [_, contents]: &mut [Log; 2],
    step: &StreamStep,
) -> Result<Option<u64>> {
    match step {
        StreamStep::Make(entry, new, size, is_last) => {
            effects.make(entry, new, *size, At::Name)?;
            if !is_last {
                effects.share(entry)?;
            }
        }
        StreamStep::Put(entry, _) => effects.put(entry, None, false)?,
        // A mode or a flag could forbid the move to the top, or a further name.
        StreamStep::Facts(_, facts)
            if effects.cursor.way.dirs.is_empty() || facts.flags.of_linux() != 0 =>
        {
            effects.file = None;
            return contents
                .add(step)
                .map(|()| Some(NAME_BYTES + attribute_bytes(facts)));
        }
        StreamStep::Write(..)
        | StreamStep::Punch(..)
        | StreamStep::Facts(..)
        | StreamStep::Unreadable(..) => effects.fill(step, At::Name)?,
        _ => return Err(misfit("an old name in a whole stream")),
    }
    Ok(None)
}

/// Takes one step of a stream. Returns the space that the last step of the run will need for it.
fn stage_step(
    run: &Run,
    effects: &mut Effects<'_>,
    logs: &mut [Log; 2],
    step: &StreamStep,
) -> Result<Option<u64>> {
    if run.phase == Phase::Staging {
        return if run.is_whole() {
            stage_whole(effects, logs, step)
        } else {
            stage_change(effects, logs, step)
        };
    }

    // The names are in place already, so the contents go straight into the copy.
    match step {
        StreamStep::Write(..)
        | StreamStep::Punch(..)
        | StreamStep::Facts(..)
        | StreamStep::Unreadable(..) => {
            effects.despite_damage(|effects| effects.fill(step, At::Name))?;
            Ok(None)
        }
        _ => Err(misfit("a name after its contents")),
    }
}

/// Applies one step of a log, if it belongs to the phase.
fn apply(effects: &mut Effects<'_>, phase: Phase, step: &StreamStep) -> Result<()> {
    match (phase, step) {
        (Phase::Taking, StreamStep::Old(entry, _, fate @ (Fate::Shares | Fate::Waits))) => {
            effects.depart(entry, *fate)
        }
        (
            Phase::Removing,
            StreamStep::Old(entry, _, fate @ (Fate::Goes | Fate::Ends | Fate::Aside)),
        ) => effects.depart(entry, *fate),
        (Phase::Placing, StreamStep::Make(entry, new, size, is_last)) => {
            effects.put(entry, Some((new, *size)), *is_last)
        }
        (Phase::Placing, StreamStep::Put(entry, is_last)) => effects.put(entry, None, *is_last),
        (Phase::Filling, _) => effects.fill(step, At::Name),
        _ => Ok(()),
    }
}

impl Target<'_> {
    fn work<'a>(&self, own: &'a OwnedFd, run: &Run) -> Result<Work<'a>> {
        let open = || {
            let dir = make_directory(own, RUN)?;
            let is_apart = run.is_whole() && run.phase == Phase::Staging;
            let root = if is_apart {
                make_directory(&dir, TREE)?
            } else {
                rustix::io::dup(&self.root)?
            };
            let mut cursor = Cursor::new(&root, &make_directory(&dir, WAITING)?)?;
            cursor.follows_moves = matches!(run.phase, Phase::Taking | Phase::Removing);
            rustix::io::Result::Ok((dir, cursor))
        };

        let (dir, cursor) = open().map_err(cannot("write in it"))?;
        let label = run.label();
        let is_foreign = self.state.is_foreign;
        // The source may have any of these files in a place that it cannot read.
        let may_be_last = is_foreign || !self.state.tally.unreadable.is_empty();
        let discards_remains = self.state.is_torn && self.may_skip && !may_be_last;
        let is_copy = run.phase > Phase::Staging;

        Ok(Work {
            dir,
            effects: Effects {
                cursor,
                tally: run.tally.clone(),
                own,
                label,
                discards_remains,
                is_foreign,
                is_copy,
                file: None,
                successors: UnreadableSuccessors::default(),
                meets_damage: false,
            },
        })
    }

    /// Moves the inodes aside that have left their old names, and lack their new ones. They would
    /// go with their run, although one of them can be a whole tree that the source has lost.
    pub(super) fn keep_waiting_inodes(&mut self) -> Result<()> {
        let Some(run) = &self.state.run else {
            return Ok(());
        };
        let is_amid_names = (Phase::Taking..=Phase::Placing).contains(&run.phase);
        let has_snapshots = self.step_bytes > 0;
        if !is_amid_names || run.is_whole() || has_snapshots {
            return Ok(());
        }

        let keep = || {
            let dir = fs::openat(&self.own, RUN, tree::DIRECTORY, Mode::empty())?;
            let waiting = fs::openat(&dir, WAITING, tree::DIRECTORY, Mode::empty())?;
            if tree::names_in(&waiting)?.is_empty() {
                return Ok(0);
            }
            self.use_spare();
            let aside = make_directory(&self.own, ASIDE)?;
            let place = make_directory(&aside, &run.label())?;
            let name = free_name(&place, WAITING.as_bytes());
            fs::renameat(&dir, WAITING, &place, name).map(|()| 1)
        };
        match keep() {
            Err(Errno::NOENT) => {}
            kept => {
                let count = kept.map_err(cannot("move the files of its last step aside"))?;
                self.state.tally.moved_aside += count;
            }
        }
        Ok(())
    }

    fn own(&self) -> Result<OwnedFd> {
        rustix::io::dup(&self.own).map_err(cannot("open it"))
    }

    /// Makes all changes durable, and then a run's progress. The last step may take its reserve for
    /// that.
    fn store_run(&mut self, run: &Run) -> Result<Instant> {
        self.state.run = Some(run.clone());
        loop {
            match self.save() {
                Err(error)
                    if error.errno() == Some(Errno::NOSPC)
                        && self.run_directory().is_ok_and(|dir| release(&dir)) => {}
                saved => return saved.map(|()| Instant::now()),
            }
        }
    }

    pub(super) fn run_directory(&self) -> Result<OwnedFd> {
        fs::openat(&self.own, RUN, tree::DIRECTORY, Mode::empty())
            .map_err(cannot("open its staging directory"))
    }

    fn new_run(&self, header: &Header, version: u32, phase: Phase) -> Run {
        let mut tally = self.state.tally.clone();
        if header.subject.from.is_none() {
            tally = Tally {
                moved_aside: tally.moved_aside,
                ..Tally::default()
            };
        } else if version > 1
            && header.answers == step::sum_of(&tally.lacks)
            && header.source == self.state.numbered_by
        {
            // Only a comparison ends a doubt.
            tally.unreadable.clear();
            tally.lacks.retain(|_, lack| lack.is_doubted);
            for lack in tally.lacks.values_mut() {
                *lack = Lack {
                    is_doubted: true,
                    note: lack.note.take(),
                    ..Lack::default()
                }
            }
        } else if version > 1 && header.source != self.state.numbered_by && !tally.lacks.is_empty()
        {
            tally.lacks = [(
                step::TOP,
                Lack {
                    is_doubted: true,
                    ..Lack::default()
                },
            )]
            .into();
            tally.unreadable.clear();
        }

        Run {
            header: header.clone(),
            version,
            position: 0,
            phase,
            logs: [0; 2],
            applied: 0,
            needs: 0,
            is_full: false,
            tally,
        }
    }

    /// Records that a stream of version 1 has ended in place.
    pub(super) fn end_in_place(&mut self, header: &Header) -> Result<()> {
        self.state.running = None;
        self.store_run(&self.new_run(header, 1, Phase::Done))
            .map(drop)
    }

    fn no_space(&mut self, header: &Header, needed: u64) -> ReceiveError {
        let dropped = self.drop_run();
        let free = free_bytes(&self.own).ok().flatten().unwrap_or(0);
        let fits = self.step_bytes == 0 || header.bytes[0].saturating_add(header.bytes[1]) < free;
        let needed = needed.max(free + BLOCK_BYTES);
        let may_fit_in_place = fits && header.purpose == Purpose::Stage;
        dropped.err().unwrap_or(ReceiveError::NoSpace {
            needed,
            free,
            may_fit_in_place,
        })
    }

    /// Reads a stream to its end, or continues one. The caller has checked that it fits the target.
    pub(super) fn stage(
        &mut self,
        stream: &mut Decoder<impl Read>,
        beginning: &Beginning,
    ) -> Result<()> {
        let Beginning {
            header,
            version,
            skipped,
        } = beginning;
        let mut run = self
            .state
            .run
            .clone()
            .unwrap_or_else(|| self.new_run(header, *version, Phase::Staging));
        let is_staged = run.header.purpose == Purpose::Stage && !run.is_whole();

        // Staged data for old files needs space twice: in the log, and in the files.
        let needed = header.bytes[0]
            .saturating_add(header.bytes[1].saturating_mul(1 + u64::from(is_staged)));

        // Under a snapshot, a stream in place frees nothing.
        let needs_all = is_staged || self.step_bytes > 0 && !run.is_whole();
        if self.state.run.is_none() {
            self.clear(RUN)?;
            self.use_spare();
            if needs_all
                && free_bytes(&self.own)
                    .map_err(cannot("open it"))?
                    .is_some_and(|free| free < needed)
            {
                return Err(self.no_space(header, needed));
            }
        }

        run.is_full = false;
        let staged = match version {
            1 => self.spool(stream, &mut run, *skipped),
            _ => self.stage_steps(stream, &mut run, *skipped),
        };
        let Err(error) = staged else { return Ok(()) };
        if matches!(
            error.errno(),
            Some(Errno::NOSPC | Errno::DQUOT | Errno::FBIG)
        ) {
            if is_staged {
                return Err(
                    self.no_space(header, needed.max(stream.bytes.saturating_add(run.needs)))
                );
            }
            if let Some(run) = &mut self.state.run {
                run.is_full = true;
            }
            let _ = self.save();
        }

        Err(error)
    }

    /// Stores a stream of version 1 as it is.
    fn spool(
        &mut self,
        stream: &mut Decoder<impl Read>,
        run: &mut Run,
        skipped: u64,
    ) -> Result<()> {
        let dir = make_directory(&self.own, RUN).map_err(cannot("write in it"))?;
        let mut log =
            Log::open(&dir, LOGS[NAMES], run.logs[NAMES]).map_err(cannot("stage the stream"))?;
        let mut saved = self.store_run(run)?;
        for number in skipped.. {
            let record = stream.record();
            if number == run.position
                && let Ok(record) = &record
                && *record != Record::End
            {
                log.append(record)?;
                run.position += 1;
                run.needs += self.step_bytes;
                run.needs += match record {
                    Record::Write(_, _, bytes) => bytes.len() as u64 + BLOCK_BYTES,
                    Record::Make(..) | Record::Punch(..) => BLOCK_BYTES,
                    Record::Facts(_, facts) => attribute_bytes(facts),
                    Record::Remove(_) | Record::Barrier => 0,
                    _ => NAME_BYTES,
                };
            }

            let is_last = matches!(record, Ok(Record::End) | Err(_));
            if is_last || saved.elapsed() >= self.save_every {
                run.logs[NAMES] = log.flush()?;
                saved = self.store_run(run)?;
            }

            if is_last {
                record?;
                break;
            }
        }

        log.append(&Record::End)
            .and_then(|()| log.flush())
            .map(drop)
    }

    /// Takes the steps of a stream until it ends or breaks, and saves the position from time to
    /// time.
    fn stage_steps(
        &mut self,
        stream: &mut Decoder<impl Read>,
        run: &mut Run,
        skipped: u64,
    ) -> Result<()> {
        if run.phase > Phase::Staging {
            self.change_names(run)?;
        }

        let own = self.own()?;
        let Work { dir, mut effects } = self.work(&own, run)?;
        let open =
            |at: usize| Log::open(&dir, LOGS[at], run.logs[at]).map_err(cannot("stage the stream"));
        let mut logs = [open(NAMES)?, open(CONTENTS)?];
        let mut number = skipped;

        // A stream that stays after it has filled the target must leave the space in which a later
        // one drops it.
        let mut has_spare = run.header.purpose == Purpose::Stage && !run.is_whole();
        let mut saved = self.store_run(run)?;
        loop {
            let step = stream.step();
            let is_last = matches!(step, Ok(StreamStep::End) | Err(_));
            let mut is_named = false;
            match &step {
                Ok(StreamStep::End) | Err(_) => {}
                Ok(step) if effects.cursor.follow(step)? => {
                    for log in &mut logs {
                        match step {
                            StreamStep::Down(dir) => log.way.dirs.push(dir.clone()),
                            _ => log.way.truncate(effects.cursor.way.dirs.len()),
                        }
                    }
                }
                Ok(_) if number < run.position => number += 1,
                Ok(step) => {
                    if !has_spare && matches!(step, StreamStep::Write(..)) {
                        if !self.keep_spare() {
                            return Err(cannot("keep space for its state")(Errno::NOSPC));
                        }
                        has_spare = true;
                    }

                    let needs = stage_step(run, &mut effects, &mut logs, step)?;
                    run.needs += needs.map_or(0, |bytes| bytes + self.step_bytes);
                    number += 1;
                    run.position += 1;
                    is_named = *step == StreamStep::Named && run.header.purpose == Purpose::InPlace;
                }
            }

            if is_last || is_named || saved.elapsed() >= self.save_every {
                // A write that a file still holds back must precede the position.
                effects.file = None;
                run.logs = [logs[NAMES].flush()?, logs[CONTENTS].flush()?];
                run.tally = effects.tally.clone();
                if is_named || matches!(step, Ok(StreamStep::End)) && run.phase == Phase::Staging {
                    self.judge_again(run)?;
                }
                if is_named {
                    run.phase = Phase::Taking;
                }
                saved = self.store_run(run)?;
            }

            if is_named {
                self.change_names(run)?;
                let way = std::mem::take(&mut effects.cursor.way);
                effects = self.work(&own, run)?.effects;
                effects.cursor.way = way;
            }

            if is_last {
                return match (step?, run.header.purpose, run.phase) {
                    (_, Purpose::InPlace, Phase::Staging) => Err(misfit("no end of its names")),
                    _ => Ok(()),
                };
            }
        }
    }

    /// Checks the old names once more. A stream can take days, and programs may have failed over to
    /// the copy during a break.
    fn judge_again(&self, run: &mut Run) -> Result<()> {
        let own = self.own()?;
        let Work { dir, mut effects } = self.work(&own, run)?;
        let mut log = read_log(&dir, LOGS[NAMES])?;
        while log.bytes < run.logs[NAMES] {
            let step = log.step().map_err(damaged)?;
            let is_of_way = effects.cursor.follow(&step)?;
            if !is_of_way && let StreamStep::Old(entry, Some(was), fate) = &step {
                effects.despite_damage(|effects| effects.judge_again(entry, was, *fate))?;
            }
        }

        run.tally = effects.tally;
        Ok(())
    }

    /// Runs one phase of the last step, from its stored offset.
    fn run_phase(&mut self, run: &mut Run, next: Phase) -> Result<()> {
        let own = self.own()?;
        let Work { dir, mut effects } = self.work(&own, run)?;
        let phase = run.phase;
        if phase == Phase::Removing {
            effects.successors = unreadable_successors(&dir, run)?;
        }

        let at = if phase == Phase::Filling {
            CONTENTS
        } else {
            NAMES
        };
        let mut log = read_log(&dir, LOGS[at])?;
        let mut saved = Instant::now();
        let with_reserve =
            |effects: &mut Effects<'_>, step: &dyn Fn(&mut Effects<'_>) -> Result<()>| loop {
                match effects.despite_damage(|effects| step(effects)) {
                    Err(error) if error.errno() == Some(Errno::NOSPC) && release(&dir) => {}
                    done => return done,
                }
            };

        if phase == Phase::Placing && run.is_whole() {
            let top = make_directory(&dir, TREE).map_err(cannot("open its staging directory"))?;
            for name in tree::names_in(&top).map_err(cannot("open its staging directory"))? {
                with_reserve(&mut effects, &|effects| {
                    let rename = || {
                        insist(&[(&self.root, &name)], || {
                            fs::renameat(&top, &name[..], &self.root, &name[..])
                        })
                    };
                    effects
                        .displace(&self.root, &name)
                        .and_then(|()| rename())
                        .map_err(cannot("move the new tree into it"))
                })?;
            }
        }

        while log.bytes < run.logs[at] {
            let step = log.step().map_err(damaged)?;
            if effects.cursor.follow(&step)? || log.bytes <= run.applied {
                continue;
            }
            with_reserve(&mut effects, &|effects| apply(effects, phase, &step))?;
            if saved.elapsed() >= self.save_every {
                effects.file = None;
                run.applied = log.bytes;
                run.tally = effects.tally.clone();
                saved = self.store_run(run)?;
            }
        }

        effects.file = None;
        run.phase = next;
        run.applied = 0;
        run.tally = effects.tally;
        self.store_run(run).map(drop)
    }

    fn change_names(&mut self, run: &mut Run) -> Result<()> {
        for (phase, next) in [
            (Phase::Taking, Phase::Removing),
            (Phase::Removing, Phase::Placing),
            (Phase::Placing, Phase::Filling),
        ] {
            if run.phase == phase {
                self.run_phase(run, next)?;
            }
        }
        // Later the removal of a waiting name would lift the flags that its inode has got.
        tree::remove_all(&self.run_directory()?, WAITING.as_bytes())
            .map_err(cannot("empty its staging directory"))
    }

    /// Takes the space for the last step. A target that cannot allocate ahead must at least have
    /// it.
    fn reserve(&self, bytes: u64) -> Result<bool> {
        let dir = self.run_directory()?;
        let allocate = |file| fs::fallocate(&file, FallocateFlags::empty(), 0, bytes);
        match if bytes == 0 {
            Ok(())
        } else {
            open_reserve(&dir, OFlags::CREATE).and_then(allocate)
        } {
            Ok(()) => Ok(true),
            Err(Errno::NOSPC | Errno::DQUOT) => Ok(false),
            Err(_) => Ok(free_bytes(&dir)
                .map_err(cannot("open it"))?
                .is_none_or(|free| free >= bytes)),
        }
    }

    /// Decides that the stream that [`Target::take`] has read to its end takes effect.
    /// [`Target::last_step`] must follow.
    ///
    /// # Errors
    /// `NoSpace` if the last step would lack space. The stream is then dropped.
    pub fn commit(&mut self) -> Result<()> {
        let Some(mut run) = self.state.run.clone().filter(|run| !run.has_arrived()) else {
            return Ok(());
        };
        if run.header.purpose == Purpose::InPlace {
            run.phase = Phase::Done;
            return self.store_run(&run).map(drop);
        }

        if !self.reserve(run.needs)? {
            if run.is_whole() {
                let _ = fs::unlinkat(self.run_directory()?, RESERVE, fs::AtFlags::empty());
                self.store_run(&Run {
                    is_full: true,
                    ..run
                })?;
                return Err(cannot("reserve space for its last step")(Errno::NOSPC));
            }
            return Err(self.no_space(
                &run.header,
                (run.logs.iter().sum::<u64>() + run.needs).saturating_add(run.header.bytes[0]),
            ));
        }

        run.phase = if run.is_whole() {
            Phase::Placing
        } else {
            Phase::Taking
        };
        if run.version == 1 {
            self.clear(STAGING)?;
            self.state.running = Some((run.header.subject.clone(), 0));
        }
        self.store_run(&run).map(drop)
    }

    /// Applies a stream that has arrived, or continues that after a crash. The caller must then
    /// call [`Target::finish`]. Returns its subject and, for version 1, what the target has
    /// refused. Returns `None` if no stream has arrived.
    ///
    /// # Errors
    /// If the target fails. Another call continues.
    pub fn last_step(&mut self) -> Result<Option<(Subject, Omissions)>> {
        let Some(mut run) = self.state.run.clone().filter(Run::has_arrived) else {
            return Ok(None);
        };

        let mut omissions = Omissions::default();
        if run.phase < Phase::Done && run.version == 1 {
            let dir = self.run_directory()?;
            while release(&dir) {}
            omissions = self.receive(&mut read_log(&dir, LOGS[NAMES])?, &run.header.subject, 0)?;
            self.end_in_place(&run.header)?;
        } else if run.phase < Phase::Done {
            self.change_names(&mut run)?;
            self.run_phase(&mut run, Phase::Done)?;
        }

        // A snapshot of the copy must not keep the logs.
        self.clear(RUN)
            .and_then(|()| self.clear(STAGING))
            .map(|()| Some((run.header.subject, omissions)))
    }
}
