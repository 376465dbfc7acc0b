//! Clusters in which nodes start from old stores.

use super::*;
use crate::raft::refound::refound;

const A_WHILE: Duration = Duration::from_secs(15);

async fn of_three(seed: u64) -> World {
    after_a_second(World::of(seed, 3).await).await
}

/// Gives the nodes the time to exchange their stamps and pulses.
pub(super) async fn after_a_second(world: World) -> World {
    tokio::time::sleep(Duration::from_secs(1)).await;
    world
}

/// Only n1 knows that n3 has died. Then n2 is restored, and continues with n3.
async fn forked(seed: u64) -> World {
    let mut world = of_three(seed).await;
    let backup = Arc::new(MemoryStore::with(world.stores[&2].load().unwrap()));
    world.kill(3, true);
    world.settled(2).await;
    // Either lineage can be the longer one.
    for _ in 0..=seed {
        let change = Command::TokenRemove { hash: [0; 32] };
        world.nodes[&1].propose(change).await.unwrap();
    }

    world.kill(1, false);
    world.kill(2, false);
    world.stores.insert(2, backup);
    world.start(2);
    world.start(3);
    world.settled(2).await;
    world
}

fn other_sides(world: &World, id: u32) -> Vec<u32> {
    let split = world.nodes[&id].findings().split;
    split.iter().map(|side| side.node.0).collect()
}

async fn rejoin(world: &mut World, id: u32) {
    world.kill(id, true);
    world.forget(id).await;
    world.disks.entry(id).or_default().give_up();
    world.start(id);
}

#[tokio::test(start_paused = true)]
async fn a_restored_node_repeats_no_incarnation() {
    for seed in 0..12 {
        let id = 1 + seed as u32 % 3;
        let mut world = of_three(seed).await;
        let backup = world.backup(id).await;
        world.kill(id, true);
        if seed % 2 == 0 {
            world.forget(id).await;
        }
        world.start(id);
        tokio::time::sleep(A_WHILE).await;
        let lost = world.nodes[&id].incarnation();

        world.kill(id, false);
        world.stores.insert(id, backup);
        world.start(id);
        tokio::time::sleep(A_WHILE).await;
        world.settled(3).await;
        assert!(world.nodes[&id].own_since() > lost);
        assert_eq!(world.nodes[&id].quorums(), [(1..=3).map(NodeId).collect()]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_fork_stays_out_until_it_rejoins() {
    for seed in 0..8 {
        let mut world = forked(seed).await;
        let epoch = world.view(2).unwrap().epoch();
        let log = world.stores[&1].load().unwrap().entries;
        world.start(1);
        tokio::time::sleep(A_WHILE).await;

        let sides = [1, 2, 3].map(|id| other_sides(&world, id));
        assert_eq!(sides, [vec![2, 3], vec![1], vec![1]]);
        assert_eq!(world.view(2).unwrap().epoch(), epoch);
        assert_eq!(world.stores[&1].load().unwrap().entries, log);
        assert!(world.nodes[&2].lease_valid() && !world.view(1).unwrap().member);

        rejoin(&mut world, 1).await;
        world.settled(3).await;
    }
}

#[tokio::test(start_paused = true)]
async fn recover_does_not_hide_a_fork() {
    for seed in [0, 7] {
        let mut world = forked(seed).await;
        let store = &world.stores[&1];
        let alone = refound(&store.load().unwrap(), NodeId(1)).unwrap();
        store.save(alone).await.unwrap();
        world.start(1);
        tokio::time::sleep(A_WHILE).await;
        assert_eq!(other_sides(&world, 1), [2, 3]);

        rejoin(&mut world, 2).await;
        rejoin(&mut world, 3).await;
        world.settled(3).await;
    }
}

/// Two nodes with a copy each lose power, and start again. Returns once n1 has the whole log.
async fn restarted_pair(seed: u64, is_restored: bool) -> World {
    let world = World::of(seed, 2).await;
    for id in [1, 2] {
        let disk = Command::DiskAdd {
            node: NodeId(id.into()),
            uuid: [id; 16],
            blocks: 1 << 20,
        };
        world.nodes[&1].propose(disk).await.unwrap();
    }
    let mkfs = Command::FsCreate {
        name: "data".into(),
        uuid: [9; 16],
        copies: 2,
        blocks: None,
    };
    world.nodes[&1].propose(mkfs).await.unwrap();
    let mut world = after_a_second(world).await;

    // No epoch follows the backup, so no disk could tell its own age.
    let backup = Arc::new(MemoryStore::with(world.stores[&1].load().unwrap()));
    for _ in 0..3 {
        let change = Command::TokenRemove { hash: [0; 32] };
        world.nodes[&1].propose(change).await.unwrap();
    }
    tokio::time::sleep(A_WHILE).await;

    world.kill(1, false);
    world.kill(2, false);
    if is_restored {
        world.stores.insert(1, backup);
    }
    world.start(2);
    tokio::time::sleep(A_WHILE).await;
    let end = world.nodes[&2].position();
    world.start(1);
    let has_log = |world: &World| world.nodes[&1].position() >= end;
    world.until("n1 has the log", has_log).await;
    world
}

/// Lets n2 die for good, and lists the disks whose copies stay current.
async fn current_without_peer(mut world: World, is_noticed: bool) -> Vec<u32> {
    world.kill(2, is_noticed);
    tokio::time::sleep(2 * A_WHILE).await;
    world.settled(1).await;
    let disks = world.view(1).unwrap().config.in_sync_disks(MirrorId(1));
    disks.iter().map(|disk| disk.0).collect()
}

#[tokio::test(start_paused = true)]
async fn a_restored_voter_awaits_later_copies() {
    for seed in 0..8 {
        let world = restarted_pair(seed, true).await;
        assert_eq!(current_without_peer(world, seed % 2 == 0).await, [2]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_current_voter_continues_alone() {
    let restarted = restarted_pair(0, false).await;
    assert_eq!(current_without_peer(restarted, true).await, [1]);

    let compared = restarted_pair(0, true).await;
    tokio::time::sleep(A_WHILE).await;
    assert_eq!(current_without_peer(compared, true).await, [1]);
}
