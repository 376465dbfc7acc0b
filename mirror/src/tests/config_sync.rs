//! Nothing depends on a change of the configuration before the disks carry it.

use super::*;
use crate::message::{Request, Wire};
use crate::shell::devices::patient::PatientDevice;
use crate::shell::disk::Disk;
use crate::shell::disk::open::Expected;
use crate::shell::tasks::Tasks;
use crate::testing::Fault;
use crate::{REGION_BLOCKS, config_copy};
use cluster::config::{
    Applied, Class, ClassCommand, Config, PlanStep, PoolCommand, SnapshotCommand, Title,
};
use cluster::{Command, Epoch, FsId};
use tokio::time::{sleep, timeout};

const FS: FsId = FsId(1);

impl World {
    /// The configuration that a disk would carry after a power loss.
    async fn carried(&self, n: u32) -> Config {
        let image = self.disks[&n].fork();
        image.crash_keeping(|_, _| false);
        config_copy::read(&image).await.unwrap().unwrap().config
    }

    async fn all_carry_it(&self) {
        for n in self.disks.keys() {
            assert!(
                self.carried(*n).await == self.group.config(),
                "disk {n} lags behind"
            );
        }
    }

    /// Takes a snapshot. The next change then falls into the pause between two writes of the
    /// configuration.
    async fn take_snapshot(&self) {
        self.in_sync().await;
        sleep(Duration::from_secs(1)).await;
        let attempt = self.group.config().attempt(FS);
        let title = Title {
            name: "s".into(),
            ..Title::default()
        };

        self.change_snapshots(SnapshotCommand::Take {
            attempt,
            counter: 1,
            title,
            quota_file: None,
        });
        sleep(Duration::from_millis(100)).await;
        self.all_carry_it().await;
    }

    fn change_snapshots(&self, command: SnapshotCommand) {
        assert_eq!(
            self.group
                .apply(&Command::Pool(PoolCommand::Snapshots(FS, command))),
            Applied::Ok
        );
    }

    fn delete_snapshots(&self) {
        self.change_snapshots(SnapshotCommand::Delete(
            [self.group.config().snapshots_of(FS).made].into(),
        ));
    }
}

#[tokio::test(start_paused = true)]
async fn no_write_overtakes_a_deletion() {
    let world = World::new(1, 3, 2).await;
    for writer in 1..=3 {
        world.take_snapshot().await;
        world.delete_snapshots();
        sleep(Duration::from_millis(20)).await;
        within(1, world.at(writer).submit(M, group(vec![write(writer, 1)])))
            .await
            .unwrap();
        world.all_carry_it().await;
    }
}

#[tokio::test(start_paused = true)]
async fn flash_waits_for_no_rotating_disk() {
    let world = World::new(7, 3, 2).await;
    world.take_snapshot().await;
    let copies = world.group.config().mirrors[&M].members.clone();
    for copy in &copies {
        let set = PoolCommand::Classes(ClassCommand::SetDisk(copy.disk, Class::Ssd));
        assert_eq!(world.group.apply(&Command::Pool(set)), Applied::Ok);
    }
    let rotating = 6 - copies[0].disk.0 - copies[1].disk.0;
    world.disks[&rotating].freeze();
    sleep(Duration::from_millis(20)).await;
    within(1, world.at(1).region_free(M, 0)).await.unwrap();

    world.delete_snapshots();
    sleep(Duration::from_millis(20)).await;
    within(1, world.at(1).submit(M, group(vec![write(1, 1)])))
        .await
        .unwrap();
    for copy in copies {
        assert!(world.carried(copy.disk.0).await == world.group.config());
    }
}

#[tokio::test(start_paused = true)]
async fn epochs_recover_after_the_disks_know() {
    let mut world = World::new(2, 3, 3).await;
    world.take_snapshot().await;
    world.crash(3, 1);
    world.group.down(NodeId(3));
    until(|| world.group.recovered() >= Layer::Mirror).await;
    assert_eq!(
        [world.carried(1).await.epoch, world.carried(2).await.epoch],
        [world.group.config().epoch; 2]
    );
}

#[tokio::test(start_paused = true)]
async fn new_mirrors_wait_for_the_disks() {
    let world = World::with_size(3, 3, 2, REGION_BLOCKS).await;
    let former = world.group.config().mirrors[&MirrorId(3)].clone();
    world.group.change(|config| {
        config.mirrors.remove(&MirrorId(3));
        for fs in config.filesystems.values_mut() {
            fs.mirrors.truncate(2);
        }
    });
    world.take_snapshot().await;

    let areas = former
        .members
        .iter()
        .map(|copy| (copy.disk, copy.map.addr(0).unwrap()))
        .collect();
    let steps = vec![PlanStep::AddMirror {
        fs: former.fs,
        blocks: former.blocks,
        areas,
    }];
    world.group.apply(&Command::Pool(PoolCommand::Steps(
        world.group.config().revision(),
        steps,
    )));
    sleep(Duration::from_millis(20)).await;
    within(1, world.at(1).region_free(MirrorId(4), 0))
        .await
        .unwrap();
    world.all_carry_it().await;
}

#[tokio::test(start_paused = true)]
async fn one_disk_suffices_beside_broken_ones() {
    let world = World::new(4, 3, 3).await;
    world.take_snapshot().await;
    for disk in world.disks.values() {
        disk.freeze();
    }
    world.disks[&3].inject(Fault::Gone);
    world.delete_snapshots();
    sleep(Duration::from_millis(20)).await;

    let mut wait = world.nodes[&1].1.until_config_is_on_disks();
    assert!(
        timeout(Duration::from_secs(10), &mut wait).await.is_err(),
        "no disk carries it"
    );

    world.disks[&2].thaw();
    within(1, wait).await;
    assert!(world.carried(2).await.snapshots_of(FS).all.is_empty());
}

#[tokio::test(start_paused = true)]
async fn hung_disks_end_the_wait() {
    let world = World::new(5, 3, 3).await;
    world.take_snapshot().await;
    for disk in world.disks.values() {
        disk.freeze();
    }
    world.delete_snapshots();
    sleep(Duration::from_millis(20)).await;
    within(60, world.nodes[&1].1.until_config_is_on_disks()).await;
}

#[tokio::test(start_paused = true)]
async fn outgrown_disks_say_so() {
    let world = World::new(8, 3, 2).await;
    let outgrown_in = async || {
        world.in_sync().await;
        let image = world.disks[&1].fork();
        image.crash_keeping(|_, _| false);
        config_copy::read(&image)
            .await
            .unwrap()
            .unwrap()
            .outgrown_in
    };
    assert_eq!(outgrown_in().await, None);

    let rename = |name: String| world.group.change(|config| config.name = name);
    rename("x".repeat(1 << 20));
    assert_eq!(outgrown_in().await, Some(world.group.config().epoch));
    let disk = world.nodes[&1].1.disk(DiskId(1));
    assert!(!crate::shell::disk::config_sync::on_disk(&disk).await);

    rename("short".into());
    assert_eq!(outgrown_in().await, None);
    sleep(Duration::from_secs(1)).await;
    world.all_carry_it().await;
}

/// A daemon starts with the configuration of its last Raft snapshot.
#[tokio::test(start_paused = true)]
async fn a_replay_keeps_the_later_copy() {
    let mut world = World::new(6, 3, 2).await;
    world.in_sync().await;
    world.crash(3, 1);
    world.group.down(NodeId(3));

    let later = Config {
        epoch: Epoch(99),
        ..world.group.config()
    };
    config_copy::write(&world.disks[&3], &later).await.unwrap();

    let device = PatientDevice::new(Arc::new(world.disks[&3].clone()), Duration::from_secs(30));
    let tasks = Tasks::default();
    let disk = Disk::open(
        device,
        Expected {
            cluster: None,
            uuid: None,
        },
        64,
        Box::new(drop),
        &tasks,
    )
    .await
    .unwrap();

    let view = cluster::View {
        me: NodeId(3),
        config: Arc::new(world.group.config()),
        recovered: Layer::None,
        member: false,
    };
    let (_views, views) = cluster::watch::channel(Arc::new(view));
    let cluster = world.nodes[&1].0.clone();
    crate::shell::disk::config_sync::follow(DiskId(1), disk, views, cluster, &tasks);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(world.carried(3).await.epoch, later.epoch);
}

#[test]
fn knows_keeps_its_released_form() {
    let knows = |position| Wire::Request {
        id: 1,
        epoch: Epoch(2),
        disk: DiskId(0),
        request: Request::Knows(M, position),
    };
    let decode = |message: &cluster::Message| Wire::decode(message).map(|(wire, _)| wire);
    let message = knows(Some(9)).encode(&crate::format::Positions::default(), Vec::new());
    assert_eq!(
        (&message.head[..], decode(&message)),
        (&[0, 1, 2, 0, 13, 1, 1, 9][..], Some(knows(Some(9))))
    );
}
