//! Programs on several nodes share one file system.

use crate::common::{LONG, together, write_synced};
use crate::failures::kills::Load;
use harness::LATE;
use harness::cluster::{Options, RealCluster, clock, sh, within};
use harness::sys::Mapping;
use oracle::op::{errno, hash, pattern};
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

/// Some directories of `/usr/include`. All of it has any size, depending on the machine.
struct Headers {
    names: &'static str,
    files_min: usize,
}

const FEW_HEADERS: Headers = Headers {
    names: "linux/netfilter* asm-generic",
    files_min: 150,
};
const MANY_HEADERS: Headers = Headers {
    names: "linux asm-generic *-linux-gnu*",
    files_min: 1000,
};

/// Creates a tree of files of all sizes and kinds outside the cluster. It has C headers of this
/// machine, and some files that are empty or longer than any of those.
fn make_tree(root: &Path, headers: &Headers) {
    let names = headers.names;
    let copy = format!("mkdir include; to=$PWD/include; cd /usr/include; cp -r {names} \"$to\"");
    sh(root, &copy);
    for file in 0..24u32 {
        let len = [0, 1, 4096, 5000, 300_000, 2_000_000][(file % 6) as usize];
        let dir = root.join(format!("include/d{}/sub", file % 3));
        fs::create_dir_all(&dir).expect("a directory");
        fs::write(dir.join(format!("f{file}")), pattern(file, 0, len)).expect("a file");
        std::os::unix::fs::symlink("../sub", dir.join(format!("link{file}"))).expect("a link");
    }

    let files: usize = sh(root, "find . -type f | wc -l")
        .trim()
        .parse()
        .expect("a number");
    assert!(
        files > headers.files_min,
        "/usr/include has only {files} files: is libc6-dev there?"
    );
}

/// Creates a crate with a dependency. It uses the versions that this workspace is built with, so
/// they are already on this machine.
fn make_crate(dir: &Path) {
    let manifest = "[package]\nname = 'app'\nversion = '0.1.0'\nedition = \
                    '2024'\n[workspace]\n[dependencies]\nserde_json = '1'\n";
    let program = "fn main() { let v: serde_json::Value = serde_json::from_str(\"[1, \
                   2]\").unwrap(); println!(\"{}\", v[1]); }";
    fs::create_dir_all(dir.join("src")).expect("a directory");
    fs::write(dir.join("Cargo.toml"), manifest).expect("a file");
    fs::write(dir.join("src/main.rs"), program).expect("a file");
    fs::copy(
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../Cargo.lock"),
        dir.join("Cargo.lock"),
    )
    .expect("a file");
}

#[test]
#[ignore = "quick: needs root and /dev/fuse"]
fn all_nodes_see_the_same_trees() {
    share_trees(&FEW_HEADERS);
}

#[test]
#[ignore = "long: repeats the work with more files"]
fn all_nodes_see_the_same_large_trees() {
    share_trees(&MANY_HEADERS);
}

fn share_trees(headers: &Headers) {
    let cluster = RealCluster::up(&Options::default());
    let scratch = tempfile::tempdir().expect("a directory");
    make_tree(scratch.path(), headers);
    let source = scratch.path().display();
    let n1 = cluster.mount(1);
    let n2 = cluster.mount(2);
    let n3 = cluster.mount(3);

    // The other nodes see a copied tree at once.
    sh(&n1, &format!("cp -r {source}/include inc"));
    let differ = format!("diff -r --no-dereference {source}/include inc");
    together(vec![(n2.clone(), differ.clone()), (n3.clone(), differ)]);

    // Clone a repository on one node, check it on another, and commit to it on the third.
    sh(
        scratch.path(),
        "mkdir origin; cd origin; git init -q -b main; mv ../include .; git add -A; git commit -q \
         -m one",
    );
    sh(
        &n1,
        &format!("git clone -q --no-hardlinks {source}/origin clone"),
    );
    sh(
        &n2,
        "cd clone; git fsck --full --strict; test -z \"$(git status --porcelain)\"",
    );
    sh(
        &n3,
        "cd clone; echo more >>include/d1/sub/f1; git rm -q include/d2/sub/f2; git commit -q -a \
         -m two",
    );
    assert_eq!(
        sh(&n1, "cd clone; git log --format=%s; git status --porcelain").trim(),
        "two\none"
    );

    cluster.fsck(1);
    cluster.stop(&[1, 2, 3]);
    cluster.fsck_stopped();
}

#[test]
#[ignore = "long: alone, because its build must end within the time of a command"]
fn one_node_builds_while_another_searches() {
    let cluster = RealCluster::up(&Options::default());
    make_crate(&cluster.mount(1).join("app"));
    let searching = cluster.mount(3);
    let searcher = Load::start(move |_| {
        // `find` and `grep` report an error if a file disappears between listing and opening. Any
        // other error is ours.
        sh(
            &searching,
            "{ find app -type f >/dev/null || true; grep -r serde app >/dev/null || true; } 2>../search.err
             ! grep -v 'No such file' ../search.err",
        );
    });

    sh(&cluster.mount(2), "cd app; cargo build --offline --quiet");
    let (searches, _) = searcher.finish("searching");
    assert!(searches > 1, "the search did not overlap the build");
    assert_eq!(sh(&cluster.mount(1), "app/target/debug/app").trim(), "2");

    sh(
        &cluster.mount(3),
        "cd app; test -z \"$(cargo build --offline 2>&1 | grep Compiling)\"",
    );
    cluster.fsck(1);
}

#[test]
#[ignore = "quick: needs root and /dev/fuse"]
fn sqlite_works_on_each_node_in_turn() {
    sqlite_in_turns("delete");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn wal_mode_works_on_nodes_in_turn() {
    sqlite_in_turns("wal");
}

fn sqlite_in_turns(journal_mode: &str) {
    let cluster = RealCluster::up(&Options::default());
    let turns = 12;
    sh(
        &cluster.mount(1),
        &format!(
            "sqlite3 base.db 'pragma journal_mode = {journal_mode}' 'create table t(n integer \
             primary key, what text)' 'create index i on t(what)'"
        ),
    );

    for turn in 0..turns {
        let dir = cluster.mount(1 + turn % 3);
        let insert = format!(
            "with recursive c(n) as (select 1 union all select n+1 from c where n<500) insert \
             into t(what) select '{turn}-'||n from c"
        );
        sh(&dir, &format!("sqlite3 base.db \"{insert}\""));
        let next = cluster.mount(1 + (turn + 1) % 3);
        let read = sh(
            &next,
            "sqlite3 base.db 'pragma integrity_check' 'select count(*) from t'",
        );
        assert_eq!(read.trim(), format!("ok\n{}", (turn + 1) * 500));
    }
}

#[test]
#[ignore = "long: repeats the appends with small records"]
fn appends_from_two_nodes_all_arrive() {
    const SECONDS: u64 = 10;
    let cluster = RealCluster::up(&Options::default());
    File::create(cluster.mount(1).join("log")).expect("the file can be created");
    let writers: Vec<_> = [1, 3]
        .into_iter()
        .map(|node| {
            let path = cluster.mount(node).join("log");
            std::thread::spawn(move || {
                let mut file = OpenOptions::new()
                    .append(true)
                    .open(path)
                    .expect("the file can be opened");
                let mut n = 0u64;
                let end = clock() + Duration::from_secs(SECONDS);
                while clock() < end {
                    let record = format!("<{node}:{n}:{}>\n", "x".repeat((n % 300) as usize));
                    file.write_all(record.as_bytes())
                        .expect("a record can be appended");
                    n += 1;
                }

                n
            })
        })
        .collect();

    let counts: Vec<u64> = writers
        .into_iter()
        .map(|w| w.join().expect("the appending thread succeeds"))
        .collect();
    let text = sh(&cluster.mount(2), "cat log");
    let mut next = BTreeMap::from([(1u64, 0u64), (3, 0)]);
    for line in text.lines() {
        let fields: Vec<&str> = line
            .strip_prefix('<')
            .and_then(|l| l.strip_suffix('>'))
            .expect("a whole record")
            .split(':')
            .collect();
        let node: u64 = fields[0].parse().expect("a number");
        let n: u64 = fields[1].parse().expect("a number");
        assert_eq!(fields[2].len() as u64, n % 300, "torn: {line}");
        let expected = next.get_mut(&node).expect("a writer");
        assert_eq!(n, *expected, "record lost, duplicated or out of order");
        *expected += 1;
    }

    assert_eq!(next.into_values().collect::<Vec<_>>(), counts);
    eprintln!("{counts:?} records");
    assert!(
        counts.iter().all(|c| *c > 50),
        "appending starves: {counts:?}"
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_full_file_system_recovers() {
    let cluster = RealCluster::up(&Options {
        disk_size: "256M",
        ..Options::default()
    });
    sh(&cluster.mount(3), "mkdir keep; echo safe >keep/file");

    let old = pattern(9, 0, 4 << 20);
    write_synced(&cluster.mount(3).join("keep/old"), &old);
    let dir = cluster.mount(1);
    let written = within(
        Duration::from_secs(240),
        "filling the file system",
        move || {
            let mut written = 0u64;
            let chunk = pattern(1, 0, 1 << 20);
            for i in 0.. {
                let result = (|| {
                    let mut file = File::create(dir.join(format!("fill{i}")))?;
                    for _ in 0..8 {
                        file.write_all(&chunk)?;
                        written += chunk.len() as u64;
                    }
                    file.sync_all()
                })();
                if let Err(error) = result {
                    assert_eq!(error.raw_os_error(), Some(errno::ENOSPC), "{error}");
                    break;
                }
            }

            written
        },
    );

    assert!(written > 100 << 20, "full after {written} bytes");
    assert_eq!(sh(&cluster.mount(2), "cat keep/file").trim(), "safe");

    // While the file system is full, any node can overwrite existing data, and any other node can
    // read it.
    let new = pattern(10, 0, 4 << 20);
    let path = cluster.mount(2).join("keep/old");
    let overwritten = new.clone();
    within(LONG, "overwriting while full", move || {
        let mut file = OpenOptions::new()
            .write(true)
            .open(path)
            .expect("open succeeds");
        file.write_all(&overwritten)
            .expect("an overwrite needs no new space");
        file.sync_all().expect("the sync succeeds");
    });

    assert_eq!(
        hash(&fs::read(cluster.mount(3).join("keep/old")).expect("the read succeeds")),
        hash(&new)
    );

    // Removing files needs no space.
    sh(
        &cluster.mount(3),
        "rm keep/file; test ! -e keep/file; mv keep/old keep/moved",
    );
    sh(&cluster.mount(2), "test ! -e keep/file; rm fill*");

    // The space of removed files is available again within seconds.
    let dir = cluster.mount(3);
    within(LONG, "writing again", move || {
        let end = clock() + Duration::from_secs(60);
        let chunk = pattern(2, 0, 64 << 20);
        loop {
            let result = File::create(dir.join("again"))
                .and_then(|mut f| f.write_all(&chunk).and_then(|()| f.sync_all()));
            match result {
                Ok(()) => break,
                Err(error) if error.raw_os_error() == Some(errno::ENOSPC) && clock() < end => {
                    std::thread::sleep(Duration::from_millis(300));
                }
                Err(error) => panic!("{LATE}the space did not come back: {error}"),
            }
        }

        assert_eq!(
            hash(&fs::read(dir.join("again")).expect("the file is there")),
            hash(&chunk)
        );
    });

    assert_eq!(
        hash(&fs::read(cluster.mount(1).join("keep/moved")).expect("the read succeeds")),
        hash(&new)
    );
    cluster.fsck(1);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn synced_mappings_are_coherent() {
    const PAGE: usize = 4096;
    const PAGES: usize = 24;
    let cluster = RealCluster::up(&Options::default());
    write_synced(&cluster.mount(1).join("shared"), &vec![0; PAGES * PAGE]);

    let files: Vec<File> = cluster
        .mounts()
        .iter()
        .map(|m| harness::sys::open(&m.join("shared"), true, 0).expect("open succeeds"))
        .collect();
    let mut maps: Vec<Mapping> = files
        .iter()
        .map(|f| Mapping::new(f, PAGES * PAGE, true).expect("mmap succeeds"))
        .collect();

    // Each node in turn stores into its own pages. After `msync`, the other nodes must see the data
    // in a read, in a new mapping, and in their old mapping after they have queried the file's
    // attributes.
    for round in 0..40u32 {
        let writer = round as usize % 3;
        let page = (round as usize * 7) % PAGES / 3 * 3 + writer;
        let bytes = pattern(round + 1, 0, 300);
        maps[writer]
            .store(page * PAGE + 50, &bytes)
            .expect("a store");
        maps[writer].sync().expect("msync");

        for (node, file) in files.iter().enumerate() {
            let mut read = vec![0; 300];
            file.read_exact_at(&mut read, (page * PAGE + 50) as u64)
                .expect("a read");
            assert_eq!(
                hash(&read),
                hash(&bytes),
                "round {round}: n{} does not read the bytes that n{} synced",
                node + 1,
                writer + 1
            );

            let new = Mapping::new(file, PAGES * PAGE, false)
                .and_then(|m| m.load(page * PAGE + 50, 300))
                .expect("a load");
            assert_eq!(
                hash(&new),
                hash(&bytes),
                "round {round}: a new mapping on n{} shows old bytes",
                node + 1
            );

            file.metadata().expect("attributes");
            let old = maps[node].load(page * PAGE + 50, 300).expect("a load");
            assert_eq!(
                hash(&old),
                hash(&bytes),
                "round {round}: the old mapping on n{} shows old bytes",
                node + 1
            );
        }
    }

    // A mapping also shows a `write()` of another node.
    files[2].write_all_at(b"written on n3", 5).expect("a write");
    files[0].metadata().expect("attributes");
    assert_eq!(maps[0].load(5, 13).expect("a load"), b"written on n3");

    // All nodes store into their own pages at the same time, and sync at the end. Nothing may be
    // lost, whatever the order of write-back.
    let writers: Vec<_> = maps
        .into_iter()
        .enumerate()
        .map(|(node, mut map)| {
            std::thread::spawn(move || {
                for round in 0..200u32 {
                    let page = round as usize % (PAGES / 3) * 3 + node;
                    map.store(page * PAGE, &pattern(1000 + round, 0, PAGE))
                        .expect("a store");
                    if round % 17 == 0 {
                        map.sync().expect("msync");
                    }
                }
                map.sync().expect("msync");
            })
        })
        .collect();
    for writer in writers {
        within(LONG, "storing into mappings", move || writer.join())
            .expect("the storing thread succeeds");
    }

    let right: Vec<u8> = (0..PAGES)
        .flat_map(|page| pattern(1000 + 192 + (page / 3) as u32, 0, PAGE))
        .collect();
    for (node, mount) in cluster.mounts().iter().enumerate() {
        let read = fs::read(mount.join("shared")).expect("the read succeeds");
        for page in 0..PAGES {
            let range = page * PAGE..(page + 1) * PAGE;
            assert_eq!(
                hash(&read[range.clone()]),
                hash(&right[range]),
                "page {page} as n{} reads it",
                node + 1
            );
        }
    }
}
