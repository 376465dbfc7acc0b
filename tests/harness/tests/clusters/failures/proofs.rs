//! A node keeps a lock exactly if the others can prove that they have not had it, whatever has
//! happened to their daemons.

use crate::common::{Joined, SOON, free_address, on_terminal, pulsar, refused, soon};
use crate::failures::blocking::{daemon, worker};
use crate::failures::ordinary::keeps_files_in_crashes;
use harness::LATE;
use harness::cluster::{Options, RealCluster, clock, sh};
use harness::locker::{Worker, ok};
use nix::libc::EIO;
use nix::sys::signal::{Signal, kill};

/// A program on the first node with a lock on a new file.
fn holder(cluster: &RealCluster, name: &str) -> Worker {
    sh(&cluster.mount(1), &format!("touch {name}; sync {name} ."));
    let mut holder = worker(&cluster.mount(1).join(name));
    assert_eq!(holder.ask("fcntl 0 ex 0 1"), ok());
    holder
}

/// Lets the second node make a request as soon as the first one has lost its locks.
fn visit(cluster: &RealCluster, name: &str, request: &str, answer: Result<String, i32>) {
    let mut rival = worker(&cluster.mount(2).join(name));
    soon("the lock is free", || rival.ask(request) == answer);
}

fn pause_first(cluster: &RealCluster) {
    cluster.verb("pause", &[1]);
    cluster.wait_status(2, "the first node is down", SOON, |status| {
        status["nodes"][0]["up"] == false
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn grants_outlive_a_crash_and_a_stop() {
    let cluster = RealCluster::up(&Options::default());
    let mut holders = ["taken", "asked", "untouched"].map(|name| holder(&cluster, name));
    pause_first(&cluster);
    visit(&cluster, "taken", "fcntl 0 ex 0 1", ok());
    visit(&cluster, "asked", "query 0 ex 0 1", Ok("free".into()));
    for end in ["crash", "stop"] {
        cluster.verb(end, &[2]);
        cluster.start(&[2]);
    }

    cluster.verb("resume", &[1]);
    let writes = holders.each_mut().map(|holder| holder.ask("write 0 late"));
    assert_eq!(writes, [Err(EIO), Err(EIO), ok()]);
    let told = pulsar(&cluster, 1, &["losses"]);
    assert!(told.contains("lost their locks on 2 file"), "{told}");
}

#[test]
#[ignore = "long: a further case"]
fn a_rebooted_node_cannot_tell() {
    let cluster = RealCluster::up(&Options::default());
    for (name, has_rival) in [("untouched", false), ("taken", true)] {
        let mut holder = holder(&cluster, name);
        pause_first(&cluster);
        if has_rival {
            visit(&cluster, name, "fcntl 0 ex 0 1", ok());
        }
        cluster.kill(&[3]);
        cluster.start(&[3]);

        cluster.verb("resume", &[1]);
        assert_eq!(holder.ask("write 0 late"), Err(EIO));
        let status = cluster.status(1).expect("a status")["problems"].to_string();
        assert!(status.contains("data_lost"), "{status}");
        assert_eq!(status.contains("cannot tell"), !has_rival, "{status}");

        // The holder would go on without its lock, so an acknowledgement needs consent or its end.
        if has_rival {
            let asked = on_terminal(&cluster, 2, "losses ack", "n");
            assert!(asked.contains("nothing was changed"), "{asked}");
        } else {
            refused(&cluster, 2, &["losses", "ack"], "it has lost a lock");
        }
        assert!(pulsar(&cluster, 2, &["losses"]).contains("barred"));
        drop(holder);
        pulsar(&cluster, 1, &["losses", "ack"]);
        cluster.wait_healthy();
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_new_node_costs_no_lock() {
    let cluster = RealCluster::up(&Options::default());
    let mut holder = holder(&cluster, "file");
    pause_first(&cluster);
    let _new = Joined::new(&cluster, 2, "new", &free_address());
    cluster.verb("resume", &[1]);
    assert_eq!(holder.ask("write 0 kept"), ok());
}

/// Each node has all blocks, so only the proof of a lock needs the third node.
fn three_copies() -> RealCluster {
    RealCluster::up(&Options {
        copies: 3,
        ..Options::default()
    })
}

fn wait_for_the_wait(cluster: &RealCluster) {
    cluster.wait_status(1, "it waits for the third node", SOON, |status| {
        status["problems"]
            .to_string()
            .contains("wait up to 60 s for node n3")
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_wait_ends_with_the_last_lock() {
    let cluster = three_copies();
    let mut holder = holder(&cluster, "file");
    pause_first(&cluster);
    cluster.kill(&[3]);
    cluster.verb("resume", &[1]);

    let mount = cluster.mount(1);
    let bystander = std::thread::spawn(move || sh(&mount, "touch other"));
    wait_for_the_wait(&cluster);
    assert_eq!(holder.ask("fcntl 0 un 0 1"), ok());
    let released = clock();
    bystander.join().expect("no panic");
    assert!(
        (clock() - released).as_secs() < 25,
        "{LATE}the node has waited its minute"
    );
}

#[test]
#[ignore = "long: a further case"]
fn a_restart_leaks_no_unproved_lock() {
    let cluster = three_copies();
    sh(cluster.dir(), "mkdir second");
    pulsar(&cluster, 1, &["mkfs", "second", "--copies", "3"]);
    let second = cluster.dir().join("second");
    pulsar(
        &cluster,
        1,
        &["mount", "second", &second.display().to_string()],
    );
    let holder = holder(&cluster, "file");
    cluster.stop(&[1]);
    sh(&cluster.mount(3), "touch later; sync later");
    cluster.stop(&[3]);

    pulsar(&cluster, 1, &["start"]);
    wait_for_the_wait(&cluster);
    drop(holder);
    pulsar(&cluster, 1, &["restart"]);
    sh(cluster.dir(), "umount second; flock -w 20 n2/file true");
}

#[test]
#[ignore = "long: waits a minute for the majority"]
fn a_forced_restart_keeps_open_files() {
    if !keeps_files_in_crashes() {
        return;
    }
    let cluster = RealCluster::up(&Options::default());

    // A daemon with this variable takes SIGINT for `systemctl restart`.
    cluster.stop(&[1]);
    let line = format!(
        "NOTIFY_SOCKET=$PWD/notify bash -c 'exec -a pulsard \"$@\"' - '{}' --config '{}' >log 2>&1 &",
        cluster.program().display(),
        cluster.config(1).display()
    );
    sh(cluster.dir(), &line);
    soon("the mount", || cluster.mount(1).read_dir().is_ok());
    cluster.wait_healthy();

    let mut holder = holder(&cluster, "file");
    cluster.verb("pause", &[2, 3]);
    kill(daemon(&cluster, 1), Signal::SIGINT).expect("the daemon runs");
    soon("the daemon's end", || cluster.daemons().len() == 2);
    cluster.verb("resume", &[2, 3]);
    cluster.start(&[1]);
    assert_eq!(holder.ask("write 0 kept"), ok());
    assert_eq!(pulsar(&cluster, 1, &["losses"]), "no losses\n");
}
