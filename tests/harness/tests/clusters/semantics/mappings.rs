//! Shared and private mappings (`mmap`) of one file on several nodes: the data that they show, and
//! the fate of stores into them. The tests need root and /dev/fuse. `ci` runs them.

use crate::backups::quotas::{account, fill};
use crate::common::{mount_separately, pulsar, soon, wait_events, write_synced};
use crate::failures::blocking::pause_at_once;
use harness::LATE;
use harness::baddisk::BadDisk;
use harness::cluster::{Options, RealCluster, clock, sh};
use harness::sys::{self, LockKind, LockMode, Mapping};
use nix::libc;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

const PAGE: usize = 4096;
/// CAP_NET_BIND_SERVICE, permitted and effective (`struct vfs_cap_data`).
const CAPABILITY: &[u8] = &[1, 0, 0, 2, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// A file of some pages that is open for writing on two nodes.
struct Shared {
    cluster: RealCluster,
    paths: [PathBuf; 2],
    files: [File; 2],
}

impl Shared {
    fn new(pages: usize) -> Shared {
        let cluster = RealCluster::up(&Options {
            nodes: 2,
            ..Options::default()
        });
        let paths = [1, 2].map(|node| cluster.mount(node).join("mapped"));
        fs::write(&paths[0], vec![b'.'; pages * PAGE]).expect("a file");
        let files = [0, 1].map(|at| sys::open(&paths[at], true, 0).expect("it opens"));
        Shared {
            cluster,
            paths,
            files,
        }
    }
}

/// semantics.md: "A mapping shows another node's write after the next `read()`, `stat()`, `open()`
/// or lock of the file on this node. Without one it takes about 30 ms, or 2 s if a program asked
/// about the file shortly before."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn file_accesses_refresh_mappings() {
    let s = Shared::new(1);
    let read_only = File::open(&s.paths[0]).expect("it opens");
    let looks: [(&str, &dyn Fn()); 4] = [
        ("read", &|| {
            assert_eq!(
                fs::read(&s.paths[0]).expect("the read succeeds").len(),
                PAGE
            )
        }),
        ("stat", &|| {
            assert!(
                fs::metadata(&s.paths[0])
                    .expect("the file exists")
                    .is_file()
            )
        }),
        ("fstat", &|| {
            assert!(s.files[0].metadata().expect("the file exists").is_file())
        }),
        ("open", &|| drop(File::open(&s.paths[0]).expect("it opens"))),
    ];

    for file in [&read_only, &s.files[0]] {
        let map = Mapping::new(file, PAGE, false).expect("mmap succeeds");
        for round in 0..30u8 {
            let (what, look) = looks[usize::from(round) % looks.len()];
            assert_eq!(map.load(0, 1).expect("a load").len(), 1);
            s.files[1]
                .write_all_at(&[b'a' + round % 20; 50], 0)
                .expect("a write");
            look();
            assert_eq!(
                map.load(0, 50).expect("a load"),
                [b'a' + round % 20; 50],
                "round {round}, after {what}"
            );
        }

        // Now no call refreshes the mapping.
        for round in 0..5u8 {
            s.files[1]
                .write_all_at(&[b'0' + round; 50], 0)
                .expect("a write");
            let begun = clock();
            while map.load(0, 50).expect("a load") != [b'0' + round; 50] {
                assert!(
                    clock() - begun < Duration::from_secs(4),
                    "{LATE}round {round}: a mapping stays stale for seconds"
                );
            }
            eprintln!("without a look: {:?}", clock() - begun);
        }
    }

    drop(s.cluster);
}

/// Does the same as SQLite with `PRAGMA mmap_size`: two nodes count in turn, read through a
/// mapping, and write with `write()`.
/// semantics.md: "SQLite's rollback journal works on all nodes, also with `PRAGMA mmap_size`."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_lock_refreshes_a_files_mappings() {
    count_in_turn(60);
}

#[test]
#[ignore = "long: repeats the turns"]
fn many_locks_refresh_a_files_mappings() {
    count_in_turn(200);
}

fn count_in_turn(turns: u64) {
    let s = Shared::new(3);
    for kind in [LockKind::Process, LockKind::Flock] {
        s.files[0].write_all_at(&[0; 3 * PAGE], 0).expect("a write");
        std::thread::scope(|scope| {
            for at in [0, 1] {
                let file = &s.files[at];
                scope.spawn(move || {
                    let map = Mapping::new(file, 3 * PAGE, false).expect("mmap succeeds");
                    for _ in 0..turns {
                        sys::lock(file, kind, LockMode::Write, 0, 0, true).expect("a lock");
                        for place in [0, 2 * PAGE + 8] {
                            let count = u64::from_le_bytes(
                                map.load(place, 8)
                                    .expect("a load")
                                    .try_into()
                                    .expect("8 bytes"),
                            );
                            file.write_all_at(&(count + 1).to_le_bytes(), place as u64)
                                .expect("a write");

                            // This loads the page into this node's cache. The other node's next
                            // write makes it outdated.
                            assert_eq!(
                                map.load(place, 8).expect("a load"),
                                (count + 1).to_le_bytes(),
                                "{kind:?}"
                            );
                        }

                        sys::lock(file, kind, LockMode::Unlock, 0, 0, true)
                            .expect("it is unlocked");
                    }
                });
            }
        });

        let bytes = fs::read(&s.paths[0]).expect("the read succeeds");
        assert_eq!(
            [bytes[0], bytes[2 * PAGE + 8]],
            [(2 * turns) as u8; 2],
            "{kind:?}: {turns} counts of each node, as a byte"
        );
    }

    drop(s.cluster);
}

/// semantics.md: "Through descriptors that were open before, other nodes see a store after `msync`,
/// or the `close` of any descriptor of the file."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn other_nodes_see_synced_stores() {
    let s = Shared::new(2);
    let seen = || {
        let mut bytes = [0; 10];
        s.files[1].read_exact_at(&mut bytes, 5000).expect("a read");
        bytes
    };
    for round in 0..12u8 {
        let mut map = Mapping::new(&s.files[0], 2 * PAGE, true).expect("mmap succeeds");
        let mut store = |byte: u8| map.store(5000, &[byte; 10]).expect("a store");
        store(round);
        map.sync().expect("msync");
        assert_eq!(seen(), [round; 10], "round {round}: after msync");

        let mut store = |byte: u8| map.store(5000, &[byte; 10]).expect("a store");
        store(round + 50);

        // Close any descriptor of the file, while the mapping still exists.
        drop(s.files[0].try_clone().expect("another descriptor"));
        assert_eq!(seen(), [round + 50; 10], "round {round}: after close");
        map.store(5000, &[round + 100; 10]).expect("a store");
        drop(map);
        assert_eq!(seen(), [round + 100; 10], "round {round}: after munmap");
    }

    drop(s.cluster);
}

/// semantics.md: "When two nodes change one page, Pulsar keeps the changed bytes of both."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn one_page_keeps_stores_of_two_nodes() {
    let s = Shared::new(3);
    let mut maps =
        [0, 1].map(|at| Mapping::new(&s.files[at], 3 * PAGE, true).expect("mmap succeeds"));
    for round in 0..20u8 {
        let bytes = [b'A' + round, b'a' + round];
        s.files[0]
            .write_all_at(&[b'-'; PAGE], PAGE as u64)
            .expect("a write");
        for at in [0, 1] {
            assert_eq!(
                s.files[at].metadata().expect("a look").len(),
                3 * PAGE as u64
            );
            assert!(
                maps[at].load(PAGE, PAGE).expect("a load") == [b'-'; PAGE],
                "round {round}: the page as it was"
            );
        }

        // The nodes store alternate bytes.
        for at in [0, 1] {
            for n in 0..100 {
                maps[at]
                    .store(PAGE + 700 + 2 * n + at, &[bytes[at]])
                    .expect("a store")
            }
        }

        let first = usize::from(round) % 2;
        for at in [first, 1 - first] {
            maps[at].sync().expect("msync");
        }

        let right = [
            vec![b'.'; PAGE],
            vec![b'-'; 700],
            bytes.repeat(100),
            vec![b'-'; PAGE - 900],
            vec![b'.'; PAGE],
        ]
        .concat();
        for path in &s.paths {
            assert!(
                fs::read(path).expect("the read succeeds") == right,
                "round {round}"
            );
        }

        for (at, map) in maps.iter().enumerate() {
            assert!(
                map.load(0, 3 * PAGE).expect("a load") == right,
                "round {round}: the mapping of n{}",
                at + 1
            );
        }
    }

    s.cluster.fsck(1);
}

/// A change by another node during a store into a mapping, and the resulting contents of the file.
type Change = (&'static str, fn(&File), fn() -> Vec<u8>);
type Look = fn(&File);

/// semantics.md: "When two nodes change one page, Pulsar keeps the changed bytes of both."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn stores_preserve_adjacent_remote_writes() {
    let s = Shared::new(1);
    let text = || vec![b'.'; 1000];
    let changes: [Change; 4] = [
        (
            "written",
            |f| f.write_all_at(b"precious", 500).expect("a write"),
            || [&[b'.'; 500][..], b"precious", &[b'.'; 492]].concat(),
        ),
        (
            "appended",
            |f| f.write_all_at(b"precious", 1000).expect("a write"),
            || [&[b'.'; 1000][..], b"precious"].concat(),
        ),
        (
            "written anew",
            |f| {
                f.set_len(0)
                    .and_then(|()| f.write_all_at(b"all.new", 0))
                    .expect("a write")
            },
            || b"all.new".to_vec(),
        ),
        (
            "truncated and extended",
            |f| {
                f.set_len(10)
                    .and_then(|()| f.set_len(1000))
                    .expect("truncate succeeds")
            },
            || [&[b'.'; 10][..], &[0; 990]].concat(),
        ),
    ];

    let looks: [(&str, Look); 3] = [
        ("nothing", |_| {}),
        ("a look", |f| {
            assert!(f.metadata().expect("the file exists").is_file())
        }),
        ("a read", |f| {
            assert_eq!(f.read_at(&mut [0; 7], 0).expect("the read succeeds"), 7)
        }),
    ];
    for (round, (what, change, right)) in
        (0..24).flat_map(|round| changes.map(|change| (round, change)))
    {
        let (between, look) = looks[round % looks.len()];
        s.files[0]
            .set_len(0)
            .and_then(|()| s.files[0].write_all_at(&text(), 0))
            .expect("a write");

        let mut map = Mapping::new(&s.files[0], PAGE, true).expect("mmap succeeds");
        assert!(
            map.load(0, 1000).expect("a load") == text(),
            "round {round}"
        );

        // Store before or after the other node's change, in a page that this node has already
        // cached.
        let mut store = || map.store(3, b"S").expect("a store");
        let stores_first = round % 2 == 0;
        if stores_first {
            store();
        }

        change(&s.files[1]);
        s.files[1].sync_all().expect("fsync");
        if !stores_first {
            store();
        }

        look(&s.files[0]);
        map.sync().expect("msync");
        let mut right = right();
        // A truncation may discard an earlier store beyond its cut, as it does on ext4.
        let may_be_cut = stores_first && what == "written anew";
        if !may_be_cut || fs::read(&s.paths[1]).expect("the read succeeds") != right {
            right[3] = b'S';
        }
        for path in &s.paths {
            let bytes = fs::read(path).expect("the read succeeds");
            assert!(
                bytes == right,
                "round {round}: {what}, then {between}: {:?}",
                String::from_utf8_lossy(&bytes)
            );
        }
    }

    // The kernel also zeroes the hole in its cached page. That must not count as a store.
    s.files[0]
        .set_len(0)
        .and_then(|()| s.files[0].write_all_at(&text(), 0))
        .expect("a write");

    let mut map = Mapping::new(&s.files[0], PAGE, true).expect("mmap succeeds");
    assert!(map.load(0, 1000).expect("a load") == text());
    sys::fallocate(
        &s.files[0],
        libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE,
        400,
        300,
    )
    .expect("a hole");
    map.store(3, b"S").expect("a store");
    s.files[1].write_all_at(b"precious", 500).expect("a write");
    map.sync().expect("msync");
    assert_eq!(
        fs::read(&s.paths[1]).expect("the read succeeds")[500..508],
        *b"precious"
    );
    s.cluster.fsck(1);
}

/// semantics.md: "The kernel drops a store beyond the file size that this node last saw."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn stores_count_up_to_the_known_size() {
    let s = Shared::new(1);
    for round in 0..10u8 {
        s.files[0].set_len(100).expect("truncate succeeds");
        let mut map = Mapping::new(&s.files[0], PAGE, true).expect("mmap succeeds");
        s.files[1]
            .write_all_at(&[b'b'; 200], 100)
            .expect("it can grow");
        assert_eq!(s.files[0].metadata().expect("a look").len(), 300);

        map.store(200, &[round]).expect("a store");
        map.sync().expect("msync");
        let right = [vec![b'b'; 100], vec![round], vec![b'b'; 99]].concat();
        assert!(
            fs::read(&s.paths[1]).expect("the read succeeds")[100..] == right,
            "round {round}"
        );
    }

    drop(s.cluster);
}

/// semantics.md: "Or call `msync` or `fsync` before the next node's turn."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn synced_stores_never_replace_later_writes() {
    let s = Shared::new(1);
    let mut map = Mapping::new(&s.files[0], PAGE, true).expect("mmap succeeds");
    for round in 0..10u8 {
        map.store(3, &[b'A' + round]).expect("a store");
        map.sync().expect("msync");
        s.files[1]
            .write_all_at(&[b'a' + round], 3)
            .expect("a write");
        // This also holds for a page that this node has cached before the write.
        map.store(100, &[round]).expect("a store");
        map.sync().expect("msync");
        for path in &s.paths {
            let bytes = fs::read(path).expect("the read succeeds");
            assert_eq!([bytes[3], bytes[100]], [b'a' + round, round]);
        }
    }

    drop(s.cluster);
}

/// semantics.md: "When two nodes change one page, Pulsar keeps the changed bytes of both."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn lost_stores_can_be_repeated() {
    let cluster = RealCluster::up(&Options::default());
    cluster.wait_healthy();
    let [near, far] = [1, 3].map(|node| cluster.mount(node).join("mapped"));
    fs::write(&near, [b'.'; PAGE]).expect("a file");
    File::open(&near)
        .and_then(|file| file.sync_all())
        .expect("the sync succeeds");

    // Keep no descriptor open. When this process starts others, they close its descriptors, and
    // that would wait for the stopped daemon.
    let open = || sys::open(&far, true, 0).expect("it opens");
    let mut map = Mapping::new(&open(), PAGE, true).expect("mmap succeeds");
    map.store(3, b"lost").expect("a store");
    map.store(100, b"lost").expect("a store");

    let hold = cluster.hold_write_behind(3);
    // The close writes the page back, but the data is not on the disks when the others continue
    // without this node.
    drop(open());
    pause_at_once(&cluster, 3);
    drop(hold);
    cluster.wait_status(1, "a node is gone", Duration::from_secs(20), |s| {
        s["can_lose_node"]["level"] != "ok"
    });

    let file = sys::open(&near, true, 0).expect("it opens");
    assert_eq!(
        fs::read(&near).expect("the read succeeds")[3..7],
        *b"....",
        "nothing was lost"
    );

    file.write_all_at(b"precious", 100)
        .and_then(|()| file.sync_all())
        .expect("the write succeeds");
    cluster.verb("resume", &[3]);
    cluster.wait_healthy();
    assert_eq!(
        map.sync().expect_err("it was lost").raw_os_error(),
        Some(libc::EIO)
    );

    drop(map);
    crate::common::pulsar(&cluster, 3, &["losses", "ack"]);
    let mut map = Mapping::new(&open(), PAGE, true).expect("mmap succeeds");
    map.store(3, b"lost").expect("a store");
    map.store(50, b"new").expect("a store");
    map.sync().expect("msync");

    let right = [
        &b"...lost"[..],
        &[b'.'; 43],
        b"new",
        &[b'.'; 47],
        b"precious",
        &[b'.'; PAGE - 108],
    ]
    .concat();
    for path in [&near, &far] {
        let bytes = fs::read(path).expect("the read succeeds");
        assert!(bytes == right, "{}", String::from_utf8_lossy(&bytes[..120]));
    }
}

/// semantics.md: "When two nodes change one page, Pulsar keeps the changed bytes of both."
#[test]
#[ignore = "long: needs thousands of rounds to meet its race"]
fn stores_during_truncation_preserve_later_writes() {
    let s = Shared::new(1);
    let is_over = AtomicBool::new(false);
    let goes_on = || !is_over.load(Ordering::SeqCst);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut map = Mapping::new(&s.files[0], 1, true).expect("mmap succeeds");
            for round in (0..u32::MAX).take_while(|_| goes_on()) {
                map.store(0, &[round as u8]).expect("a store");
            }
        });

        // Each query makes the kernel adopt the current file size.
        for _ in 0..2 {
            scope.spawn(|| while goes_on() && s.files[0].metadata().is_ok() {});
        }
        for round in 0..4000 {
            s.files[1].set_len(5).expect("truncate succeeds");
            std::thread::sleep(Duration::from_micros(200 * (round % 7)));
            s.files[1]
                .write_all_at(&[b'b'; PAGE - 5], 5)
                .expect("a write");
            for _ in 0..8 {
                let mut bytes = [0; PAGE];
                s.files[1].read_exact_at(&mut bytes, 0).expect("a read");
                if bytes[5..] != [b'b'; PAGE - 5] {
                    is_over.store(true, Ordering::SeqCst);
                    panic!("round {round}: a write after the truncation is lost");
                }
            }
        }

        is_over.store(true, Ordering::SeqCst);
    });
    drop(s.cluster);
}

/// semantics.md: "`copy_file_range` into a mapped page keeps the stores beside the copy."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn copies_into_a_page_keep_its_stores() {
    let s = Shared::new(3);
    let source = s.cluster.mount(1).join("source");
    fs::write(&source, vec![b'c'; 2 * PAGE]).expect("a file");
    let source = File::open(source).expect("it opens");
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let stores = scope.spawn(|| {
            let mut map = Mapping::new(&s.files[0], 3 * PAGE, true).expect("mmap succeeds");
            let mut last = [b'.'; 2];
            for round in (0..u32::MAX).take_while(|_| !is_over.load(Ordering::SeqCst)) {
                let found = [0, 3 * PAGE - 1].map(|at| map.load(at, 1).expect("a load")[0]);
                assert!(found == last, "round {round}: a store is lost");
                last = [round as u8; 2];
                for at in [0, 3 * PAGE - 1] {
                    map.store(at, &last[..1]).expect("a store");
                }
            }
        });

        for _ in 0..500 {
            // Copy from the middle of the first page into the last one.
            let mut done = 0;
            let len = 2 * PAGE;
            while done < len {
                let at = 1000 + done as u64;
                done += sys::copy_range(&source, done as u64, &s.files[0], at, len - done)
                    .expect("it can be copied");
            }
        }

        is_over.store(true, Ordering::SeqCst);
        stores.join().expect("nothing is lost");
    });
    let bytes = fs::read(&s.paths[1]).expect("the read succeeds");
    assert!(bytes[1000..][..2 * PAGE] == [b'c'; 2 * PAGE] && bytes[1..1000] == [b'.'; 999]);
}

/// semantics.md: "A time or capability that a program sets after a store stays when the kernel
/// writes the page back."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn write_back_keeps_later_times_and_capabilities() {
    let s = Shared::new(1);
    let past = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    for round in 0..5 {
        let mut map = Mapping::new(&s.files[0], PAGE, true).expect("mmap succeeds");
        map.store(0, &[round; 10]).expect("a store");
        sys::set_xattr(&s.paths[0], "security.capability", CAPABILITY).expect("a capability");
        map.sync().expect("msync");
        assert_eq!(
            sys::get_xattr(&s.paths[1], "security.capability").expect("the capability"),
            CAPABILITY,
            "round {round}"
        );

        map.store(0, &[round + 10; 10]).expect("a store");
        s.files[0].set_modified(past).expect("a time");
        drop(map);
        for path in &s.paths {
            assert_eq!(
                fs::metadata(path)
                    .and_then(|m| m.modified())
                    .expect("a time"),
                past,
                "round {round}"
            );
            assert_eq!(
                fs::read(path).expect("the read succeeds")[..10],
                [round + 10; 10]
            );
        }

        // The size can also be set while a store is not written back yet.
        let mut map = Mapping::new(&s.files[0], PAGE, true).expect("mmap succeeds");
        map.store(0, &[round + 100; 10]).expect("a store");
        s.files[0]
            .set_len(5)
            .and_then(|()| s.files[0].set_len(PAGE as u64))
            .expect("truncate succeeds");
        assert_eq!(
            fs::read(&s.paths[1]).expect("the read succeeds")[..10],
            [[round + 100; 5], [0; 5]].concat()
        );
    }

    drop(s.cluster);
}

/// semantics.md: "Stores into a private mapping stay there."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn stores_into_a_private_mapping_stay_there() {
    let s = Shared::new(3);
    for (round, how) in [(1u8, "read-only"), (2, "for writing"), (3, "read-only")] {
        let read_only = File::open(&s.paths[0]).expect("it opens");
        let file = if how == "read-only" {
            &read_only
        } else {
            &s.files[0]
        };
        s.files[1]
            .write_all_at(&[round; 3 * PAGE], 0)
            .expect("a write");

        let mut map = Mapping::private(file, 3 * PAGE).expect("mmap succeeds");
        file.metadata().expect("a look");
        assert!(
            map.load(0, 3 * PAGE).expect("a load") == [round; 3 * PAGE],
            "{how}: what another node wrote"
        );

        map.store(100, &[b'x'; PAGE]).expect("a store");
        map.sync().expect("msync");

        // Neither a shared mapping of the file nor a read on any node may show the store.
        let other = Mapping::new(&s.files[0], 3 * PAGE, false).expect("mmap succeeds");
        let unchanged = |what: &str, byte: u8| {
            for path in &s.paths {
                assert!(
                    fs::read(path).expect("the read succeeds") == [byte; 3 * PAGE],
                    "{how}: the file, {what}"
                );
            }
            assert!(
                other.load(0, 3 * PAGE).expect("a load") == [byte; 3 * PAGE],
                "{how}: a shared mapping, {what}"
            );
        };

        unchanged("after a store", round);
        // Pages with a store now belong to the mapping. All others still show the file.
        s.files[1]
            .write_all_at(&[round + 100; 3 * PAGE], 0)
            .expect("a write");
        file.metadata().expect("a look");

        let right = [
            vec![round; 100],
            vec![b'x'; PAGE],
            vec![round; PAGE - 100],
            vec![round + 100; PAGE],
        ]
        .concat();
        assert!(
            map.load(0, 3 * PAGE).expect("a load") == right,
            "{how}: after another node's write"
        );
        drop(map);
        unchanged("when the mapping is gone", round + 100);
    }

    s.cluster.fsck(1);
}

/// semantics.md: "A truncation on another node discards stores beyond the cut, unless the file has
/// grown again."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn stores_never_undo_a_truncation() {
    let s = Shared::new(2);
    for round in 0..10 {
        s.files[0]
            .write_all_at(&[b'.'; 2 * PAGE], 0)
            .expect("a write");
        let mut map = Mapping::new(&s.files[0], 2 * PAGE, true).expect("mmap succeeds");
        map.store(100, b"stays").expect("a store");
        map.store(PAGE + 100, b"goes").expect("a store");
        s.files[1].set_len(PAGE as u64).expect("truncate succeeds");
        map.sync().expect("msync");
        drop(map);

        for path in &s.paths {
            let bytes = fs::read(path).expect("the read succeeds");
            assert_eq!(
                (bytes.len(), &bytes[100..105]),
                (PAGE, &b"stays"[..]),
                "round {round}"
            );
        }

        s.files[1].set_len(2 * PAGE as u64).expect("it can grow");
        for path in &s.paths {
            let bytes = fs::read(path).expect("the read succeeds");
            assert!(
                bytes.len() == 2 * PAGE && bytes[PAGE..].iter().all(|b| *b == 0),
                "round {round}: truncated data has reappeared"
            );
        }
    }

    drop(s.cluster);
}

/// `cp` and `tar --sparse` copy only the parts of a file that are no holes.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn stores_leave_no_hole_for_copiers() {
    let s = Shared::new(0);
    s.files[0].set_len(64 * PAGE as u64).expect("a size");
    let mut map = Mapping::new(&s.files[0], 64 * PAGE, true).expect("mmap succeeds");
    let blocks = || {
        nix::sys::stat::stat(&s.paths[0])
            .expect("attributes")
            .st_blocks
    };

    assert_eq!(blocks(), 0);
    map.store(40 * PAGE, b"data").expect("a store");
    assert!(blocks() > 0);
    assert_eq!(
        sys::seek(&s.files[0], 0, libc::SEEK_DATA).expect("data"),
        40 * PAGE as u64
    );
}

/// Writes to a file, and syncs it.
fn write_durably(file: &File, bytes: &[u8], at: usize) {
    file.write_all_at(bytes, at as u64).expect("a write");
    file.sync_all().expect("the sync succeeds");
}

fn bytes_at(file: &File, at: usize) -> String {
    let mut bytes = [0; 6];
    file.read_exact_at(&mut bytes, at as u64).expect("a read");
    String::from_utf8_lossy(&bytes).into_owned()
}

/// semantics.md: "The other node's data stays."
#[test]
#[ignore = "long: takes much processor time"]
fn large_mappings_undo_no_remote_write() {
    const LEN: usize = 136 << 20;
    let s = Shared::new(3);
    let [near, far] = &s.files;
    near.set_len(LEN as u64).expect("a new size");
    let mut map = Mapping::new(near, LEN, true).expect("mmap succeeds");

    // The page, the places of the stores, the other node's write, and the result.
    let rounds = [
        (0, [0, 5], ".ww", Some("Sww..S")),
        (1, [2, 3], "w...ww", Some("w.SSww")),
        (3, [0, 2], "\0w\0www", Some("SwSwww")),
        (2, [0, 2], ".w.www", None),
    ];
    for (page, stores, written, merged) in rounds {
        // The `fstat` ends the last round's purge. The loads then push the first twins out.
        near.metadata().expect("the file exists");
        for at in (0..LEN).step_by(16 * PAGE) {
            map.load(at, 1).expect("a load");
        }

        let start = page * PAGE;
        for at in stores {
            map.store(start + at, b"S").expect("a store");
        }
        write_durably(far, written.as_bytes(), start);
        let synced = map.sync();
        assert_eq!(bytes_at(far, start), merged.unwrap_or(written));
        assert_eq!(synced.is_ok(), merged.is_some());
    }
}

/// A crash takes all twins. The mapping of a file that nobody else has changed loses nothing.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn stores_from_before_crashes_undo_nothing() {
    let Some(cluster) = crate::mounts::handover::cluster() else {
        return;
    };
    let open =
        |node, name: &str| sys::open(&cluster.mount(node).join(name), true, 0).expect("it opens");
    let [shared, own] = ["shared", "own"].map(|name| {
        fs::write(cluster.mount(1).join(name), [b'.'; PAGE]).expect("a file");
        let mut map = Mapping::new(&open(1, name), PAGE, true).expect("mmap succeeds");
        map.store(0, b"S").expect("a store");
        map.sync().expect("msync");

        // This gives the file a new time of change, and must not count as a foreign write.
        sys::set_xattr(&cluster.mount(1).join(name), "user.a", b"b").expect("an attribute");
        open(1, name).sync_all().expect("the sync succeeds");
        map.store(1, b"S").expect("a store");
        map
    });

    cluster.verb("crash", &[1]);
    write_durably(&open(2, "shared"), b"ww", 4);
    cluster.start(&[1]);

    let synced = shared.sync();
    assert_eq!(bytes_at(&open(2, "shared"), 0), "S...ww");
    assert!(synced.is_err());
    own.sync().expect("msync");
    assert_eq!(bytes_at(&open(2, "own"), 0), "SS....");
}

/// One node, which has only the first page of a file in memory. So a change of that page can
/// overtake a fault that reads ahead.
struct HalfCached {
    file: File,
    cluster: RealCluster,
    disk: BadDisk,
}

impl HalfCached {
    fn new() -> HalfCached {
        let cluster = RealCluster::up(&Options {
            nodes: 1,
            ..Options::default()
        });
        let path = cluster.mount(1).join("mapped");
        // A small file would stay in the disk's log, and so in memory.
        write_synced(&path, &vec![b'.'; 256 * PAGE]);
        cluster.stop(&[1]);
        let disk = BadDisk::below(&cluster, 1);
        cluster.start(&[1]);
        fs::create_dir(cluster.dir().join("second")).expect("a mount point");
        mount_separately(&cluster);

        let file = sys::open(&path, true, libc::O_NOATIME).expect("it opens");
        file.write_all_at(&[b'.'; PAGE], 0).expect("a write");
        file.sync_all().expect("fsync succeeds");
        HalfCached {
            file,
            cluster,
            disk,
        }
    }

    /// Maps the file, and makes a change while the first fault waits for the disk.
    fn map_amid(&self, change: impl FnOnce()) -> Mapping {
        let map = Mapping::new(&self.file, PAGE, true).expect("mmap succeeds");
        self.disk.order("slow 1000");
        let fault = std::thread::spawn(move || map.load(0, 1).map(|_| map));
        std::thread::sleep(Duration::from_millis(300));
        change();
        self.disk.order("well");
        fault.join().expect("the thread ends").expect("a load")
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_write_amid_a_fault_appears() {
    let node = HalfCached::new();
    let path = node.cluster.dir().join("second/mapped");
    let other = sys::open(&path, true, 0).expect("it opens");

    let map = node.map_amid(|| other.write_all_at(b"new", 0).expect("a write"));
    soon("the mapping shows the write", || {
        map.load(0, 3).expect("a load") == b"new"
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn holes_amid_faults_hide_no_store() {
    let node = HalfCached::new();
    let punch = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    let mut map = node.map_amid(|| sys::fallocate(&node.file, punch, 1, 2).expect("a hole"));

    map.store(1, b".").expect("a store");
    map.sync().expect("msync succeeds");
    let mut stored = [0; 4];
    node.file.read_exact_at(&mut stored, 0).expect("a read");
    assert_eq!(&stored, b"..\0.");
}

/// Stores into holes of a new file, of which some may fit. Returns the error of `msync`.
fn store_into_holes(path: &std::path::Path) -> Option<i32> {
    const BYTES: usize = 4 << 20;
    let file = sys::open(path, true, 0).expect("it opens");
    file.set_len(BYTES as u64).expect("a hole");
    let mut map = Mapping::new(&file, BYTES, true).expect("mmap succeeds");

    // The kernel can write the first pages back before the last store, which then fails.
    let _ = map.store(0, &vec![7; BYTES]);
    let error = map.sync().expect_err("the stores do not fit");
    soon("the mapping raises SIGBUS", || map.load(0, 1).is_err());
    error.raw_os_error()
}

/// The cause and the file of each loss, as the second node reports them.
fn lost_stores(cluster: &RealCluster) -> Vec<String> {
    let report = pulsar(cluster, 2, &["losses", "--json"]);
    let report: serde_json::Value = serde_json::from_str(&report).expect("JSON");
    let describe = |loss: &serde_json::Value| {
        let cause = loss["cause"].as_str().expect("a cause");
        let path = loss["files"][0]["path"].as_str().unwrap_or_default();
        format!("{cause} {path}")
    };
    Vec::from_iter(
        report["items"]
            .as_array()
            .expect("items")
            .iter()
            .map(describe),
    )
}

/// semantics.md: "The report ends by itself when you remove or replace the file."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn stores_without_space_are_a_reported_loss() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        disk_size: "128M",
        ..Options::default()
    });
    let [here, there] = [1, 2].map(|node| cluster.mount(node));
    let limited = here.join("limited");
    fs::create_dir(&limited).expect("a directory");
    for name in ["limited/a", "limited/b", "limited/new", "c"] {
        write_synced(&here.join(name), b"");
    }

    assert_eq!(fill(&here.join("filler")), Some(libc::ENOSPC));
    for name in ["limited/a", "limited/b", "c"] {
        assert_eq!(store_into_holes(&here.join(name)), Some(libc::ENOSPC));
    }
    let all = ["no_space /limited/a", "no_space /limited/b", "no_space /c"];
    soon("the losses have their files", || {
        lost_stores(&cluster) == all
    });

    // This program cannot read these files, but it can free space, and nothing would restart it.
    let refused = File::open(here.join("c")).expect_err("the file has lost data");
    assert_eq!(refused.raw_os_error(), Some(libc::EIO));
    fs::remove_file(here.join("filler")).expect("a removal");
    write_synced(&here.join("other"), b"new");
    fs::write(here.join("c"), b"new").expect("the file is replaced");
    assert_eq!(fs::read(here.join("c")).expect("a read"), b"new");
    assert_eq!(lost_stores(&cluster), all[..2]);

    pulsar(&cluster, 1, &["restart"]);
    File::open(limited.join("a")).expect_err("the next daemon knows the loss");
    fs::rename(there.join("limited/new"), there.join("limited/b")).expect("the file is replaced");
    soon("one report is left", || lost_stores(&cluster) == all[..1]);
    let problems = || cluster.status(2).expect("a status")["problems"].to_string();
    let left = problems();
    assert!(left.contains("had no space left"), "{left}");
    assert!(!left.contains("programs_barred"), "{left}");

    fs::remove_file(limited.join("a")).expect("a removal");
    soon("the problem ends", || !problems().contains("data_lost"));
}

/// Even a reader stores into SQLite's mapped index, and a snapshot needs copies of those blocks.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn sqlite_outlives_a_full_file_system() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        disk_size: "128M",
        ..Options::default()
    });
    let dir = cluster.mount(1);
    let mut sqlite = Command::new("sqlite3")
        .args(["-bail", "db"])
        .current_dir(&dir)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("SQLite starts");
    let mut input = sqlite.stdin.take().expect("a pipe");
    let mut rows = BufReader::new(sqlite.stdout.take().expect("a pipe")).lines();
    let mut ask = |statements: &str| {
        writeln!(input, "{statements}").expect("SQLite still runs");
        rows.next().expect("SQLite answers").expect("a row")
    };

    assert_eq!(ask("pragma journal_mode=wal;"), "wal");
    ask("create table t(n); insert into t values(1); select 'done';");
    sh(&dir, "sync db-shm");
    pulsar(&cluster, 1, &["snapshot", "create", "dev", "monday"]);
    assert_eq!(fill(&dir.join("filler")), Some(libc::ENOSPC));

    assert_eq!(ask("select count(*) from t;"), "1");
    sh(&dir, "sync db-shm");
    assert_eq!(ask("select count(*) from t;"), "1");
    fs::remove_file(dir.join("filler")).expect("a removal");
    assert_eq!(ask("insert into t values(2); select sum(n) from t;"), "3");
    assert!(lost_stores(&cluster).is_empty());

    drop(input);
    assert!(sqlite.wait().expect("SQLite ends").success());
}

/// Two nodes, and the first one's path of a directory with these files. No space is left for them.
fn full_cluster(names: &[impl AsRef<str>]) -> (RealCluster, PathBuf) {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        disk_size: "128M",
        ..Options::default()
    });
    let limited = cluster.mount(1).join("limited");
    fs::create_dir(&limited).expect("a directory");
    for name in names {
        File::create(limited.join(name.as_ref())).expect("a file");
    }

    assert_eq!(fill(&cluster.mount(1).join("filler")), Some(libc::ENOSPC));
    (cluster, limited)
}

/// semantics.md: "Stores that a program has already made may exceed a quota."
///
/// The job reads the holes first, so that no request comes between its stores.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn stores_beyond_a_quota_stop_their_program() {
    const JOB: &str = "
import mmap, os, sys
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT); os.ftruncate(file, 64 << 20)
pages = mmap.mmap(file, 0); assert pages[:4 << 20] == bytes(4 << 20)
pages[:4 << 20] = b'x' * (4 << 20); pages.flush()
assert os.pread(file, 5, 32 << 20) == bytes(5) == open(sys.argv[1], 'rb').read()[-5:]
pages[0] = ord('y'); pages.flush(); os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
pages[48 << 20] = 1";
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let limited = cluster.mount(1).join("limited");
    fs::create_dir(&limited).expect("a directory");
    let dir = limited.display().to_string();
    pulsar(&cluster, 1, &["quota", "set", &dir, "--size", "2M"]);
    account(&cluster, 1, &limited);

    let mut job = Command::new("python3");
    let ended = job.args(["-c", JOB]).arg(limited.join("result")).status();
    assert_eq!(ended.expect("it runs").signal(), Some(libc::SIGBUS));

    let result = fs::read(cluster.mount(2).join("limited/result")).expect("a read");
    assert!(result[0] == b'y' && result[1..4 << 20].iter().all(|byte| *byte == b'x'));
    assert!(lost_stores(&cluster).is_empty());
}

/// The first node's path of a new directory, which gets a quota of 4 MiB after a command has run in
/// it.
fn limited_directory(cluster: &RealCluster, command: &str) -> PathBuf {
    let limited = cluster.mount(1).join("limited");
    fs::create_dir(&limited).expect("a directory");
    sh(&limited, command);
    let dir = limited.display().to_string();
    pulsar(cluster, 1, &["quota", "set", &dir, "--size", "4M"]);
    account(cluster, 1, &limited);
    limited
}

/// semantics.md: "A program that fills a file gets a few MiB beyond it."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn mapped_writers_stop_near_their_quota() {
    const JOB: &str = "
import mmap, os, sys
file = os.open(sys.argv[1], os.O_RDWR); os.ftruncate(file, 256 << 20); pages = mmap.mmap(file, 0)
for at in range(0, len(pages), 4096): pages[at] = 1";
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let result = limited_directory(&cluster, ": >result").join("result");

    let ended = Command::new("python3")
        .args(["-c", JOB])
        .arg(&result)
        .status();
    assert_eq!(ended.expect("it runs").signal(), Some(libc::SIGBUS));
    let found = fs::read(cluster.mount(2).join("limited/result")).expect("a read");
    let stored = found.chunks(PAGE).filter(|page| page[0] == 1).count() * PAGE;
    println!("the job has stored {} KiB", stored >> 10);
    assert!((3 << 20..=10 << 20).contains(&stored), "{stored} bytes");

    let events = wait_events(&cluster, "sigbus");
    assert!(
        events.len() == 1 && events[0].contains("dev:/limited/result"),
        "{events:?}"
    );
    assert!(events[0].contains("(python3)"), "{events:?}");
    assert!(lost_stores(&cluster).is_empty());
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn stores_beyond_the_overdraft_are_reported() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        disk_size: "2G",
        ..Options::default()
    });
    let limited = limited_directory(&cluster, "fallocate -l 1040M large; : >result");

    assert_eq!(
        store_into_holes(&limited.join("result")),
        Some(libc::EDQUOT)
    );
    soon("the loss has its cause", || {
        lost_stores(&cluster) == ["over_quota /limited/result"]
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_refused_file_keeps_its_report() {
    let names = ["emptied", "removed"];
    let (cluster, limited) = full_cluster(&names);
    let [emptied, removed] = names.map(|name| limited.join(name));
    assert_eq!(store_into_holes(&emptied), Some(libc::ENOSPC));
    let there = cluster.mount(2).join("limited");
    write_synced(&there.join("emptied"), b"");

    // When a later report has ended, the node has also looked at the first file.
    assert_eq!(store_into_holes(&removed), Some(libc::ENOSPC));
    fs::remove_file(&removed).expect("a removal");
    soon("the later report ends", || {
        let losses = lost_stores(&cluster);
        losses.iter().all(|loss| loss.ends_with("emptied"))
    });

    File::open(&emptied).expect_err("the mount has not seen the truncation");
    assert_eq!(lost_stores(&cluster), ["no_space /limited/emptied"]);
}

/// A download moves to its final place, and a sound file takes its old name.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_report_follows_a_renamed_file() {
    let (cluster, limited) = full_cluster(&["part", "sound"]);
    assert_eq!(store_into_holes(&limited.join("part")), Some(libc::ENOSPC));
    soon("the loss has its file", || {
        lost_stores(&cluster) == ["no_space /limited/part"]
    });

    let there = cluster.mount(2).join("limited");
    fs::rename(there.join("part"), there.join("done")).expect("a rename");
    fs::rename(there.join("sound"), there.join("part")).expect("a rename");
    soon("the loss has the new path", || {
        lost_stores(&cluster) == ["no_space /limited/done"]
    });
}

#[test]
#[ignore = "long: a further case"]
fn losses_count_the_files_beyond_their_list() {
    const LISTED: usize = 256;
    const BYTES: usize = 16 * PAGE;
    // The file system may find a few more blocks, which the first files get.
    let names = Vec::from_iter((0..2 * LISTED).map(|number| number.to_string()));
    let (cluster, limited) = full_cluster(&names);

    let is_refused = |name: &&String| {
        let file = sys::open(&limited.join(name), true, 0).expect("it opens");
        file.set_len(BYTES as u64).expect("a hole");
        let mut map = Mapping::new(&file, BYTES, true).expect("mmap succeeds");
        // The kernel can write the first pages back before the last store, which then fails.
        let _ = map.store(0, &[7; BYTES]);
        map.sync().is_err()
    };
    let refused = names.iter().filter(is_refused).take(LISTED + 3);
    assert_eq!(refused.count(), LISTED + 3);
    let count = "3 file(s) are not listed";
    assert!(pulsar(&cluster, 2, &["losses"]).contains(count));

    fs::remove_dir_all(&limited).expect("a removal");
    soon("the listed losses end", || lost_stores(&cluster).len() == 1);
    assert!(pulsar(&cluster, 2, &["losses"]).contains(count));
    pulsar(&cluster, 2, &["losses", "ack"]);
    assert!(lost_stores(&cluster).is_empty());
}
