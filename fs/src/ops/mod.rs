//! `FileSystem`: the file operations, one source file per family.
//!
//! Every operation has the same shape. It takes tokens and reads. If it finds that it needs more
//! tokens, it waits for them, and reads again (`Locks`, `Work`). Then it builds one transaction and
//! commits it. If that wait lasts too long, it drops all tokens and takes the larger set in order.
//! So operations neither starve nor deadlock.
//!
//! Names follow eighteen rules, which `tests::crash` and `tests::deep` check. Comments cite a
//! rule's number where the code follows the rule:
//!
//! 1. The counter of sequence numbers lives in the entry block and is written with the entry.
//! 2. LOOKUP judges all candidates of a name. A listing does so only for a name that has a flagged
//!    entry or several candidates.
//! 3. Create: write the inode, then an unflagged entry. A directory takes names only while an
//!    entry leads to it.
//! 4. Link: write a flagged entry, then add the inode's record (commit), then clear the flag.
//! 5. Unlink: remove all candidates in one block write, then the record of each of their inodes.
//! 6. Rename: flag the old entry and write the new one flagged. Swap the inode's record (commit).
//!    Remove the old entry. Remove the displaced entry and clear the new one's flag in one write.
//!    Then remove the displaced inode's record.
//! 7. The first write of an entry block for a name drops the losing candidates of the name.
//! 8. Clean-up is part of the operation. Only its write to the disks is lazy.
//! 9. An inode's commit goes after the entry blocks of its names.
//! 10. The write that removes an entry goes after the entry's inode.
//! 11. The commit of a rename goes after the displaced inode.
//! 12. A freed block is reused only when the free is durable (the disk ensures this).
//! 13. fsync of a file flushes its inode and the entry blocks of its names, which the disk writes
//!     with their directories' inodes. fsync of a directory flushes the program's earlier renames
//!     and links, and then its own blocks.
//! 14. Before a token goes to another node, the closure of what it protects is flushed (the disk
//!     ensures this).
//! 15. Versions of a block are coalesced only where the order allows it (the disk ensures this).
//! 16. The collector settles names. It gives a name to an inode that has records but no entry, and
//!     drops records without an entry. It frees an inode that has no record and is not open.
//! 17. An entry changes after each block by which the operation has judged that change safe
//!     (`Work::rely_on`). These are the inodes of the candidates, the directories above a moved
//!     directory's target, the blocks of a directory that must be empty, and the leaves that lack
//!     the entries of a lost inode.
//! 18. Whatever takes a name or bytes away goes after the earlier renames and links of the same
//!     program, and after its first removals since then (`successors`).
//!
//! Excludes: file data and extended attributes (`data`, `xattr`), the kernel (`fuse`).

mod access;
mod attributes;
mod bulk;
mod bulk_unlinks;
pub mod data;
mod enclosing;
mod fingerprint;
mod flags;
mod half_made;
mod handles;
mod kept;
mod linger;
mod link;
mod list;
mod lookup;
mod make;
mod misses;
mod payload;
mod prefetch;
mod reclaim;
mod records;
mod remove;
mod rename;
mod rescue;
mod revive;
mod role;
mod spares;
mod stream;
mod successors;
mod time;
mod trees;
mod visits;
mod work;
pub mod xattr;

pub use access::{AccessPolicy, AccessTimes};
pub use attributes::{Permit, SetAttributes, SetTime};
pub use flags::Flags;
pub use handles::{OpenFlags, Opened, Opens};
pub use list::{AFTER_DOTS, BATCH as LIST_BATCH, Detail, DirEntry};
pub use lookup::{Intent, StatFs};
pub use make::NewNode;
pub(crate) use reclaim::{attribute_blocks, owned_blocks};
pub use rename::RenameFlags;
pub use rescue::LOST_AND_FOUND;
pub(crate) use revive::{ChangeTime, Model};
pub use stream::Streams;
pub(crate) use work::{Locks, Work};

use crate::error::{FsError, Result};
use crate::store::call::{Call, MountId};
use crate::store::directory::NameHash;
use crate::store::format::{FEATURES_KNOWN, Superblock, Time};
use crate::store::inode::{Attributes, Ino, Inode, Parent, StoredInode};
use crate::store::transaction::{Source, Transaction};
use bytes::Bytes;
use cluster::config::SnapshotPoint;
use cluster::{BlockNo, BoxFuture, Epoch, MirrorId};
use handles::Names;
use parking_lot::Mutex;
use sld::{Disk, FlushTarget, Kind, Mode, ObjectId, Purpose, Tag, TokenSet, Want};
use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// Returns the time of day. In production this is the wall clock; the simulator has its own.
pub type Clock = Arc<dyn Fn() -> Time + Send + Sync>;

/// An open snapshot with its caches.
pub(crate) struct SnapshotView {
    pub(crate) number: SnapshotPoint,
    pub(crate) opened_in: Epoch,
    pub(crate) fs: Arc<FileSystem>,
}

/// The process on whose behalf an operation runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// User id.
    pub uid: u32,
    /// Group id.
    pub gid: u32,
    /// Process id.
    pub pid: u32,
    /// Permissions that new files of this process do not get.
    pub umask: u32,
}

/// Parameters of a new file system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormatParams {
    /// Identity of the file system.
    pub uuid: [u8; 16],
    /// Random key of the name hash.
    pub hash_key: [u8; 16],
    /// Label, at most 64 bytes.
    pub label: String,
    /// Owner of the root directory.
    pub uid: u32,
    /// Group of the root directory.
    pub gid: u32,
    /// Permissions of the root directory.
    pub mode: u32,
    /// Creation time.
    pub now: Time,
}

/// A file system on a shared disk, as one node sees it. Clones share its state.
#[derive(Clone)]
pub struct FileSystem {
    disk: Arc<dyn Disk>,
    /// The handle for [`FileSystem::for_look_up`].
    look_up: Arc<dyn Disk>,
    state: Arc<State>,
    call: Option<Arc<Call>>,
}

impl Deref for FileSystem {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
}

/// The state that all clones of a [`FileSystem`] share.
pub struct State {
    first_block: BlockNo,
    superblock: Superblock,
    pub(crate) hash: NameHash,
    clock: Clock,
    /// The last generation that this node allocated. Generations follow the clock.
    generation: AtomicU64,
    opens: Mutex<Opens>,
    names: Mutex<Names>,
    /// Held by the call that flushes the oldest of these names.
    flushing_names: tokio::sync::Mutex<()>,
    /// The renames and links that later removals must come after.
    successors: Mutex<successors::Successors>,
    named_directories: Mutex<half_made::NamedDirectories>,
    /// Sequential readers, for read-ahead.
    streams: stream::Streams,
    shared_files: data::SharedFiles,
    /// Programs that visit the entries of a directory or a tree, for prefetching.
    trees: trees::Trees,
    /// Programs that visit all of a large directory.
    bulk: bulk::Bulk,
    /// Programs that remove files in the order of their creation.
    bulk_unlinks: bulk_unlinks::BulkUnlinks,
    /// Programs that use one file of a directory after another.
    visits: visits::Visits,
    /// Replaced files that stay open for a moment.
    lingering: linger::Lingering,
    kept_files: kept::KeptFiles,
    /// Reads whose access time updates are pending.
    accesses: access::Accesses,
    /// Removed files whose blocks must still be freed.
    removed: reclaim::Removed,
    /// This node's shares of the quotas.
    pub(crate) shares: crate::store::shares::Shares,
    receivers: crate::store::receivers::Receivers,
    /// The snapshots that were read last, the newest at the end.
    pub(crate) views: Mutex<Vec<SnapshotView>>,
    /// Set if this is a snapshot. Nothing changes there, so a name without its inode is damage.
    pub(crate) is_snapshot: OnceLock<()>,
    /// Called when an inode has lost its last name.
    on_removal: OnceLock<Box<OnRemoval>>,
    dead_directories: OnceLock<Box<DeadDirectories>>,
    pub(crate) feed: OnceLock<sld::Feed>,
}

/// Lists the removed directories that a kernel of this node still holds, for example as a working
/// directory. Linux refuses all names in such an inode for good, so a restore must not revive it.
pub type DeadDirectories = dyn Fn() -> Vec<Ino> + Send + Sync;

/// Receives the attributes of an inode when this node has removed the inode's last name, and again
/// when this node sets its attributes later. The caller holds the inode's token, so the function
/// must return at once.
pub type OnRemoval = dyn Fn(&Attributes) + Send + Sync;

pub(crate) fn first_block(disk: &dyn Disk) -> Result<BlockNo> {
    let first = disk
        .mirrors()
        .into_iter()
        .map(|(mirror, _)| mirror)
        .min()
        .ok_or(FsError::NoSpace)?;
    Ok(BlockNo::new(first, 0))
}

pub(crate) fn root_after(superblock: BlockNo) -> Ino {
    Ino(BlockNo::new(superblock.mirror, superblock.index + 1).pack())
}

async fn spare_superblock(disk: &dyn Disk, root: Ino) -> Option<Superblock> {
    let _tokens = disk.acquire(&[(root.object(), Mode::Shared)]).await.ok()?;
    Superblock::from_spare(root.0, &load(Source::disk(disk), root).await.ok()?.spare)
}

/// Whether a block holds the superblock of this file system. The caller has its token.
async fn has_superblock(disk: &dyn Disk, block: BlockNo, uuid: [u8; 16]) -> Result<bool> {
    let tags = disk.tags(block, 1).await?;
    if !tags.iter().any(|tag| tag.kind == Kind::Super) {
        return Ok(false);
    }

    // A restored disk can show the superblock of a deleted file system in this place.
    let bytes = disk.read(ObjectId::Inode(block.pack()), block).await?;
    Ok(Superblock::decode(&bytes, block)?.uuid == uuid)
}

impl FileSystem {
    /// Creates an empty file system: the superblock and the root directory. Both are durable on
    /// return.
    ///
    /// It changes nothing if that file system exists already. Several nodes can create it at once,
    /// and programs may have filled it before the slowest of them gets here.
    pub fn format<'a>(disk: &'a dyn Disk, params: &'a FormatParams) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let block = first_block(disk)?;
            let root = root_after(block);
            let object = ObjectId::Inode(block.pack());
            disk.throttle().await?;

            let _tokens = disk
                .acquire(&[(object, Mode::Exclusive), (root.object(), Mode::Exclusive)])
                .await?;
            match has_superblock(disk, block, params.uuid).await {
                Ok(true) => return Ok(()),
                Err(error) if !error.is_damage() => return Err(error),
                Ok(false) | Err(_) => {}
            }

            let superblock = Superblock {
                uuid: params.uuid,
                hash_key: params.hash_key,
                root: root.0,
                created: params.now.seconds,
                label: params.label.clone(),
                features: FEATURES_KNOWN,
            };

            let generation = params.now.as_nanos().max(1);
            let mode = nix::libc::S_IFDIR | params.mode & 0o7777;
            let mut inode = Inode::new(root, generation, mode, params.uid, params.gid, params.now);

            // The root's only parent record names the root itself. No entry leads to it.
            inode.parents.push(Parent {
                dir: root.0,
                hash: 0,
                seq: 0,
            });
            inode.links = 1;
            inode.spare = superblock.spare();

            let mut tx = Transaction::new(disk);
            let write = inode.write(&mut tx, &[]);
            let tag = Tag {
                kind: Kind::Super,
                owner: 0,
                offset: 0,
                birth: 0,
            };
            tx.write(
                object,
                block,
                Bytes::from(superblock.encode(block)),
                tag,
                &[sld::After::Write(write)],
            );
            tx.commit().await?;
            disk.flush(&[FlushTarget::All]).await?;
            Ok(())
        })
    }

    /// Opens the file system on a disk. Needs only the superblock, so that a repair can rebuild the
    /// root directory.
    ///
    /// # Errors
    /// `Corrupt` if the disk has no file system; `TooNew` if a newer version made it; those of the
    /// disk.
    pub fn mount(disk: Arc<dyn Disk>, clock: Clock) -> BoxFuture<'static, Result<FileSystem>> {
        Box::pin(async move {
            let block = first_block(&*disk)?;
            let object = ObjectId::Inode(block.pack());
            let tokens = disk.acquire(&[(object, Mode::Shared)]).await?;
            let read = async { Superblock::decode(&disk.read(object, block).await?, block) }.await;
            drop(tokens);

            let superblock = match read {
                Err(error) if error.is_damage() => {
                    tracing::error!(
                        %error,
                        "the superblock is damaged; trying its spare in the root directory"
                    );
                    match spare_superblock(&*disk, root_after(block)).await {
                        Some(spare) => spare,
                        None => spares::search(&*disk, block).await?.ok_or(error)?,
                    }
                }
                read => read?,
            };
            Ok(FileSystem::new(disk, block, superblock, clock))
        })
    }

    /// Checks that programs can use the root directory.
    pub fn require_root(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let root = self.for_look_up().inode(self.root()).await?;
            if !root.is_directory() {
                return Err(FsError::corrupt(
                    self.root().block(),
                    "the root is not a directory",
                ));
            }
            Ok(())
        })
    }

    /// Opens a file system that may be damaged anywhere, to read the intact parts. Without the
    /// superblock, names can be listed but not looked up.
    pub fn open_damaged(disk: Arc<dyn Disk>, clock: Clock) -> BoxFuture<'static, FileSystem> {
        Box::pin(async move {
            let block = first_block(&*disk).unwrap_or(BlockNo::new(MirrorId(0), 0));
            let object = ObjectId::Inode(block.pack());
            let bytes = disk.read(object, block).await.ok();
            let mut superblock = bytes.and_then(|bytes| Superblock::decode(&bytes, block).ok());
            if superblock.is_none() {
                superblock = spare_superblock(&*disk, root_after(block)).await;
            }

            let root = root_after(block).0;
            let superblock = superblock.unwrap_or_else(|| Superblock {
                root,
                ..Superblock::default()
            });
            FileSystem::new(disk, block, superblock, clock)
        })
    }

    fn new(
        disk: Arc<dyn Disk>,
        first_block: BlockNo,
        superblock: Superblock,
        clock: Clock,
    ) -> FileSystem {
        let state = State {
            hash: NameHash::new(&superblock.hash_key),
            first_block,
            superblock,
            clock,
            generation: AtomicU64::new(0),
            opens: Mutex::default(),
            names: Mutex::default(),
            flushing_names: Default::default(),
            successors: Mutex::default(),
            named_directories: Mutex::default(),
            streams: stream::Streams::default(),
            shared_files: data::SharedFiles::default(),
            trees: trees::Trees::default(),
            bulk: bulk::Bulk::default(),
            bulk_unlinks: bulk_unlinks::BulkUnlinks::default(),
            visits: visits::Visits::default(),
            lingering: linger::Lingering::default(),
            kept_files: kept::KeptFiles::default(),
            accesses: access::Accesses::default(),
            removed: reclaim::Removed::default(),
            shares: Default::default(),
            receivers: Default::default(),
            views: Default::default(),
            is_snapshot: OnceLock::new(),
            on_removal: OnceLock::new(),
            dead_directories: OnceLock::new(),
            feed: OnceLock::new(),
        };

        let look_up = disk
            .for_purpose(Purpose::LookUp)
            .unwrap_or_else(|| disk.clone());
        FileSystem {
            disk,
            look_up,
            state: Arc::new(state),
            call: None,
        }
    }

    /// The same file system on another disk.
    pub(crate) fn on(&self, disk: impl Disk) -> FileSystem {
        FileSystem::new(
            Arc::new(disk),
            self.first_block,
            self.superblock.clone(),
            self.clock.clone(),
        )
    }

    /// Sets the function to call when an inode has lost its last name. It can be set only once.
    pub fn on_removal(&self, tell: Box<OnRemoval>) {
        if self.on_removal.set(tell).is_err() {
            tracing::warn!("the removal callback was set twice; keeping the first one");
        }
    }

    /// Sets the source of [`FileSystem::dead_directories`]. The first one stays.
    pub fn learn_dead_directories(&self, list: Box<DeadDirectories>) {
        let _ = self.dead_directories.set(list);
    }

    /// See [`DeadDirectories`].
    pub fn dead_directories(&self) -> Vec<Ino> {
        self.dead_directories
            .get()
            .map(|list| list())
            .unwrap_or_default()
    }

    /// Inode number of the root directory.
    pub fn root(&self) -> Ino {
        Ino(self.superblock.root)
    }

    /// The number that programs see for an inode other than the root.
    pub fn number_of(&self, ino: Ino) -> u64 {
        let numbers = self.disk.snapshots().inode_numbers;
        numbers.numbering().number(ino.0)
    }

    /// The inverse of [`FileSystem::number_of`].
    pub fn inode_with(&self, number: u64) -> Ino {
        let numbers = self.disk.snapshots().inode_numbers;
        Ino(numbers.numbering().key(number))
    }

    /// The object that stands for the file system as a whole in notices to other nodes. It is that
    /// of the superblock.
    pub fn whole(&self) -> ObjectId {
        ObjectId::Inode(self.first_block.pack())
    }

    /// The place of the superblock.
    pub(crate) fn first_block(&self) -> BlockNo {
        self.first_block
    }

    /// The superblock that this file system was opened with.
    pub fn superblock(&self) -> &Superblock {
        &self.superblock
    }

    /// The shared disk that stores this file system.
    pub fn disk(&self) -> &dyn Disk {
        &*self.disk
    }

    /// The same disk, for a user that outlives the call.
    pub fn shared_disk(&self) -> Arc<dyn Disk> {
        self.disk.clone()
    }

    /// The same file system with the same state, for work to which the disk applies other rules.
    #[must_use]
    pub fn for_purpose(&self, purpose: Purpose) -> FileSystem {
        let disk = self
            .disk
            .for_purpose(purpose)
            .unwrap_or_else(|| self.shared_disk());
        FileSystem {
            look_up: disk.clone(),
            disk,
            state: self.state.clone(),
            call: self.call.clone(),
        }
    }

    /// The same file system for work that spans many operations, and builds on what the earlier
    /// ones have read. The next revert ends it. See [`Disk::until_revert`].
    #[must_use]
    pub fn until_revert(&self) -> FileSystem {
        let bound = |disk: &Arc<dyn Disk>| disk.until_revert().unwrap_or_else(|| disk.clone());
        FileSystem {
            disk: bound(&self.disk),
            look_up: bound(&self.look_up),
            ..self.clone()
        }
    }

    /// The same file system for an operation that wants only names and attributes. See
    /// [`Purpose::LookUp`].
    pub(crate) fn for_look_up(&self) -> FileSystem {
        FileSystem {
            disk: self.look_up.clone(),
            look_up: self.look_up.clone(),
            state: self.state.clone(),
            call: self.call.clone(),
        }
    }

    /// The same file system for one request of a program. Its operations follow the rules of its
    /// [`Call`].
    #[must_use]
    pub fn for_call(&self, mount: Option<MountId>) -> FileSystem {
        FileSystem {
            disk: self.disk.clone(),
            look_up: self.look_up.clone(),
            state: self.state.clone(),
            call: Some(Arc::new(Call::new(mount))),
        }
    }

    /// Like `for_call`, but reuses this clone, whose last call has ended.
    pub fn begin_call(&mut self, mount: Option<MountId>) {
        match self.call.as_mut().and_then(Arc::get_mut) {
            Some(call) => *call = Call::new(mount),
            None => self.call = Some(Arc::new(Call::new(mount))),
        }
    }

    /// The same file system for a restore.
    pub(crate) fn for_restore(&self) -> FileSystem {
        FileSystem {
            call: Some(Arc::new(Call::of_restore())),
            ..self.clone()
        }
    }

    fn is_restore(&self) -> bool {
        self.call().is_some_and(|call| call.is_restore)
    }

    fn is_receiver(&self) -> bool {
        self.call().is_some_and(Call::is_receiver)
    }

    /// Selects those of these `chattr` flags that keep the caller from changing a name.
    fn forbidding(&self, flags: u32) -> u32 {
        if self.is_restore() { 0 } else { flags }
    }

    /// The request that this clone serves.
    pub fn call(&self) -> Option<&Call> {
        self.call.as_deref()
    }

    /// The time of day.
    pub fn now(&self) -> Time {
        (self.clock)()
    }

    pub(crate) fn transaction(&self) -> Transaction<'_> {
        let mut tx = Transaction::charged(
            self.disk(),
            self.superblock.features,
            &self.shares,
            self.call(),
        );
        tx.feed = self.active_feed();
        tx
    }

    /// Takes tokens, without waiting if this node can have them at once. An operation that changes
    /// something must call `disk().throttle()` first.
    pub(crate) async fn tokens(&self, wants: &[Want]) -> Result<TokenSet> {
        self.tokens_of(self.disk(), wants).await
    }

    async fn tokens_of(&self, disk: &dyn Disk, wants: &[Want]) -> Result<TokenSet> {
        if let Some(tokens) = disk.try_acquire(wants) {
            return Ok(tokens);
        }
        self.claim_undecided(wants);
        Ok(disk.acquire(wants).await?)
    }

    /// Reads an inode. The caller must hold its token.
    pub(crate) async fn load(&self, source: Source<'_>, ino: Ino) -> Result<Inode> {
        Ok(self.load_stored(source, ino).await?.decode())
    }

    /// Like `load`, for a caller that needs only some fields.
    pub(crate) async fn load_stored(&self, source: Source<'_>, ino: Ino) -> Result<StoredInode> {
        let read = source.read(ino.object(), ino.block()).await;
        self.live_inode(read.map_err(stale_if_nowhere)?, ino)
    }

    /// Checks that a block has a live inode, of the generation that the call expects.
    fn live_inode(&self, block: Bytes, ino: Ino) -> Result<StoredInode> {
        let inode = StoredInode::new(block, ino)?;
        if inode.is_removed() {
            return Err(FsError::Stale);
        }
        if let Some(call) = self.call() {
            call.check_generation(ino, inode.generation())?;
        }
        Ok(inode)
    }

    /// Takes an inode's shared token, and loads the inode.
    pub(crate) async fn load_to_read(&self, ino: Ino) -> Result<(TokenSet, Inode)> {
        let tokens = self.tokens(&[(ino.object(), Mode::Shared)]).await?;
        Ok((tokens, self.load(Source::disk(self.disk()), ino).await?))
    }

    /// Waits for space for dirty data, takes an inode's exclusive token, and loads the inode.
    pub(crate) async fn load_to_change(&self, ino: Ino) -> Result<(TokenSet, Inode)> {
        self.disk.throttle().await?;
        let tokens = self.tokens(&[(ino.object(), Mode::Exclusive)]).await?;
        Ok((tokens, self.load(Source::disk(self.disk()), ino).await?))
    }

    /// Reads an inode under its shared token, and releases the token at once.
    pub(crate) async fn inode(&self, ino: Ino) -> Result<Inode> {
        self.again(|| self.try_inspect(self.disk(), ino, StoredInode::decode))
            .await
    }

    /// Like `inode`, for a look-up of some fields. See [`Purpose::LookUp`].
    fn look_at<T>(&self, ino: Ino, pick: fn(StoredInode) -> T) -> impl Future<Output = Result<T>> {
        self.again(move || self.try_inspect(&*self.look_up, ino, pick))
    }

    async fn try_inspect<T>(
        &self,
        disk: &dyn Disk,
        ino: Ino,
        pick: fn(StoredInode) -> T,
    ) -> Result<T> {
        let _tokens = self
            .tokens_of(disk, &[(ino.object(), Mode::Shared)])
            .await?;
        let loaded = self.load_stored(Source::disk(disk), ino).await;
        if matches!(loaded, Err(FsError::Stale)) {
            disk.let_go(ino.object());
        }
        loaded.map(pick)
    }

    /// Returns a generation for a new inode. It is greater than any that this node has assigned. It
    /// is also close to the time in nanoseconds, so that it differs from those that other nodes
    /// gave to the same block before.
    pub(crate) fn next_generation(&self) -> u64 {
        let now = self.now().as_nanos().max(1);
        let update = |last: u64| Some(now.max(last + 1));
        match self
            .generation
            .try_update(Ordering::Relaxed, Ordering::Relaxed, update)
        {
            Ok(last) | Err(last) => now.max(last + 1),
        }
    }
}

pub(crate) async fn load(source: Source<'_>, ino: Ino) -> Result<Inode> {
    let inode = load_even_removed(source, ino).await?;
    if inode.age.until.is_some() {
        return Err(FsError::Stale);
    }
    Ok(inode)
}

/// Also loads an inode that only snapshots need. It still owns its blocks.
pub(crate) async fn load_even_removed(source: Source<'_>, ino: Ino) -> Result<Inode> {
    let read = source.read(ino.object(), ino.block()).await;
    Inode::decode(&read.map_err(stale_if_nowhere)?, ino)
}

/// A number that leads nowhere is treated like the number of a removed inode.
fn stale_if_nowhere(error: FsError) -> FsError {
    match error {
        FsError::Disk(sld::DiskError::NoSuchBlock(_)) => FsError::Stale,
        error => error,
    }
}

#[cfg(test)]
pub(crate) mod tests;
