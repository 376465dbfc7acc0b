//! Looks for stale results: `coherence DIR DIR… [--rounds N]`. The directories must show the same
//! tree through the mounts of at least two nodes.
//!
//! Each *cell* is one change on one node, and one look at it from another node immediately
//! afterwards. The result is stale if it differs from what the changing node itself finds. Before
//! each change, the looking node has everything in its caches that could become stale. It has just
//! done this look, and one look of every kind that fills a cache, by path and through the
//! descriptors that it holds. In some rounds, all nodes first do all looks.
//!
//! With three or more nodes, all other nodes look at the same change, each with a different look.
//! Each look is the first one on its node, so one round serves several cells. The nodes change
//! roles in every round. A cell is left out if its change makes no difference to its look, so every
//! cell that counts can fail. `--deaf` proves that: it returns results from before the change, and
//! every cell must then be stale. Only then does the program end as if it had found a difference.
//! The number of cells is known, so none can get lost unnoticed.
//!
//! Many cells run at the same time, each on a thread with its own directory. So waiting costs no
//! time. The thread that makes a change also does the first look, with nothing in between. The
//! looks of other nodes have their own threads, which wait for the change.
//!
//! No promise covers the results that the kernel returns without asking (`looks::truth`,
//! docs/reference/semantics.md). Such looks are run in only a few rounds, and counted separately.
//!
//! Before the cells, readers on all nodes follow a growing and a truncated log (`logs`).

mod changes;
mod ground;
mod logs;
mod looks;

use changes::CHANGES;
use clap::Parser;
use ground::{Ground, Grounds};
use harness::FOUND;
use harness::cluster::clock;
use logs::Log;
use looks::{FILLING, LOOKS, Observation, View};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::iter;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Barrier, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

/// Looks for stale results between mounts.
#[derive(Parser)]
#[command(after_help = harness::ENDS)]
struct Args {
    /// The same directory, through each node's mount.
    #[arg(required = true, num_args = 2..)]
    dirs: Vec<PathBuf>,
    /// Rounds for each cell.
    #[arg(long, default_value_t = 1000)]
    rounds: u32,
    /// Only cells whose name (CHANGE:LOOK) contains this.
    #[arg(long, default_value = "")]
    only: String,
    /// Number of cells that run concurrently.
    #[arg(long, default_value_t = 4)]
    jobs: usize,
    /// Further ones for changes to directories, which mostly wait.
    #[arg(long, default_value_t = 24)]
    waiting_jobs: usize,
    /// Return results from before the change. Every cell must then be stale, otherwise the program
    /// exits with 1.
    #[arg(long)]
    deaf: bool,
    /// Run each cell, but never compare all looks before a change. An emulated processor would
    /// spend most of its time on that.
    #[arg(long)]
    brief: bool,
    /// How long readers follow each log (`growing-log:readers`, `truncated-log:readers`).
    #[arg(long, default_value_t = 2)]
    log_seconds: u64,
}

/// In one of this many rounds, all nodes do all looks before the change, and their results must
/// agree.
const THOROUGH: u32 = 32;

/// The kernel caches names for a time that starts when the looking thread receives the reply. If a
/// look takes this long, the machine is too busy for the promise to hold
/// (docs/reference/semantics.md). Such rounds are counted separately.
const HELD_UP: Duration = Duration::from_millis(200);

/// At most one in this many rounds may be held up. Otherwise the machine is too busy to prove
/// anything.
const HELD_UP_SHARE: u64 = 2;

/// The number of cells with a promise, in which the change makes a difference to the look.
const PROMISED: usize = 468;

/// Rounds for looks without a promise.
const LOOSE_ROUNDS: u32 = 20;

/// The results of one cell's rounds.
#[derive(Default)]
struct Cell {
    what: &'static str,
    how: &'static str,
    rounds: u32,
    stale: u32,
    /// Rounds in which a look was held up before the change, and how many of them were stale.
    held_up: u32,
    held_up_stale: u32,
    example: String,
    /// Time spent in the cell's changes.
    changing: Duration,
}

/// The index of a change, and its looks that run concurrently, each on a different node.
type Group = (usize, Vec<&'static str>);

impl Cell {
    fn count(&mut self, ready: &Ready, found: &Observation, right: &Observation) {
        let before = &ready.before;
        if changes::is_of_directory(self.what) && ready.longest >= HELD_UP {
            self.held_up += 1;
            self.held_up_stale += u32::from(found != right);
            return;
        }

        // A round does not count if the change made no difference to the look.
        self.rounds += u32::from(right != before || found != right);
        if found != right {
            self.stale += 1;
            let old = if found == before {
                " (as before the change)"
            } else {
                ""
            };
            self.example = format!("found {found}{old}; expected {right}");
        }
    }

    fn line(&self) -> String {
        format!(
            "{}:{}: {} of {} rounds stale, e.g. {}",
            self.what, self.how, self.stale, self.rounds, self.example
        )
    }
}

/// One change, and its cells.
#[derive(Default)]
struct Row {
    left: usize,
    done: Vec<Cell>,
}

struct Matrix<'a> {
    args: &'a Args,
    grounds: Grounds,
    /// Cells that have not run yet: ordinary ones, and those whose directories must rest.
    queues: [Mutex<VecDeque<Group>>; 2],
    rows: Vec<Mutex<Row>>,
    failed: AtomicBool,
    /// Looks before a change that had different results on two nodes. These are also stale.
    disagreements: AtomicU32,
    /// For each log that was read: whether it has shown zeros.
    logs: Vec<bool>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The results of a node's looks before a change.
struct Ready {
    before: Observation,
    /// The duration of its longest look.
    longest: Duration,
}

/// Fills all caches of a node that is about to look.
fn get_ready(far: &mut View, how: &str) -> Ready {
    let mut look = |how| {
        let since = clock();
        let found = far.look(how);
        (found, clock().saturating_sub(since))
    };
    let (before, time) = look(looks::truth(how));
    let longest = FILLING
        .into_iter()
        .map(|how| look(how).1)
        .max()
        .unwrap_or_default();

    // A look that changes the directory also waits until names expire, so its duration does not
    // count.
    let longest = if looks::is_quiet(how) {
        longest.max(time)
    } else {
        longest
    };
    Ready { before, longest }
}

impl Matrix<'_> {
    /// Finds the looks whose results a change affects on the node that makes it. Other looks cannot
    /// become stale.
    fn differing(&self, what: &'static str, changer: usize) -> io::Result<Vec<&'static str>> {
        let mut ground = self.grounds.take()?;
        ground.turn += 1;
        let (quiet, loud): (Vec<&str>, Vec<&str>) =
            LOOKS.iter().partition(|how| looks::is_quiet(how));
        let view = &mut ground.views[changer];
        changes::prepare(what, view.dir())?;

        // Looks that affect others run before them the first time, and after them the second time.
        let mut before: BTreeMap<&str, Observation> =
            loud.iter().map(|how| (*how, view.look(how))).collect();
        before.extend(quiet.iter().map(|how| (*how, view.look(looks::truth(how)))));
        changes::change(what, view.dir(), ground.turn)?;

        let all = quiet.iter().chain(&loud);
        let found = all
            .filter(|how| view.look(looks::truth(how)) != before[**how])
            .copied()
            .collect();
        changes::undo(what, view.dir(), ground.turn)?;
        self.grounds.put(ground);
        Ok(found)
    }

    /// Reports a difference between two nodes before a change.
    fn agree(&self, what: &str, how: &str, here: &Observation, there: &Observation) {
        if here != there {
            self.disagreements.fetch_add(1, Ordering::SeqCst);
            println!("  before {what}, {how}: {here} and {there}");
        }
    }

    /// Runs one round of some cells. `roles` names the changing node first, and then the looking
    /// ones.
    fn play(
        &self,
        cells: &mut [Cell],
        ground: &mut Ground,
        roles: &[usize],
        thorough: bool,
    ) -> io::Result<()> {
        ground.turn += 1;
        let what = cells[0].what;
        let turn = ground.turn;
        let mut views: Vec<Option<&mut View>> = ground.views.iter_mut().map(Some).collect();
        let mut view = |role: usize| views[roles[role]].take().expect("nobody has two roles");
        let near = view(0);
        let mut far: Vec<(&mut View, &str)> = cells
            .iter()
            .enumerate()
            .map(|(n, cell)| (view(n + 1), cell.how))
            .collect();

        // Alternate the node that prepares and undoes the change, so that the token comes from
        // either side.
        let other = if turn % 4 < 2 {
            far[0].0.dir()
        } else {
            near.dir()
        }
        .to_owned();
        changes::prepare(what, &other)?;

        if thorough {
            let all = || {
                LOOKS
                    .into_iter()
                    .filter(|how| looks::is_quiet(how) && looks::is_promised(how))
            };
            let right: Vec<Observation> = all().map(|how| near.look(how)).collect();
            for (far, _) in &mut far {
                for (how, right) in all().zip(&right) {
                    self.agree(what, how, right, &far.look(how));
                }
            }
        }

        let here: Vec<Observation> = cells
            .iter()
            .map(|cell| near.look(looks::truth(cell.how)))
            .collect();

        let barrier = Barrier::new(far.len());
        let others = far.split_off(1);
        let (first, how) = far.remove(0);
        let (changed, seen) = thread::scope(|scope| {
            let barrier = &barrier;
            let follow = |(far, how): (_, &'static str)| {
                scope.spawn(move || {
                    let far: &mut View = far;
                    let ready = get_ready(far, how);
                    // The first wait ends when all nodes are ready, the second one when the change
                    // has been made.
                    barrier.wait();
                    barrier.wait();
                    (ready, far.look(how))
                })
            };

            let others: Vec<_> = others.into_iter().map(follow).collect();
            let ready = get_ready(first, how);
            barrier.wait();
            let since = clock();
            let changed =
                changes::change(what, near.dir(), turn).map(|()| clock().saturating_sub(since));
            barrier.wait();

            let mut seen = vec![(ready, first.look(how))];
            seen.extend(
                others
                    .into_iter()
                    .map(|other| other.join().expect("a look panicked")),
            );
            (changed, seen)
        });

        let changed = changed?;
        for ((cell, (ready, found)), here) in cells.iter_mut().zip(seen).zip(&here) {
            let truth = looks::truth(cell.how);
            self.agree(what, truth, here, &ready.before);
            let found = if self.args.deaf {
                ready.before.clone()
            } else {
                found
            };
            cell.count(&ready, &found, &near.look(truth));
            cell.changing += changed;
        }

        changes::undo(what, &other, turn)
    }

    /// Runs all rounds of some cells.
    fn play_all(&self, what: &'static str, hows: &[&'static str]) -> io::Result<Vec<Cell>> {
        let mut cells: Vec<Cell> = hows
            .iter()
            .map(|how| Cell {
                what,
                how,
                ..Cell::default()
            })
            .collect();

        let promised = hows.iter().all(|how| looks::is_promised(how));
        let rounds = if promised {
            self.args.rounds
        } else {
            self.args.rounds.min(LOOSE_ROUNDS)
        };
        let nodes = self.args.dirs.len();
        let mut ground = None;

        // Some rounds may not count, so allow more than necessary.
        for round in 0..rounds * 2 + 10 {
            if cells.iter().all(|cell| cell.rounds >= rounds) || self.failed.load(Ordering::SeqCst)
            {
                break;
            }

            let mut here = ground.take().map_or_else(|| self.grounds.take(), Ok)?;
            // Every node makes changes in turn, and every other node does each look.
            let changer = round as usize % nodes;
            let turned = round as usize / nodes % (nodes - 1);
            let mut others: Vec<usize> = (1..nodes).map(|n| (changer + n) % nodes).collect();
            others.rotate_left(turned);

            let roles: Vec<usize> = iter::once(changer).chain(others).collect();
            let thorough = !self.args.brief && (round < 2 || round % THOROUGH == 0);
            self.play(&mut cells, &mut here, &roles, thorough)
                .map_err(|error| {
                    io::Error::other(format!("{what} and {hows:?}, round {round}: {error}"))
                })?;

            if changes::is_of_directory(what) {
                self.grounds.put(here);
            } else {
                if thorough {
                    for view in &mut here.views {
                        view.close();
                    }
                }
                ground = Some(here);
            }
        }

        if let Some(ground) = ground {
            self.grounds.put(ground);
        }
        Ok(cells)
    }

    /// Runs cells until there are no more.
    fn work(&self, queue: &Mutex<VecDeque<Group>>) -> io::Result<()> {
        loop {
            let next = lock(queue).pop_front();
            let Some((row, hows)) = next.filter(|_| !self.failed.load(Ordering::SeqCst)) else {
                return Ok(());
            };
            let cells = self.play_all(CHANGES[row], &hows)?;
            let mut row = lock(&self.rows[row]);
            row.left -= cells.len();
            row.done.extend(cells);
            if row.left == 0 {
                row.tell();
            }
        }
    }

    /// Runs the readers of the logs. Cells beside them would preempt them too often.
    fn read_logs(&mut self) -> io::Result<()> {
        for (name, log) in [
            ("growing-log:readers", Log::Growing),
            ("truncated-log:readers", Log::Truncated),
        ] {
            if self.args.deaf || !name.contains(&self.args.only) {
                continue;
            }

            let time = Duration::from_secs(self.args.log_seconds);
            let reads = log
                .follow(&self.grounds.paths(name), time)
                .map_err(|error| io::Error::other(format!("{name}: {error}")))?;
            println!("{name}: {reads}");
            self.logs.push(reads.are_wrong());
        }
        Ok(())
    }

    /// Finds the cells, and runs them all.
    fn run(&mut self) -> io::Result<()> {
        for (number, what) in CHANGES.into_iter().enumerate() {
            if !LOOKS
                .iter()
                .any(|how| format!("{what}:{how}").contains(&self.args.only))
            {
                continue;
            }

            let mut hows = self.differing(what, number % self.args.dirs.len())?;
            hows.retain(|how| format!("{what}:{how}").contains(&self.args.only));
            self.rows[number]
                .get_mut()
                .unwrap_or_else(PoisonError::into_inner)
                .left = hows.len();

            let queue = &self.queues[usize::from(changes::is_of_directory(what))];
            // A look that affects others runs alone.
            let (quiet, loud): (Vec<_>, Vec<_>) =
                hows.into_iter().partition(|how| looks::is_quiet(how));
            let (promised, loose): (Vec<_>, Vec<_>) =
                quiet.into_iter().partition(|how| looks::is_promised(how));
            let lookers = self.args.dirs.len() - 1;
            let groups = promised
                .chunks(lookers)
                .chain(loose.chunks(lookers))
                .chain(loud.chunks(1));
            lock(queue).extend(groups.map(|group| (number, group.to_vec())));
        }

        let matrix = &*self;
        let [ordinary, waiting] = &self.queues;
        thread::scope(|scope| {
            let queues = iter::repeat_n(ordinary, self.args.jobs)
                .chain(iter::repeat_n(waiting, self.args.waiting_jobs));
            let workers: Vec<_> = queues
                .map(|queue| {
                    scope.spawn(|| {
                        matrix
                            .work(queue)
                            .and_then(|()| matrix.work(waiting))
                            .inspect_err(|_| matrix.failed.store(true, Ordering::SeqCst))
                    })
                })
                .collect();

            // Wait for all workers before returning an error.
            let ends: Vec<_> = workers
                .into_iter()
                .map(|worker| worker.join().expect("a worker panicked"))
                .collect();
            ends.into_iter().collect()
        })
    }

    /// Reports the results, and returns the exit code.
    fn sum_up(&self) -> u8 {
        let rows: Vec<_> = self.rows.iter().map(lock).collect();
        let (promised, loose): (Vec<&Cell>, Vec<&Cell>) = rows
            .iter()
            .flat_map(|row| &row.done)
            .partition(|cell| looks::is_promised(cell.how));
        for how in LOOKS.into_iter().filter(|how| !looks::is_promised(how)) {
            let cells = || loose.iter().filter(|cell| cell.how == how);
            let (stale, rounds) = cells().fold((0, 0), |sum, cell| {
                (sum.0 + cell.stale, sum.1 + cell.rounds)
            });
            if rounds > 0 {
                println!(
                    "{how}, which has no guarantee: {stale} of {rounds} rounds stale, for {} \
                     changes",
                    cells().count()
                );
            }
        }

        let stale = promised.iter().filter(|cell| cell.stale > 0).count();
        let rounds: u64 = promised.iter().map(|cell| u64::from(cell.rounds)).sum();
        let least = promised.iter().map(|cell| cell.rounds).min().unwrap_or(0);
        let cells = promised.len();
        let made = self.grounds.made();
        let apart = |count: fn(&Cell) -> u32| promised.iter().map(|cell| count(cell)).sum::<u32>();
        let held_up = apart(|cell| cell.held_up);
        let old = apart(|cell| cell.held_up_stale);
        if held_up > 0 {
            println!(
                "{held_up} rounds do not count, since a thread was held up before the change; \
                 {old} of them were stale"
            );
        }

        println!(
            "{stale} stale of {cells} cells, at least {least} rounds for each, {rounds} in all, \
             in {made} directories"
        );

        let disagreements = self.disagreements.load(Ordering::SeqCst);
        if disagreements > 0 {
            println!("{disagreements} looks differed between nodes before a change");
        }

        let mut lacking = Vec::new();
        let has_only_logs = cells == 0 && !self.logs.is_empty();
        if least < self.args.rounds && !has_only_logs {
            lacking.push("not all rounds could run".to_owned());
        }
        if self.args.only.is_empty() && cells != PROMISED {
            lacking.push(format!(
                "there are {cells} cells, not {PROMISED}: has a change lost its effect, or is the \
                 constant outdated?"
            ));
        }

        if u64::from(held_up) * HELD_UP_SHARE > rounds + u64::from(held_up) {
            lacking.push(format!(
                "{held_up} rounds were delayed, and {rounds} count: the machine is too busy"
            ));
        }

        if self.args.deaf && stale < cells {
            lacking.push(format!("{} cells cannot fail", cells - stale));
        }
        for what in &lacking {
            eprintln!("coherence: {what}");
        }

        match stale > 0 || disagreements > 0 || self.logs.contains(&true) {
            // A stale result counts even if some cells were not tested.
            true if lacking.is_empty() || !self.args.deaf => FOUND,
            false if lacking.is_empty() => 0,
            _ => 1,
        }
    }
}

impl Row {
    fn tell(&self) {
        let Some(what) = self.done.first().map(|cell| cell.what) else {
            return;
        };

        let rounds: u32 = self.done.iter().map(|cell| cell.rounds).sum();
        let changing: Duration = self.done.iter().map(|cell| cell.changing).sum();
        let stale = |promised| {
            self.done
                .iter()
                .filter(move |c| c.stale > 0 && looks::is_promised(c.how) == promised)
        };
        let cells = self.done.len();
        let bad = stale(true).count();
        let each = changing / rounds.max(1);

        println!(
            "{what}: {cells} cells, {rounds} rounds, {bad} stale; a change took {} ms",
            each.as_millis()
        );
        for cell in stale(true) {
            println!("  {}", cell.line());
        }
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    let grounds = match Grounds::new(&args.dirs) {
        Ok(grounds) => grounds,
        Err(error) => {
            eprintln!(
                "coherence: cannot make a directory in {}: {error}",
                args.dirs[0].display()
            );
            return ExitCode::FAILURE;
        }
    };

    let rows = CHANGES.map(|_| Mutex::default()).into();
    let mut matrix = Matrix {
        args: &args,
        grounds,
        queues: Default::default(),
        rows,
        failed: AtomicBool::new(false),
        disagreements: AtomicU32::new(0),
        logs: Vec::new(),
    };
    let result = matrix.read_logs().and_then(|()| matrix.run());
    if let Err(error) = &result {
        eprintln!("coherence: {error}");
    }

    let end = matrix.sum_up();
    if let Err(error) = matrix.grounds.remove() {
        eprintln!("coherence: cannot remove the test files: {error}");
    }
    if result.is_ok() {
        ExitCode::from(end)
    } else {
        ExitCode::FAILURE
    }
}
