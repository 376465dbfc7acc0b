//! Writes and frees through wrong pointers, and mirrors that have reverted.

use crate::world::{REGION, World, create, inode, number, one, page};
use cluster::config::{Applied, Command, PoolCommand};
use cluster::{BlockNo, FsId, MirrorId, NodeId};
use sld::{
    Content, Disk, DiskError, FlushTarget, Kind, Mode, PulsarDisk, Tag, Use, Write, WriteClass,
};
use std::time::Duration;
use tokio::time::timeout;

const FS: FsId = FsId(1);
const ALL: &[FlushTarget] = &[FlushTarget::All];
const LONG: Duration = Duration::from_secs(30);

/// Changes data blocks in the name of a file.
async fn put(
    disk: &PulsarDisk,
    file: BlockNo,
    block: BlockNo,
    len: u32,
    content: Content,
) -> Result<(), DiskError> {
    let _tokens = disk
        .acquire(&[(inode(file), Mode::Exclusive)])
        .await
        .unwrap();
    let tag = Tag {
        kind: Kind::Data,
        owner: file.pack(),
        offset: 0,
        birth: 1,
    };
    disk.commit(one(Write {
        block,
        len,
        object: inode(file),
        content,
        tag,
        class: WriteClass::OverwrittenData,
        after: vec![],
    }))
}

async fn get(disk: &PulsarDisk, file: BlockNo, block: BlockNo) -> u64 {
    let _tokens = timeout(LONG, disk.acquire(&[(inode(file), Mode::Shared)]))
        .await
        .unwrap()
        .unwrap();
    number(&disk.read(inode(file), block).await.unwrap())
}

/// Creates a file whose data block holds 7, and a second file.
async fn two_files(disk: &PulsarDisk) -> (BlockNo, BlockNo, BlockNo) {
    let owner = create(disk, 1).await;
    let other = create(disk, 2).await;
    let block = disk.alloc(Use::Data, None, 1).await.unwrap().start;
    put(disk, owner, block, 1, Content::Data(page(7)))
        .await
        .unwrap();
    (owner, block, other)
}

#[tokio::test(start_paused = true)]
async fn pointers_to_blank_blocks_fail() {
    let world = World::new(2, REGION, 1).await;
    let disk = world.disk(1);
    let file = inode(create(&disk, 1).await);
    let blank = disk.alloc(Use::Data, None, 1).await.unwrap().start;

    let _tokens = disk.acquire(&[(file, Mode::Shared)]).await.unwrap();
    let read = disk.read(file, blank).await;
    assert_eq!(read.err(), Some(DiskError::Corrupt(blank)));
}

#[tokio::test(start_paused = true)]
async fn wrong_pointers_destroy_nothing() {
    for (content, len) in [
        (Content::Data(page(8)), 1),
        (Content::Zeros, 1),
        (Content::Free, 1),
        (Content::Free, 40),
    ] {
        let world = World::new(2, REGION, 1).await;
        let disk = world.disk(1);
        let (owner, block, other) = two_files(&disk).await;
        assert_eq!(
            put(&disk, other, block, len, content.clone()).await,
            Err(DiskError::Corrupt(block)),
            "still in memory"
        );

        disk.flush(ALL).await.unwrap();
        put(&disk, other, block, len, content.clone())
            .await
            .unwrap();
        assert_eq!(
            get(&disk, owner, block).await,
            7,
            "the owner never sees the wrong version"
        );

        let is_lost = content != Content::Free;
        assert_eq!(
            disk.flush(&[FlushTarget::Object(inode(other))])
                .await
                .is_err(),
            is_lost
        );
        assert_eq!(
            *world.n(1).told.lost.lock(),
            Vec::from_iter(is_lost.then(|| inode(other)))
        );
        assert_eq!(
            (
                get(&disk, owner, block).await,
                get(&world.disk(2), owner, block).await
            ),
            (7, 7)
        );
        assert_ne!(
            disk.alloc(Use::Data, Some(block), 1).await.unwrap().start,
            block
        );
        world.check();
    }
}

#[tokio::test(start_paused = true)]
async fn wrong_pointers_spare_new_allocations() {
    let world = World::new(1, REGION, 1).await;
    let disk = world.disk(1);
    let (owner, first, other) = two_files(&disk).await;
    let next = BlockNo::new(first.mirror, first.index + 1);
    put(&disk, other, next, 1, Content::Free).await.unwrap();
    assert_eq!(
        disk.alloc(Use::Data, Some(next), 1).await.unwrap().start,
        next
    );

    put(&disk, owner, next, 1, Content::Data(page(9)))
        .await
        .unwrap();
    disk.flush(ALL).await.unwrap();
    assert_eq!(number(&world.store.peek(next).unwrap().0), 9);
    assert_eq!(disk.status().allocated, 0);
    world.check();
}

#[tokio::test(start_paused = true)]
async fn owners_free_half_written_runs() {
    let world = World::new(1, REGION, 1).await;
    let disk = world.disk(1);
    let file = create(&world.disk(1), 1).await;
    let start = disk.alloc(Use::Data, None, 100).await.unwrap().start;
    put(&disk, file, start, 50, Content::Zeros).await.unwrap();
    disk.flush(ALL).await.unwrap();
    put(
        &disk,
        file,
        BlockNo::new(start.mirror, start.index + 50),
        50,
        Content::Zeros,
    )
    .await
    .unwrap();

    put(&disk, file, start, 100, Content::Free).await.unwrap();
    disk.flush(ALL).await.unwrap();
    assert_eq!(world.store.allocated(), [file]);
}

#[tokio::test(start_paused = true)]
async fn failed_writes_strand_no_revoke() {
    let world = World::new(2, REGION, 1).await;
    let disk = world.disk(1);
    let (owner, block, _) = two_files(&disk).await;
    disk.flush(ALL).await.unwrap();
    world.store.refuse(true);
    put(&disk, owner, block, 1, Content::Free).await.unwrap();
    assert_eq!(get(&world.disk(2), owner, block).await, 7);
}

#[tokio::test(start_paused = true)]
async fn only_repairs_allocate_in_suspect_mirrors() {
    let mut world = World::new(3, REGION, 1).await;
    world.down(2);
    world.recovered().await;
    world.down(3);
    world.up(2);
    assert_eq!(
        world.group.apply(&Command::NodeRemove {
            node: NodeId(3),
            accept_loss: true
        }),
        Applied::Ok
    );

    world.recovered().await;
    let disk = world.disk(2);
    let suspect = MirrorId(2);
    assert_eq!(world.group.config().suspects(FS), [suspect].into());

    let near = Some(BlockNo::new(suspect, 0));
    let full = loop {
        match timeout(LONG, disk.alloc(Use::Data, near, REGION))
            .await
            .unwrap()
        {
            Ok(extent) => assert_ne!(extent.start.mirror, suspect),
            Err(error) => break error,
        }
    };
    assert_eq!(full, DiskError::OutOfReach, "programs wait for the repair");

    // A repair would take the blocks for removals first.
    let take_last = || disk.alloc_from_reserve(sld::ReserveLeft::Nothing, Use::Data, near, REGION);
    while let Ok(extent) = take_last().await {
        assert_ne!(extent.start.mirror, suspect);
    }

    let repair = disk.for_purpose(sld::Purpose::Repair).unwrap();
    world.store.hang_regions(true);
    let late = timeout(LONG, repair.alloc(Use::Meta, None, 1)).await;
    assert!(late.is_err(), "a late answer is no lack of space: {late:?}");

    world.store.hang_regions(false);
    assert_eq!(
        repair.alloc(Use::Meta, None, 1).await.unwrap().start.mirror,
        suspect
    );
    assert_eq!(
        disk.alloc(Use::Meta, None, 1).await,
        Err(DiskError::OutOfReach)
    );

    world.group.apply(&Command::Pool(PoolCommand::Repaired(
        FS,
        world.group.config().epoch,
    )));
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert_eq!(
        disk.alloc(Use::Data, None, 1).await.unwrap().start.mirror,
        suspect
    );
}

#[tokio::test(start_paused = true)]
async fn tags_tell_gone_inodes_from_damaged_ones() {
    let mut world = World::new(2, REGION, 1).await;
    let (file, data, other) = two_files(&world.disk(1)).await;
    let free = world.disk(1).alloc(Use::Meta, None, 1).await.unwrap().start;
    world.disk(1).flush(ALL).await.unwrap();

    // Otherwise a hand-over would carry the intact inodes from the first node's cache.
    world.down(1);
    world.up(1);
    world.recovered().await;
    world.synced().await;

    let disk = world.disk(2);
    for (owner, block, error) in [
        (file, file, DiskError::Corrupt(file)),
        (other, other, DiskError::Corrupt(other)),
        (file, data, DiskError::Corrupt(data)),
        (data, data, DiskError::NoSuchBlock(data)),
        (free, free, DiskError::NoSuchBlock(free)),
    ] {
        world.store.damage(block);
        let _tokens = disk.acquire(&[(inode(owner), Mode::Shared)]).await.unwrap();
        assert_eq!(disk.read(inode(owner), block).await, Err(error));
    }
}

#[tokio::test(start_paused = true)]
async fn an_absent_copy_may_have_the_inode() {
    let mut world = World::new(3, REGION, 1).await;
    // Nodes 2 and 3 have the copies of this mirror.
    let block = BlockNo::new(MirrorId(2), 5);
    world.store.damage(block);
    world.down(3);
    world.recovered().await;

    let disk = world.disk(2);
    let _tokens = disk.acquire(&[(inode(block), Mode::Shared)]).await.unwrap();
    assert_eq!(
        disk.read(inode(block), block).await,
        Err(DiskError::Corrupt(block))
    );
}
