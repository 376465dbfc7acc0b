//! The shim of a service with `--keep` or `--hold`.
//!
//! Invariants:
//! - The program starts only when a checkpoint of its directory is durable. So every later start
//!   finds the directory's old state.
//! - Memory and directory of a checkpoint show one moment, at which the program stands still.
//! - A packet leaves only when a checkpoint is durable that has begun after it.

use super::criu::{self, Criu};
use super::directory::{Directory, Entries, Kind, Restore, Since};
use super::hold::Queues;
use super::inspect::{Bounds, Findings, Lock, fingerprint, is_deserted};
use super::job::Job;
use super::{Daemon, TICK, furnish, inputs, must_end, wait_for};
use crate::messages::shim::{
    Blob, Commit, FromShim, OUTDATED_MARK, Opening, Part, Piece, Stage, ToShim,
};
use crate::programs::shell::errors::failed;
use crate::programs::shell::launch::{Plan, lend_stderr};
use crate::programs::shell::log;
use crate::programs::shell::packet_rules::Rules;
use crate::programs::shell::program::describe;
use crate::programs::shell::shim::Address;
use crate::reason::Reason;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;
use tokio::time::Instant;

/// Checkpoints compare files in blocks of this size.
const BLOCK_BYTES: usize = 4096;
const READ_BYTES: u64 = 1 << 20;
/// The size of a part.
const PART_BYTES: usize = 4 << 20;
/// The shim keeps this much of the directory's changes in memory. For more, the program waits until
/// the daemon has taken them.
const KEPT_BYTES: usize = 256 << 20;
/// The first checkpoint comes this early, so that an obstacle shows at once.
const FIRST: Duration = Duration::from_millis(700);
/// The program runs at least this many times as long as it has stood still, unless packets wait.
const STRETCH: u32 = 9;
/// The longest pause after a failed checkpoint, unless packets wait.
const RETRY_MAX: Duration = Duration::from_secs(10);
/// The pause after a failed checkpoint if packets wait, or if it was meant to be the last one.
const RETRY_URGENT: Duration = Duration::from_millis(200);
/// The pause between two searches for obstacles, so that `move` knows of one long before the next
/// checkpoint.
const SEARCH_EVERY: Duration = Duration::from_secs(1);
/// How long the last checkpoint waits for a new obstacle to pass, and how long a program may take
/// to end.
const GRACE: Duration = Duration::from_secs(3);
/// A reply mostly follows the acknowledgement of its request within this time.
const GATHER: Duration = Duration::from_millis(2);

#[derive(Default, Serialize, Deserialize)]
struct Manifest {
    /// `None` if the directory stays as it is.
    entries: Option<Entries>,
    /// The digest of each file in the directory.
    digests: BTreeMap<Vec<u8>, [u8; 32]>,
    /// The size of each image.
    images: BTreeMap<String, u64>,
    pid: i32,
    /// The label of the pipe to the log.
    output: String,
    locks: Vec<Lock>,
}

impl Manifest {
    /// The files of the checkpoint that the directory lacks, or has with other contents.
    fn changed_files(&self, dir: &Directory) -> BTreeSet<Vec<u8>> {
        let present = |name: &[u8]| dir.open(name).and_then(|file| digest_of(&file)).ok();
        self.digests
            .iter()
            .filter(|(name, known)| present(name) != Some(**known))
            .map(|(name, _)| name.clone())
            .collect()
    }
}

/// The last checkpoint that the daemon has stored on this connection.
#[derive(Default)]
struct Stored {
    entries: Entries,
    sums: BTreeMap<Blob, Vec<[u8; 16]>>,
}

/// A checkpoint on its way to the daemon.
struct Draft {
    before: Stored,
    sums: BTreeMap<Blob, Vec<[u8; 16]>>,
    opening: Option<Opening>,
    /// A restore begins with zeros, so a whole checkpoint needs none.
    is_whole: bool,
    pieces: Vec<Piece>,
    bytes: usize,
    manifest: Manifest,
}

fn gone() -> io::Error {
    io::ErrorKind::NotConnected.into()
}

fn sums_of(bytes: &[u8]) -> impl Iterator<Item = [u8; 16]> {
    bytes
        .chunks(BLOCK_BYTES)
        .filter_map(|block| blake3::hash(block).as_bytes().first_chunk().copied())
}

fn digest(sums: &[[u8; 16]]) -> [u8; 32] {
    blake3::hash(sums.as_flattened()).into()
}

fn digest_of(file: &File) -> io::Result<[u8; 32]> {
    let mut sums = Vec::new();
    let mut bytes = Vec::new();
    while file.take(READ_BYTES).read_to_end(&mut bytes)? > 0 {
        sums.extend(sums_of(&bytes));
        bytes.clear();
    }
    Ok(digest(&sums))
}

impl Draft {
    /// Adds the blocks of a file that have changed. Sends them as soon as more than `kept` bytes
    /// wait. Returns the file's size.
    fn add(
        &mut self,
        blob: Blob,
        file: &File,
        kept: usize,
        daemon: &mut Daemon,
    ) -> io::Result<u64> {
        let old = self.before.sums.remove(&blob).unwrap_or_default();
        let mut sums = Vec::new();
        let mut offset = 0;
        let zeros = sums_of(&[0; BLOCK_BYTES]).next();
        loop {
            let mut bytes = Vec::with_capacity(READ_BYTES as usize);
            if file.take(READ_BYTES).read_to_end(&mut bytes)? == 0 {
                self.sums.insert(blob, sums);
                return Ok(offset);
            }

            let first = sums.len();
            sums.extend(sums_of(&bytes));
            let is_known = |at: usize| {
                if self.is_whole {
                    Some(sums[at]) == zeros
                } else {
                    old.get(at) == Some(&sums[at])
                }
            };
            let changed = Vec::from_iter((first..sums.len()).filter(|at| !is_known(*at)));

            for run in changed.chunk_by(|a, b| a + 1 == *b) {
                let start = (run[0] - first) * BLOCK_BYTES;
                let bytes = Bytes::copy_from_slice(
                    &bytes[start..bytes.len().min(start + run.len() * BLOCK_BYTES)],
                );
                self.bytes += bytes.len();
                self.pieces.push(Piece {
                    blob: blob.clone(),
                    offset: offset + start as u64,
                    bytes,
                });
            }

            offset += bytes.len() as u64;
            if self.bytes > kept {
                self.send(None, daemon)?;
            }
        }
    }

    fn send(&mut self, commit: Option<Commit>, daemon: &mut Daemon) -> io::Result<()> {
        let mut part = Part {
            opening: self.opening.take(),
            ..Part::default()
        };
        let mut bytes = 0;
        for piece in std::mem::take(&mut self.pieces) {
            if bytes >= PART_BYTES {
                daemon.send(&FromShim::Part(std::mem::take(&mut part)));
                bytes = 0;
            }
            bytes += piece.bytes.len();
            part.pieces.push(piece);
        }

        self.bytes = 0;
        daemon
            .send(&FromShim::Part(Part { commit, ..part }))
            .then_some(())
            .ok_or_else(gone)
    }

    fn add_directory(
        &mut self,
        dir: &Directory,
        found: &Findings,
        daemon: &mut Daemon,
    ) -> io::Result<()> {
        let inside = found
            .mapped
            .iter()
            .filter_map(|path| path.strip_prefix(&dir.root).ok());
        let mut mapped =
            BTreeSet::from_iter(inside.map(|path| path.as_os_str().as_encoded_bytes().to_vec()));

        // A store into a mapping reaches the file only with its page.
        for name in &mapped {
            dir.open(name)?.sync_data()?;
        }

        let entries = dir.list()?;
        for (name, entry) in &entries {
            if let Kind::Link(first) = &entry.kind
                && mapped.contains(name)
            {
                mapped.insert(first.clone());
            }
        }

        for (name, entry) in entries.iter().filter(|(_, entry)| entry.kind == Kind::File) {
            let blob = Blob::File(name.clone());
            if self.before.entries.get(name) == Some(entry) && !mapped.contains(name) {
                self.sums.extend(self.before.sums.remove_entry(&blob));
            } else {
                self.add(blob.clone(), &dir.open(name)?, KEPT_BYTES, daemon)?;
            }
            self.manifest.digests.extend(
                self.sums
                    .get(&blob)
                    .map(|sums| (name.clone(), digest(sums))),
            );
        }

        self.manifest.entries = Some(entries);
        Ok(())
    }
}

struct Shim<'a> {
    address: &'a Address,
    plan: &'a Plan,
    every: Option<Duration>,
    rules: Option<&'a Rules>,
    daemon: Daemon,
    dir: Option<Directory>,
    queues: Option<Queues>,
    /// `None` until the daemon has said where to begin.
    stage: Option<Stage>,
    /// `None` if the next checkpoint must be whole.
    stored: Option<Stored>,
    /// The libraries of the last checkpoint.
    libraries: BTreeMap<String, String>,
    is_obsolete: bool,
    /// Whether a command waits for the next checkpoint.
    is_asked: bool,
}

pub(crate) fn run(
    address: &Address,
    plan: &Plan,
    every: Option<Duration>,
    rules: Option<&Rules>,
) -> io::Result<()> {
    let daemon = Daemon::listen(address)?;
    furnish()?;
    let dir = plan
        .dir
        .as_ref()
        .map(|dir| Directory::new(dir, &plan.user))
        .transpose()?;
    let queues = rules
        .map(Queues::open)
        .transpose()
        .map_err(failed("cannot hold its packets"))?;
    let criu = Criu::new(rules.is_some())?;
    let mut shim = Shim {
        address,
        plan,
        every,
        rules,
        daemon,
        dir,
        queues,
        stage: None,
        stored: None,
        libraries: BTreeMap::new(),
        is_obsolete: false,
        is_asked: false,
    };
    if let Some(job) = shim.begin(&criu)? {
        shim.live(&criu, job)?;
    }

    while shim.stage == Some(Stage::Done) && !must_end() {
        shim.look_around(TICK, None);
        // The end of the program is durable, so its last packets may leave.
        if let Some(queues) = &mut shim.queues
            && let Some(output) = queues.admit()
        {
            queues.release(output);
        }
    }

    Ok(())
}

/// Writes the pieces of a checkpoint into CRIU's images and the directory, up to the commit.
fn receive_pieces(
    daemon: &mut Daemon,
    criu: &Criu,
    manifest: &Manifest,
    dir: Option<&Restore<'_>>,
) -> io::Result<()> {
    let mut images = BTreeMap::new();
    for (name, size) in &manifest.images {
        let file = File::create_new(criu.images.join(name.replace('/', "_")))?;
        images.insert(name, (file, *size));
    }

    loop {
        let Some(ToShim::Part(part)) = daemon.receive() else {
            return Err(gone());
        };
        for piece in part.pieces {
            match (piece.blob, dir) {
                (Blob::Image(name), _) => {
                    if let Some((file, _)) = images.get(&name) {
                        file.write_all_at(&piece.bytes, piece.offset)?;
                    }
                }
                (Blob::File(name), Some(dir)) => dir.fill(&name, piece.offset, &piece.bytes)?,
                _ => {}
            }
        }
        if part.commit.is_some() {
            break;
        }
    }

    // A whole checkpoint has no pieces for zeros, so an image may still lack its end.
    for (file, size) in images.into_values() {
        file.set_len(size)?;
    }
    Ok(())
}

/// Says when a running program gets its next checkpoint.
struct Schedule {
    /// The time of the next checkpoint, unless packets wait.
    due: Option<Instant>,
    /// Packets that wait cause no checkpoint before this time.
    again: Instant,
    /// The time of the next search for obstacles.
    search: Instant,
    /// Why the last checkpoint has failed.
    trouble: Option<String>,
    /// The shim gives up on the last checkpoint if an attempt fails that has begun after this time.
    last_chance: Option<Instant>,
}

impl Schedule {
    fn new(first: Option<Duration>) -> Schedule {
        let now = Instant::now();
        Schedule {
            due: first.map(|time| now + time),
            again: now,
            search: now + SEARCH_EVERY,
            trouble: None,
            last_chance: None,
        }
    }

    fn is_due(&self, has_output: bool) -> bool {
        self.due.is_some_and(|due| due <= Instant::now())
            || has_output && self.again <= Instant::now()
    }

    /// How long the shim may wait for an event.
    fn pause(&self) -> Duration {
        self.due.map_or(TICK, |due| {
            due.saturating_duration_since(Instant::now())
                .clamp(GATHER, TICK)
        })
    }
}

impl<'a> Shim<'a> {
    /// Waits for any event, and greets a new daemon.
    fn look_around(&mut self, time: Duration, job: Option<&Job>) {
        let supervisor = io::stdout();
        let packets = self
            .queues
            .as_ref()
            .filter(|_| self.stage > Some(Stage::Unborn))
            .map(Queues::fd);
        let supervisor = (!must_end()).then(|| supervisor.as_fd());
        wait_for(
            self.daemon
                .fds()
                .chain(supervisor)
                .chain(packets)
                .chain(job.map(Job::fd)),
            time,
        );

        if self.daemon.accept() {
            self.stored = None;
            self.daemon
                .send(&FromShim::Hello(self.address.born, self.stage));
        } else if self.stage.is_some() && self.daemon.has_message() {
            match self.daemon.receive() {
                Some(ToShim::Obsolete) => self.is_obsolete = true,
                Some(ToShim::Checkpoint) => self.is_asked = true,
                _ => {}
            }
        }
    }

    /// Starts or restores the program. `None` if it is done, or the supervisor has asked for the
    /// end.
    fn begin(&mut self, criu: &Criu) -> io::Result<Option<Job>> {
        while !must_end() {
            self.look_around(TICK, None);
            let commit = match (self.stage, self.daemon.has_message()) {
                (Some(_), _) if self.store_bare(Stage::Unborn, true)? => break,
                (None, true) => self.daemon.receive(),
                _ => continue,
            };
            match commit {
                Some(ToShim::Begin(None)) => self.stage = Some(Stage::Unborn),
                Some(ToShim::Begin(Some(commit))) => match self.restore(criu, &commit) {
                    Err(error) if error.kind() == io::ErrorKind::NotConnected => {}
                    Err(error) => {
                        return Err(io::Error::other(
                            Reason::CannotRestore(error.to_string()).to_string(),
                        ));
                    }
                    Ok(None) if commit.stage == Stage::Unborn => {}
                    Ok(job) => return Ok(job),
                },
                _ => {}
            }
        }

        if must_end() {
            return Ok(None);
        }
        Job::start(self.plan, std::process::Stdio::null(), io::stderr().into()).map(Some)
    }

    fn restore(&mut self, criu: &Criu, commit: &Commit) -> io::Result<Option<Job>> {
        let (manifest, rest): (Manifest, _) =
            postcard::take_from_bytes(&commit.manifest).map_err(cluster::undecodable)?;
        let is_last = postcard::from_bytes(rest).unwrap_or(false);
        let since = if rest.ends_with(OUTDATED_MARK) {
            Since::Revert
        } else if is_last {
            Since::Stop
        } else {
            Since::Run
        };
        if let Some((path, _)) = commit
            .libraries
            .iter()
            .find(|(path, known)| fingerprint(path) != **known)
        {
            return Err(io::Error::other(format!(
                "this node has another version of {path:?}"
            )));
        }

        let dir = match (&self.dir, &manifest.entries) {
            (Some(dir), Some(entries)) => Some(dir.prepare(entries, &manifest.changed_files(dir))?),
            _ => None,
        };
        criu.clear()?;
        receive_pieces(&mut self.daemon, criu, &manifest, dir.as_ref())?;
        if let Some(dir) = dir {
            for line in dir.finish(since)? {
                eprintln!("pulsar: {line}");
            }
        }

        lend_stderr(&self.plan.user)?;
        let retake = || {
            for lock in &manifest.locks {
                lock.retake(manifest.pid)?;
            }
            Ok(())
        };
        let job = if commit.stage == Stage::Alive {
            let job = criu.restore(
                manifest.pid,
                &[(&manifest.output, io::stderr().as_fd())],
                retake,
            )?;
            eprintln!("pulsar: the program continues from its checkpoint");
            Some(job)
        } else {
            None
        };

        self.stage = Some(commit.stage);
        self.daemon.send(&FromShim::Restored(commit.stage));
        Ok(job)
    }

    /// Checkpoints the program until it ends, or the supervisor asks for the end.
    fn live(&mut self, criu: &Criu, mut job: Job) -> io::Result<()> {
        // After a restore, the newest checkpoint is as good as a new one.
        let mut has_checkpoint = self.stage.replace(Stage::Alive) == Some(Stage::Alive);

        let first = if has_checkpoint {
            self.every
        } else {
            Some(FIRST)
        };
        let mut schedule = Schedule::new(first);

        loop {
            if let Some(status) = job.status() {
                return self.finish(job, status, has_checkpoint);
            }

            let is_last = must_end();
            let has_output = self.queues.as_mut().and_then(Queues::admit).is_some();
            if is_last && self.is_obsolete {
                job.ask_to_end(GRACE);
                break;
            }

            if schedule.trouble.is_none() && schedule.search <= Instant::now() {
                schedule.search = Instant::now() + SEARCH_EVERY;
                if self.bounds().search(job.pid).is_err() {
                    schedule.due = Some(Instant::now());
                }
            }
            if std::mem::take(&mut self.is_asked) {
                schedule.due = Some(Instant::now());
            }

            let is_due = is_last || schedule.is_due(has_output);
            let is_connected = self.daemon.stream.is_some();
            if !is_connected || self.is_obsolete || !is_due {
                self.look_around(schedule.pause(), Some(&job));
                // A new daemon has not heard of the trouble yet.
                if !is_connected && let Some(why) = &schedule.trouble {
                    self.daemon.send(&FromShim::Trouble(why.clone()));
                }
                continue;
            }

            // An obstacle that is still there needs no halt of the program.
            let began = Instant::now();
            let searched = if schedule.trouble.is_some() {
                self.bounds().search(job.pid)
            } else {
                Ok(())
            };
            let result = searched.and_then(|()| self.checkpoint(criu, &job, is_last));
            let rested = Instant::now() + STRETCH * began.elapsed();
            schedule.search = schedule.search.max(rested);

            match result {
                Ok(_) if is_last => break,
                Ok(next_in) => {
                    schedule.due = next_in.map(|time| Instant::now() + time);
                    schedule.trouble = None;
                    has_checkpoint = true;
                }
                Err(error)
                    if error.kind() == io::ErrorKind::NotConnected
                        || job.status_soon().is_some() =>
                {
                    schedule.due = Some(rested);
                }
                Err(error) => {
                    let grace = self.report_failure(&mut schedule, &error);
                    if is_last && *schedule.last_chance.get_or_insert(began + grace) <= began {
                        eprintln!("pulsar: the work since the last good checkpoint is lost");
                        break;
                    }

                    let pause = self.every.unwrap_or(RETRY_MAX).min(RETRY_MAX);
                    schedule.due = Some(rested.max(Instant::now() + pause));
                    schedule.again = Instant::now() + RETRY_URGENT;
                    if is_last {
                        std::thread::sleep(RETRY_URGENT);
                    }
                }
            }
        }

        // The administrator may remove the checkpoint next.
        drop(job);
        self.sync_directory()
    }

    /// Tells the log and the daemon of a failed checkpoint. Returns how long a last checkpoint may
    /// wait for the obstacle to pass.
    fn report_failure(&mut self, schedule: &mut Schedule, error: &io::Error) -> Duration {
        let why = log::printable(&error.to_string());
        let known = schedule.trouble.replace(why.clone());
        if known.as_ref() != Some(&why) {
            eprintln!("pulsar: a checkpoint has failed: {why}");
        }
        self.daemon.send(&FromShim::Trouble(why));

        let may_pass = known.is_none() && error.kind() != io::ErrorKind::StorageFull;
        if may_pass { GRACE } else { Duration::ZERO }
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.dir.as_ref().map_or(Ok(()), Directory::sync)
    }

    /// Makes the end of the program durable, if no checkpoint should take it back.
    fn finish(&mut self, mut job: Job, status: ExitStatus, has_checkpoint: bool) -> io::Result<()> {
        let limit = Instant::now() + GRACE;
        while status.success() && !is_deserted() && Instant::now() < limit {
            job.status();
            std::thread::sleep(GATHER);
        }

        // A daemon leaves its first process at once. A job that ends later may only have forgotten
        // a helper.
        let failure = match (status.success(), has_checkpoint || is_deserted()) {
            (true, true) => None,
            (true, false) => Some("has exited with code 0, but must stay in the foreground".into()),
            (false, _) => Some(describe(status)),
        };
        drop(job);

        // A program that refuses to begin waits for a correction in its directory, which a restore
        // would take back.
        if failure.is_none() || !has_checkpoint && status.code().is_some() {
            self.sync_directory()
                .map_err(failed("has ended, but its results are not durable"))?;

            let stage = if failure.is_none() {
                Stage::Done
            } else {
                Stage::Unborn
            };
            self.stored = None;
            while !self.is_obsolete && !self.store_bare(stage, false)? {
                self.look_around(TICK, None);
            }
            self.stage = Some(stage);
        }

        failure.map_or(Ok(()), |why| Err(io::Error::other(why)))
    }

    fn bounds(&self) -> Bounds<'a> {
        let addresses = self.rules.map_or(&[][..], |rules| &rules.addresses);
        Bounds {
            dir: self.plan.dir.as_ref().map(Path::new),
            addresses,
        }
    }

    fn draft(&mut self) -> Draft {
        let is_whole = self.stored.is_none();
        let opening = Some(if is_whole {
            Opening::Whole
        } else {
            Opening::Changes
        });
        let before = self.stored.take().unwrap_or_default();
        Draft {
            before,
            sums: BTreeMap::new(),
            opening,
            is_whole,
            pieces: Vec::new(),
            bytes: 0,
            manifest: Manifest::default(),
        }
    }

    /// Stores a checkpoint without a program. Returns false if that needs another attempt.
    fn store_bare(&mut self, stage: Stage, with_directory: bool) -> io::Result<bool> {
        if self.daemon.stream.is_none() || self.is_obsolete {
            return Ok(false);
        }

        let mut draft = self.draft();
        let added = match &self.dir {
            Some(dir) if with_directory => {
                draft.add_directory(dir, &Findings::default(), &mut self.daemon)
            }
            _ => Ok(()),
        };
        self.libraries.clear();
        match added.and_then(|()| self.commit(draft, stage, None)) {
            Err(error) if error.kind() == io::ErrorKind::NotConnected => Ok(false),
            stored => stored.map(|()| true).map_err(failed("cannot start")),
        }
    }

    /// Returns the time until the next checkpoint. After the last one, the program takes no further
    /// step.
    fn checkpoint(
        &mut self,
        criu: &Criu,
        job: &Job,
        is_last: bool,
    ) -> io::Result<Option<Duration>> {
        if self.queues.is_some() {
            std::thread::sleep(GATHER);
        }

        let output = self.queues.as_mut().and_then(Queues::admit);
        let began = Instant::now();
        let bounds = self.bounds();
        self.daemon.send(&FromShim::Begun);

        // CRIU's own words seldom name the obstacle.
        let halted = criu
            .dump(job)
            .map_err(|error| bounds.inspect(job.pid, None).err().unwrap_or(error))?;
        let captured = bounds
            .inspect(job.pid, Some(halted.pid()))
            .and_then(|found| {
                let mut draft = self.draft();
                if let Some(dir) = &self.dir {
                    draft.add_directory(dir, &found, &mut self.daemon)?;
                }
                Ok((draft, found))
            });

        let (halted, (draft, found)) = match captured {
            Ok(captured) if is_last => (Some(halted), captured),
            captured => halted
                .resume()
                .and(captured)
                .map(|captured| (None, captured))?,
        };
        let next_in = self.every.map(|every| every.max(STRETCH * began.elapsed()));
        if let Err(error) = self.store_images(criu, draft, found, job, next_in) {
            if let Some(halted) = halted {
                let _ = halted.resume();
            }
            return Err(error);
        }

        if let Some(queues) = &mut self.queues
            && let Some(output) = output
        {
            queues.release(output);
        }
        Ok(next_in)
    }

    fn store_images(
        &mut self,
        criu: &Criu,
        mut draft: Draft,
        found: Findings,
        job: &Job,
        next_in: Option<Duration>,
    ) -> io::Result<()> {
        if let Some(queues) = &mut self.queues {
            queues.admit();
        }

        inputs::note(&criu.images, &found.inputs)?;
        for entry in fs::read_dir(&criu.images)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let path = entry.path();
            let size = draft.add(
                Blob::Image(name.clone()),
                &File::open(&path)?,
                PART_BYTES,
                &mut self.daemon,
            )?;
            draft.manifest.images.insert(name, size);
            fs::remove_file(path)?;
        }

        let manifest = &mut draft.manifest;
        manifest.pid = job.pid;
        manifest.output = criu::label(io::stderr().as_fd())?;
        manifest.locks = found.locks;

        // An upgrade that replaces a library also takes it off this list.
        let mut known = std::mem::take(&mut self.libraries);
        let described = |path: String| {
            known
                .remove_entry(&path)
                .unwrap_or_else(|| (path.clone(), fingerprint(&path)))
        };
        self.libraries = found.libraries.into_iter().map(described).collect();
        self.libraries.extend(
            found
                .local_inputs
                .into_iter()
                .map(|path| (path.clone(), fingerprint(&path))),
        );
        self.commit(draft, Stage::Alive, next_in)
    }

    /// Sends the rest of a checkpoint, and waits until it is durable.
    fn commit(
        &mut self,
        mut draft: Draft,
        stage: Stage,
        next_in: Option<Duration>,
    ) -> io::Result<()> {
        // Older shims ignore the flag for the last checkpoint.
        let manifest = postcard::to_vec(&(&draft.manifest, must_end()))
            .map_err(io::Error::other)?
            .into();
        draft.send(
            Some(Commit {
                stage,
                manifest,
                libraries: self.libraries.clone(),
                next_in,
            }),
            &mut self.daemon,
        )?;

        let answer = loop {
            while let Some(queues) = self
                .queues
                .as_mut()
                .filter(|_| stage == Stage::Alive && !self.daemon.has_message())
            {
                wait_for(
                    self.daemon
                        .stream
                        .as_ref()
                        .map(AsFd::as_fd)
                        .into_iter()
                        .chain([queues.fd()]),
                    TICK,
                );
                queues.admit();
            }
            match self.daemon.receive() {
                Some(ToShim::Checkpoint) => {}
                answer => break answer,
            }
        };

        match answer {
            Some(ToShim::Stored(Opening::Changes)) => {
                self.stored = Some(Stored {
                    entries: draft.manifest.entries.unwrap_or_default(),
                    sums: draft.sums,
                })
            }
            Some(ToShim::Stored(Opening::Whole)) => {}
            Some(ToShim::Refused(why)) => {
                return Err(io::Error::new(io::ErrorKind::StorageFull, why));
            }
            other => {
                self.is_obsolete |= matches!(other, Some(ToShim::Obsolete));
                return Err(gone());
            }
        }

        Ok(())
    }
}
