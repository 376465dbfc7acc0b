use super::record::{Decoder, Path, StreamError, Subject, Version};
use super::step::{Header, StreamStep};
use super::{Difference, Request, Scope};
use crate::ops::Detail;
use crate::ops::Flags;
use crate::ops::data::{Allocate, At, Payload};
use crate::ops::xattr::SetMode;
use crate::testing::fixture::some_bytes;
use crate::testing::fixture::{Fixture, fixture};
use crate::{
    Caller, FileKind, FileSystem, FsError, Ino, NewNode, RenameFlags, SetAttributes, SetTime, Time,
};
use cluster::config::{Snapshot, Title};
use cluster::prng::Prng;
use sld::Disk;

pub(crate) fn path(text: &str) -> Path {
    Path(text.as_bytes().to_vec().into())
}

pub(crate) fn version(snapshot: &Snapshot) -> Version {
    Version {
        name: snapshot.title.name.clone(),
        uuid: snapshot.title.uuid,
        taken: 0,
    }
}

/// A name in a tree.
pub(crate) struct TreeEntry {
    pub(crate) path: Path,
    pub(crate) ino: Ino,
    kind: FileKind,
    dir: Ino,
}

/// All names below a directory, after the directory itself.
pub(crate) async fn walk(fs: &FileSystem, top: Ino) -> Vec<TreeEntry> {
    let mut found = vec![TreeEntry {
        path: Path::default(),
        ino: top,
        kind: FileKind::Directory,
        dir: top,
    }];
    let mut next = 0;
    while let Some(TreeEntry {
        path,
        ino: dir,
        kind,
        ..
    }) = found.get(next)
    {
        let above = path.clone();
        let dir = *dir;
        if *kind == FileKind::Directory {
            let mut take = |entry: crate::DirEntry| {
                found.push(TreeEntry {
                    path: above.join(&entry.name),
                    ino: entry.ino,
                    kind: entry.kind,
                    dir,
                });
                true
            };
            fs.read_directory_unnoticed(dir, 2, &mut take, Detail::Names)
                .await
                .unwrap();
        }

        next += 1;
    }

    found
}

/// The owners and attributes that the receiver's user may set.
#[derive(Clone, Copy, Default)]
pub(crate) struct Rights {
    pub(crate) owners: bool,
    pub(crate) devices: bool,
    pub(crate) flags: bool,
}

impl Fixture {
    pub(crate) fn snap(&self) -> Snapshot {
        let number = self.disk.snapshots().made.next().0;
        let title = Title {
            name: format!("s{number}"),
            uuid: u128::from(number).to_le_bytes(),
            ..Title::default()
        };
        self.disk.take_snapshot(title);
        self.disk.snapshots().all.last().unwrap().clone()
    }

    pub(crate) async fn make_at(&self, at: &str, node: NewNode<'_>) -> Ino {
        let (dir, name) = self.place_of(at).await;
        self.fs
            .make(&Caller::default(), dir, &name, node, 0o755)
            .await
            .unwrap()
            .ino
    }

    async fn place_of(&self, at: &str) -> (Ino, bytes::Bytes) {
        let (dir, name) = path(at).split().unwrap();
        (self.fs.lookup_path(&dir.0).await.unwrap().ino, name)
    }

    pub(crate) async fn move_to(&self, from: &str, to: &str, flags: RenameFlags) {
        let from = self.place_of(from).await;
        let to = self.place_of(to).await;
        self.fs
            .rename(&Caller::default(), from.0, &from.1, to.0, &to.1, flags)
            .await
            .unwrap();
    }

    pub(crate) async fn write_at(&self, file: Ino, offset: u64, bytes: &[u8]) -> crate::Result<()> {
        self.fs
            .write(file, At::Offset(offset), Payload::new(offset, bytes), false)
            .await
            .map(drop)
    }

    pub(crate) async fn try_stream(
        &self,
        sides: (Option<&Snapshot>, &Snapshot),
        scope: &Scope,
        skipped: u64,
    ) -> crate::Result<Vec<u8>> {
        let subject = Subject {
            from: sides.0.map(version),
            to: version(sides.1),
            dir: scope.dir.clone(),
            is_replica: false,
        };
        let (sink, mut batches) = tokio::sync::mpsc::channel(1 << 20);
        let request = Request {
            header: Header {
                subject,
                ..Header::default()
            },
            skipped,
            ..Request::default()
        };
        self.fs
            .send_steps(sides, scope, &request, &sink, &mut |_, _, _| {})
            .await?;
        Ok(std::iter::from_fn(|| batches.try_recv().ok())
            .flatten()
            .collect())
    }

    /// Tries random changes. `keeps` has the names that stay directories.
    pub(crate) async fn churn(
        &self,
        random: &mut Prng,
        steps: u32,
        rights: Rights,
        keeps: &[&str],
    ) {
        for _ in 0..steps {
            let all = walk(&self.fs, self.fs.root()).await;
            match Box::pin(self.change(random, &all, rights, keeps)).await {
                Ok(())
                | Err(
                    FsError::Exists
                    | FsError::NotEmpty
                    | FsError::IsDirectory
                    | FsError::NotDirectory,
                ) => {}
                Err(FsError::NotPermitted | FsError::Invalid(_) | FsError::NoData) => {}
                Err(error) => panic!("{error}"),
            }
        }
    }

    async fn change(
        &self,
        random: &mut Prng,
        all: &[TreeEntry],
        rights: Rights,
        keeps: &[&str],
    ) -> crate::Result<()> {
        let fs = &self.fs;
        let caller = &Caller::default();
        let mut pick = |is_fit: &dyn Fn(&TreeEntry) -> bool| {
            let fit = Vec::from_iter(all.iter().filter(|found| is_fit(found)));
            fit.get(random.below(fit.len() as u64) as usize).copied()
        };
        let is_loose = |found: &TreeEntry| {
            !found.path.0.is_empty() && !keeps.iter().any(|kept| path(kept) == found.path)
        };
        let dir = pick(&|found| found.kind == FileKind::Directory)
            .unwrap()
            .ino;
        let file = pick(&|found| found.kind == FileKind::File);
        let plain =
            pick(&|found| matches!(found.kind, FileKind::File | FileKind::Directory)).unwrap();
        let one = pick(&is_loose);
        let other = pick(&is_loose);
        let last = |found: &TreeEntry| found.path.split().unwrap().1;
        let name = [b'a' + random.below(6) as u8];
        let scale = [50, 5000, 40_000][random.below(3) as usize];
        let round =
            |random: &mut Prng| random.below(scale) & if random.below(3) == 0 { !4095 } else { !0 };
        let offset = round(random);
        let len = round(random).max(1);
        let make = async |node| fs.make(caller, dir, &name, node, 0o777).await.map(drop);
        let set = async |ino, set| fs.set_attributes(caller, ino, set).await.map(drop);

        match (random.below(26), file.map(|file| file.ino), one.zip(other)) {
            (0..3, ..) => make(NewNode::Directory).await,
            (3, ..) => make(NewNode::Symlink(&b"../a".repeat(1 + offset as usize % 900))).await,
            (4, ..) if rights.devices && len % 2 == 0 => {
                make(NewNode::Special {
                    kind: FileKind::CharDevice,
                    rdev: offset as u32,
                })
                .await
            }
            (4, ..) => {
                make(NewNode::Special {
                    kind: FileKind::Fifo,
                    rdev: 0,
                })
                .await
            }
            (5..9, Some(file), _) => self.write_at(file, offset, &some_bytes(random, len)).await,
            (9..11, Some(file), _) => fs.truncate(file, offset).await.map(drop),
            (11..13, Some(file), _) => {
                let what =
                    [Allocate::Punch, Allocate::Zero, Allocate::Reserve][random.below(3) as usize];
                fs.allocate(
                    file,
                    what,
                    offset,
                    len,
                    what == Allocate::Punch || random.below(2) == 0,
                )
                .await
            }
            (13..15, _, Some((one, _))) => fs.link(one.ino, dir, &name).await.map(drop),
            (15..17, _, Some((one, _))) if one.kind == FileKind::Directory => {
                fs.rmdir(caller, one.dir, &last(one)).await
            }
            (15..17, _, Some((one, _))) => fs.unlink(caller, one.dir, &last(one)).await,
            (17..19, _, Some((one, _))) => {
                fs.rename(
                    caller,
                    one.dir,
                    &last(one),
                    dir,
                    &name,
                    RenameFlags::Replace,
                )
                .await
            }
            (19, _, Some((one, other))) => {
                fs.rename(
                    caller,
                    one.dir,
                    &last(one),
                    other.dir,
                    &last(other),
                    RenameFlags::Exchange,
                )
                .await
            }
            (20, ..) if len % 3 == 0 => fs.remove_xattr(plain.ino, b"user.a").await,
            (20, ..) => {
                fs.set_xattr(
                    plain.ino,
                    [b"user.a", b"user.b"][len as usize % 2],
                    &some_bytes(random, len % 1500),
                    SetMode::Any,
                )
                .await
            }
            (21, ..) => {
                set(
                    plain.ino,
                    SetAttributes {
                        mode: Some(0o500 | offset as u32 & 0o7777),
                        ..SetAttributes::default()
                    },
                )
                .await
            }
            (22, _, Some((one, _))) => {
                let id = rights.owners.then_some(len as u32);
                let time = Time {
                    seconds: offset as i64,
                    nanos: 7,
                };
                set(
                    one.ino,
                    SetAttributes {
                        uid: id,
                        gid: id,
                        mtime: Some(SetTime::To(time)),
                        ..SetAttributes::default()
                    },
                )
                .await
            }
            (23, ..) if rights.flags && plain.ino != fs.root() => {
                fs.set_flags(
                    plain.ino,
                    Flags {
                        is_immutable: len % 4 == 1,
                        is_append_only: len % 4 == 2,
                    },
                )
                .await
            }
            _ => make(NewNode::File).await,
        }
    }
}

fn steps(stream: &[u8]) -> Result<Vec<StreamStep>, StreamError> {
    let (mut decoder, ..) = Decoder::begin(stream)?;
    std::iter::repeat_with(|| decoder.step())
        .take_while(|step| !matches!(step, Ok(StreamStep::End)))
        .collect()
}

#[tokio::test]
async fn diff_names_each_change_once() {
    let f = fixture(&[2000]).await;
    for dir in ["d", "d/in", "e"] {
        f.make_at(dir, NewNode::Directory).await;
    }

    let (written, _) = (
        f.make_at("d/in/written", NewNode::File).await,
        f.make_at("d/in/same", NewNode::File).await,
    );
    f.file(b"gone").await;

    let first = f.snap();
    f.write_at(written, 0, b"text").await.unwrap();
    f.move_to("d", "e/d", RenameFlags::Replace).await;
    f.unlink(b"gone").await;
    f.file(b"new").await;

    let second = f.snap();
    f.unlink(b"new").await;
    let diff = async |from, to, dir| {
        f.fs.diff(
            from,
            to,
            &Scope {
                dir: path(dir),
                only: None,
            },
            &mut |_, _, _| {},
        )
        .await
    };

    let expected = [
        Difference::Modified(path("")),
        Difference::Renamed(path("d"), path("e/d")),
        Difference::Modified(path("e")),
        Difference::Modified(path("e/d/in/written")),
        Difference::Removed(path("gone")),
        Difference::Added(path("new")),
    ];
    assert_eq!(diff(&first, &second, "").await.unwrap(), expected);

    let left =
        ["d", "d/in", "d/in/same", "d/in/written"].map(|name| Difference::Removed(path(name)));
    assert_eq!(
        diff(&second, &first, "e").await.unwrap(),
        [&[Difference::Modified(path(""))], &left[..]].concat()
    );
    assert_eq!(diff(&second, &second, "").await.unwrap(), []);
    assert_eq!(diff(&first, &second, "d").await, Err(FsError::NotFound));

    f.disk
        .change_snapshots(|all| all.delete(&[first.number].into()));
    assert_eq!(diff(&first, &second, "").await, Err(FsError::Stale));
}

#[tokio::test]
async fn an_increment_carries_only_changed_blocks() {
    let f = fixture(&[4000]).await;
    let file = f.file(b"large").await;
    f.write_at(file, 0, &[1; 1 << 20]).await.unwrap();
    let first = f.snap();
    f.write_at(file, 5 * 4096 + 1, b"x").await.unwrap();
    f.fs.allocate(file, Allocate::Punch, 8 * 4096, 2 * 4096, true)
        .await
        .unwrap();
    f.move_to("large", "moved", RenameFlags::Replace).await;

    let stream = f
        .try_stream((Some(&first), &f.snap()), &Scope::default(), 0)
        .await
        .unwrap();
    let ranges = steps(&stream)
        .unwrap()
        .into_iter()
        .filter_map(|step| match step {
            StreamStep::Write(_, at, bytes) => Some(("write", at, bytes.len() as u64)),
            StreamStep::Punch(_, at, len) => Some(("punch", at, len)),
            _ => None,
        });

    assert_eq!(
        Vec::from_iter(ranges),
        [("write", 5 * 4096, 4096), ("punch", 8 * 4096, 2 * 4096)]
    );
}

#[tokio::test]
async fn a_read_counts_as_no_change() {
    let f = fixture(&[1000]).await;
    let read = f.file(b"read").await;
    let written = f.file(b"written").await;
    f.write_at(read, 0, b"text").await.unwrap();

    let first = f.snap();
    let before = f.fs.attributes(read).await.unwrap().atime;
    f.fs.read(read, 0, 4).await.unwrap();
    f.write_at(written, 0, b"text").await.unwrap();
    assert!(f.fs.attributes(read).await.unwrap().atime > before);

    let second = f.snap();
    let scope = Scope::default();
    let pair = super::changes::Pair::open(&f.fs, &first, &second, &scope)
        .await
        .unwrap();
    assert_eq!(
        pair.candidates(&mut |_, _, _| {}).await.unwrap(),
        [written].into()
    );
}

#[tokio::test]
async fn every_damaged_byte_stops_a_stream() {
    let f = fixture(&[1000]).await;
    f.write_at(f.file(b"f").await, 0, b"text").await.unwrap();
    let stream = f
        .try_stream((None, &f.snap()), &Scope::default(), 0)
        .await
        .unwrap();
    assert_eq!(steps(&stream).unwrap().len(), 5);

    for at in 0..stream.len() {
        let mut damaged = stream.clone();
        damaged[at] ^= 1;
        assert!(
            steps(&damaged).is_err() && matches!(steps(&stream[..at]), Err(StreamError::CutOff(_))),
            "byte {at}"
        );
    }
}
