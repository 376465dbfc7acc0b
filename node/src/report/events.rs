//! The event stream, which `pulsar events` shows. A pure function computes the cluster's events
//! from the differences of successive views. Other layers add theirs (repairs, lost data). The
//! newest [`EventLog::KEPT`] are kept.

use super::status::{layer_name, node_name};
use cluster::config::{DiskHealth, MemberState};
use cluster::{DiskId, MirrorId, View, watch};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::Arc;

/// The kind of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// An epoch began.
    Epoch,
    /// A layer has recovered in the current epoch.
    Recovered,
    /// A node became a member.
    NodeJoined,
    /// A node's daemon came up.
    NodeUp,
    /// The cluster has declared a node dead.
    NodeDown,
    /// This node was cut off.
    CutOff,
    /// The cluster has readmitted this node.
    LetIn,
    /// A disk was added.
    DiskAdded,
    /// A disk has left the cluster.
    DiskRemoved,
    /// A disk failed.
    DiskFault,
    /// The file system that holds a disk or a node's state is full, or has space again.
    #[serde(rename = "room")]
    Space,
    /// A copy is no longer current.
    CopyStale,
    /// A copy is being brought up to date.
    CopySyncing,
    /// A copy is current.
    CopyInSync,
    /// A file system was created.
    FsMade,
    /// A file system was mounted or unmounted here.
    Mount,
    /// A damaged block was repaired from another copy.
    Repair,
    /// Data was lost: damaged on every copy, or written behind by a node that was then cut off.
    Lost,
    /// The collector or the scrubber began, ended or found something.
    Task,
    /// Work on this node has stalled, or advances again.
    Stall,
    /// A service has become ready on this node.
    ServiceStarted,
    /// A service has stopped or failed on this node.
    ServiceStopped,
    /// The daemon started or is stopping.
    Daemon,
    /// The leader of a troupe gives a member a new program.
    MemberReplaced,
    /// The checkpoints of a service on this node have begun to fail.
    CheckpointFailed,
    /// The driver of the volumes has restarted a container on this node, or has other news.
    Volume,
}

impl Kind {
    /// Whether every change of the cluster causes such events. Views for people leave them out.
    pub fn is_routine(self) -> bool {
        matches!(self, Kind::Epoch | Kind::Recovered)
    }
}

/// An entry of `pulsar events`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Grows by one with every event of this daemon.
    pub seq: u64,
    /// Milliseconds since 1970 by this machine's clock.
    pub time_ms: u64,
    /// The epoch in which this daemon saw it.
    pub epoch: u64,
    /// The kind of event.
    pub kind: Kind,
    /// Whether the event reports a problem.
    pub bad: bool,
    /// A human-readable description.
    pub text: String,
    /// The service that the event concerns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
}

/// An event without its time: its kind, whether it reports a problem, and its text.
pub type News = (Kind, bool, String);

/// Computes the events between two successive views.
pub fn changes(old: Option<&View>, new: &View) -> Vec<News> {
    let mut out = Vec::new();
    let mut say = |kind, bad, text: String| out.push((kind, bad, text));
    let config = &*new.config;
    let Some(before) = old else {
        let text = match config.epoch.0 {
            0 => "this node has no cluster configuration yet".into(),
            epoch => format!("pulsard started in epoch {epoch}: {}", who(new)),
        };
        say(Kind::Epoch, false, text);
        return out;
    };

    let was = &*before.config;
    if before.member != new.member {
        if new.member {
            say(
                Kind::LetIn,
                false,
                "this node is now a member of the cluster".into(),
            );
        } else {
            say(
                Kind::CutOff,
                true,
                "the cluster declared this node dead; its programs wait until it rejoins".into(),
            );
        }
    }

    for (id, node) in &config.nodes {
        let old = was.nodes.get(id);
        match old {
            None => say(
                Kind::NodeJoined,
                false,
                format!("node {} ({}) joined", node.name, node.addr),
            ),
            Some(old) if old.up && !node.up => {
                say(Kind::NodeDown, true, format!("node {} is down", node.name))
            }
            Some(_) => {}
        }

        if node.up && old.is_none_or(|old| !old.up || old.incarnation != node.incarnation) {
            say(
                Kind::NodeUp,
                false,
                format!(
                    "node {} is up (incarnation {})",
                    node.name, node.incarnation.0
                ),
            );
        }
    }

    for (id, disk) in &config.disks {
        let place = format!("disk {id} on node {}", node_name(config, disk.node));
        let size = super::size::human(disk.blocks * cluster::BLOCK_SIZE as u64);
        match was.disks.get(id) {
            None => say(Kind::DiskAdded, false, format!("{place} was added, {size}")),
            Some(old) if old.health == disk.health => {}
            Some(_) => match disk.health {
                DiskHealth::Failed => say(Kind::DiskFault, true, format!("{place} failed")),
                DiskHealth::Missing => say(
                    Kind::DiskFault,
                    true,
                    format!("{place} is missing: pulsard there runs without it"),
                ),
                DiskHealth::Good => say(Kind::DiskAdded, false, format!("{place} is in use again")),
            },
        }
    }

    for (id, fs) in &config.filesystems {
        if fs.formatted && !was.filesystems.get(id).is_some_and(|f| f.formatted) {
            say(
                Kind::FsMade,
                false,
                format!(
                    "file system {} was created (copies: {})",
                    fs.name, fs.copies
                ),
            );
        }
    }

    // A disk holds many copies, and they change together.
    let mut copies: Vec<(DiskId, MemberState, Vec<MirrorId>)> = Vec::new();
    for (id, mirror) in &config.mirrors {
        let Some(old) = was.mirrors.get(id) else {
            continue;
        };
        for member in &mirror.members {
            let Some(then) = old
                .members
                .iter()
                .find(|m| m.disk == member.disk)
                .map(|m| m.state)
            else {
                continue;
            };

            if then == member.state {
                continue;
            }

            match copies
                .iter_mut()
                .find(|(disk, state, _)| (*disk, *state) == (member.disk, member.state))
            {
                Some((.., mirrors)) => mirrors.push(*id),
                None => copies.push((member.disk, member.state, vec![*id])),
            }
        }
    }

    for (disk, state, mirrors) in copies {
        let node = config
            .node_of(disk)
            .map_or_else(|| "?".into(), |n| node_name(config, n));
        let (copy, is, has) = match mirrors[..] {
            [id] => (
                format!("copy of mirror {id} on disk {disk} ({node})"),
                "is",
                "has",
            ),
            _ => (
                format!("{} copies on disk {disk} ({node})", mirrors.len()),
                "are",
                "have",
            ),
        };

        let (kind, text) = match state {
            MemberState::InSync => (Kind::CopyInSync, format!("{is} in sync")),
            MemberState::Stale { since } => (
                Kind::CopyStale,
                format!("{has} been out of date since epoch {}", since.0),
            ),
            MemberState::Syncing { since } => (
                Kind::CopySyncing,
                format!(
                    "{is} being brought up to date with all changes since epoch {}",
                    since.0
                ),
            ),
        };
        say(kind, kind == Kind::CopyStale, format!("{copy} {text}"));
    }

    if config.epoch != was.epoch {
        say(
            Kind::Epoch,
            false,
            format!("epoch {}: {}", config.epoch.0, who(new)),
        );
    }

    if new.recovered != before.recovered && new.recovered > cluster::Layer::None {
        let name = layer_name(new.recovered);
        let all = if new.recovered == cluster::Layer::Fs {
            "; recovery is complete"
        } else {
            ""
        };
        say(
            Kind::Recovered,
            false,
            format!("epoch {}: layer {name} has recovered{all}", config.epoch.0),
        );
    }

    out
}

fn who(view: &View) -> String {
    let names = |up: bool| {
        let names: Vec<&str> = view
            .config
            .nodes
            .values()
            .filter(|n| n.up == up)
            .map(|n| n.name.as_str())
            .collect();
        names.join(", ")
    };
    let up = names(true);
    let down = names(false);

    match (up.is_empty(), down.is_empty()) {
        (true, _) => format!("no node is up; down: {down}"),
        (false, true) => format!("up: {up}"),
        (false, false) => format!("up: {up}; down: {down}"),
    }
}

/// The newest events. Readers are notified of new ones.
pub struct EventLog {
    state: Mutex<State>,
    /// Nanoseconds since 1970: real time in production, virtual time in the simulator.
    wall_ns: Arc<dyn Fn() -> u64 + Send + Sync>,
    newest: watch::Sender<u64>,
}

#[derive(Default)]
struct State {
    events: VecDeque<Event>,
    next: u64,
    epoch: u64,
}

impl EventLog {
    /// How many events are kept.
    pub const KEPT: usize = 4096;

    /// An empty log. `wall_ns` returns the nanoseconds since 1970.
    pub fn new(wall_ns: Arc<dyn Fn() -> u64 + Send + Sync>) -> Self {
        EventLog {
            state: Mutex::new(State {
                next: 1,
                ..State::default()
            }),
            wall_ns,
            newest: watch::channel(0).0,
        }
    }

    /// Adds an event.
    pub fn add(&self, kind: Kind, bad: bool, text: impl Into<String>) {
        self.add_about(None, kind, bad, text.into());
    }

    /// Adds an event that may concern a service.
    pub fn add_about(&self, service: Option<String>, kind: Kind, bad: bool, text: String) {
        let time_ms = (self.wall_ns)() / 1_000_000;
        if bad {
            tracing::warn!(?kind, "{text}");
        } else {
            tracing::info!(?kind, "{text}");
        }

        let mut state = self.state.lock();
        let seq = state.next;
        let epoch = state.epoch;
        state.next += 1;
        if state.events.len() == Self::KEPT {
            state.events.pop_front();
        }

        state.events.push_back(Event {
            seq,
            time_ms,
            epoch,
            kind,
            bad,
            text,
            service,
        });
        drop(state);
        self.newest.send_replace(seq);
    }

    /// Adds the events between two successive views.
    pub fn view_changed(&self, old: Option<&View>, new: &View) {
        self.state.lock().epoch = new.config.epoch.0;
        for (kind, bad, text) in changes(old, new) {
            self.add(kind, bad, text);
        }
    }

    /// Events after number `seq`.
    pub fn since(&self, seq: u64) -> Vec<Event> {
        self.state
            .lock()
            .events
            .iter()
            .filter(|e| e.seq > seq)
            .cloned()
            .collect()
    }

    /// The number of the newest event. The receiver is notified of each new one.
    pub fn newest(&self) -> watch::Receiver<u64> {
        self.newest.subscribe()
    }
}

/// The event text for running out of space, or for having space again.
pub(crate) fn space_text(what: &str, lacks: Option<&str>) -> String {
    match lacks {
        Some(why) => {
            format!(
                "{what} has no free space, so writes to it wait: {why}; free some space on the \
                 file system that holds it"
            )
        }
        None => format!("{what} has free space again"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{three, view};
    use cluster::{Epoch, Layer, NodeId};

    #[test]
    fn events_report_deaths_and_returns() {
        let all = view(three());
        let mut config = three();
        config.epoch = Epoch(8);
        config.nodes.get_mut(&NodeId(2)).unwrap().up = false;
        config.mirrors.get_mut(&MirrorId(1)).unwrap().members[1].state =
            MemberState::Stale { since: Epoch(7) };

        let mut without = view(config);
        without.recovered = Layer::None;
        let texts: Vec<String> = changes(Some(&all), &without)
            .into_iter()
            .map(|(_, _, t)| t)
            .collect();
        assert_eq!(
            texts,
            [
                "node n2 is down",
                "copy of mirror m1 on disk d2 (n2) has been out of date since epoch 7",
                "epoch 8: up: n1, n3; down: n2"
            ]
        );

        let mut recovered = without.clone();
        recovered.recovered = Layer::Fs;
        let texts: Vec<String> = changes(Some(&without), &recovered)
            .into_iter()
            .map(|(_, _, t)| t)
            .collect();
        assert_eq!(
            texts,
            ["epoch 8: layer fs has recovered; recovery is complete"]
        );
        assert!(changes(Some(&all), &all).is_empty());
    }

    #[test]
    fn events_are_bounded_and_numbered() {
        let log = EventLog::new(Arc::new(|| 5));
        for i in 0..EventLog::KEPT + 10 {
            log.add(Kind::Daemon, false, format!("{i}"));
        }
        assert_eq!(log.since(0).len(), EventLog::KEPT);
        assert_eq!(log.since(EventLog::KEPT as u64 + 9).len(), 1);
        assert_eq!(*log.newest().borrow(), EventLog::KEPT as u64 + 10);
    }
}
