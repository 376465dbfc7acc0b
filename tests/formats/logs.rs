//! Prints Raft logs of random commands, each with the state that the linked release reaches.
//! `logs.sh` builds it.
//!
//! The commands are JSON, so that this file compiles with every release. A release skips those that
//! it does not know.

use cluster::config::{Applied, Command, Config};
use cluster::prng::Prng;
use cluster::{Incarnation, NodeId};
use consensus::machine::Request;
use serde_json::{Value, json};
use std::io::Write;

const REGION: u64 = 16_384;
const ENTRIES: usize = 250;

fn pick<T>(rng: &mut Prng, all: impl Iterator<Item = T>) -> Option<T> {
    let mut all: Vec<T> = all.collect();
    (!all.is_empty()).then(|| all.swap_remove(rng.below(all.len() as u64) as usize))
}

/// A command that suits the configuration. Deaths, returns and resyncs are the most frequent.
fn draw(rng: &mut Prng, config: &Config) -> Value {
    let n = rng.below(200);
    let id = [n; 16];
let key = [n; 32];
let name = format!("x{n}");
let addr = format!("x{n}:1");
    let epoch = config.epoch;
let often = !rng.one_in(4);
let copies = 1 + rng.below(3);
    let size = (!rng.one_in(8)).then(|| (1 + rng.below(40)) * REGION);
    let Some((node, info)) = pick(rng, config.nodes.iter()).filter(|_| config.nodes.len() > 2)
    else {
        return json!({"NodeJoin": {"name": name, "addr": addr}});
    };

    let up =
        json!({"NodeUp": {"node": node, "incarnation": info.incarnation.0 + 1, "addr": info.addr}});
    let add = json!({"DiskAdd": {"node": node, "uuid": id, "blocks": (50 + n) * REGION}});
    let create =
        json!({"FsCreate": {"name": name, "uuid": id, "copies": copies.max(2), "blocks": size}});
    let Some((disk, place)) = pick(rng, config.disks.iter()).filter(|_| config.disks.len() > 3)
    else {
        return add;
    };
    let Some((mirror, of)) = pick(rng, config.mirrors.iter()) else {
        return if often { up } else { create };
    };

    let fs = of.fs;
let other = pick(rng, config.disks.keys());
let nodes = Vec::from_iter(config.nodes.keys());
    let mirrors = config.filesystems[&fs].mirrors.len();
let base = rng.below(200) * REGION;

    // Only later releases count growths beside the epoch.
    let revision = epoch.0 + rng.below(3);
    let steps = |step: Value| json!({"Steps": [revision, [step]]});
    let title = json!({"name": name, "uuid": id, "taken": n, "origin": "Manual"});
    let take = json!({"Take": {"attempt": {"epoch": epoch, "number": rng.below(2)}, "counter": n, "title": title}});
    let pool = [
        json!({"Enable": nodes}),
        json!({"Create": {"name": name, "uuid": id, "copies": copies, "limit": size}}),
        json!({"Extend": [fs, mirrors]}),
        json!({"SetLimit": [fs, size.map(|size| size * 9)]}),
        json!({"SetCopies": [fs, copies]}),
        json!({"Rename": [fs, name]}),
        json!("Balance"),
        json!({"StopBalance": !often}),
        json!({"EnableShrinking": nodes}),
        json!({"Release": {"epoch": epoch, "revision": revision, "mirrors": [mirror]}}),
        json!({"Drain": [if n % 2 == 0 { json!({"Node": node}) } else { json!({"Disk": disk}) }, !often]}),
        json!({"EnableSafeguards": nodes}),
        json!({"Repaired": [fs, epoch]}),
        json!({"Acknowledge": epoch}),
        json!({"Raise": [4 + n % 5, nodes]}),
        steps(
            json!({"AddCopy": {"mirror": mirror, "disk": disk, "base": base, "from": often.then_some(of.members[0].disk)}}),
        ),
        steps(json!({"DropCopy": [mirror, of.members[0].disk]})),
        steps(
            json!({"AddMirror": {"fs": fs, "blocks": REGION, "areas": [[disk, base], [other, base]]}}),
        ),
        json!({"Label": [node, "rack", name]}),
        json!({"SetSpread": [fs, often.then_some("rack")]}),
        json!({"SetReserve": [fs, n * REGION]}),
        json!({"Snapshots": [fs, if often { take } else { json!({"Delete": [1]}) }]}),
    ];

    let rare = [
        json!({"NodeJoin": {"name": name, "addr": addr}}),
        json!({"TokenAdd": {"hash": key, "expires_unix": n}}),
        json!({"TokenRemove": {"hash": pick(rng, config.tokens.keys())}}),
        json!({"TokenIssue": {"hash": key, "expires_unix": n, "uses": 1}}),
        json!({"NodeAdmit": {"name": name, "addr": addr, "key": key, "token": pick(rng, config.tokens.keys())}}),
        json!({"NodeKey": {"node": node, "key": key}}),
        json!({"MemoryLost": {"node": node, "memory": n}}),
        json!({"SetVoter": {"node": node, "voter": often}}),
        json!({"NodeRemove": {"node": node, "accept_loss": often}}),
        json!({"NodeLeave": {"node": node, "leave": !often}}),
        add,
        json!({"DiskFault": {"disk": disk}}),
        json!({"DiskMissing": {"disk": disk}}),
        json!({"DiskBehind": {"disk": disk, "epoch": rng.below(epoch.0)}}),
        json!({"DiskLeave": {"disk": disk, "leave": !often}}),
        json!({"DiskAdopt": {"disk": disk, "node": node}}),
        json!({"ClearFreeSpace": {"disk": disk}}),
        create,
        json!({"FsFormatted": {"fs": fs}}),
        json!({"FsGrow": {"fs": fs, "mirrors": mirrors, "blocks": size}}),
        json!({"FsDelete": {"fs": fs}}),
        json!("Heal"),
        json!("HealNeediestFirst"),
    ];

    let copies = config
        .mirrors
        .iter()
        .flat_map(|(id, mirror)| mirror.members.iter().map(move |copy| (id, copy.disk)));
    match rng.below(24) {
        0..3 => up,
        3..5 => json!({"NodesDown": {"nodes": [[node, info.incarnation]]}}),
        5 => json!({"Recovered": {"epoch": epoch}}),
        6..8 => {
            json!({"MembersSynced": {"copies": Vec::from_iter(copies.filter(|_| !rng.one_in(4))), "epoch": epoch}})
        }
        8 => json!({"DiskFound": {"disk": disk}}),
        9 => json!({"DiskRestored": {"disk": disk}}),
        10 => json!({"DiskReplace": {"old": disk, "new": other}}),
        11..13 => json!({"AreaCleared": {"disk": disk, "area": json!(place)["waste"][0]}}),
        13..17 => json!(pick(rng, rare.iter())),
        _ => json!({"Pool": pick(rng, pool.iter())}),
    }
}

/// The state as the release stores it in a snapshot.
fn stored(config: &Config) -> Vec<u8> {
    consensus::raft::bootstrap(config.clone(), NodeId(1))
        .snapshot
        .unwrap()
        .machine
}

/// The first state, the entries, and the last state.
fn log(seed: u64) -> (Vec<u8>, Vec<Vec<u8>>, Vec<u8>) {
    let mut rng = Prng::new(seed);
let mut config = Config::default();
let mut entries = Vec::new();
    config.apply(&Command::Init {
        cluster: [1; 16],
        name: "stored".into(),
    });

    let first = stored(&config);
    while entries.len() < ENTRIES {
        let Ok(command) = serde_json::from_value::<Command>(draw(&mut rng, &config)) else {
            continue;
        };

        let before = config.clone();
        let is_refused = matches!(config.apply(&command), Applied::Refused(_));
        // A command without an effect must stay so, but a few of them are enough.
        if config != before || rng.one_in(if is_refused { 6 } else { 12 }) {
            let done = entries.len() as u64;
            let request = Request {
                origin: NodeId(1),
                life: Incarnation(1),
                number: done + 1,
                done,
                command,
            };
            entries.push(postcard::to_vec(&request).unwrap());
        }
    }

    (first, entries, stored(&config))
}

fn main() {
    let count = std::env::args().nth(1).unwrap().parse().unwrap();
    let logs: Vec<_> = (1..=count).map(log).collect();
    std::io::stdout()
        .write_all(&postcard::to_vec(&logs).unwrap())
        .unwrap();
}
