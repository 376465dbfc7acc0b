//! Plays rounds on a real cluster: it prepares the state, lets two commands meet beside writers,
//! and gives the result to the judge.

use super::command::{Command, Order, Place, Target, WIKI_PARTS};
use super::draw::{Meeting, Round, Stop, preparation};
use super::files;
use super::judge::{self, Ended};
use super::model::{Files, State};
use super::observe::{Observation, Observer};
use super::steps::{Finished, Running};
use super::writers::{self, Writer, Written};
use harness::cluster::{RealCluster, clock};
use std::collections::HashMap;
use std::fs;
use std::mem::{Discriminant, discriminant};
use std::path::PathBuf;
use std::time::Duration;

/// How long a command stays stopped for another one, which may be waiting for it.
const PATIENCE: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Each command takes at least so many steps.
const STEPS_MIN: usize = 2;

pub(super) const UNEXPLAINED: &str = "no order of the two commands explains their result";

/// The description of a wrong result.
pub(super) type Verdict = Result<(), String>;

pub(super) struct Driver<'a> {
    cluster: &'a RealCluster,
    state: State,
    /// The steps that the last successful command of each kind has taken.
    steps: HashMap<Discriminant<Command>, usize>,
    versions: u32,
    pub rounds: u32,
    /// The rounds in which one command has run while the other was between two of its steps.
    pub overlaps: u32,
    /// The rounds in which both commands have succeeded.
    pub double_successes: u32,
}

impl<'a> Driver<'a> {
    pub(super) fn new(cluster: &'a RealCluster) -> Driver<'a> {
        let dirs = WIKI_PARTS.map(Place::path);
        for dir in dirs.iter().map(String::as_str).chain(writers::DIRECTORIES) {
            fs::create_dir_all(cluster.mount(1).join(dir)).expect("a directory");
        }

        let driver = Driver {
            cluster,
            state: Observer { cluster, node: 1 }.observe(None).state,
            steps: HashMap::new(),
            versions: 0,
            rounds: 0,
            overlaps: 0,
            double_successes: 0,
        };
        fs::create_dir(driver.copy()).expect("a directory");
        driver
    }

    /// The target of the replication.
    fn copy(&self) -> PathBuf {
        self.cluster.dir().join("copy")
    }

    fn observer(&self, node: usize) -> Observer<'a> {
        Observer {
            cluster: self.cluster,
            node,
        }
    }

    pub(super) fn play(&mut self, round: Round) -> Verdict {
        self.rounds += 1;
        println!(
            "round {}: {:?} {:?}",
            self.rounds, round.meeting, round.stops
        );
        // The commands may need opposite states, and the first one then gets its way.
        for order in round.orders.into_iter().rev() {
            self.prepare(order)?;
        }
        for order in round.orders {
            self.write_versions(order);
        }

        let mount = |order: Order| self.cluster.mount(order.node);
        let start_writer = |order: Order| Writer::start(mount(order), order.node, self.rounds);
        let writers = round.orders.map(start_writer);
        let pair = self.meet(round);
        let mut written = Vec::new();
        for writer in writers {
            written.push(
                writer
                    .finish()
                    .map_err(|error| format!("a writer has failed: {error}"))?,
            );
        }

        let has_run =
            |ended: &Ended| ended.has_succeeded && ended.order.command == Command::RunReplication;
        let copy = pair.iter().any(has_run).then(|| self.copy());
        let observer = self.observer(round.orders[0].node);
        let seen = observer.observe(copy.as_deref());
        self.judge_state(pair, &seen.state)?;
        self.judge_writers(pair, &written, &seen)?;

        self.double_successes += u32::from(pair.iter().all(|ended| ended.has_succeeded));
        self.clean_up(&observer, seen);
        Ok(())
    }

    /// Runs single commands until an order can succeed. The next look checks their effects too.
    fn prepare(&mut self, order: Order) -> Verdict {
        while let Some(command) = preparation(&self.state, order) {
            let single = Order { command, ..order };
            if matches!(command, Command::Take(..)) {
                self.write_versions(order);
            }

            let running = self.start(single, None);
            let ended = self.note(single, "prepares", running.finish());
            let Some(after) = judge::ends_of_one(&self.state, ended).pop() else {
                return Err("a command has failed without a reason".into());
            };
            self.state = after;
        }

        // A running schedule would take its snapshot again.
        if order.command == Command::RemoveQuota {
            let observer = self.observer(order.node);
            observer.delete_snapshots(&observer.observe(None).scheduled);
        }
        Ok(())
    }

    /// Gives the files that an order copies or restores a version that no snapshot has.
    fn write_versions(&mut self, order: Order) {
        let places = match order.command {
            Command::Restore(restore) => restore.target.places(),
            Command::CloneVolume { from, .. } => vec![Place::Volume(from)],
            Command::RunReplication => WIKI_PARTS.to_vec(),
            _ => Vec::new(),
        };
        for place in places {
            let Some(known) = self.state.present.files.get_mut(&place) else {
                continue;
            };
            self.versions += 1;
            let dir = self.cluster.mount(order.node).join(place.path());
            files::write(&dir, self.versions).expect("the files can be written");
            *known = Files::Version(self.versions);
        }
    }

    fn start(&self, order: Order, stop: Option<Stop>) -> Running {
        let mut command = std::process::Command::new(self.cluster.program());
        command.arg("--config").arg(self.cluster.config(order.node));
        command.args(
            order
                .command
                .arguments(&self.cluster.mount(order.node), &self.copy()),
        );

        let known = self.steps.get(&discriminant(&order.command));
        let steps = known.copied().unwrap_or(STEPS_MIN);
        Running::start(
            command,
            stop.map(|stop| (steps * stop.percent / 100).max(1)),
        )
    }

    fn note(&mut self, order: Order, role: &str, finished: Finished) -> Ended {
        let Finished { output, steps } = finished;
        let line = order.command.line();
        println!(
            "  n{} {role}: {line}: exit {} after {steps} steps",
            order.node, output.code
        );
        for line in output.text.lines().chain(output.errors.lines()) {
            println!("      {line}");
        }

        let has_succeeded = output.code == 0;
        if has_succeeded {
            self.steps.insert(discriminant(&order.command), steps);
        }
        Ended {
            order,
            has_succeeded,
        }
    }

    fn meet(&mut self, round: Round) -> [Ended; 2] {
        let [one, other] = round.orders;
        let mut first = self.start(one, Some(round.stops[0]));
        first.wait_alone();
        self.overlaps += u32::from(!first.has_finished());

        let fingerprint = self.fingerprint(other);
        let stop = (round.meeting == Meeting::Together).then_some(round.stops[1]);
        let mut second = self.start(other, stop);
        if round.meeting == Meeting::Midway {
            let end = clock() + PATIENCE;
            while !second.wait(POLL_INTERVAL) && clock() < end {
                if self.fingerprint(other) != fingerprint {
                    break;
                }
            }
        } else {
            second.wait(PATIENCE);
        }

        first.resume();
        second.resume();
        [
            self.note(one, "stops", first.finish()),
            self.note(other, "meets it", second.finish()),
        ]
    }

    fn fingerprint(&self, order: Order) -> Vec<Option<i64>> {
        let Command::Restore(restore) = order.command else {
            return Vec::new();
        };
        let mount = self.cluster.mount(order.node);
        let of_place = |place: Place| files::fingerprint(&mount.join(place.path()));
        restore
            .target
            .places()
            .into_iter()
            .flat_map(of_place)
            .collect()
    }

    fn judge_state(&self, pair: [Ended; 2], found: &State) -> Verdict {
        let mut report = UNEXPLAINED.to_owned();
        for end in judge::ends_of_pair(&self.state, pair) {
            let differences = judge::differences(&end, found);
            if differences.is_empty() {
                return Ok(());
            }
            report += &format!("\none order differs in this:\n{}", differences.join("\n"));
        }
        Err(format!("{report}\nthe state before was {:?}", self.state))
    }

    /// Only a restore may remove a letter, and only `--no-save` lets it keep no copy.
    fn judge_writers(&self, pair: [Ended; 2], written: &[Written], seen: &Observation) -> Verdict {
        let observer = self.observer(pair[0].order.node);
        let mount = self.cluster.mount(observer.node);
        let mut roots = vec![mount.clone()];
        let mut may_lose = false;
        for ended in pair {
            if let Command::Restore(restore) = ended.order.command
                && restore.target == Target::Wiki
                && ended.has_succeeded
            {
                roots.extend(seen.saved.iter().map(|name| observer.snapshot_dir(name)));
                may_lose |= !restore.saves;
            }
        }

        for written in written {
            if !written.has_its_page(&mount) {
                return Err("a file outside all restores has changed".into());
            }
            for letter in &written.letters {
                if !may_lose && !roots.iter().any(|root| writers::has_letter(root, letter)) {
                    return Err(format!("the letter {letter} is in none of {roots:?}"));
                }
            }
        }
        Ok(())
    }

    fn clean_up(&mut self, observer: &Observer<'_>, seen: Observation) {
        observer.delete_snapshots(&seen.saved);
        let inbox = self.cluster.mount(observer.node).join(writers::INBOX);
        for letter in files::names_in(&inbox).expect("the inbox") {
            fs::remove_file(inbox.join(letter)).expect("a letter can be removed");
        }

        self.state = seen.state;
        self.state.saved.clear();
        self.state.copy.clear();
    }
}
