//! Lets the mounts count the calls of each program for as long as a `pulsar top` asks for that.
//!
//! Invariants:
//! - A count ends at most [`LEASE`] after its viewer's last order, however that command has ended.
//! - At most [`VIEWERS_MAX`] counts run, and each has a bounded size.

mod places;
mod ranking;

use fuse::{BusyFile, Recording};
use node::Node;
use parking_lot::Mutex;
use places::Places;
use reports::answer::Answer;
use reports::programs::{CountStep, FileLoad, NodePrograms, ProgramLoad, ProgramOrder};
use reports::status::node_name;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, timeout, timeout_at};

/// How long a count continues without a further order.
const LEASE: Duration = Duration::from_secs(10);
const VIEWERS_MAX: usize = 8;
/// How often a count reads the control groups of new processes, which may end soon.
const PLACES_INTERVAL: Duration = Duration::from_millis(100);
/// How long a report waits for `/proc` and for the names of users.
const NAMES_TIME_MAX: Duration = Duration::from_millis(1500);
/// How long it waits for the paths. A directory may be out of reach.
const PATHS_TIME_MAX: Duration = Duration::from_secs(1);

/// The count for one command.
struct Viewer {
    recording: Recording,
    places: Places,
    /// When the count has last begun from zero.
    since: Mutex<Instant>,
    ordered_at: Mutex<Instant>,
}

/// The commands that watch this node, by their numbers.
#[derive(Default)]
pub(crate) struct Viewers(Mutex<BTreeMap<u64, Arc<Viewer>>>);

impl Viewers {
    /// Begins to answer the other nodes.
    pub(crate) fn start(node: &Arc<Node>) -> Arc<Viewers> {
        let viewers = Arc::<Viewers>::default();
        let answering = viewers.clone();
        let own = Arc::downgrade(node);
        node.mounts.answer_for_programs(Arc::new(move |order| {
            let viewers = answering.clone();
            let node = own.upgrade();
            Box::pin(async move { Some(viewers.carry_out(&node?, order).await) })
        }));
        viewers
    }

    /// Carries out the order of a command on this machine, and with `all` on the other nodes too.
    pub(crate) async fn answer(
        self: &Arc<Self>,
        node: &Arc<Node>,
        order: ProgramOrder,
        all: bool,
    ) -> Answer {
        let others = async {
            if all {
                node.mounts.programs_of_others(order).await
            } else {
                Vec::new()
            }
        };
        let (own, mut nodes) = tokio::join!(self.carry_out(node, order), others);
        nodes.insert(0, own);
        Answer::Programs { nodes }
    }

    async fn carry_out(self: &Arc<Self>, node: &Arc<Node>, order: ProgramOrder) -> NodePrograms {
        let name = node_name(&node.config(), node.cluster().local());
        let was_counting = self.0.lock().contains_key(&order.viewer);
        let Some(viewer) = self.renew(node, order.viewer) else {
            let obstacle = format!("{VIEWERS_MAX} other commands are watching it");
            return NodePrograms::missing(name, obstacle);
        };
        if order.step == CountStep::Finish {
            self.0.lock().remove(&order.viewer);
        }
        if order.step == CountStep::Count || !was_counting {
            return NodePrograms::missing(name, "it has only just begun to count");
        }

        let now = Instant::now();
        let elapsed = now - std::mem::replace(&mut *viewer.since.lock(), now);
        let mut processes = viewer.recording.take();
        // The daemon calls its own mounts only to keep the kernel's cache coherent.
        processes.retain(|process| process.name.pid != Some(std::process::id()));
        let naming = spawn_blocking(move || {
            let named = viewer.places.name_all(processes);
            ranking::busiest(named, order.ranking)
        });
        let Ok(Ok(busiest)) = timeout(NAMES_TIME_MAX, naming).await else {
            return NodePrograms::missing(name, "it could not read their names in time");
        };

        NodePrograms {
            node: name,
            obstacle: None,
            elapsed_ms: u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX),
            programs: name_files(node, busiest.programs).await,
            omitted: busiest.omitted,
        }
    }

    /// Begins or continues a count. Returns `None` if too many are running.
    fn renew(self: &Arc<Self>, node: &Node, number: u64) -> Option<Arc<Viewer>> {
        let now = Instant::now();
        let mut viewers = self.0.lock();
        if let Some(viewer) = viewers.get(&number) {
            *viewer.ordered_at.lock() = now;
            return Some(viewer.clone());
        }
        if viewers.len() >= VIEWERS_MAX {
            return None;
        }

        let viewer = Arc::new(Viewer {
            recording: Recording::begin(),
            places: Places::default(),
            since: Mutex::new(now),
            ordered_at: Mutex::new(now),
        });
        viewers.insert(number, viewer.clone());
        node.spawn(self.clone().tend(number, Arc::downgrade(&viewer)));
        Some(viewer)
    }

    /// Finds the places of a count's new processes, and ends the count with its lease.
    async fn tend(self: Arc<Self>, number: u64, viewer: Weak<Viewer>) {
        loop {
            tokio::time::sleep(PLACES_INTERVAL).await;
            let Some(viewer) = viewer.upgrade() else {
                return;
            };
            if viewer.ordered_at.lock().elapsed() > LEASE {
                self.0.lock().remove(&number);
                return;
            }

            let newcomers = viewer.recording.newcomers();
            if !newcomers.is_empty() {
                // A failure only leaves out the containers and units of some programs.
                let _ = spawn_blocking(move || viewer.places.learn(&newcomers)).await;
            }
        }
    }
}

/// Adds the paths that it finds in time.
async fn name_files(node: &Arc<Node>, ranked: Vec<ranking::Ranked>) -> Vec<ProgramLoad> {
    let mut programs = Vec::new();
    let mut searches = JoinSet::new();
    for ranking::Ranked { mut program, files } in ranked {
        for (file, counts) in files {
            let Some(fs) = node.mounts.fs_name_of(file.ino) else {
                continue;
            };
            let place = (programs.len(), program.files.len());
            let search = path_of(node.clone(), fs.clone(), file);
            searches.spawn(async move { (place, search.await) });
            program.files.push(FileLoad {
                fs,
                inode: node.config().inode_number(file.ino.0),
                path: None,
                counts,
            });
        }
        programs.push(program);
    }

    let end = Instant::now() + PATHS_TIME_MAX;
    while let Ok(Some(Ok(((program, file), path)))) = timeout_at(end, searches.join_next()).await {
        programs[program].files[file].path = path;
    }
    programs
}

async fn path_of(node: Arc<Node>, fs: String, file: BusyFile) -> Option<String> {
    if file.is_in_snapshot {
        return Some("/.snapshots".into());
    }
    node.mounts.path_in(&fs, file.ino, file.generation).await
}
