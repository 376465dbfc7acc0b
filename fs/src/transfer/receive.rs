//! Applies a stream to any directory. It needs no cluster.
//!
//! Invariants:
//! - The stored position never names a record whose effect is not durable.
//! - The stored state shows a gap before the receiver skips a record.
//! - A record is applied only after its frame has passed its checksum.
//! - Two receivers never work in one target.
//!
//! Excludes: the effect of each record (`tree`), and the snapshots of a target that is Pulsar (the caller).

mod tree;

use crate::transfer::OWN_DIRECTORY;
use crate::transfer::record::{self, Decoder, Record, StreamError, Subject, Version};
use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;
use tree::{DIRECTORY, Tree};

pub use tree::Omissions;

const STATE: &str = "state.json";
const DRAFT: &str = "state.new";
/// The staging directories of a stream and of a restore.
const STAGING: &str = "staging";
const RESTORING: &str = "restore";
/// The interval at which the receiver stores its position.
const SAVE_EVERY: Duration = Duration::from_secs(5);

/// What a target has received.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetState {
    /// The snapshot of the last complete stream.
    pub current: Option<Version>,
    /// The directory of the source that this stream has carried.
    pub source: record::Path,
    /// The stream that it has in part, and the number of its durable records.
    pub running: Option<(Subject, u64)>,
    /// Whether it lacks files that it has refused. Later streams then skip such files too, because they build on them.
    #[serde(default)]
    pub has_gaps: bool,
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
}

impl ReceiveError {
    /// Whether the same stream can succeed if it arrives whole.
    pub fn is_of_stream(&self) -> bool {
        matches!(self, ReceiveError::Stream(_))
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
    /// Its state.
    pub state: TargetState,
    /// Whether a stream continues without the files that the target refuses.
    pub may_skip: bool,
}

fn read_state(own: &OwnedFd) -> Result<TargetState> {
    let file = match rustix::fs::openat(own, STATE, OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()) {
        Err(Errno::NOENT) => return Ok(TargetState::default()),
        file => File::from(file.map_err(cannot("read its state"))?),
    };
    serde_json::from_reader(io::BufReader::new(file)).map_err(cannot("read its state"))
}

impl TargetState {
    /// Reads the state of a directory without changing anything. A missing directory has received nothing.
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
        let root = rustix::fs::open(dir, DIRECTORY - OFlags::NOFOLLOW, Mode::empty()).map_err(cannot("open it"))?;
        let own = tree::make_directory(&root, OWN_DIRECTORY).map_err(cannot("write in it"))?;
        // Another owner could exchange the inodes that wait there.
        if rustix::fs::fstat(&own).map_err(cannot("open it"))?.st_uid != rustix::process::geteuid().as_raw() {
            return Err(ReceiveError::Mismatch(format!("its directory {OWN_DIRECTORY} belongs to another user")));
        }
        match rustix::fs::flock(&own, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => {
                let text = "another stream is arriving there; a replication whose source has died ends within a minute";
                return Err(ReceiveError::Mismatch(text.into()));
            }
            locked => locked.map_err(cannot("lock it"))?,
        }
        Ok(Target { state: read_state(&own)?, root, own, sync, may_skip: false })
    }

    /// Whether it has no names but the receiver's own directory and an empty `lost+found`.
    fn is_empty(&self) -> Result<bool> {
        let is_empty = |name: &[u8]| {
            let dir = rustix::fs::openat(&self.root, name, DIRECTORY, Mode::empty());
            dir.and_then(|dir| tree::names_in(&dir)).is_ok_and(|names| names.is_empty())
        };
        let names = tree::names_in(&self.root).map_err(cannot("list it"))?;
        Ok(names.iter().all(|name| name == OWN_DIRECTORY.as_bytes() || name == b"lost+found" && is_empty(name)))
    }

    /// Makes all changes durable, and then the state.
    fn save(&self) -> Result<()> {
        (self.sync)(&self.root).map_err(cannot("make its changes durable"))?;
        let write = || {
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let mut draft = File::from(rustix::fs::openat(&self.own, DRAFT, flags, Mode::RUSR | Mode::WUSR)?);
            draft.write_all(&serde_json::to_vec(&self.state)?).and_then(|()| draft.sync_all())?;
            rustix::fs::renameat(&self.own, DRAFT, &self.own, STATE)?;
            io::Result::Ok(rustix::fs::fsync(&self.own)?)
        };
        write().map_err(cannot("store its state"))
    }

    /// Whether the target has a part of this stream.
    pub fn continues(&self, subject: &Subject) -> bool {
        let identity = |subject: &Subject| (subject.from.as_ref().map(|from| from.uuid), subject.to.uuid, subject.dir.clone());
        self.state.running.as_ref().is_some_and(|(own, _)| identity(own) == identity(subject))
    }

    /// The number of records of a stream that the target has. Fails if it cannot take the stream.
    fn position_in(&self, subject: &Subject, skipped: u64) -> Result<u64> {
        let mismatch = |text: String| Err(ReceiveError::Mismatch(text));
        let TargetState { current, source, running, .. } = &self.state;
        let position = match (running, current) {
            (Some((_, position)), _) if self.continues(subject) => *position,
            (Some((own, position)), _) => {
                let (name, from) =
                    (&own.to.name, own.from.as_ref().map(|from| format!(" --from {}", from.name)).unwrap_or_default());
                return mismatch(format!(
                    "it has a part of {name}; finish that with 'pulsar send FS@{name}{from} --resume {position}'"
                ));
            }
            (None, Some(own)) if subject.from.as_ref().is_some_and(|from| from.name == own.name && from.uuid != own.uuid) => {
                return mismatch(format!("its snapshot {} differs from the source's; choose an empty directory", own.name));
            }
            (None, Some(own)) if subject.from.as_ref().is_none_or(|from| from.uuid != own.uuid) => {
                return mismatch(format!(
                    "it has the snapshot {0}, so the stream must come from 'pulsar send --from {0}'",
                    own.name
                ));
            }
            (None, Some(_)) if *source != subject.dir => {
                return mismatch(format!("it is a copy of the directory {source}, so 'pulsar send' needs that as --dir"));
            }
            (None, None) if subject.from.is_some() => {
                return mismatch("it has received nothing yet, so the stream must come from 'pulsar send' without --from".into());
            }
            (None, None) if !self.is_empty()? => return mismatch("the first stream needs an empty directory".into()),
            (None, _) => 0,
        };
        if skipped > position {
            mismatch(format!("it lacks records of the stream; send it with --resume {position}"))
        } else {
            Ok(position)
        }
    }

    /// Applies a stream whose beginning the caller has read. The caller must then call [`Target::finish`].
    ///
    /// # Errors
    /// If the stream is bad, or does not fit the target. The stored position lets another stream continue.
    pub fn receive(&mut self, stream: &mut Decoder<impl Read>, subject: &Subject, skipped: u64) -> Result<Omissions> {
        let mut position = self.position_in(subject, skipped)?;
        if self.state.running.is_none() {
            self.clear(STAGING)?;
        }
        let mut tree = Tree::new(&self.root, &self.own, STAGING).map_err(cannot("write in it"))?;
        let mut saved = self.store(subject, position)?;
        for number in skipped.. {
            let record = match stream.record() {
                Ok(Record::End) => break,
                Ok(record) => record,
                Err(error) => return self.store(subject, position).and(Err(error.into())),
            };
            if number == position {
                match tree.apply(&record) {
                    Err(why @ ReceiveError::File(..)) if self.may_skip || (self.state.has_gaps && !tree.would_drop(&record)) => {
                        if !std::mem::replace(&mut self.state.has_gaps, true) {
                            saved = self.store(subject, position)?;
                        }
                        tree.skip(&record, &why)?;
                    }
                    applied => applied?,
                }
                position += 1;
                if record == Record::Barrier || saved.elapsed() > SAVE_EVERY {
                    saved = self.store(subject, position)?;
                }
            }
        }
        self.store(subject, position)?;
        Ok(tree.omissions)
    }

    fn store(&mut self, subject: &Subject, position: u64) -> Result<Instant> {
        self.state.running = Some((subject.clone(), position));
        self.save().map(|()| Instant::now())
    }

    /// Records that the target has a snapshot of a directory of the source.
    ///
    /// # Errors
    /// If the target refuses.
    pub fn finish(&mut self, version: &Version, source: &record::Path) -> Result<()> {
        (self.state.current, self.state.source) = (Some(version.clone()), source.clone());
        self.end_stream()
    }

    /// The state comes first, because a stream that continues needs the staging directory.
    fn end_stream(&mut self) -> Result<()> {
        self.state.running = None;
        self.save()?;
        self.clear(STAGING)
    }

    fn clear(&self, staging: &str) -> Result<()> {
        tree::remove_all(&self.own, staging.as_bytes()).map_err(cannot("empty its staging directory"))
    }

    /// Applies a stream between two snapshots of the target itself. It stores no position, because a new stream can start anywhere.
    ///
    /// # Errors
    /// If the stream is bad, or the target refuses.
    pub fn restore(&mut self, stream: &mut Decoder<impl Read>) -> Result<Omissions> {
        // The position of a partial stream means nothing in the restored tree.
        if self.state.running.is_some() {
            self.end_stream()?;
        }
        self.clear(RESTORING)?;
        let mut tree = Tree::new(&self.root, &self.own, RESTORING).map_err(cannot("write in it"))?;
        loop {
            match stream.record()? {
                Record::End => break,
                record => tree.apply(&record)?,
            }
        }
        self.clear(RESTORING).and_then(|()| (self.sync)(&self.root).map_err(cannot("make its changes durable")))?;
        Ok(tree.omissions)
    }
}

impl Drop for Target<'_> {
    /// A restore and a refused stream leave nothing behind.
    fn drop(&mut self) {
        if tree::names_in(&self.own).is_ok_and(|names| names.is_empty()) {
            let _ = tree::remove_unseen(&self.root, OWN_DIRECTORY);
        }
    }
}

#[cfg(test)]
mod tests;
