//! Nodes cannot save their state, while the cluster makes changes that begin no epoch.

use super::*;
use crate::raft::RaftWire;
use crate::raft::past::Comparison;
use cluster::MemberList;
use cluster::transport::{PathFault, PeerWatcher};

/// Loses each question for a preview.
pub(super) struct WithoutPreviews(pub(super) Arc<dyn Transport>);

impl Transport for WithoutPreviews {
    fn local(&self) -> NodeId {
        self.0.local()
    }

    fn send(&self, to: NodeId, channel: Channel, message: Message) {
        let wire = postcard::from_bytes(&message.head);
        if channel != Channel::Raft || !matches!(wire, Ok(RaftWire::Compare(Comparison::Ask(_)))) {
            self.0.send(to, channel, message);
        }
    }

    fn register(&self, channel: Channel, receiver: Arc<dyn Receiver>) {
        self.0.register(channel, receiver);
    }

    fn configure(&self, incarnation: Incarnation, member_list: &MemberList) {
        self.0.configure(incarnation, member_list);
    }

    fn watch(&self, watcher: Arc<dyn PeerWatcher>) {
        self.0.watch(watcher);
    }

    fn path_faults(&self) -> VecMap<NodeId, PathFault> {
        self.0.path_faults()
    }
}

impl World {
    /// Proposes such a change on a node, and does not wait for it.
    fn change_on(&self, id: u32) {
        let node = Arc::clone(&self.nodes[&id]);
        let command = Command::TokenAdd {
            hash: [id as u8; 32],
            expires_unix: 1,
        };
        tokio::spawn(async move { node.propose(command).await });
    }

    fn followers(&self) -> Vec<u32> {
        let leader = self.leader().unwrap();
        Vec::from_iter(self.nodes.keys().copied().filter(|id| *id != leader))
    }

    /// Checks that all running nodes keep their leases for some time.
    async fn keep_serving(&self, time: Duration) {
        let began = tokio::time::Instant::now();
        while began.elapsed() < time {
            let all_serve = self.nodes.values().all(|node| node.lease_valid());
            assert!(all_serve, "after {:?}\n{}", began.elapsed(), self.dump());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_sick_node_follows_in_memory() {
    for is_leader in [false, true] {
        let world = World::of(30, 3).await;
        let followers = world.followers();
        let healthy = followers[0];
        let full = if is_leader {
            world.leader().unwrap()
        } else {
            followers[1]
        };
        world.full[&full].send_replace(true);
        world.change_on(healthy);

        let knows_it = |world: &World| !world.view(full).unwrap().config.tokens.is_empty();
        let took = world
            .until("the sick node knows the change", knows_it)
            .await;
        assert!(took < Timing::default().dead, "{took:?}");
        world.keep_serving(Duration::from_secs(30)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_without_previews_steps_back() {
    let mut world = World::of(30, 5).await;
    let [healthy, full, dead, ..] = world.followers()[..] else {
        unreachable!("four nodes follow");
    };
    world.without_previews = Some(full);
    world.kill(full, true);
    world.start(full);
    world.settled(5).await;

    world.full[&full].send_replace(true);
    world.kill(dead, true);

    let go_on = |world: &World| {
        let view = world.view(healthy).unwrap();
        !view.config.nodes[&NodeId(full)].up && view.recovered == Layer::Fs
    };
    let took = world.until("the others continue", go_on).await;
    assert!(took < Duration::from_secs(20), "{took:?}");
    world.full[&full].send_replace(false);
    world.settled(4).await;
}

#[tokio::test(start_paused = true)]
async fn slow_stores_cause_no_failover() {
    for slow_count in [1, 2] {
        let world = World::of(31, 3).await;
        let slow = &world.followers()[..slow_count];
        for id in slow {
            world.full[id].send_replace(true);
        }
        world.change_on(world.leader().unwrap());
        world.keep_serving(Duration::from_secs(15)).await;

        for id in slow {
            world.full[id].send_replace(false);
        }
        world.keep_serving(Duration::from_secs(5)).await;
    }
}

/// The third node is down, or cannot save either.
#[tokio::test(start_paused = true)]
async fn a_needed_node_keeps_serving() {
    for is_third_down in [true, false] {
        let mut world = World::of(32, 3).await;
        let followers = world.followers();
        if is_third_down {
            world.kill(followers[1], true);
            world.settled(2).await;
        }

        for id in &followers {
            world.full[id].send_replace(true);
        }
        world.change_on(world.leader().unwrap());
        world.keep_serving(Duration::from_secs(60)).await;
    }
}

/// With one save for each entry, a slow leader would fall ever further behind its own log.
#[tokio::test(start_paused = true)]
async fn waiting_entries_share_one_save() {
    let world = World::of(34, 3).await;
    let leader = world.leader().unwrap();
    let saves_before = world.stores[&leader].saves();
    world.full[&leader].send_replace(true);
    for _ in 0..40 {
        world.change_on(leader);
        world.keep_serving(Duration::from_millis(50)).await;
    }

    world.full[&leader].send_replace(false);
    world.keep_serving(Duration::from_secs(2)).await;
    let saves = world.stores[&leader].saves() - saves_before;
    assert!(saves < 10, "{saves}");
}

/// Each request is sent twenty times before its caller gives up.
#[tokio::test(start_paused = true)]
async fn a_waiting_leader_keeps_its_log_short() {
    let world = World::of(33, 3).await;
    let leader = world.leader().unwrap();
    let followers = world.followers();
    for id in &followers {
        world.full[id].send_replace(true);
    }
    for id in world.nodes.keys() {
        for _ in 0..40 {
            world.change_on(*id);
        }
    }
    world.keep_serving(Duration::from_secs(11)).await;

    let entries = world.stores[&leader].load().unwrap().entries.len();
    assert!((1000..1200).contains(&entries), "{entries}");
    for id in &followers {
        world.full[id].send_replace(false);
    }
    world.keep_serving(Duration::from_secs(5)).await;
    world.settled(3).await;
}

/// Each of the two nodes sees a current copy on the other one.
#[tokio::test(start_paused = true)]
async fn two_sick_nodes_keep_their_mirror() {
    for delay_ms in [0, 40, 300, 1500, 5000] {
        let world = past::after_a_second(World::of(35, 5).await).await;
        let leader = world.leader().unwrap();
        let sick = &world.followers()[..2];
        for id in sick {
            let disk = Command::DiskAdd {
                node: NodeId(*id),
                uuid: [*id as u8; 16],
                blocks: 1 << 20,
            };
            world.nodes[&leader].propose(disk).await.unwrap();
        }
        let creation = Command::FsCreate {
            name: "fs".into(),
            uuid: [7; 16],
            copies: 2,
            blocks: None,
        };
        world.nodes[&leader].propose(creation).await.unwrap();
        world.settled(5).await;

        for id in sick {
            world.full[id].send_replace(true);
            world.change_on(leader);
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        }
        tokio::time::sleep(Duration::from_secs(30)).await;

        let config = &world.view(leader).unwrap().config;
        assert!(!config.mirrors.is_empty());
        let out_of_reach = config.only_on(|disk| !config.serves(disk));
        assert!(out_of_reach.is_empty(), "{delay_ms}\n{}", world.dump());
        let serves = |id: &u32| world.nodes[id].lease_valid();
        assert!(sick.iter().any(serves), "{delay_ms}\n{}", world.dump());

        for id in sick {
            world.full[id].send_replace(false);
        }
        world.settled(5).await;
    }
}
