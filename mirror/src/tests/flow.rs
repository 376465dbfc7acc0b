//! Tests of networks that are slower than the programs, in virtual time.

use super::*;
use cluster::Channel;
use cluster::config::CopyMap;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const MIB: usize = 1 << 20;
/// The number of mirrors.
const MIRRORS: u32 = 6;
/// 10 Mbit/s.
const RATE: u64 = 1_250_000;
/// The bytes that all mirrors hold together.
const ALL: u64 = (MIRRORS * BLOCKS) as u64 * BLOCK_SIZE as u64;

/// Three nodes, with all copies on nodes 1 and 2. A link overflows at a third of the data.
async fn world() -> World {
    let world = World::with_size(1, 3, 2, MIRRORS * BLOCKS).await;
    world.group.change(|config| {
        let mut mirror = cluster::config::MirrorInfo {
            blocks: BLOCKS,
            ..config.mirrors[&M].clone()
        };
        config.mirrors.clear();
        for id in 1..=MIRRORS {
            for copy in &mut mirror.members {
                copy.map = CopyMap::contiguous(u64::from((id - 1) * BLOCKS));
            }
            config.mirrors.insert(MirrorId(id), mirror.clone());
        }
    });

    world.in_sync().await;
    world.net.set_options(|options| {
        options.queue_bytes = 8 * MIB;
        options.bytes_per_s = RATE;
    });
    world
}

/// Writes the first `mirrors` mirrors in full, in groups of 1 MiB.
fn fill(node: &Arc<dyn Mirrors>, mirrors: u32, byte: u64) -> JoinSet<Result<Version, MirrorError>> {
    let piece = |mirror, first| {
        node.submit(
            mirror,
            group(
                (first..first + 256)
                    .map(|at| write_to(mirror, at, byte))
                    .collect(),
            ),
        )
    };
    (1..=mirrors)
        .flat_map(|id| {
            (0..BLOCKS)
                .step_by(256)
                .map(move |first| piece(MirrorId(id), first))
        })
        .collect()
}

/// Reads all mirrors at once, and returns when each block has had the expected value.
async fn read_all(node: Arc<dyn Mirrors>, byte: u64) {
    let whole = |id| {
        node.read(
            (0..BLOCKS)
                .map(|at| BlockNo::new(MirrorId(id), at))
                .collect(),
        )
    };
    for blocks in (1..=MIRRORS)
        .map(whole)
        .collect::<JoinSet<_>>()
        .join_all()
        .await
    {
        assert!(
            blocks
                .unwrap()
                .iter()
                .all(|block| value(&block.data) == byte)
        );
    }
}

async fn ended(writes: JoinSet<Result<Version, MirrorError>>) {
    assert!(
        within(120, writes.join_all())
            .await
            .iter()
            .all(Result::is_ok)
    );
}

#[tokio::test(start_paused = true)]
async fn slow_links_carry_each_byte_once() {
    let world = world().await;
    let began = Instant::now();
    ended(fill(&world.at(1), MIRRORS, 7)).await;
    within(60, read_all(world.at(3), 7)).await;
    let bytes = world.net.count(Channel::Mirror).bytes;
    let time = began.elapsed();
    assert!(bytes < 2 * ALL * 105 / 100, "{bytes} bytes");
    assert!(
        time.as_secs() <= 2 * ALL / RATE + 2,
        "the link idles: {time:?}"
    );
}

/// Node 1 writes to node 2 and answers the reads of node 3. Nodes 2 and 3 write to node 1.
#[tokio::test(start_paused = true)]
async fn full_windows_in_both_directions_drain() {
    let world = world().await;
    ended(fill(&world.at(1), MIRRORS, 7)).await;

    // Nodes without tokens must not write the same blocks at the same time.
    let stream = |node: u32| -> JoinSet<_> {
        let mirror = MirrorId(node);
        let node = world.at(node);
        (0..12)
            .map(|_| {
                node.submit(
                    mirror,
                    group((0..256).map(|at| write_to(mirror, at, 7)).collect()),
                )
            })
            .collect()
    };

    let one = stream(1);
    let two = stream(2);
    let three = stream(3);
    tokio::join!(
        ended(one),
        ended(two),
        ended(three),
        within(120, read_all(world.at(3), 7))
    );
}

#[tokio::test(start_paused = true)]
async fn small_calls_overtake_a_stream() {
    let world = world().await;
    let node = world.at(3);
    let last = MirrorId(MIRRORS);
    let stream = fill(&node, MIRRORS - 1, 7);
    for round in 1..=3 {
        within(3, node.submit(last, group(vec![write_to(last, 0, round)])))
            .await
            .unwrap();
        assert_eq!(
            value(
                &within(3, node.read(vec![BlockNo::new(last, 0)]))
                    .await
                    .unwrap()[0]
                    .data
            ),
            round
        );
    }

    assert!(
        world.nodes[&3].1.status().groups_waiting > 0,
        "the stream has ended too early"
    );

    ended(stream).await;
    let reads = tokio::spawn(async move {
        let whole = |id| {
            node.read(
                (0..BLOCKS)
                    .map(|at| BlockNo::new(MirrorId(id), at))
                    .collect(),
            )
        };
        (1..MIRRORS)
            .map(whole)
            .collect::<JoinSet<_>>()
            .join_all()
            .await
    });

    sleep(Duration::from_secs(1)).await;
    assert_eq!(within(3, read(&world.at(3), 9)).await, 7);
    assert!(!reads.is_finished());
}

/// The group must wait for the stream's groups in its own mirror. With equal turns, these would end
/// last.
#[tokio::test(start_paused = true)]
async fn a_small_group_speeds_up_its_mirror() {
    let world = world().await;
    let node = world.at(1);
    let last = MirrorId(MIRRORS);
    let stream = fill(&node, MIRRORS, 7);
    within(
        ALL / RATE / 2,
        node.submit(last, group(vec![write_to(last, 0, 8)])),
    )
    .await
    .unwrap();
    ended(stream).await;
}

#[tokio::test(start_paused = true)]
async fn broken_sessions_and_epochs_cost_one_window() {
    let world = world().await;
    let writes = fill(&world.at(1), MIRRORS, 7);
    for _ in 0..2 {
        sleep(Duration::from_secs(3)).await;
        world.net.break_session(NodeId(1), NodeId(2));
        sleep(Duration::from_secs(5)).await;
        world.group.change(|_| {});
        within(10, until(|| world.group.recovered() >= Layer::Mirror)).await;
    }

    ended(writes).await;
    let bytes = world.net.count(Channel::Mirror).bytes;
    assert!(bytes < ALL + 20 * MIB as u64, "{bytes} bytes");
    world.copies_agree().await;
}

/// The second mirror waits for the link to node 2. Its idle disk on node 3 must not look stalled.
#[tokio::test(start_paused = true)]
async fn waiting_for_a_turn_blames_no_disk() {
    let world = World::new(1, 3, 2).await;
    world.in_sync().await;
    world.net.set_options(|options| options.bytes_per_s = RATE);
    let writes = fill(&world.at(1), 2, 7);
    sleep(Duration::from_millis(500)).await;
    assert_eq!(
        Vec::from_iter(world.nodes[&1].1.backlog().awaited),
        [DiskId(2)]
    );
    ended(writes).await;
}

/// The link has space as soon as the groups have arrived, although the disk does not write them.
#[tokio::test(start_paused = true)]
async fn a_hanging_disk_takes_no_window() {
    let world = world().await;
    world.disks[&2].freeze();
    let writes = fill(&world.at(1), 3, 7);
    sleep(Duration::from_secs(15)).await;
    assert!(world.net.count(Channel::Mirror).bytes >= ALL / 2);
    world.disks[&2].thaw();
    ended(writes).await;
}
