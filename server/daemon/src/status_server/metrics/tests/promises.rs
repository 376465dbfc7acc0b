//! Compares the metrics with their list in `tests/contract`.

use crate::quotas::QuotaCount;
use crate::status_server::metrics::{of_quota_counts, of_quotas, render};
use cluster::config::Class;
use cluster::shell::meter::Reading;
use contract::source;
use mirror::DiskErrors;
use reports::answer::Work;
use reports::healing::{AbsentDisk, HealingStatus, HinderedCopies, Hindrance, StandInDisk};
use reports::quotas::{QuotaStatus, Subject};
use reports::status::{ClassStatus, MountEvents, MountInfo, Status, assess};
use reports::testing::{facts, three, view};
use reports::volumes::VolumeStatus;
use serde_json::json;
use std::collections::BTreeSet;

/// The program chooses the values of these labels, and alerts name them.
const ENUMERATED: [&str; 4] = ["kind", "le", "question", "state"];

/// A status that has a value for each metric.
fn full_status() -> Status {
    let mut status = assess(&view(three()), &facts());
    let answer = status.data_safe.clone();
    status.can_heal_node = Some(answer.clone());
    status.classes.push(ClassStatus {
        class: Class::Ssd,
        disks: 1,
        size_bytes: 1,
        used_bytes: 1,
        misplaced_bytes: 0,
        can_heal_node: Some(answer.clone()),
    });
    status.can_lose_domain.insert("rack".into(), answer);
    status.nodes[1].loss_percent = Some(1);
    status.disks[0].facts.scrub_age_s = Some(1);
    status.disks[0].facts.errors = Some(DiskErrors::default());
    status.mounts.push(MountInfo {
        events: Some(MountEvents::default()),
        ..MountInfo::default()
    });
    status.volumes.push(VolumeStatus {
        used_bytes: Some(1),
        size_bytes: Some(1),
        ..VolumeStatus::default()
    });

    status.healing = Some(HealingStatus {
        absent: vec![AbsentDisk {
            hindrances: vec![HinderedCopies {
                reason: Hindrance::Pool,
                size_bytes: 1,
            }],
            ..AbsentDisk::default()
        }],
        stand_ins: vec![StandInDisk::default()],
        ..HealingStatus::default()
    });

    let problem = json!({ "code": "resync", "level": "warning", "what": "", "action": "" });
    status
        .problems
        .push(serde_json::from_value(problem).unwrap());

    let partition = json!({
        "seat": "s", "state": "running", "term": 1, "keys": 1, "bytes": 1, "max_bytes": 1,
    });
    let service = json!({
        "name": "s", "state": "running", "term": 1, "reason": "", "seat": "s", "addresses": [],
        "starts": 1, "ineligible": [], "checkpoint_at": 1, "disagreements": 0,
        "partitions": [partition],
    });
    status
        .services
        .push(serde_json::from_value(service).unwrap());

    let fs = &mut status.filesystems[0];
    fs.used_bytes = Some(1);
    fs.snapshots.age_s = Some(1);
    fs.snapshots.received_s = Some(1);
    fs.snapshots.replicas.push(Default::default());
    status
}

fn full_page() -> String {
    let work = Work {
        meters: vec![Reading::default()],
        ..Work::default()
    };
    let subjects = [
        Subject::Root,
        Subject::User(Some(1)),
        Subject::Group(Some(1)),
    ];
    let accounts = subjects.map(|subject| QuotaStatus {
        subject,
        path: None,
        used_bytes: 1,
        limit_bytes: Some(1),
        files: 1,
        limit_files: Some(1),
    });
    let quotas = [("data".to_owned(), accounts.to_vec())].into();
    // A metric whose value is private would be missing.
    let status = reports::public::status(full_status()).unwrap();
    let counts = of_quota_counts("test", &[QuotaCount::default()]);
    render(&status, &work) + &counts + &of_quotas("test", &quotas)
}

/// Each label is a fact of its own, so a metric may get another one.
fn facts_of(page: &str) -> BTreeSet<String> {
    let mut facts = BTreeSet::new();
    for line in page.lines() {
        if let Some(typed) = line.strip_prefix("# TYPE ") {
            facts.insert(typed.to_owned());
        }
        if line.starts_with('#') {
            continue;
        }

        let (name, rest) = line.split_once('{').unwrap();
        let (labels, _) = rest.split_once('}').unwrap();
        for label in labels.split(',') {
            let (key, _) = label.split_once('=').unwrap();
            let shown = if ENUMERATED.contains(&key) {
                label
            } else {
                key
            };
            facts.insert(format!("{name}{{{shown}}}"));
        }
    }
    facts
}

#[test]
fn metrics_stay() {
    contract::check("metrics", facts_of(&full_page()));
}

#[test]
fn the_full_page_has_each_metric() {
    let page = full_page();
    let files = source::product();
    let literals = Vec::from_iter(source::literals(&files, "server/daemon/src/status_server"));

    let mut names = Vec::new();
    for pair in literals.windows(2) {
        let follows_type = pair[0].before.ends_with(".metric(");
        let before = &pair[1].before;
        if follows_type || before.ends_with(".gauge(") || before.ends_with(".counter(") {
            names.push(&pair[1].text);
        }
    }

    // The helpers pass their type on, and no name follows it.
    names.retain(|name| !["", "counter"].contains(&name.as_str()));
    assert_eq!(names.len(), page.matches("# TYPE ").count(), "{names:?}");
    for name in names {
        let head = format!("# TYPE pulsar_{name} ");
        assert!(page.contains(&head), "give full_status a value for {name}");
    }
}
