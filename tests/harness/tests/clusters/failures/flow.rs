//! Tests of networks that are slower than the programs, and of resyncs beside frequent epochs.

use crate::common::{SOON, pulsar, together};
use harness::baddisk::BadDisk;
use harness::cluster::{Options, RealCluster, clock, sh, within};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

const MIB: u64 = 1 << 20;

/// Runs `tc qdisc` in the network of the first node.
fn shape(cluster: &RealCluster, line: &str) -> String {
    let pid = fs::read_to_string(cluster.dir().join("state/n1/data/pulsard.pid")).expect("it runs");
    let net = sh(
        cluster.dir(),
        &format!(
            "ip netns identify {}",
            pid.split(' ').next().expect("a number")
        ),
    );
    sh(
        cluster.dir(),
        &format!("tc -n {} -s qdisc {line}", net.trim()),
    )
}

/// The link needs 16 s for the unwritten data. `systemctl restart` takes the same steps, and
/// becomes a stop if they fail.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_restart_waits_while_writes_advance() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        netns: true,
        ..Options::default()
    });
    let file = File::create(cluster.mount(1).join("file")).expect("a new file");
    let data = vec![b'x'; 20 * MIB as usize];
    shape(
        &cluster,
        "add dev eth0 root tbf rate 10mbit burst 512k latency 50ms",
    );
    file.write_all_at(&data, 0).expect("the write succeeds");
    pulsar(&cluster, 1, &["restart"]);
    file.write_all_at(b"more", 20 * MIB)
        .and_then(|()| file.sync_all())
        .expect("the file is still open");
    shape(&cluster, "del dev eth0 root");
    assert!(
        fs::read(cluster.mount(2).join("file")).expect("the read succeeds")
            == [&data[..], b"more"].concat()
    );
}

/// Both nodes have each block, so one link carries all writes. They exceed its queue of 64 MiB.
/// Large disks spread them over many mirrors.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_slow_network_only_slows_programs() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        disk_size: "2G",
        netns: true,
        ..Options::default()
    });
    sh(&cluster.mount(1), "fallocate -l 1400M image; sync image");
    cluster.wait_healthy();

    let epoch = || {
        cluster.status(1).expect("it answers")["epoch"]
            .as_u64()
            .expect("it has an epoch")
    };
    let before = epoch();
    let tc = |line| shape(&cluster, line);
    tc("add dev eth0 root tbf rate 10mbit burst 512k latency 50ms");

    let places = (0..115).map(|n| n * 12 * MIB);
    let path = cluster.mount(1).join("image");
    let written = places.clone();
    let writer = std::thread::spawn(move || {
        let file = File::options()
            .write(true)
            .open(path)
            .expect("the file exists");
        for at in written {
            file.write_all_at(&vec![b'x'; MIB as usize], at)
                .expect("the write succeeds")
        }
        file.sync_all().expect("the flush succeeds");
    });

    std::thread::sleep(Duration::from_secs(6));
    tc("change dev eth0 root tbf rate 400mbit burst 512k latency 50ms");
    within(SOON, "the writes", move || {
        writer.join().expect("the writes succeed")
    });

    let counts = tc("show dev eth0");
    let sent = counts
        .split("Sent ")
        .nth(1)
        .and_then(|rest| rest.split(' ').next()?.parse::<u64>().ok())
        .expect("tc counts");
    assert!(
        (115 * MIB..140 * MIB).contains(&sent),
        "the link carries each byte once: {counts}"
    );
    assert_eq!(epoch(), before, "no node and no disk has dropped out");

    let path = cluster.mount(2).join("image");
    within(Duration::from_secs(60), "the reads", move || {
        let file = File::open(path).expect("the file exists");
        let mut last = [0];
        for at in places {
            file.read_exact_at(&mut last, at + MIB - 1)
                .expect("the read succeeds");
            assert_eq!(&last, b"x", "at {at}");
        }
    });
}

/// The new disk is so slow that it cannot read its copy within one epoch.
#[test]
#[ignore = "long: takes much processor time"]
fn a_drain_ends_despite_frequent_epochs() {
    let dir = tempfile::tempdir().expect("a directory");
    let image = dir.path().join("image");
    File::create(&image)
        .and_then(|file| file.set_len(2 << 30))
        .expect("an image");

    let disk = BadDisk::serve(&image);
    // With two nodes, only the new disk can take the copies of the old one.
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    pulsar(&cluster, 1, &["balance", "stop"]);
    sh(
        &cluster.mount(1),
        "head -c 24M /dev/urandom > file; sync file",
    );
    pulsar(
        &cluster,
        1,
        &["disk", "add", &disk.image().display().to_string()],
    );
    disk.order("slow 40");

    let end = clock() + SOON;
    let mut epochs = 0;
    std::thread::scope(|scope| {
        let drain = scope.spawn(|| pulsar(&cluster, 1, &["disk", "drain", "d1"]));
        while !drain.is_finished() && clock() < end {
            std::thread::sleep(Duration::from_millis(700));
            pulsar(&cluster, 2, &["fs", "set", "dev", "copies=2"]);
            epochs += 1;
        }
        assert!(
            drain.is_finished(),
            "the drain has not ended after {epochs} epochs"
        );
    });

    disk.order("well");
    cluster.wait_healthy();
    cluster.fsck(1);
}

/// The bytes that a node has got from the others.
fn received_bytes(cluster: &RealCluster, node: usize) -> u64 {
    let line = format!("cat /proc/$(cut -d ' ' -f 1 state/n{node}/data/pulsard.pid)/net/dev");
    let table = sh(cluster.dir(), &line);
    let mut sum = 0;
    for (link, counts) in table.lines().filter_map(|line| line.split_once(':')) {
        if link.trim() != "lo" {
            let bytes = counts.split_whitespace().next().expect("a count");
            sum += bytes.parse::<u64>().expect("a number");
        }
    }
    sum
}

/// An SSD without power-loss protection needs as long for a durable write as a rotating disk.
#[test]
#[ignore = "long: a further case"]
fn writers_share_links_despite_slow_flushes() {
    const NODES: [usize; 3] = [1, 2, 3];
    let mut disks = Vec::new();
    let cluster = RealCluster::up(&Options {
        netns: true,
        disk_size: "16G",
        ..Options::default()
    });
    cluster.stop(&NODES);
    disks.extend(NODES.map(|node| BadDisk::below(&cluster, node)));
    cluster.start(&NODES);
    cluster.wait_healthy();
    for (node, disk) in NODES.into_iter().zip(&disks) {
        pulsar(
            &cluster,
            1,
            &["disk", "set", &format!("d{node}"), "class=ssd"],
        );
        disk.order("slow 4");
    }

    let write = |nodes: &[usize], name: &str| {
        let writer = |node: &usize| {
            let line = format!("dd if=/dev/zero of={name}{node} bs=1M count=24 conv=fsync");
            (cluster.mount(*node), line)
        };
        together(nodes.iter().map(writer).collect());
    };
    // The disks time these writes. The lone file puts the writers out of step.
    write(&NODES, "first");
    write(&[1], "alone");

    let mut busiest = 0;
    let mut all = 0;
    for name in ["second", "third"] {
        let before = NODES.map(|node| (node, received_bytes(&cluster, node)));
        write(&NODES, name);
        let received = before.map(|(node, bytes)| received_bytes(&cluster, node) - bytes);
        println!("MiB received: {:?}", received.map(|bytes| bytes / MIB));
        busiest += received.iter().max().expect("three nodes");
        all += received.iter().sum::<u64>();
    }
    assert!(
        all >= 2 * 3 * 24 * MIB,
        "the links have carried {all} bytes"
    );
    let share = 3.0 * busiest as f64 / all as f64;
    assert!(share <= 1.25, "the busiest link has {share:.2} shares");
}
