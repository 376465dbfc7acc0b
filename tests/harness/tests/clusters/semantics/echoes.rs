//! The calls by which a daemon raises the events of other nodes change no file, and harm no
//! program. Node 1 changes the directory `in`, and node 2 watches it.

use crate::common::{pulsar, soon, write_synced};
use harness::cluster::{Options, RealCluster, clock, sh};
use harness::sys::{self, Mapping};
use nix::libc;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::{JoinHandle, scope, sleep};
use std::time::Duration;

struct Scene {
    inotify: OwnedFd,
    /// The directory on node 1.
    there: PathBuf,
    /// The directory on node 2.
    here: PathBuf,
    cluster: RealCluster,
}

type Events = Vec<(ReadFlags, String)>;

fn has(events: &Events, kind: ReadFlags, name: &str) -> bool {
    events
        .iter()
        .any(|(kinds, of)| kinds.contains(kind) && of == name)
}

impl Scene {
    /// `setup` fills the directory before the watch begins.
    fn new(setup: &str) -> Scene {
        let cluster = RealCluster::up(&Options::default());
        sh(
            &cluster.mount(1),
            &format!("mkdir in marks; cd in; {setup}; sync -f ."),
        );
        pulsar(&cluster, 1, &["fs", "set", "dev", "events=on"]);

        let scene = Scene {
            inotify: inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).unwrap(),
            there: cluster.mount(1).join("in"),
            here: cluster.mount(2).join("in"),
            cluster,
        };
        scene.watch(".");
        scene.watch("../marks");
        scene.events();
        scene
    }

    fn watch(&self, path: &str) {
        let reads = WatchFlags::ACCESS | WatchFlags::OPEN | WatchFlags::CLOSE_NOWRITE;
        inotify::add_watch(
            &self.inotify,
            self.here.join(path),
            WatchFlags::ALL_EVENTS - reads,
        )
        .unwrap();
    }

    fn queued_events(&self) -> Events {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(&self.inotify, &mut buffer);
        let mut events = Vec::new();
        while let Ok(event) = reader.next() {
            let name = event.file_name().unwrap_or_default().to_string_lossy();
            events.push((event.events(), name.into_owned()));
        }
        events
    }

    /// The events of all that node 1 has done since the last call.
    fn events(&self) -> Events {
        let mut events = self.queued_events();
        let mark = clock().as_nanos().to_string();
        fs::create_dir(self.there.join("../marks").join(&mark)).unwrap();
        soon("the last event arrives", || {
            events.extend(self.queued_events());
            has(&events, ReadFlags::CREATE, &mark)
        });
        events
    }

    /// Whether `status` on node 2 has a note with this code.
    fn has_note(&self, code: &str) -> bool {
        let status = self.cluster.status(2).expect("a status");
        status["notes"].to_string().contains(code)
    }

    /// Returns when new events arrive.
    fn await_echoes(&self) {
        self.queued_events();
        soon("echoes run", || !self.queued_events().is_empty());
    }

    fn daemon(&self, node: usize) -> Pid {
        let file = self
            .cluster
            .dir()
            .join(format!("state/n{node}/data/pulsard.pid"));
        let text = fs::read_to_string(file).unwrap();
        Pid::from_raw(text.split(' ').next().unwrap().parse().unwrap())
    }

    fn echo_process(&self) -> Option<i32> {
        let parent = format!("\nPPid:\t{}\n", self.daemon(2));
        fs::read_dir("/proc")
            .unwrap()
            .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
            .filter(|process| proc_file(*process, "comm") == "pulsar-echo\n")
            .find(|process| proc_file(*process, "status").contains(&parent))
    }

    /// Stops the process of the echoes during `work`, so that they come late.
    fn before_echoes<T>(&self, work: impl FnOnce() -> T) -> T {
        let thread = self.echo_process().expect("node 2 echoes");
        let trace = |request| {
            // SAFETY: these requests take no address.
            let result = unsafe { libc::ptrace(request, thread, 0_usize, 0_usize) };
            assert_eq!(result, 0);
        };
        trace(libc::PTRACE_SEIZE);
        trace(libc::PTRACE_INTERRUPT);
        // SAFETY: the call accepts a null pointer.
        unsafe { libc::waitpid(thread, std::ptr::null_mut(), libc::__WALL) };

        let _resume = AtEnd(|| trace(libc::PTRACE_DETACH));
        work()
    }
}

fn proc_file(thread: i32, name: &str) -> String {
    fs::read_to_string(format!("/proc/{thread}/{name}")).unwrap_or_default()
}

/// Runs a closure at its drop, also if the test fails.
struct AtEnd<F: Fn()>(F);

impl<F: Fn()> Drop for AtEnd<F> {
    fn drop(&mut self) {
        self.0();
    }
}

/// Repeats `step` in another thread during `work`.
fn amid(mut step: impl FnMut() + Send, work: impl FnOnce()) {
    let is_over = AtomicBool::new(false);
    scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(SeqCst) {
                step();
                sleep(Duration::from_millis(2));
            }
        });
        let _end = AtEnd(|| is_over.store(true, SeqCst));
        work();
    });
}

fn make_and_remove(dir: &Path) {
    fs::create_dir(dir.join("brief")).unwrap();
    fs::remove_dir(dir.join("brief")).unwrap();
}

/// The inode and its time of change. Each call that an echo repeats would alter one of them.
fn identity(path: &Path) -> Option<(u64, i64, i64)> {
    let found = fs::symlink_metadata(path).ok()?;
    Some((found.ino(), found.ctime(), found.ctime_nsec()))
}

fn names_in(dir: &Path) -> Vec<String> {
    sh(dir, "ls -A").lines().map(String::from).collect()
}

#[test]
#[ignore = "long: a further case"]
fn echoes_change_nothing_when_the_watcher_dies() {
    let scene = Scene::new("touch kept");
    scene.watch("kept");
    let Scene { cluster, there, .. } = &scene;

    let mut record = BTreeMap::new();
    let mut turn = 0;
    let change = || {
        turn = (turn + 1) % 20;
        let name = if turn == 0 {
            "kept".into()
        } else {
            format!("f{turn}")
        };
        let path = there.join(&name);
        if let Some(left) = record.get(&name) {
            assert_eq!(identity(&path), *left, "{name} has changed by itself");
            if turn != 0 {
                fs::remove_file(&path).unwrap();
                File::create_new(there.join("new")).unwrap();
                fs::rename(there.join("new"), &path).unwrap();
            }
        }
        fs::write(&path, &name).unwrap();
        make_and_remove(there);
        record.insert(name, identity(&path));
        sleep(Duration::from_millis(5));
    };
    amid(change, || {
        for _ in 0..harness::size("PULSAR_ECHO_KILLS", 2) {
            scene.await_echoes();
            cluster.verb("crash", &[2]);
            cluster.start(&[2]);
        }
        cluster.wait_healthy();
        scene.await_echoes();
        pulsar(cluster, 2, &["restart"]);
        scene.await_echoes();
        cluster.stop(&[2]);
        cluster.start(&[2]);
    });

    scene.events();
    let names = names_in(&scene.here).into_iter();
    let tree = names.map(|name| (name.clone(), identity(&scene.here.join(name))));
    assert_eq!(BTreeMap::from_iter(tree), record);
    cluster.fsck(3);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn echoes_change_nothing_when_the_writer_dies() {
    let scene = Scene::new("true");
    let cluster = &scene.cluster;
    for round in 0..harness::size("PULSAR_ECHO_KILLS", 1) {
        // Each step removes a name, and makes it again. A new session may write after a loss.
        let script = format!(
            "i=0; while f={round}-$i && : >$f && rm $f && echo $f >$f.new && mv $f.new $f &&
                sync $f .; do echo $f; i=$((i + 1)); done"
        );
        let mut writer = Command::new("setsid");
        writer.args(["sh", "-c", &script]).current_dir(&scene.there);
        let writer = writer
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let tenth = format!("{round}-10");
        soon("ten files are heard of", || {
            has(&scene.queued_events(), ReadFlags::MOVED_TO, &tenth)
        });
        cluster.kill(&[1]);
        let synced = String::from_utf8(writer.wait_with_output().unwrap().stdout).unwrap();
        cluster.start(&[1]);
        cluster.wait_healthy();
        scene.events();

        for name in synced.lines() {
            assert_eq!(
                fs::read_to_string(scene.here.join(name)).unwrap().trim(),
                name
            );
        }
        let unfinished = format!("{round}-{}", synced.lines().count());
        for name in names_in(&scene.here) {
            let is_made = synced.lines().any(|line| line == name)
                || name.trim_end_matches(".new") == unfinished;
            assert!(is_made || !name.starts_with(&format!("{round}-")), "{name}");
        }
    }
    cluster.fsck(3);
}

/// Freezes node 3 with the directory's token, and lists the directory. The kernel repeats no
/// listing after an error. Returns `None` if another node has taken the token in between.
fn blocked_listing(scene: &Scene) -> Option<JoinHandle<io::Result<Vec<fs::DirEntry>>>> {
    let listing = fs::read_dir(&scene.here).unwrap();
    sh(&scene.cluster.mount(3), "mkdir in/x; rmdir in/x; sync -f .");
    kill(scene.daemon(3), Signal::SIGSTOP).unwrap();

    let holder = std::thread::spawn(move || listing.collect());
    // The others declare node 3 dead after 3 s.
    sleep(Duration::from_millis(500));
    if holder.is_finished() {
        kill(scene.daemon(3), Signal::SIGCONT).unwrap();
        return None;
    }
    Some(holder)
}

/// The echo waits for a lock whose holder waits for the next daemon.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_blocked_echo_outlives_its_daemon_harmlessly() {
    let scene = Scene::new("touch victim");
    let Scene { cluster, here, .. } = &scene;
    let thread = scene.echo_process().unwrap();

    // Only the first echo in a directory needs its token.
    make_and_remove(&scene.there);
    scene.events();

    let holder = scene.before_echoes(|| {
        sh(&scene.there, "rm victim; echo new >victim; sync -f .");
        let mut holder = None;
        soon("a listing has the lock", || {
            holder = blocked_listing(&scene);
            holder.is_some()
        });
        holder.unwrap()
    });
    soon("the echo waits for it", || {
        proc_file(thread, "stat").contains(") D ")
    });
    kill(scene.daemon(2), Signal::SIGKILL).unwrap();
    kill(scene.daemon(3), Signal::SIGCONT).unwrap();
    cluster.start(&[2]);

    let listed = holder.join().unwrap();
    if crate::costs::requests::linux_is_at_least([6, 9]) {
        assert_eq!(listed.unwrap().len(), 1);
    }
    scene.events();
    assert_eq!(sh(here, "cat victim").trim(), "new");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn mounts_with_foreign_ids_get_no_echoes() {
    let scene = Scene::new("touch victim");
    let cluster = &scene.cluster;
    sys::unmount(&cluster.mount(2)).unwrap();
    soon("the process ends with its mount", || {
        scene.echo_process().is_none()
    });
    let program = cluster.program().display();
    let line =
        format!("unshare --pid --fork '{program}' --config state/n2/pulsar.toml mount dev n2");
    sh(cluster.dir(), &line);
    scene.watch(".");

    sh(&scene.there, "rm victim; echo new >victim");
    soon("status says why", || {
        cluster.status(2).is_some_and(|status| {
            status
                .to_string()
                .contains("cannot recognise its own calls")
        })
    });
    assert!(!has(&scene.queued_events(), ReadFlags::DELETE, "victim"));
    assert_eq!(sh(&scene.here, "cat victim; rm victim").trim(), "new");
    assert!(names_in(&scene.there).is_empty());
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn echoes_end_with_setting_and_mount() {
    let scene = Scene::new("true");
    let cluster = &scene.cluster;
    amid(
        || make_and_remove(&scene.there),
        || {
            for _ in 0..3 {
                scene.await_echoes();
                sys::unmount(&cluster.mount(2)).expect("no echo keeps the mount busy");
                soon("the connection ends", || {
                    has(&scene.queued_events(), ReadFlags::UNMOUNT, "")
                });
                pulsar(
                    cluster,
                    2,
                    &["mount", "dev", cluster.mount(2).to_str().unwrap()],
                );
                scene.watch(".");
            }
            scene.await_echoes();
            pulsar(cluster, 1, &["fs", "set", "dev", "events=off"]);
            soon("the process ends", || scene.echo_process().is_none());
        },
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn echoes_hinder_no_remount() {
    let scene = Scene::new("true");
    let mount = scene.cluster.mount(2);
    let remount = |options| {
        let args = ["mount", "dev", mount.to_str().unwrap(), "-o", options];
        pulsar(&scene.cluster, 2, &args);
    };
    amid(
        || make_and_remove(&scene.there),
        || {
            for _ in 0..5 {
                scene.await_echoes();
                remount("remount,ro");
                remount("remount,rw");
            }
        },
    );
}

/// The new size makes the echo's own thread write the page back.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn echoes_swallow_no_mapped_stores() {
    let scene = Scene::new("head -c 4096 /dev/zero >file");
    let file = sys::open(&scene.here.join("file"), true, 0).unwrap();
    let mut mapping = Mapping::new(&file, 4096, true).unwrap();
    let writer = File::options().write(true).open(scene.there.join("file"));
    let writer = writer.unwrap();
    for round in 0..10 {
        mapping.store(round, b"x").unwrap();
        writer.write_all_at(b"y", 4096 + round as u64).unwrap();
        scene.events();
    }

    mapping.sync().unwrap();
    assert_eq!(
        sh(&scene.there, "tr -d '\\0' <file").trim(),
        "xxxxxxxxxxyyyyyyyyyy"
    );
}

#[test]
#[ignore = "long: a further case"]
fn echoes_bring_no_old_size_back() {
    const PAGES: usize = 1000;
    let scene = Scene::new("touch file");
    let grower = sys::open(&scene.there.join("file"), true, 0).unwrap();
    let file = sys::open(&scene.here.join("file"), true, 0).unwrap();
    let mut mapping = Mapping::new(&file, PAGES * 4096, true).unwrap();
    // The thread then processes its replies late.
    let thread = scene.echo_process().unwrap();
    sh(Path::new("/"), &format!("chrt --idle --pid 0 {thread}"));

    // On a busy machine, each step can wait long for that thread.
    let end = clock() + Duration::from_secs(20);
    let mut page = 0;
    while page < PAGES && clock() < end {
        let size = (page as u64 + 1) * 4096;
        grower.set_len(size).unwrap();
        assert_eq!(file.metadata().unwrap().len(), size);
        mapping.store(page * 4096, b"x").unwrap();
        page += 1;
    }
    sh(Path::new("/"), &format!("chrt --other --pid 0 {thread}"));
    assert!(has(&scene.events(), ReadFlags::MODIFY, "file"));
    mapping.sync().unwrap();
    assert_eq!(sh(&scene.there, "tr -cd x <file").len(), page);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn echoes_bring_no_old_mode_back() {
    let scene = Scene::new("true");
    amid(
        || make_and_remove(&scene.there),
        || {
            scene.await_echoes();
            for mode in [0o700, 0o755].repeat(40) {
                fs::set_permissions(&scene.there, Permissions::from_mode(mode)).unwrap();
                let opened = sys::as_user(1000, || File::open(&scene.here));
                assert_eq!(opened.is_ok(), mode == 0o755, "{opened:?}");
                assert_eq!(fs::metadata(&scene.here).unwrap().mode() & 0o777, mode);
            }
        },
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn directories_survive_an_undone_removal() {
    let scene = Scene::new("mkdir back");
    let cluster = &scene.cluster;
    scene.watch("back");

    // The echo of `first` keeps node 2 from asking for a token, which would save the removal.
    sh(&scene.there, "mkdir earlier");
    scene.events();
    scene.before_echoes(|| {
        let _hold = cluster.hold_write_behind(1);
        fs::create_dir(scene.there.join("first")).unwrap();
        fs::remove_dir(scene.there.join("back")).unwrap();
        cluster.kill(&[1]);
    });
    cluster.start(&[1]);
    assert!(!has(&scene.events(), ReadFlags::DELETE_SELF, ""));

    sh(&scene.here, "mkdir back/own");
    sh(&scene.there, "mkdir back/foreign");
    assert!(has(&scene.events(), ReadFlags::CREATE, "foreign"));
}

/// The echo of the first rename finds the directory at the new name, and brings it back to the old.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn late_echoes_spare_a_returning_directory() {
    let scene = Scene::new("mkdir -p site/inner");
    let Scene { here, there, .. } = &scene;
    let _unmount = AtEnd(|| _ = sys::unmount(&here.join("site/inner")));
    sh(here, "mount -t tmpfs none site/inner");
    scene.before_echoes(|| {
        sh(there, "mkdir first; mv site old");
        sh(here, "[ ! -e site ]");
        sh(there, "mv old site");
    });
    scene.events();
    sh(here, "mountpoint site/inner");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn late_echoes_spare_mounts_and_working_directories() {
    let scene = Scene::new("mkdir ../outside");
    let Scene { here, there, .. } = &scene;
    let inner = here.join("mounted/inner");
    let _unmount = AtEnd(|| _ = sys::unmount(&inner));
    let (mut program, opened) = scene.before_echoes(|| {
        sh(there, "mkdir -p mounted/inner made opened; mv made entered");
        sh(here, "mount -t tmpfs none mounted/inner");
        let mut program = Command::new("cat");
        program
            .current_dir(here.join("entered"))
            .stdin(Stdio::piped());
        (
            program.spawn().unwrap(),
            File::open(here.join("opened")).unwrap(),
        )
    });

    let events = scene.events();
    let cwd = format!("/proc/{}/cwd", program.id());
    assert_eq!(fs::read_link(&cwd).unwrap(), here.join("entered"));
    let descriptor = format!("/proc/self/fd/{}", opened.as_raw_fd());
    assert_eq!(fs::read_link(descriptor).unwrap(), here.join("opened"));
    sh(here, "mountpoint mounted/inner");
    for (kind, name) in [
        (ReadFlags::ATTRIB, "mounted"),
        (ReadFlags::ATTRIB, "entered"),
        (ReadFlags::CREATE, "opened"),
    ] {
        assert!(has(&events, kind, name), "{kind:?} {name}: {events:?}");
    }
    assert!(!has(&events, ReadFlags::MOVED_FROM, "made"), "{events:?}");
    assert!(scene.has_note("events_missed"));

    // The kernel has never had the new parent.
    sh(there, "mv entered ../outside");
    assert!(has(&scene.events(), ReadFlags::MOVED_FROM, "entered"));
    assert_eq!(
        fs::read_link(&cwd).unwrap(),
        scene.cluster.mount(2).join("outside/entered")
    );
    program.wait().unwrap();
}

/// Programs use the new names in other directories, and one moves with its folder.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn renames_keep_both_halves_beside_equal_names() {
    let scene = Scene::new("mkdir -p new alice/photos inbox/album db; touch db/config saved");
    let Scene { here, there, .. } = &scene;
    scene.watch("inbox");
    let bind = scene.cluster.dir().join("bind");
    let _unmount = AtEnd(|| _ = sys::unmount(&bind));
    sh(
        scene.cluster.dir(),
        "touch bind; mount --bind n2/in/db/config bind",
    );
    let mut programs = ["alice/photos", "inbox/album"].map(|name| {
        let mut program = Command::new("cat");
        program.current_dir(here.join(name)).stdin(Stdio::piped());
        program.spawn().unwrap()
    });
    let _reader = File::open(here.join("saved")).unwrap();

    scene.before_echoes(|| {
        sh(there, "mkdir first; mv new photos");
        sh(here, "test -d photos");
    });
    let mut events = scene.events();
    sh(there, "mv saved config; mv inbox/album .");
    events.extend(scene.events());

    for (old, new) in [("new", "photos"), ("saved", "config"), ("album", "album")] {
        assert!(has(&events, ReadFlags::MOVED_FROM, old), "{events:?}");
        assert!(has(&events, ReadFlags::MOVED_TO, new), "{events:?}");
    }
    assert!(!scene.has_note("events_missed"));
    for (program, path) in programs.iter_mut().zip(["alice/photos", "album"]) {
        let cwd = fs::read_link(format!("/proc/{}/cwd", program.id()));
        assert_eq!(cwd.unwrap(), here.join(path));
        program.wait().unwrap();
    }
}

/// The kernel has last found the file under its other name.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn echoes_spare_mounts_on_hard_links() {
    let scene = Scene::new("touch covered; ln covered ../link");
    let Scene { here, there, .. } = &scene;
    let _unmount = AtEnd(|| _ = sys::unmount(&here.join("covered")));
    sh(here, "mount --bind /dev/null covered; test -f ../link");
    // The next daemon does not know under which names the kernel has the file.
    pulsar(&scene.cluster, 2, &["restart"]);
    sh(here, "test -f ../link");

    sh(there, "echo text >covered");
    assert!(has(&scene.events(), ReadFlags::CLOSE_WRITE, "covered"));
    sh(here, "test -c covered");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn working_directories_follow_an_exchange() {
    let scene = Scene::new("mkdir -p a b/inner");
    let Scene { here, there, .. } = &scene;
    let _unmount = AtEnd(|| {
        for path in ["a/inner", "b/inner"] {
            let _ = sys::unmount(&here.join(path));
        }
    });
    sh(here, "mount -t tmpfs none b/inner");
    let mut programs = ["a", "b"].map(|name| {
        let mut program = Command::new("cat");
        program.current_dir(here.join(name)).stdin(Stdio::piped());
        program.spawn().unwrap()
    });
    scene.before_echoes(|| {
        sh(there, "mkdir first");
        sys::rename(&there.join("a"), &there.join("b"), libc::RENAME_EXCHANGE).unwrap();
        sh(there, "mv b a/b");
    });

    let events = scene.events();
    for name in ["a", "b"] {
        assert!(has(&events, ReadFlags::MOVED_TO, name), "{events:?}");
    }
    sh(here, "mountpoint a/inner");
    for (program, path) in programs.iter_mut().zip(["a/b", "a"]) {
        let cwd = fs::read_link(format!("/proc/{}/cwd", program.id()));
        assert_eq!(cwd.unwrap(), here.join(path));
        program.wait().unwrap();
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn programs_start_amid_echoes_of_close() {
    let scene = Scene::new("cp /bin/true program");
    let close = || {
        drop(
            File::options()
                .write(true)
                .open(scene.there.join("program"))
                .unwrap(),
        )
    };
    amid(close, || scene.await_echoes());

    // A true writer would rightly get `ETXTBSY` beside the program. So the two take turns, and each
    // echo arrives during the following starts.
    for _ in 0..50 {
        close();
        for _ in 0..2 {
            let status = Command::new(scene.here.join("program")).status();
            assert!(status.unwrap().success());
        }
    }

    scene.events();
    close();
    soon("an ended program gets its event", || {
        has(&scene.queued_events(), ReadFlags::CLOSE_WRITE, "program")
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn late_echoes_leave_no_false_name_cached() {
    let scene = Scene::new("echo x >file");
    scene.watch("file");
    let present = || ["file", "away", "brief"].map(|name| scene.here.join(name).exists());
    scene.before_echoes(|| {
        sh(
            &scene.there,
            "mv file away; chmod 600 away; mv away file; touch brief; rm brief",
        );
        // Names get a lifetime again 2 s after a change.
        for _ in 0..30 {
            present();
            sleep(Duration::from_millis(100));
        }
    });

    amid(
        || assert_eq!(present(), [true, false, false]),
        || {
            let events = scene.events();
            for kind in [
                ReadFlags::MOVED_TO,
                ReadFlags::ATTRIB,
                ReadFlags::MOVED_FROM,
            ] {
                assert!(has(&events, kind, "away"), "{kind:?}: {events:?}");
            }
            assert!(has(&events, ReadFlags::DELETE, "brief"), "{events:?}");
        },
    );
    assert_eq!(present(), [true, false, false]);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn fanotify_gets_real_files() {
    const DESCRIPTOR: usize = std::mem::offset_of!(libc::fanotify_event_metadata, fd);
    let scene = Scene::new("true");

    // Many watches make each scan expensive. After a few, the daemon's table stays outdated.
    let elsewhere = tempfile::tempdir_in("/dev/shm").unwrap();
    for number in 0..8000 {
        let file = elsewhere.path().join(number.to_string());
        File::create(&file).unwrap();
        inotify::add_watch(&scene.inotify, file, WatchFlags::MOVE_SELF).unwrap();
    }
    for _ in 0..30 {
        scene.events();
    }

    let path = sys::c_path(&scene.here).unwrap();
    // SAFETY: the path outlives the calls, and nothing else owns the new descriptor.
    let mut group = unsafe {
        let group = libc::fanotify_init(libc::FAN_NONBLOCK | libc::FAN_CLOEXEC, 0);
        let mask = libc::FAN_CLOSE_WRITE | libc::FAN_EVENT_ON_CHILD;
        assert_eq!(
            libc::fanotify_mark(
                group,
                libc::FAN_MARK_ADD,
                mask,
                libc::AT_FDCWD,
                path.as_ptr()
            ),
            0
        );
        File::from_raw_fd(group)
    };

    write_synced(&scene.there.join("upload"), b"contents");
    let mut event = [0; size_of::<libc::fanotify_event_metadata>()];
    soon("the scanner hears of the file", || {
        match group.read(&mut event) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => false,
            read => read.expect("the kernel can open the file") > 0,
        }
    });
    let number = i32::from_ne_bytes(*event[DESCRIPTOR..].first_chunk().unwrap());
    // SAFETY: the kernel has just opened this descriptor for the reader of the event.
    let file = unsafe { File::from_raw_fd(number) };
    assert_eq!(io::read_to_string(file).unwrap(), "contents");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn removed_trees_report_each_file() {
    let scene =
        Scene::new("mkdir -p tree/sub; for i in $(seq 20); do touch tree/$i tree/sub/$i; done");
    for path in ["tree", "tree/sub", "tree/1"] {
        scene.watch(path);
    }
    scene.before_echoes(|| {
        sh(&scene.there, "mkdir first; rm -r tree");
        // The kernel now has no path to the watched inodes.
        sh(&scene.here, "test ! -e tree");
    });

    let events = scene.events();
    let count = |kind| {
        events
            .iter()
            .filter(|(kinds, _)| kinds.contains(kind))
            .count()
    };
    assert_eq!(
        [ReadFlags::DELETE, ReadFlags::DELETE_SELF].map(count),
        [42, 3],
        "{events:?}"
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn restored_directories_work_after_their_echo() {
    let scene = Scene::new("mkdir back; touch back/file");
    scene.watch("back");
    let _keeps_inode = sys::open(&scene.here.join("back"), false, libc::O_PATH).unwrap();
    pulsar(&scene.cluster, 1, &["snapshot", "create", "dev", "whole"]);
    sh(&scene.there, "rm -r back");
    assert!(has(&scene.events(), ReadFlags::DELETE, "back"));

    let restore = ["snapshot", "restore", "dev", "whole", "/in", "--yes"];
    pulsar(&scene.cluster, 1, &restore);
    scene.events();
    sh(&scene.here, "cat back/file && mkdir back/new");
}

#[test]
#[ignore = "long: a further case"]
fn echoes_cost_absent_writers_nothing() {
    let scene = Scene::new("echo a >log");
    let cluster = &scene.cluster;
    let _idle = File::open(scene.here.join("log")).unwrap();
    let hold = cluster.hold_write_behind(1);
    scene.before_echoes(|| {
        // Once node 2 notes the stall, node 1 has long answered its last question. So all later
        // records come in one answer, and the event of the first proves that the write's is there.
        sh(&scene.there, "mkdir ../marks/first");
        soon("the echo stalls", || scene.has_note("events_not_raised"));

        // These echoes give the test the time to stop node 1 before node 2 asks for the token.
        let line = "cd ../marks; mkdir $(seq 500); echo b >>../in/log";
        sh(&scene.there, line);
    });
    let mut events = Events::new();
    let mut await_event = |kind, name| {
        soon(name, || {
            events.extend(scene.queued_events());
            has(&events, kind, name)
        });
    };
    await_event(ReadFlags::CREATE, "1");
    kill(scene.daemon(1), Signal::SIGSTOP).unwrap();
    await_event(ReadFlags::MODIFY, "log");

    drop(hold);
    kill(scene.daemon(1), Signal::SIGCONT).unwrap();
    cluster.wait_healthy();
    assert_eq!(fs::read(scene.there.join("log")).unwrap(), b"a\nb\n");
}
