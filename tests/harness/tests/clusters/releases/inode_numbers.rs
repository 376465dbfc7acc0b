//! The inode numbers of a file system from the last release: no upgrade changes them, and a command
//! does.

use super::upgrades::{release, running, upgrade_each};
use crate::common::*;
use crate::semantics::identity::{assert_portable, fill_from_all_nodes, numbers_below};
use harness::cluster::{RealCluster, sh};
use harness::sys;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, Stdio};

const ALL: [usize; 3] = [1, 2, 3];
const SWITCH: [&str; 4] = ["fs", "set", "dev", "inodes=portable"];

/// A program whose output and errors are one stream of lines.
struct Running(Child, BufReader<ChildStdout>);

impl Running {
    fn start(dir: PathBuf, line: &str) -> Running {
        let mut child = Command::new("sh")
            .args(["-c", &format!("exec {line} 2>&1")])
            .current_dir(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("a program");
        let output = BufReader::new(child.stdout.take().expect("its output"));
        Running(child, output)
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.1.read_line(&mut line).expect("a line");
        line.trim_end().to_owned()
    }

    fn ask(&mut self, question: &str) -> String {
        writeln!(self.0.stdin.as_mut().expect("its input"), "{question}").expect("a question");
        self.line()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Programs on all nodes that watch the inode numbers of their files. If one changes, SQLite
/// refuses to write, `tail` begins again, and a client of NFS gets `ESTALE`.
pub(super) struct Watchful {
    databases: [Running; 3],
    followers: [Running; 3],
    handles: Vec<(sys::Handle, u64)>,
    numbers: BTreeMap<PathBuf, u64>,
    rounds: usize,
}

impl Watchful {
    pub(super) fn start(cluster: &RealCluster) -> Watchful {
        fill_from_all_nodes(cluster);
        sh(
            &cluster.mount(1),
            "touch log; sqlite3 database 'create table t(n)'",
        );
        pulsar(cluster, 1, &["snapshot", "create", "dev@old"]);

        let handle = |path| {
            let path = cluster.mount(1).join(path);
            let number = fs::metadata(&path).expect("a file").ino();
            (sys::handle(&path).expect("a handle"), number)
        };
        let on_all = |line| ALL.map(|node| Running::start(cluster.mount(node), line));
        let mut programs = Watchful {
            databases: on_all("sqlite3 database"),
            followers: on_all("timeout 600 tail -n +1 -s 0.05 -F log"),
            handles: Vec::from(["tree/2", "tree/2/1", ".snapshots/old/tree/3/1"].map(handle)),
            numbers: Watchful::numbers(cluster, 1),
            rounds: 0,
        };
        programs.continue_unaware(cluster);
        programs
    }

    fn numbers(cluster: &RealCluster, node: usize) -> BTreeMap<PathBuf, u64> {
        let mut all = BTreeMap::new();
        for top in ["tree", ".snapshots/old"] {
            let below = numbers_below(&cluster.mount(node).join(top)).into_iter();
            all.extend(below.map(|(path, number)| (PathBuf::from(top).join(path), number)));
        }
        all
    }

    pub(super) fn continue_unaware(&mut self, cluster: &RealCluster) {
        for (node, database) in self.databases.iter_mut().enumerate() {
            let rows = database.ask("insert into t values (1); select count(*) from t;");
            assert_eq!(rows, (self.rounds * ALL.len() + node + 1).to_string());
        }

        self.rounds += 1;
        sh(&cluster.mount(2), &format!("echo {} >>log", self.rounds));
        for follower in &mut self.followers {
            assert_eq!(follower.line(), self.rounds.to_string());
        }

        for node in ALL {
            // The server of NFS may move to any node.
            let root = File::open(cluster.mount(node)).expect("the root");
            for (handle, number) in &self.handles {
                let file = sys::open_handle(&root, handle).expect("the handle's file");
                assert_eq!(file.metadata().expect("attributes").ino(), *number);
            }
            assert_eq!(Watchful::numbers(cluster, node), self.numbers, "n{node}");
        }
    }

    /// Takes a snapshot of the upgraded file system, which must have portable numbers.
    pub(super) fn add_snapshot(&mut self, cluster: &RealCluster) {
        pulsar(cluster, 1, &["snapshot", "create", "dev@new"]);
        assert_portable(cluster, ".snapshots/new/tree");

        let path = cluster.mount(1).join(".snapshots/new/tree/1/1");
        let number = fs::metadata(&path).expect("a file").ino();
        let handle = sys::handle(&path).expect("a handle");
        self.handles.push((handle, number));

        // The kernel keeps the numbers of both snapshots under its next daemon.
        pulsar(cluster, 2, &["restart"]);
        cluster.wait_healthy();
        self.continue_unaware(cluster);
    }
}

fn is_portable(cluster: &RealCluster) -> bool {
    let status = cluster.status(1).expect("a status");
    let flag = status["filesystems"][0]["portable_inodes"].as_bool();
    flag.expect("a flag")
}

fn mount(cluster: &RealCluster, node: usize, source: &str) {
    let dir = cluster.mount(node).display().to_string();
    pulsar(cluster, node, &["mount", source, &dir]);
}

#[test]
#[ignore = "needs root, /dev/fuse and the history"]
fn inode_numbers_switch_only_without_mounts() {
    let Some(previous) = release("last") else {
        return;
    };
    let (installed, cluster) = running(&previous);
    fill_from_all_nodes(&cluster);
    let limited = cluster.mount(1).join("tree/2").display().to_string();
    pulsar(&cluster, 1, &["quota", "set", &limited, "--size", "9M"]);
    pulsar(&cluster, 1, &["snapshot", "create", "dev@old"]);
    let handle = sys::handle(&cluster.mount(1).join("tree/1/1")).expect("a handle");
    upgrade_each(installed.path(), &cluster, ALL, |_| ());
    assert!(!is_portable(&cluster));

    refused(&cluster, 1, &SWITCH, "dev is in use: unmount");
    sh(cluster.dir(), "umount n1 n2");

    // A descriptor keeper holds the mount of n3 through both, and the next daemon continues it.
    for verb in ["stop", "crash"] {
        cluster.verb(verb, &[3]);
        refused(&cluster, 1, &SWITCH, "n3");
        cluster.start(&[3]);
        cluster.wait_healthy();
        refused(&cluster, 1, &SWITCH, "(n3)");
    }

    let open = File::open(cluster.mount(3).join("tree/1/1")).expect("a file");
    sh(cluster.dir(), "umount -l n3");
    refused(&cluster, 1, &SWITCH, "(n3)");
    drop(open);

    // The other nodes have promised to mount nothing, but no command is left to end that.
    mount(&cluster, 2, "dev@old");
    refused(&cluster, 1, &SWITCH, "(n2)");
    sh(cluster.dir(), "umount n2");

    pulsar(&cluster, 1, &[&SWITCH[..], &["--dry-run"]].concat());
    assert!(!is_portable(&cluster));
    pulsar(&cluster, 1, &SWITCH);
    assert!(is_portable(&cluster));
    for node in ALL {
        mount(&cluster, node, "dev");
    }

    assert!(pulsar(&cluster, 3, &SWITCH).contains("already"));
    assert_portable(&cluster, "tree");
    assert_portable(&cluster, ".snapshots/old/tree");
    let root = File::open(cluster.mount(2)).expect("the root");
    let stale = sys::open_handle(&root, &handle).expect_err("no file");
    assert_eq!(stale.raw_os_error(), Some(nix::libc::ESTALE));
    assert!(pulsar(&cluster, 1, &["quota", "list", &limited]).contains("/tree/2"));
    cluster.fsck(2);
}
