//! The events of ordinary days.
//!
//! A crash may undo a running call, and so may a restart during another node's absence. Those
//! losses are real, so such events meet idle writers.

use crate::machine::DISK_SIZE;
use crate::site::Site;
use crate::writer::Scope;
use crate::{FS, Outcome, Shape};
use harness::cluster::sh;
use nix::sys::signal::Signal::{SIGCONT, SIGSTOP};
use std::fs;
use std::path::Path;
use std::time::Duration;

/// A silence after which the others have declared a node dead.
const SILENCE_S: u64 = 5;
/// A start for which the others do not wait.
const SLOW_START_S: u64 = 18;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Event {
    /// One machine loses its power
    PowerOne,
    /// Two do
    PowerTwo,
    /// All do, just after a snapshot
    PowerAll,
    /// All do, and again while they boot
    PowerTwice,
    /// The machines die one after another, and the first to die boots first
    Batteries,
    /// All machines shut down, and boot
    ShutDown,
    /// Two machines reboot in turn
    Reboots,
    /// All daemons restart in turn
    Restarts,
    /// All restart at once, and some start slowly
    RestartAll,
    /// One restarts, and takes longer than the others wait
    SlowRestart,
    /// One daemon crashes
    Crash,
    /// All crash, and start one by one
    CrashAll,
    /// One daemon stops, and starts again
    Stop,
    /// All stop, and start one by one
    StopAll,
    /// A hypervisor freezes and pauses a machine
    Backup,
    /// The pauses of two machines overlap
    TwoBackups,
    /// A daemon crashes during another machine's pause
    BackupAndCrash,
    /// A machine loses its power during another one's pause, so that one cannot tell
    BackupAndPower,
    /// A machine boots without its disk, and then with it
    LateDisk,
    /// A disk dies, and gets a successor
    NewDisk,
    /// A machine gets a new system, and joins with its old disk
    Reinstall,
    /// A machine joins while another one is down, and leaves again
    NewNode,
    /// A machine gets another address
    NewAddress,
    /// The timings change around a power failure
    NewTimings,
}

impl Event {
    /// Whether a cluster of this shape can take the event without a rescue.
    pub(crate) fn fits(self, shape: Shape) -> bool {
        match self {
            Event::NewDisk => shape.copies() > 1,
            Event::Reinstall | Event::NewNode => shape.nodes() > 2,
            _ => true,
        }
    }
}

impl Site {
    pub(crate) fn undergo(&mut self, event: Event) -> Outcome {
        let all = self.all();
        let one = self.with_disks()[0];
        let other = if all[0] == one { all[1] } else { all[0] };
        match event {
            Event::PowerOne => self.power_cycle(&all[..1], &[0, SILENCE_S]),
            Event::PowerTwo => self.power_cycle(&all[..2], &[0]),
            Event::PowerAll => {
                let snapshot = format!("{FS}@s{}", self.random.next_u64());
                self.machines[one].pulsar(&["snapshot", "create", &snapshot])?;
                self.power_cycle(&all, &[0])
            }
            Event::PowerTwice => {
                self.power_cycle(&all, &[0])?;
                let again = self.all();
                self.power_cycle(&again, &[0])
            }
            Event::Batteries => self.power_cycle(&all, &[0, 2, SILENCE_S]),
            Event::ShutDown => self.reboot(&all),
            Event::Reboots => {
                self.reboot(&[one])?;
                self.wait_well()?;
                self.reboot(&[other])
            }
            Event::Restarts => self.restart_in_turn(&all),
            Event::RestartAll => {
                self.machines[one].delay_next_daemon(SILENCE_S)?;
                if self.random.percent(30) {
                    self.machines[other].delay_next_daemon(SLOW_START_S)?;
                }
                self.at_once(&all, "restart")
            }
            Event::SlowRestart => {
                self.machines[one].delay_next_daemon(SLOW_START_S)?;
                self.at_once(&[one], "restart")
            }
            Event::Crash => self.crash(&[one]),
            Event::CrashAll => self.crash(&all),
            Event::Stop => self.stop(&[one]),
            Event::StopAll => self.stop(&all),
            Event::Backup => {
                self.set_scope(&[one], Scope::Own)?;
                self.machines[one].back_up(Duration::from_secs(self.random.range(1..8)))
            }
            Event::TwoBackups => {
                self.overlap(one, other, Scope::Own, |site| {
                    site.machines[other].signal(SIGSTOP)
                })?;
                self.machines[other].signal(SIGCONT)
            }
            Event::BackupAndCrash => {
                self.overlap(one, other, Scope::Nothing, |site| {
                    site.machines[other].crash()
                })?;
                self.boot(&[other])
            }
            Event::BackupAndPower => {
                self.overlap(one, other, Scope::Nothing, |site| {
                    site.cut_power(&[other], &[0])
                })?;
                self.boot(&[other])?;
                self.accept_doubt(one)
            }
            Event::LateDisk => self.find_disk_late(one),
            Event::NewDisk => self.replace_disk(one),
            Event::Reinstall => self.reinstall(one, other),
            Event::NewNode => self.add_and_remove(one, other),
            Event::NewAddress => {
                let machine = &mut self.machines[other];
                machine.address = format!("127.0.{}.{}", self.random.range(1..200), 10 + other);
                machine.pulsar(&["address", &machine.address]).map(drop)
            }
            Event::NewTimings => {
                self.machines[one].pulsar(&["timings", "patient"])?;
                self.power_cycle(&all, &[0])?;
                self.wait_well()?;
                self.machines[one].pulsar(&["timings", "normal"]).map(drop)
            }
        }
    }

    /// Installs a program on each machine in turn. The first goes back once, the second starts
    /// slowly, and the others crash.
    pub(crate) fn upgrade(&mut self, program: &Path) -> Outcome {
        let order = self.all();
        let previous = self.machines[order[0]].program.clone();
        for version in [program, &previous, program] {
            self.machines[order[0]].install(version)?;
            self.restart_in_turn(&order[..1])?;
            self.judge()?;
        }

        self.machines[order[1]].install(program)?;
        self.machines[order[1]].delay_next_daemon(SLOW_START_S)?;
        self.restart_in_turn(&order[1..2])?;
        self.judge()?;

        for &at in &order[2..] {
            self.machines[at].install(program)?;
            self.crash(&[at])?;
            self.judge()?;
        }
        Ok(())
    }

    /// Runs a command on some machines at the same time.
    fn at_once(&self, some: &[usize], command: &str) -> Outcome {
        std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for at in some {
                let machine = &self.machines[*at];
                threads.push(scope.spawn(move || machine.pulsar(&[command])));
            }
            for thread in threads {
                thread.join().map_err(|_| "a thread has panicked")??;
            }
            Ok(())
        })
    }

    /// Lets machines fall silent, each with one of these gaps after it. Their sockets close later.
    fn cut_power(&mut self, some: &[usize], gaps_s: &[u64]) -> Outcome {
        for at in some {
            self.machines[*at].wants_writer = false;
            self.machines[*at].signal(SIGSTOP)?;
            self.rest(gaps_s)?;
        }
        for at in some {
            self.machines[*at].power_off()?;
        }
        Ok(())
    }

    fn boot(&mut self, order: &[usize]) -> Outcome {
        for at in order {
            self.rest(&[0, 0, 1, SILENCE_S])?;
            self.machines[*at].start()?;
        }
        Ok(())
    }

    fn power_cycle(&mut self, some: &[usize], gaps_s: &[u64]) -> Outcome {
        self.cut_power(some, gaps_s)?;
        self.boot(some)
    }

    fn reboot(&mut self, some: &[usize]) -> Outcome {
        for at in some {
            self.machines[*at].unmount()?;
        }
        self.at_once(some, "stop")?;
        for at in some {
            sh(&self.machines[*at].dir, "sync -f root");
            self.machines[*at].power_off()?;
        }
        self.boot(some)
    }

    fn restart_in_turn(&mut self, order: &[usize]) -> Outcome {
        for at in order {
            self.machines[*at].pulsar(&["restart"])?;
        }
        Ok(())
    }

    fn crash(&mut self, some: &[usize]) -> Outcome {
        self.set_scope(some, Scope::Nothing)?;
        for at in some {
            self.machines[*at].crash()?;
        }
        self.boot(some)
    }

    fn stop(&mut self, some: &[usize]) -> Outcome {
        self.set_scope(some, Scope::Nothing)?;
        for at in some {
            if let Some(writer) = &self.machines[*at].writer {
                writer.progress.lock().has_dead_log = true;
            }
        }
        self.at_once(some, "stop")?;
        self.boot(some)
    }

    /// Pauses one machine, and lets it return after another one has gone.
    fn overlap(
        &mut self,
        one: usize,
        other: usize,
        scope: Scope,
        goes: impl FnOnce(&mut Site) -> Outcome,
    ) -> Outcome {
        self.set_scope(&[one, other], scope)?;
        self.machines[one].signal(SIGSTOP)?;
        self.rest(&[SILENCE_S])?;
        goes(self)?;
        self.rest(&[1, SILENCE_S])?;
        self.machines[one].signal(SIGCONT)?;
        self.rest(&[SILENCE_S])
    }

    /// Reboots a machine without its disk. Returns the disk's path.
    fn unplug_disk(&mut self, at: usize) -> Outcome<String> {
        let disk = self.machines[at]
            .disk
            .clone()
            .ok_or("the machine has no disk")?;
        self.cut_power(&[at], &[0])?;
        sh(
            &self.machines[at].dir,
            &format!("mv '{disk}' root/unplugged; sync root"),
        );
        self.boot(&[at])?;
        self.wait_alarm(at, "disk_missing")?;
        Ok(disk)
    }

    fn find_disk_late(&mut self, at: usize) -> Outcome {
        let disk = self.unplug_disk(at)?;
        self.cut_power(&[at], &[0])?;
        sh(
            &self.machines[at].dir,
            &format!("mv root/unplugged '{disk}'; sync root"),
        );
        self.boot(&[at])
    }

    fn replace_disk(&mut self, at: usize) -> Outcome {
        self.unplug_disk(at)?;
        let machine = &mut self.machines[at];
        fs::remove_file(machine.path("root/unplugged"))?;

        let status = machine.json("status");
        let mut disks = status["disks"].as_array().into_iter().flatten();
        let old = disks.find(|disk| disk["node"] == machine.name.as_str());
        let old = format!("d{}", old.ok_or("the status lacks a disk")?["id"]);
        let new = machine.path(&format!("root/after-{old}.img"));
        machine.pulsar(&[
            "disk",
            "replace",
            &old,
            &format!("{new}:{DISK_SIZE}"),
            "--sparse",
        ])?;
        machine.disk = Some(new);
        Ok(())
    }

    fn reinstall(&mut self, at: usize, member: usize) -> Outcome {
        self.cut_power(&[at], &[0])?;
        sh(&self.machines[at].dir, "rm -r root/data root/pulsar.toml");
        self.wait_alarm(member, "node_down")?;
        self.machines[at].join(&self.machines[member])?;
        self.machines[at].wants_writer = true;
        Ok(())
    }

    fn add_and_remove(&mut self, down: usize, member: usize) -> Outcome {
        self.cut_power(&[down], &[0])?;
        self.wait_alarm(member, "node_down")?;
        let new = self.machines.len();
        let program = self.machines[member].program.clone();
        self.add_machine(&program)?;
        self.machines[new].join(&self.machines[member])?;
        self.boot(&[down])?;

        self.until("the first machine mounts", |site| {
            Ok(site.machines[0].writer.is_some())
        })?;
        self.make_home(new);
        self.judge()?;

        self.machines[new].unmount()?;
        self.machines[member].pulsar(&["node", "remove", &self.machines[new].name, "--yes"])?;
        self.machines.truncate(new);
        Ok(())
    }
}
