//! Pins the outer keys that each command prints with `--json`. So no command can print another
//! type, or move a key.
//!
//! Excludes: the keys further inside, which the contract pins with their types.

use crate::common::{SOON, pulsar};
use crate::releases::promises::run_line;
use harness::cluster::{RealCluster, clock, pause};
use rustix::fs::{FlockOperation, flock};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::File;

/// A command line, and the number of levels of its keys that count. A second level counts unless
/// its keys are names, or its lists are empty at times.
type Line = (&'static str, usize);

const RUNNING: &[Line] = &[
    ("pulsar alert list", 1),
    ("pulsar dev status --dir .", 1),
    ("pulsar disk list", 2),
    ("pulsar du n1/limited", 2),
    ("pulsar du n1/files", 2),
    ("pulsar events", 1),
    ("pulsar fs compact dev --status", 1),
    ("pulsar fs list", 2),
    ("pulsar fsck copy", 1),
    ("pulsar gc status dev", 1),
    ("pulsar ha status", 2),
    ("pulsar heal", 2),
    ("pulsar history", 2),
    ("pulsar kv status", 2),
    ("pulsar locks", 2),
    ("pulsar losses", 1),
    ("pulsar node list", 2),
    ("pulsar quota list", 1),
    ("pulsar quota list dev", 2),
    ("pulsar receive copy --state", 1),
    ("pulsar replicate status", 2),
    ("pulsar scrub status", 1),
    ("pulsar share list", 1),
    ("pulsar snapshot diff dev first", 2),
    ("pulsar snapshot list", 2),
    ("pulsar snapshot list dev", 2),
    ("pulsar snapshot restore dev first /files/small -n", 2),
    ("pulsar status", 1),
    ("pulsar token list", 2),
    ("pulsar top -d 1 -n 1", 1),
    ("pulsar troupe status", 2),
    ("pulsar volume list", 2),
];

const STOPPED: &[Line] = &[
    (
        "fsck.pulsarfs -n state/n1/disk.img state/n2/disk.img state/n3/disk.img",
        2,
    ),
    ("pulsar status", 2),
];

/// A service has this key only while it has problems.
const PASSING: &str = ".items[].problems";

fn paths(value: &Value, path: &str, levels: usize) -> Vec<String> {
    let mut found = Vec::new();
    match value {
        Value::Array(items) => {
            for item in items {
                found.extend(paths(item, &format!("{path}[]"), levels));
            }
        }
        Value::Object(members) if levels > 0 => {
            for (key, member) in members {
                let path = format!("{path}.{key}");
                found.extend(paths(member, &path, levels - 1));
                found.push(path);
            }
        }
        _ => {}
    }
    found
}

fn facts(cluster: &RealCluster, lines: &[Line]) -> BTreeSet<String> {
    let mut facts = BTreeSet::new();
    for (line, levels) in lines {
        let output = run_line(cluster, &format!("{line} --json"));
        // Some commands print one value on each line.
        let mut values = serde_json::Deserializer::from_str(&output.text).into_iter::<Value>();
        let Some(Ok(first)) = values.next() else {
            panic!("'{line}' prints no JSON: {output:?}");
        };
        for path in paths(&first, "", *levels) {
            if path != PASSING {
                facts.insert(format!("'{line}' prints {path}"));
            }
        }
    }
    facts
}

/// Needs the stored cluster of 1.0.0-rc.2, which has an item for most lists.
pub(crate) fn check_running(cluster: &RealCluster) {
    pulsar(cluster, 1, &["token"]);
    let locked = File::open(cluster.mount(1).join("files/small")).expect("a stored file");
    flock(&locked, FlockOperation::LockShared).expect("a lock");

    // Services report some keys only a while after their start.
    let recorded = contract::recorded("json");
    let begun = clock();
    let mut found = facts(cluster, RUNNING);
    while !found.is_superset(&recorded) && clock() < begun + SOON {
        pause(begun);
        found = facts(cluster, RUNNING);
    }
    contract::check("json", found);
}

/// Needs a stopped cluster of three nodes.
pub(crate) fn check_stopped(cluster: &RealCluster) {
    contract::check("offline-json", facts(cluster, STOPPED));
}

#[test]
fn each_command_with_json_is_pinned() {
    let lines = [RUNNING, STOPPED].concat();
    for fact in contract::recorded("commands") {
        if let Some(command) = fact.strip_suffix(" --json") {
            let is_pinned = lines.iter().any(|(line, _)| line.starts_with(command));
            assert!(is_pinned, "add a line for '{command}' to this file");
        }
    }
}
