//! Stories, each with a cluster of its own.

use super::*;
use crate::events::MirrorEvent;
use crate::message::{Reply, Request, WriteHead, WriteMode, Writer};
use crate::shell::client::inquiry::{Reader, Replacement};
use crate::shell::client::sources::sources;
use crate::shell::mirror::StartError;
use crate::testing::Fault;
use cluster::config::CopyMap;
use cluster::config::{Member, MirrorInfo};
use cluster::{Cluster, Epoch, Incarnation};

/// Position of block `index` of a mirror on the disk of node `n`. `copy` is the position of the
/// mirror's copy on that disk.
fn place(world: &World, n: u32, copy: u32, index: u32) -> u64 {
    let disk = world.nodes[&n].1.disk(DiskId(n));
    disk.with(|c| c.geometry.data_start) + u64::from(copy * BLOCKS + index)
}

async fn home(world: &World) {
    for (n, (_, mirror)) in &world.nodes {
        mirror.disk(DiskId(*n)).checkpoint_once().await.unwrap();
    }
}

fn drain(events: &mut tokio::sync::broadcast::Receiver<MirrorEvent>) -> Vec<MirrorEvent> {
    std::iter::from_fn(|| events.try_recv().ok()).collect()
}

#[tokio::test(start_paused = true)]
async fn resync_copies_only_changed_blocks() {
    let mut world = World::new(11, 3, 2).await;
    let a = world.at(1);
    for i in 0..200 {
        a.submit(M, group(vec![write(i, 1000)])).await.unwrap();
    }

    world.crash(2, 1);
    world.group.down(NodeId(2));
    for i in (0..50).step_by(5) {
        within(60, a.submit(M, group(vec![write(i, 2000)])))
            .await
            .unwrap();
    }

    a.submit(M, group(vec![free(100)])).await.unwrap();
    world.up(2).await;
    let mut events = world.nodes[&2].1.events();
    world.in_sync().await;

    let copied = drain(&mut events).into_iter().find_map(|e| match e {
        MirrorEvent::ResyncFinished {
            mirror: M, copied, ..
        } => Some(copied),
        _ => None,
    });

    // Versions of the epoch in which the copy was last in sync are compared as well. Here they are
    // the same on both copies.
    assert_eq!(copied, Some(11));
    world.copies_agree().await;

    // The other copy goes away, so reads show what the resync has copied.
    world.crash(1, 2);
    world.group.down(NodeId(1));
    let c = world.at(3);
    assert_eq!(
        (read(&c, 5).await, read(&c, 6).await, read(&c, 100).await),
        (2000, 1000, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn a_mirror_waits_for_its_last_copy() {
    let mut world = World::new(12, 3, 2).await;
    let c = world.at(3);
    c.submit(M, group(vec![write(1, 7)])).await.unwrap();
    world.crash(1, 1);
    world.group.down(NodeId(1));
    within(60, c.submit(M, group(vec![write(1, 8)])))
        .await
        .unwrap();
    world.crash(2, 2);
    world.group.down(NodeId(2));

    let late = c.submit(M, group(vec![write(2, 9)]));
    let reading = {
        let c = Arc::clone(&c);
        tokio::spawn(async move { read(&c, 1).await })
    };

    // The copy of node 1 lacks the newest contents, and must not be used.
    world.up(1).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert!(!reading.is_finished());
    world.up(2).await;
    assert_eq!(within(60, reading).await.unwrap(), 8);

    within(60, late).await.unwrap();
    world.in_sync().await;
    world.copies_agree().await;
}

/// The version of this group is older than the last epoch in which the copy was in sync. So resync
/// does not look at it.
#[tokio::test(start_paused = true)]
async fn the_next_epoch_settles_incomplete_groups() {
    let mut world = World::new(20, 3, 2).await;
    let cluster = Arc::clone(&world.nodes[&2].0);
    let b = world.at(2);
    b.submit(M, group(vec![write(1, 6)])).await.unwrap();
    world.net.cut(NodeId(1), NodeId(2));

    let lost = b.submit(M, group(vec![write(1, 7)]));
    tokio::time::sleep(Duration::from_millis(100)).await;

    // The writer survives the change of the epoch, but dies before it sends the group again.
    cluster.set_lease(Some(cluster.now()));
    world.group.change(|_| {});
    world.net.heal(NodeId(1), NodeId(2));
    world.in_sync().await;
    drop((lost, b, cluster));
    world.crash(2, 1);
    world.group.down(NodeId(2));
    assert_eq!(within(60, read(&world.at(3), 1)).await, 7);

    world.up(2).await;
    world.in_sync().await;
    world.copies_agree().await;
}

/// Node 1 writes to a block that already has contents, and only its own copy gets the write.
/// Returns the pending write, and a command that declares both nodes with copies dead.
async fn half_written(world: &World) -> (impl Sized + use<>, cluster::Command) {
    let a = world.at(1);
    a.submit(M, group(vec![write(1, 6)])).await.unwrap();
    world.net.cut(NodeId(1), NodeId(2));
    let lost = a.submit(M, group(vec![write(1, 7)]));
    tokio::time::sleep(Duration::from_millis(100)).await;
    let lives = world.group.config().nodes;
    let nodes = [NodeId(1), NodeId(2)]
        .map(|node| (node, lives[&node].incarnation))
        .to_vec();
    ((lost, a), cluster::Command::NodesDown { nodes })
}

/// The epoch of the other nodes recovers without this one, and settles nothing on its disks.
#[tokio::test(start_paused = true)]
async fn cut_off_nodes_keep_uncertain_groups() {
    let mut world = World::new(31, 3, 2).await;
    let (writing, both_down) = half_written(&world).await;
    // Both nodes are alive, and learn that the epoch has recovered.
    world.group.apply(&both_down);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(world.group.recovered() >= Layer::Mirror);

    drop(writing);
    for n in [1, 2] {
        world.crash(n, 1);
    }
    world.net.heal(NodeId(1), NodeId(2));
    for n in [1, 2] {
        world.up(n).await;
    }

    world.in_sync().await;
    world.copies_agree().await;
}

/// Machines seldom start at the same moment. The epoch of the first one recovers without the other,
/// which is still in sync.
#[tokio::test(start_paused = true)]
async fn copies_returning_in_turn_agree() {
    let mut world = World::new(32, 3, 2).await;
    let (writing, both_down) = half_written(&world).await;
    drop(writing);
    for n in [1, 2] {
        world.crash(n, 1);
    }

    world.group.apply(&both_down);
    world.net.heal(NodeId(1), NodeId(2));
    for n in [1, 2] {
        world.up(n).await;
        // This is long enough for an epoch to recover.
        tokio::time::sleep(Duration::from_secs(5)).await;
    }

    world.in_sync().await;
    world.copies_agree().await;
}

/// Node 1 brings a write that node 2 lacks, and recovery keeps it. A read of node 2's copy alone
/// would have missed it.
#[tokio::test(start_paused = true)]
async fn reads_wait_for_all_current_copies() {
    let mut world = World::new(33, 3, 2).await;
    let (writing, both_down) = half_written(&world).await;
    drop(writing);
    for n in [1, 2] {
        world.crash(n, 1);
    }

    world.group.apply(&both_down);
    world.net.heal(NodeId(1), NodeId(2));
    world.up(2).await;
    let c = world.at(3);
    let reading = tokio::spawn(async move { read(&c, 1).await });
    let free = tokio::spawn(world.at(3).region_free(M, 0));
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(
        !free.is_finished(),
        "the write may have taken a block that looks free"
    );

    within(1, world.at(3).space(M)).await.unwrap();
    world.up(1).await;
    world.in_sync().await;
    assert_eq!(
        (
            within(60, reading).await.unwrap(),
            read(&world.at(3), 1).await
        ),
        (7, 7)
    );
}

#[tokio::test(start_paused = true)]
async fn requests_of_an_older_epoch_are_refused() {
    let world = World::new(13, 3, 2).await;
    world.group.change(|_| {});
    world.in_sync().await;
    let head = WriteHead {
        mirror: M,
        mode: WriteMode::Normal,
        writer: Writer {
            node: NodeId(3),
            incarnation: Incarnation(1),
        },
        wseq: 1,
        completed_upto: 0,
        clock: 0,
        fresh_data: false,
        slots: Vec::new(),
    };

    let client = world.nodes[&3].1.client();
    for (epoch, right) in [(1, false), (2, true), (3, false)] {
        let reply = client
            .rpc
            .call(
                NodeId(1),
                Epoch(epoch),
                DiskId(1),
                Request::Write(head.clone()),
            )
            .await;
        let (reply, _) = reply.unwrap();
        assert_eq!(
            reply,
            if right {
                Reply::Written
            } else {
                Reply::Stale { epoch: Epoch(2) }
            }
        );
    }
}

#[tokio::test(start_paused = true)]
async fn late_pieces_of_resyncs_are_refused() {
    let world = World::new(6, 3, 2).await;
    assert_eq!(read(&world.at(1), 0).await, 0);
    let server = Arc::clone(&world.nodes[&1].1.client().server);
    let disk = world.nodes[&1].1.disk(DiskId(1));
    let now = world.group.config().epoch;
    let piece = |epoch| crate::server::disk_core::Incoming::forget(M, None, epoch);
    assert_eq!(
        server.write_copy(&disk, piece(now)).await,
        crate::shell::disk::Outcome::Written
    );

    world.group.down(NodeId(3));
    let refused = crate::shell::disk::Outcome::Stale(world.group.config().epoch);
    assert_eq!(server.write_copy(&disk, piece(now)).await, refused);
}

#[tokio::test(start_paused = true)]
async fn dead_nodes_cannot_write() {
    let world = World::new(14, 3, 2).await;
    let a = world.at(1);
    world.disks[&2].freeze();
    let waiting = a.submit(M, group(vec![write(1, 7)]));
    tokio::time::sleep(Duration::from_secs(1)).await;
    world.group.apply(&cluster::Command::NodesDown {
        nodes: vec![(NodeId(1), Incarnation(1))],
    });
    assert!(matches!(
        within(10, waiting).await,
        Err(MirrorError::Fenced { .. })
    ));
    assert_eq!(
        within(10, a.submit(M, group(vec![write(1, 8)]))).await,
        Err(MirrorError::Fenced { counter: 0 })
    );

    world.disks[&2].thaw();
    // The others continue, and agree on what the dead node has left.
    let c = world.at(3);
    let found = within(60, read(&c, 1)).await;
    assert!(found == 7 || found == 0);
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_lease_stops() {
    let world = World::new(15, 3, 2).await;
    let (cluster, _) = &world.nodes[&1];
    let a = world.at(1);
    a.submit(M, group(vec![write(1, 7)])).await.unwrap();
    cluster.set_lease(Some(cluster.now()));

    let writing = a.submit(M, group(vec![write(1, 8)]));
    let reading = {
        let a = Arc::clone(&a);
        tokio::spawn(async move { read(&a, 1).await })
    };
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(!reading.is_finished());

    cluster.set_lease(None);
    within(10, writing).await.unwrap();
    let got = within(10, reading).await.unwrap();
    assert!(got == 7 || got == 8);
}

#[tokio::test(start_paused = true)]
async fn the_other_copy_repairs_a_flipped_bit() {
    let world = World::new(16, 3, 2).await;
    let a = world.at(1);
    a.submit(
        M,
        group((0..300).map(|i| write(i, u64::from(i) + 1)).collect()),
    )
    .await
    .unwrap();
    home(&world).await;

    let here = place(&world, 1, 0, 7);
    let there = place(&world, 2, 1, 8);
    world.disks[&1].flip_bit(here, 12_345);
    world.disks[&2].flip_bit(there, 12_345);
    world.disks[&1].inject(Fault::ReadError(here + 2));

    let mut events = world.nodes[&1].1.events();
    let all = a
        .read((0..300).map(|i| BlockNo::new(M, i)).collect())
        .await
        .unwrap();
    assert!(all.iter().zip(1..).all(|(b, v)| value(&b.data) == v));

    world.nodes[&1].1.until_repairs_are_read_back().await;
    let repaired: Vec<_> = drain(&mut events)
        .into_iter()
        .map(|e| match e {
            MirrorEvent::Repaired { block, disk, .. } => (block.index, disk.0),
            other => panic!("{other:?}"),
        })
        .collect();
    // The error has failed the whole first request, whose blocks the client rewrites from the other
    // copy. That copy lacks block 8.
    let rewritten = (0..crate::message::READ_BLOCKS_MAX as u32).filter(|index| *index != 8);
    assert_eq!(repaired, Vec::from_iter(rewritten.map(|index| (index, 1))));

    home(&world).await;
    assert_eq!(value(&world.disks[&1].peek(here)), 8);

    // That read has also repaired the other copy. A scrub finds damage that nobody has read.
    assert_eq!(value(&world.disks[&2].peek(there)), 9);
    world.disks[&2].flip_bit(place(&world, 2, 1, 280), 12_345);
    let mirror = &world.nodes[&2].1;
    mirror.scrub();
    let mut events = mirror.events();
    let report = within(60, async {
        loop {
            if let Ok(MirrorEvent::ScrubFinished { report }) = events.recv().await {
                return report;
            }
        }
    })
    .await;
    assert_eq!(
        (report.checked, report.repaired, report.unrepaired),
        (300, 1, 0)
    );
    assert_eq!(mirror.status().corrupt, 0);

    world.copies_agree().await;
    // If both copies are damaged, the block cannot be repaired.
    home(&world).await;
    world.disks[&1].flip_bit(place(&world, 1, 0, 20), 5);
    world.disks[&2].flip_bit(place(&world, 2, 1, 20), 6);

    let block = BlockNo::new(M, 20);
    assert_eq!(
        a.read(vec![block]).await,
        Err(MirrorError::Corrupt { block })
    );

    // A new write repairs the block.
    a.submit(M, group(vec![write(20, 99)])).await.unwrap();
    assert_eq!(read(&a, 20).await, 99);
}

#[tokio::test(start_paused = true)]
async fn lost_and_misdirected_writes_are_repaired() {
    let mut world = World::new(17, 3, 2).await;
    let a = world.at(1);
    a.submit(
        M,
        group((0..200).map(|i| write(i, u64::from(i) + 1)).collect()),
    )
    .await
    .unwrap();
    drop(a);

    // Wait until all groups are known to be complete, so that the log does not keep them.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let (data, tags) = world.nodes[&1]
        .1
        .disk(DiskId(1))
        .with(|c| (c.geometry.data_start, c.label().geometry.tags_start));
    world.nodes[&1].1.shutdown().await;
    world.crash(1, 1);
    world.disks[&1].poke(tags, Bytes::from(vec![0; BLOCK_SIZE]));

    let misdirected = world.disks[&1].peek(data + 70);
    world.disks[&1].poke(data + 71, misdirected);

    // The node comes back so soon that it was not declared dead.
    world.up(1).await;
    world.in_sync().await;
    let a = world.at(1);
    let tags = a.tags(BlockNo::new(M, 0), 10).await.unwrap();
    assert!(
        tags.iter()
            .all(|(t, v)| t.kind == Kind::Data && *v > Version(0))
    );

    let all = a
        .read((0..200).map(|i| BlockNo::new(M, i)).collect())
        .await
        .unwrap();
    assert!(all.iter().zip(1..).all(|(b, v)| value(&b.data) == v));
    world.nodes[&1].1.until_repairs_are_read_back().await;
    assert_eq!(world.nodes[&1].1.status().repaired, 65);
    world.copies_agree().await;
}

#[tokio::test(start_paused = true)]
async fn unreadable_tags_are_repaired() {
    for clean in [true, false] {
        let mut world = World::new(27, 3, 2).await;
        // These are fewer blocks than a tag block covers. The others were never written.
        world
            .at(1)
            .submit(
                M,
                group((0..30).map(|i| write(i, u64::from(i) + 1)).collect()),
            )
            .await
            .unwrap();

        tokio::time::sleep(Duration::from_secs(1)).await;
        let tags = world.nodes[&1]
            .1
            .disk(DiskId(1))
            .with(|c| c.label().geometry.tags_start);
        if clean {
            world.nodes[&1].1.shutdown().await;
        }

        world.crash(1, 1);
        world.disks[&1].inject(Fault::ReadError(tags));
        world.up(1).await;
        let mut events = world.nodes[&1].1.events();
        world.in_sync().await;

        let all = world
            .at(1)
            .read((0..30).map(|i| BlockNo::new(M, i)).collect())
            .await
            .unwrap();
        assert!(all.iter().zip(1..).all(|(b, v)| value(&b.data) == v));

        // Blocks that nobody reads are repaired as well.
        let damaged =
            |got: Vec<Option<(Version, Tag, u64)>>| got.iter().filter(|g| g.is_none()).count();
        within(60, async {
            while damaged(world.nodes[&1].1.copy_of(DiskId(1), 0..64).await) > 0 {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        })
        .await;

        // If the log had to be replayed, the loss was noticed before anybody could listen to
        // events.
        let told = drain(&mut events)
            .iter()
            .filter(|e| {
                matches!(
                    e,
                    MirrorEvent::TagsLost {
                        disk: DiskId(1),
                        blocks: 64,
                        ..
                    }
                )
            })
            .count();

        assert_eq!(told, usize::from(clean));
        assert!(!world.group.config().disks[&DiskId(1)].is_out());

        // The tag block was written again, and can be read.
        home(&world).await;
        world.nodes[&1].1.shutdown().await;
        world.crash(1, 2);
        world.up(1).await;
        world.in_sync().await;
        world.copies_agree().await;
    }
}

#[tokio::test(start_paused = true)]
async fn late_repairs_never_replace_newer_versions() {
    let world = World::new(33, 3, 2).await;
    let a = world.at(1);
    a.submit(M, group(vec![write(1, 7)])).await.unwrap();
    let client = world.nodes[&1].1.client();
    let view = client.server.view();
    let inquiry = client.inquiry(&view, M);
    let found = inquiry.read(Reader::Scrub, &sources(&view, M), [1]).await;
    a.submit(M, group(vec![write(1, 8)])).await.unwrap();

    let old = found[0].current().unwrap();
    let late = found[0].states().map(|copy| Replacement::of(copy, old));
    inquiry.replace(late.collect()).await;
    assert_eq!(read(&a, 1).await, 8);
    world.copies_agree().await;
}

#[tokio::test(start_paused = true)]
async fn a_repair_ends_with_its_epoch() {
    let world = World::new(30, 3, 2).await;
    world
        .at(1)
        .submit(M, group(vec![write(1, 7)]))
        .await
        .unwrap();

    let client = world.nodes[&1].1.client();
    let view = client.server.view();
    let inquiry = client.inquiry(&view, M);
    let found = inquiry.read(Reader::Scrub, &sources(&view, M), [1]).await;

    // The disk accepts the repair, but never replies.
    world.disks[&2].freeze();
    let repair = inquiry.replace(vec![Replacement {
        disk: DiskId(2),
        bad: Version(0),
        block: found[0].current().unwrap().clone(),
    }]);

    let change = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        world.group.change(|_| {});
    };
    let (repaired, ()) = within(60, async { tokio::join!(repair, change) }).await;
    assert!(repaired.is_empty());
    world.disks[&2].thaw();
}

#[tokio::test(start_paused = true)]
async fn nodes_cannot_impersonate_other_writers() {
    let world = World::new(28, 3, 2).await;
    let epoch = world.group.config().epoch;
    let head = |mode, node, incarnation| WriteHead {
        mirror: M,
        mode,
        writer: Writer {
            node: NodeId(node),
            incarnation: Incarnation(incarnation),
        },
        wseq: 1,
        completed_upto: 0,
        clock: 0,
        fresh_data: false,
        slots: Vec::new(),
    };

    let client = world.nodes[&3].1.client();
    let repair = WriteMode::Repair { bad: Version(0) };
    for (head, right) in [
        (head(WriteMode::Normal, 3, 1), true),
        (head(WriteMode::Normal, 2, 1), false),
        (head(WriteMode::Normal, 3, 2), false),
        (head(repair, 0, 0), true),
        (head(repair, 2, 1), false),
        (head(WriteMode::Normal, 0, 0), false),
    ] {
        let request = Request::Write(head.clone());
        let (reply, _) = client
            .rpc
            .call(NodeId(1), epoch, DiskId(1), request)
            .await
            .unwrap();
        assert_eq!(
            reply,
            if right {
                Reply::Written
            } else {
                Reply::Refused
            },
            "{head:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_flush_retires_only_its_disk() {
    let world = World::new(18, 3, 2).await;
    let c = world.at(3);
    let mut events = world.nodes[&1].1.events();
    c.submit(M, group(vec![write(1, 7)])).await.unwrap();
    world.disks[&1].inject(Fault::FlushError);
    within(60, c.submit(M, group(vec![write(1, 8)])))
        .await
        .unwrap();
    assert_eq!(read(&c, 1).await, 8);
    assert_eq!(read(&world.at(1), 1).await, 8);
    assert!(world.group.config().disks[&DiskId(1)].is_out());
    assert!(world.nodes[&1].1.status().disks[0].faulted);
    assert!(matches!(
        drain(&mut events)[..],
        [MirrorEvent::DiskFaulted {
            disk: DiskId(1),
            ..
        }]
    ));
}

#[tokio::test(start_paused = true)]
async fn a_slow_copy_slows_writers_without_loss() {
    let world = World::new(19, 3, 2).await;
    world.disks[&2].freeze();
    let mut waiting = Vec::new();
    for round in 0..40u64 {
        for n in 1..=3u32 {
            let m = if n == 3 { MirrorId(2) } else { M };
            let writes = (0..120)
                .map(|i| write_to(m, i * 8 + n, round * 10 + u64::from(n)))
                .collect();
            waiting.push(world.at(n).submit(m, group(writes)));
        }
    }

    tokio::time::sleep(Duration::from_secs(20)).await;
    let log = &world.nodes[&1].1.status().disks[0];
    assert!(log.log_used < log.log_blocks);
    world.disks[&2].thaw();
    for w in waiting {
        within(60, w).await.unwrap();
    }

    assert_eq!(read(&world.at(3), 9).await, 391);
    world.copies_agree().await;
}

#[tokio::test(start_paused = true)]
async fn a_clean_stop_leaves_nothing_to_replay() {
    let mut world = World::new(20, 2, 2).await;
    let a = world.at(1);
    for i in 0..20 {
        a.submit(M, group(vec![write(i, 5)])).await.unwrap();
    }

    tokio::time::sleep(Duration::from_secs(1)).await;
    let clock = a.clock();
    let pending = { a.read(vec![BlockNo::new(M, 1)]) };
    for (_, mirror) in world.nodes.values() {
        mirror.shutdown().await;
        assert_eq!(mirror.status().disks[0].log_used, 0);
    }

    assert_eq!(pending.await, Err(MirrorError::Shutdown));
    assert_eq!(
        a.submit(M, group(vec![write(1, 1)])).await,
        Err(MirrorError::Shutdown)
    );

    drop(a);
    let mut rng = Rng::new(1);
    world.blackout(&mut rng).await;
    world.in_sync().await;

    let a = world.at(2);
    assert_eq!(read(&a, 19).await, 5);
    assert!(a.clock() >= clock, "counters never decrease");
}

#[tokio::test(start_paused = true)]
async fn mirrors_and_disks_added_later_work() {
    let mut world = World::new(21, 3, 2).await;
    let spare = SimDisk::new(DISK, 99);
    format_disk(&spare, [7; 16], [4; 16]).await.unwrap();
    let (_, mirror) = &world.nodes[&3];
    mirror
        .add_disk(DiskId(4), Arc::new(spare.clone()))
        .await
        .unwrap();
    world.group.change(|config| {
        let disk = cluster::config::DiskInfo {
            node: NodeId(3),
            uuid: [4; 16],
            blocks: u64::from(BLOCKS),
            ..Default::default()
        };
        config.disks.insert(DiskId(4), disk);

        let members = [(1, 2 * BLOCKS), (4, 0)]
            .map(|(d, base)| Member {
                disk: DiskId(d),
                map: CopyMap::contiguous(base.into()),
                state: MemberState::InSync,
            })
            .to_vec();
        config.mirrors.insert(
            MirrorId(9),
            MirrorInfo {
                fs: cluster::FsId(1),
                blocks: BLOCKS,
                members,
            },
        );
    });

    let b = world.at(2);
    within(
        60,
        b.submit(MirrorId(9), group(vec![write_to(MirrorId(9), 3, 33)])),
    )
    .await
    .unwrap();

    let got = b.read(vec![BlockNo::new(MirrorId(9), 3)]).await.unwrap();
    assert_eq!(value(&got[0].data), 33);
    assert_eq!(world.nodes[&3].1.status().disks.len(), 2);

    // This disk belongs to another cluster.
    let foreign = SimDisk::new(DISK, 98);
    format_disk(&foreign, [8; 16], [5; 16]).await.unwrap();
    let refused = world.nodes[&3]
        .1
        .add_disk(DiskId(5), Arc::new(foreign))
        .await;
    assert!(matches!(refused, Err(StartError { .. })));
    world.nodes.clear();
}

/// A daemon may learn of its disks only after it has become a member again, and it takes time to
/// open one.
#[tokio::test(start_paused = true)]
async fn an_epoch_waits_for_its_disks() {
    let mut world = World::new(30, 3, 2).await;
    let a = world.at(1);
    a.submit(M, group(vec![write(1, 10)])).await.unwrap();
    world.crash(2, 1);
    world.group.down(NodeId(2));
    within(60, a.submit(M, group(vec![write(1, 11), write(2, 12)])))
        .await
        .unwrap();

    let cluster = world.group.up(NodeId(2));
    let mirror = Mirror::start(cluster.clone(), Vec::new(), MirrorOptions::default())
        .await
        .unwrap();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(world.group.recovered(), Layer::Cluster);

    mirror
        .add_disk(DiskId(2), Arc::new(world.disks[&2].clone()))
        .await
        .unwrap();
    world.nodes.insert(2, (cluster, mirror));
    world.in_sync().await;
    world.copies_agree().await;
}

#[tokio::test(start_paused = true)]
async fn a_replacement_disk_gets_all_data() {
    let mut world = World::new(29, 3, 2).await;
    let a = world.at(1);
    for i in 0..50 {
        a.submit(M, group(vec![write(i * 7, 100 + u64::from(i))]))
            .await
            .unwrap();
    }

    a.submit(M, group(vec![free(0)])).await.unwrap();
    world.disks[&1].inject(Fault::FlushError);
    within(60, a.submit(M, group(vec![write(7, 5)])))
        .await
        .unwrap();
    assert!(world.group.config().disks[&DiskId(1)].is_out());

    let spare = SimDisk::new(DISK, 97);
    format_disk(&spare, [7; 16], [4; 16]).await.unwrap();
    world.group.change(|config| {
        let disk = cluster::config::DiskInfo {
            node: NodeId(1),
            uuid: [4; 16],
            blocks: u64::from(3 * BLOCKS),
            ..Default::default()
        };
        config.disks.insert(DiskId(4), disk);
    });

    world.nodes[&1]
        .1
        .add_disk(DiskId(4), Arc::new(spare.clone()))
        .await
        .unwrap();
    world.group.apply(&cluster::Command::DiskReplace {
        old: DiskId(1),
        new: DiskId(4),
    });

    // Programs keep running in the meantime.
    within(60, a.submit(M, group(vec![write(14, 6)])))
        .await
        .unwrap();
    world.in_sync().await;

    let copy = world.nodes[&1]
        .1
        .copy_of(DiskId(4), 0..u64::from(2 * BLOCKS))
        .await;
    assert!(copy.iter().all(Option::is_some));

    // The other copy goes away, so reads now use the new disk.
    world.crash(2, 1);
    world.group.down(NodeId(2));
    let c = world.at(3);
    assert_eq!(
        (read(&c, 0).await, read(&c, 7).await, read(&c, 14).await),
        (0, 5, 6)
    );

    for i in 3..50 {
        assert_eq!(read(&c, i * 7).await, 100 + u64::from(i));
    }
}

#[tokio::test(start_paused = true)]
async fn small_writes_cost_one_flush_per_copy() {
    let world = World::new(22, 3, 2).await;
    let a = world.at(1);
    a.submit(M, group(vec![write(1, 1)])).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    for disk in world.disks.values() {
        disk.reset_counts();
    }
    a.submit(M, group(vec![write(1, 2)])).await.unwrap();

    for n in [1, 2] {
        let counts = world.disks[&n].counts();
        assert_eq!(
            (
                counts.writes,
                counts.flushes,
                counts.reads,
                counts.bytes_written
            ),
            (1, 1, 0, 8192),
            "disk {n}"
        );
    }

    assert_eq!(world.disks[&3].counts().writes, 0);
    // Many writes at once share a flush.
    for disk in world.disks.values() {
        disk.reset_counts();
    }
    let many: Vec<_> = (0..100)
        .map(|i| a.submit(M, group(vec![write(i % 50, 3)])))
        .collect();
    for done in many {
        done.await.unwrap();
    }

    assert!(
        world.disks[&1].counts().flushes <= 4,
        "{:?}",
        world.disks[&1].counts()
    );
}

#[tokio::test(start_paused = true)]
async fn deleted_file_systems_leave_no_contents() {
    let mut world = World::new(31, 3, 2).await;
    let a = world.at(1);
    for i in 0..600 {
        a.submit(M, group(vec![write(i, u64::from(i))]))
            .await
            .unwrap();
    }

    world.group.apply(&cluster::Command::FsDelete {
        fs: cluster::FsId(1),
    });
    let no_waste = || {
        world
            .group
            .config()
            .disks
            .values()
            .all(|d| d.waste.is_empty())
    };
    until(no_waste).await;

    for n in 1..=3 {
        let copy = world.nodes[&n]
            .1
            .copy_of(DiskId(n), 0..u64::from(2 * BLOCKS))
            .await;
        assert!(
            copy.iter()
                .all(|block| block.is_some_and(|(version, ..)| version == Version(0))),
            "disk {n}"
        );
    }

    // The areas stay clear after a power failure, and nothing of the old copies comes back.
    let mut rng = Rng::new(2);
    world.blackout(&mut rng).await;
    world.group.change(|config| {
        let members = [1, 2]
            .map(|d| Member {
                disk: DiskId(d),
                map: CopyMap::contiguous(0),
                state: MemberState::InSync,
            })
            .to_vec();
        config.mirrors.insert(
            MirrorId(9),
            MirrorInfo {
                fs: cluster::FsId(2),
                blocks: BLOCKS,
                members,
            },
        );
    });

    let b = world.at(2);
    within(
        60,
        b.submit(MirrorId(9), group(vec![write_to(MirrorId(9), 3, 33)])),
    )
    .await
    .unwrap();

    let got = b
        .read(
            (2..5)
                .map(|index| BlockNo::new(MirrorId(9), index))
                .collect(),
        )
        .await
        .unwrap();
    assert_eq!(
        got.iter()
            .map(|block| value(&block.data))
            .collect::<Vec<_>>(),
        [0, 33, 0]
    );
}

#[tokio::test(start_paused = true)]
async fn copies_move_before_their_disk_leaves() {
    let world = World::new(32, 3, 2).await;
    let a = world.at(1);
    for i in 0..50 {
        a.submit(M, group(vec![write(i * 7, 100 + u64::from(i))]))
            .await
            .unwrap();
    }

    let spare = SimDisk::new(DISK, 97);
    format_disk(&spare, [7; 16], [4; 16]).await.unwrap();
    world.group.change(|config| {
        let disk = cluster::config::DiskInfo {
            node: NodeId(1),
            uuid: [4; 16],
            blocks: u64::from(3 * BLOCKS),
            ..Default::default()
        };
        config.disks.insert(DiskId(4), disk);
        config.next.disk = 5;
    });

    world.nodes[&1]
        .1
        .add_disk(DiskId(4), Arc::new(spare.clone()))
        .await
        .unwrap();
    world.group.change(|config| {
        // This does the same as `DiskLeave`, whose regions are larger than the disks of this test.
        config.disks.get_mut(&DiskId(1)).unwrap().leaving = true;
        for (mirror, base) in config
            .mirrors
            .values_mut()
            .filter(|m| m.members.iter().any(|m| m.disk == DiskId(1)))
            .zip([0, BLOCKS])
        {
            mirror.members.push(Member {
                disk: DiskId(4),
                map: CopyMap::contiguous(base.into()),
                state: MemberState::Syncing {
                    since: cluster::Epoch(0),
                },
            });
        }
    });

    // Programs keep running in the meantime.
    within(60, a.submit(M, group(vec![write(14, 6)])))
        .await
        .unwrap();
    world.in_sync().await;
    // The planner would take these steps.
    world.group.change(|config| {
        for mirror in config.mirrors.values_mut() {
            mirror.members.retain(|copy| copy.disk != DiskId(1));
        }
        config.disks.remove(&DiskId(1));
    });
    within(60, a.submit(M, group(vec![write(15, 8)])))
        .await
        .unwrap();

    let copy = world.nodes[&1]
        .1
        .copy_of(DiskId(4), 0..u64::from(2 * BLOCKS))
        .await;
    assert!(copy.iter().all(Option::is_some));
    assert_eq!(
        (
            read(&a, 0).await,
            read(&a, 7).await,
            read(&a, 14).await,
            read(&a, 15).await
        ),
        (100, 101, 6, 8)
    );
}

#[tokio::test(start_paused = true)]
async fn writers_remember_groups_of_deleted_mirrors() {
    let world = World::new(32, 3, 2).await;
    for n in 1..=3 {
        world
            .at(n)
            .submit(M, group(vec![write(n, 1)]))
            .await
            .unwrap();
        world
            .at(n)
            .submit(M, group(vec![write(n, 2)]))
            .await
            .unwrap();
    }

    tokio::time::sleep(Duration::from_secs(1)).await;
    world.group.apply(&cluster::Command::FsDelete {
        fs: cluster::FsId(1),
    });
    tokio::time::sleep(Duration::from_secs(1)).await;
    for n in 1..=3 {
        let own = Vec::from_iter(
            world
                .at(n)
                .completions(NodeId(n))
                .iter()
                .map(|done| (done.mirror, done.groups)),
        );
        assert_eq!(
            own,
            [(M, 2)],
            "node {n} would take its memory for an old one"
        );
    }
}

/// A resync copies no uncertain version, so it would wait for ever beside an idle writer.
#[tokio::test(start_paused = true)]
async fn a_missed_announcement_is_repeated() {
    for ends_session in [true, false] {
        let world = World::new(1, 3, 2).await;
        let written = world.at(3).submit(M, group(vec![write(5, 50)]));
        within(60, written).await.unwrap();
        world.net.cut_one_way(NodeId(3), NodeId(1));
        tokio::time::sleep(Duration::from_millis(100)).await;

        if ends_session {
            world.net.break_session(NodeId(3), NodeId(1));
        } else {
            let disk = DiskId(2);
            world.group.apply(&cluster::Command::DiskFault { disk });
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
        world.net.heal_all();

        let disk = world.nodes[&1].1.disk(DiskId(1));
        until(|| disk.with(|core| core.uncertain_writers(M).is_empty())).await;
    }
}
