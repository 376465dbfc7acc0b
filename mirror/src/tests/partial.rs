//! Tests of groups that reach only some copies before their writer dies. The tests deliver each
//! message themselves.

use super::*;
use crate::client::{ClientCore, Output, Target};
use crate::format::digest;
use crate::message::{Reply, Request, WriteHead};
use crate::shell::client::sources::facts;
use crate::testing::Fault;
use cluster::{Cluster, Epoch};
use std::sync::atomic::Ordering;
use tokio::sync::oneshot;

type Send = (Target, Epoch, WriteHead, Vec<Bytes>);

/// Returns what a node sends when it submits groups of one block each, in order.
fn sends(world: &World, node: u32, groups: &[(u32, u64)]) -> Vec<Send> {
    let client = world.nodes[&node].1.client();
    let mut core = ClientCore::default();
    let mut out = Vec::new();
    core.view(facts(&client.cluster.view().borrow()), &mut out);
    for (index, byte) in groups {
        core.submit(
            None,
            M,
            group(vec![write(*index, *byte)]),
            Some(vec![digest(&block(*byte))]),
            0,
            &mut out,
        );
    }

    core.pump(
        M,
        true,
        &mut || client.server.clock.fetch_add(1, Ordering::AcqRel) + 1,
        &mut |_, _| true,
        &mut out,
    );

    let send = |output| match output {
        Output::Send {
            target,
            epoch,
            head,
            data,
            ..
        } => (target, epoch, head, data),
        other => panic!("{other:?}"),
    };
    out.into_iter().map(send).collect()
}

async fn deliver(world: &World, from: u32, (target, epoch, head, data): &Send) -> Reply {
    let (tx, rx) = oneshot::channel();
    let on_reply =
        Box::new(move |reply: Option<(Reply, Vec<Bytes>)>| drop(tx.send(reply.unwrap().0)));
    let request = Request::Write(head.clone());
    world.nodes[&from].1.client().rpc.ask(
        target.node,
        *epoch,
        target.disk,
        request,
        data.clone(),
        on_reply,
    );
    within(10, rx).await.unwrap()
}

/// A session can end between two sends. Then the first message is lost, and the second one travels
/// in the next session.
#[tokio::test(start_paused = true)]
async fn no_copy_skips_a_lost_group() {
    for repeated in [false, true] {
        let mut world = World::new(41, 3, 2).await;
        world.in_sync().await;
        let sends = sends(&world, 3, &[(1, 7), (2, 8)]);
        let [first, lost, second, early] = &sends[..] else {
            panic!("{sends:?}")
        };

        assert_eq!((lost.0.disk, early.0.disk), (DiskId(2), DiskId(2)));
        assert_eq!(deliver(&world, 3, first).await, Reply::Written);
        assert_eq!(deliver(&world, 3, second).await, Reply::Written);
        let refused = deliver(&world, 3, early).await;
        if repeated {
            assert_eq!(deliver(&world, 3, lost).await, Reply::Written);
            assert_eq!(deliver(&world, 3, early).await, Reply::Written);
        }

        for n in [3, 1] {
            world.crash(n, 1);
        }
        for n in [3, 1] {
            world.group.down(NodeId(n));
        }

        let b = world.at(2);
        let found = within(60, async { (read(&b, 1).await, read(&b, 2).await) }).await;
        assert_eq!(
            found,
            if repeated { (7, 8) } else { (0, 0) },
            "a prefix of the groups is there"
        );
        assert_eq!(refused, Reply::Refused);
    }
}

/// Node 3 syncs its copy while a group of node 1 has reached only node 1's copy. Node 1 dies as
/// soon as node 3 has the group's block, or as soon as its copy counts as in sync.
#[tokio::test(start_paused = true)]
async fn resync_copies_nothing_uncertain() {
    for finished in [true, false] {
        let mut world = World::new(42, 3, 3).await;
        within(60, world.at(2).submit(M, group(vec![write(1, 6)])))
            .await
            .unwrap();
        world.crash(3, 1);
        world.group.down(NodeId(3));

        let cluster = world.group.up(NodeId(3));
        // The resync waits for the lease, but the recovery does not.
        cluster.set_lease(Some(cluster.now()));
        world.start(3, Arc::clone(&cluster)).await;
        until(|| world.group.recovered() >= Layer::Mirror).await;

        let sends = sends(&world, 1, &[(1, 7)]);
        assert_eq!((sends.len(), sends[0].0.disk), (3, DiskId(1)));
        assert_eq!(deliver(&world, 1, &sends[0]).await, Reply::Written);

        // Node 1 dies before the next epoch can recover.
        world
            .net
            .set_options(|options| options.delay_us = 2_000..3_000);
        cluster.set_lease(None);

        let disk = world.nodes[&3].1.disk(DiskId(3));
        let base = world.group.config().mirrors[&M].members[2]
            .map
            .addr(0)
            .unwrap();
        let in_sync = || world.group.config().mirrors[&M].members[2].state == MemberState::InSync;
        let copied = async {
            while if finished {
                !in_sync()
            } else {
                value(&copy(&disk, base + 1).await) != 7
            } {
                tokio::time::sleep(Duration::from_micros(100)).await;
            }
        };

        within(60, copied).await;
        drop((disk, cluster));
        world.crash(1, 2);
        world.group.down(NodeId(1));
        tokio::time::sleep(Duration::from_secs(5)).await;
        world.up(1).await;
        world.in_sync().await;
        world.copies_agree().await;
    }
}

async fn copy(disk: &crate::shell::disk::Disk, addr: u64) -> Bytes {
    match disk.read(&[addr]).await.unwrap().remove(0) {
        crate::shell::disk::Got::Block(_, data) => data.unwrap_or_else(|| block(0)),
        crate::shell::disk::Got::Damaged(damage) => panic!("{damage:?}"),
    }
}

/// Node 1 does not know yet that its disk is dead, and has the second group in memory.
#[tokio::test(start_paused = true)]
async fn dead_disks_spoil_no_outdated_copy() {
    for seed in 0..20 {
        let mut world = World::new(seed, 3, 2).await;
        let old = group(vec![write(1, 6)]);
        within(60, world.at(3).submit(M, old)).await.unwrap();
        world.crash(2, 1);
        world.group.down(NodeId(2));
        until(|| world.group.recovered() >= Layer::Mirror).await;

        let sends = sends(&world, 1, &[(1, 7)]);
        assert_eq!(deliver(&world, 1, &sends[0]).await, Reply::Written);
        world.disks[&1].inject(Fault::Gone);

        // The question of node 2 must overtake the next write of node 1.
        world
            .net
            .set_options(|options| options.delay_us = 100..20_000);
        world.up(2).await;
        until(|| world.group.config().disks[&DiskId(1)].is_out()).await;
        until(|| world.group.recovered() >= Layer::Mirror).await;

        let disk = world.nodes[&2].1.disk(DiskId(2));
        let base = world.group.config().mirrors[&M].members[1]
            .map
            .addr(0)
            .unwrap();
        assert_eq!(value(&copy(&disk, base + 1).await), 6, "seed {seed}");
    }
}
