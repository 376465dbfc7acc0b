//! The machines of a cluster, and the judgement after each event.

use crate::machine::Machine;
use crate::writer::{Scope, VERBS, Writer};
use crate::{FS, Outcome, Shape, TIME_MAX, wait_until};
use cluster::testing::Rng;
use harness::cluster::{clock, sh, within};
use harness::sys::{LockMode, lock_in_the_way};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(crate) struct Site {
    pub machines: Vec<Machine>,
    pub random: Rng,
    dir: PathBuf,
    last_number: usize,
}

impl Site {
    pub(crate) fn new(dir: &Path, seed: u64) -> Site {
        Site {
            machines: Vec::new(),
            random: Rng::new(seed),
            dir: dir.into(),
            last_number: 0,
        }
    }

    /// Forms the cluster, and starts the writers.
    pub(crate) fn form(&mut self, shape: Shape, program: &Path) -> Outcome {
        for at in 0..shape.nodes() {
            self.add_machine(program)?;
            if shape == Shape::Witness && at == 2 {
                self.machines[at].disk = None;
            }
            match at {
                0 => self.machines[at].enter(&["init"])?,
                _ => self.machines[at].join(&self.machines[0])?,
            }
        }
        self.wait_well()?;

        let first = &self.machines[0];
        first.pulsar(&["mkfs", FS, "--copies", &shape.copies().to_string()])?;
        first.pulsar(&["mount", FS, &first.path("mnt")])?;
        for at in self.with_disks() {
            self.make_home(at);
        }
        self.judge()
    }

    pub(crate) fn add_machine(&mut self, program: &Path) -> Outcome {
        self.last_number += 1;
        let machine = Machine::new(&self.dir, self.last_number, program, self.random.fork())?;
        self.machines.push(machine);
        Ok(())
    }

    /// Makes the directory of a machine's writer.
    pub(crate) fn make_home(&mut self, at: usize) {
        let home = &self.machines[at].name;
        let line = format!(
            "mkdir -p shared {home}/0/tree {home}/1; touch {home}/log {home}/0/tree/leaf
            find . shared {home} {home}/* {home}/0/tree {home}/0/tree/* -prune -exec sync {{}} +"
        );
        sh(&self.machines[0].mount(), &line);
        self.machines[at].wants_writer = true;
    }

    /// All machines, in a random order.
    pub(crate) fn all(&mut self) -> Vec<usize> {
        let mut all = Vec::from_iter(0..self.machines.len());
        all.sort_by_cached_key(|_| self.random.next_u64());
        all
    }

    /// The machines with a disk and a writer, in a random order.
    pub(crate) fn with_disks(&mut self) -> Vec<usize> {
        let mut all = self.all();
        all.retain(|at| self.machines[*at].disk.is_some());
        all
    }

    /// Waits for a condition. Meanwhile the machines that boot get their writers.
    pub(crate) fn until(&mut self, what: &str, holds: impl Fn(&Site) -> Outcome<bool>) -> Outcome {
        wait_until(what, || {
            for machine in &mut self.machines {
                machine.tend()?;
            }
            holds(self)
        })
    }

    /// Waits for one of these numbers of seconds.
    pub(crate) fn rest(&mut self, seconds: &[u64]) -> Outcome {
        let seconds = *self.random.pick(seconds).unwrap_or(&0);
        let end = clock() + Duration::from_secs(seconds);
        self.until("time passes", |_| Ok(clock() >= end))
    }

    fn writers(&self, some: &[usize]) -> Vec<&Writer> {
        some.iter()
            .filter_map(|at| self.machines[*at].writer.as_ref())
            .collect()
    }

    /// Waits for the running changes of some writers, and gives them a new scope.
    pub(crate) fn set_scope(&mut self, some: &[usize], scope: Scope) -> Outcome {
        for writer in self.writers(some) {
            writer.progress.lock().scope = Scope::Nothing;
        }
        self.until("the writers' calls end", |site| {
            Ok(site
                .writers(some)
                .iter()
                .all(|writer| !writer.progress.lock().is_busy))
        })?;
        for writer in self.writers(some) {
            let mut progress = writer.progress.lock();
            progress.scope = scope;
            progress.answers = 0;
        }
        Ok(())
    }

    pub(crate) fn wait_alarm(&mut self, at: usize, code: &str) -> Outcome {
        self.until(code, |site| Ok(site.machines[at].alarms().contains(code)))
    }

    /// Waits until no node has an alarm.
    pub(crate) fn wait_well(&mut self) -> Outcome {
        for at in 0..self.machines.len() {
            self.until("all is well", |site| {
                let mut alarms = site.machines[at].alarms();
                if alarms.contains("data_lost") {
                    return Err(site.machines[at].pulsar(&["losses"])?.into());
                }
                if site.machines.len() == 2 {
                    alarms.remove("no_tie_breaker");
                }
                Ok(alarms.is_empty())
            })?;
        }
        Ok(())
    }

    /// Waits until a mount answers. Its node has decided about its locks by then.
    fn wait_served(&mut self, at: usize) -> Outcome {
        self.until("a mount answers", |site| {
            let machine = &site.machines[at];
            let log = machine.mount().join(&machine.name).join("log");
            let opens = move || File::open(log).is_ok();
            Ok(machine.writer.is_some() && within(TIME_MAX, "an open", opens))
        })
    }

    /// Lets some writers make each kind of change, and then rest.
    fn exercise(&mut self, some: &[usize]) -> Outcome {
        for at in some {
            self.wait_served(*at)?;
        }
        self.set_scope(some, Scope::Shared)?;
        self.until("the writers advance", |site| {
            Ok(site
                .writers(some)
                .iter()
                .all(|writer| writer.progress.lock().answers >= VERBS.len()))
        })?;
        self.set_scope(some, Scope::Nothing)
    }

    /// Does what an administrator does if a node says that it cannot tell. Any other loss stays.
    pub(crate) fn accept_doubt(&mut self, at: usize) -> Outcome {
        self.exercise(&[at])?;
        let machine = &mut self.machines[at];
        let report = machine.json("losses");
        let Some([loss]) = report["items"].as_array().map(Vec::as_slice) else {
            return Ok(());
        };
        if loss["node"] != machine.name.as_str()
            || !machine.pulsar(&["losses"])?.contains("cannot tell")
        {
            return Ok(());
        }

        println!("  {} cannot tell", machine.name);
        machine.writer = None;
        machine.pulsar(&["losses", "ack"])?;
        self.until("all nodes hear of the acknowledgement", |site| {
            Ok(site
                .machines
                .iter()
                .all(|machine| !machine.alarms().contains("data_lost")))
        })
    }

    /// Fails unless all gets well without a command, no writer has had an error, each still has its
    /// lock, and all that they have synced is there.
    pub(crate) fn judge(&mut self) -> Outcome {
        let writing = self.with_disks();
        self.exercise(&writing)?;
        self.wait_well()?;

        let mount = self.machines[writing[0]].mount();
        for machine in &mut self.machines {
            let Some(writer) = &machine.writer else {
                continue;
            };
            let progress = writer.progress.clone();
            if let Some(error) = progress.lock().errors.first() {
                return Err(format!("the writer on {} has failed: {error}", machine.name).into());
            }

            let journal = machine.journal.lock().clone();
            let home = machine.name.clone();
            let mount = mount.clone();
            within(TIME_MAX, "reading all files", move || {
                check_lock(&mount.join(&home).join("log"))?;
                journal.verify(&mount, &home)
            })?;
            if progress.lock().has_dead_log {
                machine.writer = None;
            }
        }

        // The next event must find each writer with its lock.
        self.set_scope(&writing, Scope::Shared)?;
        self.until("the writers continue", |site| {
            Ok(site
                .writers(&writing)
                .iter()
                .all(|writer| writer.progress.lock().answers > 1))
        })
    }
}

fn check_lock(log: &Path) -> Outcome {
    match lock_in_the_way(&File::open(log)?, LockMode::Read, 0, 0)? {
        Some(_) => Ok(()),
        None => Err(format!("{} is free, but its writer works on", log.display()).into()),
    }
}
