//! The facts about a mount that the next daemon needs after a restart or a crash. Noting one costs
//! no system call.
//!
//! Invariants:
//! - The daemon notes a fact before it sends the reply that makes the kernel rely on the fact.
//! - One process writes at a time: the daemon while it serves the mount, and otherwise the
//!   descriptor keeper.
//! - A descriptor keeper may be older than the daemon. It skips the kinds of facts that it does not
//!   know, and the words that it does not use. Any other change of the encoding needs a new
//!   `MAGIC`.
//! - The memory ends with its last process. So a named file has a copy of the facts, without the
//!   kernel's inodes and names. A full file system costs only that copy.
//!
//! Excludes: what the next daemon concludes from the facts (`outlive::inherited`).

mod anchored;
pub(crate) mod handle_bits;
mod mirrored;
mod names;
mod numbers;
pub(crate) mod slots;
mod values;

pub(crate) use anchored::Anchored;
pub(crate) use mirrored::Mirrored;
pub(crate) use names::CachedName;
pub(crate) use numbers::Numbers;
pub use values::WritebackFailure;
pub(crate) use values::{Concern, Greeting, LastEcho};

use crate::caller::{Program, Ticks};
use cluster::config::SnapshotPoint;
use cluster::numbering::Numbering;
use cluster::{Epoch, FsId, NodeId};
use foldhash::HashMap;
use fs::{FileKind, Ino};
use fuser::FileHandle;
use linux::Device;
use parking_lot::Mutex;
use sld::locks::{LockKind, LockRange, LockSpace, LockTarget};
use sld::{Claim, ObjectId};
use slots::{Slots, Words};
use std::collections::BTreeMap;
use std::collections::hash_map::Entry;
use std::fs::File;
use std::io;
use std::num::NonZeroU32;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

const MAGIC: u64 = u64::from_le_bytes(*b"ledger 1");

/// The words of slot 0.
#[derive(Clone, Copy)]
enum Head {
    /// `MAGIC`, or 0 if a fact has found no space.
    Magic,
    /// The highest slot that was ever used.
    Last,
    /// An epoch in which this node held the noted locks, and the mount had followed all reverts.
    Epoch,
    /// The number of crashes that the mount has survived.
    Crashes,
    /// A number that names the daemon that serves the mount.
    Signature,
}

/// Something that is true of a mount. `node` is the key of an inode that the kernel has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Fact {
    /// The kernel has begun the session.
    Greeted(Greeting),
    /// A file is open.
    Open { handle: u64, node: u64 },
    /// An owner has taken locks through a handle.
    Owner { handle: u64, owner: u64 },
    /// A handle must report lost data.
    Owes { handle: u64 },
    /// A write through a handle has failed.
    Failed { handle: u64 },
    /// A program has opened a handle, or has taken a lock through it.
    Holder { handle: u64, program: Program },
    /// All calls through a handle fail. With `is_shared`, nobody can open its file for reading.
    Spoiled {
        node: u64,
        handle: u64,
        is_shared: bool,
    },
    /// A program has lost the locks of a handle.
    LostLock {
        ino: Ino,
        handle: u64,
        program: Program,
    },
    /// A program knows contents that are not durable.
    Seen(Seen),
    /// A program knew contents that a file has lost at the time `at`.
    Affected {
        ino: Ino,
        generation: u64,
        program: Program,
        at: Ticks,
    },
    /// A process has got no error for a call of its session that was lost at the time `at`.
    Untold { process: u32, at: Ticks, ino: Ino },
    /// A process holds a lock.
    Lock(Claim),
    /// A call has changed an inode, and is not durable.
    Unsaved { ino: u64 },
    /// Like `Unsaved`, for a call of the driver of the volumes. See [`crate::caller::DRIVER_NAME`].
    UnsavedByDriver { ino: u64 },
    /// An inode has lost changes, and no `fsync` has reported that.
    Unreported { ino: u64, report: Report },
    /// A session has changed an inode, and the change is not durable. The session began before the
    /// time `at`.
    Author { ino: u64, session: u32, at: u64 },
    /// The session that had this id at the time `at` may change nothing. It has lost a change of
    /// `ino`, or that is 0.
    Blocked { session: u32, at: u64, ino: Ino },
    /// A process may store into the pages of a file.
    Mapper {
        node: u64,
        handle: u64,
        process: u32,
    },
    /// A mapped file had this time of change when this node last wrote it, or gave it a mapper.
    Stamp { node: u64, changed: (i64, u32) },
    /// The kernel's pages of a file lack no foreign change up to this version and time of change.
    Watched {
        node: u64,
        version: u64,
        changed: (i64, u32),
    },
    /// Node 1 is a hidden root, and the file system's root has its own number.
    HiddenRoot,
    /// The mount shows this snapshot. Its name may belong to another one by now.
    Pinned(SnapshotPoint),
    /// The kernel has these numbers for the nodes. Without this fact, they are `Plain`.
    Numbered(Numbering),
    /// Since the time `at`, calls fail instead of waiting for a daemon. `is_stop`: no crash is the
    /// reason. The fact counts only while the mount state has this `signature`.
    Unserved {
        at: Ticks,
        is_stop: bool,
        signature: u64,
    },
    /// A daemon has served such a mount again since the time `at`. The handles with a number below
    /// `first` are from before.
    Resumed { at: Ticks, first: u64 },
    /// The kernel has released a handle while the mount was unserved.
    Closed { handle: u64 },
    /// The node's record of losses has this unsaved inode already, or a note for it does.
    Recorded { ino: u64 },
    /// A program has lost a lock together with the mount that this one has replaced.
    StrandedLock(StrandedLock),
    /// The mount shows this file system. Its name may belong to another one after a stop.
    Shows { fs: u64, root: Ino },
    /// A handle from before a revert allows stores into mappings.
    Abandoned { ino: Ino, handle: u64 },
    /// The last loss of a file is a failed write-back of its mapped pages.
    FailedWriteback { ino: Ino, failure: WritebackFailure },
    /// The file system keeps a removed file, because the kernel holds it.
    Kept { ino: Ino, generation: u64 },
    /// A node's changes have had their events up to this [`fs::feed::Position`].
    Followed { writer: NodeId, words: [u64; 4] },
    /// Some changes since this time of day have had no events.
    Unswept { since_ns: u64, concern: Concern },
    /// The watchers have last missed changes at this time, in seconds since 1970.
    Missed { at_s: u64 },
    /// A process makes the echoes of a daemon.
    Echo(LastEcho),
    /// A process runs this version of the file of a handle.
    Runs {
        node: u64,
        handle: u64,
        version: u64,
        process: u32,
    },
    /// Programs could write to a file while this node was away, after an epoch. The mount has yet
    /// to find out whether others have overtaken them.
    Unguarded { node: u64, after: Epoch },
    /// A file has stores into its mappings that no program has synced.
    Stored { node: u64 },
    /// `pulsar-helper` listens at the address with this random part.
    Helper { key: u64 },
    /// That process may hold a lock on a directory.
    Proxy { ino: Ino },
}

/// A lock on a mount whose connection has ended. The kernel reports no `close` there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct StrandedLock {
    pub(crate) program: Program,
    pub(crate) ino: Ino,
    /// The dead mount's device, if the daemon has seen that mount.
    pub(crate) device: Option<Device>,
}

/// A program that would see a file go back if a call were lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Seen {
    pub(crate) ino: Ino,
    /// 0 if the mount does not know it.
    pub(crate) generation: u64,
    pub(crate) program: Program,
    /// The call has given the file's name to another one. So only that name would go back, and no
    /// open handle.
    pub(crate) is_replaced: bool,
}

/// A mount's record of a loss that no `fsync` has reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Report {
    /// The generation that has lost the changes, if the mount is sure of it.
    pub(crate) generation: Option<u64>,
    /// A `close` has failed because of the loss.
    pub(crate) at_close: bool,
    /// A `rename` has failed because of the loss.
    pub(crate) at_rename: bool,
}

/// An inode that the kernel knows. These are many and change often, so `KernelCache` remembers
/// their slots itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Known {
    pub(crate) node: u64,
    pub(crate) generation: u64,
    pub(crate) lookups: u32,
    pub(crate) is_file: bool,
    /// `None` if the mount does not know it, as for the inodes of snapshots.
    pub(crate) kind: Option<FileKind>,
    pub(crate) has_pages: bool,
}

/// The first word of a slot with a `Known`.
const KNOWN: u64 = 9;

/// The bits of a slot's first word that have the kind of its fact.
const KIND_MASK: u64 = 0xff;

/// The kinds of facts. Other versions of the daemon read these numbers, so none may change. `KNOWN`
/// and the slots of `names` and `anchored` have numbers in the gaps.
mod kind {
    /// The greeting of a mount that no daemon serves any more. See `MountState::check_age`.
    pub(super) const GREETED_BEFORE_1_0: u64 = 1;
    pub(super) const OPEN: u64 = 2;
    pub(super) const OWNER: u64 = 3;
    pub(super) const OWES: u64 = 4;
    pub(super) const FAILED: u64 = 5;
    pub(super) const SPOILED: u64 = 6;
    pub(super) const LOCK: u64 = 7;
    pub(super) const UNSAVED: u64 = 8;
    pub(super) const UNREPORTED: u64 = 10;
    pub(super) const AUTHOR: u64 = 11;
    pub(super) const BLOCKED: u64 = 12;
    pub(super) const MAPPER: u64 = 13;
    pub(super) const GREETED: u64 = 14;
    pub(super) const HIDDEN_ROOT: u64 = 20;
    pub(super) const PINNED: u64 = 21;
    pub(super) const HOLDER: u64 = 22;
    pub(super) const LOST_LOCK: u64 = 23;
    pub(super) const SEEN: u64 = 24;
    pub(super) const AFFECTED: u64 = 25;
    pub(super) const UNTOLD: u64 = 26;
    pub(super) const STAMP: u64 = 27;
    pub(super) const UNSERVED: u64 = 28;
    pub(super) const RESUMED: u64 = 29;
    pub(super) const CLOSED: u64 = 30;
    pub(super) const RECORDED: u64 = 31;
    pub(super) const STRANDED_LOCK: u64 = 32;
    pub(super) const SHOWS: u64 = 33;
    pub(super) const WATCHED: u64 = 34;
    pub(super) const ABANDONED: u64 = 36;
    pub(super) const FAILED_WRITEBACK: u64 = 37;
    pub(super) const KEPT: u64 = 40;
    pub(super) const ECHO: u64 = 45;
    pub(super) const NUMBERED: u64 = 47;
    pub(super) const FOLLOWED: u64 = 50;
    pub(super) const UNSWEPT: u64 = 51;
    pub(super) const MISSED: u64 = 52;
    pub(super) const RUNS: u64 = 53;
    pub(super) const STORED: u64 = 54;
    pub(super) const HELPER: u64 = 55;
    pub(super) const PROXY: u64 = 56;
    pub(super) const UNGUARDED: u64 = 60;
}

/// The position of the writer in the first word of `Fact::Followed`.
const WRITER_SHIFT: u32 = 32;

/// No mount has this device.
const NO_DEVICE: Device = Device(0, 0);

/// The first word of a lock has this bit if `flock` has taken it.
const LOCK_IS_FLOCK: u64 = 1 << 8;
/// The first word of a lock has this bit if the lock is exclusive.
const LOCK_IS_WRITE: u64 = 1 << 9;
/// The position of the process id in that word.
const LOCK_PID_SHIFT: u32 = 32;

fn encode_lock(claim: Claim) -> Words {
    let ObjectId::Inode(ino) = claim.target.object else {
        unreachable!("programs lock only files")
    };
    let mut head = kind::LOCK | u64::from(claim.pid) << LOCK_PID_SHIFT;
    if claim.target.space == LockSpace::Flock {
        head |= LOCK_IS_FLOCK;
    }
    if claim.kind == LockKind::Write {
        head |= LOCK_IS_WRITE;
    }
    [head, ino, claim.owner, claim.range.start, claim.range.end]
}

fn decode_lock([head, ino, owner, start, end]: Words) -> Claim {
    let space = if head & LOCK_IS_FLOCK != 0 {
        LockSpace::Flock
    } else {
        LockSpace::Record
    };
    let kind = if head & LOCK_IS_WRITE != 0 {
        LockKind::Write
    } else {
        LockKind::Read
    };
    Claim {
        target: LockTarget {
            object: ObjectId::Inode(ino),
            space,
        },
        owner,
        range: LockRange { start, end },
        kind,
        pid: (head >> LOCK_PID_SHIFT) as u32,
    }
}

impl Fact {
    pub(crate) fn encode(self) -> Words {
        match self {
            Fact::Greeted(Greeting {
                version: (major, minor),
                flags,
            }) => [kind::GREETED, major.into(), minor.into(), flags, 0],
            Fact::Open { handle, node } => [kind::OPEN, handle, node, 0, 0],
            Fact::Owner { handle, owner } => [kind::OWNER, handle, owner, 0, 0],
            Fact::Owes { handle } => [kind::OWES, handle, 0, 0, 0],
            Fact::Failed { handle } => [kind::FAILED, handle, 0, 0, 0],
            Fact::Spoiled {
                node,
                handle,
                is_shared,
            } => [
                kind::SPOILED,
                node,
                handle_bits::number(FileHandle(handle)),
                handle,
                is_shared.into(),
            ],
            Fact::Lock(claim) => encode_lock(claim),
            Fact::Unsaved { ino } => [kind::UNSAVED, ino, 0, 0, 0],
            Fact::UnsavedByDriver { ino } => [kind::UNSAVED, ino, 1, 0, 0],
            Fact::Unreported {
                ino,
                report:
                    Report {
                        generation,
                        at_close,
                        at_rename,
                    },
            } => {
                let flags = u64::from(generation.is_some())
                    | u64::from(at_close) << 1
                    | u64::from(at_rename) << 2;
                [kind::UNREPORTED, ino, flags, generation.unwrap_or(0), 0]
            }
            Fact::Author { ino, session, at } => [kind::AUTHOR, ino, session.into(), at, 0],
            Fact::Blocked { session, at, ino } => [kind::BLOCKED, session.into(), at, ino.0, 0],
            Fact::Mapper {
                node,
                handle,
                process,
            } => [kind::MAPPER, node, handle, process.into(), 0],
            Fact::HiddenRoot => [kind::HIDDEN_ROOT, 0, 0, 0, 0],
            Fact::Pinned(number) => [kind::PINNED, number.0.into(), 0, 0, 0],
            Fact::Numbered(numbering) => [kind::NUMBERED, numbering as u64, 0, 0, 0],
            Fact::Holder { handle, program } => [kind::HOLDER, handle, program.0, 0, 0],
            Fact::LostLock {
                ino,
                handle,
                program,
            } => [kind::LOST_LOCK, ino.0, handle, program.0, 0],
            Fact::Seen(Seen {
                ino,
                generation,
                program,
                is_replaced,
            }) => [kind::SEEN, ino.0, generation, program.0, is_replaced.into()],
            Fact::Affected {
                ino,
                generation,
                program,
                at,
            } => [kind::AFFECTED, ino.0, generation, program.0, at.0],
            Fact::Untold { process, at, ino } => [kind::UNTOLD, process.into(), at.0, ino.0, 0],
            Fact::Stamp {
                node,
                changed: (seconds, nanos),
            } => [kind::STAMP, node, seconds.cast_unsigned(), nanos.into(), 0],
            Fact::Unserved {
                at,
                is_stop,
                signature,
            } => [kind::UNSERVED, at.0, is_stop.into(), signature, 0],
            Fact::Resumed { at, first } => [kind::RESUMED, at.0, first, 0, 0],
            Fact::Shows { fs, root } => [kind::SHOWS, fs, root.0, 0, 0],
            Fact::Watched {
                node,
                version,
                changed: (seconds, nanos),
            } => [
                kind::WATCHED,
                node,
                version,
                seconds.cast_unsigned(),
                nanos.into(),
            ],
            Fact::Abandoned { ino, handle } => [kind::ABANDONED, ino.0, handle, 0, 0],
            Fact::FailedWriteback { ino, failure } => {
                [kind::FAILED_WRITEBACK, ino.0, failure as u64, 0, 0]
            }
            Fact::Kept { ino, generation } => [kind::KEPT, ino.0, generation, 0, 0],
            Fact::Echo(echo) => [kind::ECHO, echo.process.into(), echo.namespace, 0, 0],
            Fact::Followed { writer, words } => {
                let head = kind::FOLLOWED | u64::from(writer.0) << WRITER_SHIFT;
                let [a, b, c, d] = words;
                [head, a, b, c, d]
            }
            Fact::Unswept { since_ns, concern } => [kind::UNSWEPT, since_ns, concern as u64, 0, 0],
            Fact::Missed { at_s } => [kind::MISSED, at_s, 0, 0, 0],
            Fact::Runs {
                node,
                handle,
                version,
                process,
            } => [kind::RUNS, node, handle, version, u64::from(process)],
            Fact::Unguarded { node, after } => [kind::UNGUARDED, node, after.0, 0, 0],
            Fact::Stored { node } => [kind::STORED, node, 0, 0, 0],
            Fact::Helper { key } => [kind::HELPER, key, 0, 0, 0],
            Fact::Proxy { ino } => [kind::PROXY, ino.0, 0, 0, 0],
            Fact::Closed { handle } => [kind::CLOSED, handle, 0, 0, 0],
            Fact::Recorded { ino } => [kind::RECORDED, ino, 0, 0, 0],
            Fact::StrandedLock(lock) => {
                let Device(major, minor) = lock.device.unwrap_or(NO_DEVICE);
                [
                    kind::STRANDED_LOCK,
                    lock.ino.0,
                    lock.program.0,
                    major.into(),
                    minor.into(),
                ]
            }
        }
    }

    pub(crate) fn decode([head, a, b, c, d]: Words) -> Option<Fact> {
        let kind = head & KIND_MASK;
        Some(match kind {
            kind::GREETED => Fact::Greeted(Greeting {
                version: (a as u32, b as u32),
                flags: c,
            }),
            kind::OPEN => Fact::Open { handle: a, node: b },
            kind::OWNER => Fact::Owner {
                handle: a,
                owner: b,
            },
            kind::OWES => Fact::Owes { handle: a },
            kind::FAILED => Fact::Failed { handle: a },
            kind::SPOILED => Fact::Spoiled {
                node: a,
                handle: c,
                is_shared: d != 0,
            },
            kind::LOCK => Fact::Lock(decode_lock([head, a, b, c, d])),
            kind::UNSAVED if b == 0 => Fact::Unsaved { ino: a },
            kind::UNSAVED => Fact::UnsavedByDriver { ino: a },
            kind::UNREPORTED => {
                let report = Report {
                    generation: (b & 1 != 0).then_some(c),
                    at_close: b & 2 != 0,
                    at_rename: b & 4 != 0,
                };
                Fact::Unreported { ino: a, report }
            }
            kind::AUTHOR => Fact::Author {
                ino: a,
                session: b as u32,
                at: c,
            },
            kind::BLOCKED => Fact::Blocked {
                session: a as u32,
                at: b,
                ino: Ino(c),
            },
            kind::MAPPER => Fact::Mapper {
                node: a,
                handle: b,
                process: c as u32,
            },
            kind::HIDDEN_ROOT => Fact::HiddenRoot,
            kind::PINNED => Fact::Pinned(SnapshotPoint(a as u32)),
            kind::NUMBERED => Fact::Numbered(*Numbering::ALL.get(a as usize)?),
            kind::HOLDER => Fact::Holder {
                handle: a,
                program: Program(b),
            },
            kind::LOST_LOCK => Fact::LostLock {
                ino: Ino(a),
                handle: b,
                program: Program(c),
            },
            kind::SEEN => Fact::Seen(Seen {
                ino: Ino(a),
                generation: b,
                program: Program(c),
                is_replaced: d != 0,
            }),
            kind::AFFECTED => Fact::Affected {
                ino: Ino(a),
                generation: b,
                program: Program(c),
                at: Ticks(d),
            },
            kind::UNTOLD => Fact::Untold {
                process: a as u32,
                at: Ticks(b),
                ino: Ino(c),
            },
            kind::STAMP => Fact::Stamp {
                node: a,
                changed: (b.cast_signed(), c as u32),
            },
            kind::UNSERVED => Fact::Unserved {
                at: Ticks(a),
                is_stop: b != 0,
                signature: c,
            },
            kind::RESUMED => Fact::Resumed {
                at: Ticks(a),
                first: b,
            },
            kind::SHOWS => Fact::Shows {
                fs: a,
                root: Ino(b),
            },
            kind::WATCHED => Fact::Watched {
                node: a,
                version: b,
                changed: (c.cast_signed(), d as u32),
            },
            kind::ABANDONED => Fact::Abandoned {
                ino: Ino(a),
                handle: b,
            },
            kind::FAILED_WRITEBACK => Fact::FailedWriteback {
                ino: Ino(a),
                failure: WritebackFailure::from_number(b),
            },
            kind::ECHO => Fact::Echo(LastEcho {
                process: a as u32,
                namespace: b,
            }),
            kind::KEPT => Fact::Kept {
                ino: Ino(a),
                generation: b,
            },
            kind::FOLLOWED => Fact::Followed {
                writer: NodeId((head >> WRITER_SHIFT) as u32),
                words: [a, b, c, d],
            },
            kind::UNSWEPT => Fact::Unswept {
                since_ns: a,
                concern: Concern::from_word(b),
            },
            kind::MISSED => Fact::Missed { at_s: a },
            kind::RUNS => Fact::Runs {
                node: a,
                handle: b,
                version: c,
                process: d as u32,
            },
            kind::UNGUARDED => Fact::Unguarded {
                node: a,
                after: Epoch(b),
            },
            kind::STORED => Fact::Stored { node: a },
            kind::HELPER => Fact::Helper { key: a },
            kind::PROXY => Fact::Proxy { ino: Ino(a) },
            kind::CLOSED => Fact::Closed { handle: a },
            kind::RECORDED => Fact::Recorded { ino: a },
            kind::STRANDED_LOCK => Fact::StrandedLock(StrandedLock {
                program: Program(b),
                ino: Ino(a),
                device: Some(Device(c as u32, d as u32)).filter(|device| *device != NO_DEVICE),
            }),
            _ => return None,
        })
    }

    /// Whether the fact describes a call that is not durable.
    pub(crate) fn is_pending(self) -> bool {
        self.unsaved().is_some()
            || matches!(
                self,
                Fact::Author { .. } | Fact::Seen(_) | Fact::Recorded { .. }
            )
    }

    /// The inode that such a call has changed.
    pub(crate) fn unsaved(self) -> Option<u64> {
        if let Fact::Unsaved { ino } | Fact::UnsavedByDriver { ino } = self {
            Some(ino)
        } else {
            None
        }
    }
}

/// The place of a fact in its mount state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Slot(NonZeroU32);

/// The mount state of one mount. The default one notes nothing.
#[derive(Debug, Default)]
pub struct MountState {
    slots: Option<Slots>,
    facts: Mutex<HashMap<Fact, Slot>>,
    free: Mutex<Vec<Slot>>,
    /// The facts in a named file. It changes only under the lock of `facts`.
    copy: OnceLock<Box<MountState>>,
    /// Whether the kernel's connection has ended.
    has_ended: AtomicBool,
    numbers: Numbers,
}

fn head(slots: &Slots, word: Head) -> &AtomicU64 {
    &slots.slot(0)[word as usize]
}

/// The slots that were ever used, with their words.
fn used(slots: &Slots) -> impl Iterator<Item = (Slot, Words)> {
    let last = head(slots, Head::Last)
        .load(SeqCst)
        .min((slots.reserved() - 1).into()) as u32;
    (1..=last)
        .filter_map(NonZeroU32::new)
        .map(|number| (Slot(number), slots.read(number.get())))
}

impl MountState {
    /// Creates an empty mount state.
    ///
    /// # Errors
    /// If no descriptor or address space is left.
    pub fn create() -> io::Result<MountState> {
        Slots::create().map(MountState::empty)
    }

    fn empty(slots: Slots) -> MountState {
        head(&slots, Head::Magic).store(MAGIC, SeqCst);
        MountState {
            slots: Some(slots),
            ..MountState::default()
        }
    }

    /// From now on, this empty file has a copy of all facts.
    ///
    /// # Errors
    /// If its file system is full.
    pub fn copy_to(&self, file: File) -> io::Result<()> {
        let copy = MountState::empty(Slots::in_file(file)?);
        copy.sign(self.signature());

        let facts = self.facts.lock();
        for fact in facts.keys() {
            copy.note(*fact);
        }
        self.copy
            .set(Box::new(copy))
            .map_err(|_| io::Error::other("the mount state has a copy already"))
    }

    /// Opens a file of [`MountState::copy_to`].
    ///
    /// # Errors
    /// If the copy is incomplete, or has another version.
    pub fn open_copy(file: File) -> io::Result<MountState> {
        MountState::read(Slots::in_file(file)?)
    }

    /// Opens the mount state that another process has kept.
    ///
    /// # Errors
    /// If the mount state is incomplete, or has another version.
    pub fn open(fd: BorrowedFd<'_>) -> io::Result<MountState> {
        // Many callers take a failure for a state that shows nothing.
        let open = || Slots::open(fd.try_clone_to_owned()?);
        MountState::read(linux::look::patiently(open)?)
    }

    fn read(slots: Slots) -> io::Result<MountState> {
        if head(&slots, Head::Magic).load(SeqCst) != MAGIC {
            return Err(io::Error::other(
                "the mount state has overflowed, or comes from a version that is too different",
            ));
        }

        let facts: HashMap<Fact, Slot> = used(&slots)
            .filter_map(|(slot, words)| Some((Fact::decode(words)?, slot)))
            .collect();
        let free: Vec<Slot> = used(&slots)
            .filter(|(_, words)| words[0] == 0)
            .map(|(slot, _)| slot)
            .collect();
        Ok(MountState {
            slots: Some(slots),
            numbers: Numbers::among(facts.keys()),
            facts: facts.into(),
            free: free.into(),
            ..MountState::default()
        })
    }

    /// A number that names the mount for all daemons.
    pub fn id(&self) -> Option<u64> {
        let found = nix::sys::stat::fstat(self.slots.as_ref()?).ok()?;
        Some(found.st_ino)
    }

    /// Whether the kernel can repeat the requests that a crashed daemon had received, as Linux can
    /// since 6.9.
    pub fn can_resend(&self) -> bool {
        self.greeting().is_some_and(Greeting::can_resend)
    }

    /// A descriptor for another process.
    pub fn descriptor(&self) -> Option<OwnedFd> {
        self.slots.as_ref()?.as_fd().try_clone_to_owned().ok()
    }

    /// Checks that this program can serve the mount. A mount outlives any number of upgrades, and
    /// the kernel keeps the features for which its first daemon has asked.
    ///
    /// # Errors
    /// If that daemon has asked for too few, so that this one would misread the requests.
    pub fn check_age(&self) -> io::Result<()> {
        let mut slots = self.slots.iter().flat_map(used);
        if self.greeting().is_none() && slots.any(|(_, words)| words[0] == kind::GREETED_BEFORE_1_0)
        {
            return Err(io::Error::other(
                "a version before 1.0 has made the mount, so it needs a new one; restart its programs",
            ));
        }
        Ok(())
    }

    pub(crate) fn greeting(&self) -> Option<Greeting> {
        self.facts.lock().keys().find_map(|fact| {
            if let Fact::Greeted(greeting) = fact {
                Some(*greeting)
            } else {
                None
            }
        })
    }

    /// Writes words into a slot that is not in use.
    fn add(&self, words: Words) -> Option<Slot> {
        let slots = self.slots.as_ref()?;
        let unused = || {
            let number = u32::try_from(head(slots, Head::Last).fetch_add(1, SeqCst) + 1).ok();
            number
                .filter(|number| slots.reserve(*number).is_ok())
                .and_then(NonZeroU32::new)
                .map(Slot)
        };
        let slot = self.free.lock().pop().or_else(unused);
        match slot {
            Some(slot) => slots.write(slot.0.get(), words),
            None => head(slots, Head::Magic).store(0, SeqCst),
        }

        slot
    }

    pub(crate) fn vacate(&self, slot: Option<Slot>) {
        if let Some((slots, slot)) = self.slots.as_ref().zip(slot) {
            slots.clear(slot.0.get());
            self.free.lock().push(slot);
        }
    }

    /// Notes a fact, unless the mount state has it.
    pub(crate) fn note(&self, fact: Fact) {
        if let Entry::Vacant(entry) = self.facts.lock().entry(fact)
            && let Some(slot) = self.add(fact.encode())
        {
            entry.insert(slot);
            if let Some(copy) = self.copy.get() {
                copy.note(fact);
            }
        }
    }

    pub(crate) fn erase(&self, fact: Fact) {
        let mut facts = self.facts.lock();
        self.vacate(facts.remove(&fact));
        if let Some(copy) = self.copy.get()
            && (fact.is_pending() || !self.has_ended.load(SeqCst))
        {
            copy.erase(fact);
        }
    }

    /// The kernel's connection has ended. The daemon drops the handles and the locks, but the copy
    /// keeps them, because programs may still believe in them.
    pub(crate) fn end(&self) {
        self.has_ended.store(true, SeqCst);
    }

    /// Since when calls fail instead of waiting for a daemon, and whether a stop is the reason.
    pub(crate) fn unserved(&self) -> Option<(Ticks, bool)> {
        self.facts().into_iter().find_map(|fact| match fact {
            Fact::Unserved {
                at,
                is_stop,
                signature,
            } if signature == self.signature() => Some((at, is_stop)),
            _ => None,
        })
    }

    /// Whether calls fail instead of waiting for a daemon. No open file survives that.
    pub fn is_unserved(&self) -> bool {
        self.unserved().is_some()
    }

    /// Whether the last daemon has stopped, and has not crashed.
    pub fn is_stopped(&self) -> bool {
        self.unserved().is_some_and(|(_, is_stop)| is_stop)
    }

    /// From now on, calls fail instead of waiting for a daemon.
    pub fn leave_unserved(&self, is_stop: bool) {
        if !self.is_unserved() {
            let at = Ticks::now();
            self.note(Fact::Unserved {
                at,
                is_stop,
                signature: self.signature(),
            });
        }
    }

    /// Notes which file system the mount shows.
    pub fn note_file_system(&self, id: FsId, root: Ino) {
        self.note(Fact::Shows {
            fs: id.0.into(),
            root,
        });
    }

    /// Whether the mount has shown another file system than this one.
    pub fn shows_other_than(&self, id: FsId, root: Ino) -> bool {
        let this = Fact::Shows {
            fs: id.0.into(),
            root,
        };
        let is_other = |fact: &Fact| matches!(fact, Fact::Shows { .. }) && *fact != this;
        self.facts().iter().any(is_other)
    }

    /// Like [`MountState::unsaved`], without the inodes whose loss has a record.
    pub fn unrecorded(&self) -> BTreeMap<u64, Option<u64>> {
        let mut inodes = self.unsaved();
        inodes.retain(|&ino, _| !self.has(Fact::Recorded { ino }));
        inodes
    }

    /// Notes that the loss of these inodes has a record.
    pub fn note_recorded(&self, inodes: impl IntoIterator<Item = u64>) {
        for ino in inodes {
            self.note(Fact::Recorded { ino });
        }
    }

    pub(crate) fn has(&self, fact: Fact) -> bool {
        self.facts.lock().contains_key(&fact)
    }

    pub(crate) fn facts(&self) -> Vec<Fact> {
        self.facts.lock().keys().copied().collect()
    }

    /// Notes an inode in its slot. Gives it a slot if it has none.
    pub(crate) fn know(&self, slot: &mut Option<Slot>, inode: Known) {
        let kind = inode.kind.map_or(0, |kind| kind as u64);
        let flags = u64::from(inode.is_file) | u64::from(inode.has_pages) << 1 | kind << 8;
        let words = [
            KNOWN,
            inode.node,
            inode.generation,
            inode.lookups.into(),
            flags,
        ];
        match self.slots.as_ref().zip(*slot) {
            Some((slots, slot)) => slots.write(slot.0.get(), words),
            None => *slot = self.add(words),
        }
    }

    pub(crate) fn known(&self) -> impl Iterator<Item = (Slot, Known)> {
        let inodes = self
            .slots
            .iter()
            .flat_map(used)
            .filter(|(_, words)| words[0] == KNOWN);
        inodes.map(|(slot, [_, node, generation, lookups, flags])| {
            (
                slot,
                Known {
                    node,
                    generation,
                    lookups: lookups as u32,
                    is_file: flags & 1 != 0,
                    kind: FileKind::from_number((flags >> 8) as u8),
                    has_pages: flags & 2 != 0,
                },
            )
        })
    }

    fn get(&self, word: Head) -> u64 {
        self.slots
            .as_ref()
            .map_or(0, |slots| head(slots, word).load(SeqCst))
    }

    fn raise(&self, word: Head, value: u64) {
        if let Some(slots) = &self.slots {
            head(slots, word).fetch_max(value, SeqCst);
        }
    }

    /// The inodes of the calls that are not durable. Each has its generation, if the kernel knows
    /// the inode.
    pub fn unsaved(&self) -> BTreeMap<u64, Option<u64>> {
        let unsaved = |fact| {
            if let Fact::Unsaved { ino } = fact {
                Some((ino, None))
            } else {
                None
            }
        };
        let mut inodes: BTreeMap<u64, Option<u64>> =
            self.facts().into_iter().filter_map(unsaved).collect();
        for (_, known) in self.known() {
            inodes
                .entry(known.node)
                .and_modify(|generation| *generation = Some(known.generation));
        }

        inodes
    }

    /// An epoch in which this node held the noted locks.
    pub fn epoch(&self) -> Epoch {
        Epoch(self.get(Head::Epoch))
    }

    /// The removed files that the kernel holds. They count as open.
    pub fn kept_files(&self) -> Vec<ObjectId> {
        let mut files = Vec::new();
        for fact in self.facts() {
            if let Fact::Kept { ino, .. } = fact {
                files.push(ino.object());
            }
        }
        files
    }

    /// The snapshot that the mount shows, if it is not the live file system.
    pub fn pinned(&self) -> Option<SnapshotPoint> {
        self.facts().into_iter().find_map(|fact| {
            if let Fact::Pinned(number) = fact {
                Some(number)
            } else {
                None
            }
        })
    }

    /// Notes that this node still holds the noted locks in an epoch.
    pub(crate) fn note_epoch(&self, epoch: Epoch) {
        self.raise(Head::Epoch, epoch.0);
    }

    /// The number that names the last daemon that has served the mount.
    pub fn signature(&self) -> u64 {
        self.get(Head::Signature)
    }

    /// Notes which daemon serves the mount from now on.
    pub fn sign(&self, signature: u64) {
        if let Some(slots) = &self.slots {
            head(slots, Head::Signature).store(signature, SeqCst);
        }
    }

    /// The number of crashes that the mount has survived.
    pub(crate) fn crashes(&self) -> u64 {
        self.get(Head::Crashes)
    }

    pub(crate) fn note_crashes(&self, crashes: u64) {
        self.raise(Head::Crashes, crashes);
    }
}

#[cfg(test)]
impl MountState {
    /// The mount state as the next daemon finds it.
    pub(crate) fn reopen(&self) -> io::Result<MountState> {
        MountState::open(self.slots.as_ref().expect("it has memory").as_fd())
    }
}

#[cfg(test)]
mod tests {
    mod layout;

    use super::*;
    use crate::mount_state::slots;
    use std::collections::HashSet;

    #[test]
    fn the_copy_outlives_the_memory() {
        let file = tempfile::tempfile().unwrap();
        let copied = || {
            let copy = MountState::open_copy(file.try_clone().unwrap()).unwrap();
            HashSet::<Fact>::from_iter(copy.facts())
        };
        let open = |handle| Fact::Open { handle, node: 2 };
        let unsaved = Fact::Unsaved { ino: 2 };

        let mount_state = MountState::create().unwrap();
        mount_state.note(unsaved);
        mount_state.copy_to(file.try_clone().unwrap()).unwrap();
        for handle in 0..10_000 {
            mount_state.note(open(handle));
        }
        mount_state.erase(open(0));
        assert_eq!(copied(), HashSet::from_iter(mount_state.facts()));

        mount_state.end();
        mount_state.erase(open(1));
        mount_state.erase(unsaved);
        drop(mount_state);
        assert_eq!(copied(), (1..10_000).map(open).collect());
    }

    #[test]
    fn another_process_finds_the_same_facts() {
        let lock = |space, kind| {
            let target = LockTarget {
                object: ObjectId::Inode(u64::MAX),
                space,
            };
            Fact::Lock(Claim {
                target,
                owner: 3,
                range: LockRange {
                    start: 4,
                    end: u64::MAX,
                },
                kind,
                pid: u32::MAX,
            })
        };

        let facts = [
            Fact::Greeted(Greeting {
                version: (7, 45),
                flags: u64::MAX,
            }),
            Fact::Open { handle: 1, node: 2 },
            Fact::Owner {
                handle: 1,
                owner: 2,
            },
            Fact::Owes { handle: 1 },
            Fact::Failed { handle: 1 },
            lock(LockSpace::Flock, LockKind::Read),
            lock(LockSpace::Record, LockKind::Write),
            Fact::Unsaved { ino: 1 },
            Fact::Unreported {
                ino: 1,
                report: Report {
                    generation: Some(0),
                    at_close: true,
                    at_rename: false,
                },
            },
            Fact::Unreported {
                ino: 1,
                report: Report {
                    generation: None,
                    at_close: false,
                    at_rename: true,
                },
            },
            Fact::Author {
                ino: 1,
                session: 2,
                at: 3,
            },
            Fact::UnsavedByDriver { ino: 1 },
            Fact::Blocked {
                session: 1,
                at: 2,
                ino: Ino(3),
            },
            Fact::Holder {
                handle: 1,
                program: Program(u64::MAX),
            },
            Fact::Spoiled {
                node: 1,
                handle: 32,
                is_shared: true,
            },
            Fact::LostLock {
                ino: Ino(1),
                handle: 2,
                program: Program(3),
            },
            Fact::Seen(Seen {
                ino: Ino(1),
                generation: 2,
                program: Program(3),
                is_replaced: true,
            }),
            Fact::Affected {
                ino: Ino(1),
                generation: 2,
                program: Program(3),
                at: Ticks(4),
            },
            Fact::Untold {
                process: 1,
                at: Ticks(2),
                ino: Ino(3),
            },
            Fact::Mapper {
                node: 1,
                handle: 2,
                process: 3,
            },
            Fact::Stamp {
                node: 1,
                changed: (-2, 3),
            },
            Fact::HiddenRoot,
            Fact::Pinned(SnapshotPoint(7)),
        ];

        let mount_state = MountState::create().unwrap();
        let mut slot = None;
        for fact in facts.iter().chain(&facts) {
            mount_state.note(*fact);
        }

        let inode = Known {
            node: 5,
            generation: u64::MAX,
            lookups: 2,
            is_file: false,
            kind: None,
            has_pages: true,
        };
        mount_state.know(
            &mut slot,
            Known {
                lookups: 1,
                ..inode
            },
        );
        mount_state.know(&mut slot, inode);
        mount_state.note(Fact::Unsaved { ino: 2 });
        mount_state.erase(Fact::Unsaved { ino: 2 });

        let next = mount_state.reopen().unwrap();
        assert_eq!(HashSet::from_iter(next.facts()), HashSet::from(facts));
        assert_eq!(next.known().collect::<Vec<_>>(), [(slot.unwrap(), inode)]);
        next.note(Fact::Unsaved { ino: 3 });
        assert_eq!(
            next.get(Head::Last),
            facts.len() as u64 + 2,
            "the new fact takes the slot of the erased one"
        );
    }

    #[test]
    fn an_ancient_greeting_is_refused() {
        let mount_state = MountState::create().unwrap();
        assert!(mount_state.check_age().is_ok());
        mount_state.add([kind::GREETED_BEFORE_1_0, 7, 31, 0, 0]);
        assert!(mount_state.reopen().unwrap().check_age().is_err());
    }

    #[test]
    fn an_overflowed_mount_state_is_refused() {
        let mount_state = MountState::create().unwrap();
        mount_state.raise(Head::Last, (slots::COUNT - 1).into());
        mount_state.note(Fact::Unsaved { ino: 1 });
        assert!(mount_state.reopen().is_err());
    }
}
