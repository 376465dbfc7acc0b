//! Replications and restores meet bad sectors, repairs and accepted losses.

use crate::common::{SOON, pulsar, refused, soon};
use crate::disks::damage::find_blocks;
use crate::disks::damaged_moves::Pair;
use crate::recovery::collector::dumped;
use harness::cluster::{Options, RealCluster, sh};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const ALL: [usize; 3] = [1, 2, 3];
const BLOCK_BYTES: usize = 4096;
const RUN: [&str; 3] = ["replicate", "run", "dev"];

/// A mount that ends with the test.
struct Mounted(PathBuf);

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = std::process::Command::new("umount")
            .arg("-l")
            .arg(&self.0)
            .status();
    }
}

/// Lets n3 copy `dev` into a directory, and waits for the first run.
fn replicate_to(cluster: &RealCluster, dir: &Path) -> String {
    let target = dir.display().to_string();
    pulsar(
        cluster,
        3,
        &["replicate", "add", "dev", &target, "--every", "1h"],
    );
    pulsar(cluster, 3, &["replicate", "run", "dev", &target]);
    target
}

/// A directory that has space for the file of a [`Pair`] once, but not twice.
fn small_target(cluster: &RealCluster) -> Mounted {
    let small = Mounted(cluster.dir().join("small"));
    sh(
        cluster.dir(),
        "mkdir small; mount -t tmpfs -o size=7M none small",
    );
    small
}

/// Damages each block of a stopped cluster that has only the text "the last line".
fn lose_last_line(pair: &Pair) {
    let mut block = b"the last line".to_vec();
    block.resize(BLOCK_BYTES, 0);
    for node in [1, 2] {
        for place in &find_blocks(&pair.cluster.disk(node), &[&block])[&0] {
            pair.zero(node, place / BLOCK_BYTES as u64);
        }
    }
}

/// The replica has a bad sector at the end of a log, and has lost an inode.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_damaged_replica_becomes_whole_again() {
    let pair = Pair::new();
    let cluster = &pair.cluster;
    let source = cluster.mount(3);
    let copy = Mounted(cluster.dir().join("copy"));
    let mount = ["mount", "copy", copy.0.to_str().unwrap()];
    fs::create_dir(&copy.0).unwrap();
    pulsar(
        cluster,
        3,
        &["mkfs", "copy", "--copies", "2", "--size", "64M"],
    );
    pulsar(cluster, 3, &mount);

    sh(
        &source,
        "echo letter >letter; printf 'the last line' >>file",
    );
    replicate_to(cluster, &copy.0);
    let inode = fs::metadata(copy.0.join("letter")).unwrap().ino();
    sh(&source, "echo , and one more >>file; sync file");
    sh(cluster.dir(), "umount copy");

    pair.restart();
    cluster.stop(&ALL);
    lose_last_line(&pair);
    for node in [1, 2] {
        let block = ["--block", &inode.to_string()];
        pair.zero(node, dumped(cluster, node, &block, " at ").unwrap());
    }
    cluster.start(&ALL);
    cluster.wait_in_sync();
    pulsar(cluster, 3, &mount);

    sh(&source, "echo tuesday >orders");
    pulsar(cluster, 3, &RUN);
    sh(
        &source,
        "cmp file ../copy/file && cmp orders ../copy/orders",
    );

    cluster.pulsar(3, &["fsck", "copy", "--repair"]).unwrap();
    pulsar(cluster, 3, &RUN);
    sh(&source, "cmp letter ../copy/letter");
    pulsar(cluster, 3, &["replicate", "verify", "dev"]);
}

/// The target has no space to stage a second copy of the damaged file.
#[test]
#[ignore = "long: a further case"]
fn an_unreadable_file_fills_no_target() {
    let pair = Pair::new();
    let cluster = &pair.cluster;
    let source = cluster.mount(3);
    let small = small_target(cluster);
    replicate_to(cluster, &small.0);

    sh(&source, "printf 'the last line' >>file; sync file");
    pair.restart();
    cluster.stop(&ALL);
    lose_last_line(&pair);
    cluster.start(&ALL);
    cluster.wait_in_sync();

    pulsar(cluster, 3, &["snapshot", "create", "dev@damaged"]);
    let by_hand = format!(
        "if '{}' --config '{}' send dev@damaged >stream 2>said; then exit 1; fi
         grep 'lacks some files that dev cannot read' said",
        cluster.program().display(),
        cluster.config(3).display()
    );
    sh(cluster.dir(), &by_hand);

    for day in ["monday", "tuesday"] {
        sh(&source, &format!("echo {day} >orders"));
        refused(cluster, 3, &RUN, "the source cannot read it");
        sh(&source, "cmp orders ../small/orders");
        assert!(fs::read(small.0.join("file")).unwrap() == pair.contents);
    }
}

/// A stream in place is dropped, and then a repair at the source empties a file. Later the copy
/// loses its state.
#[test]
#[ignore = "long: a further case"]
fn a_torn_copy_keeps_a_repaired_file() {
    let pair = Pair::new();
    let cluster = &pair.cluster;
    let source = cluster.mount(3);
    sh(&source, "seq 5000 | tee ../good >letter");
    let target = replicate_to(cluster, &cluster.dir().join("copy"));
    let inode = fs::metadata(source.join("letter")).unwrap().ino();

    sh(&source, "seq 500000 >half");
    pulsar(cluster, 3, &["snapshot", "create", "dev@next"]);
    let program = cluster.program().display();
    let config = cluster.config(3);
    let config = config.display();
    let tear = format!(
        "'{program}' --config '{config}' send dev@next \
             --from $(ls n3/.snapshots | grep ^replica) >stream
         head -c 1500000 stream | '{program}' receive copy --in-place || test -e copy/half"
    );
    sh(cluster.dir(), &tear);
    pulsar(cluster, 3, &["receive", &target, "--drop"]);

    pair.restart();
    cluster.stop(&ALL);
    for node in [1, 2] {
        let block = ["--block", &inode.to_string()];
        pair.zero(node, dumped(cluster, node, &block, " at ").unwrap());
    }
    cluster.start(&ALL);
    cluster.wait_in_sync();
    cluster.pulsar(3, &["fsck", "dev", "--repair"]).unwrap();
    pulsar(cluster, 3, &RUN);
    let compare = "cmp good copy/.pulsar-receive/aside/*/letter && cmp n3/half copy/half";
    sh(cluster.dir(), compare);

    fs::write(format!("{target}/.pulsar-receive/state.json"), [0; 512]).unwrap();
    sh(&source, "echo tuesday >orders");
    pulsar(cluster, 3, &RUN);
    sh(&source, "cmp orders ../copy/orders");
    pulsar(cluster, 3, &["replicate", "verify", "dev"]);
}

#[test]
#[ignore = "long: a further case"]
fn a_restore_names_a_lost_block() {
    let pair = Pair::new();
    let cluster = &pair.cluster;
    pulsar(cluster, 3, &["snapshot", "create", "dev@monday"]);
    pair.restart();
    cluster.stop(&ALL);
    for node in [1, 2] {
        pair.zero(node, pair.data_sector(node, 200));
    }
    cluster.start(&ALL);
    cluster.wait_in_sync();

    assert!(fs::read(cluster.mount(3).join("file")).is_err());
    sh(&cluster.mount(3), "touch newer");
    let restore = ["snapshot", "restore", "dev@monday", "--yes"];
    refused(cluster, 3, &restore, "cannot restore /file");
    assert!(!cluster.mount(3).join("newer").exists());
}

/// The changed file keeps its time, like one whose inode outlasts the loss. One target has space
/// for its old version, and one has not.
#[test]
#[ignore = "long: a further case"]
fn an_accepted_loss_overwrites_no_copy_unasked() {
    let pair = Pair::new();
    let cluster = &pair.cluster;
    let small = small_target(cluster);
    let targets = [cluster.dir().join("large"), small.0.clone()];
    let [large, small] = targets.map(|dir| replicate_to(cluster, &dir));

    cluster.stop(&[2]);
    let change = "touch -r n3/file time; head -c $(stat -c %s n3/file) /dev/urandom >good
                  cat good 1<>n3/file; touch -r time n3/file";
    sh(cluster.dir(), change);
    sh(cluster.dir(), "mount -o remount,size=32M small");
    pulsar(cluster, 3, &RUN);
    sh(cluster.dir(), "mount -o remount,size=7M small");
    cluster.kill(&[1]);
    pulsar(cluster, 2, &["start"]);
    cluster.wait_status(3, "the way out", SOON, |status| {
        status["nodes"][1]["up"] == true && status.to_string().contains("no_current_copy")
    });
    pulsar(
        cluster,
        3,
        &["node", "remove", "n1", "--accept-loss", "--yes"],
    );
    soon("the older contents", || {
        fs::read(cluster.mount(3).join("file")).is_ok_and(|bytes| bytes == pair.contents)
    });

    cluster.wait_status(3, "the warning, before a run is due", SOON, |status| {
        status.to_string().contains("first copy those back")
    });
    refused(cluster, 3, &RUN, "first copy those back");
    let repair = |target| ["replicate", "verify", "dev", target, "--repair", "--yes"];
    let said = pulsar(cluster, 3, &repair(&large));
    assert!(said.contains(".pulsar-receive/aside"), "{said}");
    sh(
        cluster.dir(),
        "cmp good large/.pulsar-receive/aside/*/file && cmp n3/file large/file",
    );

    let refusal = cluster.pulsar(3, &repair(&small)).unwrap();
    let advice = refusal.errors;
    assert!(refusal.code != 0, "{advice}");
    assert!(advice.contains("--repair --discard"), "{advice}");
    assert!(!advice.contains("--in-place"), "{advice}");
    sh(cluster.dir(), "cmp good small/file");
    pulsar(cluster, 3, &[&repair(&small)[..], &["--discard"]].concat());
    sh(cluster.dir(), "cmp n3/file small/file");
}

/// The revert undoes the data of a stream that has arrived, but can spare the record that says so.
#[test]
#[ignore = "long: a further case"]
fn a_reverted_stream_never_counts_as_whole() {
    let cluster = RealCluster::up(&Options::default());

    // The source has a copy on each node, so that only the target reverts.
    let from = Mounted(cluster.dir().join("from"));
    fs::create_dir(&from.0).unwrap();
    let make = ["mkfs", "source", "--copies", "3", "--size", "64M"];
    pulsar(&cluster, 1, &make);
    pulsar(&cluster, 1, &["mount", "source", from.0.to_str().unwrap()]);
    let fill = "mkdir ../n1/to; for i in 1 2 3 4 5 6; do
                mkdir $i; head -c 2M /dev/urandom >$i/file; done";
    sh(&from.0, fill);
    pulsar(&cluster, 1, &["snapshot", "create", "source", "sent"]);
    let on_first = format!(
        "{} --config {}",
        cluster.program().display(),
        cluster.config(1).display()
    );
    let send = format!("{on_first} send source@sent >stream");
    sh(cluster.dir(), &send);

    // The snapshot of the stream waits for n2, whose copies fall behind meanwhile.
    cluster.verb("pause", &[2]);
    cluster.wait_status(1, "the absence", SOON, |status| {
        status["nodes"][1]["up"] == false
    });
    let to = cluster.mount(1).join("to");
    let dir = cluster.dir().to_owned();
    let receive = format!("{on_first} receive {} <stream || true", to.display());
    let receiver = std::thread::spawn(move || {
        sh(&dir, &receive);
    });
    soon("the last file", || to.join("6/file").exists());
    std::thread::sleep(std::time::Duration::from_secs(2));

    cluster.kill(&[3]);
    cluster.verb("resume", &[2]);
    let remove = ["node", "remove", "n3", "--accept-loss", "--yes"];
    soon("the removal", || {
        cluster.pulsar(1, &remove).is_ok_and(|done| done.code == 0)
    });
    receiver.join().expect("the receiver ends");

    // This command repeats the last step. It can fail until the repair has ended.
    let to = to.display().to_string();
    let ask = ["receive", "--state", "--json", &to];
    let mut state = serde_json::Value::Null;
    soon("the last step", || {
        let text = cluster.pulsar(1, &ask).expect("it runs").text;
        state = serde_json::from_str(&text).unwrap_or_default();
        state.is_object() && state["partial"].is_null()
    });
    assert!(
        state["current"].is_null() || state["has_gaps"] == true,
        "{state}"
    );

    let add = ["replicate", "add", "source", &to, "--every", "1h"];
    pulsar(&cluster, 1, &add);
    pulsar(&cluster, 1, &["replicate", "run", "source"]);
    sh(cluster.dir(), "diff -r -x '.pulsar-*' from n1/to");
    pulsar(&cluster, 1, &["replicate", "verify", "source"]);
}
