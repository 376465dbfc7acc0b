//! Identities of file systems and files: numbers that are the same on every node and after every
//! restart, file handles, and birth times. The tests need root and /dev/fuse. `ci` runs them.

use harness::LATE;
use harness::cluster::{Options, RealCluster, clock, sh};
use harness::sys;
use nix::libc;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Returns everything in a tree by path: inode number, type, size and links, and the generation of
/// files and directories.
fn identities(root: &Path) -> BTreeMap<PathBuf, (u64, u32, u64, u64, u32)> {
    let mut found = BTreeMap::new();
    let mut next = vec![PathBuf::new()];
    while let Some(dir) = next.pop() {
        for entry in fs::read_dir(root.join(&dir)).expect("a directory") {
            let entry = entry.expect("an entry");
            let path = entry.path();
            let name = dir.join(entry.file_name());
            let m = fs::symlink_metadata(&path).expect("the file exists");
            assert_eq!(
                std::os::unix::fs::DirEntryExt::ino(&entry),
                m.ino(),
                "{name:?}: d_ino and st_ino"
            );

            let generation = match m.is_file() || m.is_dir() {
                true => {
                    sys::generation(&File::open(&path).expect("it opens")).expect("its generation")
                }
                false => 0,
            };
            if m.is_dir() {
                next.push(name.clone());
            }

            let links = if m.is_dir() { 0 } else { m.nlink() };
            found.insert(name, (m.ino(), m.mode(), m.size(), links, generation));
        }
    }

    found
}

/// The inode numbers in a tree, by path.
pub(crate) fn numbers_below(root: &Path) -> BTreeMap<PathBuf, u64> {
    let all = identities(root).into_iter();
    all.map(|(path, identity)| (path, identity.0)).collect()
}

/// Lets each node make files below `tree`, until they lie in several mirrors. All of these fill
/// from the same indexes.
pub(crate) fn fill_from_all_nodes(cluster: &RealCluster) {
    for node in 1..=3 {
        let fill = format!(
            "mkdir -p tree/{node}; for i in $(seq 50); do echo {node} $i >tree/{node}/$i; done"
        );
        sh(&cluster.mount(node), &fill);
    }

    let numbers = numbers_below(&cluster.mount(1).join("tree"));
    let mirrors = BTreeSet::from_iter(numbers.values().map(|number| number >> 32));
    assert!(mirrors.len() > 1, "{mirrors:?}");
}

/// Asserts that all nodes agree on the numbers in a tree, and that these stay distinct in 32 bits
/// and exact in a double.
pub(crate) fn assert_portable(cluster: &RealCluster, top: &str) {
    let numbers = numbers_below(&cluster.mount(1).join(top));
    let lower_halves = BTreeSet::from_iter(numbers.values().map(|number| *number as u32));
    assert_eq!(lower_halves.len(), numbers.len(), "{top}");
    assert!(numbers.values().all(|number| *number < 1 << 53), "{top}");
    for node in [2, 3] {
        assert_eq!(numbers_below(&cluster.mount(node).join(top)), numbers);
    }
}

/// `cpio` keeps 32 bits, and Node.js a double. Both take files with one number for hard links.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn inode_numbers_suit_narrow_programs() {
    let cluster = RealCluster::up(&Options::default());
    fill_from_all_nodes(&cluster);
    crate::common::pulsar(&cluster, 1, &["snapshot", "create", "dev@s"]);
    assert_portable(&cluster, "tree");
    assert_portable(&cluster, ".snapshots/s/tree");
    let snapshot_dir = fs::metadata(cluster.mount(2).join(".snapshots")).expect("a directory");
    assert!(snapshot_dir.ino() < 1 << 53);

    // The commands name a file as `ls -i` does.
    let path = cluster.mount(2).join("tree/3/7");
    let file = File::open(&path).expect("a file");
    file.lock().expect("a lock");
    let locks = crate::common::pulsar(&cluster, 1, &["locks", "--json"]);
    let locks: serde_json::Value = serde_json::from_str(&locks).expect("JSON");
    let lock = &locks["locks"][0];
    assert_eq!(lock["inode"], file.metadata().expect("attributes").ino());
    assert_eq!(lock["path"], "/tree/3/7");

    let old = cluster.mount(1).join(".snapshots/s/tree");
    let limit = ["quota", "set", old.to_str().expect("text"), "--size", "1M"];
    crate::common::refused(&cluster, 1, &limit, "is in a snapshot");
}

/// semantics.md: "Inode numbers, generations and birth times are the same on all nodes and after
/// every restart."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn inode_numbers_are_the_same_everywhere() {
    let cluster = RealCluster::up(&Options::default());
    for (node, mount) in cluster.mounts().iter().enumerate() {
        for dir in 0..3 {
            let dir = mount.join(format!("d{node}/e{dir}"));
            fs::create_dir_all(&dir).expect("a directory");
            for file in 0..40 {
                fs::write(dir.join(format!("f{file}")), vec![1; file * 500]).expect("a file");
            }
            symlink("f1", dir.join("link")).expect("a link");
        }
        fs::hard_link(
            mount.join(format!("d{node}/e1/f3")),
            mount.join(format!("d{node}/third")),
        )
        .expect("a name");
    }

    let before = identities(&cluster.mount(1));
    assert!(before.len() > 370, "{}", before.len());
    let different: BTreeSet<u64> = before.values().map(|id| id.0).collect();
    let names_more = before
        .values()
        .filter(|id| id.3 > 1)
        .map(|id| id.3 as usize - 1)
        .sum::<usize>();

    assert!(different.len() < before.len() && names_more > 0);
    let same = |what: &str| {
        for node in 1..=3 {
            let root = fs::metadata(cluster.mount(node)).expect("the root").ino();
            assert_eq!(root, 1, "the root on n{node} {what}");
            let now = identities(&cluster.mount(node));
            let differing = before.iter().find(|(name, id)| now.get(*name) != Some(id));
            assert!(
                differing.is_none() && now.len() == before.len(),
                "n{node} {what}: {differing:?} differs"
            );
        }
    };

    same("now");
    cluster.stop(&[1, 2, 3]);
    cluster.start(&[1, 2, 3]);
    cluster.wait_healthy();
    same("after a restart");
}

/// Creates and removes some files, and records their inode numbers and generations. Returns how
/// many numbers were reused.
fn round(mount: &Path, other: &Path, seen: &mut BTreeMap<u64, BTreeSet<u32>>) -> usize {
    let mut again = 0;
    for file in 0..40 {
        let name = format!("file-{file}");
        let made = File::create(mount.join(&name)).expect("a file");
        let ino = made.metadata().expect("the file exists").ino();
        let generation = sys::generation(&made).expect("a generation");
        let there = File::open(other.join(&name)).expect("it is there, too");
        assert_eq!(
            sys::generation(&there).expect("a generation"),
            generation,
            "on another node"
        );

        let before = seen.entry(ino).or_default();
        again += usize::from(!before.is_empty());
        assert!(
            before.insert(generation),
            "inode {ino} was used before with generation {generation}"
        );
    }

    for file in 0..40 {
        fs::remove_file(mount.join(format!("file-{file}"))).expect("the removal succeeds");
    }
    File::open(mount)
        .and_then(|dir| dir.sync_all())
        .expect("the sync succeeds");
    again
}

/// semantics.md: "An inode number that Pulsar uses again has another generation
/// (`FS_IOC_GETVERSION`)."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn reused_inode_numbers_get_new_generations() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let mut seen = BTreeMap::new();
    let mut again = 0;
    let end = clock() + Duration::from_secs(60);

    // A new inode takes the first free block after its directory, if its node leases that region.
    // The root's may be another one.
    fs::create_dir(cluster.mount(1).join("dir")).expect("a directory");
    while again < 100 {
        again += round(
            &cluster.mount(1).join("dir"),
            &cluster.mount(2).join("dir"),
            &mut seen,
        );
        assert!(
            clock() < end,
            "{LATE}too few inode numbers were reused: {again} of {}",
            seen.len()
        );
    }
}

/// semantics.md: "If another node removed it, calls return `ESTALE` instead of `ENOENT`."
#[test]
#[ignore = "long: has a heavy load"]
fn stale_handles_never_open_reused_inodes() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let here = cluster.mount(1);
    let there = cluster.mount(2);
    fs::create_dir(here.join("old")).expect("a directory");

    // Hold the directory like a working directory: the kernel knows it, but no node has it open.
    let held = File::options()
        .read(true)
        .custom_flags(libc::O_PATH)
        .open(there.join("old"))
        .expect("it can be held");
    let within = PathBuf::from(format!("/proc/self/fd/{}", held.as_raw_fd()));
    let ino = held.metadata().expect("the file exists").ino();
    fs::remove_dir(here.join("old")).expect("the removal succeeds");

    // The allocator first passes through its regions, which takes about 820 rounds.
    let mut rounds = 0..2000;
    let new: PathBuf = 'again: loop {
        assert!(rounds.next().is_some(), "the inode number was not reused");
        File::open(&here)
            .and_then(|dir| dir.sync_all())
            .expect("the sync succeeds");

        let dirs: Vec<PathBuf> = (0..40).map(|n| here.join(format!("new-{n}"))).collect();
        for dir in &dirs {
            fs::create_dir(dir).expect("a directory");
            if fs::metadata(dir).expect("the file exists").ino() == ino {
                break 'again dir.clone();
            }
        }

        for dir in &dirs {
            fs::remove_dir(dir).expect("the removal succeeds");
        }
    };

    let stale = |what: io::Result<()>| {
        assert_eq!(
            what.expect_err("it is gone").raw_os_error(),
            Some(libc::ESTALE)
        )
    };
    stale(held.metadata().map(drop));
    stale(fs::create_dir(within.join("strange")));
    stale(fs::set_permissions(
        &within,
        fs::Permissions::from_mode(0o700),
    ));
    assert_eq!(fs::read_dir(&new).expect("it can be listed").count(), 0);
    assert_eq!(
        fs::metadata(&new)
            .expect("the file exists")
            .permissions()
            .mode()
            & 0o777,
        0o755
    );

    // A new lookup of the name finds the new directory.
    let named = there.join(new.file_name().expect("a name"));
    fs::write(named.join("file"), "1").expect("a file");
    assert_eq!(fs::read(new.join("file")).expect("the file exists"), b"1");
}

/// semantics.md: "File handles work on every node and after every restart, and return `ESTALE` once
/// the file is removed."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn file_handles_work_on_every_node() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let here = cluster.mount(1);
    let there = cluster.mount(2);
    fs::create_dir_all(here.join("a/b")).expect("directories");
    fs::write(here.join("a/b/f"), "found").expect("a file");

    let handle = |name: &str| sys::handle(&here.join(name)).expect("a handle");
    let file = handle("a/b/f");
    let dir = handle("a/b");
    let top = handle(".");
    let root = |mount: &Path| File::open(mount).expect("the root");
    let mut restarted = false;

    // The other node's kernel does not know the files yet. After the restart, neither kernel does.
    for mount in [&there, &here, &there, &here] {
        let open = |handle| sys::open_handle(&root(mount), handle).expect("the handle resolves");
        assert_eq!(
            io::read_to_string(open(&file)).expect("the read succeeds"),
            "found"
        );

        let dir = open(&dir);
        let path = fs::read_link(format!("/proc/self/fd/{}", dir.as_raw_fd())).expect("its path");
        assert_eq!(
            path,
            mount.join("a/b"),
            "the directories above it are found"
        );

        let up = PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd())).join("../../a/b/f");
        assert_eq!(fs::read_to_string(up).expect("the read succeeds"), "found");
        assert_eq!(
            open(&top).metadata().expect("the root").ino(),
            fs::metadata(mount).expect("the root").ino()
        );

        if mount == &here && !std::mem::replace(&mut restarted, true) {
            cluster.stop(&[1, 2]);
            cluster.start(&[1, 2]);
            cluster.wait_healthy();
        }
    }

    fs::write(there.join("new"), "1").expect("the root still works");
    fs::remove_file(here.join("a/b/f")).expect("the removal succeeds");
    for mount in [&there, &here] {
        let gone = sys::open_handle(&root(mount), &file).expect_err("it is gone");
        assert_eq!(gone.raw_os_error(), Some(libc::ESTALE));
        assert_eq!(fs::read_to_string(mount.join("new")).expect("a file"), "1");
    }
}

/// The `st_dev` of a node's mount, and the source that the kernel shows for it.
fn device(cluster: &RealCluster, node: usize) -> (u64, String) {
    let mount = cluster.mount(node);
    let number = fs::metadata(cluster.mount(node)).expect("the root").dev();
    let mounts = fs::read_to_string("/proc/self/mounts").expect("the mounts");
    let line = mounts
        .lines()
        .find(|line| line.split(' ').nth(1) == mount.to_str())
        .expect("it is mounted");
    (number, line.split(' ').next().expect("a source").to_owned())
}

/// semantics.md: "`st_dev` is the same on all nodes and after every restart."
#[test]
#[ignore = "needs root and /dev/fuse; alone, because other clusters take and free the same numbers"]
fn device_numbers_are_the_same_everywhere() {
    let cluster = RealCluster::up(&Options::default());
    if !sys::has_own_number(&cluster.mount(1)).expect("the root") {
        return println!("not tested: this machine has no loop devices, or a kernel before 6.18");
    }

    // On one machine, the three mounts must have different numbers.
    let all: BTreeSet<u64> = (1..=3).map(|node| device(&cluster, node).0).collect();
    assert_eq!(all.len(), 3);
    let unmount = |node| sys::unmount(&cluster.mount(node)).expect("nobody uses it");
    for node in 1..=3 {
        unmount(node);
    }

    let mut own = BTreeSet::new();
    for node in [3, 1, 2] {
        let dir = cluster.mount(node);
        let mounted = cluster
            .pulsar(node, &["mount", "dev", dir.to_str().expect("a path")])
            .expect("it mounts");
        assert_eq!(mounted.code, 0, "{}", mounted.errors);
        own.insert(device(&cluster, node));
        if node == 2 {
            cluster.kill(&[node]);
            cluster.start(&[node]);
            own.insert(device(&cluster, node));
        }
        unmount(node);
    }

    // The source is no path of a device.
    assert!(
        own.len() == 1 && own.iter().all(|(_, source)| source == "pulsar:dev"),
        "{own:?}"
    );
}

/// The kernel removes the mounts of a namespace when its last process ends. It must not wait for a
/// reply of that process then.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn killed_daemons_exit_in_their_own_namespace() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        ..Options::default()
    });
    cluster.stop(&[1]);

    let program = cluster.program().display();
    let config = cluster.config(1);
    sh(
        cluster.dir(),
        &format!(
            "unshare --mount --propagation slave {program} --config {} start",
            config.display()
        ),
    );
    cluster.wait_status(1, "mounted", Duration::from_secs(30), |s| {
        s["mounts"].as_array().is_some_and(|m| !m.is_empty())
    });

    // This fails if the process does not end.
    cluster.kill(&[1]);
}

/// semantics.md: "Inode numbers, generations and birth times are the same on all nodes and after
/// every restart."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn birth_times_never_change() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let here = cluster.mount(1);
    let there = cluster.mount(2);
    let born = |path: &Path| {
        fs::symlink_metadata(path)
            .and_then(|found| found.created())
            .expect("a time")
    };
    let file = here.join("file");
    let dir = here.join("dir");
    let link = here.join("link");

    fs::write(&file, "1").expect("a file");
    fs::create_dir(&dir).expect("a directory");
    symlink("file", &link).expect("a link");
    let times = [&file, &dir, &link].map(|path| born(path));
    assert!(times[0] < times[1] && times[1] < times[2], "{times:?}");

    fs::write(there.join("file"), "22").expect("the write succeeds");
    fs::write(there.join("dir/x"), "").expect("a file");
    fs::rename(there.join("file"), there.join("moved")).expect("it can be moved");
    sys::set_mtime(&there.join("moved"), 0).expect("a time");
    for mount in [&here, &there] {
        assert_eq!(
            ["moved", "dir", "link"].map(|name| born(&mount.join(name))),
            times
        );
    }
}
