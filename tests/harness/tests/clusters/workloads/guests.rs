//! The node of a guest with a flushed disk fails and returns. `qemu-io` stands for the guest: it
//! locks and writes an image with QEMU's own code. `PULSAR_ROUNDS` sets the number of rounds.
//!
//! Excludes: libvirt, migrations and the manual's hook (`long_guests.sh`).

use crate::common::{SOON, pulsar};
use harness::LATE;
use harness::cluster::{Options, RealCluster, sh};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;

const QEMU_IO: &str = "/usr/bin/qemu-io";

struct Guest {
    process: Child,
    /// Whether each write has succeeded.
    results: mpsc::Receiver<bool>,
}

impl Guest {
    fn start(image: &Path) -> Guest {
        // A loss blocks a whole session, so each guest gets its own.
        let mut process = Command::new("setsid")
            .args(["stdbuf", "-oL", QEMU_IO, "-t", "none", "-f", "qcow2"])
            .arg(image)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("qemu-io runs");

        let output = BufReader::new(process.stdout.take().expect("a pipe"));
        let (sender, results) = mpsc::channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if line.contains("wrote") || line.contains("failed") {
                    let _ = sender.send(line.contains("wrote"));
                }
            }
        });
        Guest { process, results }
    }

    /// Begins to write and flush one MiB, which needs new clusters of the image.
    fn begin_write(&mut self, offset_mib: u8) {
        let input = self.process.stdin.as_mut().expect("a pipe");
        let command = format!("write -f -P {offset_mib} {offset_mib}M 1M\n");
        input.write_all(command.as_bytes()).expect("it reads");
    }

    fn has_written(&self) -> bool {
        let result = self.results.recv_timeout(SOON);
        result.unwrap_or_else(|error| panic!("{LATE}the write does not end: {error}"))
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Lets the node of a guest fail and return. The guest begins a write meanwhile.
fn outage(cluster: &RealCluster, (fault, recovery): (&str, &str), has_successor: bool) {
    let observer = cluster.mount(3);
    sh(
        &observer,
        "rm -f image; qemu-img create -q -f qcow2 image 1G; sync image .",
    );
    let mut guest = Guest::start(&cluster.mount(2).join("image"));
    guest.begin_write(1);
    assert!(guest.has_written());
    if has_successor {
        // Otherwise the loss of the image's unwritten time could cost the guest its locks.
        sh(&cluster.mount(2), "sync image; sync -f .");
    }

    cluster.verb(fault, &[2]);
    cluster.wait_status(1, "the others continue", SOON, |status| {
        status["nodes"][1]["up"] == false && status["current"] == true
    });
    guest.begin_write(200);

    if has_successor {
        let mut successor = Guest::start(&cluster.mount(1).join("image"));
        successor.begin_write(100);
        assert!(successor.has_written(), "{fault}");
        let before = sh(&observer, "cksum image");

        cluster.verb(recovery, &[2]);
        assert!(!guest.has_written(), "{fault}: two guests write");
        drop(guest);
        assert_eq!(sh(&observer, "cksum image"), before, "{fault}");
        successor.begin_write(150);
        assert!(successor.has_written(), "{fault}");
    } else {
        cluster.verb(recovery, &[2]);
        assert!(guest.has_written(), "{fault}: the only guest has stopped");
    }

    sh(&observer, "qemu-img check -q -U image");
    cluster.wait_healthy();
    pulsar(cluster, 1, &["losses", "ack", "--yes"]);
}

/// virtual-machines.md: "If the node was only cut off, and returns after you have started the guest
/// elsewhere, the old guest gets disk errors and cannot change the image."
#[test]
#[ignore = "long: needs QEMU's tools"]
fn a_guest_yields_only_to_its_successor() {
    if !Path::new(QEMU_IO).exists() {
        return harness::skip(&format!("{QEMU_IO} is not installed"));
    }

    let cluster = RealCluster::up(&Options {
        netns: true,
        ..Options::default()
    });
    let cut = ("cut", "heal");
    let crash = ("crash", "start");
    let stop = ("stop", "start");
    // A stop ends the guest's descriptors, also without a successor.
    outage(&cluster, cut, false);
    outage(&cluster, crash, false);
    for fault in [cut, crash, stop] {
        for _ in 0..harness::size("PULSAR_ROUNDS", 5) {
            outage(&cluster, fault, true);
        }
    }
}
