//! Applies a stream to any directory. It needs no cluster.
//!
//! Invariants:
//! - The stored position never names a record whose effect is not durable.
//! - The stored state shows a gap before the receiver skips a record.
//! - A record is applied only after its frame has passed its checksum.
//! - Two receivers never work in one target.
//!
//! - `stage` keeps a stream apart until its end, and then runs the last step.
//! - `effect` applies the steps of version 2, and `legacy` the records of version 1. `tree` has the
//!   system calls for both, and `facts` sets the attributes.
//! - `compare` finds what a copy lacks. `marker` shows that a plain copy is incomplete.
//! - `faults` recognizes damage at the target, and `successors` deals with that at the source.
//!
//! Excludes: the snapshots of a target that is Pulsar (the caller).

mod compare;
mod cursor;
mod effect;
mod facts;
mod faults;
mod legacy;
mod marker;
mod stage;
mod successors;
mod tree;

use crate::transfer::record::{self, Beginning, Decoder, StreamError, Subject, Version};
use crate::transfer::step::{Header, Note, Purpose};
use crate::transfer::{Exclusions, OWN_DIRECTORY};
use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use stage::{LOGS, NAMES, Phase, Run};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;
use tree::DIRECTORY;

pub use effect::Tally;
pub use facts::Refused;
pub use tree::Omissions;

/// The file in the receiver's own directory that has the [`TargetState`].
pub const STATE: &str = "state.json";
const DRAFT: &str = "state.new";
/// The staging directory of a stream of version 1.
const STAGING: &str = "staging";
/// The directory of a staged stream, and that of the names that the receiver has moved aside.
const RUN: &str = "run";
const ASIDE: &str = "aside";
/// A file that keeps some space, so that a full target can store its state and stage removals.
const SPARE: &str = "spare";
const SPARE_BYTES: u64 = 256 << 10;
/// The space that a change needs if a snapshot keeps the old version of each block.
const COPY_BYTES: u64 = 8 << 10;
/// The interval at which the receiver stores its position.
const SAVE_EVERY: Duration = Duration::from_secs(5);

/// The remedy for a copy on which no stream of changes fits.
const FIXES: &str = "'pulsar replicate verify --repair' fixes it";

/// The snapshots and streams that a target has received.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetState {
    /// The snapshot of the last complete stream.
    pub current: Option<Version>,
    /// The directory of the source that this stream has carried.
    pub source: record::Path,
    /// The stream of version 1 that it has applied in part, and the number of its durable records.
    pub running: Option<(Subject, u64)>,
    /// Whether it lacks files that it has refused. Later streams then skip such files too, because
    /// they build on them.
    #[serde(default)]
    pub has_gaps: bool,
    /// The stream that it stages, or whose last step has not ended.
    #[serde(default)]
    run: Option<Run>,
    /// How it falls short of its snapshot.
    #[serde(default)]
    pub tally: Tally,
    /// The file system whose inodes have given the numbers of its lacks.
    #[serde(default)]
    pub numbered_by: [u8; 16],
    /// The number of differences that the last comparison has found without mending them, and the
    /// first few.
    #[serde(default)]
    pub differences: (u64, Vec<Note>),
    /// The snapshot to which its lacks refer, if that is not the current one. The next stream must
    /// start there.
    #[serde(default)]
    pub compared: Option<Version>,
    /// Whether a dropped stream has left it between two snapshots.
    #[serde(default)]
    pub is_torn: bool,
    /// Its exclusions.
    #[serde(default)]
    pub exclude: Exclusions,
    /// Whether its files have come from another file system than the stream that will mend it. That
    /// stream then moves aside all that it replaces.
    #[serde(default)]
    is_foreign: bool,
    /// The epoch of the last revert of its file system before the stream that it has in part. It
    /// is 0 if there was none, or if the target is not on Pulsar.
    #[serde(default)]
    pub known_revert: u64,
}

/// A stream that a target has in part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partial {
    /// The subject in the stream's header.
    pub subject: Subject,
    /// The version of the stream's format.
    pub version: u32,
    /// The number of its durable records.
    pub position: u64,
    /// Whether it has stopped for lack of space.
    pub is_full: bool,
}

impl Partial {
    /// The command that continues it.
    pub fn command(&self) -> String {
        let Subject { from, to, .. } = &self.subject;
        let from = from
            .as_ref()
            .map(|from| format!(" --from {}", from.name))
            .unwrap_or_default();
        // Window rc.4: its `send` writes version 1 without this option.
        let format = if self.version > 1 { " --format 2" } else { "" };
        format!(
            "pulsar send FS@{}{from}{format} --resume {}",
            to.name, self.position
        )
    }
}

/// Why a receiver has stopped.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// The stream is bad.
    #[error(transparent)]
    Stream(#[from] StreamError),
    /// The target is not in the state that the stream needs.
    #[error("{0}")]
    Mismatch(String),
    /// The target has refused something.
    #[error("cannot {0}: {1}")]
    Target(String, io::Error),
    /// The target cannot hold one file, but it can hold others.
    #[error("cannot {0}: {1}")]
    File(String, io::Error),
    /// The target cannot stage the stream, and has dropped it.
    #[error("it has {free} bytes free, and needs {needed} to stage the stream")]
    NoSpace {
        /// The bytes that the stream needs at least.
        needed: u64,
        /// The free bytes.
        free: u64,
        /// Whether a stream in place could fit. Snapshots of the target keep all that it replaces.
        may_fit_in_place: bool,
    },
}

impl ReceiveError {
    /// Whether the same stream can succeed if it arrives whole.
    pub fn is_of_stream(&self) -> bool {
        matches!(self, ReceiveError::Stream(_))
    }

    /// Whether the target has no space left, or its quota is full.
    pub fn is_lack_of_space(&self) -> bool {
        match self {
            ReceiveError::NoSpace { .. } => true,
            ReceiveError::Target(_, error) | ReceiveError::File(_, error) => {
                matches!(tree::errno_of(error), Errno::NOSPC | Errno::DQUOT)
            }
            ReceiveError::Stream(_) | ReceiveError::Mismatch(_) => false,
        }
    }

    /// The error with which the target has stopped the stream.
    fn errno(&self) -> Option<Errno> {
        match self {
            ReceiveError::Target(_, error) => Some(tree::errno_of(error)),
            _ => None,
        }
    }
}

type Result<T> = std::result::Result<T, ReceiveError>;

fn cannot<E: Into<io::Error>>(what: &str) -> impl FnOnce(E) -> ReceiveError {
    move |error| ReceiveError::Target(what.into(), error.into())
}

/// Makes the changes of a target durable.
pub type Sync<'a> = &'a dyn Fn(&OwnedFd) -> io::Result<()>;

/// A directory that receives streams.
pub struct Target<'a> {
    root: OwnedFd,
    own: OwnedFd,
    sync: Sync<'a>,
    /// The snapshots and streams that it has received.
    pub state: TargetState,
    /// Whether a stream replaces a partial one and deletes its remains, and one of version 1
    /// continues without the files that the target refuses.
    pub may_skip: bool,
    /// The space that each change needs besides its data.
    step_bytes: u64,
    /// Whether a marker shows that the copy lies between two snapshots.
    uses_marker: bool,
    /// Whether it asks for a comparison at the end of the next stream. It cannot ask earlier,
    /// because that stream answers the lacks that the source has fetched already.
    asks_for_comparison: bool,
    save_every: Duration,
}

/// Whether a read fails once more although its directory can be listed. A reader of the state may
/// have no right to write, so it cannot use [`faults::is_damage`].
fn is_damaged<T>(own: &OwnedFd, read: impl Fn() -> rustix::io::Result<T>) -> bool {
    tree::names_in(own).is_ok() && read().is_err_and(faults::may_be_damage)
}

fn read_state(own: &OwnedFd) -> Result<TargetState> {
    let read = || {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mut file = File::from(rustix::fs::openat(own, STATE, flags, Mode::empty())?);
        #[cfg(test)]
        tests::risk_damage(&file)?;
        let mut text = Vec::new();
        match file.read_to_end(&mut text) {
            Ok(_) => Ok(text),
            Err(error) => Err(tree::errno_of(&error)),
        }
    };
    let text = match read() {
        Err(Errno::NOENT) => return Ok(TargetState::default()),
        Err(error) if faults::may_be_damage(error) && is_damaged(own, read) => {
            return Ok(TargetState::unknown());
        }
        text => text.map_err(cannot("read its state"))?,
    };

    // Most file systems have no checksums for data, and return damaged bytes without an error.
    let Ok(mut state) = serde_json::from_slice::<TargetState>(&text) else {
        return Ok(TargetState::unknown());
    };
    let is_gone = |name: &str| {
        rustix::fs::statat(own, name, rustix::fs::AtFlags::SYMLINK_NOFOLLOW).err()
            == Some(Errno::NOENT)
    };
    state
        .run
        .take_if(|run| run.phase == Phase::Staging && is_gone(&format!("{RUN}/{}", LOGS[NAMES])));

    // The administrator removes that directory.
    if is_gone(ASIDE) {
        state.tally.moved_aside = 0;
    }
    Ok(state)
}

impl TargetState {
    /// Stands for a damaged state. Only a comparison mends such a copy, and the stream after it
    /// moves aside all that it replaces.
    fn unknown() -> TargetState {
        TargetState {
            is_torn: true,
            is_foreign: true,
            ..TargetState::default()
        }
    }

    /// The stream that it has in part.
    pub fn partial(&self) -> Option<Partial> {
        let staged = self
            .run
            .as_ref()
            .map(|run| (&run.header.subject, run.version, run.position, run.is_full));
        let (subject, version, position, is_full) = staged.or(self
            .running
            .as_ref()
            .map(|(subject, at)| (subject, 1, *at, false)))?;
        Some(Partial {
            subject: subject.clone(),
            version,
            position,
            is_full,
        })
    }

    /// The number of files that it lacks after its newest stream.
    pub fn newest_lacks(&self) -> usize {
        self.run
            .as_ref()
            .map_or(&self.tally, |run| &run.tally)
            .lacks
            .len()
    }

    /// The exclusions of the newest stream.
    pub fn newest_exclusions(&self) -> &Exclusions {
        self.run
            .as_ref()
            .map_or(&self.exclude, |run| &run.header.exclude[1])
    }

    /// Whether a stream has begun to change the copy, and has not ended.
    pub fn is_in_place(&self) -> bool {
        self.running.is_some()
            || self
                .run
                .as_ref()
                .is_some_and(|run| run.phase > Phase::Staging)
    }

    /// Whether a stream has arrived, and waits only for its last step.
    pub fn has_arrived(&self) -> bool {
        self.run.as_ref().is_some_and(Run::has_arrived)
    }

    /// The snapshot from which the next stream must start.
    pub fn base(&self) -> Option<&Version> {
        self.compared.as_ref().or(self.current.as_ref())
    }

    /// Whether it may hold the copy of another file system than the one that sends a comparison.
    fn is_foreign_to(&self, header: &Header) -> bool {
        let has_other_state = match &self.current {
            Some(current) => current.uuid != header.subject.to.uuid,
            None => self.is_torn,
        };
        self.is_foreign || has_other_state && self.numbered_by != header.source
    }

    /// The number of files that it lacks because the source cannot read them.
    pub fn unreadable(&self) -> u64 {
        let Tally {
            lacks, unreadable, ..
        } = &self.tally;
        let lacking = unreadable.iter().filter(|own| lacks.contains_key(own));
        lacking.count() as u64
    }

    /// The number of differences that it asks for, and that no stream has tried to mend.
    pub fn pending(&self) -> u64 {
        self.tally
            .lacks
            .values()
            .filter(|lack| !lack.is_skipped || lack.is_doubted)
            .map(compare::count)
            .sum()
    }

    /// Reads the state of a directory without changing anything. A missing directory has received
    /// nothing.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn of(dir: &Path) -> Result<TargetState> {
        match rustix::fs::open(dir.join(OWN_DIRECTORY), DIRECTORY, Mode::empty()) {
            Err(Errno::NOENT) => Ok(TargetState::default()),
            own => read_state(&own.map_err(cannot("read its state"))?),
        }
    }
}

impl<'a> Target<'a> {
    /// Opens a directory, and keeps other receivers out.
    ///
    /// # Errors
    /// If it is not writable, or another receiver works in it.
    pub fn open(dir: &Path, sync: Sync<'a>) -> Result<Self> {
        let root = rustix::fs::open(dir, DIRECTORY - OFlags::NOFOLLOW, Mode::empty())
            .map_err(cannot("open it"))?;
        let own = tree::make_directory(&root, OWN_DIRECTORY).map_err(cannot("write in it"))?;

        // Another owner could exchange the inodes that wait there.
        if rustix::fs::fstat(&own).map_err(cannot("open it"))?.st_uid
            != rustix::process::geteuid().as_raw()
        {
            return Err(ReceiveError::Mismatch(format!(
                "its directory {OWN_DIRECTORY} belongs to another user"
            )));
        }

        match rustix::fs::flock(&own, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => {
                let text = "another stream is arriving there; a replication whose source has died \
                            ends within a minute";
                return Err(ReceiveError::Mismatch(text.into()));
            }
            locked => locked.map_err(cannot("lock it"))?,
        }

        Ok(Target {
            state: read_state(&own)?,
            root,
            own,
            sync,
            may_skip: false,
            step_bytes: 0,
            uses_marker: false,
            asks_for_comparison: false,
            save_every: SAVE_EVERY,
        })
    }

    /// Tells that snapshots keep the target's old blocks, so that each change needs space.
    pub fn expect_snapshots(&mut self) {
        self.step_bytes = COPY_BYTES;
    }

    /// Lets a file at the top of the copy show when that lies between two snapshots.
    pub fn use_marker(&mut self) {
        self.uses_marker = true;
        self.update_marker();
    }

    /// A target that refuses the marker must still get its files.
    fn update_marker(&self) {
        if !self.uses_marker {
            return;
        }

        let state = &self.state;
        let is_done = state
            .run
            .as_ref()
            .is_some_and(|run| run.phase == Phase::Done);
        if !is_done && (state.is_torn || state.is_in_place()) {
            let _ = marker::show(&self.root, &self.own);
        } else {
            let _ = marker::remove(&self.root, &self.own);
        }
    }

    /// Makes the spare file. Returns false if the target has no space for it.
    fn keep_spare(&self) -> bool {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let make = || {
            let spare = rustix::fs::openat(&self.own, SPARE, flags, Mode::RUSR | Mode::WUSR)?;
            let lacks_space = (rustix::fs::fstat(&spare)?.st_blocks as u64) < SPARE_BYTES / 512;
            if lacks_space {
                rustix::fs::fallocate(spare, rustix::fs::FallocateFlags::empty(), 0, SPARE_BYTES)
            } else {
                Ok(())
            }
        };

        // A snapshot would keep the blocks of the spare file.
        let is_full = self.step_bytes == 0 && matches!(make(), Err(Errno::NOSPC | Errno::DQUOT));
        if is_full {
            let _ = rustix::fs::unlinkat(&self.own, SPARE, rustix::fs::AtFlags::empty());
        }
        !is_full
    }

    /// Records that damage at the target may have changed any file. The copy then counts as
    /// incomplete until a replication has compared all its bytes.
    ///
    /// # Errors
    /// If the target refuses.
    pub fn doubt_contents(&mut self) -> Result<()> {
        self.state.has_gaps = true;
        self.asks_for_comparison = true;
        self.save()
    }

    /// Removes the files that streams have moved aside.
    ///
    /// # Errors
    /// If the target refuses.
    pub fn empty_aside(&mut self) -> Result<()> {
        tree::remove_all(&self.own, ASIDE.as_bytes())
            .map_err(cannot("remove the files that it has moved aside"))
    }

    /// Frees the spare file if the target is full.
    fn use_spare(&self) -> bool {
        let is_full = facts::free_bytes(&self.own)
            .is_ok_and(|free| free.is_some_and(|free| free < SPARE_BYTES));
        is_full && rustix::fs::unlinkat(&self.own, SPARE, rustix::fs::AtFlags::empty()).is_ok()
    }

    /// Whether it has no names but the receiver's own directory and an empty `lost+found`.
    fn is_empty(&self) -> Result<bool> {
        let is_empty = |name: &[u8]| {
            let dir = rustix::fs::openat(&self.root, name, DIRECTORY, Mode::empty());
            dir.and_then(|dir| tree::names_in(&dir))
                .is_ok_and(|names| names.is_empty())
        };
        let names = tree::names_in(&self.root).map_err(cannot("list it"))?;
        Ok(names.iter().all(|name| {
            name == marker::MARKER.as_bytes()
                || name == OWN_DIRECTORY.as_bytes()
                || name == b"lost+found" && is_empty(name)
        }))
    }

    /// Makes all changes durable, and then the state.
    fn save(&self) -> Result<()> {
        #[cfg(test)]
        tests::risk_death();
        (self.sync)(&self.root).map_err(cannot("make its changes durable"))?;
        let write = || {
            let flags = OFlags::WRONLY
                | OFlags::CREATE
                | OFlags::TRUNC
                | OFlags::NOFOLLOW
                | OFlags::CLOEXEC;
            let mut draft = File::from(rustix::fs::openat(
                &self.own,
                DRAFT,
                flags,
                Mode::RUSR | Mode::WUSR,
            )?);
            draft
                .write_all(&serde_json::to_vec(&self.state)?)
                .and_then(|()| draft.sync_all())?;
            rustix::fs::renameat(&self.own, DRAFT, &self.own, STATE)?;
            io::Result::Ok(rustix::fs::fsync(&self.own)?)
        };

        write()
            .or_else(|error| {
                if self.use_spare() {
                    write()
                } else {
                    Err(error)
                }
            })
            .map_err(cannot("store its state"))?;
        self.update_marker();
        Ok(())
    }

    /// Whether the target has a part of this stream.
    pub fn continues(&self, subject: &Subject) -> bool {
        let identity = |subject: &Subject| {
            (
                subject.from.as_ref().map(|from| from.uuid),
                subject.to.uuid,
                subject.dir.clone(),
            )
        };
        self.state
            .partial()
            .is_some_and(|partial| identity(&partial.subject) == identity(subject))
    }

    /// Fails unless the target can begin a stream.
    fn require_base(&self, subject: &Subject) -> Result<()> {
        let text = match (self.state.base(), &subject.from) {
            _ if self.state.is_torn && self.state.compared.is_none() => {
                format!(
                    "a dropped stream has left it between two snapshots; {FIXES}, or a whole \
                     stream with --force replaces it"
                )
            }
            (Some(own), Some(from)) if from.name == own.name && from.uuid != own.uuid => {
                format!(
                    "its snapshot {} differs from the source's; {FIXES}",
                    own.name
                )
            }
            (Some(own), from) if from.as_ref().is_none_or(|from| from.uuid != own.uuid) => {
                format!(
                    "it has the snapshot {0}, so the stream must come from 'pulsar send --from \
                     {0}'",
                    own.name
                )
            }
            (Some(_), _) if self.state.source != subject.dir => {
                format!(
                    "it is a copy of the directory {}, so 'pulsar send' needs that as --dir",
                    self.state.source
                )
            }
            (None, Some(_)) => "it has received nothing yet, so the stream must come from 'pulsar \
                                send' without --from"
                .into(),
            (None, None) if !self.is_empty()? => "the first stream needs an empty directory; \
                                                  'pulsar replicate verify --repair' adopts one \
                                                  with files"
                .into(),
            _ => return Ok(()),
        };
        Err(ReceiveError::Mismatch(text))
    }

    /// Removes all that a torn copy has.
    fn wipe(&mut self) -> Result<()> {
        let mut names = tree::names_in(&self.root).map_err(cannot("list it"))?;
        names.retain(|name| name != OWN_DIRECTORY.as_bytes());
        for name in &names {
            tree::remove_all(&self.root, name).map_err(cannot("empty it"))?;
        }
        self.state = TargetState {
            known_revert: self.state.known_revert,
            ..TargetState::default()
        };
        self.save()
    }

    /// Makes sure that the target can take a stream, and drops a partial one that this replaces.
    /// Returns the stream's position.
    fn admit(
        &mut self,
        Beginning {
            header, version, ..
        }: &Beginning,
    ) -> Result<u64> {
        let subject = &header.subject;
        let is_in_place = self.state.is_in_place();
        let steps = |header: &Header| {
            (
                header.source,
                header.exclude.clone(),
                header.answers,
                header.plan,
            )
        };

        let replaces_all = self.may_skip && subject.from.is_none();
        if let Some(partial) = self.state.partial() {
            let has_same_steps = self
                .state
                .run
                .as_ref()
                .is_none_or(|run| steps(&run.header) == steps(header));
            let may_drop = match (self.continues(subject), is_in_place) {
                (true, _) if partial.version == *version && has_same_steps => {
                    return Ok(partial.position);
                }
                (true, true) => subject.is_replica || replaces_all,
                (true, false) => true,
                (false, true) => replaces_all,
                (false, false) => {
                    (subject.is_replica || self.may_skip)
                        && self.require_base(subject).map(|()| true)?
                }
            };

            if !may_drop {
                let name = &partial.subject.to.name;
                let command = partial.command();
                let sender = if partial.version < *version {
                    " of 1.0.0-rc.4, which has begun it in version 1"
                } else {
                    ""
                };
                let text = format!(
                    "it has a part of {name}; finish that with '{command}'{sender}, or drop it \
                     with 'pulsar receive --drop'"
                );
                return Err(ReceiveError::Mismatch(text));
            }

            self.drop_run()?;
        }

        if self.state.is_torn && replaces_all {
            self.wipe()?;
        }
        self.require_base(subject)?;
        if subject.from.is_some() && header.exclude[0] != self.state.exclude {
            let text = format!(
                "it leaves out {:?}, so 'pulsar send' needs just those as --exclude",
                self.state.exclude.patterns()
            );
            return Err(ReceiveError::Mismatch(text));
        }
        Ok(0)
    }

    /// Reads a stream whose beginning the caller has read. Unless it is a comparison,
    /// [`Target::commit`] must follow. Returns what the target has refused of a stream of version 1
    /// in place.
    ///
    /// # Errors
    /// If the stream is bad, or does not fit the target. The stored position lets another stream
    /// continue.
    pub fn take(
        &mut self,
        stream: &mut Decoder<impl Read>,
        beginning: &Beginning,
    ) -> Result<Omissions> {
        if let Purpose::Compare(how) = beginning.header.purpose {
            return self
                .compare(stream, &beginning.header, how)
                .map(|()| Omissions::default());
        }

        let position = self.admit(beginning)?;
        let mut beginning = beginning.clone();
        if beginning.skipped > position {
            return Err(ReceiveError::Mismatch(format!(
                "it lacks records of the stream; send it with --resume {position}"
            )));
        }

        // A whole stream needs no more space to stage, but the records of version 1 cannot move a
        // tree afterwards.
        if beginning.header.subject.from.is_none() {
            beginning.header.purpose = if beginning.version == 1 {
                Purpose::InPlace
            } else {
                Purpose::Stage
            };
        }

        let is_in_place =
            self.state.running.is_some() || beginning.header.purpose == Purpose::InPlace;
        if beginning.version == 1 && is_in_place && self.state.run.is_none() {
            let omissions = self.receive(stream, &beginning.header.subject, beginning.skipped)?;
            return self.end_in_place(&beginning.header).map(|()| omissions);
        }

        self.stage(stream, &beginning)
            .map(|()| Omissions::default())
    }

    /// Drops the stream that the target has in part. If that has begun to change the copy, the copy
    /// is torn.
    ///
    /// # Errors
    /// If the target refuses.
    pub fn drop_run(&mut self) -> Result<()> {
        self.keep_waiting_inodes()?;
        let is_in_place = self.state.is_in_place();
        let was_staged = self.state.run.take().is_some();
        if is_in_place {
            self.state.is_torn = self.state.current.is_some() || !self.is_empty()?;
            self.state.running = None;
            self.state.compared = None;
            // A full target may need the space of its staging directories first.
            let _ = self.save();
        } else if let Ok(dir) = self.run_directory() {
            tree::remove_all(&dir, LOGS[NAMES].as_bytes())
                .map_err(cannot("empty its staging directory"))?;
            rustix::fs::fsync(&dir).map_err(cannot("empty its staging directory"))?;
        }

        self.clear(RUN).and_then(|()| self.clear(STAGING))?;
        // Without its log, a staged stream counts for nothing.
        self.save().or_else(|error| {
            if was_staged && !is_in_place {
                Ok(())
            } else {
                Err(error)
            }
        })
    }

    /// Drops a stream on a target whose own snapshots tell what has changed. The next stream then
    /// finds that, and refuses.
    ///
    /// # Errors
    /// If the target refuses.
    pub fn forget_stream(&mut self) -> Result<()> {
        self.state.is_torn = false;
        self.state.compared = None;
        if self.state.is_in_place() {
            self.end_stream()
        } else {
            self.drop_run()
        }
    }

    /// Records that the target has a snapshot of a directory of the source.
    ///
    /// # Errors
    /// If the target refuses.
    pub fn finish(&mut self, version: &Version, source: &record::Path) -> Result<()> {
        let state = &mut self.state;
        match state.run.take().filter(|run| run.phase == Phase::Done) {
            Some(Run {
                header,
                version,
                tally,
                ..
            }) => {
                if header.subject.from.is_none() {
                    state.differences = Default::default();
                }
                state.numbered_by = if version > 1 {
                    header.source
                } else {
                    state.numbered_by
                };
                let [_, exclude] = header.exclude;

                // The streams have not carried the renames and removals that damage has hidden.
                let is_readable_again = !state.tally.unreadable.is_subset(&tally.unreadable);
                state.tally = tally;
                if is_readable_again || self.asks_for_comparison {
                    state.tally.doubt_names();
                }
                state.exclude = exclude;
            }
            None if state.base().is_none_or(|base| base.uuid != version.uuid) => {
                state.tally.lacks.clear();
                state.tally.unreadable.clear();
            }
            None => {}
        }

        state.current = Some(version.clone());
        state.source = source.clone();
        state.compared = None;
        state.is_foreign &= state.pending() > 0;
        state.is_torn = false;
        self.end_stream()?;
        self.keep_spare();
        Ok(())
    }

    /// The state comes first, because a stream that continues needs the staging directory.
    fn end_stream(&mut self) -> Result<()> {
        self.state.running = None;
        self.state.run = None;
        self.save()?;
        self.clear(RUN).and_then(|()| self.clear(STAGING))
    }

    fn clear(&self, staging: &str) -> Result<()> {
        tree::remove_all(&self.own, staging.as_bytes())
            .map_err(cannot("empty its staging directory"))
    }
}

/// Removes a directory with all below it, whatever its modes and flags.
pub(crate) fn remove_tree(dir: &Path) -> io::Result<()> {
    let above = rustix::fs::open(dir.parent().unwrap_or(dir), DIRECTORY, Mode::empty())?;
    Ok(tree::remove_all(
        &above,
        dir.file_name().unwrap_or_default().as_encoded_bytes(),
    )?)
}

impl Drop for Target<'_> {
    /// A refused stream leaves nothing behind.
    fn drop(&mut self) {
        if tree::names_in(&self.own).is_ok_and(|names| names.is_empty()) {
            let remove =
                || rustix::fs::unlinkat(&self.root, OWN_DIRECTORY, rustix::fs::AtFlags::REMOVEDIR);
            let _ = tree::change_unseen(&self.root, remove);
        }
    }
}

#[cfg(test)]
mod tests;
