//! Creating files, directories, symbolic links and special files, and files that have no name yet.

use super::{Caller, FileSystem, Locks, Work, xattr};
use crate::error::{FsError, Result};
use crate::store::btree;
use crate::store::change::File;
use crate::store::directory::{Entry, check_name};
use crate::store::format::{BODY_LEN, TARGET_MAX, Time};
use crate::store::inode::{Attributes, Body, FileKind, IMMUTABLE, Ino, Inode, Parent};
use crate::store::transaction::Transaction;
use bytes::Bytes;
use cluster::BoxFuture;
use nix::libc;
use sld::{After, Mode, TokenSet};

/// Each message of a maildir moves through these directories. A rename between two mirrors needs
/// several flushes in series, so all three stay in the mirror of their parent.
const MAILDIR_PARTS: [&[u8]; 3] = [b"tmp", b"new", b"cur"];

/// The kind of inode to create.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewNode<'a> {
    /// A regular file.
    File,
    /// An empty directory.
    Directory,
    /// A symbolic link with its target.
    Symlink(&'a [u8]),
    /// A device, pipe or socket.
    Special {
        /// Type of the inode.
        kind: FileKind,
        /// Device number, for devices only.
        rdev: u32,
    },
}

/// What an operation does with the inode that it has created, while it still has the token.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Afterwards {
    Leave,
    Open,
}

/// Size of the pieces of a long link target in its tree.
const TARGET_CHUNK: usize = 1024;

impl NewNode<'_> {
    fn kind(&self) -> FileKind {
        match self {
            NewNode::File => FileKind::File,
            NewNode::Directory => FileKind::Directory,
            NewNode::Symlink(_) => FileKind::Symlink,
            NewNode::Special { kind, .. } => *kind,
        }
    }
}

/// Gives a new symbolic link its target. The caller must write the inode.
async fn set_target(tx: &mut Transaction<'_>, inode: &mut Inode, target: &[u8]) -> Result<()> {
    inode.size = target.len() as u64;
    if target.len() <= BODY_LEN {
        inode.body = Body::Inline(Bytes::copy_from_slice(target));
        return Ok(());
    }

    inode.make_tree();
    for (index, chunk) in (0..).zip(target.chunks(TARGET_CHUNK)) {
        btree::insert(tx, inode, index, chunk, 0, &[]).await?;
    }
    Ok(())
}

impl FileSystem {
    /// Creates an inode with a name. `mode` holds the permission bits. The directory's default list
    /// limits them, or the caller's umask if there is no such list.
    ///
    /// # Errors
    /// `Exists`, `NotFound` (the directory was removed), `NotDirectory`, `NameTooLong`, `NoSpace`,
    /// `TooManyLinks`, `Stale`, those of the disk.
    pub fn make<'a>(
        &'a self,
        caller: &'a Caller,
        parent: Ino,
        name: &'a [u8],
        node: NewNode<'a>,
        mode: u32,
    ) -> BoxFuture<'a, Result<Attributes>> {
        self.make_and(Afterwards::Leave, caller, parent, name, node, mode)
    }

    /// Creates a regular file as `make` does, and opens it. The caller must close it.
    pub fn make_open<'a>(
        &'a self,
        caller: &'a Caller,
        parent: Ino,
        name: &'a [u8],
        mode: u32,
    ) -> BoxFuture<'a, Result<Attributes>> {
        self.make_and(Afterwards::Open, caller, parent, name, NewNode::File, mode)
    }

    fn make_and<'a>(
        &'a self,
        afterwards: Afterwards,
        caller: &'a Caller,
        parent: Ino,
        name: &'a [u8],
        node: NewNode<'a>,
        mode: u32,
    ) -> BoxFuture<'a, Result<Attributes>> {
        Box::pin(async move {
            check_name(name)?;
            if name == b"." || name == b".." {
                return Err(FsError::Exists);
            }

            if let NewNode::Symlink(target) = node {
                if target.len() > TARGET_MAX {
                    return Err(FsError::NameTooLong);
                }
                if target.is_empty() || target.contains(&0) {
                    return Err(FsError::NotFound);
                }
            }

            self.again(|| self.try_make(afterwards, caller, parent, name, node, mode))
                .await
        })
    }

    async fn try_make(
        &self,
        afterwards: Afterwards,
        caller: &Caller,
        parent: Ino,
        name: &[u8],
        node: NewNode<'_>,
        mode: u32,
    ) -> Result<Attributes> {
        let mut locks = Locks::new([(parent.object(), Mode::Exclusive)]);
        loop {
            let mut work = self.begin_naming(parent, &mut locks).await?;
            work.load_dir(parent).await?;
            let Some(resolved) = work.resolve(parent, name, Mode::Shared).await? else {
                locks.retry(work);
                continue;
            };
            if resolved.winner().is_some() {
                return Err(FsError::Exists);
            }

            let now = self.now();
            let is_directory = node.kind() == FileKind::Directory;
            let (mut inode, _adopted) = self
                .new_inode(
                    &mut work,
                    caller,
                    (parent, Some(name)),
                    node.kind(),
                    mode,
                    now,
                )
                .await?;
            let ino = inode.ino;
            let seq = resolved.counter + 1;
            let record = Parent {
                dir: parent.0,
                hash: resolved.hash,
                seq,
            };
            inode.add_record(record, name);
            match node {
                NewNode::Special {
                    rdev,
                    kind: FileKind::CharDevice | FileKind::BlockDevice,
                } => inode.rdev = rdev,
                NewNode::Symlink(target) => set_target(&mut work.tx, &mut inode, target).await?,
                _ => {}
            }

            let dir = work.inodes.get(&parent).ok_or(FsError::Stale)?;
            let inherited = xattr::inherit(&mut work.tx, dir, &mut inode, caller.umask).await?;
            // Rule 3: write the inode first. The entry then needs no flag.
            let write = inode.write(&mut work.tx, &inherited.after);
            let mut after = work.before_entry(parent, now, is_directory)?;
            after.push(After::Write(write));
            after.extend(work.name_of_dir(parent));

            let mut bucket = resolved.bucket.clone();
            resolved.settle(&mut bucket);
            bucket.add(Entry::new(&inode, seq, false, name))?;
            let entry = work
                .put(parent, resolved.hash, &bucket, seq, &after)
                .await?;
            work.after_entry(parent, now, 0, entry)?;
            work.record_creation(File::of(&inode), &resolved);

            if is_directory {
                self.note_named(ino, inode.generation, self.period());
            }
            let entry_block = work.tx.block_of(entry);
            let _held = work.commit().await?;
            self.remember_name(ino, entry_block);
            self.note_creation(record);
            if afterwards == Afterwards::Open {
                self.count_named_open(ino);
            }
            return Ok(inode.attributes());
        }
    }

    /// Creates a file without a name and opens it (`O_TMPFILE`). The last close frees the file,
    /// unless `link` has given it a name. It gets the owner, group and permissions that any new
    /// file in this directory gets.
    ///
    /// # Errors
    /// `NotFound` (the directory was removed), `NotDirectory`, `NoSpace`, `Stale`, those of the
    /// disk.
    pub fn make_nameless<'a>(
        &'a self,
        caller: &'a Caller,
        parent: Ino,
        mode: u32,
    ) -> BoxFuture<'a, Result<Attributes>> {
        Box::pin(async move {
            self.again(|| self.try_make_nameless(caller, parent, mode))
                .await
        })
    }

    async fn try_make_nameless(
        &self,
        caller: &Caller,
        parent: Ino,
        mode: u32,
    ) -> Result<Attributes> {
        let mut work = self
            .begin(&mut Locks::new([(parent.object(), Mode::Shared)]))
            .await?;
        work.load_dir(parent).await?;

        let now = self.now();
        let (mut inode, _adopted) = self
            .new_inode(&mut work, caller, (parent, None), FileKind::File, mode, now)
            .await?;
        let dir = work.inodes.get(&parent).ok_or(FsError::Stale)?;
        let inherited = xattr::inherit(&mut work.tx, dir, &mut inode, caller.umask).await?;
        inode.write(&mut work.tx, &inherited.after);

        let _held = work.commit().await?;
        // No other node can look for the inode before this node gives up its token.
        self.open_nameless(inode.ino);
        Ok(inode.attributes())
    }

    /// Creates an inode in memory and adopts its token. It gets the owner and group of new inodes
    /// in this directory. The caller must hold the directory's token.
    async fn new_inode(
        &self,
        work: &mut Work<'_>,
        caller: &Caller,
        (parent, name): (Ino, Option<&[u8]>),
        kind: FileKind,
        mode: u32,
        now: Time,
    ) -> Result<(Inode, TokenSet)> {
        work.inode(parent)?.refuse_if(self.forbidding(IMMUTABLE))?;
        let is_directory = kind == FileKind::Directory;
        let is_of_maildir = name.is_some_and(|name| MAILDIR_PARTS.contains(&name));
        // Spread directories over the mirrors, and keep files near their directory.
        let near = if is_directory && !is_of_maildir {
            None
        } else {
            Some(parent.block())
        };
        let ino = Ino(work.tx.alloc(near, 1).await?.start.pack());
        let adopted = self.disk().adopt(ino.object());

        self.forget_names(ino);
        let dir = work.inode(parent)?;
        let mut gid = caller.gid;
        let mut mode = kind.mode_bits() | mode & 0o7777;
        if dir.mode & libc::S_ISGID != 0 {
            // In a set-group-id directory, new inodes get the directory's group. New directories
            // also get the bit.
            gid = dir.gid;
            if is_directory {
                mode |= libc::S_ISGID;
            }
        }

        let mut inode = Inode::new(ino, self.next_generation(), mode, caller.uid, gid, now);
        inode.project = dir.project;
        inode.spare = self.superblock().spare();
        Ok((inode, adopted))
    }
}
