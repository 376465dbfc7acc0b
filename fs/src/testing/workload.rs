//! Random operations of all kinds, and a listing of everything that programs can see.
//!
//! Long names and scattered writes make the trees split early.

use crate::ops::Detail;
use crate::ops::data::{Allocate, At, Payload};
use crate::ops::xattr::SetMode;
use crate::testing::fixture::some_bytes;
use crate::{
    Attributes, Caller, FileKind, FileSystem, FsError, Ino, NewNode, OpenFlags, RenameFlags,
    Result, SetAttributes, Time,
};
use bytes::Bytes;
use cluster::prng::Prng;
use std::collections::BTreeMap;

const BLOCK: u64 = cluster::BLOCK_SIZE as u64;

/// Each path with its attributes, contents and extended attributes. The access times are zero.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Listing(pub(crate) BTreeMap<String, (Attributes, Bytes, Vec<Vec<u8>>)>);

impl Listing {
    pub(crate) async fn of(fs: &FileSystem) -> Result<Listing> {
        let mut all = BTreeMap::new();
        let mut pending = vec![(String::new(), fs.root())];
        while let Some((path, ino)) = pending.pop() {
            let found = fs.attributes(ino).await?;
            let mut values = Vec::new();
            for name in fs
                .list_xattr(ino, true)
                .await?
                .split(|byte| *byte == 0)
                .filter(|name| !name.is_empty())
            {
                values.push([name, &fs.get_xattr(ino, name).await?].concat());
            }

            let contents = match found.kind {
                FileKind::File => fs.read_unnoticed(ino, 0, u32::MAX).await?.contiguous(),
                FileKind::Symlink => fs.read_link(ino).await?,
                _ => Bytes::new(),
            };
            if found.kind == FileKind::Directory {
                let mut note = |entry: crate::DirEntry| {
                    pending.push((
                        format!("{path}/{}", String::from_utf8_lossy(&entry.name)),
                        entry.ino,
                    ));
                    true
                };
                fs.read_directory_unnoticed(ino, 2, &mut note, Detail::Names)
                    .await?;
            }

            all.insert(
                path,
                (
                    Attributes {
                        atime: Time::default(),
                        ..found
                    },
                    contents,
                    values,
                ),
            );
        }

        Ok(Listing(all))
    }

    /// Panics unless a file system shows exactly this.
    pub(crate) async fn require_in(&self, fs: &FileSystem, context: &str) {
        let found = Listing::of(fs)
            .await
            .unwrap_or_else(|error| panic!("{context}: {error}"));
        let differing = self
            .0
            .keys()
            .chain(found.0.keys())
            .find(|path| self.0.get(*path) != found.0.get(*path));
        assert_eq!(differing, None, "{context}");
    }
}

/// The state of a random sequence of operations.
pub(crate) struct Workload {
    pub(crate) random: Prng,
    /// The directories that it uses. Some may be gone.
    pub(crate) dirs: Vec<Ino>,
    /// Its open files. `None` if it must open none, because a disk in memory hides them from other
    /// nodes.
    pub(crate) open: Option<Vec<Ino>>,
}

fn name(number: u64) -> Vec<u8> {
    format!("{number}{}", "-".repeat(number as usize % 3 * 120)).into_bytes()
}

impl Workload {
    pub(crate) fn new(seed: u64, dirs: Vec<Ino>) -> Workload {
        Workload {
            random: Prng::new(seed),
            dirs,
            open: Some(Vec::new()),
        }
    }

    /// Runs one step. Returns only the errors that no wrong name explains.
    pub(crate) async fn step(&mut self, fs: &FileSystem) -> Result<()> {
        use FsError::{
            CrossesBorder, Exists, Invalid, IsDirectory, NoData, NotDirectory, NotEmpty, NotFound,
            NotPermitted, Stale,
        };

        let done = if self.random.below(2) == 0 {
            self.change_names(fs).await
        } else {
            self.change_file(fs).await
        };
        match done {
            Err(
                NotFound | Exists | NotDirectory | IsDirectory | NotEmpty | NotPermitted
                | Invalid(_) | NoData | Stale,
            ) => Ok(()),
            Err(CrossesBorder) => Ok(()),
            done => done,
        }
    }

    pub(crate) async fn close_all(&mut self, fs: &FileSystem) {
        for ino in self.open.iter_mut().flat_map(std::mem::take) {
            fs.close(ino).await.unwrap();
        }
    }

    fn place(&mut self) -> (Ino, Vec<u8>) {
        (
            self.dirs[self.random.below(self.dirs.len() as u64) as usize],
            name(self.random.below(6)),
        )
    }

    fn caller(&mut self) -> Caller {
        Caller {
            uid: self.random.below(3) as u32,
            gid: self.random.below(3) as u32,
            ..Caller::default()
        }
    }

    async fn change_names(&mut self, fs: &FileSystem) -> Result<()> {
        let (dir, own) = self.place();
        let (to, other) = self.place();
        let caller = self.caller();
        let many = (6..6 + self.random.below(90)).map(name);
        match self.random.below(16) {
            0 | 1 => fs
                .make(&caller, dir, &own, NewNode::File, 0o644)
                .await
                .map(drop),
            2 if self.dirs.len() < 5 => fs
                .make(&caller, dir, &own, NewNode::Directory, 0o755)
                .await
                .map(|new| self.dirs.push(new.ino)),
            3 => fs
                .make(
                    &caller,
                    dir,
                    &own,
                    NewNode::Symlink(&vec![b'x'; 1 + 700 * many.count() % 4000]),
                    0o777,
                )
                .await
                .map(drop),
            4 | 5 => fs
                .link(fs.lookup(dir, &own).await?.ino, to, &other)
                .await
                .map(drop),
            6 | 7 => {
                fs.rename(&caller, dir, &own, to, &other, RenameFlags::Replace)
                    .await
            }
            8 => {
                fs.rename(&caller, dir, &own, to, &other, RenameFlags::Exchange)
                    .await
            }
            9 => fs.rmdir(&caller, dir, &own).await,
            10 => {
                let linked = fs.lookup(dir, &own).await?.ino;
                let is_link = self.random.below(2) == 0;
                for name in many {
                    let made = match is_link {
                        true => fs.link(linked, to, &name).await,
                        false => fs.make(&caller, to, &name, NewNode::File, 0o644).await,
                    };
                    made.map(drop).or_else(|error| {
                        if error == FsError::Exists {
                            Ok(())
                        } else {
                            Err(error)
                        }
                    })?;
                }

                Ok(())
            }
            11 => {
                for name in (6..96).map(name) {
                    fs.unlink(&caller, dir, &name).await.or_else(|error| {
                        if error == FsError::NotFound {
                            Ok(())
                        } else {
                            Err(error)
                        }
                    })?;
                }
                Ok(())
            }
            _ => fs.unlink(&caller, dir, &own).await,
        }
    }

    /// Picks an open file, or the file with this name. Creates that if it is missing.
    async fn pick_file(
        &mut self,
        fs: &FileSystem,
        caller: &Caller,
        dir: Ino,
        name: &[u8],
    ) -> Result<Ino> {
        let open = self.open.as_deref().unwrap_or_default();
        let open = open.get(self.random.below(8) as usize);
        match (open, fs.lookup(dir, name).await) {
            (Some(open), _) => Ok(*open),
            (None, Err(FsError::NotFound)) => {
                Ok(fs.make(caller, dir, name, NewNode::File, 0o644).await?.ino)
            }
            (None, found) => Ok(found?.ino),
        }
    }

    async fn change_file(&mut self, fs: &FileSystem) -> Result<()> {
        let (dir, name) = self.place();
        let caller = self.caller();
        let ino = self.pick_file(fs, &caller, dir, &name).await?;

        let random = &mut self.random;
        let scale = [1000, 3 * BLOCK, 40 * BLOCK][random.below(3) as usize];
        let offset = random.below(scale);
        let len = 1 + random.below(scale);
        let write = async |at, bytes: Vec<u8>| {
            fs.write(ino, at, Payload::new(0, &bytes), false)
                .await
                .map(drop)
        };
        let attribute = format!("user.{}", random.below(3));
        match (random.below(20), &mut self.open) {
            (0, _) => write(At::End, some_bytes(random, len % (3 * BLOCK))).await,
            (1 | 2, _) => fs.truncate(ino, offset).await.map(drop),
            (3, _) => fs.allocate(ino, Allocate::Punch, offset, len, true).await,
            (4, _) => fs.allocate(ino, Allocate::Zero, offset, len, false).await,
            (5, _) => {
                fs.allocate(ino, Allocate::Reserve, offset, len, len.is_multiple_of(2))
                    .await
            }
            // Such a file is too large for one operation to free it.
            (6, _) if len.is_multiple_of(3) => {
                fs.allocate(ino, Allocate::Reserve, 0, 520 * BLOCK, true)
                    .await
            }
            (7, _) => {
                for block in (offset % 2..random.below(260)).step_by(2) {
                    write(At::Offset(block * BLOCK), some_bytes(random, 9)).await?;
                }
                Ok(())
            }
            (8 | 9, _) => {
                fs.set_xattr(
                    ino,
                    attribute.as_bytes(),
                    &some_bytes(random, len % 9000),
                    SetMode::Any,
                )
                .await
            }
            (10, _) => fs.remove_xattr(ino, attribute.as_bytes()).await,
            (11, _) => {
                let owner = SetAttributes {
                    uid: Some(caller.uid),
                    gid: Some(caller.gid),
                    ..SetAttributes::default()
                };
                fs.set_attributes(&Caller::default(), ino, owner)
                    .await
                    .map(drop)
            }
            (12, _) => {
                fs.read(ino, 0, 1).await?;
                fs.set_access_times().await;
                Ok(())
            }
            (13, Some(open)) if open.len() >= 2 => fs.close(open.remove(0)).await,
            (13, Some(open)) if len.is_multiple_of(4) => fs
                .make_nameless(&caller, dir, 0o600)
                .await
                .map(|new| open.push(new.ino)),
            (13, Some(open)) => fs
                .open(ino, OpenFlags::default())
                .await
                .map(|_| open.push(ino)),
            _ => write(At::Offset(offset), some_bytes(random, len)).await,
        }
    }
}

/// The seeds of a random test. `PULSAR_SEEDS` raises their number.
pub(crate) fn seeds(usual: u64) -> std::ops::Range<u64> {
    0..std::env::var("PULSAR_SEEDS").map_or(usual, |count| count.parse().unwrap())
}
