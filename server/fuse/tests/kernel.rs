//! The file system over a disk in memory, as the kernel and programs see it. Needs root and
//! /dev/fuse; passes without them.

use fs::{FileSystem, FormatParams, Time};
use fuse::{
    MountHandle, MountOptions, MountState, ServeOptions, Server, Unmount, mount, replace, unmount,
};
use sld::testing::MemoryDisk;
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::runtime::Runtime;

struct Mounted {
    handles: Vec<MountHandle>,
    /// The state of the first mount.
    mount_state: Arc<MountState>,
    directory: tempfile::TempDir,
    fs: Arc<FileSystem>,
    runtime: Runtime,
}

impl Mounted {
    /// `count` mounts of one file system; `None` where nothing can be mounted.
    fn new(count: usize) -> Option<Mounted> {
        let possible = nix::unistd::geteuid().is_root()
            && OpenOptions::new()
                .read(true)
                .write(true)
                .open("/dev/fuse")
                .is_ok();
        if !possible {
            eprintln!("NOT RUN: no right to mount");
            return None;
        }

        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let directory = tempfile::tempdir().unwrap();
        let mount_state = Arc::new(MountState::create().unwrap());
        let (handles, fs) = runtime.block_on(async {
            let disk = MemoryDisk::new(&[50_000]);
            let params = FormatParams {
                uuid: [1; 16],
                hash_key: [2; 16],
                label: "test".to_owned(),
                uid: 0,
                gid: 0,
                mode: 0o755,
                now: Time {
                    seconds: 1000,
                    nanos: 0,
                },
            };

            FileSystem::format(&disk, &params).await.unwrap();
            let ticks = AtomicU64::new(2_000_000_000_000_000_000);
            let clock =
                Arc::new(move || Time::from_nanos(ticks.fetch_add(1000, Ordering::Relaxed)));
            let fs = Arc::new(FileSystem::mount(Arc::new(disk), clock).await.unwrap());
            let server = Server::new(fs.clone());
            let mut handles = Vec::new();
            for number in 0..count {
                let path = directory.path().join(number.to_string());
                std::fs::create_dir(&path).unwrap();
                let fuse = mount("test", &path, &MountOptions::default()).unwrap();
                let mount_state = if number == 0 {
                    mount_state.clone()
                } else {
                    Arc::default()
                };
                let handle = server
                    .serve(
                        fuse,
                        ServeOptions {
                            directory: Some(path),
                            mount_state,
                            ..ServeOptions::default()
                        },
                    )
                    .unwrap();
                handle.ready().await.unwrap();
                handles.push(handle);
            }

            (handles, fs)
        });

        Some(Mounted {
            handles,
            mount_state,
            directory,
            fs,
            runtime,
        })
    }

    fn path(&self, number: usize) -> PathBuf {
        self.directory.path().join(number.to_string())
    }
}

fn is_mounted(path: &Path) -> bool {
    std::fs::read_to_string("/proc/self/mountinfo")
        .unwrap()
        .lines()
        .any(|l| l.split(' ').nth(4) == path.to_str())
}

#[test]
fn a_mount_follows_posix_semantics() {
    let Some(mounted) = Mounted::new(1) else {
        return;
    };

    let root = mounted.path(0);
    assert_eq!(root.metadata().unwrap().ino(), 1);
    let file = root.join("file");
    std::fs::write(&file, b"hello").unwrap();
    OpenOptions::new()
        .append(true)
        .open(&file)
        .unwrap()
        .write_all(b" world")
        .unwrap();
    assert_eq!(std::fs::read(&file).unwrap(), b"hello world");

    let large: Vec<u8> = (0..3_000_000u32).map(|i| (i / 5) as u8).collect();
    std::fs::write(root.join("large"), &large).unwrap();
    assert!(std::fs::read(root.join("large")).unwrap() == large);
    std::fs::copy(root.join("large"), root.join("copy")).unwrap();
    assert!(std::fs::read(root.join("copy")).unwrap() == large);

    File::options()
        .write(true)
        .open(root.join("copy"))
        .unwrap()
        .set_len(10)
        .unwrap();
    assert_eq!(std::fs::read(root.join("copy")).unwrap(), large[..10]);

    std::fs::create_dir_all(root.join("a/b/c")).unwrap();
    std::fs::rename(&file, root.join("a/b/c/file")).unwrap();
    assert!(!file.exists());
    std::fs::hard_link(root.join("a/b/c/file"), &file).unwrap();
    assert_eq!(file.metadata().unwrap().nlink(), 2);

    symlink("a/b/c/file", root.join("link")).unwrap();
    assert_eq!(std::fs::read(root.join("link")).unwrap(), b"hello world");
    std::fs::set_permissions(&file, PermissionsExt::from_mode(0o640)).unwrap();
    assert_eq!(root.join("link").metadata().unwrap().mode(), 0o100_640);

    for number in 0..500 {
        File::create(root.join(format!("a/{number}"))).unwrap();
    }
    assert_eq!(root.join("a").read_dir().unwrap().count(), 501);
    assert!(
        root.join("a")
            .read_dir()
            .unwrap()
            .all(|e| e.unwrap().metadata().is_ok())
    );
    assert!(std::fs::remove_dir(root.join("a")).is_err());

    std::fs::remove_dir_all(root.join("a")).unwrap();
    assert_eq!(file.metadata().unwrap().nlink(), 1);

    // Removed but open.
    let mut open = File::options().read(true).write(true).open(&file).unwrap();
    std::fs::remove_file(&file).unwrap();
    open.write_all(b"HELLO").unwrap();
    let mut rest = String::new();
    open.read_to_string(&mut rest).unwrap();
    assert_eq!(rest, " world");
    open.sync_all().unwrap();
    assert_eq!(open.metadata().unwrap().nlink(), 0);
}

#[test]
fn two_mounts_stay_coherent() {
    let Some(mounted) = Mounted::new(2) else {
        return;
    };

    let paths = [mounted.path(0).join("file"), mounted.path(1).join("file")];
    std::fs::write(&paths[0], vec![0; 5000]).unwrap();
    let readers = paths.each_ref().map(|p| File::open(p).unwrap());
    let writers = paths
        .each_ref()
        .map(|p| File::options().write(true).open(p).unwrap());
    let times = std::fs::FileTimes::new().set_modified(std::time::UNIX_EPOCH);
    let mut buffer = vec![0; 5000];
    for round in 1..200u32 {
        let writer = &writers[round as usize % 2];
        writer.write_all_at(&vec![round as u8; 5000], 0).unwrap();
        if round % 3 == 0 {
            // Neither time nor size tells that the data is new.
            writer.set_times(times).unwrap();
        }
        for (reader, path) in readers.iter().zip(&paths) {
            reader.read_exact_at(&mut buffer, 0).unwrap();
            assert!(buffer.iter().all(|b| *b == round as u8), "round {round}");
            assert_eq!(path.metadata().unwrap().len(), 5000);
        }
    }

    std::fs::rename(&paths[0], paths[0].with_extension("new")).unwrap();
    assert!(!paths[1].exists() && paths[1].with_extension("new").exists());
}

/// After any error but `EINTR`, the kernel drops the name that it wanted to confirm, and detaches
/// the mounts there. Linux 7.3 keeps them in any case, so `tests/kernel` repeats this for other
/// kernels.
#[test]
fn a_killed_look_up_keeps_inner_mounts() {
    let Some(mounted) = Mounted::new(1) else {
        return;
    };

    let inner = mounted.path(0).join("inner");
    std::fs::create_dir(&inner).unwrap();
    let token = [(
        fs::Ino(inner.metadata().unwrap().ino()).object(),
        sld::Mode::Exclusive,
    )];
    nix::mount::mount(
        Some("none"),
        &inner,
        Some("tmpfs"),
        nix::mount::MsFlags::empty(),
        None::<&str>,
    )
    .unwrap();

    let held = mounted
        .runtime
        .block_on(mounted.fs.disk().acquire(&token))
        .unwrap();

    // The kernel's name expires meanwhile.
    let mut waiting = std::process::Command::new("sh")
        .args(["-c", "sleep 1.2; cd \"$0\""])
        .arg(&inner)
        .spawn()
        .unwrap();
    let place = format!("/proc/{}/stack", waiting.id());
    while !std::fs::read_to_string(&place)
        .unwrap()
        .contains("fuse_dentry_revalidate")
    {
        assert!(
            waiting.try_wait().unwrap().is_none(),
            "the look-up did not wait"
        );
        std::thread::sleep(Duration::from_millis(50));
    }

    // The kernel itself takes back a request that no thread has read yet.
    std::thread::sleep(Duration::from_millis(200));
    waiting.kill().unwrap();
    waiting.wait().unwrap();
    drop(held);
    assert!(is_mounted(&inner));
    nix::mount::umount(&inner).unwrap();
}

#[test]
fn dropping_the_handle_removes_the_mount() {
    let Some(mut mounted) = Mounted::new(1) else {
        return;
    };

    let path = mounted.path(0);
    std::fs::write(path.join("file"), b"x").unwrap();
    let open = File::open(path.join("file")).unwrap();
    assert!(is_mounted(&path));

    mounted.handles.clear();
    assert!(!is_mounted(&path));
    assert!(
        open.read_at(&mut [0; 1], 0).is_err(),
        "open files stop working"
    );
    drop(mounted.runtime);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn dead_mounts_are_replaced_and_never_uncovered() {
    // Only Linux 6.5 and newer support the first way.
    for beneath in [true, false] {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().to_owned();
        std::fs::write(path.join("below"), "").expect("a file");
        drop(mount("replaced", &path, &MountOptions::default()).expect("it can be mounted"));

        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let looking = scope.spawn(|| {
                let mut seen = 0;
                while !done.load(Ordering::Relaxed) {
                    seen += u32::from(path.join("below").exists());
                }
                seen
            });

            // Only a daemon can attach a mount with a hidden root.
            // `a_start_never_uncovers_the_directory` has one.
            let mut options = MountOptions::default();
            options.lacks_hidden_root = true;
            let replace_often = || {
                for _ in 0..20 {
                    replace("replaced", &path, &options, beneath)?;
                }
                std::io::Result::Ok(())
            };
            let replaced = replace_often();
            done.store(true, Ordering::Relaxed);
            assert_eq!(
                looking.join().expect("it ends"),
                0,
                "the directory below was seen"
            );
            replaced.expect("it can be replaced");
        });

        let mounts = || std::fs::read_to_string("/proc/self/mountinfo").expect("the read succeeds");
        let left = mounts()
            .lines()
            .filter(|line| line.contains(&*path.to_string_lossy()))
            .count();
        assert_eq!(left, if beneath { 1 } else { 2 });

        for _ in 0..left {
            unmount(&path, Unmount::Abort).expect("it can be unmounted");
        }
        assert!(path.join("below").exists());
    }
}

/// Makes a random change among few names. Returns the paths of which any one `fsync` makes it
/// durable, or none if it has failed.
fn change_at_random(root: &Path, random: &mut impl FnMut(u64) -> u64) -> Vec<PathBuf> {
    let [(dir, path), (to_dir, to)] = [(); 2].map(|()| {
        let dir = root.join(["", "a", "b", "a/b"][random(4) as usize]);
        (
            dir.clone(),
            dir.join(["a", "b", "x", "y", "z"][random(5) as usize]),
        )
    });
    let size = random(300_000);
    let open = || OpenOptions::new().read(true).write(true).open(&path);

    // A rename between two names of one file changes nothing.
    let is_same = || {
        path.metadata()
            .is_ok_and(|one| to.metadata().is_ok_and(|two| one.ino() == two.ino()))
    };
    let (result, synced) = match random(11) {
        0 => (File::create_new(&path).map(drop), vec![dir, path]),
        1 => (
            File::create_new(&path).and_then(|mut file| file.write_all(b"mail")),
            vec![path],
        ),
        2 => (std::fs::create_dir(&path), vec![dir, path]),
        3 => (
            open().and_then(|file| file.write_all_at(&[1; 9000], size)),
            vec![path],
        ),
        4 => (open().and_then(|file| file.set_len(size)), vec![path]),
        5 => (
            std::fs::set_permissions(&path, PermissionsExt::from_mode(0o700 | size as u32 & 0o77)),
            vec![path],
        ),
        6 => (std::fs::hard_link(&path, &to), vec![to_dir, to]),
        7 => (std::fs::remove_file(&path), vec![dir]),
        8 => (std::fs::remove_dir(&path), vec![dir]),
        _ if is_same() => return Vec::new(),
        _ => (std::fs::rename(&path, &to), vec![dir, to_dir, to]),
    };
    result.map_or(Vec::new(), |()| synced)
}

/// The mount state is all that a crash leaves, and this disk confirms only what a program has
/// flushed.
///
/// semantics.md: "If programs have synced all their changes, a crash reports no loss and refuses no
/// call."
#[test]
fn synced_calls_leave_nothing_to_lose() {
    let Some(mounted) = Mounted::new(2) else {
        return;
    };

    let mut state = 1u64;
    let mut changes = 0;
    let mut random = |below: u64| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % below
    };
    for step in 0..1500 {
        let paths = change_at_random(&mounted.path(step / 750), &mut random);
        if !paths.is_empty() {
            assert!(
                !mounted.mount_state.unsaved().is_empty(),
                "step {step}: a crash would hide the loss of {paths:?}"
            );
            let path = &paths[random(paths.len() as u64) as usize];
            File::open(path).and_then(|file| file.sync_all()).unwrap();
            changes += 1;
        }

        assert_eq!(
            mounted.mount_state.unsaved(),
            [].into(),
            "step {step}: {paths:?}"
        );
    }

    assert!(changes > 300, "only {changes} calls have succeeded");
}
