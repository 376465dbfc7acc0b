//! One machine. Its state and its disk lie on an ext4 of its own, so that a power failure really
//! takes all that the daemon has not flushed.

use crate::writer::{Journal, Writer};
use crate::{FS, Outcome, TIME_MAX, wait_until};
use cluster::testing::Rng;
use harness::cluster::{Output, run, sh};
use harness::sys::shut_down_ext4;
use nix::mount::{MntFlags, umount, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

pub(crate) const DISK_SIZE: &str = "4G";
const CONFIG: &str = "root/pulsar.toml";
const LOG: &str = "root/data/pulsard.log";

pub(crate) struct Machine {
    pub name: String,
    pub address: String,
    pub dir: PathBuf,
    /// The installed version.
    pub program: PathBuf,
    /// A machine without a disk mounts nothing.
    pub disk: Option<String>,
    /// Whether the machine should get its mount and its writer.
    pub wants_writer: bool,
    pub writer: Option<Writer>,
    pub journal: Arc<Mutex<Journal>>,
    /// A `start` or a `mount` that may wait for other machines.
    pending: Option<Child>,
    random: Rng,
}

impl Machine {
    pub(crate) fn new(site: &Path, number: usize, program: &Path, random: Rng) -> Outcome<Machine> {
        let name = format!("m{number}");
        let dir = site.join(&name);
        let mut machine = Machine {
            name,
            address: format!("127.0.0.{}", 10 + number),
            disk: Some(format!("{}/root/disk.img", dir.display())),
            dir,
            program: PathBuf::new(),
            wants_writer: false,
            writer: None,
            journal: Arc::default(),
            pending: None,
            random,
        };

        fs::create_dir(&machine.dir)?;
        sh(
            &machine.dir,
            "mkdir root mnt; truncate -s 12G system
            mkfs.ext4 -q -T largefile4 -J size=8 -E lazy_itable_init,lazy_journal_init system",
        );
        machine.attach();
        machine.install(program)?;
        Ok(machine)
    }

    fn attach(&self) {
        sh(
            &self.dir,
            "mkdir run; mount -o loop,noinit_itable system root",
        );
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }

    pub(crate) fn mount(&self) -> PathBuf {
        self.dir.join("mnt")
    }

    fn has_mounted(&self, name: &str) -> bool {
        let table = fs::read("/proc/self/mountinfo").unwrap_or_default();
        String::from_utf8_lossy(&table).contains(&format!(" {} ", self.path(name)))
    }

    pub(crate) fn install(&mut self, program: &Path) -> Outcome {
        let _ = fs::remove_file(self.path("pulsar"));
        fs::hard_link(program, self.path("pulsar"))?;
        self.program = program.into();
        Ok(())
    }

    /// Makes the daemon of the next restart slow to start, as a hard disk's long log does.
    pub(crate) fn delay_next_daemon(&self, seconds: u64) -> Outcome {
        let real = self.program.display();
        let script = format!(
            "#!/bin/bash
            case $1 in --can-inherit*) exec -a pulsard '{real}' \"$@\" ;; esac
            ln -f '{real}' \"$0\"; sleep {seconds}; exec \"$0\" \"$@\"\n"
        );
        fs::write(self.path("slow"), script)?;
        sh(&self.dir, "chmod +x slow; mv slow pulsar");
        Ok(())
    }

    fn command(&self, args: &[&str]) -> Command {
        // Before a slow restart, the installed program is a script for the daemon alone.
        let mut command = if args == ["restart"] {
            Command::new(&self.program)
        } else {
            Command::new(self.path("pulsar"))
        };
        command.arg("--config").arg(self.path(CONFIG)).args(args);
        command
    }

    pub(crate) fn try_pulsar(&self, args: &[&str]) -> Outcome<Output> {
        Ok(run(self.command(args), TIME_MAX)?)
    }

    /// Runs a command that must succeed.
    pub(crate) fn pulsar(&self, args: &[&str]) -> Outcome<String> {
        let Output { code, text, errors } = self.try_pulsar(args)?;
        if code != 0 {
            return Err(
                format!("{}: 'pulsar {}' fails: {text}{errors}", self.name, args[0]).into(),
            );
        }
        Ok(text)
    }

    fn begin(&mut self, args: &[&str]) -> Outcome {
        let said = self.earlier_log()?;
        let mut command = self.command(args);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(said);
        self.pending = Some(command.spawn()?);
        Ok(())
    }

    /// Runs `init` or `join`, with the machine's old disk if it has one.
    pub(crate) fn enter(&self, how: &[&str]) -> Outcome {
        let mut options = vec![
            format!("--name={}", self.name),
            format!("--listen={}", self.address),
            format!("--state-dir={}", self.path("root/data")),
            format!("--control={}", self.path("run/control.sock")),
            "--start".into(),
        ];
        match &self.disk {
            Some(disk) if Path::new(disk).exists() => options.push(format!("--disk={disk}")),
            Some(disk) => options.extend([format!("--disk={disk}:{DISK_SIZE}"), "--sparse".into()]),
            None => {}
        }

        let mut args = how.to_vec();
        args.extend(options.iter().map(String::as_str));
        self.pulsar(&args).map(drop)
    }

    pub(crate) fn join(&self, member: &Machine) -> Outcome {
        self.enter(&["join", member.pulsar(&["token"])?.trim()])
    }

    pub(crate) fn json(&self, command: &str) -> Value {
        let output = self.try_pulsar(&[command, "--json"]);
        let text = output.map(|output| output.text).unwrap_or_default();
        serde_json::from_str(&text).unwrap_or_default()
    }

    /// The codes of the problems in its status.
    pub(crate) fn alarms(&self) -> BTreeSet<String> {
        let status = self.json("status");
        let Some(problems) = status["problems"].as_array() else {
            return ["no answer".into()].into();
        };
        let codes = problems
            .iter()
            .filter_map(|problem| problem["code"].as_str());
        codes.map(String::from).collect()
    }

    /// The process with this id, if it is one of this machine's.
    fn own_process(&self, pid: &str) -> Option<Pid> {
        let pid: i32 = pid.parse().ok()?;
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        line.contains(&self.path("")).then(|| Pid::from_raw(pid))
    }

    fn daemon(&self) -> Option<Pid> {
        let text = fs::read_to_string(self.path("root/data/pulsard.pid")).ok()?;
        self.own_process(text.split_whitespace().next()?)
    }

    /// The descriptor keepers, and then the daemon.
    fn processes(&self) -> Vec<Pid> {
        let mut all = Vec::new();
        for socket in fs::read_dir(self.path("run/control.holders"))
            .into_iter()
            .flatten()
            .flatten()
        {
            let name = socket.file_name().to_string_lossy().into_owned();
            all.extend(name.split('-').next().and_then(|pid| self.own_process(pid)));
        }
        all.extend(self.daemon());
        all
    }

    pub(crate) fn signal(&self, signal: Signal) -> Outcome {
        wait_until("a daemon runs", || Ok(self.daemon().is_some()))?;
        Ok(kill(self.daemon().ok_or("a daemon has ended")?, signal)?)
    }

    pub(crate) fn crash(&self) -> Outcome {
        let daemon = self.daemon().ok_or("a daemon has ended")?;
        kill(daemon, Signal::SIGKILL)?;
        wait_until("a killed daemon ends", || {
            let threads = fs::read_dir(format!("/proc/{daemon}/task"));
            Ok(threads.map_or(0, Iterator::count) <= 1)
        })
    }

    /// Freezes the machine's file system, and then pauses the machine, as a hypervisor does.
    pub(crate) fn back_up(&self, pause: Duration) -> Outcome {
        let daemon = self.daemon().ok_or("a daemon has ended")?;
        let line = format!(
            "mountpoint -q root; trap 'fsfreeze -u root' EXIT; fsfreeze -f root
            sleep 1; kill -STOP {daemon}; sleep {}; kill -CONT {daemon}",
            pause.as_secs()
        );
        sh(&self.dir, &line);
        Ok(())
    }

    /// Starts the daemon, and does not wait for it.
    pub(crate) fn start(&mut self) -> Outcome {
        self.wants_writer = self.disk.is_some();
        self.begin(&["start"])
    }

    /// Takes the next step towards a running writer.
    pub(crate) fn tend(&mut self) -> Outcome {
        if let Some(pending) = &mut self.pending
            && pending.try_wait()?.is_none()
        {
            return Ok(());
        }
        self.pending = None;
        if !self.wants_writer || self.writer.is_some() {
            return Ok(());
        }

        if !self.has_mounted("mnt") {
            return self.begin(&["mount", FS, &self.path("mnt")]);
        }
        let random = self.random.fork();
        self.writer = Some(Writer::start(
            &self.mount(),
            &self.name,
            self.journal.clone(),
            random,
        )?);
        Ok(())
    }

    fn end_programs(&mut self) {
        self.wants_writer = false;
        self.writer = None;
        if let Some(mut pending) = self.pending.take() {
            let _ = pending.kill();
            std::thread::spawn(move || pending.wait());
        }
    }

    pub(crate) fn unmount(&mut self) -> Outcome {
        self.end_programs();
        wait_until("an unmount succeeds", || {
            Ok(!self.has_mounted("mnt") || umount(&self.mount()).is_ok())
        })
    }

    /// The file with the logs of all earlier boots.
    fn earlier_log(&self) -> Outcome<File> {
        Ok(File::options()
            .append(true)
            .create(true)
            .open(self.path("earlier.log"))?)
    }

    pub(crate) fn whole_log(&self) -> Vec<u8> {
        let parts = ["earlier.log", LOG].map(|name| fs::read(self.path(name)).unwrap_or_default());
        parts.concat()
    }

    /// Ends all processes and mounts, and drops all that the machine has not flushed.
    fn halt(&mut self) -> Outcome {
        self.end_programs();
        let processes = self.processes();
        let root = self.dir.join("root");
        let shut_down = shut_down_ext4(&root);
        for process in processes {
            let _ = kill(process, Signal::SIGKILL);
        }

        shut_down?;
        wait_until("a dead machine's mounts end", || {
            let _ = umount2(&self.mount(), MntFlags::MNT_DETACH);
            Ok(!self.has_mounted("mnt") && umount(&root).is_ok())
        })
    }

    /// Leaves the machine as its next boot finds it.
    pub(crate) fn power_off(&mut self) -> Outcome {
        self.earlier_log()?.write_all(&fs::read(self.path(LOG))?)?;
        self.halt()?;

        // Another mount namespace may keep the dead ext4. The machine then continues on a copy.
        sh(
            &self.dir,
            "rm -r run; if losetup -j system | grep -q .; then cp system copy; mv copy system; fi",
        );
        self.attach();
        Ok(fs::write(self.path(LOG), "")?)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let Err(error) = self.halt() {
            eprintln!("cannot clean up {}: {error}", self.dir.display());
        }
    }
}
