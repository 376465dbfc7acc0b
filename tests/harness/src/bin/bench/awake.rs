//! Keeps all cores awake, without taking time from other work.
//!
//! Each FUSE request wakes two threads. Waking a sleeping core takes longer than most requests, by
//! a factor that depends on the machine. A server that polls avoids it, so the ratios would compare
//! machines instead of file systems.
//!
//! The threads that spin belong to an idle control group, which every other thread displaces at
//! once. `SCHED_IDLE` would not do: it counts only within a thread's own group, and the servers run
//! in other sessions or units. `/dev/cpu_dma_latency` has no effect in a virtual machine.
//!
//! The spinners are a process of their own, which removes the group when its input closes. So it
//! also cleans up after a `bench` that was killed.

use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use std::fs;
use std::io::{self, BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// The root of the control groups for processor time, in version 1 and in version 2.
const ROOTS: [&str; 2] = ["/sys/fs/cgroup/cpu", "/sys/fs/cgroup"];
const THIS_THREAD: Pid = Pid::from_raw(0);
const READY: &str = "ready";

/// The cores stay awake while this exists.
pub(crate) struct Spinners(Child);

impl Spinners {
    pub(crate) fn start() -> io::Result<Spinners> {
        let mut command = Command::new(std::env::current_exe()?);
        // Ctrl-C must not reach the process.
        command
            .arg("--spin")
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());

        let mut spinners = Spinners(command.spawn()?);
        let said = spinners
            .0
            .stdout
            .take()
            .and_then(|output| BufReader::new(output).lines().next())
            .transpose()?;
        match said {
            Some(line) if line == READY => Ok(spinners),
            reason => Err(io::Error::other(
                reason.unwrap_or_else(|| "the spinners have ended".into()),
            )),
        }
    }
}

impl Drop for Spinners {
    fn drop(&mut self) {
        // `wait` first closes the input.
        let _ = self.0.wait();
    }
}

/// The life of the spinners' process. Its one line of output says whether they run.
pub(crate) fn spin() {
    let Some(root) = ROOTS
        .map(Path::new)
        .into_iter()
        .find(|root| root.join("cgroup.procs").exists())
    else {
        return println!("this machine has no control groups");
    };

    let group = root.join(format!("bench-idle-{}", std::process::id()));
    let joined = fs::create_dir(&group)
        .and_then(|()| fs::write(group.join("cpu.idle"), "1"))
        .and_then(|()| join(&group));
    match joined.and_then(|()| spin_on_each_core()) {
        Ok(()) => {
            println!("{READY}");
            let _ = io::copy(&mut io::stdin(), &mut io::sink());
        }
        Err(e) => println!("cannot use the idle control group {}: {e}", group.display()),
    }

    // The kernel removes only empty groups.
    let _ = join(root).and_then(|()| fs::remove_dir(&group));
}

fn join(group: &Path) -> io::Result<()> {
    fs::write(group.join("cgroup.procs"), "0")
}

fn spin_on_each_core() -> io::Result<()> {
    let allowed = sched_getaffinity(THIS_THREAD)?;
    for core in (0..CpuSet::count()).filter(|core| allowed.is_set(*core) == Ok(true)) {
        let mut only = CpuSet::new();
        only.set(core)?;
        // A new thread inherits the cores of its parent.
        sched_setaffinity(THIS_THREAD, &only)?;
        std::thread::Builder::new().spawn(|| {
            // The scheduler gives an idle group a slice now and then, or when another thread
            // yields. This hands it back.
            loop {
                std::thread::yield_now();
            }
        })?;
    }

    Ok(sched_setaffinity(THIS_THREAD, &allowed)?)
}
