mod legacy;
mod staging;

use super::*;
use crate::ops::{Flags, xattr};
use crate::testing::fixture::{Fixture, fixture};
use crate::testing::receiver::Scratch;
use crate::transfer::Scope;
use crate::transfer::record::{Encoder, Facts, NewInode};
use crate::transfer::tests::{Rights, path, walk};
use crate::{FileKind, NewNode, RenameFlags, Source, Time};
use cluster::config::Snapshot;
use cluster::prng::Prng;
use rustix::fs::IFlags;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

const NO_SYNC: Sync<'_> = &|_| Ok(());

thread_local! {
    /// The number of calls that the receiver of this test survives.
    static CALLS_LEFT: std::cell::Cell<Option<u64>> = const { std::cell::Cell::new(None) };
    /// What is wrong with the target of this test.
    static FAULT: std::cell::Cell<Option<Fault>> = const { std::cell::Cell::new(None) };
}

/// A reason for which a target answers with `EIO`.
#[derive(Clone, Copy)]
enum Fault {
    /// The file with this inode number has a bad sector.
    BadSector(u64),
    /// All files fail, for this number of calls.
    Outage(u32),
}

/// The receiver calls this before it uses the data of a file.
pub(super) fn risk_damage(file: &impl std::os::fd::AsFd) -> rustix::io::Result<()> {
    match FAULT.get() {
        Some(Fault::BadSector(ino)) if rustix::fs::fstat(file)?.st_ino == ino => Err(Errno::IO),
        Some(Fault::Outage(calls @ 1..)) => {
            FAULT.set(Some(Fault::Outage(calls - 1)));
            Err(Errno::IO)
        }
        _ => Ok(()),
    }
}

struct Death;

/// The receiver calls this before each change of its target.
pub(super) fn risk_death() {
    if CALLS_LEFT.replace(CALLS_LEFT.get().and_then(|left| left.checked_sub(1))) == Some(0) {
        std::panic::resume_unwind(Box::new(Death));
    }
}

fn complete(target: &mut Target<'_>) -> Result<()> {
    target.last_step()?.map_or(Ok(()), |(subject, _)| {
        target.finish(&subject.to, &subject.dir)
    })
}

fn receive(target: &mut Target<'_>, stream: &[u8]) -> Result<()> {
    let (mut stream, beginning) = Decoder::begin(stream)?;
    target.take(&mut stream, &beginning)?;
    target.commit().and_then(|()| complete(target))
}

/// A temporary directory with the target, `copy`.
struct Sandbox(Scratch, std::cell::OnceCell<Rights>);

impl Sandbox {
    fn new() -> Sandbox {
        let sandbox = Sandbox(Scratch::new(), Default::default());
        std::fs::create_dir(sandbox.copy()).unwrap();
        sandbox
    }

    fn copy(&self) -> PathBuf {
        self.0.0.join("copy")
    }

    fn rights(&self) -> Rights {
        *self.1.get_or_init(|| self.probe())
    }

    fn probe(&self) -> Rights {
        let probe = self.0.0.join("probe");
        let device = self.0.0.join("device");
        let file = File::create(&probe).unwrap();
        let flags = rustix::fs::ioctl_getflags(&file).unwrap_or(IFlags::empty());
        Rights {
            owners: std::os::unix::fs::chown(&probe, Some(40_000), Some(40_000)).is_ok(),
            devices: rustix::fs::mknodat(
                rustix::fs::CWD,
                device,
                rustix::fs::FileType::CharacterDevice,
                Mode::RUSR,
                259,
            )
            .is_ok(),
            flags: [flags | IFlags::APPEND, flags]
                .iter()
                .all(|flags| rustix::fs::ioctl_setflags(&file, *flags).is_ok()),
        }
    }

    fn receive(&self, stream: &[u8]) -> Result<()> {
        receive(&mut Target::open(&self.copy(), NO_SYNC)?, stream)
    }

    fn receive_in_place(&self, stream: &[u8]) -> Result<()> {
        let (mut stream, mut beginning) = Decoder::begin(stream)?;
        let mut target = Target::open(&self.copy(), NO_SYNC)?;
        beginning.header.purpose = Purpose::InPlace;
        target
            .take(&mut stream, &beginning)
            .and_then(|_| complete(&mut target))
    }
}

/// All that a copy must keep of a name.
#[derive(Debug, PartialEq, Eq)]
struct Shown {
    mode: u32,
    owner: Option<(u32, u32)>,
    rdev: u64,
    mtime: Time,
    flags: u32,
    contents: (usize, blake3::Hash),
    xattrs: BTreeMap<Vec<u8>, blake3::Hash>,
    /// The first name of its inode.
    first: record::Path,
}

type Listing = BTreeMap<record::Path, Shown>;

async fn of_snapshot(
    f: &Fixture,
    snapshot: &Snapshot,
    dir: &record::Path,
    rights: Rights,
) -> Listing {
    let view = f.fs.as_of(snapshot);
    let mut all = walk(&view, view.lookup_path(&dir.0).await.unwrap().ino).await;
    let mut firsts = BTreeMap::new();
    all.sort_by(|a, b| a.path.cmp(&b.path));

    let mut listing = Listing::new();
    for found in all {
        let inode = view.inode(found.ino).await.unwrap();
        let bytes = match inode.kind() {
            FileKind::File => view
                .read_unnoticed(found.ino, 0, u32::MAX)
                .await
                .unwrap()
                .contiguous(),
            FileKind::Symlink => view.read_link(found.ino).await.unwrap(),
            _ => bytes::Bytes::new(),
        };

        let xattrs = xattr::all(Source::disk(view.disk()), &inode).await.unwrap();
        let shown = Shown {
            mode: inode.mode,
            owner: rights.owners.then_some((inode.uid, inode.gid)),
            rdev: inode.rdev.into(),
            mtime: inode.mtime,
            flags: Flags::of(&inode).of_linux(),
            contents: (bytes.len(), blake3::hash(&bytes)),
            xattrs: xattrs
                .into_iter()
                .map(|(name, value)| (name, blake3::hash(&value)))
                .collect(),
            first: firsts
                .entry(found.ino)
                .or_insert(found.path.clone())
                .clone(),
        };
        listing.insert(found.path, shown);
    }

    // Without the owner, the receiver drops the set-id bits.
    for shown in listing.values_mut().filter(|_| !rights.owners) {
        shown.mode &= !0o6000;
    }
    listing
}

fn of_directory(top: &Path, rights: Rights) -> Listing {
    let mut pending = std::collections::BTreeSet::from([path("")]);
    let mut listing = Listing::new();
    let mut firsts = BTreeMap::new();
    while let Some(inner) = pending.pop_first() {
        let at = top.join(OsStr::from_bytes(&inner.0));
        let stat = at.symlink_metadata().unwrap();
        let mut buffer = [0; 4096];
        if stat.is_dir() {
            let names = at
                .read_dir()
                .unwrap()
                .map(|entry| inner.join(entry.unwrap().file_name().as_bytes()));
            pending.extend(names.filter(record::Path::is_proper));
        }

        let link = || {
            at.read_link()
                .map(|target| target.into_os_string().into_encoded_bytes())
                .unwrap_or_default()
        };
        let bytes = if stat.is_file() {
            std::fs::read(&at).unwrap()
        } else {
            link()
        };
        let flags = (stat.is_file() || stat.is_dir())
            .then(|| rustix::fs::ioctl_getflags(File::open(&at).unwrap()).ok())
            .flatten();
        let mut value = |name: &str| {
            rustix::fs::lgetxattr(&at, name, &mut buffer)
                .ok()
                .map(|len| blake3::hash(&buffer[..len]))
        };
        let shown = Shown {
            mode: stat.mode() & if rights.owners { !0 } else { !0o6000 },
            owner: rights.owners.then_some((stat.uid(), stat.gid())),
            rdev: stat.rdev(),
            mtime: Time {
                seconds: stat.mtime(),
                nanos: stat.mtime_nsec() as u32,
            },
            flags: flags.map_or(0, |flags| {
                (flags & (IFlags::IMMUTABLE | IFlags::APPEND)).bits()
            }),
            contents: (bytes.len(), blake3::hash(&bytes)),
            xattrs: ["user.a", "user.b"]
                .into_iter()
                .filter_map(|name| Some((name.into(), value(name)?)))
                .collect(),
            first: firsts.entry(stat.ino()).or_insert(inner.clone()).clone(),
        };
        listing.insert(inner, shown);
    }

    listing
}

async fn assert_equal(
    f: &Fixture,
    snapshot: &Snapshot,
    scope: &Scope,
    sandbox: &Sandbox,
    case: &str,
) {
    let wanted = of_snapshot(f, snapshot, &scope.dir, sandbox.rights()).await;
    let got = of_directory(&sandbox.copy(), sandbox.rights());
    for name in wanted.keys().chain(got.keys()) {
        assert_eq!(
            wanted.get(name),
            got.get(name),
            "{name} of {} in {case}",
            snapshot.title.name
        );
    }
}

/// The directories have several leaves, and one becomes the top.
#[tokio::test]
async fn large_directories_swap_and_shrink() {
    let f = fixture(&[6000]).await;
    let sandbox = Sandbox::new();
    let scope = Scope {
        dir: path("top"),
        only: None,
    };
    for dir in ["top", "top/a", "top/b"] {
        f.make_at(dir, NewNode::Directory).await;
    }

    for number in 0..300 {
        f.make_at(&format!("top/a/{number:040}"), NewNode::File)
            .await;
    }

    let mut last = None;
    for step in 0..3 {
        if step == 1 {
            for number in (0..300).step_by(7) {
                f.move_to(
                    &format!("top/a/{number:040}"),
                    &format!("top/b/{}", number % 5),
                    RenameFlags::Replace,
                )
                .await;
            }
            f.move_to("top/a", "top/b", RenameFlags::Exchange).await;
        } else if step == 2 {
            f.move_to("top/b", "next", RenameFlags::Replace).await;
            f.move_to("top", "next/old", RenameFlags::Replace).await;
            f.move_to("next", "top", RenameFlags::Replace).await;
        }

        let to = f.snap();
        sandbox
            .receive(&f.try_stream((last.as_ref(), &to), &scope, 0).await.unwrap())
            .unwrap();
        assert_equal(&f, &to, &scope, &sandbox, "the swaps").await;
        last = Some(to);
    }
}

#[tokio::test]
async fn a_target_refuses_streams_that_misfit() {
    let f = fixture(&[1000]).await;
    let sandbox = Sandbox::new();
    let whole = Scope::default();
    f.make_at("d", NewNode::Directory).await;

    let a = f.snap();
    let b = f.snap();
    let c = f.snap();
    let stream = async |from, to| f.try_stream((from, to), &whole, 0).await.unwrap();
    let refuses = |stream: Vec<u8>, why: &str| {
        let error = sandbox.receive(&stream).unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
    };

    std::fs::write(sandbox.copy().join("mine"), "").unwrap();
    refuses(stream(None, &a).await, "needs an empty directory");
    std::fs::remove_file(sandbox.copy().join("mine")).unwrap();
    refuses(stream(Some(&a), &b).await, "without --from");
    refuses(
        f.try_stream((None, &a), &whole, 1).await.unwrap(),
        "--resume 0",
    );
    assert_eq!(sandbox.copy().read_dir().unwrap().count(), 0);

    sandbox.receive(&stream(None, &a).await).unwrap();
    refuses(stream(Some(&b), &c).await, "--from s1");
    refuses(
        f.try_stream(
            (Some(&a), &b),
            &Scope {
                dir: path("d"),
                only: None,
            },
            0,
        )
        .await
        .unwrap(),
        "--dir",
    );

    let next = stream(Some(&a), &b).await;
    refuses(next[..next.len() - 1].to_vec(), "cut off");
    refuses(
        stream(Some(&a), &c).await,
        "FS@s2 --from s1 --format 2 --resume 3",
    );
    Target::open(&sandbox.copy(), NO_SYNC)
        .unwrap()
        .forget_stream()
        .unwrap();
    assert_eq!(TargetState::of(&sandbox.copy()).unwrap().partial(), None);
    let _other = Target::open(&sandbox.copy(), NO_SYNC).unwrap();
    refuses(next, "another stream");
}
