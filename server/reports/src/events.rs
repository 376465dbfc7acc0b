//! The event stream, which `pulsar events` shows. A pure function computes the cluster's events
//! from the differences of successive views. Other layers add theirs (repairs, lost data). The
//! newest [`EventLog::KEPT`] are kept.

use super::json;
use super::problem::{Problem, ProblemChange};
use super::status::{layer_name, node_name};
use cluster::config::{Config, DiskHealth, MemberState};
use cluster::{DiskId, View, watch};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::path::Path;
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
    /// Stand-ins for absent copies are due, have begun, are filled or have gone.
    Healing,
    /// A problem of `pulsar status` has begun.
    ProblemBegan,
    /// Such a problem has ended.
    ProblemEnded,
}

impl Kind {
    /// Whether every change of the cluster causes such events. Views for people leave them out.
    pub fn is_routine(self) -> bool {
        matches!(self, Kind::Epoch | Kind::Recovered)
    }
}

/// An entry of `pulsar events`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "json::Event", into = "json::Event")]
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
    /// Its description.
    pub text: String,
    /// The service that the event concerns.
    pub service: Option<String>,
    /// The mount point that the event concerns.
    pub(super) mount_point: Option<String>,
    /// The problem that has begun or ended.
    pub problem: Option<Box<EventProblem>>,
}

/// The problem of an event. It has no password.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventProblem {
    /// The problem as `pulsar status` has last shown it.
    #[serde(flatten)]
    pub problem: Problem,
    /// When the node first saw the beginning or the end, in seconds since 1970 by the date of the
    /// cluster. The event comes a little later.
    pub since_s: u64,
}

/// The things that an event concerns.
#[derive(Default)]
struct Concerns {
    service: Option<String>,
    mount_point: Option<String>,
    problem: Option<Box<EventProblem>>,
}

impl Event {
    /// Whether it concerns the mount on this directory.
    pub fn is_of_mount(&self, dir: &str) -> bool {
        self.mount_point.as_deref() == Some(dir)
    }
}

/// An event without its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct News {
    /// Its kind.
    pub kind: Kind,
    /// Whether it reports a problem.
    pub is_bad: bool,
    /// Its sentence.
    pub text: String,
}

impl News {
    /// An event that may report a problem.
    pub fn new(kind: Kind, is_bad: bool, text: String) -> News {
        News { kind, is_bad, text }
    }

    /// An event that reports a problem.
    pub fn warning(kind: Kind, text: String) -> News {
        News::new(kind, true, text)
    }

    /// An event that reports no problem.
    pub fn info(kind: Kind, text: String) -> News {
        News::new(kind, false, text)
    }
}

/// Computes the events between two successive views.
pub fn changes(old: Option<&View>, new: &View) -> Vec<News> {
    let config = &*new.config;
    let Some(before) = old else {
        let text = match config.epoch.0 {
            0 => "this node has no cluster configuration yet".into(),
            epoch => format!("pulsard started in epoch {epoch}: {}", who(new)),
        };
        return vec![News::info(Kind::Epoch, text)];
    };

    let mut news = Vec::new();
    if new.member && !before.member {
        let text = "this node is now a member of the cluster";
        news.push(News::info(Kind::LetIn, text.into()));
    } else if before.member && !new.member {
        let text = "the cluster declared this node dead; its programs wait until it rejoins";
        news.push(News::warning(Kind::CutOff, text.into()));
    }

    let was = &*before.config;
    add_node_changes(was, config, &mut news);
    add_disk_changes(was, config, &mut news);
    add_new_filesystems(was, config, &mut news);
    // A daemon that starts replays old changes. A new one needs all nodes to be members.
    if before.member {
        add_timing_change(was, config, &mut news);
    }
    for change in copy_changes(was, config) {
        news.push(change.news(config));
    }
    super::healing::add_news(was, config, &mut news);

    let epoch = config.epoch.0;
    if config.epoch != was.epoch {
        let text = format!("epoch {epoch}: {}", who(new));
        news.push(News::info(Kind::Epoch, text));
    }

    if new.recovered != before.recovered && new.recovered > cluster::Layer::None {
        let name = layer_name(new.recovered);
        let all = if new.recovered == cluster::Layer::Fs {
            "; recovery is complete"
        } else {
            ""
        };
        let text = format!("epoch {epoch}: layer {name} has recovered{all}");
        news.push(News::info(Kind::Recovered, text));
    }

    news
}

fn add_timing_change(was: &Config, config: &Config, news: &mut Vec<News>) {
    if let Some(change) = &config.timing_change
        && change.timeouts.is_settled()
        && config.timing_change != was.timing_change
    {
        let dead_s = change.timeouts.waits.dead.as_secs_f32();
        let text = format!("the timings have changed: a silent node is dead after {dead_s} s");
        news.push(News::info(Kind::Daemon, text));
    }
}

fn add_node_changes(was: &Config, config: &Config, news: &mut Vec<News>) {
    for (id, node) in &config.nodes {
        let name = &node.name;
        let old = was.nodes.get(id);
        match old {
            None => {
                let text = format!("node {name} ({}) joined", node.addr);
                news.push(News::info(Kind::NodeJoined, text));
            }
            Some(old) if old.up && !node.up => {
                let text = format!("node {name} is down");
                news.push(News::warning(Kind::NodeDown, text));
            }
            Some(_) => {}
        }

        if node.up && old.is_none_or(|old| !old.up || old.incarnation != node.incarnation) {
            let text = format!("node {name} is up");
            news.push(News::info(Kind::NodeUp, text));
        }
    }
}

fn add_disk_changes(was: &Config, config: &Config, news: &mut Vec<News>) {
    for (id, disk) in &config.disks {
        let place = format!("disk {id} on node {}", node_name(config, disk.node));
        let Some(old) = was.disks.get(id) else {
            let size = super::size::human(disk.blocks * cluster::BLOCK_SIZE as u64);
            let text = format!("{place} was added, {size}");
            news.push(News::info(Kind::DiskAdded, text));
            continue;
        };

        if old.blocks < disk.blocks {
            let size = super::size::human(disk.blocks * cluster::BLOCK_SIZE as u64);
            let text = format!("{place} has grown to {size}");
            news.push(News::info(Kind::DiskAdded, text));
        }

        if old.health != disk.health {
            let (kind, what) = match disk.health {
                DiskHealth::Failed => (Kind::DiskFault, "failed"),
                DiskHealth::Missing => {
                    (Kind::DiskFault, "is missing: pulsard there runs without it")
                }
                DiskHealth::Good => (Kind::DiskAdded, "is in use again"),
            };
            let text = format!("{place} {what}");
            news.push(News::new(kind, kind == Kind::DiskFault, text));
        }
    }
}

fn add_new_filesystems(was: &Config, config: &Config, news: &mut Vec<News>) {
    for (id, fs) in &config.filesystems {
        let was_formatted = was.filesystems.get(id).is_some_and(|old| old.formatted);
        if fs.formatted && !was_formatted {
            let text = format!(
                "file system {} was created (copies: {})",
                fs.name, fs.copies
            );
            news.push(News::info(Kind::FsMade, text));
        }
    }
}

/// The copies of one disk that have entered one state. A disk holds many copies, and they change
/// together, so they share an event.
struct CopyChange {
    disk: DiskId,
    state: MemberState,
    copies: usize,
}

fn copy_changes(was: &Config, config: &Config) -> Vec<CopyChange> {
    let mut changes: Vec<CopyChange> = Vec::new();
    for (id, mirror) in &config.mirrors {
        let Some(old) = was.mirrors.get(id) else {
            continue;
        };

        for member in &mirror.members {
            let disk = member.disk;
            let state = member.state;
            let then = old.members.iter().find(|copy| copy.disk == disk);
            if then.is_none_or(|then| then.state == state) {
                continue;
            }

            let alike = changes
                .iter_mut()
                .find(|change| change.disk == disk && change.state == state);
            match alike {
                Some(change) => change.copies += 1,
                None => changes.push(CopyChange {
                    disk,
                    state,
                    copies: 1,
                }),
            }
        }
    }

    changes
}

impl CopyChange {
    fn news(&self, config: &Config) -> News {
        let kind = match self.state {
            MemberState::InSync => Kind::CopyInSync,
            MemberState::Stale { .. } => Kind::CopyStale,
            MemberState::Syncing { .. } => Kind::CopySyncing,
        };
        News::new(kind, kind == Kind::CopyStale, self.text(config))
    }

    fn text(&self, config: &Config) -> String {
        let disk = self.disk;
        let node = config
            .node_of(disk)
            .map_or_else(|| "?".into(), |node| node_name(config, node));
        let (copy, is, has) = match self.copies {
            1 => ("1 copy".into(), "is", "has"),
            count => (format!("{count} copies"), "are", "have"),
        };

        let state = match self.state {
            MemberState::InSync => format!("{is} in sync"),
            MemberState::Stale { .. } => format!("{has} fallen out of date"),
            MemberState::Syncing { .. } => format!("{is} being brought up to date"),
        };
        format!("{copy} on disk {disk} ({node}) {state}")
    }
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
    /// Whether the events also go to the daemon's log.
    is_logged: bool,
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
            is_logged: true,
        }
    }

    /// An empty log for events that have not really happened.
    pub fn for_replay() -> Self {
        EventLog {
            is_logged: false,
            ..EventLog::new(Arc::new(|| 0))
        }
    }

    /// Adds an event.
    pub fn add(&self, kind: Kind, bad: bool, text: impl Into<String>) {
        self.append(kind, bad, text.into(), Concerns::default());
    }

    /// Adds an event that reports a problem.
    pub fn warn(&self, kind: Kind, text: impl Into<String>) {
        self.add(kind, true, text);
    }

    /// Adds an event that reports no problem.
    pub fn inform(&self, kind: Kind, text: impl Into<String>) {
        self.add(kind, false, text);
    }

    /// Adds an event that a pure function has worded.
    pub fn add_news(&self, news: News) {
        self.add(news.kind, news.is_bad, news.text);
    }

    /// Adds an event that may concern a service.
    pub fn add_about(&self, service: Option<String>, kind: Kind, bad: bool, text: String) {
        let concerns = Concerns {
            service,
            ..Concerns::default()
        };
        self.append(kind, bad, text, concerns);
    }

    /// Adds an event about the mount on a directory.
    pub fn add_of_mount(&self, dir: &Path, bad: bool, text: String) {
        let concerns = Concerns {
            mount_point: Some(dir.display().to_string()),
            ..Concerns::default()
        };
        self.append(Kind::Mount, bad, text, concerns);
    }

    /// Adds the beginning or the end of a problem.
    pub fn add_of_problem(&self, change: &ProblemChange) {
        let began_s = change.lasting.began_s;
        let mut problem = change.lasting.problem.clone();
        problem.hide_names();

        let (kind, opening) = match change.ended_s {
            None => (Kind::ProblemBegan, String::new()),
            Some(ended_s) => {
                let lasted = super::size::duration(ended_s.saturating_sub(began_s));
                (Kind::ProblemEnded, format!("resolved after {lasted}: "))
            }
        };
        let text = format!("{opening}{} [{}]", problem.what, problem.code_name());

        let since_s = change.ended_s.unwrap_or(began_s);
        let concerns = Concerns {
            service: problem.subject.service.clone(),
            mount_point: None,
            problem: Some(Box::new(EventProblem { problem, since_s })),
        };
        self.append(kind, kind == Kind::ProblemBegan, text, concerns);
    }

    fn append(&self, kind: Kind, bad: bool, text: String, concerns: Concerns) {
        let time_ms = (self.wall_ns)() / 1_000_000;
        if self.is_logged && bad {
            tracing::warn!(?kind, "{text}");
        } else if self.is_logged {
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

            service: concerns.service,
            mount_point: concerns.mount_point,
            problem: concerns.problem,
        });
        drop(state);
        self.newest.send_replace(seq);
    }

    /// Adds the events between two successive views.
    pub fn view_changed(&self, old: Option<&View>, new: &View) {
        self.state.lock().epoch = new.config.epoch.0;
        for news in changes(old, new) {
            self.add_news(news);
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
pub fn space_text(what: &str, lacks: Option<&str>) -> String {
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
    use cluster::{Epoch, Layer, MirrorId, NodeId};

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
            .map(|news| news.text)
            .collect();
        assert_eq!(
            texts,
            [
                "node n2 is down",
                "1 copy on disk d2 (n2) has fallen out of date",
                "the healing of d2 is due after an absence of 60 min",
                "epoch 8: up: n1, n3; down: n2"
            ]
        );

        let mut recovered = without.clone();
        recovered.recovered = Layer::Fs;
        let texts: Vec<String> = changes(Some(&without), &recovered)
            .into_iter()
            .map(|news| news.text)
            .collect();
        assert_eq!(
            texts,
            ["epoch 8: layer fs has recovered; recovery is complete"]
        );
        assert!(changes(Some(&all), &all).is_empty());
    }

    #[test]
    fn a_replayed_timing_is_no_news() {
        let timing = cluster::Timing::default();
        let mut config = three();
        config.timing_change = Some(Box::new(cluster::config::TimingChange {
            epoch: Epoch(3),
            timeouts: cluster::config::Timeouts {
                leases: timing,
                waits: timing,
            },
        }));
        let changed = view(config);

        let mut before = view(three());
        let count = |before: &View| {
            let news = changes(Some(before), &changed).into_iter();
            news.filter(|news| news.kind == Kind::Daemon).count()
        };
        assert_eq!(count(&before), 1);
        before.member = false;
        assert_eq!(count(&before), 0);
    }

    #[test]
    fn events_are_bounded_and_numbered() {
        let log = EventLog::new(Arc::new(|| 5));
        for i in 0..EventLog::KEPT + 10 {
            log.inform(Kind::Daemon, format!("{i}"));
        }
        assert_eq!(log.since(0).len(), EventLog::KEPT);
        assert_eq!(log.since(EventLog::KEPT as u64 + 9).len(), 1);
        assert_eq!(*log.newest().borrow(), EventLog::KEPT as u64 + 10);
    }
}
