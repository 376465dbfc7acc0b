//! Stories: a node that is cut off and readmitted, limits, tokens and regions that change hands,
//! shutdowns.

use crate::world::fake::{FakeMirrors, FakeStore};
use crate::world::{REGION, Told, World, change, create, inode, number, one, read, write};
use cluster::config::Command;
use cluster::testing::{SimClock, SimNet, test_config};
use cluster::{
    BlockNo, BoxFuture, Cluster, Config, Epoch, FsId, Incarnation, Instant, Layer, NodeId,
    ProposeError, Transport, View, watch,
};
use parking_lot::Mutex;
use sld::{
    After, Content, Disk, DiskError, FlushTarget, LossReports, Mode, ObjectId, Operation, Options,
    PulsarDisk, Sld, Upcalls, Use, Write, WriteClass,
};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

/// A cluster of one node whose view and lease the test sets.
struct Stub {
    view: watch::Sender<Arc<View>>,
    lease: Mutex<bool>,
    finished: Mutex<Vec<(Epoch, Layer)>>,
    clock: SimClock,
    transport: Arc<dyn Transport>,
}

impl Stub {
    fn new() -> Arc<Stub> {
        let config = test_config(1, 1, REGION);
        let view = View {
            me: NodeId(1),
            config: Arc::new(config),
            recovered: Layer::Mirror,
            member: true,
        };
        let net = SimNet::new(1);
        Arc::new(Stub {
            view: watch::Sender::new(Arc::new(view)),
            lease: Mutex::new(true),
            finished: Mutex::default(),
            clock: SimClock::new(Duration::from_secs(10), 0),
            transport: net.endpoint(NodeId(1), Incarnation(1)),
        })
    }

    fn show(&self, change: impl FnOnce(&mut Config), member: bool) {
        self.view.send_modify(|v| {
            let mut config = (*v.config).clone();
            config.epoch = config.epoch.next();
            change(&mut config);
            *v = Arc::new(View {
                me: NodeId(1),
                config: Arc::new(config),
                recovered: Layer::Mirror,
                member,
            });
        });
    }
}

impl Cluster for Stub {
    fn local(&self) -> NodeId {
        NodeId(1)
    }
    fn view(&self) -> watch::Receiver<Arc<View>> {
        self.view.subscribe()
    }
    fn lease_until(&self) -> Instant {
        if *self.lease.lock() {
            Instant(u64::MAX)
        } else {
            Instant(0)
        }
    }
    fn now(&self) -> Instant {
        self.clock.now()
    }
    fn finish(&self, epoch: Epoch, layer: Layer) {
        self.finished.lock().push((epoch, layer));
    }
    fn propose(&self, _: Command) -> BoxFuture<'_, Result<cluster::config::Applied, ProposeError>> {
        Box::pin(std::future::ready(Err(ProposeError::Unavailable)))
    }
    fn transport(&self) -> Arc<dyn Transport> {
        self.transport.clone()
    }
}

fn alone(
    options: Options,
) -> (
    Arc<Stub>,
    FakeStore,
    Arc<FakeMirrors>,
    Arc<Sld>,
    PulsarDisk,
    Arc<Told>,
) {
    let (cluster, store, mirrors, sld, disk) = untold(options);
    let told = Arc::new(Told::default());
    disk.set_upcalls(told.clone());
    (cluster, store, mirrors, sld, disk, told)
}

/// Like `alone`, but without a receiver of upcalls.
fn untold(options: Options) -> (Arc<Stub>, FakeStore, Arc<FakeMirrors>, Arc<Sld>, PulsarDisk) {
    let cluster = Stub::new();
    let store = FakeStore::new(1, REGION, 1, 2000);
    let mirrors = store.node(NodeId(1));
    let sld = Sld::start(cluster.clone(), mirrors.clone(), options);
    let disk = sld.disk(FsId(1));
    (cluster, store, mirrors, sld, disk)
}

async fn soon<T>(f: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(30), f)
        .await
        .expect("in time")
}

#[tokio::test(start_paused = true)]
async fn impossible_writes_fail_at_once() {
    let (_cluster, store, _mirrors, sld, disk, told) = alone(Options::default());
    let a = create(&disk, 1).await;
    let b = create(&disk, 2).await;
    disk.flush(&[FlushTarget::All]).await.unwrap();
    store.refuse(true);
    change(&disk, a, 11).await;
    assert_eq!(
        soon(disk.flush(&[FlushTarget::Object(inode(a))])).await,
        Err(DiskError::Lost)
    );
    assert_eq!(
        (*told.resets.lock(), told.lost.lock().clone()),
        (0, vec![inode(a)])
    );
    assert!(!disk.has_loss(inode(a)), "a loss is reported only once");

    change(&disk, b, 12).await;
    // The data is written behind, and no call waits for it. So the loss is reported to the next
    // flush.
    while told.lost.lock().len() < 2 {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    assert!(disk.has_loss(inode(b)));
    assert_eq!(
        soon(disk.flush(&[FlushTarget::Object(inode(b))])).await,
        Err(DiskError::Lost)
    );

    store.refuse(false);
    change(&disk, a, 13).await;
    assert_eq!(
        soon(disk.flush(&[FlushTarget::Object(inode(a))])).await,
        Ok(())
    );
    assert_eq!(number(&store.peek(a).unwrap().0), 13);
    sld.check_invariants();
}

#[tokio::test(start_paused = true)]
async fn disks_opened_after_rejoining_are_writable() {
    let cluster = Stub::new();
    let store = FakeStore::new(1, REGION, 1, 2000);
    let sld = Sld::start(cluster.clone(), store.node(NodeId(1)), Options::default());
    let show = |up: bool, life: u64| {
        let node = move |c: &mut Config| {
            let n = c.nodes.get_mut(&NodeId(1)).unwrap();
            n.up = up;
            n.incarnation = Incarnation(life);
        };
        cluster.show(node, up);
    };

    tokio::time::sleep(Duration::from_millis(100)).await;
    show(false, 1);
    tokio::time::sleep(Duration::from_millis(100)).await;
    show(true, 2);
    tokio::time::sleep(Duration::from_millis(100)).await;

    let disk = sld.disk(FsId(1));
    let a = soon(create(&disk, 1)).await;
    soon(change(&disk, a, 2)).await;
    assert_eq!(disk.flush(&[FlushTarget::All]).await, Ok(()));
    assert_eq!(store.peek(a).map(|(d, _)| number(&d)), Some(2));
}

#[tokio::test(start_paused = true)]
async fn cut_off_nodes_drop_their_cache() {
    let (cluster, store, mirrors, sld, disk, told) = alone(Options::default());
    let a = create(&disk, 1).await;
    let b = create(&disk, 2).await;
    disk.flush(&[FlushTarget::All]).await.unwrap();
    change(&disk, a, 11).await;

    let old = disk.acquire(&[(inode(b), Mode::Exclusive)]).await.unwrap();
    // A collector holds this token throughout, and must not keep the node from working again.
    let _task = disk
        .acquire(&[(ObjectId::Task(1, 1), Mode::Shared)])
        .await
        .unwrap();

    // The lease has expired. Nothing is served, although everything is still there.
    *cluster.lease.lock() = false;
    let report = disk.for_purpose(sld::Purpose::LastKnown).unwrap();
    let tokens = soon(report.acquire(&[(inode(a), Mode::Shared)]))
        .await
        .unwrap();
    assert_eq!(
        number(&soon(report.read(inode(a), a)).await.unwrap()),
        11,
        "only a report gets the old contents"
    );
    assert_eq!(report.try_alloc(Use::Meta, None, 1), None);

    drop(tokens);
    assert!(disk.try_acquire(&[(inode(a), Mode::Shared)]).is_none());
    assert!(disk.try_read(inode(a), a).is_none());
    let waiting = tokio::spawn({
        let disk = disk.clone();
        async move { read(&disk, a).await }
    });
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!waiting.is_finished());

    // The node is declared dead.
    store.kill(NodeId(1));
    let durable = store.peek(a).map(|(d, _)| number(&d)).unwrap();
    cluster.show(|c| c.nodes.get_mut(&NodeId(1)).unwrap().up = false, false);
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(
        (*told.resets.lock(), told.lost.lock().clone()),
        (1, vec![inode(a)])
    );
    assert_eq!(disk.status().tokens, 0);

    // The cluster readmits the node as a new incarnation.
    store.revive(&mirrors);
    let up = |c: &mut Config| {
        let n = c.nodes.get_mut(&NodeId(1)).unwrap();
        n.up = true;
        n.incarnation = Incarnation(2);
    };
    cluster.show(up, true);
    *cluster.lease.lock() = true;
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(
        !waiting.is_finished(),
        "an operation from before is still running"
    );
    assert_eq!(
        disk.commit(one(write(inode(b), b, 22, vec![]))),
        Err(DiskError::Lost)
    );

    drop(old);
    assert_eq!(soon(waiting).await.unwrap(), durable);
    assert_eq!(
        disk.flush(&[FlushTarget::Object(inode(a))]).await,
        Err(DiskError::Lost)
    );
    assert_eq!(disk.flush(&[FlushTarget::Object(inode(a))]).await, Ok(()));
    assert!(!disk.has_loss(inode(a)), "a loss is reported only once");
    assert_eq!(
        disk.flush(&[FlushTarget::Object(inode(b))]).await,
        Ok(()),
        "the object had no dirty blocks"
    );
    assert_eq!(soon(read(&disk, b)).await, 2);

    soon(change(&disk, b, 23)).await;
    disk.flush(&[FlushTarget::Object(inode(b))]).await.unwrap();
    assert_eq!(number(&store.peek(b).unwrap().0), 23);
    assert!(
        cluster
            .finished
            .lock()
            .iter()
            .any(|(e, l)| (*e, *l) == (Epoch(3), Layer::Sld))
    );
    sld.check_invariants();
    disk.check_invariants();
}

/// Receiver of upcalls that asks for everything to be durable during each upcall.
struct Asks {
    disk: PulsarDisk,
    /// For each upcall, whether one of the flushes returned at once.
    answered: Mutex<Vec<bool>>,
}

impl Asks {
    fn ask(&self) {
        let context = &mut Context::from_waker(Waker::noop());
        let all = pin!(self.disk.flush_quietly(&[FlushTarget::All])).poll(context);
        let one = pin!(self.disk.flush(&[FlushTarget::All])).poll(context);
        self.answered.lock().push(all.is_ready() || one.is_ready());
    }
}

impl Upcalls for Asks {
    fn revoked(&self, _: ObjectId, _: Option<Mode>) -> Duration {
        Duration::ZERO
    }
    fn reset(&self) {
        self.ask();
    }
    fn lost(&self, _: &[ObjectId]) {
        self.ask();
    }

    fn node_died(&self) {}
    fn reverted(&self) {}
    fn unsaved(&self, _: ObjectId, _: bool) {}
    fn committed(&self, _: &[ObjectId], _: sld::CommitMark, _: Option<&dyn std::any::Any>) {}
    fn undone(&self, _: &[ObjectId]) {}
    fn is_missed(&self, _: ObjectId) -> bool {
        true
    }
}

#[tokio::test(start_paused = true)]
async fn losses_are_reported_before_flushes() {
    let (cluster, store, _mirrors, _sld, disk) = untold(Options::default());
    let asks = Arc::new(Asks {
        disk: disk.clone(),
        answered: Mutex::default(),
    });
    disk.set_upcalls(asks.clone());

    let a = create(&disk, 1).await;
    disk.flush(&[FlushTarget::All]).await.unwrap();
    store.refuse(true);
    change(&disk, a, 2).await;
    assert_eq!(
        soon(disk.flush(&[FlushTarget::Object(inode(a))])).await,
        Err(DiskError::Lost)
    );
    assert_eq!(
        *asks.answered.lock(),
        [false],
        "a write that can never be done"
    );

    store.refuse(false);
    change(&disk, a, 3).await;
    store.kill(NodeId(1));
    let waiting = tokio::spawn({
        let disk = disk.clone();
        async move { disk.flush_quietly(&[FlushTarget::All]).await }
    });
    tokio::time::sleep(Duration::from_millis(50)).await;
    cluster.show(|c| c.nodes.get_mut(&NodeId(1)).unwrap().up = false, false);
    assert_eq!(soon(waiting).await.unwrap(), Err(DiskError::Lost));
    assert_eq!(*asks.answered.lock(), [false; 3], "cut off");
}

#[tokio::test(start_paused = true)]
async fn flushes_of_cut_off_nodes_report_loss() {
    let (cluster, store, _mirrors, _sld, disk, _) = alone(Options::default());
    let a = create(&disk, 1).await;
    store.kill(NodeId(1));
    let flush = tokio::spawn({
        let disk = disk.clone();
        async move { disk.flush(&[FlushTarget::Object(inode(a))]).await }
    });
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(!flush.is_finished());

    cluster.show(|c| c.nodes.get_mut(&NodeId(1)).unwrap().up = false, false);
    assert_eq!(soon(flush).await.unwrap(), Err(DiskError::Lost));
    assert_eq!(
        disk.flush(&[FlushTarget::Object(inode(a))]).await,
        Ok(()),
        "reported once"
    );
}

#[tokio::test(start_paused = true)]
async fn dropping_the_node_stops_everything() {
    let (_cluster, _store, _mirrors, sld, disk, _) = alone(Options::default());
    let a = create(&disk, 1).await;
    let held = disk.acquire(&[(inode(a), Mode::Exclusive)]).await.unwrap();
    let waiting = tokio::spawn({
        let disk = disk.clone();
        async move { disk.acquire(&[(inode(a), Mode::Shared)]).await.map(drop) }
    });
    tokio::time::sleep(Duration::from_millis(10)).await;
    drop(sld);
    assert_eq!(soon(waiting).await.unwrap(), Err(DiskError::Shutdown));
    assert_eq!(
        disk.flush(&[FlushTarget::All]).await,
        Err(DiskError::Shutdown)
    );
    assert_eq!(disk.commit(Operation::new()), Err(DiskError::Shutdown));
    assert_eq!(
        disk.alloc(Use::Meta, None, 1).await,
        Err(DiskError::Shutdown)
    );
    drop(held);
}

#[tokio::test(start_paused = true)]
async fn dirty_blocks_are_bounded() {
    let limit = 1 << 20;
    let (_cluster, store, _mirrors, _sld, disk, _) = alone(Options {
        dirty_bytes: limit,
        ..Options::default()
    });
    let a = create(&disk, 1).await;
    for i in 0..40u64 {
        soon(disk.throttle()).await.unwrap();
        let e = disk.alloc(Use::Data, Some(a), 64).await.unwrap();
        let _t = disk.acquire(&[(inode(a), Mode::Exclusive)]).await.unwrap();
        let mut op = Operation::new();
        for k in 0..e.len {
            let b = BlockNo::new(e.start.mirror, e.start.index + k);
            op.push(Write {
                class: WriteClass::FreshData,
                ..write(inode(a), b, i, vec![])
            });
        }

        op.push(write(inode(a), a, 100 + i, vec![After::DataOf(inode(a))]));
        disk.commit(op).unwrap();
        assert!(
            disk.status().dirty_bytes as usize <= limit + 65 * 4096,
            "{:?}",
            disk.status()
        );
    }

    // Write-behind writes everything, even without a flush.
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert_eq!(disk.status().dirty_bytes, 0);
    assert_eq!(number(&store.peek(a).unwrap().0), 139);
    disk.check_invariants();
}

/// Behind a silent mirror no write ends, so nothing but the higher limit can free the writer.
#[tokio::test(start_paused = true)]
async fn a_rising_limit_frees_waiting_writers() {
    const CACHE_BYTES: usize = 512 << 20;
    let (_cluster, store, _mirrors, sld, disk, _) = alone(Options {
        cache_bytes: CACHE_BYTES,
        dirty_bytes: CACHE_BYTES / 4,
        ..Options::default()
    });
    let file = create(&disk, 1).await;
    let mut extents = Vec::new();
    for _ in 0..80 {
        extents.push(disk.alloc(Use::Data, Some(file), 64).await.unwrap());
    }

    let wanted = [(inode(file), Mode::Exclusive)];
    let _token = disk.acquire(&wanted).await.unwrap();
    store.silence(Some(file.mirror));
    for extent in extents {
        let mut operation = Operation::new();
        for block in extent.blocks() {
            operation.push(Write {
                class: WriteClass::FreshData,
                ..write(inode(file), block, 2, vec![])
            });
        }
        disk.commit(operation).unwrap();
    }

    sld.limit_caches(CACHE_BYTES / 16).await;
    let mut writer = disk.throttle();
    let early = tokio::time::timeout(Duration::from_secs(10), &mut writer).await;
    assert!(early.is_err(), "{:?}", disk.status());

    sld.limit_caches(CACHE_BYTES).await;
    soon(writer).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_leaves_nothing_behind() {
    let w = World::new(2, REGION, 5).await;
    let a = create(&w.disk(1), 1).await;
    let region = w.disk(1).status().regions;
    assert!(region > 0);

    w.n(1).sld.shutdown().await.unwrap();
    assert_eq!(number(&w.store.peek(a).unwrap().0), 1);
    assert_eq!(
        w.disk(1)
            .acquire(&[(inode(a), Mode::Shared)])
            .await
            .map(drop),
        Err(DiskError::Shutdown)
    );
}

#[tokio::test(start_paused = true)]
async fn one_fetch_serves_many_readers() {
    let w = World::new(2, 4 * REGION, 6).await;
    let disk = w.disk(1);
    let a = create(&disk, 1).await;
    let e = disk.alloc(Use::Data, Some(a), 32).await.unwrap();
    let blocks: Vec<BlockNo> = (0..e.len)
        .map(|k| BlockNo::new(e.start.mirror, e.start.index + k))
        .collect();
    {
        let _t = disk.acquire(&[(inode(a), Mode::Exclusive)]).await.unwrap();
        let mut op = Operation::new();
        for (i, b) in blocks.iter().enumerate() {
            op.push(Write {
                class: WriteClass::FreshData,
                ..write(inode(a), *b, i as u64, vec![])
            });
        }
        disk.commit(op).unwrap();
    }

    let other = w.disk(2);
    let _t = other.acquire(&[(inode(a), Mode::Shared)]).await.unwrap();
    let before = w.store.reads();
    other.read_ahead(&Vec::from_iter(
        blocks[..16].iter().map(|block| (inode(a), *block)),
    ));

    let tasks: Vec<_> = (0..8)
        .map(|_| {
            let other = other.clone();
            let blocks = blocks.clone();
            tokio::spawn(async move { other.read_many(inode(a), &blocks).await.unwrap() })
        })
        .collect();
    for t in tasks {
        let got: Vec<u64> = t.await.unwrap().iter().map(number).collect();
        assert_eq!(got, (0..32).collect::<Vec<u64>>());
    }

    assert_eq!(w.store.reads() - before, 32, "each block once");
    assert_eq!(
        other
            .read(inode(a), BlockNo::new(cluster::MirrorId(99), 1))
            .await,
        Err(DiskError::NoSuchBlock(BlockNo::new(
            cluster::MirrorId(99),
            1
        )))
    );
}

#[tokio::test(start_paused = true)]
async fn exclusive_holders_know_of_other_openers() {
    let w = World::new(3, 4 * REGION, 7).await;
    let a = create(&w.disk(1), 1).await;
    read(&w.disk(2), a).await;
    w.disk(2).set_open(inode(a), true);
    {
        let disk = w.disk(1);
        let _t = disk.acquire(&[(inode(a), Mode::Exclusive)]).await.unwrap();
        assert_eq!(disk.open_elsewhere(inode(a)), Some(true));
        assert_eq!(disk.openers(inode(a)), sld::NodeSet::of(cluster::NodeId(2)));
    }

    {
        let disk = w.disk(2);
        let _t = disk.acquire(&[(inode(a), Mode::Exclusive)]).await.unwrap();
        assert_eq!(disk.open_elsewhere(inode(a)), Some(false), "only here");
        disk.set_open(inode(a), false);
    }

    let disk = w.disk(3);
    let _t = disk.acquire(&[(inode(a), Mode::Exclusive)]).await.unwrap();
    assert_eq!(disk.open_elsewhere(inode(a)), Some(false));
}

#[tokio::test(start_paused = true)]
async fn regions_move_while_their_blocks_are_held() {
    // There are only two regions, of 64 blocks each. Two nodes that both allocate must take regions
    // from each other.
    let w = World::new(2, 64, 8).await;
    let one_ = w.disk(1);
    let two = w.disk(2);
    let dir = create(&one_, 1).await;

    // Node 1 is creating a file, and holds its directory.
    let t = one_
        .acquire(&[(inode(dir), Mode::Exclusive)])
        .await
        .unwrap();
    let new = one_.alloc(Use::Meta, Some(dir), 1).await.unwrap().start;

    // Node 2 takes all free blocks.
    let mut taken = std::collections::BTreeSet::new();
    loop {
        match soon(two.alloc(Use::Data, None, 8)).await {
            Ok(e) => {
                taken.extend((0..e.len).map(|k| BlockNo::new(e.start.mirror, e.start.index + k)))
            }
            Err(e) => {
                assert_eq!(e, DiskError::NoSpace);
                break;
            }
        }
    }

    assert_eq!(taken.len(), 2 * 64 - 2);
    assert!(!taken.contains(&new) && !taken.contains(&dir));

    // Node 1 continues. It adopts the new inode, although its region is gone.
    let t2 = one_.adopt(inode(new));
    let mut op = Operation::new();
    let i = op.push(write(inode(new), new, 5, vec![]));
    op.push(write(inode(dir), dir, 2, vec![After::Write(i)]));
    one_.commit(op).unwrap();
    drop((t, t2));
    assert_eq!(soon(read(&two, dir)).await, 2);
    assert_eq!(soon(read(&two, new)).await, 5);
    assert_eq!(soon(change(&two, new, 6)).await, 5);
    assert_eq!(soon(read(&one_, new)).await, 6);
    w.check();
}

#[tokio::test(start_paused = true)]
async fn broken_sessions_lose_no_token() {
    let w = World::new(3, 4 * REGION, 9).await;
    let a = create(&w.disk(1), 0).await;
    let mut tasks = Vec::new();
    for n in 1..=3 {
        let disk = w.disk(n);
        tasks.push(tokio::spawn(async move {
            for _ in 0..30 {
                let _t = disk.acquire(&[(inode(a), Mode::Exclusive)]).await.unwrap();
                let old = number(&disk.read(inode(a), a).await.unwrap());
                disk.commit(one(write(inode(a), a, old + 1, vec![])))
                    .unwrap();
            }
        }));
    }

    for i in 0..60u32 {
        tokio::time::sleep(Duration::from_millis(7)).await;
        w.net
            .break_session(NodeId(1 + i % 3), NodeId(1 + (i + 1) % 3));
    }

    for t in tasks {
        tokio::time::timeout(Duration::from_secs(600), t)
            .await
            .expect("progress")
            .unwrap();
    }

    assert_eq!(read(&w.disk(2), a).await, 90);
    w.check();
}

#[tokio::test(start_paused = true)]
async fn reused_inodes_are_new_on_all_nodes() {
    let w = World::new(2, 4 * REGION, 10).await;
    let here = w.disk(1);
    let there = w.disk(2);
    for round in 0..20 {
        let a = create(&here, 1000 + round).await;
        assert_eq!(read(&there, a).await, 1000 + round);
        {
            let _t = here.acquire(&[(inode(a), Mode::Exclusive)]).await.unwrap();
            let free = Write {
                content: Content::Free,
                ..write(inode(a), a, 0, vec![])
            };
            here.commit(one(free)).unwrap();
        }

        if round % 2 == 0 {
            here.flush(&[FlushTarget::All]).await.unwrap();
        }

        // The other node reads through a stale reference.
        let _ = read(&there, a).await;
    }

    w.check();
    let object = ObjectId::Task(1, 1);
    drop(
        soon(there.acquire(&[(object, Mode::Exclusive)]))
            .await
            .unwrap(),
    );
    drop(
        soon(here.acquire(&[(object, Mode::Exclusive)]))
            .await
            .unwrap(),
    );
}

/// Otherwise a collector on another node takes the file's data for a leak, and frees it a second
/// time.
#[tokio::test(start_paused = true)]
async fn freed_inodes_keep_tokens_while_dirty() {
    for is_written in [false, true] {
        let world = World::new(3, 2 * REGION, 1).await;
        let disk = world.disk(1);
        let own = create(&disk, 1).await;
        let file = inode(own);
        let data = disk.alloc(Use::Data, None, 1).await.unwrap().start;
        let tokens = disk.acquire(&[(file, Mode::Exclusive)]).await.unwrap();
        disk.commit(one(write(file, data, 2, vec![]))).unwrap();
        disk.flush(&[if is_written {
            FlushTarget::All
        } else {
            FlushTarget::Block(data)
        }])
        .await
        .unwrap();

        let free = |block, after| Write {
            content: Content::Free,
            ..write(file, block, 0, after)
        };
        disk.commit(Operation {
            revision: 0,
            is_of_service: false,
            tenanted: Vec::new(),
            writes: vec![
                free(own, vec![]),
                free(data, vec![After::Write(sld::WriteId(0))]),
            ],
        })
        .unwrap();

        drop(tokens);
        disk.flush(&[FlushTarget::Block(own)]).await.unwrap();
        let _tokens = world
            .disk(2)
            .acquire(&[(file, Mode::Shared)])
            .await
            .unwrap();
        assert!(
            !world.store.allocated().contains(&data),
            "written: {is_written}"
        );
    }
}

/// The changes exceed what ordinary write-behind takes in one tick.
#[tokio::test(start_paused = true)]
async fn writeback_starts_within_a_second() {
    let (_cluster, _store, _mirrors, _sld, disk, _) = alone(Options::default());
    for phase in 0..5 {
        tokio::time::sleep(Duration::from_millis(60)).await;
        for _ in 0..if phase == 0 { 1500 } else { 1 } {
            create(&disk, 1).await;
        }
        disk.start_writeback();
        tokio::time::sleep(Duration::from_millis(600)).await;
        assert_ne!(
            disk.status().dirty_bytes,
            0,
            "later changes can still join the group"
        );
        tokio::time::sleep(Duration::from_millis(400)).await;
        assert_eq!(disk.status().dirty_bytes, 0, "phase {phase}");
    }
}

#[tokio::test(start_paused = true)]
async fn freed_inodes_follow_their_entries() {
    let (_cluster, store, _mirrors, _sld, disk, _) = alone(Options::default());
    let dir = create(&disk, 1).await;
    let file = create(&disk, 2).await;
    soon(disk.flush(&[FlushTarget::All])).await.unwrap();

    let _tokens = disk
        .acquire(&[
            (inode(dir), Mode::Exclusive),
            (inode(file), Mode::Exclusive),
        ])
        .await
        .unwrap();
    let free = Write {
        content: Content::Free,
        ..write(inode(file), file, 0, vec![After::Write(sld::WriteId(0))])
    };
    disk.commit(Operation {
        writes: vec![write(inode(dir), dir, 3, vec![]), free],
        ..Operation::new()
    })
    .unwrap();
    soon(disk.flush(&[FlushTarget::Object(inode(dir))]))
        .await
        .unwrap();
    assert!(!store.allocated().contains(&file));
    disk.check_invariants();
}

#[tokio::test(start_paused = true)]
async fn expendable_changes_are_no_loss() {
    let (cluster, _store, _mirrors, _sld, disk, told) = alone(Options::default());
    let [read, written, both] = [
        create(&disk, 1).await,
        create(&disk, 2).await,
        create(&disk, 3).await,
    ];
    soon(disk.flush(&[FlushTarget::All])).await.unwrap();
    change(&disk, written, 4).await;

    for block in [read, written, both] {
        let _tokens = disk
            .acquire(&[(inode(block), Mode::Exclusive)])
            .await
            .unwrap();
        disk.commit(one(Write {
            class: WriteClass::Expendable,
            ..write(inode(block), block, 5, vec![])
        }))
        .unwrap();
    }

    change(&disk, both, 6).await;
    let mut lost = vec![inode(written), inode(both)];
    lost.sort();
    assert_eq!(disk.dirty_objects(), lost);

    cluster.show(|c| c.nodes.get_mut(&NodeId(1)).unwrap().up = false, false);
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(*told.lost.lock(), lost);
}
