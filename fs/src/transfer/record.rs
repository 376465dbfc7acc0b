//! The frames of a stream, and the records of version 1. `docs/internals/format.md` describes them.
//!
//! Invariant: the types are the format of version 1. So their fields never change, and new variants
//! need a new version.

use super::step::{Header, StreamStep};
use crate::ops::Flags;
use crate::store::directory::check_name;
use crate::{FileKind, Time};
use bytes::Bytes;
use cluster::VecMap;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::{self, Read};

const MAGIC: &[u8; 8] = b"PLSRSEND";
/// The versions that this program reads.
pub const VERSIONS: [u32; 2] = [1, 2];
/// The size limit of a record.
pub const RECORD_BYTES_MAX: usize = 2 << 20;

/// The first bytes of a blake3.
pub type Checksum = [u8; 16];

/// A path below the target, without a leading slash. The empty one is the target itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Path(pub Bytes);

impl Path {
    /// The path of a name in this directory.
    #[must_use]
    pub fn join(&self, name: &[u8]) -> Path {
        Path(
            [
                &self.0[..],
                if self.0.is_empty() { b"" } else { b"/" },
                name,
            ]
            .concat()
            .into(),
        )
    }

    /// The names, from the top down.
    pub fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.0
            .split(|byte| *byte == b'/')
            .filter(|_| !self.0.is_empty())
    }

    /// The directory, and the last name.
    #[must_use]
    pub fn split(&self) -> Option<(Path, Bytes)> {
        let start = self.0.len() - self.names().last()?.len();
        Some((
            Path(self.0.slice(..start.saturating_sub(1))),
            self.0.slice(start..),
        ))
    }

    /// Whether the path leads downwards, and not into the receiver's own directory.
    pub fn is_proper(&self) -> bool {
        self.names()
            .all(|name| check_name(name).is_ok() && name != b"." && name != b"..")
            && self.names().next() != Some(super::OWN_DIRECTORY.as_bytes())
    }
}

impl std::fmt::Display for Path {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{:?}",
            String::from_utf8_lossy(if self.0.is_empty() { b"." } else { &self.0 })
        )
    }
}

/// A snapshot, as both sites know it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The snapshot's name at the source.
    pub name: String,
    /// Its identity.
    pub uuid: [u8; 16],
    /// The time of its snapshot point, in seconds since 1970.
    pub taken: u64,
}

/// The subject of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subject {
    /// The snapshot that the target must have. `None` if it must be empty.
    pub from: Option<Version>,
    /// The snapshot that it has afterwards.
    pub to: Version,
    /// The directory of the source that the target stands for.
    pub dir: Path,
    /// Whether a replication sends it.
    pub is_replica: bool,
}

/// Describes an inode that the receiver must create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewInode {
    /// Its type.
    pub kind: FileKind,
    /// The number of a device, in the kernel's encoding.
    pub rdev: u32,
    /// The target of a symbolic link.
    pub target: Bytes,
}

/// All attributes of an inode.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Facts {
    /// The size, which counts only for a regular file.
    pub size: u64,
    /// The permission bits.
    pub mode: u32,
    /// The owner.
    pub uid: u32,
    /// The group.
    pub gid: u32,
    /// The last access.
    pub atime: Time,
    /// The last change of the data.
    pub mtime: Time,
    /// The flags of `chattr`.
    pub flags: Flags,
    /// The extended attributes, with the access lists.
    pub xattrs: VecMap<Vec<u8>, Bytes>,
}

/// One step. The receiver may repeat all steps since the last barrier. Numbers are those of the
/// source's inodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// The first record, with the number of records that the sender skips after it.
    Begin(Subject, u64),
    /// Remove a name, with all below it.
    Remove(Path),
    /// Move a name into the staging directory.
    Take(Path, u64),
    /// Give a file a further name in the staging directory.
    Hold(Path, u64),
    /// Make all earlier records durable, because later ones change the meaning of their paths.
    Barrier,
    /// Give an inode of the staging directory a name.
    Put(Path, u64),
    /// Make an inode.
    Make(Path, NewInode),
    /// Give the second path's inode the first as a further name.
    Link(Path, Path),
    /// Write bytes at an offset.
    Write(Path, u64, Bytes),
    /// Make a hole at an offset, with a length.
    Punch(Path, u64, u64),
    /// Set the size and all attributes.
    Facts(Path, Facts),
    /// The last record.
    End,
}

pub(super) fn checksum(previous: &Checksum, record: &[u8]) -> Checksum {
    let mut sum = Checksum::default();
    blake3::Hasher::new()
        .update(previous)
        .update(record)
        .finalize_xof()
        .fill(&mut sum);
    sum
}

/// Gives an encoded record its frame. Returns the frame's checksum.
pub(crate) fn frame(bytes: &mut Vec<u8>, previous: &Checksum, record: &[u8]) -> Checksum {
    let sum = checksum(previous, record);
    for part in &[&(record.len() as u32).to_le_bytes()[..], &sum, record] {
        bytes.extend_from_slice(part);
    }
    sum
}

/// Turns records into frames.
#[derive(Debug)]
pub struct Encoder {
    /// The bytes that the caller has not taken yet.
    pub bytes: Vec<u8>,
    previous: Checksum,
}

impl Default for Encoder {
    fn default() -> Self {
        Encoder::of_version(1)
    }
}

impl Encoder {
    /// Begins a stream.
    pub fn of_version(version: u32) -> Encoder {
        Encoder {
            bytes: [&MAGIC[..], &version.to_le_bytes()].concat(),
            previous: Checksum::default(),
        }
    }

    /// Adds a record or a step. Returns false if it is too large.
    pub fn add(&mut self, record: &impl Serialize) -> bool {
        let Some(encoded) = postcard::to_vec(record)
            .ok()
            .filter(|bytes| bytes.len() <= RECORD_BYTES_MAX)
        else {
            return false;
        };
        self.previous = frame(&mut self.bytes, &self.previous, &encoded);
        true
    }
}

/// Why a receiver refuses a stream.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// The input has no proper beginning.
    #[error("the input is not a stream of 'pulsar send'")]
    Foreign,
    /// Its version is unknown.
    #[error("the stream has version {0}, and this program reads only versions 1 and 2; upgrade it")]
    Version(u32),
    /// The stream ends before its last record.
    #[error("the stream is cut off after {0} bytes")]
    CutOff(u64),
    /// A frame fails its checks.
    #[error("the stream is damaged after {0} bytes")]
    Damaged(u64),
    /// The input fails.
    #[error("cannot read the stream: {0}")]
    Input(io::Error),
}

/// The beginning of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Beginning {
    /// Its header. Version 1 has only the subject.
    pub header: Header,
    /// The version of the stream's format.
    pub version: u32,
    /// The number of records that the sender has skipped.
    pub skipped: u64,
}

/// Checks frames, and returns their records.
#[derive(Debug)]
pub struct Decoder<R> {
    input: R,
    /// The size of the good frames so far.
    pub bytes: u64,
    /// The checksum of the last frame. In a receiver's log each frame stands alone.
    previous: Option<Checksum>,
}

impl<R: Read> Decoder<R> {
    /// Reads the beginning of a stream.
    ///
    /// # Errors
    /// If the stream is foreign, damaged or cut off.
    pub fn begin(input: R) -> Result<(Self, Beginning), StreamError> {
        let mut decoder = Decoder {
            input,
            bytes: 0,
            previous: Some([0; 16]),
        };
        let mut magic = [0; 8];
        let mut version = [0; 4];
        decoder.fill(&mut magic)?;
        if magic != *MAGIC {
            return Err(StreamError::Foreign);
        }

        decoder.fill(&mut version)?;
        decoder.bytes = 12;
        let version = u32::from_le_bytes(version);
        let (header, skipped) = match version {
            1 => match decoder.record()? {
                Record::Begin(subject, skipped) => (
                    Header {
                        subject,
                        ..Header::default()
                    },
                    skipped,
                ),
                _ => return Err(StreamError::Foreign),
            },
            2 => match decoder.step()? {
                StreamStep::Begin(header, skipped) => (*header, skipped),
                _ => return Err(StreamError::Foreign),
            },
            other => return Err(StreamError::Version(other)),
        };

        Ok((
            decoder,
            Beginning {
                header,
                version,
                skipped,
            },
        ))
    }

    /// Reads the beginning of a stream of version 1. Returns its subject, and the number of records
    /// that the sender has skipped.
    ///
    /// # Errors
    /// If the stream is foreign, damaged or cut off.
    pub fn open(input: R) -> Result<(Self, Subject, u64), StreamError> {
        match Decoder::begin(input)? {
            (
                decoder,
                Beginning {
                    header,
                    version: 1,
                    skipped,
                },
            ) => Ok((decoder, header.subject, skipped)),
            _ => Err(StreamError::Foreign),
        }
    }

    pub(super) fn of_log(input: R) -> Self {
        Decoder {
            input,
            bytes: 0,
            previous: None,
        }
    }

    fn fill(&mut self, buffer: &mut [u8]) -> Result<(), StreamError> {
        self.input
            .read_exact(buffer)
            .map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => StreamError::CutOff(self.bytes),
                _ => StreamError::Input(error),
            })
    }

    /// Reads the next record.
    ///
    /// # Errors
    /// If the stream is damaged or cut off.
    pub fn record(&mut self) -> Result<Record, StreamError> {
        self.frame()
    }

    /// Reads the next step of version 2.
    ///
    /// # Errors
    /// If the stream is damaged or cut off.
    pub fn step(&mut self) -> Result<StreamStep, StreamError> {
        self.frame()
    }

    fn frame<T: DeserializeOwned>(&mut self) -> Result<T, StreamError> {
        let mut length = [0; 4];
        let mut sum = Checksum::default();
        self.fill(&mut length)?;
        self.fill(&mut sum)?;
        let header_bytes = length.len() + sum.len();

        // Check the length first, so that a damaged one cannot exhaust the memory.
        let length = u32::from_le_bytes(length) as usize;
        if length > RECORD_BYTES_MAX {
            return Err(StreamError::Damaged(self.bytes));
        }
        let mut encoded = vec![0; length];
        self.fill(&mut encoded)?;

        if checksum(&self.previous.unwrap_or_default(), &encoded) != sum {
            return Err(StreamError::Damaged(self.bytes));
        }
        let record =
            postcard::from_bytes(&encoded).map_err(|_| StreamError::Damaged(self.bytes))?;
        self.previous = self.previous.map(|_| sum);
        self.bytes += (header_bytes + length) as u64;
        Ok(record)
    }
}
