//! The disks' answers to claims on blocks.

use super::*;
use crate::api::Ownership;
use cluster::{Command, FsId};

const FS: FsId = FsId(1);

/// Blocks 10 to 109 belong to owner 1. Node 3 has no copy of them.
async fn owned() -> World {
    let world = World::with_size(1, 3, 2, BLOCKS).await;
    let run = BlockWrite {
        len: 99,
        data: None,
        ..write(11, 0)
    };
    within(60, world.at(1).submit(M, group(vec![write(10, 1), run])))
        .await
        .unwrap();
    world
}

async fn refused(world: &World, node: u32, index: u32, len: u32, owner: u64) -> Vec<u32> {
    within(
        60,
        world
            .at(node)
            .refused(FS, M, vec![Ownership { index, len, owner }]),
    )
    .await
    .unwrap()
    .into_iter()
    .collect()
}

/// Changes the tag of block 10 on one disk only.
async fn plant(
    world: &World,
    node: u32,
    bytes: impl FnOnce(u64) -> [u8; crate::format::TAG_BYTES],
) {
    let addr = world.group.config().mirrors[&M]
        .members
        .iter()
        .find(|copy| copy.disk.0 == node)
        .unwrap()
        .map
        .addr(10)
        .unwrap();
    let disk = world.nodes[&node].1.disk(DiskId(node));
    disk.with(|core| core.plant_tag(addr, bytes(addr)));
}

#[tokio::test(start_paused = true)]
async fn disks_refuse_foreign_and_free_blocks() {
    let world = owned().await;
    for node in 1..=3 {
        assert_eq!(refused(&world, node, 10, 100, 1).await, []);
        assert_eq!(refused(&world, node, 9, 103, 1).await, [9, 110, 111]);
        assert_eq!(refused(&world, node, 10, 2, 2).await, [10, 11]);
        assert_eq!(
            refused(&world, node, 9, 1, 0).await,
            [9],
            "a free block has no owner"
        );
        assert_eq!(refused(&world, node, BLOCKS, 1, 1).await, [BLOCKS]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_deletion_reports_no_wrong_pointer() {
    let world = owned().await;
    let mut events = world.nodes[&3].1.events();
    assert_eq!(refused(&world, 3, 10, 1, 2).await, [10]);
    assert!(events.try_recv().is_ok());

    world.group.apply(&Command::FsDelete { fs: FS });
    assert_eq!(refused(&world, 3, 10, 1, 1).await, [10]);
    assert_eq!(events.try_recv().ok(), None);
}

#[tokio::test(start_paused = true)]
async fn one_bad_tag_decides_nothing() {
    let world = owned().await;
    let other = crate::format::TagEntry {
        version: Version(1),
        tag: Tag {
            owner: 2,
            ..write(10, 0).tag
        },
        ..Default::default()
    };
    plant(&world, 1, |addr| other.encode(addr)).await;
    assert_eq!(
        refused(&world, 1, 10, 1, 1).await,
        [],
        "the second copy confirms the owner"
    );

    plant(&world, 1, |_| [7; 64]).await;
    assert_eq!(
        refused(&world, 1, 10, 1, 2).await,
        [10],
        "the second copy denies the claim"
    );

    plant(&world, 2, |_| [7; 64]).await;
    assert_eq!(
        refused(&world, 1, 10, 1, 1).await,
        [],
        "a program must be able to overwrite a lost block"
    );
}

#[tokio::test(start_paused = true)]
async fn syncing_copies_refuse_no_write() {
    let mut world = owned().await;
    world.crash(2, 1);
    world.group.down(NodeId(2));
    within(
        60,
        world.at(1).submit(M, group(vec![free(10), write(5, 1)])),
    )
    .await
    .unwrap();
    world.up(2).await;
    assert_eq!(refused(&world, 2, 10, 1, 1).await, [10]);
    assert_eq!(refused(&world, 2, 5, 1, 1).await, []);
}
