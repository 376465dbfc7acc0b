//! Raises the problems that no other test has, all at once, and waits for their events. The test
//! needs root and /dev/fuse.

use harness::cluster::{Options, RealCluster, clock, sh};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::Duration;

/// A daemon may first reuse an old reading of the quotas, and then waits for 30 s.
const EVENTS_TIME_MAX: Duration = Duration::from_secs(150);

const PREAMBLE: &str = r#"
on() { node=$1; shift; "$program" --config "state/n$node/pulsar.toml" "$@"; }
dev() { "$program" dev --dir . "$@"; }
inside() { node=$1; shift; dev exec "$node" -- "$@"; }
"#;

/// The limit leaves the pool to the file systems of the services and the volumes.
const DISKS: &str = r#"
on 1 fs trim dev; on 1 fs set dev limit=128M
dev stop 2; head -c 1M /dev/urandom > foreign.img
printf '[[disk]]\npath = "%s/foreign.img"\n' "$PWD" >> state/n2/pulsar.toml; dev start 2
"#;

const SERVICES: &str = r#"
on 1 ha add kept --on n1 -- sleep 1000
on 1 ha add paused --on n1 -- sleep 1000; on 1 ha maintenance paused
on 1 ha add address --ip 10.77.0.80 --on n1,n2; inside 2 ip address add 10.77.0.80/32 dev lo
on 1 kv add huge --listen 6379 --no-password --max-memory 100T --on n1
on 1 node label n2 zone=b; on 1 kv add homeless --listen 6380 --no-password --on zone=b; on 1 node label n2 zone=

mkdir -m 755 state/n2/hooks.d
printf '#!/bin/sh\ntest "$PULSAR_KIND $PULSAR_SERVICE" != "service_started moved" || read -r _ < %s/gate\n' "$PWD" > state/n2/hooks.d/late
chmod 755 state/n2/hooks.d/late; mkfifo gate
on 1 ha add moved --on n2,n1 -- sleep 1000; on 1 ha move moved n1; echo > gate
"#;

const VOLUMES: &str = r#"
mkdir -p state/n2/volumes/docker.sock/obstacle; on 1 docker enable
on 1 volume create dev:large --size 1T; on 1 volume create dev:small --size 4M; on 1 volume create dev:loose --size 4M
fallocate -l 3M n1/volumes/small/data/file; on 1 quota set ./n1/volumes/small/data --size 1M
on 1 quota remove ./n1/volumes/loose/data
fallocate -l $(($(stat -f -c %a n1) * 4096 * 93 / 100)) n1/filler; sync n1/filler
"#;

const NODES: &str = r#"
on 1 node label n1 rack=a; on 1 node label n2 rack=b; on 1 fs set dev spread=rack; on 1 node label n2 rack=
inside 1 "$program" --config "$PWD/third.toml" join "$(on 1 token)" --name n3 --listen 10.77.0.1:7999 \
    --state-dir "$PWD/third" --control "$PWD/third.sock"
inside 2 nft 'add table inet wall; add chain inet wall in { type filter hook input priority 0; }'
inside 2 nft 'add rule inet wall in iifname eth0 meta l4proto tcp reject with tcp reset'
"#;

const CODES: [&str; 18] = [
    "address_not_free",
    "copies_not_spread",
    "disk_not_opened",
    "driver_down",
    "few_voters",
    "fs_filling",
    "hook_late",
    "kv_down",
    "kv_too_large",
    "label_missing",
    "no_standby_node",
    "node_never_up",
    "quota_full",
    "service_maintenance",
    "tcp_blocked",
    "volume_over_size",
    "volume_without_quota",
    "volumes_too_large",
];

/// The codes of the problems that have begun on the first node.
fn begun(cluster: &RealCluster) -> BTreeSet<String> {
    let events = crate::common::pulsar(cluster, 1, &["events", "--json"]);
    let mut codes = BTreeSet::new();
    for line in events.lines() {
        let event: Value = serde_json::from_str(line).expect("JSON");
        if event["kind"] == "problem_began" {
            codes.insert(event["problem"]["code"].as_str().expect("a code").into());
        }
    }
    codes
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn rare_problems_get_their_events() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        netns: true,
        ..Options::default()
    });
    let program = cluster.program().display();
    for step in [DISKS, SERVICES, VOLUMES, NODES] {
        let script = format!("program='{program}'{PREAMBLE}{step}");
        std::fs::write(cluster.dir().join("script"), script).expect("a script");
        sh(cluster.dir(), "sh -eux script");
    }

    let end = clock() + EVENTS_TIME_MAX;
    let mut missing = Vec::from(CODES);
    while !missing.is_empty() {
        assert!(
            clock() < end,
            "{}no events for {missing:?}: {:#}",
            harness::LATE,
            cluster.status(1).unwrap_or_default()["problems"]
        );
        std::thread::sleep(Duration::from_secs(3));
        let codes = begun(&cluster);
        missing.retain(|code| !codes.contains(*code));
    }
}
