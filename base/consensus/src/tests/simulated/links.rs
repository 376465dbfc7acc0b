//! Whole nodes with a lossy link, and witnesses that lead.

use super::*;
use cluster::gauge::PacketLoss;

impl World {
    /// Gives each of these nodes a disk, and a copy of all data.
    async fn store_on(&self, nodes: &[u32]) {
        let disks = nodes.iter().map(|node| Command::DiskAdd {
            node: NodeId(*node),
            uuid: [*node as u8; 16],
            blocks: 1 << 20,
        });
        let create = Command::FsCreate {
            name: "fs".into(),
            uuid: [1; 16],
            copies: nodes.len() as u8,
            blocks: None,
        };
        for command in disks.chain([create]) {
            self.nodes[&nodes[0]].propose(command).await.unwrap();
        }

        self.settled(self.nodes.len()).await;
    }

    fn lose_to(&self, sick: u32, percent: u8) {
        for node in self.nodes.keys().filter(|node| **node != sick) {
            self.net
                .lose(NodeId(*node), NodeId(sick), PacketLoss(percent))
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_with_a_lossy_link_leaves() {
    let (world, [leader, a, _]) = World::with_roles(50).await;
    for sick in [a, leader] {
        world.lose_to(sick, 40);
        world.pass(Duration::from_secs(1)).await;
        assert_eq!(
            world.nodes[&sick].findings().reach.losses.len(),
            2,
            "the node learns what it misses"
        );
        world.loses_only(sick).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_moderate_loss_excludes_no_node() {
    let (world, nodes @ [leader, _, _]) = World::with_roles(51).await;
    let epoch = world.view(leader).unwrap().epoch();
    for node in nodes {
        world.lose_to(node, 15);
    }
    world.pass(Duration::from_secs(20)).await;
    assert_eq!(
        (world.view(leader).unwrap().epoch(), world.leader()),
        (epoch, Some(leader))
    );
}

#[tokio::test(start_paused = true)]
async fn a_leading_witness_leaves_first() {
    let (world, [witness, a, b]) = World::with_roles(52).await;
    world.store_on(&[a, b]).await;
    assert_eq!(world.leader(), Some(witness));
    world.net.cut(NodeId(witness), NodeId(a));
    world.loses_only(witness).await;
}

#[tokio::test(start_paused = true)]
async fn a_witness_hands_over_without_a_pause() {
    let (world, [_, a, b]) = World::with_roles(53).await;
    world.store_on(&[a, b]).await;
    let epoch = world.view(a).unwrap().epoch();
    let end = tokio::time::Instant::now() + Duration::from_secs(15);
    let has_leases = |w: &World| w.nodes.values().all(|node| node.lease_valid());
    world
        .until("time passes", |w| {
            !has_leases(w) || tokio::time::Instant::now() >= end
        })
        .await;
    assert!(
        has_leases(&world) && world.leader() == Some(a) && world.view(a).unwrap().epoch() == epoch,
        "{}",
        world.dump()
    );
}
