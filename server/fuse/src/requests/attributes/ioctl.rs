//! Answers `ioctl`: an inode's generation, the flags of `chattr`, and the locks of an open file.
//!
//! The kernel forwards the flags, but does not enforce them. The operations do that, on every node
//! (`ops::Flags`).

use crate::caller::{Rights, permissions};
use crate::kernel::snapshot_nodes::is_snapshot_dir;
use crate::requests::border::{Use, check_border};
use crate::requests::context::Context;
use crate::requests::handler::Fuse;
use crate::requests::threads::drive::{OnKill, operation};
use crate::requests::translate::errno;
use crate::requests::upcalls::MountUpcalls;
use fs::ops::Flags;
use fs::{Ino, Result, meters};
use fuser::{Errno, FileHandle, INodeNo, OpenAccMode, OpenFlags, ReplyIoctl, Request};
use linux::held_locks::{self, HeldLock};
use sld::Claim;
use sld::locks::{LockKind, LockSpace};
use std::sync::atomic::Ordering;

/// The two layouts of the flags (include/uapi/linux/fs.h). Both begin with the flags in 32 bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    /// An `int`, although the command's number stands for a `long`.
    Plain,
    /// A `struct fsxattr`.
    Extended,
}

impl Form {
    /// The length, and the bits for `+i` and `+a`.
    fn layout(self) -> (usize, (u32, u32)) {
        match self {
            Form::Plain => (4, (0x10, 0x20)),
            Form::Extended => (28, (0x8, 0x10)),
        }
    }

    fn encode(self, flags: Flags) -> Vec<u8> {
        let (length, bits) = self.layout();
        let mut bytes = flags.as_bits(bits).to_ne_bytes().to_vec();
        bytes.resize(length, 0);
        bytes
    }

    /// `None` if the bytes ask for anything else.
    fn decode(self, bytes: &[u8]) -> Option<Flags> {
        let (length, (immutable, append_only)) = self.layout();
        let word = u32::from_ne_bytes(*bytes.first_chunk()?);
        let flags = Flags {
            is_immutable: word & immutable != 0,
            is_append_only: word & append_only != 0,
        };
        (bytes.get(..length)? == self.encode(flags)).then_some(flags)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Command {
    Generation,
    Get(Form),
    Set(Flags),
}

impl Command {
    fn use_of(self, node: INodeNo) -> Use {
        match self {
            Command::Set(_) => Use::Changes(node),
            Command::Generation | Command::Get(_) => Use::Reads(node),
        }
    }

    /// Of two numbers, the second comes from a 32-bit process.
    fn parse(number: u32, data: &[u8]) -> std::result::Result<Command, Errno> {
        let set = |form: Form| form.decode(data).map(Command::Set).ok_or(Errno::EOPNOTSUPP);
        match number {
            // FS_IOC_GETVERSION
            0x8008_7601 | 0x8004_7601 => Ok(Command::Generation),
            // FS_IOC_GETFLAGS and FS_IOC_SETFLAGS
            0x8008_6601 | 0x8004_6601 => Ok(Command::Get(Form::Plain)),
            0x4008_6602 | 0x4004_6602 => set(Form::Plain),
            // FS_IOC_FSGETXATTR and FS_IOC_FSSETXATTR
            0x801c_581f => Ok(Command::Get(Form::Extended)),
            0x401c_5820 => set(Form::Extended),
            _ => Err(Errno::ENOTTY),
        }
    }
}

fn held_lock(claim: &Claim) -> HeldLock {
    match (claim.target.space, claim.kind) {
        (LockSpace::Flock, LockKind::Read) => HeldLock::SharedFlock,
        (LockSpace::Flock, LockKind::Write) => HeldLock::ExclusiveFlock,
        _ => HeldLock::Range,
    }
}

impl Fuse {
    pub(crate) fn ioctl(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        _flags: fuser::IoctlFlags,
        command: u32,
        data: &[u8],
        _size: u32,
        reply: ReplyIoctl,
    ) {
        if self.context.loss_guard.is_spoiled(ino.0, handle) {
            return reply.error(Errno::EIO);
        }
        if command == held_locks::COMMAND {
            let claims = self.context.handles.locks_of(ino.0, handle);
            let held = claims.iter().map(held_lock).max();
            return reply.ioctl(0, &[held.map_or(0, |lock| lock as u8)]);
        }

        match Command::parse(command, data) {
            Ok(Command::Generation) if self.context.is_past(ino) => {
                reply.ioctl(0, &(handle.0 as u32).to_ne_bytes())
            }
            Ok(Command::Set(_)) if self.context.is_past(ino) => reply.error(Errno::EROFS),
            Ok(Command::Get(form)) if is_snapshot_dir(ino) => {
                reply.ioctl(0, &form.encode(Flags::default()))
            }
            Ok(command) => self.control(request, (ino, handle), command, reply),
            Err(error) => reply.error(error),
        }
    }

    fn control(
        &self,
        request: &Request,
        (node, handle): (INodeNo, FileHandle),
        command: Command,
        reply: ReplyIoctl,
    ) {
        let caller = self.rights(request);
        operation!(self, request, IOCTL, |cx, start, thread| {
            check_border!(cx, command.use_of(node), reply);
            let Ok(ino) = cx.file(node, handle) else {
                return reply.error(Errno::EIO);
            };

            let answer = match command {
                // The reply is an `int`, although the command's number stands for a `long`.
                Command::Generation => cx
                    .fs
                    .attributes(ino)
                    .await
                    .map(|found| (found.generation as u32).to_ne_bytes().to_vec()),
                Command::Get(form) => {
                    cx.reading(node, Some(handle), async |fs, ino| {
                        Ok(form.encode(fs.flags(ino).await?))
                    })
                    .await
                }
                Command::Set(flags) => cx
                    .set_flags(&caller, node, ino, flags)
                    .await
                    .map(|()| Vec::new()),
            };
            match answer {
                Ok(bytes) => reply.ioctl(0, &bytes),
                Err(error) => reply.error(errno(&error)),
            }
        });
    }
}

impl Context {
    /// Refuses a descriptor through which a program could map an append-only file for writing. Its
    /// stores would never reach the file, but all readers on this node would see them. The kernel
    /// does not know the flag, and maps without a request.
    pub(crate) async fn refuse_mappable(
        &self,
        caller: &Rights,
        ino: Ino,
        flags: OpenFlags,
    ) -> Result<()> {
        let appends = flags.acc_mode() == OpenAccMode::O_RDWR && flags.0 & nix::libc::O_APPEND != 0;
        if appends
            && self.maps_direct.load(Ordering::Relaxed)
            && self
                .fs
                .flags(ino)
                .await
                .is_ok_and(|flags| flags.is_append_only)
        {
            return permissions::change_flags(caller);
        }
        Ok(())
    }

    async fn set_flags(
        &self,
        caller: &Rights,
        node: INodeNo,
        ino: Ino,
        flags: Flags,
    ) -> Result<()> {
        if self.fs.flags(ino).await? == flags {
            return Ok(());
        }

        // The kernel has checked this too, but another node may have set a flag since.
        permissions::change_flags(caller)?;
        if flags != Flags::default() {
            // A flag must not refuse what programs have already stored into mappings.
            self.write_back(node, caller.thread.0).await;
            self.announce(node, None).await;
        }

        let change = self.change_metadata(caller.thread, ino).await;
        change.admit().await?;
        self.fs.set_flags(ino, flags).await?;
        MountUpcalls::changed(self, ino.0);
        change.finish(Ok(())).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_two_flags_can_be_set() {
        let set = |number, words: &[u32]| {
            Command::parse(
                number,
                &Vec::from_iter(words.iter().flat_map(|word| word.to_ne_bytes())),
            )
        };
        let append_only = Ok(Command::Set(Flags {
            is_immutable: false,
            is_append_only: true,
        }));
        assert_eq!(
            [
                set(0x4008_6602, &[0x20]),
                set(0x401c_5820, &[0x10, 0, 0, 0, 0, 0, 0])
            ],
            [append_only; 2]
        );

        let no_dump = set(0x4008_6602, &[0x60]);
        let project = set(0x401c_5820, &[0, 0, 0, 7, 0, 0, 0]);
        assert_eq!(
            [no_dump, project, set(0x401c_5820, &[0])],
            [Err(Errno::EOPNOTSUPP); 3]
        );
    }
}
