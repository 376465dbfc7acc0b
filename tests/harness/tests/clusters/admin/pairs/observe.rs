//! Reads the state of a real cluster, with the commands and the mounts that users have.

use super::command::{Name, Place, SNAPSHOTS, Scope, VOLUMES, WIKI_PARTS};
use super::files;
use super::model::{Files, Quota, Replication, Schedule, Settings, Snapshot, State, Tree, Volume};
use crate::common::pulsar;
use harness::cluster::RealCluster;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

const SAVED: &str = "before-restore-";

/// What a look at the cluster has found.
pub(super) struct Observation {
    pub state: State,
    /// The snapshots that restores have taken.
    pub saved: Vec<String>,
    /// The snapshots that the schedule of `/wiki` has taken.
    pub scheduled: Vec<String>,
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn number(value: &Value) -> u64 {
    value.as_u64().expect("a number")
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a text")
}

fn files_in(dir: &Path) -> Option<Files> {
    files::read(dir).unwrap_or_else(|error| panic!("cannot read {}: {error}", dir.display()))
}

fn volume_in(root: &Path, name: Name) -> Option<Volume> {
    let bytes = match std::fs::read(root.join(format!("volumes/{name}/volume.json"))) {
        Err(error) if error.kind() == ErrorKind::NotFound => return None,
        bytes => bytes.expect("the description of a volume"),
    };
    let spec: Value = serde_json::from_slice(&bytes).expect("JSON");
    Some(Volume {
        size_bytes: spec["size_bytes"].as_u64(),
        is_exclusive: spec["is_exclusive"] == true,
    })
}

fn tree_in(root: &Path) -> Tree {
    let mut tree = Tree::default();
    for place in WIKI_PARTS.into_iter().chain(VOLUMES.map(Place::Volume)) {
        let files = files_in(&root.join(place.path()));
        tree.files.extend(files.map(|files| (place, files)));
    }
    for name in VOLUMES {
        let volume = volume_in(root, name);
        tree.volumes.extend(volume.map(|volume| (name, volume)));
    }
    tree
}

fn schedule_of(numbers: &Value, is_paused: bool) -> Schedule {
    Schedule {
        hourly: number(&numbers["hourly"]),
        daily: number(&numbers["daily"]),
        is_paused,
    }
}

fn schedules_in(list: &Value) -> BTreeMap<Scope, Schedule> {
    let mut all = BTreeMap::new();
    if list["schedule"].is_object() {
        all.insert(Scope::Whole, schedule_of(&list["schedule"], false));
    } else if list["paused_schedule"].is_object() {
        all.insert(Scope::Whole, schedule_of(&list["paused_schedule"], true));
    }
    for scoped in items(&list["scoped_schedules"]) {
        let schedule = schedule_of(&scoped["schedule"], scoped["is_paused"] == true);
        all.insert(Scope::Wiki, schedule);
    }
    all
}

/// Looks at a cluster from one of its nodes.
pub(super) struct Observer<'a> {
    pub cluster: &'a RealCluster,
    pub node: usize,
}

impl Observer<'_> {
    pub(super) fn snapshot_dir(&self, name: &str) -> PathBuf {
        self.cluster.mount(self.node).join(".snapshots").join(name)
    }

    /// `replicate status` exits with 1 until the first run has ended, so only the output counts.
    fn json(&self, line: &str) -> Value {
        let arguments = Vec::from_iter(line.split(' ').chain(["--json"]));
        let output = self.cluster.pulsar(self.node, &arguments);
        let output = output.unwrap_or_else(|error| panic!("{error}"));
        serde_json::from_str(&output.text).unwrap_or_else(|_| panic!("{line}: {output:?}"))
    }

    /// With `copy`, it reads the target of the replication too.
    pub(super) fn observe(&self, copy: Option<&Path>) -> Observation {
        let list = self.json("snapshot list dev --no-space");
        let mut state = State {
            present: tree_in(&self.cluster.mount(self.node)),
            schedules: schedules_in(&list),
            replication: self.replication(),
            settings: self.settings(),
            ..State::default()
        };
        self.add_quotas(&mut state);
        if let Some(copy) = copy {
            for place in WIKI_PARTS {
                let dir = copy.join(place.path().trim_start_matches("wiki/"));
                state
                    .copy
                    .extend(files_in(&dir).map(|files| (place, files)));
            }
        }

        let mut seen = Observation {
            state,
            saved: Vec::new(),
            scheduled: Vec::new(),
        };
        for snapshot in items(&list["snapshots"]) {
            self.add_snapshot(&mut seen, snapshot);
        }
        seen
    }

    fn add_snapshot(&self, seen: &mut Observation, listed: &Value) {
        let name = text(&listed["name"]);
        let scope = match items(&listed["paths"]) {
            [] => Scope::Whole,
            _ => Scope::Wiki,
        };

        if let Some(name) = SNAPSHOTS.into_iter().find(|own| *own == name) {
            let holds = items(&listed["holds"]).iter().map(text);
            let snapshot = Snapshot {
                scope,
                tree: tree_in(&self.snapshot_dir(name)),
                holds: holds.map(String::from).collect(),
            };
            seen.state.snapshots.insert(name, snapshot);
        } else if name.starts_with(SAVED) {
            let tree = tree_in(&self.snapshot_dir(name));
            seen.state.saved.extend(tree.files);
            seen.saved.push(name.into());
        } else if listed["is_scheduled"] == true && scope == Scope::Wiki {
            seen.scheduled.push(name.into());
        }
    }

    fn add_quotas(&self, state: &mut State) {
        for account in items(&self.json("quota list dev")["accounts"]) {
            let bytes = account["limit_bytes"].as_u64();
            if account["path"] == "/wiki" {
                let files = account["limit_files"].as_u64();
                state.quota = Some(Quota { bytes, files });
            }
            for name in VOLUMES {
                if account["path"] == format!("/volumes/{name}/data") {
                    state.volume_limits.insert(name, bytes);
                }
            }
        }
    }

    fn replication(&self) -> Option<Replication> {
        let status = self.json("replicate status");
        let replica = items(&status["replicas"]).first()?;
        let node = text(&replica["node"]).trim_start_matches('n');
        Some(Replication {
            node: node.parse().expect("the number of a node"),
            every_s: number(&replica["every_s"]),
            rate: replica["options"]["rate"].as_u64(),
        })
    }

    fn settings(&self) -> Settings {
        let list = self.json("fs list");
        let mut all = items(&list["items"]).iter();
        let fs = all.find(|fs| fs["name"] == "dev").expect("the file system");
        Settings {
            limit_bytes: fs["limit_bytes"].as_u64(),
            reserve_bytes: number(&fs["reserve_bytes"]),
            copies: number(&fs["copies"]),
            has_events: fs["events"] == true,
        }
    }

    pub(super) fn delete_snapshots(&self, names: &[String]) {
        if names.is_empty() {
            return;
        }
        let mut arguments = vec!["snapshot", "delete", "dev"];
        arguments.extend(names.iter().map(String::as_str));
        pulsar(self.cluster, self.node, &arguments);
    }
}
