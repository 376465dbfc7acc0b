//! The requests that a daemon can leave to its successor, as the kernel has sent them
//! (include/uapi/linux/fuse.h).
//!
//! The kernel takes a reply from any process that has the descriptor through which the request
//! came.
//!
//! Invariant: a second execution of such a request has the effect of one.
//!
//! Excludes: which requests are left (`quiescer`), and how the successor reads them (`resume`).

use crate::mount_state::Numbers;
use fuser::{FileHandle, INodeNo, LockOwner, LockType, OpenFlags, Request, RequestId};
use nix::libc;
use serde::{Deserialize, Serialize};
use sld::locks::{LockRange, LockSpace};

const FUSE_GETATTR: u32 = 3;
const FUSE_OPEN: u32 = 14;
const FUSE_GETXATTR: u32 = 22;
const FUSE_SETLK: u32 = 32;
const FUSE_SETLKW: u32 = 33;
const FUSE_INTERRUPT: u32 = 36;
const FUSE_BATCH_FORGET: u32 = 42;
const FUSE_STATX: u32 = 52;
const FUSE_INVALID_UIDGID: u32 = u32::MAX;

/// A `fuse_in_header`, and space for the longest arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unanswered([u64; 5], [u64; 6]);

/// Two fields of 32 bits that follow each other.
fn pair(first: u32, second: u32) -> u64 {
    let (high, low) = if cfg!(target_endian = "big") {
        (first, second)
    } else {
        (second, first)
    };
    u64::from(high) << 32 | u64::from(low)
}

impl Unanswered {
    fn new(opcode: u32, number: u64, arguments: [u64; 6]) -> Unanswered {
        Unanswered(
            [
                pair(size_of::<Unanswered>() as u32, opcode),
                number,
                0,
                0,
                0,
            ],
            arguments,
        )
    }

    fn of(opcode: u32, request: &Request, node: INodeNo, arguments: [u64; 6]) -> Unanswered {
        let mut new = Unanswered::new(opcode, request.request_id().0, arguments);
        let [user, group] =
            [request.uid(), request.gid()].map(|id| id.unwrap_or(FUSE_INVALID_UIDGID));
        new.0[2..].copy_from_slice(&[node.0, pair(user, group), pair(request.pid(), 0)]);
        new
    }

    fn attributes(
        opcode: u32,
        request: &Request,
        node: INodeNo,
        handle: Option<FileHandle>,
    ) -> Unanswered {
        let arguments = [
            pair(handle.is_some().into(), 0),
            handle.map_or(0, |handle| handle.0),
            0,
            0,
            0,
            0,
        ];
        Unanswered::of(opcode, request, node, arguments)
    }

    pub(crate) fn getattr(
        request: &Request,
        node: INodeNo,
        handle: Option<FileHandle>,
    ) -> Unanswered {
        Unanswered::attributes(FUSE_GETATTR, request, node, handle)
    }

    /// It lacks the flags and the mask, which the daemon ignores.
    pub(crate) fn statx(
        request: &Request,
        node: INodeNo,
        handle: Option<FileHandle>,
    ) -> Unanswered {
        Unanswered::attributes(FUSE_STATX, request, node, handle)
    }

    /// An open that waits for the stores of another node.
    pub(crate) fn open(request: &Request, node: INodeNo, flags: OpenFlags) -> Unanswered {
        let arguments = [pair(flags.0.cast_unsigned(), 0), 0, 0, 0, 0, 0];
        Unanswered::of(FUSE_OPEN, request, node, arguments)
    }

    /// The question for the length of an attribute with a short name, which can announce a write.
    pub(crate) fn announcement(request: &Request, node: INodeNo, name: &[u8]) -> Unanswered {
        let mut arguments = [0; 6];
        for (word, letters) in arguments[1..].iter_mut().zip(name.chunks(8)) {
            let mut bytes = [0; 8];
            bytes[..letters.len()].copy_from_slice(letters);
            *word = u64::from_ne_bytes(bytes);
        }
        Unanswered::of(FUSE_GETXATTR, request, node, arguments)
    }

    /// A request that waits for a lock. Without `waits`, it can still wait for its turn.
    pub(crate) fn lock(
        request: &Request,
        (node, handle): (INodeNo, FileHandle),
        (owner, pid): (LockOwner, u32),
        (space, range, typ): (LockSpace, LockRange, LockType),
        waits: bool,
    ) -> Unanswered {
        let typ = match typ {
            LockType::Read => libc::F_RDLCK,
            LockType::Write => libc::F_WRLCK,
            LockType::Unlock => libc::F_UNLCK,
        };
        let flags = u32::from(space == LockSpace::Flock);
        let arguments = [
            handle.0,
            owner.0,
            range.start,
            range.end,
            pair(typ.cast_unsigned(), pid),
            pair(flags, 0),
        ];
        let opcode = if waits { FUSE_SETLKW } else { FUSE_SETLK };
        Unanswered::of(opcode, request, node, arguments)
    }

    /// The news that a signal has reached this request's caller. The kernel sends it only once.
    pub(crate) fn interrupt(&self) -> Unanswered {
        Unanswered::new(
            FUSE_INTERRUPT,
            self.id().0 | 1,
            [self.id().0, 0, 0, 0, 0, 0],
        )
    }

    /// A request that does nothing, and gets no reply.
    pub(crate) fn nothing() -> Unanswered {
        Unanswered::new(FUSE_BATCH_FORGET, 0, [0; 6])
    }

    /// The request with the kernel's number in place of its node, as the successor must read it.
    pub(crate) fn numbered(mut self, numbers: &Numbers) -> Unanswered {
        self.0[2] = numbers.of(self.0[2]);
        self
    }

    pub(crate) fn id(&self) -> RequestId {
        RequestId(self.0[1])
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        self.0
            .iter()
            .chain(&self.1)
            .flat_map(|word| word.to_ne_bytes())
            .collect()
    }
}
