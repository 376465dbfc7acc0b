//! Counts a daemon's instructions with valgrind. Most virtual machines hide the processor's own
//! counters.

use crate::cluster::{RealCluster, sh};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

/// Version 3.19 fails one of its own assertions while the daemon starts.
const VERSION_MIN: [u32; 2] = [3, 27];
/// valgrind counts each byte of a `rep movsb` as an instruction, so the C library must use loops.
const TUNABLES: &str =
    "glibc.cpu.x86_rep_movsb_threshold=1000000:glibc.cpu.x86_rep_stosb_threshold=1000000";
/// Only the threads that read the kernel's requests run functions of this module.
const REQUEST_LOOP: &str = "fuser::session";

/// A daemon under valgrind. Its drop stops the daemon.
pub struct ProfiledDaemon {
    process: Child,
    dir: PathBuf,
    dumps: u32,
}

impl ProfiledDaemon {
    /// The reason why this machine cannot count, if there is one.
    #[must_use]
    pub fn obstacle() -> Option<&'static str> {
        if !cfg!(target_arch = "x86_64") {
            return Some("the limits are those of x86-64");
        }
        let output = Command::new("valgrind").arg("--version").output();
        let text = output.map(|output| output.stdout).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let numbers = text
            .split(['-', '.'])
            .filter_map(|word| word.parse::<u32>().ok());
        numbers.lt(VERSION_MIN).then_some("it needs valgrind 3.27")
    }

    /// Starts the daemon of a stopped node. Its `/proc/self/exe` is valgrind, so it cannot start
    /// descriptor keepers, and its log shows each attempt. The counts do not depend on them.
    ///
    /// # Panics
    /// If valgrind does not start.
    #[must_use]
    pub fn start(cluster: &RealCluster, node: usize) -> ProfiledDaemon {
        let dir = cluster.dir().join("callgrind");
        fs::create_dir(&dir).expect("a directory for the dumps");
        let process = Command::new("valgrind")
            .args([
                "--quiet",
                "--tool=callgrind",
                "--fair-sched=yes",
                "--sim-hints=fuse-compatible",
            ])
            .args(["--separate-threads=yes", "--instr-atstart=no"])
            .arg(format!("--callgrind-out-file={}/dump", dir.display()))
            .arg(cluster.program())
            .args(["daemon", "--config"])
            .arg(cluster.config(node))
            .env("GLIBC_TUNABLES", TUNABLES)
            .stdin(Stdio::null())
            .spawn()
            .expect("valgrind starts");
        ProfiledDaemon {
            process,
            dir,
            dumps: 0,
        }
    }

    fn order(&self, command: &str) {
        sh(
            &self.dir,
            &format!("vgdb --pid={} {command}", self.process.id()),
        );
    }

    /// Runs a job. Returns the instructions of the threads that have read its requests.
    ///
    /// # Panics
    /// If valgrind has counted none.
    pub fn instructions_of(&mut self, job: impl FnOnce()) -> u64 {
        self.order("instrumentation on");
        self.order("zero");
        job();
        self.order("dump");
        self.dumps += 1;

        let mut sum = 0;
        let prefix = format!("dump.{}-", self.dumps);
        for file in fs::read_dir(&self.dir).expect("the dumps").flatten() {
            if !file.file_name().to_string_lossy().starts_with(&prefix) {
                continue;
            }
            let dump = fs::read_to_string(file.path()).expect("a thread's dump");
            if dump.contains(REQUEST_LOOP) {
                let total = dump.lines().find_map(|line| line.strip_prefix("totals: "));
                sum += total.expect("a total").parse::<u64>().expect("a number");
            }
        }
        assert!(sum > 0, "no thread has run {REQUEST_LOOP}");
        sum
    }
}

impl Drop for ProfiledDaemon {
    fn drop(&mut self) {
        let _ = kill(
            Pid::from_raw(self.process.id().cast_signed()),
            Signal::SIGTERM,
        );
        let _ = self.process.wait();
    }
}
