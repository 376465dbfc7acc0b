//! Applies a stream to any directory. It needs no cluster.
//!
//! Invariants:
//! - The stored position never names a record whose effect is not durable.
//! - A record is applied only after its frame has passed its checksum.
//! - Two receivers never work in one target.
//!
//! Excludes: the effect of each record (`tree`), and the snapshots of a target that is Pulsar (the caller).

mod tree;

use crate::transfer::OWN_DIRECTORY;
use crate::transfer::record::{Decoder, Record, StreamError, Subject, Version};
use rustix::fs::{AtFlags, FlockOperation, Mode, OFlags};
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
/// The interval at which the receiver stores its position.
const SAVE_EVERY: Duration = Duration::from_secs(5);

/// What a target has received.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetState {
    /// The snapshot of the last complete stream.
    pub current: Option<Version>,
    /// The stream that it has in part, and the number of its durable records.
    pub running: Option<(Subject, u64)>,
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
        match rustix::fs::flock(&own, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => return Err(ReceiveError::Mismatch("another stream is arriving there".into())),
            locked => locked.map_err(cannot("lock it"))?,
        }
        Ok(Target { state: read_state(&own)?, root, own, sync })
    }

    /// Whether it has no names but the receiver's own directory and an empty `lost+found`.
    ///
    /// # Errors
    /// If it cannot be listed.
    pub fn is_empty(&self) -> Result<bool> {
        let is_empty = |name: &[u8]| {
            let dir = rustix::fs::openat(&self.root, name, DIRECTORY, Mode::empty());
            dir.and_then(|dir| tree::names_in(&dir)).is_ok_and(|names| names.is_empty())
        };
        let names = tree::names_in(&self.root).map_err(cannot("list it"))?;
        Ok(names.iter().all(|name| name == OWN_DIRECTORY.as_bytes() || name == b"lost+found" && is_empty(name)))
    }

    /// Makes all changes durable, and then the state.
    ///
    /// # Errors
    /// If the target refuses.
    pub fn save(&self) -> Result<()> {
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

    /// The number of records of a stream that the target has. Fails if it cannot take the stream.
    fn position_in(&self, subject: &Subject, skipped: u64) -> Result<u64> {
        let mismatch = |text: String| Err(ReceiveError::Mismatch(text));
        let TargetState { current, running } = &self.state;
        let is_same = |a: &Option<Version>, b: &Option<Version>| a.as_ref().map(|a| a.uuid) == b.as_ref().map(|b| b.uuid);
        let position = match (running, current) {
            (Some((own, position)), _)
                if is_same(&own.from, &subject.from) && (own.to.uuid, &own.dir) == (subject.to.uuid, &subject.dir) =>
            {
                *position
            }
            (Some((own, position)), _) => {
                let (name, from) =
                    (&own.to.name, own.from.as_ref().map(|from| format!(" --from {}", from.name)).unwrap_or_default());
                return mismatch(format!(
                    "it has a part of {name}; finish that with 'pulsar send FS@{name}{from} --resume {position}'"
                ));
            }
            (None, Some(own)) if !is_same(current, &subject.from) => {
                return mismatch(format!(
                    "it has the snapshot {0}, so the stream must come from 'pulsar send --from {0}'",
                    own.name
                ));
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
    pub fn receive(
        &mut self,
        stream: &mut Decoder<impl Read>,
        subject: &Subject,
        skipped: u64,
        tell: &mut dyn FnMut(u64),
    ) -> Result<Omissions> {
        let mut position = self.position_in(subject, skipped)?;
        let mut tree = Tree::new(&self.root, &self.own, "staging").map_err(cannot("write in it"))?;
        let mut store = |position| {
            self.state.running = Some((subject.clone(), position));
            self.save().map(|()| Instant::now())
        };
        let mut saved = store(position)?;
        for number in skipped.. {
            let record = match stream.record() {
                Ok(Record::End) => break,
                Ok(record) => record,
                Err(error) => return store(position).and(Err(error.into())),
            };
            tell(stream.bytes);
            if number == position {
                tree.apply(&record)?;
                position += 1;
                if record == Record::Barrier || saved.elapsed() > SAVE_EVERY {
                    saved = store(position)?;
                }
            }
        }
        store(position)?;
        Ok(tree.omissions)
    }

    /// Records that the target has a snapshot.
    ///
    /// # Errors
    /// If the target refuses.
    pub fn finish(&mut self, version: Option<Version>) -> Result<()> {
        tree::remove_all(&self.own, b"staging").map_err(cannot("empty its staging directory"))?;
        self.state = TargetState { current: version, running: None };
        self.save()
    }

    /// Applies a stream between two snapshots of the target itself. It stores no position, because a new stream can start anywhere.
    ///
    /// # Errors
    /// If the stream is bad, or the target refuses.
    pub fn restore(&mut self, stream: &mut Decoder<impl Read>) -> Result<Omissions> {
        let clear = || tree::remove_all(&self.own, b"restore").map_err(cannot("empty its staging directory"));
        clear()?;
        let mut tree = Tree::new(&self.root, &self.own, "restore").map_err(cannot("write in it"))?;
        loop {
            match stream.record()? {
                Record::End => break,
                record => tree.apply(&record)?,
            }
        }
        clear().and_then(|()| (self.sync)(&self.root).map_err(cannot("make its changes durable")))?;
        Ok(tree.omissions)
    }
}

impl Drop for Target<'_> {
    /// A restore and a refused stream leave nothing behind.
    fn drop(&mut self) {
        if tree::names_in(&self.own).is_ok_and(|names| names.is_empty()) {
            let _ = tree::keeping_times(&self.root, || rustix::fs::unlinkat(&self.root, OWN_DIRECTORY, AtFlags::REMOVEDIR));
        }
    }
}
