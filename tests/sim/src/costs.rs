//! Counts the messages and flushes of one workload, so that clusters of different sizes can be
//! compared.

pub mod maps;

use super::in_virtual_time;
use super::world::{World, WorldOptions};
use cluster::Channel;
use fs::ops::data::{At, Payload};
use fs::ops::{Caller, NewNode};

const FILES: u32 = 500;

/// The messages and flushes of a step, for each file.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// The name of the step.
    pub step: &'static str,
    /// Messages about blocks and tokens.
    pub messages: f64,
    /// Flushes of all disks.
    pub flushes: f64,
}

fn counts(world: &World) -> [f64; 2] {
    let messages =
        [Channel::Mirror, Channel::Token].map(|channel| world.net.count(channel).messages);
    let flushes = (0..world.len())
        .filter_map(|node| world.disk(node))
        .map(|device| device.disk.counts().flushes);
    [messages.iter().sum(), flushes.sum::<u64>()].map(|count| count as f64 / f64::from(FILES))
}

async fn measure(
    world: &World,
    step: &'static str,
    each: impl AsyncFn(&[u8]) -> fs::Result<()>,
) -> Result<Cost, String> {
    let before = counts(world);
    for file in 0..FILES {
        each(file.to_string().as_bytes())
            .await
            .map_err(|error| format!("{step}: {error}"))?;
    }
    let after = counts(world);
    Ok(Cost {
        step,
        messages: after[0] - before[0],
        flushes: after[1] - before[1],
    })
}

/// One node saves files, a second one reads them, and a third one removes them.
///
/// # Errors
/// If an operation fails.
pub fn run(nodes: usize) -> Result<[Cost; 3], String> {
    in_virtual_time(async {
        let world = World::new(&WorldOptions::new(1, nodes)).await?;
        let [Some(a), Some(b), Some(c)] = [0, 1, 2].map(|node| world.fs(node)) else {
            return Err("a node is down".into());
        };

        let caller = Caller::default();
        let root = a.root();
        let save = async |name: &[u8]| {
            let file = a.make(&caller, root, name, NewNode::File, 0o644).await?.ino;
            a.write(file, At::End, Payload::new(0, &[1; 8192]), false)
                .await?;
            a.sync().await
        };
        let read = async |name: &[u8]| {
            b.read_unnoticed(b.lookup(root, name).await?.ino, 0, 8192)
                .await
                .map(drop)
        };
        let remove = async |name: &[u8]| c.unlink(&caller, root, name).await.and(c.sync().await);

        Ok([
            measure(&world, "save", save).await?,
            measure(&world, "read", read).await?,
            measure(&world, "remove", remove).await?,
        ])
    })
}
