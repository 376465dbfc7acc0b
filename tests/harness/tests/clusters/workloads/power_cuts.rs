//! Real programs lose their machine's power at a random moment, on Pulsar and on ext4. Their own
//! checks then judge their files. `tests/programs/power-cuts` has a script for each program.
//!
//! Several programs share a cut, but no `fsync` of one may save another. So each has a directory
//! and a session of its own on Pulsar, and a whole ext4 of its own.

use crate::common::{LONG, soon};
use crate::semantics::always_cached;
use cluster::prng::Prng;
use harness::LATE;
use harness::cluster::{Options, Output, RealCluster, clock, run, sh};
use harness::sys::{is_installed, shut_down_ext4};
use nix::mount::{MntFlags, umount, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../programs/power-cuts");
/// The moments of the cuts spread over at least this time, in which write-behind begins and ends.
const SPREAD_MIN: Duration = Duration::from_secs(2);
/// The spread of [`Moment::AfterRound`]. Write-behind begins later.
const SHORT_SPREAD: Duration = Duration::from_millis(50);

/// When the power fails, after each program has confirmed a round.
#[derive(Clone, Copy)]
enum Moment {
    /// At any step of the programs.
    Any,
    /// Just after a round of the first program, while its last changes are unwritten. On a busy
    /// machine, that time is too small a part of a round for chance to find it.
    AfterRound,
}

/// A script with its directories on one file system.
struct Program {
    /// `SCRIPT` or `SCRIPT:VARIANT`.
    name: &'static str,
    dir: PathBuf,
    /// The same directory, where the check finds it after a cut.
    dir_after_cut: PathBuf,
    /// A directory that no cut reaches.
    side: PathBuf,
    losses: u32,
}

/// A program at work. The drop kills all its processes.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Program {
    fn new(name: &'static str, dir: PathBuf, dir_after_cut: PathBuf, side: PathBuf) -> Program {
        fs::create_dir_all(&side).expect("a side directory");
        Program {
            name,
            dir,
            dir_after_cut,
            side,
            losses: 0,
        }
    }

    /// The namespaces take all processes and their shared memory with them when the command ends.
    fn command(&self, phase: &str, dir: &Path) -> Command {
        let mut command = Command::new("unshare");
        command.args(["--pid", "--ipc", "--kill-child", "setsid"]);
        command.arg(Path::new(SCRIPTS).join("run.sh"));
        command.args([self.name, phase]).arg(dir).arg(&self.side);
        command
    }

    fn prepare(&self) {
        fs::create_dir_all(&self.dir).expect("a directory");
        let output = run(self.command("prepare", &self.dir), LONG).expect(self.name);
        assert_eq!(output.code, 0, "{}: {}", self.name, output.errors);
        sh(&self.dir, "sync -f .");
    }

    fn start(&self) -> Running {
        let log = |name| File::create(self.side.join(name)).expect("a log");
        let mut command = self.command("work", &self.dir);
        command.stdin(Stdio::null());
        command.stdout(log("confirmed")).stderr(log("errors"));
        Running(command.spawn().expect(self.name))
    }

    /// The number of rounds that the program has confirmed. It must still run.
    fn confirmed(&self, running: &mut Running) -> usize {
        let log = |name| fs::read_to_string(self.side.join(name)).expect("a log");
        let end = running.0.try_wait().expect("a child");
        assert_eq!(end, None, "{} has ended: {}", self.name, log("errors"));
        log("confirmed").lines().count()
    }

    fn check(&self, confirmed: usize) -> Output {
        let mut command = self.command("check", &self.dir_after_cut);
        command.arg(confirmed.to_string());
        run(command, LONG).expect(self.name)
    }
}

/// The machine on which the programs run.
trait Machine {
    /// Cuts the power. Afterwards the checks can read what has survived.
    fn cut(&self, running: Vec<Running>);
    /// Lets programs run again.
    fn boot(&self);
}

fn first_daemon(cluster: &RealCluster) -> Pid {
    let path = cluster.dir().join("state/n1/data/pulsard.pid");
    let text = fs::read_to_string(path).expect("the daemon runs");
    let number = text.split_whitespace().next().expect("a process");
    Pid::from_raw(number.parse().expect("a number"))
}

/// The first node dies. It stays down during the checks, so nothing in its memory or on its disk
/// helps them.
impl Machine for RealCluster {
    fn cut(&self, running: Vec<Running>) {
        kill(first_daemon(self), Signal::SIGSTOP).expect("the daemon runs");
        drop(running);
        self.kill(&[1]);
    }

    fn boot(&self) {
        self.start(&[1]);
        self.wait_healthy();
    }
}

/// Directories that each have an `image` of ext4 with default settings, and its `mount`.
struct Ext4(Vec<PathBuf>);

impl Ext4 {
    /// Makes a further file system, and returns its mount.
    fn add(&mut self, dir: PathBuf) -> PathBuf {
        let mount = dir.join("mount");
        fs::create_dir_all(&mount).expect("a mount point");
        sh(&dir, "truncate -s 512M image; mkfs.ext4 -q image");
        sh(&dir, "mount -o loop image mount");
        self.0.push(dir);
        mount
    }
}

impl Machine for Ext4 {
    fn cut(&self, running: Vec<Running>) {
        for dir in &self.0 {
            shut_down_ext4(&dir.join("mount")).expect("ext4 shuts down");
        }
        drop(running);

        for dir in &self.0 {
            soon("the programs have ended", || {
                umount(&dir.join("mount")).is_ok()
            });
            // Another mount namespace may keep the dead ext4, so the program continues on a copy.
            sh(dir, "cp image copy; mv copy image");
            sh(dir, "mount -o loop image mount");
        }
    }

    fn boot(&self) {}
}

impl Drop for Ext4 {
    fn drop(&mut self) {
        for dir in &self.0 {
            let _ = umount2(&dir.join("mount"), MntFlags::MNT_DETACH);
        }
    }
}

/// Runs the programs, cuts the power once, and counts their losses.
fn cut_once(machine: &dyn Machine, programs: &mut [Program], moment: Moment, random: &mut Prng) {
    for program in &*programs {
        program.prepare();
    }

    let begun = clock();
    let mut running = Vec::from_iter(programs.iter().map(Program::start));
    let mut progress = || {
        let pairs = programs.iter().zip(&mut running);
        Vec::from_iter(pairs.map(|(program, running)| program.confirmed(running)))
    };
    let mut before = progress();
    loop {
        std::thread::sleep(Duration::from_millis(20));
        let rounds = progress();
        if !rounds.contains(&0) && rounds[0] > before[0] {
            break;
        }
        assert!(clock() < begun + LONG, "{LATE}no progress after {rounds:?}");
        before = rounds;
    }

    let spread = match moment {
        // The slowest program has needed this time for one round.
        Moment::Any => clock().saturating_sub(begun).max(SPREAD_MIN),
        Moment::AfterRound => SHORT_SPREAD,
    };
    let pause_ms = random.below(spread.as_millis() as u64);
    std::thread::sleep(Duration::from_millis(pause_ms));
    let confirmed = progress();
    machine.cut(running);
    println!("a cut after {confirmed:?} rounds");

    for (program, confirmed) in programs.iter_mut().zip(confirmed) {
        let Output { code, text, errors } = program.check(confirmed);
        if code != 0 {
            let dir = &program.dir_after_cut;
            println!("{} fails in {}:", program.name, dir.display());
            println!("{text}{errors}{}", sh(dir, "find . -type f | head -n 50"));
            program.losses += 1;
            fs::remove_dir_all(dir).expect("the damaged files go");
        }
    }
    machine.boot();
}

/// A program that this script needs, and that is not installed.
fn lacking(name: &str) -> Option<String> {
    let script = name.split_once(':').map_or(name, |(script, _)| script);
    let text = fs::read_to_string(format!("{SCRIPTS}/{script}.sh")).expect("a script");
    let needs = text.lines().find_map(|line| line.strip_prefix("# needs: "));
    let mut needs = needs.expect("a script names what it needs").split(' ');
    needs.find(|need| !is_installed(need)).map(String::from)
}

/// Prints the losses on both file systems. Pulsar must have none, even where ext4 has some.
fn compare(names: &[&'static str], usual_cuts: u32) {
    cut_power(RealCluster::up, names, usual_cuts, Beside::Ext4);
}

/// The file system whose losses a test prints for comparison. No verdict depends on them.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Beside {
    Nothing,
    Ext4,
}

fn cut_power(
    up: fn(&Options) -> RealCluster,
    names: &[&'static str],
    usual_cuts: u32,
    beside: Beside,
) {
    if let Some(need) = names.iter().copied().find_map(lacking) {
        let why = format!("{need} is not installed");
        assert!(std::env::var_os("PULSAR_TEST_ALL").is_none(), "{why}");
        return harness::skip(&why);
    }

    let cluster = up(&Options::default());
    let mut ext4 = Ext4(Vec::new());
    let mut on_pulsar = Vec::new();
    let mut on_ext4 = Vec::new();
    for (number, name) in names.iter().enumerate() {
        let own = |parent: &str| cluster.dir().join(parent).join(number.to_string());
        on_pulsar.push(Program::new(name, own("n1"), own("n2"), own("side")));
        if beside == Beside::Ext4 {
            let dir = ext4.add(own("ext4")).join("files");
            on_ext4.push(Program::new(name, dir.clone(), dir, own("ext4-side")));
        }
    }

    let cuts = harness::size("PULSAR_CUTS", usual_cuts);
    let mut random = Prng::new(clock().as_nanos() as u64);
    let moments = [Moment::AfterRound, Moment::Any].into_iter().cycle();
    for moment in moments.take(cuts as usize) {
        cut_once(&cluster, &mut on_pulsar, moment, &mut random);
        if beside == Beside::Ext4 {
            cut_once(&ext4, &mut on_ext4, moment, &mut random);
        }
    }

    println!("| losses in {cuts} cuts | Pulsar | ext4 |");
    for (number, ours) in on_pulsar.iter().enumerate() {
        let theirs = on_ext4.get(number);
        let theirs = theirs.map_or("-".into(), |program| program.losses.to_string());
        println!("| {} | {} | {theirs} |", ours.name, ours.losses);
    }
    let is_whole = on_pulsar.iter().all(|program| program.losses == 0);
    assert!(is_whole, "programs have lost old data on Pulsar");
    cluster.fsck(2);
}

const GIT_AND_SQLITE: [&str; 4] = ["git:all", "git", "sqlite:delete", "sqlite:wal"];

#[test]
#[ignore = "long: a further case"]
fn git_and_sqlite_survive_power_cuts() {
    cut_power(RealCluster::up, &GIT_AND_SQLITE, 2, Beside::Nothing);
}

#[test]
#[ignore = "long: repeats the cuts"]
fn git_and_sqlite_survive_many_cuts() {
    compare(&GIT_AND_SQLITE, 10);
}

#[test]
#[ignore = "long: repeats the cuts"]
fn cached_databases_survive_power_cuts() {
    let names = ["postgres", "sqlite:delete", "sqlite:wal"];
    cut_power(always_cached, &names, 10, Beside::Nothing);
}

#[test]
#[ignore = "long: needs further programs"]
fn further_programs_survive_power_cuts() {
    let names = [
        "rsync:fsync",
        "lmdb",
        "postgres",
        "restic",
        "maildir",
        "logrotate",
        "rsync",
    ];
    compare(&names, 6);
}

/// dpkg and fdm each have a cluster of their own, because only the first program of a comparison
/// meets cuts just after its rounds.
#[test]
#[ignore = "long: needs further programs"]
fn dpkg_survives_power_cuts() {
    compare(&["dpkg"], 4);
}

#[test]
#[ignore = "long: needs further programs"]
fn a_mail_fetcher_survives_power_cuts() {
    compare(&["fdm"], 4);
}

/// Each command is a process of its own, and the `sync` takes the last change to the disks at once.
///
/// semantics.md: "No crash takes an original before its successor has its name."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_script_keeps_original_or_successor() {
    let cluster = RealCluster::up(&Options::default());
    // The `fsync` of a directory would flush the successor by itself, so only the last script has
    // one.
    let scripts = [
        "mv a/tmp a/new; rm b/old; touch b/next; sync b/next",
        "mv a/tmp a/new; mv b/tmp b/old; sync b/old",
        "ln a/tmp a/new; mv b/tmp b/new; sync b/new",
        "mv a/tmp a/new; : >b/old; sync b/old",
        "mv a/tmp a/new; mv b/old c/old; sync c/old",
        "mv a/tmp a/new; sync b",
    ];
    for script in scripts {
        let setup = "rm -rf a b c; mkdir a b c; echo data | tee a/tmp b/tmp b/old; sync -f .";
        let daemon = first_daemon(&cluster);
        let line = format!("{setup}; {script}; cd /; kill -STOP {daemon}");
        sh(&cluster.mount(1), &line);
        cluster.kill(&[1]);

        let successor = fs::read_to_string(cluster.mount(2).join("a/new"));
        assert_eq!(successor.ok().as_deref(), Some("data\n"), "{script}");
        cluster.boot();
    }
}

/// These are the calls of `restic prune`. The next backup would skip all data that the old index
/// lists, although its pack is gone.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn no_old_index_outlives_its_packs() {
    let cluster = RealCluster::up(&Options::default());
    let daemon = first_daemon(&cluster);
    let script = format!(
        "mkdir index data; touch index/old index/tmp data/pack; sync -f .
         mv index/tmp index/new; sync index
         rm index/old data/pack; sync data; cd /; kill -STOP {daemon}"
    );
    sh(&cluster.mount(1), &script);
    cluster.kill(&[1]);

    let left = sh(&cluster.mount(2), "find index data -type f");
    assert_eq!(left, "index/new\n");
}
