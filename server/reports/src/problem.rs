//! A problem or a note of `pulsar status`, as a value.
//!
//! To add one, give it a row in `problem/codes.rs`, and call [`Problem::new`] where its facts are
//! known. Code that needs to know what a problem is about asks for its code and its subject, and
//! never searches its sentences. Only root sees these, until `public/sentences.rs` lists the code.
//!
//! Invariant: a problem keeps its code even if this program does not know it, so that a command can
//! print the report of a newer daemon.

mod codes;
mod watch;

pub use codes::{CodeInfo, ProblemCode, ProblemTopic, WithoutQuorum};
pub(crate) use watch::RECURRING;
pub use watch::{LastingProblem, ProblemChange, ProblemWatch};

use super::json;
use cluster::{Config, DiskId, NodeId};
use serde::{Deserialize, Serialize};
use std::fmt::Display;

/// The severity of an answer or a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// All is well.
    Ok,
    /// The cluster works, but with less safety than requested.
    Warning,
    /// Data cannot be reached or written.
    Bad,
    /// This node cannot know.
    Unknown,
}

/// The thing that has a problem. It has no figure, and nothing else that changes while the problem
/// lasts. It is empty if the problem concerns the whole cluster, or sums up a changing set.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct ProblemSubject {
    /// The name of its node, or those of the ends of a network path.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// Its disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk: Option<DiskId>,
    /// The name of its file system.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fs: Option<String>,
    /// The name of its service, store or troupe.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// Any other name, such as a device, a mount point, a second site or the owner of a quota.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub item: Option<String>,
}

impl ProblemSubject {
    pub(super) fn is_empty(&self) -> bool {
        *self == ProblemSubject::default()
    }
}

/// Recognises a problem from one report to the next, whatever its sentences and its severity are.
/// If one report has several problems with the same identity, they are parts of one trouble, such
/// as the stalls of one node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProblemId {
    /// The name of its code.
    pub code: String,
    /// The thing that has the problem.
    pub subject: ProblemSubject,
}

/// A problem of the cluster, or a note. Its JSON has only the fields up to `is_recurring`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "json::Problem", into = "json::Problem")]
pub struct Problem {
    /// The name of a [`ProblemCode`], perhaps of a newer version.
    pub(super) code: String,
    /// The severity of the problem.
    pub level: Severity,
    /// What is wrong.
    pub what: String,
    /// The remedy.
    pub action: String,
    /// The thing that has the problem.
    pub subject: ProblemSubject,
    /// All disks that it names. The report adds their models and serial numbers.
    pub disks: Vec<DiskId>,
    /// Whether it keeps coming back for short times. `what` then says so too.
    pub(super) is_recurring: bool,
    /// The disks and SSDs that it names by their paths, each with its node.
    pub(crate) devices: Vec<(NodeId, String)>,
    /// Replaces `what` everywhere but in root's status, if that has a secret.
    pub(crate) public_what: Option<String>,
    /// Replaces `action` there.
    pub(crate) public_action: Option<String>,
    /// Whether it only adds a detail to another problem of the same report, whose alert is enough.
    pub is_detail: bool,
    /// If it sums up a set, one problem for each member. These get the events and the alerts in its
    /// place, so that one lasting member hides no new one.
    pub members: Vec<Problem>,
    /// When it has last happened, in seconds since 1970, if a repetition needs another alert.
    pub happened_s: Option<u64>,
}

impl Problem {
    /// A problem of the whole cluster, with the usual severity of its code. The methods that
    /// begin with `of_` give it a subject.
    pub fn new(code: ProblemCode, what: impl Into<String>, action: impl Into<String>) -> Self {
        let level = code.info().severity;
        Problem::named(code.name().into(), level, what.into(), action.into())
    }

    /// The same with a code that this program need not know.
    pub(super) fn named(code: String, level: Severity, what: String, action: String) -> Self {
        Problem {
            code,
            level,
            what,
            action,
            subject: ProblemSubject::default(),
            disks: Vec::new(),
            is_recurring: false,
            devices: Vec::new(),
            public_what: None,
            public_action: None,
            is_detail: false,
            members: Vec::new(),
            happened_s: None,
        }
    }

    /// Begins the problem of one member of its set. The caller adds the member to the subject.
    #[must_use]
    pub fn member(&self, what: impl Into<String>) -> Problem {
        let code = self.code.clone();
        Problem {
            subject: self.subject.clone(),
            public_action: self.public_action.clone(),
            is_detail: self.is_detail,
            ..Problem::named(code, self.level, what.into(), self.action.clone())
        }
    }

    /// The problems that get its events and alerts: its members, or else itself.
    pub fn announced(&self) -> &[Problem] {
        if self.members.is_empty() {
            std::slice::from_ref(self)
        } else {
            &self.members
        }
    }

    /// Departs from the usual severity of its code.
    #[must_use]
    pub fn with_severity(mut self, severity: Severity) -> Self {
        self.level = severity;
        self
    }

    /// Adds the node with this name to the subject.
    #[must_use]
    pub fn of_node(mut self, name: &str) -> Self {
        self.subject.nodes.push(name.into());
        self.subject.nodes.sort();
        self.subject.nodes.dedup();
        self
    }

    /// Adds these nodes to the subject.
    #[must_use]
    pub fn of_nodes(mut self, config: &Config, nodes: impl IntoIterator<Item = NodeId>) -> Self {
        for node in nodes {
            self = self.of_node(&config.node_name(node));
        }
        self
    }

    /// Makes a disk and its node the subject.
    #[must_use]
    pub fn of_disk(mut self, config: &Config, disk: DiskId) -> Self {
        self.subject.disk = Some(disk);
        self.naming_disks([disk])
            .of_nodes(config, config.node_of(disk))
    }

    /// Makes the disk or SSD with this path, and its node, the subject.
    #[must_use]
    pub(crate) fn of_device(self, config: &Config, node: NodeId, path: &str) -> Self {
        self.of_nodes(config, [node])
            .of_item(path)
            .naming_device(node, path)
    }

    /// Adds the file system with this name to the subject.
    #[must_use]
    pub fn of_fs(mut self, name: &str) -> Self {
        self.subject.fs = Some(name.into());
        self
    }

    /// Adds the service with this name to the subject.
    #[must_use]
    pub fn of_service(mut self, name: impl Display) -> Self {
        self.subject.service = Some(name.to_string());
        self
    }

    /// Adds any other name to the subject.
    #[must_use]
    pub fn of_item(mut self, name: impl Display) -> Self {
        self.subject.item = Some(name.to_string());
        self
    }

    /// Records disks that its sentences name. They are no part of its identity.
    #[must_use]
    pub fn naming_disks(mut self, disks: impl IntoIterator<Item = DiskId>) -> Self {
        self.disks.extend(disks);
        self.disks.sort();
        self.disks.dedup();
        self
    }

    /// Records a disk or an SSD that its sentences name by its path.
    #[must_use]
    pub(crate) fn naming_device(mut self, node: NodeId, path: &str) -> Self {
        self.devices.push((node, path.into()));
        self
    }

    /// Its code; `None` if only a newer version knows that.
    pub fn code(&self) -> Option<ProblemCode> {
        ProblemCode::named(&self.code)
    }

    /// Its code as it is printed, known or not.
    pub fn code_name(&self) -> &str {
        &self.code
    }

    /// Whether it has this code.
    pub fn is(&self, code: ProblemCode) -> bool {
        self.code == code.name()
    }

    /// Whether it has one of these codes.
    pub fn is_any(&self, codes: &[ProblemCode]) -> bool {
        codes.iter().any(|code| self.is(*code))
    }

    /// Whether many problems with its code can come at once, so that an alert lists them together.
    pub fn is_one_of_many(&self) -> bool {
        self.code().is_some_and(|code| code.info().comes_in_numbers)
    }

    /// Whether it is a note, which never makes a report worse.
    pub fn is_note(&self) -> bool {
        let usual = self.code().map(|code| code.info().severity);
        self.level == Severity::Ok || usual == Some(Severity::Ok)
    }

    /// Its identity.
    pub fn id(&self) -> ProblemId {
        ProblemId {
            code: self.code.clone(),
            subject: self.subject.clone(),
        }
    }

    /// Drops what no log may keep, such as a command with a password. The rest is still only for
    /// root, until it has passed [`super::public::problem`].
    pub fn hide_names(&mut self) {
        if let Some(what) = self.public_what.take() {
            self.what = what;
        }
        if let Some(action) = self.public_action.take() {
            self.action = action;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{Facts, Resync, Status, assess};
    use crate::testing::{facts, three, view};
    use cluster::Command;
    use cluster::config::MemberState;
    use serde_json::json;
    use std::collections::BTreeSet;

    fn ids(status: &Status) -> BTreeSet<ProblemId> {
        status.problems.iter().map(Problem::id).collect()
    }

    #[test]
    fn an_unknown_code_passes_through() {
        let sent = json!({ "code": "from_the_future", "level": "bad", "what": "a", "action": "b" });
        let problem: Problem = serde_json::from_value(sent).unwrap();
        assert_eq!(problem.code(), None);
        assert_eq!(problem.code_name(), "from_the_future");
        assert_eq!(json!(problem)["code"], "from_the_future");
    }

    #[test]
    fn the_identity_ignores_figures() {
        let mut config = three();
        let mirror = config.mirrors.get_mut(&cluster::MirrorId(1)).unwrap();
        let since = cluster::Epoch(1);
        mirror.members[1].state = MemberState::Syncing { since };
        let disk = mirror.members[1].disk.0;
        let after = |scanned_bytes| {
            let resync = vec![Resync {
                mirror: 1,
                disk,
                scanned_bytes,
                ..Resync::default()
            }];
            assess(&view(config.clone()), &Facts { resync, ..facts() })
        };

        let early = after(0);
        let late = after(1 << 29);
        assert_ne!(early.problems, late.problems);
        assert_eq!(ids(&early), ids(&late));
    }

    #[test]
    fn each_disk_has_its_own_identity() {
        let mut config = three();
        for disk in [DiskId(1), DiskId(2)] {
            config.apply(&Command::DiskMissing { disk });
        }

        let mut subjects = Vec::new();
        for id in ids(&assess(&view(config), &facts())) {
            if id.code == ProblemCode::DiskMissing.name() {
                subjects.push(serde_json::to_value(id.subject).unwrap());
            }
        }
        let first = json!({ "nodes": ["n1"], "disk": 1 });
        let second = json!({ "nodes": ["n2"], "disk": 2 });
        assert_eq!(subjects, [first, second]);
    }
}
