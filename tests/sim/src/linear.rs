//! Several clients on each node use one object at the same time, while nodes fail. An order of
//! calls must explain their results (`transcript`). The objects follow one after the other, and
//! have random kinds.
//!
//! Before a node fails, its clients end, and their changes are made durable. So nothing may be
//! lost. Small files are an exception: there, nodes fail at any moment, and can lose changes that
//! are not durable.

use super::world::{PATIENCE, World};
use crate::driver::NodeDriver;
use oracle::transcript::{Client, Object, Transcript};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// Number of steps (faults or pauses) for each object.
const STEPS: usize = 6;
/// Number of calls of each client.
const CALLS: usize = 14;

struct Clients {
    transcript: Arc<Transcript>,
    tasks: Vec<Vec<JoinHandle<Result<(), i32>>>>,
    per_node: usize,
    begun: usize,
    pause: u64,
}

impl Clients {
    fn start(&mut self, world: &mut World, node: usize) {
        let Some(fs) = world.fs(node) else { return };
        for _ in 0..self.per_node {
            self.begun += 1;
            let mut client = Client::new(self.begun, node, world.rng.fork());
            let transcript = self.transcript.clone();
            let fs = fs.clone();
            let pause = self.pause;
            self.tasks[node].push(tokio::spawn(async move {
                let mut driver = NodeDriver::new(vec![Some(fs)]);
                transcript.open(&mut driver).await?;
                for _ in 0..CALLS {
                    let pause = client.rng().below(pause);
                    tokio::time::sleep(Duration::from_millis(pause)).await;
                    transcript.step(&mut client, &mut driver).await;
                }
                driver.close_all(0).await;
                Ok(())
            }));
        }
    }

    /// Ends the clients of a node.
    fn stop(&mut self, node: usize) {
        for task in self.tasks[node].drain(..) {
            task.abort();
        }
        self.transcript.died(node);
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        for task in self.tasks.iter().flatten() {
            task.abort();
        }
    }
}

/// Runs for `steps` faults or pauses.
///
/// # Errors
/// If no order explains the results, or a client made no progress.
pub async fn run(world: &mut World, steps: usize, faults: bool) -> Result<(), String> {
    for round in 0..steps.div_ceil(STEPS) {
        let object = [Object::Names, Object::Small, Object::Large][world.rng.below(3) as usize];
        one(world, round, object, faults)
            .await
            .map_err(|e| format!("object {round}: {e}\n{}", world.dump()))?;
    }
    Ok(())
}

async fn one(world: &mut World, round: usize, object: Object, faults: bool) -> Result<(), String> {
    let nodes = world.len();
    let dir = format!("l{round}");
    let transcript = Arc::new(Transcript::new(object, &dir));
    {
        let fs = world.fs(0).ok_or("no file system")?;
        let mut driver = NodeDriver::new(vec![Some(fs.clone())]);
        fs.make(
            &fs::Caller::default(),
            fs.root(),
            dir.as_bytes(),
            fs::NewNode::Directory,
            0o755,
        )
        .await
        .map_err(|e| e.to_string())?;

        transcript
            .prepare(&mut driver)
            .await
            .map_err(|e| format!("preparing: errno {e}"))?;
        fs.sync().await.map_err(|e| e.to_string())?;
    }

    // Short pauses make calls overlap, but faults need more time than that.
    let pause = if faults {
        1 + world.rng.below(600)
    } else {
        1 + world.rng.below(20)
    };
    let per_node = if nodes > 3 { 1 } else { 2 };
    let tasks = (0..nodes).map(|_| Vec::new()).collect();
    let mut clients = Clients {
        transcript: transcript.clone(),
        tasks,
        per_node,
        begun: 0,
        pause,
    };
    for node in 0..nodes {
        clients.start(world, node);
    }

    let mut away = BTreeSet::new();
    for _ in 0..STEPS {
        let pause = world.rng.below(900);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        if faults {
            fault(world, &mut clients, &mut away, object == Object::Small).await?;
        }
    }

    repair(world, &mut clients, &mut away).await?;
    for (node, tasks) in clients.tasks.iter_mut().enumerate() {
        for task in tasks.drain(..) {
            let ended = tokio::time::timeout(PATIENCE, task)
                .await
                .map_err(|_| format!("no progress: a client on n{} does not finish", node + 1))?;
            match ended {
                Ok(Ok(())) => {}
                // The client's node was cut off while the client opened its file.
                Ok(Err(oracle::op::errno::EIO)) if object == Object::Small && faults => {}
                Ok(Err(error)) => {
                    return Err(format!(
                        "n{}: opening the file fails with errno {error}",
                        node + 1
                    ));
                }
                Err(error) => std::panic::resume_unwind(error.into_panic()),
            }
        }
    }

    for node in 0..nodes {
        let mut driver = NodeDriver::new(vec![world.fs(node)]);
        clients.begun += 1;
        let mut client = Client::new(clients.begun, node, world.rng.fork());
        let all = async {
            transcript
                .open(&mut driver)
                .await
                .map_err(|e| format!("opening at the end fails with errno {e}"))?;
            transcript.look(&mut client, &mut driver).await;
            driver.close_all(0).await;
            Ok::<(), String>(())
        };

        tokio::time::timeout(PATIENCE, all)
            .await
            .map_err(|_| "no progress: the last look does not finish")??;
    }

    if object == Object::Small {
        // A loss is reported only once. Collect the report here, because the next object may not
        // tolerate it.
        for node in 0..nodes {
            let _ = sync(world, node).await;
        }
    }

    let decided = transcript.decide()?;
    world.cover("object");
    *world.coverage.entry("call").or_default() += decided.calls as u64;
    *world.coverage.entry("overlapping call").or_default() += decided.overlapping as u64;
    *world.coverage.entry("configuration").or_default() += decided.configurations as u64;
    *world.coverage.entry("stale").or_default() += decided.stale as u64;
    *world.coverage.entry("undecided").or_default() += u64::from(decided.undecided);
    Ok(())
}

/// Makes all changes of a node durable.
async fn sync(world: &World, node: usize) -> Result<(), String> {
    let Some(fs) = world.fs(node) else {
        return Ok(());
    };
    let synced = tokio::time::timeout(PATIENCE, fs.sync())
        .await
        .map_err(|_| format!("sync on n{} does not finish", node + 1))?;
    synced.map_err(|e| format!("sync on n{}: {e}", node + 1))
}

async fn fault(
    world: &mut World,
    clients: &mut Clients,
    away: &mut BTreeSet<usize>,
    losing: bool,
) -> Result<(), String> {
    let nodes = world.len();
    let well: Vec<usize> = world
        .up()
        .into_iter()
        .filter(|n| !away.contains(n))
        .collect();
    let whole = well.len() == nodes && world.in_sync();
    let victim = world.rng.pick(&well).copied();
    if world.rng.percent(15) {
        world.disturb_clock();
    }

    match (world.rng.below(12), victim) {
        (kind @ 0..=4, Some(node)) if whole => {
            if losing {
                clients.transcript.loss(node);
            } else {
                clients.stop(node);
                sync(world, node).await?;
            }
            match kind {
                0 => {
                    clients.stop(node);
                    world.kill(node);
                }
                1 => {
                    clients.stop(node);
                    world.power_off(node);
                }
                // If changes can be lost, the node's clients continue.
                _ => {
                    world.isolate(node);
                    away.insert(node);
                }
            }
        }
        (5, Some(node)) if whole && losing => {
            let other = (node + 1 + world.rng.below(nodes as u64 - 1) as usize) % nodes;
            // The leader decides which of them is declared dead, so it can be any node.
            for n in 0..nodes {
                clients.transcript.loss(n);
            }
            world.cut_one_way(node, other);
            away.insert(node);
        }
        (6, _) if whole => {
            for node in 0..nodes {
                if losing {
                    clients.transcript.loss(node);
                    clients.stop(node);
                } else {
                    clients.stop(node);
                    sync(world, node).await?;
                }
            }
            world.blackout();
            repair(world, clients, away).await?;
        }
        (7..=9, _) if !whole => repair(world, clients, away).await?,
        (10, Some(node)) => {
            world.break_session(node, (node + 1) % nodes);
        }
        _ => {}
    }

    Ok(())
}

/// Brings all nodes up and together again, and starts clients on each.
async fn repair(
    world: &mut World,
    clients: &mut Clients,
    away: &mut BTreeSet<usize>,
) -> Result<(), String> {
    world.heal();
    away.clear();
    for node in world.down() {
        let is_lost = world.len() > 2
            && world.up().len() > 1
            && world.rng.percent(20)
            && world.lose(node).await?;
        if !is_lost {
            world.start(node).await?;
        }
    }

    world.settled().await?;
    world
        .until("all copies are in sync", World::in_sync)
        .await?;
    clients.transcript.recovered();
    for node in 0..world.len() {
        if clients.tasks[node].is_empty() {
            clients.start(world, node);
        }
    }
    Ok(())
}
