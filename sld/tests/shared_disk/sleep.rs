//! A node keeps the clean blocks of an object whose token has left. It must wake only those that no
//! node has changed.

use crate::world::{REGION, World, create, inode, number, one, page, write};
use cluster::BlockNo;
use mirror::{Kind, Tag};
use sld::tokens::message::Membership;
use sld::{Content, Disk, FlushTarget, Mode, Operation, PulsarDisk, Use, Write};
use std::time::Duration;
use tokio::time::sleep;

/// A file whose first block is its inode.
pub(crate) struct File(pub(crate) Vec<BlockNo>);

impl File {
    pub(crate) async fn new(disk: &PulsarDisk) -> File {
        let mut file = File(vec![create(disk, 0).await]);
        for index in 1..8 {
            file.0
                .push(disk.alloc(Use::Data, None, 1).await.unwrap().start);
            file.change(disk, index, 0).await;
        }
        disk.flush(&[FlushTarget::All]).await.unwrap();
        file
    }

    fn write(&self, index: usize, fill: u64) -> Write {
        let write = write(inode(self.0[0]), self.0[index], fill, Vec::new());
        Write {
            tag: Tag {
                kind: Kind::Data,
                ..write.tag
            },
            ..write
        }
    }

    async fn commit(&self, disk: &PulsarDisk, operation: Operation) {
        let _token = disk
            .acquire(&[(inode(self.0[0]), Mode::Exclusive)])
            .await
            .unwrap();
        disk.commit(operation).unwrap();
    }

    pub(crate) async fn change(&self, disk: &PulsarDisk, index: usize, fill: u64) {
        self.commit(disk, one(self.write(index, fill))).await;
    }

    /// Reads all blocks, and returns the sum of their numbers and how many were not in memory.
    pub(crate) async fn read(&self, disk: &dyn Disk) -> (u64, usize) {
        let object = inode(self.0[0]);
        let _token = disk.acquire(&[(object, Mode::Shared)]).await.unwrap();
        let missing = self.0[1..]
            .iter()
            .filter(|block| disk.try_read(object, **block).is_none())
            .count();
        (
            disk.read_many(object, &self.0)
                .await
                .unwrap()
                .iter()
                .map(number)
                .sum(),
            missing,
        )
    }
}

/// The first node has slept through a change by the second.
async fn after_a_change() -> (World, File) {
    let world = World::new(3, 4 * REGION, 1).await;
    let file = File::new(&world.disk(1)).await;
    file.change(&world.disk(2), 1, 1).await;
    (world, file)
}

#[tokio::test(start_paused = true)]
async fn only_changed_blocks_are_read_again() {
    let (world, file) = after_a_change().await;
    assert_eq!(
        world.disk(1).try_read(inode(file.0[0]), file.0[2]),
        None,
        "it sleeps"
    );

    file.change(&world.disk(3), 2, 10).await;
    file.commit(
        &world.disk(2),
        one(Write {
            content: Content::Free,
            ..file.write(3, 0)
        }),
    )
    .await;

    let disk = world.disk(1);
    let mut rest = File(file.0.clone());
    let freed = rest.0.remove(3);
    let object = inode(file.0[0]);
    let is_freed_unreadable = async || {
        let _token = disk.acquire(&[(object, Mode::Shared)]).await.unwrap();
        disk.try_read(object, freed).is_none() && disk.read(object, freed).await.is_err()
    };

    assert_eq!(rest.read(&disk).await, (11, 2));
    assert!(is_freed_unreadable().await);
    file.change(&world.disk(3), 4, 100).await;
    assert_eq!(rest.read(&disk).await, (111, 1));
    assert!(is_freed_unreadable().await, "a free block never sleeps");
    world.check();
}

/// The second node changes more structures than travel with a token. It may also free one.
#[tokio::test(start_paused = true)]
async fn changed_structures_come_before_their_read() {
    for has_free in [false, true] {
        let world = World::new(3, 4 * REGION, 1).await;
        let file = File::new(&world.disk(1)).await;
        for node in [1, 2] {
            let writes = file
                .0
                .iter()
                .map(|block| write(inode(file.0[0]), *block, node as u64, Vec::new()))
                .collect();
            file.commit(
                &world.disk(node),
                Operation {
                    writes,
                    ..Operation::new()
                },
            )
            .await;
        }

        if has_free {
            file.commit(
                &world.disk(2),
                one(Write {
                    content: Content::Free,
                    ..file.write(7, 0)
                }),
            )
            .await;
        }

        drop(
            world
                .disk(1)
                .acquire(&[(inode(file.0[0]), Mode::Shared)])
                .await
                .unwrap(),
        );
        sleep(Duration::from_millis(100)).await;
        let disk = world.disk(1);
        if !has_free {
            assert_eq!(file.read(&disk).await, (16, 0));
            continue;
        }

        assert_eq!(File(file.0[..7].to_vec()).read(&disk).await, (14, 6));
        let object = inode(file.0[0]);
        let _token = disk.acquire(&[(object, Mode::Shared)]).await.unwrap();
        assert!(disk.read(object, file.0[7]).await.is_err(), "it is free");
    }
}

#[tokio::test(start_paused = true)]
async fn each_operation_earns_one_changed_page() {
    let (world, file) = after_a_change().await;
    let token = async || {
        drop(
            world
                .disk(1)
                .acquire(&[(inode(file.0[0]), Mode::Shared)])
                .await
                .unwrap(),
        )
    };

    file.read(&world.disk(1)).await;
    token().await;
    for index in 1..8 {
        file.change(&world.disk(2), index, 2).await;
    }

    token().await;
    sleep(Duration::from_millis(100)).await;
    assert_eq!(file.read(&world.disk(1)).await, (14, 7 - 2));
}

#[tokio::test(start_paused = true)]
async fn a_dead_writer_invalidates_sleeping_blocks() {
    let (mut world, file) = after_a_change().await;
    world.disk(2).flush(&[FlushTarget::All]).await.unwrap();
    world.down(2);
    world.recovered().await;
    assert_eq!(file.read(&world.disk(1)).await, (1, 7));
}

#[tokio::test(start_paused = true)]
async fn distrust_reaches_sleeping_blocks() {
    let (world, file) = after_a_change().await;
    world.disk(2).distrust(inode(file.0[0]));
    assert_eq!(file.read(&world.disk(1)).await, (1, 7));
}

/// The block of a freed inode becomes a new one, without any message.
#[tokio::test(start_paused = true)]
async fn a_reused_inode_wakes_nothing() {
    let world = World::new(3, 4 * REGION, 1).await;
    let owner = world.disk(1);
    let file = File::new(&world.disk(1)).await;
    assert_eq!(file.read(&world.disk(2)).await, (0, 7));

    let writes = (0..8)
        .map(|index| Write {
            content: Content::Free,
            ..file.write(index, 0)
        })
        .collect();
    file.commit(
        &owner,
        Operation {
            writes,
            ..Operation::new()
        },
    )
    .await;

    owner.flush(&[FlushTarget::All]).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    for (index, block) in file.0.iter().enumerate() {
        assert_eq!(
            owner
                .alloc(
                    if index == 0 { Use::Meta } else { Use::Data },
                    Some(*block),
                    1
                )
                .await
                .unwrap()
                .start,
            *block
        );
    }

    let token = owner.adopt(inode(file.0[0]));
    let writes = (0..8)
        .map(|index| Write {
            content: Content::Data(page(1)),
            ..file.write(index, 0)
        })
        .collect();
    owner
        .commit(Operation {
            writes,
            ..Operation::new()
        })
        .unwrap();
    drop(token);
    assert_eq!(file.read(&world.disk(2)).await, (8, 7));
}

/// A master presumes that the lessee of a region holds an unknown inode. A new master can pick the
/// number of that node's last grant.
#[tokio::test(start_paused = true)]
async fn numbers_of_former_masters_wake_nothing() {
    for grants in 0..5 {
        let mut world = World::new(6, 4 * REGION, 1).await;
        let all = Membership::of(&world.group.config());
        for node in 3..=6 {
            world.down(node);
        }

        // For a minute, the others avoid the regions of absent masters.
        sleep(Duration::from_secs(70)).await;
        let lessee = world.disk(2);
        let writer = world.disk(1);
        let file = File::new(&lessee).await;
        let object = inode(file.0[0]);
        let master = all.master(object).unwrap().0.0 as usize;
        assert!(master > 2, "{object:?} must move to another master");

        let let_go = async |disk: &PulsarDisk| {
            disk.flush(&[FlushTarget::All]).await.unwrap();
            disk.let_go(object);
            sleep(Duration::from_millis(100)).await;
        };
        for _ in 0..=grants {
            let_go(&lessee).await;
            file.change(&lessee, 1, 0).await;
        }

        file.change(&writer, 2, 0).await;
        let_go(&writer).await;
        world.up(master);
        world.recovered().await;
        file.change(&writer, 1, 1).await;
        let_go(&writer).await;
        file.read(&writer).await;
        assert_eq!(
            file.read(&lessee).await.0,
            1,
            "after {grants} further grants"
        );
    }
}
