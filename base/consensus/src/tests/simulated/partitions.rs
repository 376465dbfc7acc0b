//! Clusters whose network keeps some nodes apart.

use super::*;

/// The node that is cut off loses its lease before the others declare it dead, and comes back by
/// itself.
async fn cut_and_heal(seed: u64, cut_leader: bool) {
    let world = World::of(seed, 3).await;
    let leader = world.leader().unwrap();
    let alone = if cut_leader {
        leader
    } else {
        (1..=3).find(|n| *n != leader).unwrap()
    };
    let others: Vec<u32> = (1..=3).filter(|n| *n != alone).collect();
    let before = world.view(alone).unwrap();

    world.net.isolate(NodeId(alone), (1..=3).map(NodeId));
    let stuck = {
        let node = Arc::clone(&world.nodes[&alone]);
        tokio::spawn(async move {
            node.propose(Command::TokenAdd {
                hash: [1; 32],
                expires_unix: 1,
            })
            .await
        })
    };

    world
        .until("the others go on", |w| {
            let declared = others
                .iter()
                .any(|n| !w.view(*n).unwrap().config.up().contains(&NodeId(alone)));
            assert!(
                !declared || !w.nodes[&alone].lease_valid(),
                "declared dead while it holds a lease"
            );
            others
                .iter()
                .all(|n| w.view(*n).unwrap().config.up().len() == 2)
        })
        .await;

    let view = world.view(alone).unwrap();
    assert_eq!(
        (view.epoch(), view.member),
        (before.epoch(), true),
        "a minority agrees on nothing"
    );
    assert_eq!(stuck.await.unwrap(), Err(ProposeError::Unavailable));
    assert!(!world.nodes[&alone].lease_valid());

    let added = world.nodes[&others[0]]
        .propose(Command::TokenAdd {
            hash: [2; 32],
            expires_unix: 1,
        })
        .await;
    assert_eq!(added, Ok(Applied::Ok));

    world.net.heal_all();
    world.settled(3).await;
    let after = world.view(alone).unwrap();
    assert!(after.member);

    let life = |v: &View| v.config.nodes[&NodeId(alone)].incarnation;
    assert!(
        life(&after) > life(&before),
        "readmitted without a restart, as a new incarnation"
    );
    assert!(after.config.tokens.contains_key(&[2; 32]));
}

#[tokio::test(start_paused = true)]
async fn a_cut_off_node_rejoins() {
    cut_and_heal(11, false).await;
}

#[tokio::test(start_paused = true)]
async fn a_cut_off_leader_rejoins() {
    cut_and_heal(12, true).await;
}

#[tokio::test(start_paused = true)]
async fn a_leaders_minority_loses_its_leases() {
    for seed in 30..36 {
        let world = World::of(seed, 5).await;
        tokio::time::sleep(Duration::from_millis(seed * 53)).await;
        let leader = world.leader().unwrap();
        let follower = (1..=5).find(|n| *n != leader).unwrap();
        let others: Vec<u32> = (1..=5).filter(|n| *n != leader && *n != follower).collect();
        for other in &others {
            world.net.cut(NodeId(leader), NodeId(*other));
            world.net.cut(NodeId(follower), NodeId(*other));
        }

        world
            .until("the majority continues", |w| {
                others
                    .iter()
                    .all(|n| w.view(*n).unwrap().config.up().len() == 3)
            })
            .await;
        world.net.heal_all();
        world.settled(5).await;
    }
}

#[tokio::test(start_paused = true)]
async fn one_of_two_parted_followers_leaves() {
    let (world, [_, a, b]) = World::with_roles(40).await;
    world.net.cut(NodeId(a), NodeId(b));
    let first = world.loses_only(b).await;
    world.net.cut_one_way(NodeId(b), NodeId(a));
    let second = world.loses_only(b).await;
    assert!(
        second > first + Duration::from_secs(2),
        "a path that breaks again must work for longer: {first:?}, {second:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_follower_parted_from_the_leader_leaves() {
    let (world, [leader, a, _]) = World::with_roles(41).await;
    world.net.cut_one_way(NodeId(leader), NodeId(a));
    world.loses_only(a).await;
}

#[tokio::test(start_paused = true)]
async fn the_node_with_the_only_copy_stays() {
    let (world, [leader, a, b]) = World::with_roles(42).await;
    world.store_only_on(b).await;
    for other in [a, leader] {
        world.net.cut(NodeId(other), NodeId(b));
        world.loses_only(other).await;
    }
}

#[tokio::test(start_paused = true)]
async fn one_node_leaves_instead_of_two() {
    let (world, [leader, a, b, c, _]) = World::with_roles(43).await;
    for odd in [a, leader] {
        world.net.isolate(NodeId(odd), [b, c].map(NodeId));
        world.loses_only(odd).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_short_break_excludes_no_node() {
    let (world, [leader, a, b]) = World::with_roles(44).await;
    let epoch = world.view(leader).unwrap().epoch();
    world.net.cut(NodeId(a), NodeId(b));
    world.pass(Duration::from_millis(4500)).await;
    world.net.heal_all();
    world.pass(Duration::from_secs(10)).await;
    world.settled(3).await;
    assert_eq!(world.view(leader).unwrap().epoch(), epoch);
}

#[tokio::test(start_paused = true)]
async fn a_restart_brings_no_excluded_node_back() {
    let (mut world, [leader, a, b]) = World::with_roles(45).await;
    world.net.cut(NodeId(a), NodeId(b));
    world.pass(Duration::from_secs(10)).await;
    let epoch = world.view(leader).unwrap().epoch();
    world.kill(b, true);
    world.start(b);
    world.loses_only(b).await;
    assert_eq!(
        world.view(leader).unwrap().epoch(),
        epoch.next(),
        "only its return begins an epoch"
    );
}
