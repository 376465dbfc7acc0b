//! Properties that a program can check by itself: inode numbers, names of one file, extended
//! attributes. They must be the same as on one local file system, whichever nodes the program runs
//! on. The tests need root and /dev/fuse. `ci` runs them.

use harness::cluster::{Options, RealCluster};
use harness::locker::{Worker, ok};
use harness::sys::{self, Mapping};
use nix::libc;
use oracle::op::Acl;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

/// semantics.md: "A process can still read the attributes of a removed file that it holds by
/// `O_PATH`, as working directory, or as open FIFO or device."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn removed_files_keep_their_attributes_while_held() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let here = cluster.mount(1);
    let hold = |name: &str| {
        File::options()
            .read(true)
            .custom_flags(libc::O_PATH)
            .open(here.join(name))
            .expect("it can be held")
    };
    let within = |held: &File| PathBuf::from(format!("/proc/self/fd/{}", held.as_raw_fd()));
    for name in ["dir", "replaced", "new"] {
        fs::create_dir(here.join(name)).expect("a directory");
    }

    fs::write(here.join("file"), "some").expect("a file");
    let dir = hold("dir");
    let replaced = hold("replaced");
    let file = hold("file");
    fs::remove_dir(here.join("dir")).expect("the removal succeeds");
    fs::rename(here.join("new"), here.join("replaced")).expect("it can be replaced");
    fs::remove_file(here.join("file")).expect("the removal succeeds");

    for held in [&dir, &replaced] {
        assert_eq!(held.metadata().expect("it is held").nlink(), 0);
        let listed =
            fs::read_dir(within(held)).map(|entries| entries.filter_map(Result::ok).count());
        assert_eq!(listed.expect("open succeeds"), 0);
        let made = File::create(within(held).join("x")).expect_err("it is removed");
        assert_eq!(made.raw_os_error(), Some(libc::ENOENT));
    }

    let m = file.metadata().expect("it is held");
    assert_eq!((m.nlink(), m.len()), (0, 4));
}

/// semantics.md: "Reads with `O_NOATIME` leave it unchanged."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn o_noatime_reads_keep_the_access_time() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let here = cluster.mount(1);
    fs::create_dir(here.join("dir")).expect("a directory");

    let names = ["dir", "dir/quiet", "dir/loud"];
    for file in &names[1..] {
        fs::write(here.join(file), "some").expect("a file");
    }

    let times = || {
        names.map(|name| {
            fs::metadata(here.join(name))
                .and_then(|m| m.accessed())
                .expect("a time")
        })
    };

    // The kernel answers reads from the page cache without asking the daemon, so read each file
    // only once.
    let read = |file, flags| {
        let open = |name| sys::open(&here.join(name), false, flags).expect("it opens");
        let dir = open("dir");
        let mut file = open(file);
        let within = sys::Directory::of(dir)
            .and_then(|mut dir| dir.names())
            .expect("it can be listed")
            .len();
        assert_eq!(
            (
                within,
                io::read_to_string(&mut file)
                    .expect("the read succeeds")
                    .len()
            ),
            (2, 4)
        );
    };

    let before = times();
    read("dir/quiet", libc::O_NOATIME);
    assert_eq!(times(), before);
    read("dir/loud", 0);

    let after = times();
    assert!(
        after[0] > before[0] && after[1] == before[1] && after[2] > before[2],
        "{before:?} {after:?}"
    );
}

/// semantics.md: "The last `mount` decides, and so does a `remount` if `/etc/fstab` lists the file
/// system."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn remounts_change_options_and_survive_restarts() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        ..Options::default()
    });
    let here = cluster.mount(1);
    let is_timed = || {
        fs::write(here.join("file"), "some").expect("a file");
        let accessed = || {
            fs::metadata(here.join("file"))
                .and_then(|m| m.accessed())
                .expect("a time")
        };
        let before = accessed();
        assert_eq!(
            fs::read(here.join("file")).expect("the read succeeds"),
            b"some"
        );
        accessed() > before
    };

    assert!(is_timed());
    let change = |options: &str| {
        let changed = cluster
            .pulsar(
                1,
                &[
                    "mount",
                    "dev",
                    here.to_str().expect("a path"),
                    "-o",
                    options,
                ],
            )
            .expect("pulsar runs");
        assert_eq!(changed.code, 0, "{}", changed.errors);
    };

    change("remount,noatime");
    assert!(!is_timed());
    cluster.stop(&[1]);
    cluster.start(&[1]);
    assert!(!is_timed(), "after a restart");

    change("remount,ro");
    assert_eq!(
        File::create(here.join("new"))
            .expect_err("the mount is read-only")
            .raw_os_error(),
        Some(libc::EROFS)
    );

    cluster.kill(&[1]);
    cluster.start(&[1]);
    assert_eq!(
        File::create(here.join("new"))
            .expect_err("the mount is read-only")
            .raw_os_error(),
        Some(libc::EROFS)
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn remote_renames_invalidate_old_names() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let here = cluster.mount(1);
    let there = cluster.mount(2);
    for turn in 0..10 {
        for dir in ["tmp", "new", "cur"] {
            fs::create_dir(here.join(format!("{dir}{turn}"))).expect("a directory");
        }
        let [tmp, new, cur] = ["tmp", "new", "cur"].map(|dir| format!("{dir}{turn}/x"));
        fs::write(here.join(&tmp), "1").expect("a file");
        fs::rename(here.join(&tmp), here.join(&new)).expect("it can be moved");
        fs::rename(there.join(&new), there.join(&cur)).expect("it can be moved on");
        assert!(!here.join(&new).exists(), "turn {turn}");
        assert!(here.join(&cur).exists(), "turn {turn}");
    }
}

/// semantics.md: "A write or `msync` stores what fits, and a reservation that does not fit takes
/// nothing."
/// semantics.md: "A write that fails can have written a part."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn failed_asynchronous_writes_keep_other_nodes_data() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        disk_size: "256M",
        ..Options::default()
    });
    let here = cluster.mount(1);
    let there = cluster.mount(2);
    let file = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .custom_flags(libc::O_DIRECT)
        .open(here.join("f"));
    let file = file.expect("a file");

    fs::write(there.join("f"), vec![7; 1 << 20]).expect("the other node writes");
    fs::write(here.join("small"), vec![3; 8192]).expect("a file");
    let hole = sys::open(&here.join("small"), true, 0).expect("it opens");
    hole.set_len(1 << 20).expect("a hole");

    let full = File::create(here.join("full")).expect("a file");
    for part in [1 << 20, 4096] {
        let bytes = vec![1; part];
        let end = std::iter::repeat_with(|| (&full).write_all(&bytes))
            .find_map(Result::err)
            .expect("it ends");
        assert_eq!(end.raw_os_error(), Some(libc::ENOSPC));
    }

    // A store into a hole needs new space, and fails. The part beside the hole has its space
    // already.
    let mut map = Mapping::new(&hole, 1 << 20, true).expect("mmap succeeds");
    map.store(4000, &[4; 8192]).expect("a store");
    assert_eq!(
        map.sync().expect_err("there is no space").raw_os_error(),
        Some(libc::ENOSPC)
    );

    drop((map, hole));
    assert_eq!(
        fs::read(there.join("small")).expect("the read succeeds")[3999..8193],
        [&[3], &[4; 4192][..], &[0]].concat()
    );

    for some_fits in [false, true] {
        if some_fits {
            fs::remove_file(here.join("small")).expect("the removal succeeds");
            File::open(&here)
                .and_then(|dir| dir.sync_all())
                .expect("the sync succeeds");
        }
        let failed =
            sys::write_async(&file, &vec![9; 1 << 16], 2 << 20).expect_err("there is no space");
        assert_eq!(failed.raw_os_error(), Some(libc::ENOSPC));
        assert!(fs::metadata(here.join("f")).expect("the file exists").len() >= 1 << 20);
    }

    for mount in [&there, &here] {
        let found = fs::read(mount.join("f")).expect("the read succeeds");
        assert!(
            found.get(..1 << 20) == Some(&vec![7; 1 << 20]),
            "{}: {} bytes",
            mount.display(),
            found.len()
        );
    }

    // An explicit truncation still works.
    file.set_len(4096).expect("truncate succeeds");
    assert_eq!(
        fs::metadata(there.join("f"))
            .expect("the file exists")
            .len(),
        4096
    );
}

/// limits.md: "A name has up to 255 bytes, any but `/` and NUL. A file has up to 5,468 names
/// (`EMLINK`); ext4 allows 65,000."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_file_has_5468_names_at_most() {
    const NAMES: u64 = 5468;
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let here = cluster.mount(1);
    let there = cluster.mount(2);
    let name = |n: u64| format!("name-{n}");

    fs::write(here.join(name(1)), "one file").expect("a file");
    for n in 2..=NAMES {
        fs::hard_link(here.join(name(1)), here.join(name(n)))
            .unwrap_or_else(|e| panic!("name {n}: {e}"));
    }

    for mount in [&there, &here] {
        let refused =
            fs::hard_link(mount.join(name(1)), mount.join("one-more")).expect_err("one more name");
        assert_eq!(refused.raw_os_error(), Some(libc::EMLINK));
        let m = fs::metadata(mount.join(name(NAMES))).expect("the file exists");
        assert_eq!(
            (m.nlink(), m.ino()),
            (
                NAMES,
                fs::metadata(mount.join(name(7)))
                    .expect("the file exists")
                    .ino()
            )
        );

        let x = sys::statx(&mount.join(name(9))).expect("statx");
        assert_eq!((u64::from(x.stx_nlink), x.stx_ino), (NAMES, m.ino()));
        assert_eq!(
            x.stx_mask & libc::STATX_BASIC_STATS,
            libc::STATX_BASIC_STATS,
            "stat() and statx() agree"
        );

        // The C library has its own limits for unknown file systems. These must not exceed the real
        // ones.
        assert!(sys::path_limit(mount, libc::_PC_LINK_MAX).expect("pathconf") <= NAMES as i64);
        assert_eq!(
            sys::path_limit(mount, libc::_PC_NAME_MAX).expect("pathconf"),
            255
        );
    }

    // At the limit, names can still be changed, and removing one makes space for another.
    fs::rename(there.join(name(2)), there.join("other")).expect("a rename");
    fs::remove_file(there.join(name(3))).expect("the removal succeeds");
    assert_eq!(
        fs::metadata(here.join("other"))
            .expect("the file exists")
            .nlink(),
        NAMES - 1
    );

    fs::hard_link(here.join("other"), here.join(name(3))).expect("room for one name");
    assert_eq!(
        fs::read(there.join(name(3))).expect("the read succeeds"),
        b"one file"
    );

    // A name can have 255 bytes with any values except two.
    let long: Vec<u8> = (1..=255u8)
        .map(|b| if b == b'/' { b'.' } else { b })
        .collect();
    let path = |name: &[u8]| {
        here.join(<std::ffi::OsStr as std::os::unix::ffi::OsStrExt>::from_bytes(name))
    };
    fs::write(path(&long), "").expect("a long name");
    assert_eq!(
        fs::write(path(&[&long[..], b"x"].concat()), "").map_err(|e| e.raw_os_error()),
        Err(Some(libc::ENAMETOOLONG))
    );
}

/// semantics.md: "While other nodes change a directory, `readdir` returns every name that stays,
/// and each name at most once. It does so from any `telldir` position."
#[test]
#[ignore = "long: has a heavy load"]
fn directory_positions_survive_changes_by_other_nodes() {
    const NAMES: usize = 3000;
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let dirs = [1, 2].map(|node| cluster.mount(node).join("places"));
    fs::create_dir(&dirs[0]).expect("a directory");

    let make = |dir: &Path, name: &str| drop(File::create(dir.join(name)).expect("a file"));
    for n in 0..NAMES {
        make(&dirs[0], &format!("name-{n}"));
    }

    // List first on a node that makes no changes, and then on the node that makes them.
    for (at, changing) in [(1, 0), (0, 0)] {
        let mut listing = sys::Directory::open(&dirs[at]).expect("it opens");
        let mut rest = |from: Option<i64>| -> Vec<(i64, String)> {
            match from {
                None => listing.rewind(),
                Some(place) => listing.seek(place),
            }
            let mut found = Vec::new();
            loop {
                let place = listing.tell();
                let Some((name, _)) = listing.next_entry().expect("it can be listed") else {
                    break found;
                };
                found.push((place, String::from_utf8(name).expect("UTF-8")));
            }
        };

        let before = rest(None);
        assert!(before.len() == NAMES + 2, "{} names", before.len());
        for round in 0..4 {
            // Every third name disappears in one round, and is back in the next one. Other names
            // appear only once between them.
            for n in 0..NAMES / 3 {
                let name = format!("name-{}", n * 3);
                if round % 2 == 0 {
                    fs::remove_file(dirs[changing].join(name)).expect("the removal succeeds");
                } else {
                    make(&dirs[changing], &name);
                }
                if n % 4 == 0 {
                    make(&dirs[changing], &format!("new-{at}-{round}-{n}"));
                }
            }

            let number = |name: &str| {
                name.strip_prefix("name-")
                    .and_then(|n| n.parse::<usize>().ok())
            };
            let staying = |entries: &[(i64, String)]| -> BTreeSet<String> {
                let names = entries.iter().map(|(_, name)| name);
                names
                    .filter(|name| {
                        !name.starts_with("new-") && number(name).is_none_or(|n| n % 3 != 0)
                    })
                    .cloned()
                    .collect()
            };

            for k in [0, 1, 2, 3, 700, 1500, 1501, 2222, NAMES, NAMES + 1] {
                let found = rest(Some(before[k].0));
                let stayed = staying(&found);
                let right = staying(&before[k..]);
                let lost: Vec<_> = stayed.symmetric_difference(&right).collect();
                assert!(
                    lost.is_empty(),
                    "round {round}, from position {k}: missing, or from before that: {lost:?}"
                );

                let different: BTreeSet<&str> = found.iter().map(|(_, name)| &name[..]).collect();
                assert_eq!(
                    different.len(),
                    found.len(),
                    "round {round}, from position {k}: something is listed twice"
                );
            }
        }

        assert_eq!(
            fs::read_dir(&dirs[0]).expect("it can be listed").count(),
            NAMES + 4 * NAMES.div_ceil(12)
        );

        for round in 0..4 {
            for n in (0..NAMES / 3).step_by(4) {
                fs::remove_file(dirs[0].join(format!("new-{at}-{round}-{n}")))
                    .expect("the removal succeeds");
            }
        }
    }
}

const USER: u32 = 4711;

/// Starts a process of an ordinary user that has these files open.
fn user(files: &[&Path]) -> Worker {
    Worker::start_as(Some(USER), Path::new(env!("CARGO_BIN_EXE_locks")), files)
}

fn give(path: &Path, uid: u32) {
    std::os::unix::fs::chown(path, Some(uid), Some(uid)).expect("chown succeeds");
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(mode))
        .expect("its mode can be set");
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).expect("the file exists").mode() & 0o7777
}

/// An access list for `setxattr` that gives the owner and one user all rights, and others none.
fn list_for(user: u32) -> Vec<u8> {
    Acl {
        owner: 7,
        named: Some((7, 7)),
        group: 0,
        other: 0,
    }
    .encode_for(user)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

/// semantics.md: "The same holds for names and attributes."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn access_lists_are_never_outdated() {
    const LIST: &str = "system.posix_acl_access";
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let here = cluster.mount(1).join("file");
    let there = cluster.mount(2).join("file");
    fs::write(&here, "bytes").expect("a file");

    let held = File::open(&there).expect("it opens");
    for round in 0..60u32 {
        let list = list_for(1000 + round);
        sys::set_xattr(&here, LIST, &list).expect("the list can be set");

        // Read the list through a descriptor and by name. No call queries the attributes.
        for _ in 0..2 {
            assert_eq!(
                sys::get_xattr_of(&held, LIST).expect("the list"),
                list,
                "round {round}"
            );
        }

        if round % 3 == 0 {
            assert_eq!(
                sys::get_xattr(&there, LIST).expect("the list"),
                list,
                "round {round}"
            );
        }

        if round % 5 == 0 {
            sys::remove_xattr(&here, LIST).expect("the removal succeeds");
            let none = sys::get_xattr_of(&held, LIST).expect_err("no list");
            assert_eq!(none.raw_os_error(), Some(libc::ENODATA), "round {round}");
        }
    }
}

/// semantics.md: "`O_APPEND` writes of all nodes go to the end of the file, and stay whole up to
/// 1,020 KiB."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn appended_records_of_two_nodes_stay_whole() {
    const RECORD: usize = 1020 * 1024;
    const RECORDS: usize = 12;
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let path = |node: usize| cluster.mount(node).join("log");
    File::create(path(1)).expect("a file");

    let writers = [1usize, 2].map(|node| {
        let mut log = fs::OpenOptions::new()
            .append(true)
            .open(path(node))
            .expect("it opens");
        std::thread::spawn(move || {
            for n in 0..RECORDS {
                // The record is not aligned in memory.
                let record = vec![(node * 100 + n) as u8; RECORD + 1];
                assert_eq!(
                    io::Write::write(&mut log, &record[1..]).expect("it can be appended"),
                    RECORD
                );
            }
        })
    });
    for writer in writers {
        writer.join().expect("the appending thread succeeds");
    }

    for node in [1, 2] {
        let log = fs::read(path(node)).expect("the read succeeds");
        assert_eq!(log.len(), 2 * RECORDS * RECORD);
        let mut records: Vec<u8> = log
            .chunks(RECORD)
            .map(|record| {
                assert!(record.iter().all(|b| *b == record[0]), "a record is torn");
                record[0]
            })
            .collect();
        records.sort_unstable();

        let right: Vec<u8> = [1usize, 2]
            .iter()
            .flat_map(|node| (0..RECORDS).map(move |n| (node * 100 + n) as u8))
            .collect();
        assert_eq!(records, right);
    }

    // Append in pieces that touch 256 pages of memory, and asynchronously.
    type Append = fn(&File, &[u8]);
    let ways: [(&str, usize, Append); 2] = [
        ("pieces", 128 * 4000, |log, record| {
            let pieces: Vec<io::IoSlice<'_>> = record.chunks(4000).map(io::IoSlice::new).collect();
            let mut log = log;
            assert_eq!(
                log.write_vectored(&pieces).expect("it can be appended"),
                record.len()
            );
        }),
        ("asynchronous", 5000, |log, record| {
            assert_eq!(
                sys::write_async(log, record, 0).expect("it can be appended"),
                record.len()
            )
        }),
    ];

    for (name, len, append) in ways {
        let path = |node: usize| cluster.mount(node).join(name);
        File::create(path(1)).expect("a file");
        std::thread::scope(|scope| {
            for node in [1usize, 2] {
                let log = fs::OpenOptions::new()
                    .append(true)
                    .open(path(node))
                    .expect("it opens");
                scope.spawn(move || {
                    for n in 0..50 {
                        append(&log, &vec![(node * 100 + n) as u8; len]);
                    }
                });
            }
        });

        let log = fs::read(path(2)).expect("the read succeeds");
        assert!(
            log.len() == 100 * len
                && log
                    .chunks(len)
                    .all(|record| record.iter().all(|b| *b == record[0])),
            "{name}"
        );
    }
}

/// semantics.md: "With `O_SYNC` or `O_DSYNC`, `write`, `copy_file_range` and `fallocate` return
/// when all in-sync copies are durable."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn synchronous_writes_survive_killing_all_daemons() {
    let cluster = RealCluster::up(&Options::default());
    let dir = cluster.mount(1);
    fs::write(dir.join("source"), vec![b's'; 300_000]).expect("a file");
    let source = File::open(dir.join("source")).expect("it opens");
    let open = |name: &str, how| {
        fs::File::create(dir.join(name)).expect("a file");
        sys::open(&dir.join(name), true, how).expect("it opens")
    };
    for how in [libc::O_SYNC, libc::O_DSYNC] {
        let [written, copied, reserved] =
            ["written", "copied", "reserved"].map(|name| open(&format!("{name}-{how}"), how));
        written
            .write_all_at(&[b'w'; 300_000], 0)
            .expect("the write succeeds");
        let mut done = 0;
        while done < 300_000 {
            done += sys::copy_range(&source, done as u64, &copied, done as u64, 300_000 - done)
                .expect("it can be copied");
        }
        sys::fallocate(&reserved, 0, 0, 300_000).expect("it can be reserved");
    }

    cluster.kill(&[1, 2, 3]);
    cluster.start(&[1, 2, 3]);
    cluster.wait_healthy();
    for how in [libc::O_SYNC, libc::O_DSYNC] {
        for (name, byte) in [("written", b'w'), ("copied", b's'), ("reserved", 0)] {
            let bytes =
                fs::read(cluster.mount(2).join(format!("{name}-{how}"))).expect("the file exists");
            assert!(
                bytes.len() == 300_000 && bytes.iter().all(|b| *b == byte),
                "{name}: {} bytes",
                bytes.len()
            );
        }
    }
}

/// semantics.md: "The previous owner can no longer change mode, owner, times or access lists."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn previous_owners_cannot_change_attributes() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let here = cluster.mount(1);
    let there = cluster.mount(2);
    let changes = [
        "chmod 0 4755".to_owned(),
        "chmod 0 600".to_owned(),
        "times 0 5".to_owned(),
        format!(
            "setxattr 0 system.posix_acl_access {}",
            hex(&list_for(USER))
        ),
        format!("chgrp 0 {USER}"),
        format!("chown 0 {USER}"),
    ];

    for (n, change) in changes.iter().enumerate() {
        let path = here.join(format!("file-{n}"));
        fs::write(&path, "bytes").expect("a file");
        set_mode(&path, 0o644);
        give(&path, USER);

        let mut owner = user(&[&there.join(format!("file-{n}"))]);
        // While the file belongs to the user, the change is allowed.
        assert_eq!(owner.ask(change), ok(), "{change}");
        assert_eq!(owner.ask("chmod 0 666"), ok());

        give(&path, 0);
        let mode = mode(&path);
        let m = fs::metadata(&path).expect("the file exists");
        assert_eq!(
            owner.ask(change),
            Err(libc::EPERM),
            "{change}, when the file belongs to another\n{}",
            cluster.logs()
        );

        let now = fs::metadata(&path).expect("the file exists");
        assert_eq!(
            (now.mode() & 0o7777, now.uid(), now.gid(), now.mtime()),
            (mode, 0, 0, m.mtime()),
            "{change}"
        );

        // The open file stays open. A user who can write can also set its times to the current
        // time.
        assert_eq!(
            (owner.ask("write 0 more"), owner.ask("now 0")),
            (ok(), ok())
        );
    }
}

/// semantics.md: "These calls and `fallocate` also remove the set-id bits, as Linux does, whichever
/// node set them."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn any_change_removes_set_id_bits() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let here = cluster.mount(1).join("program");
    let there = cluster.mount(2).join("program");
    fs::write(&here, vec![1; 20_000]).expect("a file");
    set_mode(&here, 0o666);

    let source = cluster.mount(2).join("source");
    fs::write(&source, vec![2; 5000]).expect("a file");
    set_mode(&source, 0o666);
    let mut writer = user(&[&there, &source]);
    for change in [
        "write 0 xyz",
        "truncate 0 10000",
        "truncate 0 30000",
        "allocate 0 50000",
        "punch 0 5000",
        "copy 1 0 4000",
    ] {
        set_mode(&here, 0o4777);
        assert_eq!(writer.ask(change), ok(), "{change}");
        assert_eq!((mode(&here), mode(&there)), (0o777, 0o777), "{change}");

        // If the group cannot execute the file, members of the group keep the set-group-id bit.
        for (group, left) in [(USER, 0o2767), (0, 0o767)] {
            std::os::unix::fs::chown(&here, None, Some(group)).expect("it gets a group");
            set_mode(&here, 0o6767);
            assert_eq!(writer.ask(change), ok(), "{change}");
            assert_eq!(
                (mode(&here), mode(&there)),
                (left, left),
                "{change}, group {group}"
            );
        }
    }
}

type Said = Result<usize, i32>;

fn said<T>(result: io::Result<T>, value: impl Fn(T) -> usize) -> Said {
    result
        .map(value)
        .map_err(|e| e.raw_os_error().unwrap_or(-1))
}

/// Returns the results of extended attribute calls on a new file, a directory and a link. The last
/// calls need more space than some file systems have for attributes.
fn xattr_calls(dir: &Path) -> Vec<(String, Said)> {
    let file = dir.join("file");
    let sub = dir.join("sub");
    let link = dir.join("link");
    fs::write(&file, "bytes").expect("a file");
    fs::create_dir(&sub).expect("a directory");
    symlink("file", &link).expect("a link");

    let mut out = Vec::new();
    let set = |path: &Path, name: &[u8], len: usize, flags| {
        said(sys::set_xattr_how(path, name, &vec![7; len], flags), |()| 0)
    };
    let get = |path: &Path, name: &[u8], size| said(sys::get_xattr_into(path, name, size), |n| n);
    let list = |path: &Path, size| said(sys::list_xattr_into(path, size), |n| n);
    let create = libc::XATTR_CREATE;
    let replace = libc::XATTR_REPLACE;
    let long = [b"user.".to_vec(), vec![b'n'; 250]].concat();
    let longer = [&long[..], b"n"].concat();

    {
        let mut note = |what: &str, said: Said| out.push((what.to_owned(), said));
        note("an empty list", list(&file, 100));
        note("get none", get(&file, b"user.a", 100));
        note("get none, asking for its size", get(&file, b"user.a", 0));
        note("replace none", set(&file, b"user.a", 1, replace));
        note("create", set(&file, b"user.a", 100, create));
        note("create again", set(&file, b"user.a", 100, create));
        note("replace", set(&file, b"user.a", 101, replace));
        note(
            "both flags on an existing attribute",
            set(&file, b"user.a", 101, create | replace),
        );
        note(
            "both flags on a missing attribute",
            set(&file, b"user.none", 101, create | replace),
        );
        note("unknown flag", set(&file, b"user.a", 1, 4));
        note("its size", get(&file, b"user.a", 0));
        note("a buffer that is too small", get(&file, b"user.a", 100));
        note("a buffer that is just right", get(&file, b"user.a", 101));
        note("an empty value", set(&file, b"user.empty", 0, 0));
        note("its size", get(&file, b"user.empty", 0));
        note("it, into a buffer", get(&file, b"user.empty", 10));
        note("the list's size", list(&file, 0));
        note("the list, a byte too small", list(&file, 17));
        note("the list", list(&file, 18));
        note("the longest name", set(&file, &long, 3, 0));
        note("the longest name, got", get(&file, &long, 10));
        note("a name that is too long", set(&file, &longer, 3, 0));
        note("a name that is too long, got", get(&file, &longer, 3));
        note("no name", set(&file, b"", 3, 0));
        note("no name, got", get(&file, b"", 3));

        for space in [
            "user.",
            "trusted.",
            "security.",
            "user",
            "system.",
            "other.",
            "system.x",
            "other.x",
        ] {
            note(&format!("set {space}"), set(&file, space.as_bytes(), 3, 0));
            note(&format!("get {space}"), get(&file, space.as_bytes(), 3));
            let gone = said(sys::remove_xattr(&file, space), |()| 0);
            note(&format!("remove {space}"), gone);
        }

        note("trusted", set(&file, b"trusted.t", 5, 0));
        note("security", set(&file, b"security.s", 5, 0));
        note("security, got", get(&file, b"security.s", 50));
        note("a directory's", set(&sub, b"user.d", 5, 0));
        note("a link's target's", set(&link, b"user.l", 5, 0));
        note("that, got", get(&file, b"user.l", 5));
        note("remove", said(sys::remove_xattr(&file, "user.l"), |()| 0));
        note(
            "remove again",
            said(sys::remove_xattr(&file, "user.l"), |()| 0),
        );
        note("the list's size with all", list(&file, 0));
        note(
            "longer than any value may be",
            set(&file, b"user.big", 65_537, 0),
        );
    }

    out
}

/// Tests values and lists of 64 KiB, for which only some local file systems have space.
fn large_xattrs(dir: &Path) {
    let file = dir.join("large");
    fs::write(&file, "bytes").expect("a file");
    let value = |seed: u8| {
        (0..65_536u32)
            .map(|i| (i % 251) as u8 ^ seed)
            .collect::<Vec<u8>>()
    };
    let names = ["user.big", "trusted.big", "security.big"];
    for (seed, name) in names.iter().enumerate() {
        sys::set_xattr(&file, name, &value(seed as u8)).unwrap_or_else(|e| panic!("{name}: {e}"));
    }

    for (seed, name) in names.iter().enumerate() {
        assert!(
            sys::get_xattr(&file, name).expect("its value") == value(seed as u8),
            "{name}"
        );
        assert_eq!(
            said(sys::get_xattr_into(&file, name.as_bytes(), 65_535), |n| n),
            Err(libc::ERANGE)
        );
        assert_eq!(
            said(sys::get_xattr_into(&file, name.as_bytes(), 0), |n| n),
            Ok(65_536)
        );
    }

    for name in names {
        sys::remove_xattr(&file, name).expect("the removal succeeds");
    }

    // 256 names of 255 bytes, each with a zero at its end, make a list of 64 KiB. That is the
    // longest possible one.
    for n in 0..256 {
        let name = format!("user.{n:0>250}");
        sys::set_xattr(&file, &name, &[n as u8; 3]).unwrap_or_else(|e| panic!("name {n}: {e}"));
    }
    assert_eq!(said(sys::list_xattr_into(&file, 0), |n| n), Ok(65_536));
    assert_eq!(
        said(sys::list_xattr_into(&file, 65_535), |n| n),
        Err(libc::ERANGE)
    );
    assert_eq!(sys::list_xattr(&file).expect("the list").len(), 256);

    sys::set_xattr(&file, "user.one-more", b"x").expect("one more");
    assert_eq!(
        said(sys::list_xattr_into(&file, 65_535), |n| n),
        Err(libc::ERANGE)
    );

    for size in [65_536, 200_000] {
        assert_eq!(
            said(sys::list_xattr_into(&file, size), |n| n),
            Err(libc::E2BIG),
            "a list longer than Linux can return"
        );
    }

    assert_eq!(
        sys::get_xattr(&file, &format!("user.{:0>250}", 255)).expect("its value"),
        [255; 3]
    );
    sys::remove_xattr(&file, "user.one-more").expect("the removal succeeds");
    assert_eq!(sys::list_xattr(&file).expect("the list").len(), 256);
}

/// semantics.md: "`user.`, `trusted.` and `security.` attributes behave as on ext4 and XFS,
/// including all errors."
/// limits.md: "A value has up to 65,536 bytes, and the list of names 64 KiB (`E2BIG`)."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn extended_attributes_behave_as_on_ext4() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let got = xattr_calls(&cluster.mount(1));

    // ext4 and XFS return the same results. The test may also run on other local file systems,
    // which have different rules.
    let local = tempfile::tempdir_in(cluster.dir()).expect("a directory");
    let kind = nix::sys::statfs::statfs(local.path())
        .expect("statfs")
        .filesystem_type();
    if [
        nix::sys::statfs::EXT4_SUPER_MAGIC,
        nix::sys::statfs::XFS_SUPER_MAGIC,
    ]
    .contains(&kind)
    {
        for (got, right) in got.iter().zip(xattr_calls(local.path())) {
            assert_eq!(*got, right);
        }
    }

    let said = |what: &str| {
        got.iter()
            .find(|(name, _)| name == what)
            .map(|(_, said)| *said)
    };
    for (what, right) in [
        ("get none", Err(libc::ENODATA)),
        ("replace none", Err(libc::ENODATA)),
        ("create again", Err(libc::EEXIST)),
        ("a buffer that is too small", Err(libc::ERANGE)),
        ("the list, a byte too small", Err(libc::ERANGE)),
        ("the list", Ok(18)),
        ("a name that is too long", Err(libc::ERANGE)),
        ("set user.", Err(libc::EINVAL)),
        ("set other.x", Err(libc::EOPNOTSUPP)),
        ("longer than any value may be", Err(libc::E2BIG)),
    ] {
        assert_eq!(said(what), Some(right), "{what}");
    }

    large_xattrs(&cluster.mount(1));
    assert_eq!(
        sys::list_xattr(&cluster.mount(2).join("large"))
            .expect("the list, on another node")
            .len(),
        256
    );
    cluster.fsck(2);
}

/// semantics.md: "`rename` refuses `RENAME_EXCHANGE` with `RENAME_WHITEOUT` (`EINVAL`)."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn contradictory_renames_are_refused() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        ..Options::default()
    });
    let a = cluster.mount(1).join("a");
    let b = cluster.mount(1).join("b");
    fs::write(&a, "a").expect("a file");
    fs::write(&b, "b").expect("a file");

    let exchange = libc::RENAME_EXCHANGE;
    let others = [libc::RENAME_NOREPLACE, libc::RENAME_WHITEOUT];
    for flags in others
        .map(|other| exchange | other)
        .into_iter()
        .chain([1 << 10])
    {
        let error = sys::rename(&a, &b, flags).expect_err("the flags conflict");
        assert_eq!(error.raw_os_error(), Some(libc::EINVAL), "{flags:x}");
    }

    assert_eq!(
        (fs::read(&a).expect("a"), fs::read(&b).expect("b")),
        (b"a".to_vec(), b"b".to_vec())
    );

    sys::rename(&a, &b, exchange).expect("the exchange succeeds");
    assert_eq!(
        (fs::read(&a).expect("a"), fs::read(&b).expect("b")),
        (b"b".to_vec(), b"a".to_vec())
    );
}

/// semantics.md: "`st_blocks` counts data, tree and attributes."
/// semantics.md: "`SEEK_HOLE` and `SEEK_DATA` find the holes."
/// semantics.md: "`SEEK_DATA` takes reserved space for a hole until a program writes there."
/// semantics.md: "`fallocate` refuses `COLLAPSE_RANGE`, `INSERT_RANGE` and `UNSHARE_RANGE`
/// (`EOPNOTSUPP`)."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn space_is_counted_as_documented() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        ..Options::default()
    });
    let path = cluster.mount(1).join("file");
    fs::write(&path, "").expect("a file");

    let file = sys::open(&path, true, 0).expect("it opens");
    const K: u64 = 1024;
    let blocks = || fs::metadata(&path).expect("the file exists").blocks();

    // Small data is in the inode, but counts as well.
    for (len, count) in [(1, 1), (600, 2), (0, 0)] {
        file.set_len(0)
            .and_then(|()| file.write_all_at(&vec![1; len], 0))
            .expect("the write succeeds");
        assert_eq!(blocks(), count, "{len} bytes");
    }

    sys::set_xattr(&path, "user.big", &[1; 5000]).expect("an attribute");
    assert!(
        (16..=32).contains(&blocks()),
        "{} blocks for an attribute",
        blocks()
    );

    sys::remove_xattr(&path, "user.big").expect("the removal succeeds");
    file.set_len(1024 * K).expect("a hole");
    assert_eq!(blocks(), 0);
    assert_eq!(
        sys::seek(&file, 0, libc::SEEK_DATA)
            .expect_err("a hole")
            .raw_os_error(),
        Some(libc::ENXIO)
    );
    assert_eq!(sys::seek(&file, 0, libc::SEEK_HOLE).expect("a hole"), 0);

    sys::fallocate(&file, 0, 256 * K, 64 * K).expect("reserved");
    let reserved = blocks();
    assert!((128..160).contains(&reserved), "{reserved}");
    assert_eq!(
        sys::seek(&file, 0, libc::SEEK_DATA)
            .expect_err("a hole")
            .raw_os_error(),
        Some(libc::ENXIO)
    );

    file.write_all_at(&[1; 4096], 260 * K)
        .expect("the write succeeds");
    assert_eq!(sys::seek(&file, 0, libc::SEEK_DATA).expect("data"), 260 * K);
    assert_eq!(
        sys::seek(&file, 260 * K as i64, libc::SEEK_HOLE).expect("a hole"),
        264 * K
    );
    assert_eq!(blocks(), reserved, "the write needed no space");

    sys::fallocate(&file, libc::FALLOC_FL_KEEP_SIZE, 2048 * K, 64 * K)
        .expect("reserved beyond the end");
    assert_eq!(file.metadata().expect("the file exists").len(), 1024 * K);
    assert!(blocks() >= reserved + 128);

    sys::fallocate(
        &file,
        libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE,
        256 * K,
        64 * K,
    )
    .expect("a hole");
    assert!(blocks() <= reserved + 32, "{}", blocks());

    for mode in [
        libc::FALLOC_FL_COLLAPSE_RANGE,
        libc::FALLOC_FL_INSERT_RANGE,
        libc::FALLOC_FL_UNSHARE_RANGE,
    ] {
        let error = sys::fallocate(&file, mode, 0, 64 * K).expect_err("it is not supported");
        assert_eq!(error.raw_os_error(), Some(libc::EOPNOTSUPP), "{mode:x}");
    }
}

/// semantics.md: "Other `ioctl` commands of Linux return `ENOTTY`."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn unsupported_calls_return_errors() {
    const FS_IOC_GETFSLABEL: u64 = 0x8100_9431;
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        ..Options::default()
    });
    let root = cluster.mount(1);
    let path = root.join("file");
    fs::write(&path, "file").expect("a file");

    let file = File::open(&path).expect("it opens");
    let mut label = [0u8; 256];
    // SAFETY: the descriptor is open, and the buffer has the size that the command's number states.
    let result =
        unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_GETFSLABEL as _, label.as_mut_ptr()) };
    assert_eq!(
        (result, io::Error::last_os_error().raw_os_error()),
        (-1, Some(libc::ENOTTY))
    );
}
