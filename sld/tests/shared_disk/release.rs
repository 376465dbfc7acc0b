//! Mirrors that should stay empty, promises, and mirrors that have gone back to the pool.

use crate::world::{REGION, World, create, inode, number, one, write};
use cluster::config::{Applied, Command, PoolCommand};
use cluster::{BlockNo, FsId, MirrorId, Revision, VecSet};
use sld::blocks::allocator::Floor;
use sld::calls::Cause;
use sld::{Disk, Extent, FlushTarget, Mode, Promise, StoredBlocks, Use};
use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const FS: FsId = FsId(1);

/// Three nodes with a pooled file system that has all their space.
async fn pooled() -> World {
    let world = World::new(3, REGION, 1).await;
    let limit = Command::Pool(PoolCommand::SetLimit(FS, None));
    for command in [limit, Command::FsFormatted { fs: FS }] {
        assert_eq!(world.group.apply(&command), Applied::Ok);
    }

    world
}

fn promise_of_all(world: &World) -> Promise {
    Promise {
        fs: FS,
        revision: world.group.config().revision(),
        mirrors: (1..=3).map(MirrorId).collect(),
    }
}

async fn release_all(world: &World) {
    let Promise {
        revision, mirrors, ..
    } = promise_of_all(world);
    world
        .group
        .apply(&Command::Pool(PoolCommand::Release { revision, mirrors }));
    world.recovered().await;
    assert_eq!(world.disk(1).mirrors().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn large_files_take_unused_regions_first() {
    let world = pooled().await;
    let disk = world.disk(1);
    let small = create(&disk, 1).await;
    sleep(Duration::from_secs(1)).await;
    let unused = world.disk(2).alloc(Use::Data, None, 1).await.unwrap();
    world.disk(2).unalloc(unused);

    for is_last in [false, false, true] {
        let large = disk.alloc(Use::Data, None, REGION).await.unwrap();
        assert_eq!(large.start.mirror == small.mirror, is_last);
    }
    world.check();
}

#[tokio::test(start_paused = true)]
async fn promises_leave_out_unfinished_work() {
    let world = pooled().await;
    let disk = world.disk(1);
    let promise = promise_of_all(&world);
    assert_eq!(
        disk.promise(&Promise {
            revision: Revision(promise.revision.0 + 1),
            ..promise.clone()
        }),
        None
    );

    let block = disk.alloc(Use::Meta, None, 1).await.unwrap().start;
    let others = &promise.mirrors - &VecSet::from([block.mirror]);
    let _tokens = disk.adopt(inode(block));
    for fill in [1, 2] {
        disk.commit(one(write(inode(block), block, fill, vec![])))
            .unwrap();
        assert_eq!(disk.promise(&promise), Some(others.clone()));
        disk.flush(&[FlushTarget::All]).await.unwrap();
        assert_eq!(disk.promise(&promise), Some(promise.mirrors.clone()));
    }
}

#[tokio::test(start_paused = true)]
async fn writers_outwait_a_lost_coordinator() {
    let world = pooled().await;
    let disk = world.disk(1);
    let promise = promise_of_all(&world);
    disk.alloc(Use::Data, None, 1).await.unwrap();
    assert!(disk.promise(&promise).is_some());
    timeout(Duration::from_secs(10), disk.alloc(Use::Data, None, 1))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(world.group.config().revision().0, promise.revision.0 + 1);
}

/// Checks that a writer waits for a minute. Returns the causes that it has named, without
/// repetitions.
async fn causes_of_writer(world: &World) -> Vec<Cause> {
    let disk = world.disk(1);
    let calls = world.n(1).sld.calls();
    let mut causes = Vec::new();
    let mut write = pin!(calls.watch("write", None, Box::pin(disk.alloc(Use::Data, None, 1))));
    let sampled = poll_fn(|context| {
        let polled = write.as_mut().poll(context);
        causes.extend(
            calls
                .sample()
                .waiting
                .into_values()
                .map(|(.., trace)| trace.cause),
        );
        polled
    });

    assert!(timeout(Duration::from_secs(60), sampled).await.is_err());
    causes.dedup();
    causes
}

/// Checks that a writer names the pool as its cause after its first search, also during all later
/// ones.
async fn assert_awaits_pool(world: &World) {
    assert_eq!(causes_of_writer(world).await, [Cause::Space, Cause::Pool]);
}

fn clear(world: &World, mirror: MirrorId) {
    for (id, disk) in &world.group.config().disks {
        for area in disk.waste.iter().filter(|area| area.mirror == mirror) {
            assert_eq!(
                world.group.apply(&Command::AreaCleared {
                    disk: *id,
                    area: *area
                }),
                Applied::Ok
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn writers_wait_while_space_is_zeroed() {
    let world = pooled().await;
    release_all(&world).await;
    let disk = world.disk(1);
    assert_eq!(disk.usage().await.unwrap().free, u64::from(3 * REGION));
    let all = disk.alloc(Use::Data, None, REGION).await.unwrap();
    assert_eq!(all.len, REGION - Floor::Low.of(REGION.into()) as u32);
    assert_awaits_pool(&world).await;
}

/// An overwrite needs no block, and the collector must not wait behind it either.
#[tokio::test(start_paused = true)]
async fn early_data_does_not_await_space() {
    let world = pooled().await;
    release_all(&world).await;
    let disk = world.disk(1);
    let near = disk.alloc(Use::Data, None, REGION).await.unwrap().start;
    let sent = disk.send_early(near, sld::Tag::default(), vec![1; 256 << 10].into());
    assert!(
        timeout(Duration::from_secs(3), sent)
            .await
            .expect("it waits for the pool")
            .is_none()
    );

    timeout(Duration::from_secs(1), world.disk(2).lock_out_early_data())
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn queued_writers_also_await_the_pool() {
    let world = pooled().await;
    release_all(&world).await;

    // The pool gets some space, but too little for an extension.
    clear(&world, MirrorId(2));
    let config = world.group.config();
    let disk = world.disk(1);
    assert!(config.space_for(FS) > 0 && config.is_early_to_extend(FS));

    disk.alloc(Use::Data, None, REGION).await.unwrap();
    tokio::select! {
        biased;
        first = disk.alloc(Use::Data, None, 1) => panic!("the first writer gets {first:?}"),
        () = assert_awaits_pool(&world) => {}
    }
}

#[tokio::test(start_paused = true)]
async fn writers_name_a_hung_mirror() {
    let world = pooled().await;
    release_all(&world).await;
    world.store.hang_regions(true);
    assert_eq!(
        causes_of_writer(&world).await,
        [Cause::Space, Cause::Mirror(MirrorId(1))]
    );
}

#[tokio::test(start_paused = true)]
async fn writers_name_a_silent_mirror() {
    let world = pooled().await;
    release_all(&world).await;
    world.store.silence(Some(MirrorId(1)));
    assert_eq!(
        causes_of_writer(&world).await,
        [Cause::Space, Cause::Mirror(MirrorId(1))]
    );
}

#[tokio::test(start_paused = true)]
async fn a_hung_disk_causes_no_growth() {
    let world = pooled().await;
    release_all(&world).await;
    for mirror in 2..=3 {
        clear(&world, MirrorId(mirror));
    }

    assert!(world.group.config().space_for(FS) > 0);
    world.store.hang_regions(true);
    causes_of_writer(&world).await;
    assert_eq!(world.disk(1).mirrors().len(), 1);

    world.store.hang_regions(false);
    timeout(
        Duration::from_secs(2),
        world.disk(1).alloc(Use::Data, None, 1),
    )
    .await
    .unwrap()
    .unwrap();
}

#[tokio::test(start_paused = true)]
async fn tokens_of_released_inodes_cover_their_blocks() {
    let world = pooled().await;
    release_all(&world).await;
    let first = world.disk(1);
    let second = world.disk(2);
    let gone = BlockNo::new(MirrorId(2), 7);
    let block = first.alloc(Use::Data, None, 1).await.unwrap().start;
    let tokens = first
        .acquire(&[(inode(gone), Mode::Exclusive)])
        .await
        .unwrap();

    first
        .commit(one(write(inode(gone), block, 5, vec![])))
        .unwrap();
    drop(tokens);

    let _tokens = second
        .acquire(&[(inode(gone), Mode::Exclusive)])
        .await
        .unwrap();
    assert_eq!(number(&second.read(inode(gone), block).await.unwrap()), 5);
    assert_eq!(
        second
            .compare(Extent {
                start: gone,
                len: 1
            })
            .await,
        Ok(true)
    );
}
