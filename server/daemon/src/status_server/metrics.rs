//! Renders the status and the counters in the text format of Prometheus. An unknown value has no
//! sample.

use crate::quotas::{Fullest, QuotaCount};
use reports::answer::Work;
use reports::healing::HealingStatus;
use reports::quotas::Subject;
use reports::replicas::ReplicaState;
use reports::status::{
    CopyState, DiskState, MemberStanding, ServiceState, ServiceStatus, Severity, Status,
};
use std::collections::BTreeMap;
use std::fmt::{Display, Write};

/// The upper bounds of the latency buckets, in microseconds.
const BUCKETS: [u32; 10] = [
    1 << 6,
    1 << 8,
    1 << 10,
    1 << 12,
    1 << 14,
    1 << 16,
    1 << 18,
    1 << 20,
    1 << 22,
    1 << 24,
];

/// A name and its value.
type Label<'a> = (&'a str, &'a str);
type Labels<'a> = &'a [Label<'a>];

/// The text of each metric, by name. The format wants the samples of a metric together.
#[derive(Default)]
struct Metrics(BTreeMap<&'static str, String>);

struct Metric<'a> {
    name: &'static str,
    text: &'a mut String,
}

impl Metrics {
    fn metric(&mut self, kind: &str, name: &'static str, help: &str) -> Metric<'_> {
        let head = || format!("# HELP pulsar_{name} {help}\n# TYPE pulsar_{name} {kind}\n");
        Metric {
            name,
            text: self.0.entry(name).or_insert_with(head),
        }
    }

    fn gauge(&mut self, name: &'static str, help: &str, labels: Labels<'_>, value: impl Into<u64>) {
        self.metric("gauge", name, help)
            .sample("", labels, value.into());
    }

    fn counter(&mut self, name: &'static str, help: &str, labels: Labels<'_>, value: u64) {
        self.metric("counter", name, help).sample("", labels, value);
    }
}

impl Metric<'_> {
    fn sample(&mut self, suffix: &str, labels: Labels<'_>, value: impl Display) {
        let escape = |text: &str| {
            text.replace('\\', r"\\")
                .replace('"', "\\\"")
                .replace('\n', r"\n")
        };
        let labels: Vec<String> = labels
            .iter()
            .map(|(name, text)| format!("{name}=\"{}\"", escape(text)))
            .collect();
        let _ = writeln!(
            self.text,
            "pulsar_{}{suffix}{{{}}} {value}",
            self.name,
            labels.join(",")
        );
    }
}

pub(super) fn render(status: &Status, work: &Work) -> String {
    let mut out = Metrics::default();
    of_node(&mut out, status, work);
    // The outdated view of a node that is cut off would contradict the other nodes.
    if status.current {
        of_cluster(&mut out, status);
    }
    out.0.into_values().collect()
}

fn of_cluster(out: &mut Metrics, status: &Status) {
    let cluster = ("cluster", &*status.cluster);
    of_health(out, cluster, status);
    of_copies(out, cluster, status);
    of_nodes_and_disks(out, cluster, status);
    of_classes(out, cluster, status);
    for service in &status.services {
        of_service(out, cluster, service);
    }
    of_volumes(out, cluster, status);
    of_filesystems(out, cluster, status);
}

fn severity(level: Severity) -> u8 {
    match level {
        Severity::Ok => 0,
        Severity::Warning => 1,
        Severity::Bad | Severity::Unknown => 2,
    }
}

fn of_health(out: &mut Metrics, cluster: Label<'_>, status: &Status) {
    let Status {
        data_safe,
        can_lose_node,
        writes_accepted,
        ..
    } = status;

    for (question, answer) in [
        ("data_safe", data_safe),
        ("can_lose_node", can_lose_node),
        ("writes_accepted", writes_accepted),
    ] {
        out.gauge(
            "health",
            "0 is ok, 1 a warning, 2 bad.",
            &[cluster, ("question", question)],
            severity(answer.level),
        );
    }

    for (key, answer) in &status.can_lose_domain {
        let help = "Whether all nodes with one value of this label can be lost now.";
        out.gauge(
            "can_lose_domain",
            help,
            &[cluster, ("key", key)],
            answer.level == Severity::Ok,
        );
    }

    if let Some(answer) = &status.can_heal_node {
        let help = "Whether the other nodes have room for the copies of any one node.";
        out.gauge(
            "can_heal_node",
            help,
            &[cluster],
            answer.level == Severity::Ok,
        );
    }

    // The worst problem of each code comes last, and stays.
    let problems: BTreeMap<&str, Severity> = status
        .problems
        .iter()
        .rev()
        .map(|p| (p.code_name(), p.level))
        .collect();
    for (code, level) in problems {
        out.gauge(
            "problem",
            "1 is a warning, 2 bad.",
            &[cluster, ("code", code)],
            severity(level),
        );
    }
}

fn of_copies(out: &mut Metrics, cluster: Label<'_>, status: &Status) {
    out.gauge("epoch", "The current epoch.", &[cluster], status.epoch);
    let left: u64 = status.resync.iter().map(|copy| copy.left_bytes).sum();
    out.gauge(
        "resync_left_bytes",
        "Bytes that resyncs must still compare, and copy if they differ.",
        &[cluster],
        left,
    );

    let behind = status
        .mirrors
        .iter()
        .flat_map(|mirror| &mirror.copies)
        .filter(|copy| copy.state != CopyState::InSync)
        .count();
    out.gauge(
        "copies_behind",
        "Copies that are not in sync.",
        &[cluster],
        behind as u64,
    );
    if let Some(healing) = &status.healing {
        of_healing(out, cluster, healing);
    }
}

fn of_healing(out: &mut Metrics, cluster: Label<'_>, healing: &HealingStatus) {
    let help = "Whether other disks stand in for absent copies.";
    out.gauge("healing_enabled", help, &[cluster], healing.enabled);
    let help = "How long a copy must be absent for that.";
    out.gauge("healing_wait_seconds", help, &[cluster], healing.wait_s);

    for absent in &healing.absent {
        let name = format!("d{}", absent.id);
        let node = ("node", absent.node.as_str());
        let disk = ("disk", name.as_str());
        let help = "The rest of an absent disk's wait.";
        out.gauge(
            "healing_due_seconds",
            help,
            &[cluster, node, disk],
            absent.due_in_s,
        );

        for (state, bytes) in [
            ("waiting", absent.waiting_bytes),
            ("filling", absent.filling_bytes),
            ("healed", absent.healed_bytes),
            ("unhealed", absent.unhealed_bytes),
        ] {
            let help = "The copies of an absent disk, by the state of their healing.";
            out.gauge(
                "absent_bytes",
                help,
                &[cluster, node, disk, ("state", state)],
                bytes,
            );
        }
        for hindered in &absent.hindrances {
            let labels = [cluster, node, disk, ("reason", hindered.reason.name())];
            let help = "Whether some copies of an absent disk can get no stand-in.";
            out.gauge("healing_hindered", help, &labels, true);
        }
    }

    for disk in &healing.stand_ins {
        let name = format!("d{}", disk.id);
        let labels = [cluster, ("node", &disk.node), ("disk", &name)];
        let help = "The space of the stand-ins on a disk.";
        out.gauge("stand_in_bytes", help, &labels, disk.size_bytes);
    }
}

fn of_nodes_and_disks(out: &mut Metrics, cluster: Label<'_>, status: &Status) {
    for node in &status.nodes {
        out.gauge(
            "node_up",
            "Whether the node is up.",
            &[cluster, ("node", &node.name)],
            node.up,
        );
    }

    for disk in &status.disks {
        let labels = [
            cluster,
            ("node", &disk.node),
            ("disk", &format!("d{}", disk.id)),
        ];
        out.gauge(
            "disk_up",
            "Whether the cluster uses the disk.",
            &labels,
            disk.state == DiskState::Ok,
        );
        out.gauge(
            "disk_size_bytes",
            "The size of the data area.",
            &labels,
            disk.size_bytes,
        );
        out.gauge(
            "disk_allocated_bytes",
            "The space that file systems have taken.",
            &labels,
            disk.used_bytes,
        );
    }
}

fn of_classes(out: &mut Metrics, cluster: Label<'_>, status: &Status) {
    for class in &status.classes {
        let labels = [cluster, ("class", &class.class.to_string())];
        let help = "The size of all disks of the class.";
        out.gauge("class_size_bytes", help, &labels, class.size_bytes);
        let help = "The space that file systems have taken on them.";
        out.gauge("class_allocated_bytes", help, &labels, class.used_bytes);
        let help = "The copies that want the class, but lie outside it.";
        out.gauge(
            "class_misplaced_bytes",
            help,
            &labels,
            class.misplaced_bytes,
        );

        if let Some(answer) = &class.can_heal_node {
            let help = "Whether the class has room for the copies of any one node.";
            out.gauge(
                "class_can_heal_node",
                help,
                &labels,
                answer.level == Severity::Ok,
            );
        }
    }
}

fn of_service(out: &mut Metrics, cluster: Label<'_>, service: &ServiceStatus) {
    let labels @ [_, name, _] = [cluster, ("name", &service.name), ("seat", &service.group)];
    let mut group_up = |group: &str, node: Option<&str>, state: ServiceState| {
        let labels = [
            cluster,
            name,
            ("seat", group),
            ("node", node.unwrap_or_default()),
        ];
        let is_up = state == ServiceState::Running;
        out.gauge("seat_up", "Whether the service is ready.", &labels, is_up);
    };
    if service.partitions.is_empty() {
        group_up(&service.group, service.node.as_deref(), service.state);
    }
    for part in &service.partitions {
        group_up(&part.group, part.node.as_deref(), part.state);
    }

    if let Some(count) = service.disagreements {
        let current = service
            .members
            .iter()
            .filter(|member| member.state == MemberStanding::Current)
            .count() as u64;
        out.gauge(
            "troupe_members_current",
            "The members that have the troupe's state.",
            &labels,
            current,
        );
        out.counter(
            "troupe_disagreements_total",
            "The calls on which members have disagreed.",
            &labels,
            count,
        );
    }

    for part in &service.partitions {
        let labels = [cluster, name, ("seat", &part.group)];
        out.gauge("kv_keys", "The keys of the partition.", &labels, part.keys);
        out.gauge("kv_bytes", "The memory of these keys.", &labels, part.bytes);
        out.gauge(
            "kv_max_bytes",
            "The memory at which the partition refuses to grow.",
            &labels,
            part.max_bytes,
        );
    }

    let is_wanted = !matches!(service.state, ServiceState::Stopped | ServiceState::Done)
        && !service.awaits_promotion;
    out.gauge(
        "seat_wanted",
        "Whether the service should run.",
        &labels,
        is_wanted,
    );

    if let Some(at) = service
        .checkpoint_at
        .filter(|_| service.state != ServiceState::Done)
    {
        // A date in the future must not look like a fresh checkpoint.
        let age = cluster::shell::clock::unix_seconds().abs_diff(at);
        out.gauge(
            "checkpoint_age_seconds",
            "The age of the service's last durable checkpoint.",
            &labels,
            age,
        );
    }

    out.counter(
        "seat_starts_total",
        "The starts of the service on all nodes.",
        &labels,
        service.starts,
    );
}

fn of_volumes(out: &mut Metrics, cluster: Label<'_>, status: &Status) {
    for volume in &status.volumes {
        let labels = [cluster, ("fs", &volume.fs), ("volume", &volume.name)];
        if let Some(used) = volume.used_bytes {
            out.gauge(
                "volume_used_bytes",
                "The space of the volume's files.",
                &labels,
                used,
            );
        }

        if let Some(size) = volume.size_bytes {
            out.gauge(
                "volume_size_bytes",
                "The limit on that space.",
                &labels,
                size,
            );
        }

        out.gauge(
            "volume_nodes",
            "The nodes that use the volume.",
            &labels,
            volume.nodes.len() as u64,
        );
    }
}

fn of_filesystems(out: &mut Metrics, cluster: Label<'_>, status: &Status) {
    for fs in &status.filesystems {
        let labels = [cluster, ("fs", &fs.name)];
        out.gauge("fs_size_bytes", "The usable size.", &labels, fs.size_bytes);
        if let Some(used) = fs.used_bytes {
            out.gauge("fs_used_bytes", "The space in use.", &labels, used);
        }

        out.gauge(
            "fs_snapshots",
            "The number of snapshots.",
            &labels,
            fs.snapshots.count,
        );

        if let Some(age) = fs.snapshots.age_s {
            out.gauge(
                "snapshot_age_seconds",
                "The age of the newest snapshot.",
                &labels,
                age,
            );
        }

        of_sites(out, labels, &fs.snapshots);
    }
}

fn of_sites(
    out: &mut Metrics,
    labels @ [cluster, fs]: [(&str, &str); 2],
    summary: &reports::status::SnapshotSummary,
) {
    let is_replica = summary
        .role
        .is_some_and(cluster::config::Role::is_read_only);
    out.gauge(
        "fs_is_replica",
        "Whether programs can only read it, as the copy of another site.",
        &labels,
        is_replica,
    );

    if let Some(age) = summary.received_s {
        out.gauge(
            "received_age_seconds",
            "The time since the replica has got its last whole state.",
            &labels,
            age,
        );
    }

    for replica in &summary.replicas {
        let target = ("target", &*replica.target);
        let lacks = replica.health.lacks;
        out.gauge(
            "replica_lag_seconds",
            "The age of the copy at another site.",
            &[cluster, fs, target],
            replica.lag_s,
        );

        for state in ReplicaState::ALL {
            let labels = [cluster, fs, target, ("state", state.name())];
            out.gauge(
                "replica_state",
                "Whether the copy has this state.",
                &labels,
                state == replica.health.state,
            );
        }

        let counts = [
            ("files", lacks.files),
            ("owners", lacks.owners),
            ("attributes", lacks.attributes),
            ("differences", lacks.differences),
        ];
        for (kind, count) in counts {
            out.gauge(
                "replica_lacks",
                "The files that the copy lacks, wholly or in part.",
                &[cluster, fs, target, ("kind", kind)],
                count,
            );
        }
    }
}

pub(super) fn of_quota_counts(cluster: &str, counts: &[QuotaCount]) -> String {
    let mut out = Metrics::default();
    for count in counts {
        let labels = [("cluster", cluster), ("fs", &*count.fs)];
        let help = "The accounts that have a limit.";
        out.gauge("quotas", help, &labels, count.limited);
        let help = "Those that have used more than 90 % of it.";
        out.gauge("quotas_almost_full", help, &labels, count.almost_full);
        let help = "Those that have used at least 99 % of it.";
        out.gauge("quotas_full", help, &labels, count.full);
    }
    out.0.into_values().collect()
}

pub(super) fn of_quotas(cluster: &str, quotas: &Fullest) -> String {
    let mut out = Metrics::default();
    for (fs, account) in quotas
        .iter()
        .flat_map(|(fs, accounts)| accounts.iter().map(move |account| (fs, account)))
    {
        let (kind, id) = match account.subject {
            Subject::Root => ("directory", "/".into()),
            Subject::Directory(inode) => ("directory", inode.to_string()),
            Subject::User(Some(uid)) => ("user", uid.to_string()),
            Subject::Group(Some(gid)) => ("group", gid.to_string()),
            Subject::User(None) | Subject::Group(None) => continue,
        };
        let labels = [
            ("cluster", cluster),
            ("fs", fs),
            ("kind", kind),
            ("id", &id),
        ];

        if let Some(limit) = account.limit_bytes {
            out.gauge(
                "quota_used_bytes",
                "The space that the account uses.",
                &labels,
                account.used_bytes,
            );
            out.gauge(
                "quota_limit_bytes",
                "The limit on that space.",
                &labels,
                limit,
            );
        }

        if let Some(limit) = account.limit_files {
            out.gauge(
                "quota_used_files",
                "The files that the account has.",
                &labels,
                account.files,
            );
            out.gauge(
                "quota_limit_files",
                "The limit on these files.",
                &labels,
                limit,
            );
        }
    }

    out.0.into_values().collect()
}

fn of_node(out: &mut Metrics, status: &Status, work: &Work) {
    let me @ [cluster, node] = [("cluster", &*status.cluster), ("node", &*status.node)];
    out.gauge(
        "build_info",
        "The daemon's version.",
        &[cluster, node, ("version", env!("CARGO_PKG_VERSION"))],
        true,
    );
    out.gauge(
        "in_majority",
        "Whether this node reaches the majority.",
        &me,
        status.current,
    );
    out.gauge(
        "uptime_seconds",
        "The time since the daemon started.",
        &me,
        status.uptime_s,
    );
    out.gauge(
        "stalled_seconds",
        "How long some work has made no progress; 0 below 10 s.",
        &me,
        status.stalled_s,
    );
    out.gauge(
        "dirty_bytes",
        "Written data that is not yet on the disks.",
        &me,
        status.dirty_bytes,
    );
    out.gauge(
        "cached_bytes",
        "Data in the block cache.",
        &me,
        status.cached_bytes,
    );
    out.gauge(
        "heap_bytes",
        "Memory that the daemon has allocated and not freed, with its caches.",
        &me,
        status.heap_bytes,
    );

    of_faults(out, me, status);
    of_events(out, me, status);
    of_operations(out, me, work);
}

/// The events for the changes of other nodes. The worst mount stands for its file system.
fn of_events(out: &mut Metrics, [cluster, node]: [Label<'_>; 2], status: &Status) {
    let mut worst: BTreeMap<&str, (u64, bool)> = BTreeMap::new();
    for mount in &status.mounts {
        if let Some(events) = &mount.events {
            let (gaps, has_obstacle) = worst.entry(&mount.fs).or_default();
            *gaps = events.gaps.max(*gaps);
            *has_obstacle |= events.obstacle.is_some();
        }
    }

    for (fs, (gaps, has_obstacle)) in worst {
        let labels = [cluster, node, ("fs", fs)];
        let help = "Whether this node raises events for the changes of other nodes.";
        out.gauge("events_up", help, &labels, !has_obstacle);
        let help = "How often this node has missed such changes.";
        out.counter("event_gaps_total", help, &labels, gaps);
    }
}

/// The packets that this node's peers miss, and the errors of its disks.
fn of_faults(out: &mut Metrics, [cluster, node]: [Label<'_>; 2], status: &Status) {
    for (peer, percent) in status
        .nodes
        .iter()
        .filter_map(|peer| Some((&*peer.name, peer.loss_percent?)))
    {
        let mut loss = out.metric(
            "gauge",
            "path_loss_ratio",
            "The share of this node's packets that the peer misses.",
        );
        loss.sample(
            "",
            &[cluster, node, ("peer", peer)],
            f64::from(percent) / 100.0,
        );
    }

    for disk in status.disks.iter().filter(|disk| disk.node == status.node) {
        let labels = [cluster, node, ("disk", &format!("d{}", disk.id))];
        out.gauge(
            "scrub_overdue",
            "Whether the disk's scrub is overdue.",
            &labels,
            disk.facts.scrub_overdue,
        );
        if let Some(age_s) = disk.facts.scrub_age_s {
            out.gauge(
                "scrub_age_seconds",
                "The time since the disk's last finished scrub began.",
                &labels,
                age_s,
            );
        }

        let Some(errors) = disk.facts.errors else {
            continue;
        };
        for (kind, count) in [
            ("read", errors.read),
            ("write", errors.write),
            ("damaged", errors.damaged),
        ] {
            let labels = [
                cluster,
                node,
                ("disk", &format!("d{}", disk.id)),
                ("kind", kind),
            ];
            out.counter(
                "disk_errors_total",
                "Failed calls and damaged blocks.",
                &labels,
                count,
            );
        }
    }
}

fn of_operations(out: &mut Metrics, [cluster, node]: [Label<'_>; 2], work: &Work) {
    for meter in &work.meters {
        let labels @ [.., layer, op] = [
            cluster,
            node,
            ("layer", &*meter.layer),
            ("op", &*meter.name),
        ];
        out.counter(
            "op_bytes_total",
            "The data that operations have moved.",
            &labels,
            meter.bytes,
        );

        let mut times = out.metric(
            "histogram",
            "op_duration_seconds",
            "The duration of operations.",
        );
        let buckets = BUCKETS.map(|micros| {
            (
                (f64::from(micros) / 1e6).to_string(),
                meter.faster_than(micros),
            )
        });

        for (bound, count) in buckets.into_iter().chain([("+Inf".into(), meter.count())]) {
            times.sample(
                "_bucket",
                &[cluster, node, layer, op, ("le", &bound)],
                count,
            );
        }

        times.sample("_sum", &labels, meter.ended_nanos as f64 / 1e9);
        times.sample("_count", &labels, meter.count());
    }
}

#[cfg(test)]
mod tests {
    mod promises;

    use super::*;
    use reports::status::assess;
    use reports::testing::{facts, three, view};

    #[test]
    fn each_path_has_a_rate() {
        let mut status = assess(&view(three()), &facts());
        status.nodes[1].loss_percent = Some(40);
        let text = render(&status, &Work::default());
        assert!(
            text.contains(r#"node="n1",peer="n2"} 0.4"#) && !text.contains(r#"peer="n1""#),
            "{text}"
        );
    }

    #[test]
    fn each_copy_has_one_state() {
        let mut config = three();
        let own = config
            .snapshots
            .entry(*config.filesystems.keys().next().unwrap())
            .or_default();
        own.replicas.insert(
            "b2".into(),
            cluster::config::Replica {
                every: u64::MAX,
                node: cluster::NodeId(1),
                ..Default::default()
            },
        );
        own.sites.lacks.insert(
            "b2".into(),
            cluster::config::Lacks {
                owners: 7,
                ..Default::default()
            },
        );

        let text = render(&assess(&view(config), &facts()), &Work::default());
        let states = Vec::from_iter(
            text.lines()
                .filter(|line| line.starts_with("pulsar_replica_state") && line.ends_with('1')),
        );
        assert!(
            matches!(states[..], [only] if only.contains("degraded"))
                && text.contains(r#"kind="owners"} 7"#),
            "{text}"
        );
    }

    #[test]
    fn isolated_nodes_report_only_themselves() {
        let status = Status {
            cluster: "a\"\\\n".into(),
            current: false,
            ..assess(&view(three()), &facts())
        };
        let text = render(&status, &Work::default());
        assert!(
            text.contains(r#"pulsar_in_majority{cluster="a\"\\\n",node="n1"} 0"#),
            "{text}"
        );
        assert!(!text.contains("pulsar_node_up"), "{text}");
    }
}
