//! Clusters in which some or all nodes have lost their Raft state.

use super::*;

#[tokio::test(start_paused = true)]
async fn nodes_without_raft_state_rejoin() {
    let mut world = World::of(18, 3).await;
    for id in 1..=3 {
        world.kill(id, true);
        world.forget(id).await;
        world.start(id);
        world.settled(3).await;
        world
            .until("it votes again", |w| {
                w.nodes
                    .values()
                    .all(|node| node.quorums() == [(1..=3).map(NodeId).collect()])
            })
            .await;
    }
}

/// n1 is a witness with an old store. The second round meets a store from after the first loss.
#[tokio::test(start_paused = true)]
async fn the_disks_continue_once_all_answer() {
    let mut world = World::of(19, 4).await;
    for _ in 0..2 {
        let backup = world.backup(1).await;
        let before = world.keep_only_disks(&[2, 3, 4]).await;
        world.stores.insert(1, backup);
        for id in 2..=4 {
            world.start(id);
        }

        assert_eq!(world.waits(2).await, Obstacle::Silent(vec!["n1".into()]));
        world.start(1);
        world
            .until("n1 follows", |w| w.view(1).unwrap().epoch() > before.epoch)
            .await;
        world.settled(4).await;
        assert!(
            world
                .nodes
                .values()
                .all(|node| node.view().borrow().config.disks == before.disks)
        );

        world
            .until("no node reports it", |w| {
                w.nodes
                    .values()
                    .all(|node| node.findings().lost_state.is_none())
            })
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn crashes_do_not_stop_a_new_log() {
    for crash_ms in (0..2500).step_by(125) {
        let mut world = World::of(crash_ms, 3).await;
        let before = world.keep_only_disks(&[1, 2, 3]).await;
        for id in 1..=3 {
            world.start(id);
        }

        tokio::time::sleep(Duration::from_millis(crash_ms)).await;
        let victims = if crash_ms % 250 == 0 { 1..=1 } else { 1..=3 };
        for id in victims.clone() {
            world.kill(id, true);
        }

        for id in victims {
            world.start(id);
        }
        world.settled(3).await;
        assert!(
            world
                .nodes
                .values()
                .all(|node| node.view().borrow().config.disks == before.disks)
        );
    }
}

/// The two witnesses elect a leader, whose configuration lacks what the disk has seen since.
#[tokio::test(start_paused = true)]
async fn old_stores_readmit_no_newer_disk() {
    let mut world = World::of(20, 3).await;
    let backups = [
        (
            2,
            Arc::new(MemoryStore::with(world.stores[&2].load().unwrap())),
        ),
        (3, world.backup(3).await),
    ];
    for _ in 0..4 {
        world.backup(1).await;
    }

    world.keep_only_disks(&[1]).await;
    world.stores.extend(backups);
    for id in 1..=3 {
        world.start(id);
    }

    assert_eq!(
        world.waits(1).await,
        Obstacle::Stores(vec!["n2".into(), "n3".into()])
    );
}

#[tokio::test(start_paused = true)]
async fn a_restored_witness_catches_up() {
    let mut world = World::of(21, 3).await;
    let witness = (1..=3)
        .find(|id| world.nodes[id].leader() != Some(NodeId(*id)))
        .unwrap();
    let backup = Arc::new(MemoryStore::with(world.stores[&witness].load().unwrap()));
    world.kill(witness, true);
    world.settled(2).await;
    world.start(witness);
    world.settled(3).await;
    world.kill(witness, true);
    world.settled(2).await;
    world.stores.insert(witness, backup);
    world.start(witness);
    world.settled(3).await;
}

#[tokio::test(start_paused = true)]
async fn two_survivors_report_each_other() {
    for has_third in [false, true] {
        let mut world = World::of(22, 3).await;
        for id in 1..=3 {
            world.kill(id, true);
        }
        for id in 1..=2 {
            let store = &world.stores[&id];
            store
                .save(crate::raft::refound::refound(&store.load().unwrap(), NodeId(id)).unwrap())
                .await
                .unwrap();
            world.start(id);
        }

        if has_third {
            world.start(3);
        }
        tokio::time::sleep(Duration::from_secs(15)).await;
        assert_eq!(
            [1, 2].map(|id| world.nodes[&id].findings().rival),
            [2, 1].map(|id| Some(NodeId(id))),
            "{}",
            world.dump()
        );

        world.kill(2, true);
        tokio::time::sleep(Duration::from_secs(12)).await;
        assert_eq!(world.nodes[&1].findings().rival, None);
    }
}
