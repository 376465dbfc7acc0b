//! Programs that outlive a loss, or that are killed while their node is away: none of them may
//! damage what others have written.

use crate::common::*;
use crate::mounts::handover::cluster;
use harness::cluster::{Options, RealCluster, sh, within};
use harness::locker::{Worker, ok};
use nix::libc;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

/// A shell in a process session of its own. It runs in the cluster's directory.
pub(crate) struct Session(Child, BufReader<ChildStdout>);

impl Session {
    pub(crate) fn start(cluster: &RealCluster) -> Session {
        let mut shell = Command::new("setsid");
        let mut shell = shell
            .arg("sh")
            .current_dir(cluster.dir())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("sh");
        let output = BufReader::new(shell.stdout.take().expect("a pipe"));
        Session(shell, output)
    }

    /// Runs commands. Returns their messages if they fail.
    pub(crate) fn run(&mut self, line: &str) -> Result<(), String> {
        writeln!(
            self.0.stdin.as_ref().expect("a pipe"),
            "{{ {line}; }} 2>&1; echo status $?"
        )
        .expect("the shell reads");

        let mut text = String::new();
        while !text.contains("status ") {
            assert!(
                self.1.read_line(&mut text).expect("its output") > 0,
                "the shell has ended: {text}"
            );
        }

        if text.ends_with("status 0\n") {
            Ok(())
        } else {
            Err(text)
        }
    }

    pub(crate) fn is_refused(&mut self, line: &str) -> bool {
        self.run(&format!("LC_ALL=C {line}"))
            .is_err_and(|text| text.contains("Input/output error"))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// The process of a node's daemon.
pub(crate) fn daemon(cluster: &RealCluster, node: usize) -> Pid {
    let text = fs::read_to_string(
        cluster
            .dir()
            .join(format!("state/n{node}/data/pulsard.pid")),
    )
    .expect("its pid file");
    Pid::from_raw(
        text.split_whitespace()
            .next()
            .and_then(|pid| pid.parse().ok())
            .expect("a pid"),
    )
}

/// Crashes a daemon before it can write anything behind. `pulsar dev crash` takes too long for
/// that.
pub(crate) fn crash_at_once(cluster: &RealCluster, node: usize) {
    let daemon = daemon(cluster, node);
    kill(daemon, Signal::SIGKILL).expect("the daemon runs");
    within(SOON, "the daemon's end", move || {
        while fs::read_dir(format!("/proc/{daemon}/task")).is_ok_and(|threads| threads.count() > 1)
        {
            std::thread::sleep(Duration::from_millis(10));
        }
    });
}

/// Freezes a daemon before it can write anything behind. `pulsar dev pause` takes too long for
/// that.
pub(crate) fn pause_at_once(cluster: &RealCluster, node: usize) {
    kill(daemon(cluster, node), Signal::SIGSTOP).expect("the daemon runs");
}

pub(crate) fn worker(path: &Path) -> Worker {
    Worker::start(Path::new(env!("CARGO_BIN_EXE_locks")), &[path])
}

/// semantics.md: "All processes of that session get `EIO` for each change."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_crash_blocks_the_sessions_it_undoes() {
    let Some(cluster) = cluster() else { return };
    sh(
        &cluster.mount(1),
        "mkdir d; touch d/job d/file; sync d/file d .",
    );

    let [mut careful, mut careless] = [(); 2].map(|()| Session::start(&cluster));
    assert_eq!(
        careful.run("cd n1/d && echo mail >new && sync new && mv new mail && sync mail"),
        Ok(())
    );
    let hold = cluster.hold_write_behind(1);
    assert_eq!(careless.run("cd n1/d && mv job job.mine"), Ok(()));

    crash_at_once(&cluster, 1);
    drop(hold);
    cluster.start(&[1]);
    assert_eq!(sh(&cluster.mount(2), "ls d"), "file\njob\nmail\n");
    for change in [
        "mkdir x",
        "touch x",
        "touch file",
        "rm file",
        "mv file x",
        "ln file x",
        "ln -s file x",
        "chmod 600 file",
    ] {
        assert!(careless.is_refused(change), "{change}");
    }

    for change in [
        "cp mail file",
        "fallocate -l 9999 file",
        "dd if=mail of=file conv=notrunc",
        "mkfifo x",
    ] {
        assert!(careless.is_refused(change), "{change}");
    }

    assert_eq!(careless.run("cat mail && mkdir ../../n2/elsewhere"), Ok(()));
    assert_eq!(careful.run("mkdir continued"), Ok(()));

    pulsar(&cluster, 1, &["restart"]);
    crash_at_once(&cluster, 1);
    cluster.start(&[1]);
    assert!(
        careless.is_refused("mkdir x"),
        "the bar outlives the daemon"
    );

    // The last search for blocked programs may have met that `mkdir`.
    cluster.wait_status(3, "it names the barred program", SOON, |status| {
        status["barred"][0]["pid"] == careless.0.id()
            && status["writes_accepted"]["text"]
                .as_str()
                .is_some_and(|text| text.starts_with("not from 1 barred program(s): sh"))
    });

    let blocked = pulsar(&cluster, 2, &["losses"]);
    assert!(
        blocked.contains(&format!("process {} (sh)", careless.0.id())),
        "{blocked}"
    );
    assert_eq!(blocked.matches("barred").count(), 1, "{blocked}");

    pulsar(&cluster, 1, &["losses", "ack", "--yes"]);
    assert_eq!(
        cluster.status(3).expect("a status")["barred"],
        serde_json::json!([])
    );
    assert_eq!(careless.run("mkdir x"), Ok(()));
}

/// semantics.md: "After `pulsar losses ack`, `close` no longer repeats the error."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn an_acknowledged_loss_fails_only_fsync() {
    let Some(cluster) = cluster() else { return };
    sh(&cluster.mount(1), "echo old > log; sync log");
    let mut script = Session::start(&cluster);
    let hold = cluster.hold_write_behind(1);
    assert_eq!(
        script.run(&format!(
            "exec 3>>n1/log; echo lost >&3; kill -9 {}",
            daemon(&cluster, 1)
        )),
        Ok(())
    );

    drop(hold);
    cluster.start(&[1]);
    assert!(script.is_refused("mkdir n1/next"), "the session is barred");
    pulsar(&cluster, 1, &["losses", "ack", "--yes"]);
    sh(&cluster.mount(1), "! mv log moved");
    refused(&cluster, 1, &["sync"], "is lost");
    for _ in 0..2 {
        assert_eq!(script.run("sh -c '/bin/echo line >&3'"), Ok(()));
        pulsar(&cluster, 1, &["restart"]);
    }

    pulsar(&cluster, 1, &["sync"]);
    sh(
        &cluster.mount(1),
        "echo more | dd of=log oflag=append conv=notrunc; mv log moved; ! sync moved && sync moved",
    );
}

#[test]
#[ignore = "long: a further case"]
fn an_acknowledgement_reaches_a_restarting_node() {
    let Some(cluster) = cluster() else { return };
    let mut script = Session::start(&cluster);
    let state = cluster.dir().join("state/n1/data");
    let hold = cluster.hold_write_behind(1);
    assert_eq!(
        script.run(&format!("mkdir n1/lock; kill -9 {}", daemon(&cluster, 1))),
        Ok(())
    );

    drop(hold);
    cluster.start(&[1]);
    assert!(script.is_refused("mkdir n1/next"));
    cluster.wait_status(2, "it knows the loss", SOON, |_| {
        pulsar(&cluster, 2, &["losses"]).contains("barred")
    });

    // A pipe in place of this file holds the new daemon up.
    sh(&state, "mv disks.json saved; mkfifo disks.json");
    std::thread::scope(|scope| {
        scope.spawn(|| pulsar(&cluster, 1, &["restart"]));
        let pipe = state.join("disks.json");
        let mut pipe = within(SOON, "the new daemon", move || {
            File::options().write(true).open(pipe)
        })
        .expect("the pipe");
        sh(&state, "mv saved disks.json");
        pulsar(&cluster, 2, &["losses", "ack", "--yes"]);
        pipe.write_all(&fs::read(state.join("disks.json")).expect("the file"))
            .expect("the daemon reads");
    });

    cluster.wait_status(1, "no loss", SOON, |_| {
        pulsar(&cluster, 1, &["losses"]) == "no losses\n"
    });
    assert_eq!(script.run("mkdir n1/next"), Ok(()));
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn new_files_inherit_no_loss() {
    let Some(cluster) = cluster() else { return };
    sh(&cluster.mount(1), "mkdir d; sync d .");
    let create = |node: usize, name: u32| {
        File::create(cluster.mount(node).join(format!("d/{name}")))
            .and_then(|file| file.metadata())
            .expect("a file")
            .ino()
    };
    let hold = cluster.hold_write_behind(1);
    let lost = [1, 2, 3, 4].map(|name| create(1, name));

    crash_at_once(&cluster, 1);
    drop(hold);
    let name = (10..3000)
        .find(|name| lost.contains(&create(2, *name)))
        .expect("a number that is used again");
    cluster.start(&[1]);
    pulsar(&cluster, 1, &["losses", "ack"]);
    sh(
        &cluster.mount(1),
        &format!("echo new | dd of=d/{name}; mv d/{name} d/new; sync d/new"),
    );
}

/// semantics.md: "Its waiting calls and its mapped pages never reach a file."
#[test]
#[ignore = "needs root, /dev/fuse and network namespaces"]
fn a_returning_node_overwrites_nothing() {
    let cluster = RealCluster::up(&Options {
        netns: true,
        ..Options::default()
    });
    let near = cluster.mount(1);
    let far = cluster.mount(2);
    sh(
        &near,
        "echo old | tee written mapped kept > log; sync written mapped kept log",
    );

    let [mut writer, mut mapper, mut survivor] =
        ["written", "mapped", "kept"].map(|name| worker(&far.join(name)));
    assert_eq!(
        [mapper.ask("store 0 bad"), survivor.ask("store 0 yes")],
        [ok(), ok()]
    );

    let hold = cluster.hold_write_behind(2);
    let mut logger = Session::start(&cluster);
    assert_eq!(
        logger.run(&format!(
            "echo lost >>n2/log && kill -STOP {}",
            daemon(&cluster, 2)
        )),
        Ok(())
    );

    cluster.verb("cut", &[2]);
    sh(
        &near,
        "echo new | dd of=mapped conv=notrunc,fsync; echo new | dd of=written conv=notrunc,fsync; \
         cat log",
    );

    // The daemon receives the write, and is frozen again when the programs die.
    drop(hold);
    cluster.verb("resume", &[2]);
    writer.tell("write 0 bad");
    assert_eq!(writer.answer(Duration::from_millis(300)), None);
    cluster.verb("pause", &[2]);
    for w in [&writer, &mapper] {
        kill(Pid::from_raw(w.pid().cast_signed()), Signal::SIGKILL).expect("it runs")
    }

    cluster.verb("heal", &[2]);
    cluster.verb("resume", &[2]);
    cluster.wait_healthy();
    assert!(writer.kill().is_ok() && mapper.kill().is_ok());
    assert_eq!(survivor.ask("sync 0"), ok());

    for mount in [&near, &far] {
        assert_eq!(
            sh(mount, "cat written mapped kept log"),
            "new\nnew\nyes\nold\n"
        );
    }

    assert!(
        logger.is_refused("cat n2/log"),
        "it would miss its own line"
    );
    assert!(logger.is_refused("mkdir n2/more"));

    cluster.wait_status(2, "the dropped page is a loss", SOON, |_| {
        pulsar(&cluster, 2, &["losses"]).contains("/mapped")
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_crash_drops_pages_of_killed_programs() {
    let Some(cluster) = cluster() else { return };
    sh(
        &cluster.mount(2),
        "echo old | tee mapped > kept; sync mapped kept",
    );

    let [mut mapper, mut survivor] =
        ["mapped", "kept"].map(|name| worker(&cluster.mount(1).join(name)));
    assert_eq!(
        [mapper.ask("store 0 bad"), survivor.ask("store 0 yes")],
        [ok(), ok()]
    );

    crash_at_once(&cluster, 1);
    // This signal leaves no SIGKILL pending.
    kill(Pid::from_raw(mapper.pid().cast_signed()), Signal::SIGTERM).expect("it runs");
    sh(
        &cluster.mount(2),
        "echo new | dd of=mapped conv=notrunc,fsync",
    );
    cluster.start(&[1]);
    assert_eq!(sh(&cluster.mount(1), "cat mapped"), "new\n");
    assert!(mapper.kill().is_ok());
    assert_eq!(survivor.ask("sync 0"), ok());
    assert_eq!(sh(&cluster.mount(2), "cat mapped kept"), "new\nyes\n");
}

/// A mail arrives as Maildir prescribes, and an editor saves by rename. Only the clean-up of these
/// calls is not durable.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_crash_after_fsync_raises_no_alarm() {
    let Some(cluster) = cluster() else { return };
    let mut agent = Session::start(&cluster);
    assert_eq!(
        agent.run("cd n1 && mkdir tmp new cur && echo old >text && sync tmp new cur text ."),
        Ok(())
    );

    let hold = cluster.hold_write_behind(1);
    let deliver =
        "echo mail >tmp/1 && sync tmp/1 && ln tmp/1 new/1 && sync new && rm tmp/1 && sync tmp";
    let save = "echo new >draft && sync draft && mv draft text && sync .";
    assert_eq!(
        agent.run(&format!(
            "{deliver} && {save} && kill -9 {}",
            daemon(&cluster, 1)
        )),
        Ok(())
    );

    drop(hold);
    cluster.start(&[1]);
    assert_eq!(
        agent.run("mv new/1 cur/1 && sync cur/1 text && grep -q mail cur/1 && grep -q new text"),
        Ok(())
    );
    assert_eq!(pulsar(&cluster, 1, &["losses"]), "no losses\n");
}

/// One crash takes a closed file's data from a script, and the lock of a job.
///
/// semantics.md: "No program silently sees a file go back."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn no_program_continues_on_lost_state() {
    let Some(cluster) = cluster() else { return };
    sh(
        &cluster.mount(1),
        "echo old | tee counter > lock; sync counter lock",
    );

    let hold = cluster.hold_write_behind(1);
    let [mut script, mut job] = [(); 2].map(|()| Session::start(&cluster));
    assert_eq!(job.run("exec 9<n1/lock && flock 9"), Ok(()));
    assert_eq!(
        script.run(&format!(
            "echo new >>n1/counter && kill -9 {}",
            daemon(&cluster, 1)
        )),
        Ok(())
    );

    sh(&cluster.mount(2), "flock -w 60 lock true");
    drop(hold);
    cluster.start(&[1]);
    assert!(script.is_refused("cat n1/counter"));
    assert_eq!(
        sh(&cluster.mount(1), "cat counter"),
        "old\n",
        "this session has never seen more"
    );
    assert!(job.is_refused("mkdir n1/result"));
    assert_eq!(job.run("exec 9<&- && mkdir n1/result"), Ok(()));
}

/// Each file has a mapper that is killed while the daemon is down, and a user that survives. That
/// of `open` has mapped nothing.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn survivors_keep_their_pages_or_fail() {
    let Some(cluster) = cluster() else { return };
    sh(
        &cluster.mount(2),
        "echo old | tee kept changed > open; sync kept changed open",
    );

    let workers = || ["kept", "changed", "open"].map(|name| worker(&cluster.mount(1).join(name)));
    let mut killed = workers();
    let mut survivors = workers();
    for survivor in &mut survivors[..2] {
        assert_eq!(
            [survivor.ask("store 0 one"), survivor.ask("sync 0")],
            [ok(), ok()]
        );
    }

    for mapper in &mut killed {
        assert_eq!(mapper.ask("store 0 two"), ok());
    }
    crash_at_once(&cluster, 1);
    for mapper in &killed {
        kill(Pid::from_raw(mapper.pid().cast_signed()), Signal::SIGKILL).expect("it runs")
    }

    assert!(killed[2].kill().is_ok());
    sh(
        &cluster.mount(2),
        "echo new | dd of=changed conv=notrunc,fsync",
    );
    cluster.start(&[1]);
    assert!(killed.iter_mut().all(|mapper| mapper.kill().is_ok()));
    assert_eq!(
        survivors.each_mut().map(|survivor| survivor.ask("sync 0")),
        [ok(), Err(libc::EIO), Err(libc::EIO)]
    );
    assert_eq!(
        survivors
            .each_mut()
            .map(|survivor| survivor.ask("read 0").err()),
        [None, Some(libc::EIO), Some(libc::EIO)]
    );
    assert_eq!(
        sh(&cluster.mount(2), "cat kept changed open"),
        "two\nnew\nold\n"
    );
}

/// semantics.md: "No descriptor and no working directory ever reaches the new file."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn old_descriptors_reach_no_new_file() {
    let Some(cluster) = cluster() else { return };
    let mount = cluster.mount(1);
    let other = cluster.mount(2);

    // The second node removes files that the first one holds: by their paths, and open while its
    // daemon is down.
    sh(
        &other,
        "mkdir old new; cd old; seq 60 | xargs touch; sync .",
    );

    let open = |n: u32| {
        let mut options = File::options();
        let file = options
            .append(true)
            .custom_flags(if n.is_multiple_of(2) { libc::O_PATH } else { 0 })
            .open(mount.join(format!("old/{n}")));
        file.and_then(|file| Ok((file.metadata()?.ino(), file)))
            .expect("a file")
    };
    let old: BTreeMap<u64, File> = (1..=60).map(open).collect();
    cluster.verb("crash", &[1]);
    sh(&other, "rm old/*; sync -f .");

    let mut reused = Vec::new();
    for n in (0..3000).map(|n| format!("new/{n}")) {
        let new = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(other.join(&n))
            .and_then(|file| file.metadata());
        reused.extend(
            Some((n, new.expect("a file").ino())).filter(|(_, number)| old.contains_key(number)),
        );
        if reused.len() == 40 {
            break;
        }
    }

    assert!(
        reused.len() > 10,
        "only {} numbers were used again",
        reused.len()
    );

    cluster.start(&[1]);
    let target = AtomicU64::new(reused[0].1);
    let changes = std::thread::scope(|scope| {
        let change = || {
            let mut changes = 0;
            while let Some(mut file) = old.get(&target.load(SeqCst)) {
                let by_path = format!("/proc/self/fd/{}", file.as_raw_fd());
                changes += usize::from(file.write(b"astray").is_ok());
                changes += usize::from(
                    fs::set_permissions(by_path, PermissionsExt::from_mode(0o666)).is_ok(),
                );
            }
            changes
        };
        let threads = [(); 3].map(|()| scope.spawn(change));
        let found = reused.iter().try_for_each(|(name, number)| {
            target.store(*number, SeqCst);
            fs::metadata(mount.join(name)).map(drop)
        });
        target.store(0, SeqCst);
        found.expect("the new files");
        threads.map(|thread| thread.join().expect("its end"))
    });

    assert_eq!(
        (
            changes,
            sh(&other, "find new -type f ! '(' -empty -perm 600 ')'").as_str()
        ),
        ([0; 3], "")
    );

    sh(
        &mount,
        &reused
            .iter()
            .map(|(name, _)| format!("echo new >>{name}; "))
            .collect::<String>(),
    );
}
