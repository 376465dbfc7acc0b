//! A store of `pulsar kv` on simulated nodes, with clients on each, under the faults of
//! `resource_groups` and failures of all power.
//!
//! The run checks:
//! - One order explains all replies. So no acknowledged write is lost, none counts twice, and no
//!   read is old.
//! - Large values survive the compactions that they cause.
//! - After one node has failed for good, a client of another node only waits.

use super::resource_groups::{FAIL_OVER_MAX, RETURN_MAX, Run, apply_all};
use super::world::World;
use cluster::testing::Rng;
use oracle::keys::{Client, Transcript};
use reports::status::ServiceState;
use services::Services;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::DuplexStream;
use tokio::time::{sleep, timeout};

/// The size of a large value.
const BULK_BYTES: usize = 200_000;

/// The state that all clients share.
#[derive(Default)]
struct Load {
    transcript: Transcript,
    /// The number of writes of the large value that have begun, and the highest count in a reply.
    bulk_begun: AtomicU64,
    bulk_counted: AtomicU64,
    is_over: AtomicBool,
}

/// Connects to the store on a node. `None` if the node does not listen yet.
fn connect(node: &node::Node, services: &Arc<Services>) -> Option<Client<DuplexStream>> {
    let listen_address = services.listen_addresses().pop()?;
    let services = services.clone();
    let (near, far) = tokio::io::duplex(64 << 10);
    node.spawn(async move {
        services
            .serve_store(
                &listen_address,
                &mut Default::default(),
                tokio::io::split(far),
                std::future::pending(),
            )
            .await;
    });
    Some(Client::new(near))
}

async fn client(node: Arc<node::Node>, services: Arc<Services>, load: Arc<Load>, mut rng: Rng) {
    let mut connection = None;
    while !load.is_over.load(Ordering::Relaxed) {
        let longest = if rng.percent(80) { 20 } else { 1500 };
        sleep(Duration::from_millis(rng.below(longest))).await;
        let Some(mut client) = connection.take().or_else(|| connect(&node, &services)) else {
            continue;
        };
        let is_open = if rng.percent(8) {
            load.write_bulk(&mut client).await
        } else {
            load.transcript.call(&mut client, &mut rng).await
        };
        connection = is_open.then_some(client);
    }
}

impl Load {
    /// Writes a large value, and counts the writes in the same transaction.
    async fn write_bulk(&self, client: &mut Client<DuplexStream>) -> bool {
        self.bulk_begun.fetch_add(1, Ordering::Relaxed);
        let Some(reply) = client
            .ask(&format!(
                "multi;set {{b}} {};incr {{b}}n;exec",
                "x".repeat(BULK_BYTES)
            ))
            .await
        else {
            return false;
        };

        if let Some(count) = reply
            .strip_prefix("OK ")
            .and_then(|count| count.parse::<u64>().ok())
        {
            self.bulk_counted.fetch_max(count, Ordering::Relaxed);
        }
        true
    }
}

/// Runs a store under this many faults.
///
/// # Errors
/// If a rule is broken.
pub async fn run(world: &mut World, steps: usize, has_faults: bool) -> Result<(), String> {
    let mut run = Run::new(world);
    let load = Arc::<Load>::default();
    let result = all(&mut run, &load, steps, has_faults).await;
    let replies = load.transcript.check()?;
    *run.world.coverage.entry("store reply").or_default() += replies;
    result.map_err(|what| format!("{what}\n{}", run.world.dump()))
}

async fn all(
    run: &mut Run<'_>,
    load: &Arc<Load>,
    steps: usize,
    has_faults: bool,
) -> Result<(), String> {
    let mut rng = run.world.rng.fork();
    let shared = load.clone();
    let partitions = 1 + rng.below(2);
    run.on_attach = Box::new(move |node, services| {
        for _ in 0..2 {
            node.spawn(client(
                node.clone(),
                services.clone(),
                shared.clone(),
                rng.fork(),
            ))
        }
    });

    run.attach_all();
    run.order(
        0,
        apply_all(&format!("[kv.s]\nlisten = 6379\npartitions = {partitions}")),
    )
    .await?;
    run.disturb(steps, has_faults, Run::toggle_standby).await?;
    run.heal().await?;
    until_running(run, 0, RETURN_MAX).await?;
    load.is_over.store(true, Ordering::Relaxed);
    if has_faults && run.world.rng.percent(50) {
        run.world.blackout();
        run.heal().await?;
    }

    let owner = until_running(run, 0, RETURN_MAX).await?;
    run.world
        .until("all copies are in sync", World::in_sync)
        .await?;

    let other = (owner + 1) % run.world.len();
    until_running(run, other, FAIL_OVER_MAX).await?;
    let (node, services) = run
        .world
        .node(other)
        .zip(run.services[other].clone())
        .ok_or("a node is down")?;
    sleep(Duration::from_secs(1)).await;

    let mut client = connect(&node, &services).ok_or("a node does not listen")?;
    if run.world.len() >= 3 {
        run.lose(owner);
    }

    let least = load.bulk_counted.load(Ordering::Relaxed);
    let reply = timeout(FAIL_OVER_MAX, client.ask("multi;strlen {b};get {b}n;exec"))
        .await
        .ok()
        .flatten()
        .ok_or("a client has lost its store")?;
    let most = load.bulk_begun.load(Ordering::Relaxed);
    let is_right = |count: u64| {
        reply
            == if count == 0 {
                "0 nil".into()
            } else {
                format!("{BULK_BYTES} {count}")
            }
    };

    if !(least..=most).any(is_right) {
        return Err(format!(
            "the large value and its count are {reply}, after {least} to {most} writes"
        ));
    }

    timeout(RETURN_MAX, load.transcript.read_all(&mut client))
        .await
        .ok()
        .filter(|is_open| *is_open)
        .map(drop)
        .ok_or("a read has failed".into())
}

/// Waits until a node sees the store run. Returns the owner of its first partition.
async fn until_running(run: &Run<'_>, node: usize, limit: Duration) -> Result<usize, String> {
    let services = run.services[node].clone().ok_or("a node is down")?;
    let mut said = Vec::new();
    let running = async {
        loop {
            said = services.overview().await.services;
            let owner = said
                .iter()
                .find(|store| store.state == ServiceState::Running)
                .and_then(|store| store.node.as_ref());
            match owner.and_then(|name| name[1..].parse::<usize>().ok()) {
                Some(number) => return number - 1,
                None => sleep(Duration::from_millis(300)).await,
            }
        }
    };
    let owner = timeout(limit, running).await;
    owner.map_err(|_| format!("after {limit:?}, n{} says {said:#?}", node + 1))
}
