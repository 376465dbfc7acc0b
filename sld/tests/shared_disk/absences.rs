//! A node is declared dead while it lives, and returns. It must keep exactly what no other node has
//! used.

use crate::sleep::File;
use crate::world::{REGION, World, change, create, inode, one, read, write};
use cluster::config::{Absentees, PoolCommand};
use cluster::{
    BlockNo, BoxFuture, Command, Epoch, FsId, Incarnation, Instant, Layer, MirrorId, NodeId, VecSet,
};
use parking_lot::Mutex;
use sld::absence::{Used, UsedAfter};
use sld::locks::{LockAnswer, LockKind, LockRange, LockSpace, LockTarget, Wait};
use sld::{
    AbsencePeers, After, Content, Disk, DiskError, FlushTarget, Forfeit, Granted, Locks, Mode,
    ObjectId, Operation, Promise, Purpose, ReleaseError, Return, Sld, Use, Write,
};
use std::future::pending;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const ABSENT: NodeId = NodeId(1);

/// Asks the other nodes directly.
#[derive(Clone, Default)]
struct Others {
    nodes: Vec<(Weak<Sld>, Weak<Locks>)>,
    returns: Arc<Mutex<Vec<Return>>>,
    /// Holds up every second question, which follows the tokens.
    is_silent: Arc<Mutex<bool>>,
    questions: Arc<AtomicU32>,
}

impl AbsencePeers for Others {
    fn grants_after(&self, epoch: Epoch) -> BoxFuture<'_, Granted> {
        let nodes = self.nodes.iter();
        let granted = Granted::of(nodes.map(|(_, locks)| locks.upgrade()?.grants_after(epoch)));
        Box::pin(async { granted })
    }

    fn wait_for_silent(&self, _: Epoch) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn used_after(&self, question: UsedAfter) -> BoxFuture<'_, Option<Vec<Used>>> {
        Box::pin(async move {
            let has_tokens = self.questions.fetch_add(1, Ordering::Relaxed) % 2 == 1;
            while has_tokens && *self.is_silent.lock() {
                sleep(Duration::from_millis(10)).await;
            }
            self.nodes
                .iter()
                .map(|(sld, _)| sld.upgrade()?.used_after(&question))
                .collect()
        })
    }

    fn returned(&self, report: Return) {
        self.returns.lock().push(report);
    }
}

struct Scene {
    world: World,
    locks: Vec<Arc<Locks>>,
    others: Others,
    lost_locks: Arc<Mutex<Vec<ObjectId>>>,
}

impl Scene {
    async fn new(seed: u64) -> Scene {
        let world = World::new(3, 8 * REGION, seed).await;
        let locks = Vec::from_iter((1..=3).map(|n| Locks::start(world.n(n).cluster.clone())));
        let nodes = (2..=3)
            .map(|n| {
                (
                    Arc::downgrade(&world.n(n).sld),
                    Arc::downgrade(&locks[n - 1]),
                )
            })
            .collect();
        let others = Others {
            nodes,
            ..Others::default()
        };
        let lost_locks = Arc::<Mutex<Vec<ObjectId>>>::default();

        world
            .n(1)
            .sld
            .keep_across_absences(locks[0].clone(), Box::new(others.clone()));

        let lost = lost_locks.clone();
        locks[0].on_lost(Box::new(move |objects| {
            lost.lock().extend(objects);
            true
        }));
        Scene {
            world,
            locks,
            others,
            lost_locks,
        }
    }

    /// Durable objects of the node that will be absent.
    async fn files<const N: usize>(&self) -> [BlockNo; N] {
        let mut files = [BlockNo::default(); N];
        for file in &mut files {
            *file = create(&self.world.disk(1), 0).await;
        }
        self.world.disk(1).flush(&[FlushTarget::All]).await.unwrap();
        files
    }

    async fn depart(&self) {
        self.world.store.kill(ABSENT);
        self.world.n(1).cluster.set_lease(Some(Instant(0)));
        self.world.group.declare_dead(ABSENT);
        self.world.recovered().await;
    }

    fn readmit(&self) {
        self.world.store.revive(&self.world.n(1).mirrors);
        self.world.n(1).cluster.set_lease(None);
        self.world.group.readmit(ABSENT);
    }

    async fn come_back(&self) -> Return {
        self.readmit();
        self.returned().await
    }

    async fn returned(&self) -> Return {
        for _ in 0..3000 {
            if let Some(report) = self.others.returns.lock().pop() {
                self.world.check();
                return report;
            }
            sleep(Duration::from_millis(10)).await;
        }
        panic!("the return does not end");
    }

    async fn numbers<const N: usize>(&self, files: [BlockNo; N]) -> [u64; N] {
        let mut numbers = [0; N];
        for (number, file) in numbers.iter_mut().zip(files) {
            *number = read(&self.world.disk(3), file).await;
        }
        numbers
    }

    async fn commit(&self, operation: Operation) {
        let wants = Vec::from_iter(
            operation
                .writes
                .iter()
                .map(|write| (write.object, Mode::Exclusive)),
        );
        let _tokens = self.world.disk(1).acquire(&wants).await.unwrap();
        self.world.disk(1).commit(operation).unwrap();
    }

    async fn lock(&self, node: usize, file: BlockNo, owner: u64, wait: Wait) -> LockAnswer {
        self.locks[node - 1]
            .lock(
                flock(file),
                owner,
                LockRange::ALL,
                LockKind::Write,
                1,
                wait,
                Box::pin(pending()),
            )
            .await
            .unwrap()
    }
}

fn flock(file: BlockNo) -> LockTarget {
    LockTarget {
        object: inode(file),
        space: LockSpace::Flock,
    }
}

fn report(kept: usize, dropped: usize, why: &[Forfeit]) -> Return {
    Return {
        kept,
        dropped,
        why: why.iter().copied().collect(),
        ..Return::default()
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_used_file_loses_its_changes() {
    let scene = Scene::new(1).await;
    let disk = scene.world.disk(1);
    let [alone, looked_up, was_read, watched] = scene.files().await;
    scene.world.disk(2).set_open(inode(watched), true);
    for file in [alone, looked_up, was_read, watched] {
        change(&disk, file, 7).await;
    }

    scene.depart().await;
    let flush = |file| {
        let disk = disk.clone();
        tokio::spawn(async move { disk.flush(&[FlushTarget::Object(inode(file))]).await })
    };
    let flushes = [alone, was_read, was_read].map(flush);
    let look_up = scene.world.disk(2).for_purpose(Purpose::LookUp).unwrap();
    drop(
        look_up
            .acquire(&[looked_up, watched].map(|file| (inode(file), Mode::Shared)))
            .await
            .unwrap(),
    );
    assert_eq!(read(&scene.world.disk(2), was_read).await, 0);
    assert!(
        scene.world.n(1).told.lost.lock().is_empty()
            && flushes.iter().all(|flush| !flush.is_finished())
    );
    assert_eq!(scene.come_back().await, report(2, 2, &[Forfeit::Used]));

    for (flush, result) in
        flushes
            .into_iter()
            .zip([Ok(()), Err(DiskError::Lost), Err(DiskError::Lost)])
    {
        assert_eq!(flush.await.unwrap(), result);
    }

    assert_eq!(
        *scene.world.n(1).told.lost.lock(),
        [was_read, watched].map(inode)
    );
    assert_eq!(
        scene.numbers([alone, looked_up, was_read, watched]).await,
        [7, 7, 0, 0]
    );
}

#[tokio::test(start_paused = true)]
async fn dropped_clean_up_is_no_loss() {
    let scene = Scene::new(11).await;
    let disk = scene.world.disk(1);
    let [file] = scene.files().await;
    scene.world.n(1).told.unmissed.lock().push(inode(file));
    assert_eq!(scene.lock(1, file, 1, Wait::No).await, LockAnswer::Done);

    change(&disk, file, 7).await;
    scene.depart().await;
    let flush = tokio::spawn(async move { disk.flush(&[FlushTarget::Object(inode(file))]).await });
    read(&scene.world.disk(2), file).await;
    assert_eq!(
        scene.come_back().await,
        Return {
            kept_locks: 1,
            ..Return::default()
        }
    );
    assert_eq!(
        [
            flush.await.unwrap(),
            scene.world.disk(1).flush(&[FlushTarget::All]).await
        ],
        [Ok(()), Ok(())]
    );
    assert!(scene.world.n(1).told.lost.lock().is_empty() && scene.lost_locks.lock().is_empty());
    assert_eq!(scene.numbers([file]).await, [0]);
}

#[tokio::test(start_paused = true)]
async fn tied_files_go_together_in_both_directions() {
    for used in 0..3 {
        let scene = Scene::new(2).await;
        let files @ [first, second, third, apart] = scene.files().await;
        scene
            .commit(one(write(inode(first), first, 7, vec![])))
            .await;

        let writes = vec![
            write(inode(second), second, 7, vec![After::Block(first)]),
            write(inode(third), third, 7, vec![]),
        ];
        scene
            .commit(Operation {
                writes,
                ..Operation::new()
            })
            .await;
        change(&scene.world.disk(1), apart, 7).await;
        scene.depart().await;
        read(&scene.world.disk(2), files[used]).await;
        assert_eq!(scene.come_back().await, report(1, 3, &[Forfeit::Used]));
        assert_eq!(scene.numbers(files).await, [0, 0, 0, 7]);
    }
}

#[tokio::test(start_paused = true)]
async fn survivors_avoid_absent_regions_for_a_minute() {
    for (wait, is_kept) in [(0, true), (61, false)] {
        let scene = Scene::new(3).await;
        let new = create(&scene.world.disk(1), 7).await;
        scene.depart().await;
        sleep(Duration::from_secs(wait)).await;

        let mut theirs = Vec::new();
        // Without the courtesy, these reach each region of the mirror.
        for _ in 0..8 {
            theirs.push(
                scene
                    .world
                    .disk(2)
                    .alloc(Use::Data, Some(BlockNo::new(new.mirror, u32::MAX)), REGION)
                    .await
                    .unwrap(),
            );
        }

        assert_eq!(
            theirs
                .iter()
                .all(|extent| extent.blocks().all(|block| block != new)),
            is_kept
        );
        assert_eq!(scene.come_back().await.kept, usize::from(is_kept));
        assert_eq!(
            scene.world.disk(1).flush(&[FlushTarget::All]).await.is_ok(),
            is_kept
        );
        assert_eq!(scene.world.store.peek(new).is_some(), is_kept);
        assert_eq!(scene.world.disk(1).status().allocated, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn groups_in_flight_are_written_once() {
    for seed in 0..12 {
        let scene = Scene::new(seed).await;
        let disk = scene.world.disk(1);
        let [file] = scene.files().await;
        scene.world.store.silence(Some(file.mirror));
        for number in 1..=3 {
            change(&disk, file, number).await;
            let _ = timeout(
                Duration::from_millis(5),
                disk.flush_quietly(&[FlushTarget::All]),
            )
            .await;
        }

        scene.depart().await;
        scene.world.store.silence(None);
        let survived = scene
            .world
            .store
            .peek(file)
            .map_or(0, |(data, _)| crate::world::number(&data));
        let groups = scene.world.store.groups();

        assert_eq!(scene.come_back().await, report(1, 0, &[]));
        disk.flush(&[FlushTarget::All]).await.unwrap();
        assert_eq!(
            (
                scene.numbers([file]).await,
                scene.world.store.groups() - groups
            ),
            ([3], 3 - survived)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_surviving_free_spares_the_next_owner() {
    let scene = Scene::new(4).await;
    let disk = scene.world.disk(1);
    let [file, block] = scene.files().await;
    scene
        .commit(one(write(inode(file), block, 1, vec![])))
        .await;
    disk.flush(&[FlushTarget::All]).await.unwrap();
    scene
        .commit(one(Write {
            content: Content::Free,
            ..write(inode(file), block, 0, vec![])
        }))
        .await;

    let free = tokio::spawn(async move { disk.flush(&[FlushTarget::All]).await });
    let groups = scene.world.store.groups();
    while scene.world.store.groups() == groups {
        tokio::task::yield_now().await;
        tokio::time::advance(Duration::from_micros(1)).await;
    }

    scene.world.store.kill_after_writes(ABSENT);
    scene.depart().await;
    read(&scene.world.disk(2), block).await;
    {
        let _tokens = scene
            .world
            .disk(2)
            .acquire(&[(inode(block), Mode::Exclusive)])
            .await
            .unwrap();
        scene
            .world
            .disk(2)
            .commit(one(write(inode(block), block, 9, vec![])))
            .unwrap();
    }

    scene
        .world
        .disk(2)
        .flush(&[FlushTarget::All])
        .await
        .unwrap();

    let groups = scene.world.store.groups();
    assert_eq!(scene.come_back().await, report(1, 0, &[]));
    assert_eq!(
        (free.await.unwrap(), scene.world.store.groups()),
        (Ok(()), groups)
    );
    assert_eq!(scene.numbers([block]).await, [9]);
}

/// The disks have got the free of an inode, but their answer has not arrived.
#[tokio::test(start_paused = true)]
async fn a_surviving_removal_is_no_loss() {
    let scene = Scene::new(4).await;
    let disk = scene.world.disk(1);
    let [file] = scene.files().await;
    scene
        .commit(one(Write {
            content: Content::Free,
            ..write(inode(file), file, 0, vec![])
        }))
        .await;

    let free = tokio::spawn(async move { disk.flush(&[FlushTarget::All]).await });
    let groups = scene.world.store.groups();
    while scene.world.store.groups() == groups {
        tokio::task::yield_now().await;
        tokio::time::advance(Duration::from_micros(1)).await;
    }

    scene.world.store.kill_after_writes(ABSENT);
    scene.depart().await;
    read(&scene.world.disk(2), file).await;
    assert_eq!(
        (scene.come_back().await, free.await.unwrap()),
        (report(0, 0, &[]), Ok(()))
    );
}

/// Only a new lease shows the freed inode to another node.
#[tokio::test(start_paused = true)]
async fn only_new_leases_cost_a_removal() {
    for is_new_lease in [false, true] {
        let scene = Scene::new(4).await;
        let disk = scene.world.disk(1);
        let other = scene.world.disk(2);
        let [dir] = scene.files().await;
        let file = create(&other, 0).await;
        other.flush(&[FlushTarget::All]).await.unwrap();
        let mut removal = one(write(inode(dir), dir, 7, vec![]));
        removal.writes.push(Write {
            content: Content::Free,
            ..write(inode(file), file, 0, vec![])
        });
        scene.commit(removal).await;

        tokio::spawn(async move { disk.flush(&[FlushTarget::Block(file)]).await });
        let groups = scene.world.store.groups();
        while scene.world.store.groups() == groups {
            tokio::task::yield_now().await;
            tokio::time::advance(Duration::from_micros(1)).await;
        }
        scene.world.store.kill_after_writes(ABSENT);
        scene.depart().await;

        create(&other, 0).await;
        if is_new_lease {
            while other.alloc(Use::Meta, Some(file), REGION).await.is_ok() {}
        }
        assert_eq!(scene.come_back().await.dropped, usize::from(is_new_lease));
    }
}

#[tokio::test(start_paused = true)]
async fn without_proof_the_node_keeps_nothing() {
    for why in [
        Forfeit::NoProof,
        Forfeit::Snapshot,
        Forfeit::OldMemory,
        Forfeit::Service,
        Forfeit::Stalled,
    ] {
        let mut scene = Scene::new(5).await;
        let [file] = scene.files().await;
        scene
            .commit(Operation {
                is_of_service: why == Forfeit::Service,
                ..one(write(inode(file), file, 7, vec![]))
            })
            .await;
        scene.depart().await;

        match why {
            Forfeit::NoProof => {
                scene.world.down(2);
                scene.world.up(2);
            }
            Forfeit::Snapshot => scene
                .world
                .group
                .change(|config| config.snapshots.entry(cluster::FsId(1)).or_default().made.0 += 1),
            Forfeit::OldMemory => {
                let completion = mirror::Completion {
                    writer: Incarnation(1),
                    mirror: MirrorId(1),
                    groups: 99,
                };
                scene.world.store.show_completion(NodeId(2), completion);
            }
            _ => *scene.others.is_silent.lock() = why == Forfeit::Stalled,
        }

        assert_eq!(scene.come_back().await, report(0, 1, &[why]));
        assert_eq!(scene.numbers([file]).await, [0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_second_departure_costs_nothing() {
    let scene = Scene::new(6).await;
    let disk = scene.world.disk(1);
    let [file, used] = scene.files().await;
    assert_eq!(scene.lock(1, file, 1, Wait::No).await, LockAnswer::Done);

    let new = create(&disk, 7).await;
    for file in [file, used] {
        change(&disk, file, 7).await;
    }
    scene.depart().await;
    read(&scene.world.disk(2), used).await;
    *scene.others.is_silent.lock() = true;
    scene.readmit();
    sleep(Duration::from_secs(5)).await;
    assert!(
        disk.try_acquire(&[]).is_none() && !disk.is_stuck_for().is_zero(),
        "operations wait for the return"
    );

    scene.depart().await;
    sleep(Duration::from_secs(20)).await;
    *scene.others.is_silent.lock() = false;
    assert_eq!(
        scene.come_back().await,
        Return {
            kept_locks: 1,
            ..report(2, 1, &[Forfeit::Used])
        }
    );
    assert_eq!(scene.numbers([file, used, new]).await, [7, 0, 7]);
    assert!(matches!(
        scene.lock(2, file, 1, Wait::No).await,
        LockAnswer::Conflict(_)
    ));
}

#[tokio::test(start_paused = true)]
async fn a_busy_conflict_spares_the_rest() {
    let scene = Scene::new(11).await;
    let files @ [busy, _] = scene.files().await;
    for file in files {
        change(&scene.world.disk(1), file, 7).await;
    }

    scene.depart().await;
    let tokens = scene
        .world
        .disk(2)
        .acquire(&[(inode(busy), Mode::Exclusive)])
        .await
        .unwrap();
    assert_eq!(scene.come_back().await, report(1, 1, &[Forfeit::Used]));
    drop(tokens);
    assert_eq!(scene.numbers(files).await, [0, 7]);
}

#[tokio::test(start_paused = true)]
async fn flushes_under_tokens_end_at_the_departure() {
    let scene = Scene::new(7).await;
    let disk = scene.world.disk(1);
    let [file] = scene.files().await;
    change(&disk, file, 7).await;
    scene.world.store.kill(ABSENT);

    let holder = tokio::spawn(async move {
        let _tokens = disk.acquire(&[(inode(file), Mode::Shared)]).await.unwrap();
        disk.flush_under_tokens(&[FlushTarget::All]).await
    });
    sleep(Duration::from_millis(100)).await;
    scene.depart().await;
    assert_eq!(scene.come_back().await, report(1, 0, &[]));
    assert_eq!(holder.await.unwrap(), Err(DiskError::Lost));
}

#[tokio::test(start_paused = true)]
async fn upkeep_waits_for_an_absent_node() {
    let scene = Scene::new(8).await;
    let [file] = scene.files().await;
    change(&scene.world.disk(1), file, 7).await;
    scene.world.store.kill(ABSENT);

    let upkeep = scene.world.disk(2).for_purpose(Purpose::Upkeep).unwrap();
    // This request waits for the silent node, and its death ends that wait.
    let visit = tokio::spawn(async move {
        upkeep
            .acquire(&[(inode(file), Mode::Exclusive)])
            .await
            .map(drop)
    });
    sleep(Duration::from_millis(100)).await;
    scene.depart().await;
    sleep(Duration::from_secs(30)).await;
    assert_eq!(
        scene.world.n(2).sld.awaited().map(|(node, _)| node),
        Some(ABSENT)
    );
    assert_eq!(scene.come_back().await, report(1, 0, &[]));
    assert_eq!(
        timeout(Duration::from_secs(5), visit)
            .await
            .unwrap()
            .unwrap(),
        Ok(())
    );
}

#[tokio::test(start_paused = true)]
async fn parked_locks_come_before_waiting_requests() {
    let scene = Arc::new(Scene::new(9).await);
    let [kept, released] = scene.files().await;
    for file in [kept, released] {
        assert_eq!(scene.lock(1, file, 1, Wait::No).await, LockAnswer::Done);
    }

    let position = LockTarget {
        object: ObjectId::Task(9, 9),
        space: LockSpace::Flock,
    };
    scene.locks[0]
        .lock(
            position,
            1,
            LockRange::ALL,
            LockKind::Write,
            1,
            Wait::No,
            Box::pin(pending()),
        )
        .await
        .unwrap();

    let wait = |file| {
        let scene = scene.clone();
        tokio::spawn(async move { scene.lock(1, file, 2, Wait::Forever).await })
    };
    let [second, successor] = [kept, released].map(wait);
    sleep(Duration::from_millis(100)).await;

    let epoch = scene.locks[0].epoch();
    scene.depart().await;
    assert_eq!(
        *scene.lost_locks.lock(),
        [position.object],
        "only files keep their locks"
    );

    scene.locks[0]
        .unlock(flock(released), 1, LockRange::ALL)
        .await
        .unwrap();
    assert_eq!(
        [kept, released].map(|file| scene.locks[0].holds(flock(file), 1)),
        [Some(LockKind::Write), None]
    );
    assert_eq!(
        scene.locks[0].epoch(),
        epoch,
        "the next daemon must prove the locks from there"
    );
    assert_eq!(
        scene.come_back().await,
        Return {
            kept_locks: 1,
            ..Return::default()
        }
    );
    assert_eq!(successor.await.unwrap(), LockAnswer::Done);
    assert!(
        !second.is_finished()
            && matches!(
                scene.lock(2, kept, 1, Wait::No).await,
                LockAnswer::Conflict(_)
            )
    );

    scene.locks[0]
        .unlock(flock(kept), 1, LockRange::ALL)
        .await
        .unwrap();
    assert_eq!(second.await.unwrap(), LockAnswer::Done);
    assert_eq!(scene.world.group.recovered(), Layer::Fs);
}

#[tokio::test(start_paused = true)]
async fn a_broken_lock_costs_all_changes() {
    for has_ended in [false, true] {
        let scene = Scene::new(10).await;
        let [guard, data, idle] = scene.files().await;
        for file in [guard, data, idle] {
            assert_eq!(scene.lock(1, file, 1, Wait::No).await, LockAnswer::Done);
        }

        change(&scene.world.disk(1), data, 7).await;
        scene.depart().await;
        if has_ended {
            scene.locks[0]
                .unlock(flock(guard), 1, LockRange::ALL)
                .await
                .unwrap();
        }

        assert_eq!(scene.lock(2, guard, 1, Wait::No).await, LockAnswer::Done);
        scene.locks[1]
            .unlock(flock(guard), 1, LockRange::ALL)
            .await
            .unwrap();

        let lost = &[guard, data].map(inode)[usize::from(has_ended)..];
        assert_eq!(
            scene.come_back().await,
            Return {
                kept_locks: 1,
                lost_locks: lost.len(),
                ..report(0, 1, &[Forfeit::Lock])
            }
        );

        assert_eq!(*scene.lost_locks.lock(), lost);
        sleep(Duration::from_millis(100)).await;
        for (file, is_free) in [(guard, true), (data, true), (idle, false)] {
            assert_eq!(
                scene.lock(3, file, 1, Wait::No).await == LockAnswer::Done,
                is_free
            );
        }
    }
}

/// A look-up during the absence is no use, but it caches blocks. The kept change later reaches the
/// disks without a commit.
#[tokio::test(start_paused = true)]
async fn kept_changes_outdate_sleeping_blocks() {
    let scene = Scene::new(1).await;
    let absent = scene.world.disk(1);
    let looker = scene.world.disk(2).for_purpose(Purpose::LookUp).unwrap();
    let file = File::new(&absent).await;
    file.change(&absent, 1, 5).await;
    scene.depart().await;
    assert_eq!(file.read(&*looker).await, (0, 7));
    assert_eq!(scene.come_back().await.kept, 1);
    assert_eq!(file.read(&*looker).await, (5, 7));
}

#[tokio::test(start_paused = true)]
async fn events_use_no_open_file() {
    let scene = Scene::new(1).await;
    let [idle, was_read] = scene.files().await;
    for file in [idle, was_read] {
        scene.world.disk(2).set_open(inode(file), true);
        change(&scene.world.disk(1), file, 7).await;
    }

    scene.depart().await;
    let events = scene.world.disk(2).for_purpose(Purpose::Events).unwrap();
    let wants = [idle, was_read].map(|file| (inode(file), Mode::Shared));
    drop(events.acquire(&wants).await.unwrap());
    drop(events.try_acquire(&wants).unwrap());
    assert_eq!(read(&scene.world.disk(2), was_read).await, 0);
    assert_eq!(scene.come_back().await, report(1, 1, &[Forfeit::Used]));
}

#[tokio::test(start_paused = true)]
async fn an_absent_node_wakes_no_block() {
    let scene = Scene::new(1).await;
    let file = File::new(&scene.world.disk(1)).await;
    file.change(&scene.world.disk(2), 1, 1).await;
    scene.depart().await;
    file.change(&scene.world.disk(3), 2, 10).await;
    scene.come_back().await;
    assert_eq!(file.read(&scene.world.disk(1)).await, (11, 7));
}

#[tokio::test(start_paused = true)]
async fn deaths_are_told_before_tokens_move() {
    let scene = Scene::new(1).await;
    let [file] = scene.files().await;
    let deaths = || *scene.world.n(2).told.deaths.lock();
    let reader = async {
        read(&scene.world.disk(2), file).await;
        deaths()
    };
    let ((), told) = tokio::join!(biased; scene.depart(), reader);
    assert_eq!(told, 1);

    scene.come_back().await;
    assert_eq!(deaths(), 1, "a return is no death");
}

impl Scene {
    /// Gives the file system's empty mirrors back without the absent node, as a trim does.
    async fn trim(&self) -> VecSet<MirrorId> {
        let fs = FsId(1);
        let limit = Command::Pool(PoolCommand::SetLimit(fs, None));
        for command in [limit, Command::FsFormatted { fs }] {
            self.world.group.apply(&command);
        }

        let disk = self.world.disk(2);
        let excused = self.world.group.config().absentees();
        let nobody = Absentees::default();
        let ask = |promise: Promise| -> BoxFuture<'_, _> {
            let answer = |n: u32| Some((NodeId(n), self.world.disk(n as usize).promise(&promise)?));
            let answers = (2..=3).filter_map(answer).collect();
            Box::pin(async { answers })
        };
        sleep(Duration::from_secs(1)).await;
        let empty = disk.empty_mirrors(&excused).await.unwrap();
        let refused = disk.release(&empty, &nobody, &ask).await;
        assert_eq!(refused, Err(ReleaseError::NotReady));
        disk.release(&empty, &excused, &ask).await.unwrap()
    }

    /// Creates an object in a mirror that the file system could give back.
    async fn create_apart_from(&self, used: BlockNo) -> BlockNo {
        let disk = self.world.disk(1);
        loop {
            let blocks = disk.alloc(Use::Data, None, REGION).await.unwrap();
            let block = blocks.start;
            if block.mirror != used.mirror && block.mirror != MirrorId(1) {
                let _tokens = disk.adopt(inode(block));
                disk.commit(one(write(inode(block), block, 7, vec![])))
                    .unwrap();
                return block;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn trims_cost_the_changes_in_their_mirrors() {
    let scene = Scene::new(12).await;
    let files @ [pointing, apart] = scene.files().await;
    let new = scene.create_apart_from(pointing).await;
    let pointer = write(inode(pointing), pointing, 7, vec![After::Block(new)]);
    scene.commit(one(pointer)).await;
    change(&scene.world.disk(1), apart, 7).await;

    scene.depart().await;
    assert!(scene.trim().await.contains(&new.mirror));
    assert_eq!(scene.come_back().await, report(1, 2, &[Forfeit::Trimmed]));
    assert!(scene.world.n(1).told.lost.lock().contains(&inode(new)));
    assert_eq!(scene.numbers(files).await, [0, 7]);
}

#[tokio::test(start_paused = true)]
async fn groups_in_flight_go_with_their_mirror() {
    let scene = Scene::new(13).await;
    let [pointing] = scene.files().await;
    let new = scene.create_apart_from(pointing).await;
    let pointer = write(inode(pointing), pointing, 7, vec![After::Block(new)]);
    scene.commit(one(pointer)).await;

    scene.world.store.silence(Some(new.mirror));
    let disk = scene.world.disk(1);
    tokio::spawn(async move { disk.flush(&[FlushTarget::All]).await });
    sleep(Duration::from_millis(100)).await;
    scene.depart().await;
    scene.world.store.silence(None);
    assert!(scene.trim().await.contains(&new.mirror));
    assert_eq!(scene.come_back().await, report(0, 2, &[Forfeit::Trimmed]));
    assert_eq!(scene.numbers([pointing]).await, [0]);
}

#[tokio::test(start_paused = true)]
async fn refills_hide_no_trim() {
    let scene = Scene::new(14).await;
    let world = &scene.world;
    let [file] = scene.files().await;
    let apart = scene.create_apart_from(file).await;
    world.disk(1).flush(&[FlushTarget::All]).await.unwrap();
    scene
        .commit(one(Write {
            content: Content::Free,
            ..write(inode(apart), apart, 0, vec![])
        }))
        .await;

    // The free reaches the disks, but their answer does not arrive.
    let disk = world.disk(1);
    tokio::spawn(async move { disk.flush(&[FlushTarget::All]).await });
    let groups = world.store.groups();
    while world.store.groups() == groups {
        tokio::task::yield_now().await;
        tokio::time::advance(Duration::from_micros(1)).await;
    }
    world.store.kill_after_writes(ABSENT);
    scene.depart().await;

    // The trim and the refill erase the counter of the free.
    crate::trim::join_pool(world);
    let before = world.group.config();
    let region = crate::trim::region_of(apart);
    assert_eq!(
        crate::trim::trim(world, &region, &before.absentees()).await,
        region
    );
    world.store.clear(apart);
    world.group.change(|config| {
        config.mirrors = before.mirrors;
        config.disks = before.disks;
    });

    let groups = world.store.groups();
    assert_eq!(scene.come_back().await.kept, 0);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(
        world.store.groups(),
        groups,
        "the node has repeated its free"
    );
}
