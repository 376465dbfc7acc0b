//! Daemons that stop and start: which data survives, and what programs see of a mount meanwhile.
//! The tests need root and /dev/fuse. `ci` runs them.

use harness::LATE;
use harness::cluster::{Options, RealCluster, sh};
use nix::libc;
use nix::mount::{MntFlags, MsFlags, umount2};
use std::fs;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Number of restarts during writes. `PULSAR_RESTARTS` overrides it.
const RESTARTS: usize = 6;

/// Appends a record and makes it durable. Keeps nothing of the mount open.
fn append(file: &Path, record: &str) -> std::io::Result<()> {
    let mut file = fs::OpenOptions::new()
        .append(true)
        .create(true)
        .open(file)?;
    file.write_all(record.as_bytes())?;
    file.sync_all()
}

/// The log that is written through one mount, as seen through another one.
fn log_of(writer: &Path, mount: &Path) -> PathBuf {
    mount
        .join("log")
        .with_extension(writer.file_name().expect("a mount has a name"))
}

/// Lists the contents of the directories below a cluster's mounts.
fn below_the_mounts(cluster: &RealCluster) -> Vec<String> {
    let view = tempfile::tempdir().expect("a directory");
    // This view does not contain the mounts.
    nix::mount::mount(
        Some(cluster.dir()),
        view.path(),
        None::<&str>,
        MsFlags::MS_BIND,
        None::<&str>,
    )
    .expect("a bind mount");

    let names = |mount: PathBuf| {
        let dir = view
            .path()
            .join(mount.file_name().expect("a mount has a name"));
        fs::read_dir(dir)
            .expect("the read succeeds")
            .flatten()
            .map(|entry| entry.path().display().to_string())
            .collect::<Vec<_>>()
    };
    let found = cluster.mounts().into_iter().flat_map(names).collect();
    umount2(view.path(), MntFlags::MNT_DETACH).expect("it can be unmounted");
    found
}

#[test]
#[ignore = "long: a further case"]
fn synced_records_survive_restarts() {
    let restarts = std::env::var("PULSAR_RESTARTS").map_or(RESTARTS, |n| {
        n.parse().expect("PULSAR_RESTARTS is a number")
    });
    let cluster = RealCluster::up(&Options::default());
    let done = AtomicBool::new(false);
    let written: Vec<Vec<u32>> = std::thread::scope(|scope| {
        let writers: Vec<_> = cluster
            .mounts()
            .into_iter()
            .map(|mount| {
                let done = &done;
                scope.spawn(move || {
                    let mut acknowledged = Vec::new();
                    for record in 0.. {
                        if done.load(Ordering::Relaxed) {
                            break;
                        }
                        if append(&log_of(&mount, &mount), &format!("{record}\n")).is_ok() {
                            acknowledged.push(record);
                        }
                        std::thread::sleep(Duration::from_millis(1));
                    }
                    acknowledged
                })
            })
            .collect();

        for restart in 0..restarts {
            let node = restart % 3 + 1;
            match restart % 4 {
                0 | 2 => cluster.kill(&[node]),
                1 => cluster.stop(&[node]),
                _ => cluster.stop(&[1, 2, 3]),
            }
            cluster.start(&[]);
        }

        done.store(true, Ordering::Relaxed);
        writers
            .into_iter()
            .map(|writer| writer.join().expect("a writer ends"))
            .collect()
    });

    assert_eq!(
        below_the_mounts(&cluster),
        [""; 0],
        "these were written below the mounts"
    );

    for (writer, acknowledged) in cluster.mounts().iter().zip(written) {
        let text = fs::read_to_string(log_of(writer, &cluster.mount(1))).expect("the file exists");
        let mut times = std::collections::BTreeMap::<u32, u32>::new();
        for line in text.lines() {
            *times
                .entry(line.parse().expect("a whole record"))
                .or_default() += 1
        }

        let wrong: Vec<_> = acknowledged
            .iter()
            .filter(|record| times.get(record) != Some(&1))
            .collect();
        assert!(
            wrong.is_empty(),
            "among {} records of {}, these are missing or duplicated: {wrong:?}",
            acknowledged.len(),
            writer.display()
        );
        assert!(
            acknowledged.len() > restarts * 10,
            "only {} records were written",
            acknowledged.len()
        );

        println!(
            "{}: {} records acknowledged, {} found",
            writer.display(),
            acknowledged.len(),
            times.len()
        );
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn recent_data_survives_a_clean_stop() {
    let cluster = RealCluster::up(&Options::default());
    for round in 0..3 {
        // Every node writes the file, and none makes it durable.
        for mount in cluster.mounts() {
            fs::write(mount.join("last"), format!("round {round}")).expect("a file");
        }
        for (node, mount) in (1..).zip(cluster.mounts()) {
            fs::write(mount.join(format!("last-{node}")), vec![round; 300_000]).expect("a file");
        }

        if round == 0 {
            cluster.stop(&[1, 2, 3]);
            cluster.start(&[1, 2, 3]);
        } else {
            // Stop all nodes at the same moment.
            cluster.dev(&["down", "--keep"]);
            cluster.dev(&["up"]);
        }

        let mount = cluster.mount(1);
        assert_eq!(
            fs::read_to_string(mount.join("last")).expect("the file exists"),
            format!("round {round}")
        );

        for node in 1..=3 {
            let found = fs::read(mount.join(format!("last-{node}"))).expect("the file exists");
            assert!(
                found == vec![round; 300_000],
                "round {round}: the last file of n{node} has {} bytes",
                found.len()
            );
        }
    }

    cluster.wait_healthy();
    cluster.fsck(1);
}

#[test]
#[ignore = "long: a further case"]
fn two_nodes_recover_after_each_restart() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    for round in 0..4 {
        fs::write(cluster.mount(2).join("file"), format!("round {round}")).expect("a file");
        if round % 2 == 0 {
            cluster.stop(&[1, 2])
        } else {
            cluster.kill(&[2])
        }
        cluster.start(if round % 2 == 0 { &[1, 2] } else { &[2] });
        cluster.wait_healthy();
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn restarts_never_uncover_the_mount_point() {
    let cluster = RealCluster::up(&Options::default());
    let mount = cluster.mount(1);
    fs::write(mount.join("file"), "here").expect("a file");
    cluster.stop(&[2, 3]);
    cluster.kill(&[1]);

    // Without a majority, the node cannot serve its mount. Programs must not write into the
    // directory below.
    cluster.start(&[1]);
    for _ in 0..20 {
        let failed = fs::write(mount.join("astray"), "lost").expect_err("nothing can be written");
        assert!(
            failed.kind() == ErrorKind::NotConnected
                || failed.raw_os_error() == Some(libc::ECONNABORTED),
            "{failed}"
        );
        assert!(cluster.status(1).is_some(), "the daemon answers");
    }

    cluster.start(&[2, 3]);
    cluster.wait_status(1, "its mount is served", Duration::from_secs(60), |s| {
        s["mounts"]
            .as_array()
            .is_some_and(|mounts| !mounts.is_empty())
    });
    assert_eq!(
        fs::read_to_string(mount.join("file")).expect("the file exists"),
        "here"
    );
    assert!(!mount.join("astray").exists());
}

#[test]
#[ignore = "long: a further case"]
fn a_late_disk_returns_with_its_data() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let hidden = |node: usize| cluster.dir().join(format!("hidden-{node}"));
    let hide =
        |node: usize| fs::rename(cluster.disk(node), hidden(node)).expect("the disk can be moved");
    let show =
        |node: usize| fs::rename(hidden(node), cluster.disk(node)).expect("the disk can be moved");
    let is_missing = |node: usize| {
        cluster.wait_status(1, "a disk is missing", Duration::from_secs(60), |s| {
            let node = format!("n{node}");
            s["disks"].as_array().is_some_and(|d| {
                d.iter()
                    .any(|d| d["node"] == *node && d["state"] == "missing")
            })
        });
    };

    cluster.stop(&[2]);
    hide(2);
    cluster.start(&[2]);
    is_missing(2);
    fs::write(cluster.mount(2).join("file"), vec![7; 1_000_000]).expect("a file");

    // Now only the first node's disk has the file.
    cluster.stop(&[1, 2]);
    hide(1);
    cluster.start(&[1]);
    is_missing(1);
    cluster.kill(&[1]);
    show(1);
    show(2);
    cluster.start(&[1, 2]);
    cluster.wait_healthy();

    // The second disk must have caught up with the writes that it missed.
    cluster.kill(&[1]);
    cluster.start(&[1]);
    assert!(
        fs::read(cluster.mount(2).join("file")).expect("the file exists") == vec![7; 1_000_000]
    );
    cluster.fsck(1);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_start_never_uncovers_the_directory() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        ..Options::default()
    });
    let line = format!(
        "pulsar() {{ '{}' --config state/n1/pulsar.toml \"$@\" >/dev/null; }}
        umount n1; touch n1/below; pulsar mount dev n1; touch n1/above
        (until [ -e over ]; do [ ! -e n1/below ]; done) & trap 'touch over' EXIT
        for ends in no yes yes yes; do pulsar stop; [ $ends = no ] || kill -9 $(ls state/n1/control.holders | sed -n 's/-[0-9]*$//p')
            pulsar start; until [ -e n1/above ]; do sleep 0.05; done; done
        touch over; wait $!; grep -c \" $PWD/n1 \" /proc/self/mountinfo
        while mountpoint -q n1 || [ ! -e n1/below ]; do umount n1; done; rm n1/below",
        cluster.program().display()
    );

    assert_eq!(
        sh(cluster.dir(), &line),
        if crate::costs::requests::linux_is_at_least([6, 5]) {
            "1\n"
        } else {
            "2\n"
        }
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn mounts_stay_unmounted() {
    let cluster = RealCluster::up(&Options::default());
    let mounted = |node: usize| {
        let mounts = fs::read_to_string("/proc/self/mounts").expect("the read succeeds");
        mounts
            .lines()
            .any(|line| line.contains(&format!(" {} ", cluster.mount(node).display())))
    };
    let start = |node: usize| {
        assert_eq!(cluster.pulsar(node, &["start"]).expect("it runs").code, 0);
        cluster.wait_status(node, "it is a member", Duration::from_secs(60), |s| {
            s["current"] == true && s["recovered"] == "fs"
        });
    };

    // Unmount while the daemon is down.
    cluster.stop(&[1]);
    assert!(mounted(1), "a stop leaves the mount in place");
    sh(cluster.dir(), "umount n1");
    assert!(!mounted(1));

    start(1);
    // Unmount with the command that stops the daemon.
    let output = cluster.pulsar(2, &["stop", "--unmount"]).expect("it runs");
    assert!(
        output.code == 0 && output.text.contains("/n2 is unmounted"),
        "{output:?}"
    );
    assert!(!mounted(2));

    start(2);
    std::thread::sleep(Duration::from_secs(2));
    assert!(!mounted(1) && !mounted(2));
    assert!(mounted(3));
    cluster.start(&[]);
}

#[test]
#[ignore = "long: a further case"]
fn stop_and_unmount_need_no_majority() {
    let cluster = RealCluster::up(&Options {
        nodes: 5,
        ..Options::default()
    });
    fs::write(cluster.mount(4).join("file"), "x").expect("a file");
    fs::write(cluster.mount(5).join("other"), "x").expect("a file");
    cluster.kill(&[1, 2, 3]);

    let took = |what: &dyn Fn()| {
        let begun = harness::cluster::clock();
        what();
        harness::cluster::clock() - begun
    };
    let stop = took(&|| cluster.stop(&[4]));
    assert!(stop < Duration::from_secs(12), "{LATE}a stop took {stop:?}");

    let unmount = took(&|| drop(sh(cluster.dir(), "umount n5")));
    assert!(
        unmount < Duration::from_secs(12),
        "{LATE}an unmount took {unmount:?}"
    );

    cluster.start(&[]);
    // Data that could not be made durable then is durable now.
    assert_eq!(
        fs::read_to_string(cluster.mount(1).join("other")).expect("the file exists"),
        "x"
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn commands_find_daemons_without_usual_paths() {
    let cluster = RealCluster::up(&Options::default());
    cluster.stop(&[3]);

    // Simulate a full file system: the daemon cannot write its process id into the state directory.
    fs::create_dir(cluster.dir().join("state/n3/data/pulsard.pid.new")).expect("it is made");
    let run = |verb: &str| {
        sh(
            cluster.dir(),
            &format!(
                "{} --config state/n3/pulsar.toml {verb}",
                harness::cluster::pulsar().display()
            ),
        )
    };
    assert!(run("start").contains("pulsard has started"));
    assert!(run("start").contains("pulsard is already running"));
    assert!(run("stop").contains("pulsard has stopped"));
    assert!(run("stop").contains("pulsard was not running"));
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_daemon_waits_for_its_address() {
    let cluster = RealCluster::up(&Options {
        netns: true,
        ..Options::default()
    });
    let settings = fs::read_to_string(cluster.config(2)).expect("the read succeeds");
    let address = settings
        .split("listen = \"")
        .nth(1)
        .and_then(|rest| rest.split(':').next())
        .expect("it has an address");
    let names = sh(cluster.dir(), "ip netns list");
    let daemon = cluster.status(2).expect("it answers");

    assert_eq!(daemon["current"], true);
    let pid = fs::read_to_string(cluster.dir().join("state/n2/data/pulsard.pid")).expect("it runs");
    let name = sh(
        cluster.dir(),
        &format!(
            "ip netns identify {}",
            pid.split(' ').next().expect("a number")
        ),
    );
    assert!(names.contains(name.trim()));

    let ip = |verb: &str| {
        sh(
            cluster.dir(),
            &format!("ip -n {} address {verb} {address}/24 dev eth0", name.trim()),
        )
    };
    cluster.stop(&[2]);
    ip("del");
    std::thread::scope(|scope| {
        let started = scope.spawn(|| cluster.start(&[2]));
        std::thread::sleep(Duration::from_secs(2));
        assert!(
            cluster.status(2).is_none_or(|s| s["current"] != true),
            "it has no address"
        );
        ip("add");
        started.join().expect("it starts");
    });
    cluster.wait_healthy();
}
