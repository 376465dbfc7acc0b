//! `chattr +i` and `+a`. Each operation checks them under the inode's token, so they also bind
//! descriptors that are open already.

use super::time::next_timestamp;
use super::{FileSystem, Locks};
use crate::error::Result;
use crate::store::inode::{APPEND_ONLY, IMMUTABLE, Ino, Inode};
use cluster::BoxFuture;
use serde::{Deserialize, Serialize};
use sld::Mode;

/// The flags of `chattr` that an inode can have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flags {
    /// Nothing may change the inode, or its names.
    pub is_immutable: bool,
    /// A file may only grow at its end, and a directory may only get names.
    pub is_append_only: bool,
}

/// Linux's bit for an immutable inode (include/uapi/linux/fs.h).
const FS_IMMUTABLE_FL: u32 = 0x10;
/// Linux's bit for an append-only inode.
const FS_APPEND_FL: u32 = 0x20;

impl Flags {
    pub(crate) fn of(inode: &Inode) -> Flags {
        Flags {
            is_immutable: inode.flags & IMMUTABLE != 0,
            is_append_only: inode.flags & APPEND_ONLY != 0,
        }
    }

    /// Encodes the flags as these two bits.
    pub fn as_bits(self, (immutable, append_only): (u32, u32)) -> u32 {
        let mut bits = 0;
        if self.is_immutable {
            bits |= immutable;
        }
        if self.is_append_only {
            bits |= append_only;
        }
        bits
    }

    /// The bits of `FS_IOC_SETFLAGS`.
    pub fn of_linux(self) -> u32 {
        self.as_bits((FS_IMMUTABLE_FL, FS_APPEND_FL))
    }
}

impl FileSystem {
    /// The flags of an inode.
    pub fn flags(&self, ino: Ino) -> BoxFuture<'_, Result<Flags>> {
        Box::pin(async move { Ok(Flags::of(&self.inode(ino).await?)) })
    }

    /// Sets the flags of an inode, for a caller that has permission. All nodes must know them.
    pub fn set_flags(&self, ino: Ino, flags: Flags) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.again(|| self.try_set_flags(ino, flags)).await })
    }

    async fn try_set_flags(&self, ino: Ino, flags: Flags) -> Result<()> {
        let mut work = self
            .begin(&mut Locks::new([(ino.object(), Mode::Exclusive)]))
            .await?;
        let mut inode = self.load(work.tx.source(), ino).await?;
        inode.flags =
            inode.flags & !(IMMUTABLE | APPEND_ONLY) | flags.as_bits((IMMUTABLE, APPEND_ONLY));
        inode.ctime = next_timestamp(self.now(), inode.ctime);
        inode.write(&mut work.tx, &[]);
        work.commit().await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::data::{Allocate, At, Payload};
    use crate::ops::xattr::SetMode;
    use crate::testing::fixture::fixture;
    use crate::{Caller, FsError, NewNode, OpenFlags, RenameFlags, SetAttributes};

    #[tokio::test]
    async fn flags_refuse_what_linux_refuses() {
        for is_immutable in [true, false] {
            let f = fixture(&[1000]).await;
            let caller = Caller::default();
            let fs = &f.fs;
            let root = f.fs.root();
            let flags = Flags {
                is_immutable,
                is_append_only: !is_immutable,
            };
            let file = f.file(b"f").await;
            let other = f.file(b"other").await;
            let dir = fs
                .make(&caller, root, b"d", NewNode::Directory, 0o755)
                .await
                .unwrap()
                .ino;

            fs.link(other, dir, b"in").await.unwrap();
            let write = async |at| {
                fs.write(file, at, Payload::new(0, b"text"), false)
                    .await
                    .map(drop)
            };
            write(At::End).await.unwrap();
            fs.set_flags(file, flags)
                .await
                .and(fs.set_flags(dir, flags).await)
                .unwrap();

            let rename = async |from: (Ino, &[u8]), to: (Ino, &[u8])| {
                fs.rename(&caller, from.0, from.1, to.0, to.1, RenameFlags::Replace)
                    .await
            };
            let chmod = SetAttributes {
                mode: Some(0o600),
                ..SetAttributes::default()
            };
            let refused = [
                write(At::Offset(0)).await,
                fs.open(
                    file,
                    OpenFlags {
                        read: false,
                        write: true,
                        append: false,
                    },
                )
                .await
                .map(drop),
                fs.truncate(file, 0).await.map(drop),
                fs.allocate(file, Allocate::Punch, 0, 1, true).await,
                fs.allocate(file, Allocate::Zero, 0, 1, true).await,
                fs.set_attributes(&caller, file, chmod).await.map(drop),
                fs.set_xattr(file, b"user.x", b"", SetMode::Any).await,
                fs.link(file, root, b"g").await.map(drop),
                fs.unlink(&caller, root, b"f").await,
                fs.unlink(&caller, dir, b"in").await,
                rename((root, b"f"), (root, b"g")).await,
                rename((root, b"other"), (root, b"f")).await,
                rename((dir, b"in"), (root, b"g")).await,
            ];

            assert!(
                refused
                    .iter()
                    .all(|result| *result == Err(FsError::NotPermitted)),
                "{refused:?}"
            );

            let additions = [
                write(At::End).await,
                fs.make(&caller, dir, b"new", NewNode::File, 0o644)
                    .await
                    .map(drop),
                fs.link(other, dir, b"link").await.map(drop),
                rename((root, b"other"), (dir, b"moved")).await,
            ];
            assert!(
                additions
                    .iter()
                    .all(|result| result.is_err() == is_immutable),
                "{additions:?}"
            );

            fs.set_flags(file, Flags::default())
                .await
                .and(fs.unlink(&caller, root, b"f").await)
                .unwrap();
            assert!(fs.report().await.is_clean());
        }
    }
}
