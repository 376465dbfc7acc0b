//! Listing directories.

use super::access::Access;
use super::bulk::Miss;
use super::trees::Need;
use super::{FileSystem, Locks};
use crate::error::{FsError, Result};
use crate::store::directory::{self, Entry, Listed};
use crate::store::inode::{Attributes, FileKind, Ino};
use crate::store::transaction::Source;
use bytes::Bytes;
use cluster::BoxFuture;
use sld::Mode;

/// Maximum number of names that are read while the directory's token is held.
pub const BATCH: usize = 64;
/// Number of times that names are read again because an inode was removed before its attributes
/// were read.
const AGAIN_MAX: u32 = 8;
/// The cookie after `.` and `..`, where the names of a directory begin.
pub const AFTER_DOTS: u64 = 2;
/// The cookie after a directory's last name. No name has a later position. So a listing ends there,
/// as on ext4, and does not show a file again that has got another name since.
const END: u64 = i64::MAX as u64;

/// A directory entry in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirEntry {
    /// Inode number.
    pub ino: Ino,
    /// The file name, as raw bytes.
    pub name: Bytes,
    /// Generation of the inode, according to the entry; 0 for `.` and `..`.
    pub generation: u64,
    /// Type of the inode.
    pub kind: FileKind,
    /// Cookie for listing what follows this entry.
    pub next_cookie: u64,
    /// Attributes, if the caller asked for them. They are missing if the inode is damaged.
    pub attributes: Option<Attributes>,
}

/// How much a listing tells about each entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// No attributes.
    Names,
    /// The listing ends before a batch with an inode that is not in memory, unless the program has
    /// needed such ones before. The caller continues with another detail. So `find -name` takes no
    /// token from another node. A batch is never split, because a rename between its parts could
    /// hide a file.
    AtHand,
    /// All attributes.
    Attributes,
}

/// The names that a listing has read under one use of the directory's token.
struct Batch {
    /// The position of each name, and its valid entry.
    listed: Vec<(u64, Option<Entry>)>,
    is_last: bool,
    /// The access that the directory's access time must show.
    access: Option<Access>,
    /// The miss to report if their inodes are not in memory.
    miss: Miss,
}

impl FileSystem {
    /// Lists a directory from `cookie` on (0 is the start), until the sink returns false. `.` and
    /// `..` come first. Cookies stay valid while names come and go. A name that exists all the time
    /// is listed exactly once.
    ///
    /// # Errors
    /// `NotDirectory`, `Stale`, those of the disk.
    pub fn read_directory<'a>(
        &'a self,
        ino: Ino,
        cookie: u64,
        sink: &'a mut (dyn FnMut(DirEntry) -> bool + Send),
        detail: Detail,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let access = self.list(ino, cookie, sink, detail).await?;
            self.accessed(access).await;
            Ok(())
        })
    }

    /// Like `read_directory`, but does not count as an access (`O_NOATIME`).
    pub fn read_directory_unnoticed<'a>(
        &'a self,
        ino: Ino,
        cookie: u64,
        sink: &'a mut (dyn FnMut(DirEntry) -> bool + Send),
        detail: Detail,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.list(ino, cookie, sink, detail).await.map(drop) })
    }

    /// Lists a directory. Also returns the access that its access time must show, if any.
    async fn list(
        &self,
        ino: Ino,
        cookie: u64,
        sink: &mut (dyn FnMut(DirEntry) -> bool + Send),
        detail: Detail,
    ) -> Result<Option<Access>> {
        let with_attributes = detail != Detail::Names;
        if cookie < AFTER_DOTS && !self.list_dots(ino, cookie, sink, with_attributes).await? {
            return Ok(None);
        }

        let mut position = cookie.max(AFTER_DOTS);
        let mut again = 0;
        let mut shown_names = self.trees.listing(ino);
        let fs = self.for_look_up();
        loop {
            self.follow_bulk(ino, || position).await;
            let Batch {
                listed,
                is_last,
                access,
                miss,
            } = self.again(|| self.batch(ino, position)).await?;
            let children = if with_attributes {
                self.again(|| fs.attributes_of(miss, &listed, detail))
                    .await?
            } else {
                Some(Vec::new())
            };
            let Some(children) = children else {
                return Ok(access);
            };

            let is_gone = |((_, entry), child): (&(u64, Option<Entry>), &Child)| {
                entry.is_some() && matches!(child, Child::Gone)
            };
            if again < AGAIN_MAX && listed.iter().zip(&children).any(is_gone) {
                // Read the names again, so that they are all from one moment. Otherwise the list
                // could show the inode that replaced the removed one under its old name.
                again += 1;
                continue;
            }

            let last = listed.iter().rposition(|(_, entry)| entry.is_some());
            let last = last.filter(|_| is_last);
            for (index, (next, entry)) in listed.iter().enumerate() {
                position = *next;
                let Some(entry) = entry else {
                    continue; // No candidate is valid.
                };

                let attributes = match children.get(index) {
                    Some(Child::Gone) => continue,
                    Some(Child::Known(attributes)) => Some(*attributes),
                    Some(Child::Damaged) | None => None,
                };
                let shown = DirEntry {
                    ino: entry.ino,
                    name: entry.name.clone(),
                    generation: entry.generation,
                    kind: attributes.map_or(entry.kind, |attributes| attributes.kind),
                    next_cookie: if Some(index) == last { END } else { *next },
                    attributes,
                };
                if !sink(shown) {
                    return Ok(access);
                }

                shown_names.count += 1;
            }

            if is_last {
                return Ok(access);
            }
        }
    }

    /// Lists those of `.` and `..` that follow a cookie. Returns false if the sink is full.
    async fn list_dots(
        &self,
        ino: Ino,
        cookie: u64,
        sink: &mut (dyn FnMut(DirEntry) -> bool + Send),
        with_attributes: bool,
    ) -> Result<bool> {
        let up = match self.directory_above(ino).await {
            // A removed directory has none above it.
            Err(FsError::NotFound) => ino,
            up => up?,
        };
        self.trees.opened(ino, up, self.now().as_nanos());

        for (name, target, next_cookie) in [(&b"."[..], ino, 1), (b"..", up, AFTER_DOTS)] {
            if cookie >= next_cookie {
                continue;
            }

            let attributes = if with_attributes {
                self.attributes(target).await.ok()
            } else {
                None
            };
            let entry = DirEntry {
                ino: target,
                name: Bytes::from_static(name),
                generation: 0,
                kind: FileKind::Directory,
                next_cookie,
                attributes,
            };
            if !sink(entry) {
                return Ok(false);
            }
        }

        Ok(true)
    }

    /// Reads the next names after a position.
    async fn batch(&self, ino: Ino, position: u64) -> Result<Batch> {
        let mut locks = Locks::new([(ino.object(), Mode::Shared)]);
        'again: loop {
            let mut work = self.begin_read(&mut locks).await?;
            let dir = work.load(ino).await?;
            if !dir.is_directory() {
                return Err(FsError::NotDirectory);
            }

            let dir = work.inodes.get(&ino).ok_or(FsError::Stale)?;
            let listed: Vec<Listed> =
                directory::list(work.tx.source(), dir, position, BATCH).await?;
            let is_last = listed.len() < BATCH;
            let access = self.access(dir);
            let miss = Miss {
                dir: ino,
                dir_blocks: dir.blocks,
                position,
                need: Need::Attributes,
            };
            if work.tx.has_fetched() {
                self.missed_in_bulk(Miss {
                    need: Need::Names,
                    ..miss
                });
            }

            let mut shown = Vec::with_capacity(listed.len());
            for name in listed {
                let first = name.candidates.first();
                if first.is_some_and(|entry| self.hides(ino, &entry.name)) {
                    shown.push((name.position, None));
                    continue;
                }

                // Rule 2: a name without a flag is trusted. Otherwise its candidates are judged.
                let entry = if name.flagged() {
                    match work
                        .judge(ino, name.hash, &name.candidates, Mode::Shared)
                        .await
                    {
                        Ok(Some((valid, _))) => valid.into_iter().next(),
                        Ok(None) => {
                            locks.retry(work);
                            continue 'again;
                        }
                        // List the name. Operations on it report the damage.
                        Err(error) if error.is_damage() => name.candidates.into_iter().next_back(),
                        Err(error) => return Err(error),
                    }
                } else {
                    name.candidates.into_iter().next()
                };
                shown.push((name.position, entry));
            }

            return Ok(Batch {
                listed: shown,
                is_last,
                access,
                miss,
            });
        }
    }

    /// Reads the current attributes of listed inodes. A damaged inode does not hide the others.
    /// `None` ends the listing.
    async fn attributes_of(
        &self,
        miss: Miss,
        listed: &[(u64, Option<Entry>)],
        detail: Detail,
    ) -> Result<Option<Vec<Child>>> {
        let entries = || listed.iter().filter_map(|(_, entry)| entry.as_ref());
        let is_cached = |entry: &&Entry| {
            self.disk()
                .try_read(entry.ino.object(), entry.ino.block())
                .is_some()
        };
        let missing: Vec<&Entry> = entries().filter(|entry| !is_cached(entry)).collect();
        let fetches = detail == Detail::Attributes || self.trees.need(miss.dir) >= Need::Attributes;
        if !missing.is_empty() {
            let need = if fetches {
                Need::Attributes
            } else {
                Need::Names
            };
            self.trees.missed(miss.dir, need);
            if !fetches {
                return Ok(None);
            }
            // A few misses in a warm directory come from the changes of other nodes.
            if missing.len() > listed.len() / 4 {
                self.missed_in_bulk(miss);
            }
        }

        let wants = Vec::from_iter(entries().map(|entry| (entry.ino.object(), Mode::Shared)));
        // A listing that must wait uses one token at a time, so that one slow inode does not hold
        // up the writers of the others.
        let all = self.disk().try_acquire(&wants);
        if all.is_none() {
            self.disk().ask_ahead(&wants);
            for want in wants {
                drop(self.tokens(&[want]).await?);
            }
        }

        let blocks = missing
            .iter()
            .map(|entry| (entry.ino.object(), entry.ino.block()));
        self.disk().read_ahead(&Vec::from_iter(blocks));

        let mut children = Vec::with_capacity(listed.len());
        for (_, entry) in listed {
            let Some(entry) = entry else {
                children.push(Child::Gone);
                continue;
            };

            let _token = if all.is_none() {
                Some(self.tokens(&[(entry.ino.object(), Mode::Shared)]).await?)
            } else {
                None
            };
            children.push(self.child(entry).await?);
        }

        Ok(Some(children))
    }

    /// Reads the inode of a listed entry. The caller must hold its token.
    async fn child(&self, entry: &Entry) -> Result<Child> {
        match self.load_stored(Source::disk(self.disk()), entry.ino).await {
            Ok(inode) if inode.generation() == entry.generation => {
                Ok(Child::Known(inode.attributes()))
            }
            // Nothing is removed from a snapshot.
            Err(FsError::Stale) if self.is_snapshot.get().is_some() => Ok(Child::Damaged),
            Ok(_) | Err(FsError::Stale) => Ok(Child::Gone),
            Err(error) if error.is_damage() => {
                tracing::warn!(
                    %error,
                    ino = %entry.ino,
                    "cannot read the attributes of a listed inode"
                );
                Ok(Child::Damaged)
            }
            Err(error) => Err(error),
        }
    }
}

/// State of a listed inode.
enum Child {
    Known(Attributes),
    /// The inode was removed after its name was read.
    Gone,
    Damaged,
}
