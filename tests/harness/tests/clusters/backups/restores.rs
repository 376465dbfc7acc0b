//! `pulsar snapshot restore` on the bad day. The tests need root and /dev/fuse. `ci` runs them.

use crate::common::{pulsar, refused};
use harness::cluster::{Options, RealCluster, sh};

const SUMS: &str =
    "find . -type f -exec cksum {} + | sort; find . -printf '%p %u %m %T@\\n' | sort";
const RESTORE: [&str; 3] = ["snapshot", "restore", "small@s"];

/// A cluster of one node, and a mounted file system of 64 MiB.
fn small() -> (RealCluster, std::path::PathBuf) {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        copies: 1,
        ..Options::default()
    });
    let dir = cluster.mount(1).with_file_name("small");
    std::fs::create_dir(&dir).expect("a mount point");
    pulsar(
        &cluster,
        1,
        &["mkfs", "small", "--copies", "1", "--size", "64M"],
    );
    pulsar(&cluster, 1, &["mount", "small", &dir.display().to_string()]);
    (cluster, dir)
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn removed_files_return_at_ninety_percent() {
    let (cluster, dir) = small();
    sh(
        &dir,
        "mkdir -p home/a home/b; head -c 50M /dev/urandom >home/a/large; head -c 7M /dev/urandom \
         | split -b 32K - home/b/",
    );
    sh(
        &dir,
        "chown -R 1001 home; sync -f .; test $(df --output=pcent . | tr -dc 0-9) -ge 90",
    );

    let before = sh(&dir, SUMS);
    pulsar(&cluster, 1, &["snapshot", "create", "small@s"]);

    // The shell keeps the removed directory, in which Linux allows no names any more.
    let held = std::fs::File::options()
        .read(true)
        .open(dir.join("home/a"))
        .expect("a directory");
    sh(&dir, "rm -r home");
    pulsar(&cluster, 1, &RESTORE);
    assert_eq!(sh(&dir, SUMS), before);

    sh(&dir, "touch home/a/new home/b/new");
    drop(held);
    pulsar(&cluster, 1, &["fsck", "small"]);
    sh(&dir.with_file_name(""), "umount small");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn overwritten_files_return_at_forty_percent() {
    let (cluster, dir) = small();
    sh(&dir, "head -c 26M /dev/urandom | split -b 2M; mkdir out in");
    let before = sh(&dir, SUMS);
    pulsar(&cluster, 1, &["snapshot", "create", "small@s"]);
    sh(
        &dir,
        "for file in x*; do dd if=/dev/urandom of=$file bs=1M count=2 conv=notrunc status=none; \
         done",
    );

    let spoiled = sh(&dir, SUMS);
    pulsar(&cluster, 1, &RESTORE);
    assert_eq!(
        [&dir, &dir.join(".snapshots/s")].map(|dir| sh(dir, SUMS)),
        [before.clone(), before]
    );
    assert_eq!(
        sh(&dir, &format!("cd .snapshots/before-restore-*; {SUMS}")),
        spoiled
    );

    // The way back would copy all files for both snapshots.
    let saved = sh(&dir, "ls .snapshots | grep before-restore");
    refused(
        &cluster,
        1,
        &["snapshot", "restore", "small", saved.trim()],
        "the restore needs about",
    );
    assert_eq!(sh(&dir, "ls .snapshots | grep before-restore"), saved);
    pulsar(&cluster, 1, &["fsck", "small"]);
    sh(&dir.with_file_name(""), "umount small");
}

/// The file `backup` has the time of the last full backup.
const BACKUPS: &str = r#"
pulsar mkfs small --copies 1 --size 64M; mkdir small; pulsar mount small small; trap 'umount -l small' EXIT
restore() { sleep 0.1; touch backup; sleep 0.1; pulsar snapshot restore small@$1 /$1 --yes ${2:-} 2>said; }
found() { find small/$1 -type f -cnewer backup | wc -l; }
mkdir small/few small/many; (cd small/few; seq 15 | xargs touch; echo old >same; touch -d 2020-01-01 same)
(cd small/many; seq 2000 | xargs touch)
pulsar snapshot create small@few; pulsar snapshot create small@many

: One file has other contents under its old size and time.
rm small/few/[0-9]*; echo new 1<>small/few/same; touch -d 2020-01-01 small/few/same
restore few; test "$(found few)" = 16; test ! -s said

rm -r small/many; sync -f small; free=$(df -k --output=avail small | tail -n1)
head -c $((free - 6000))K /dev/zero >small/large; sync -f small
if restore many; then exit 1; fi; grep 'would miss.*--allow-old-times' said; test ! -e small/many
restore many --allow-old-times; grep 'a full backup is due.* 2000 ' said; test "$(ls small/many | wc -l)" = 2000
"#;

#[test]
#[ignore = "long: a further case"]
fn backups_by_date_find_restored_files() {
    super::sites::run(1, BACKUPS);
}
