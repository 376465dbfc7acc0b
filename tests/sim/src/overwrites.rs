//! Tests of large overwrites: what they cost the disks, when they stay in place, and what a crash
//! leaves of them.

use super::streams::shared_file;
use super::sweep::restart;
use super::world::{World, WorldOptions};
use super::{in_virtual_time, snapshots};
use cluster::config::{Class, ClassCommand, Command, Drainee, PoolCommand};
use cluster::testing::Rng;
use cluster::{BLOCK_SIZE, BlockNo};
use fs::ops::data::{Allocate, At, Payload};
use fs::ops::{Caller, NewNode};
use fs::upkeep::gc::GcOptions;
use fs::{FileSystem, FsError, Ino};
use mirror::testing::DiskCounts;
use mirror::{Kind, REGION_BLOCKS};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const MIB: usize = 1 << 20;
/// After this time, the disks have emptied their logs.
const CHECKPOINT_TIME: Duration = Duration::from_secs(15);

fn with_world(options: &WorldOptions, test: impl AsyncFnOnce(&mut World) -> fs::Result<()>) {
    let ran = in_virtual_time(async {
        let mut world = World::new(options).await?;
        test(&mut world).await.map_err(|error| error.to_string())
    });
    ran.expect("a run");
}

/// Three nodes with the settings that users get.
fn usual_options() -> WorldOptions {
    WorldOptions {
        pooled: true,
        regions: None,
        has_defaults: true,
        disk_blocks: 2 << 20,
        ..WorldOptions::new(1, 3)
    }
}

fn fs_of(world: &World, node: usize) -> Arc<FileSystem> {
    world.fs(node).expect("a node")
}

async fn make(fs: &FileSystem, name: &str) -> fs::Result<Ino> {
    let caller = Caller::default();
    let made = fs.make(&caller, fs.root(), name.as_bytes(), NewNode::File, 0o644);
    Ok(made.await?.ino)
}

async fn write(fs: &FileSystem, file: Ino, at: usize, len: usize, byte: u8) -> fs::Result<()> {
    let payload = Payload::new(at as u64, &vec![byte; len]);
    fs.write(file, At::Offset(at as u64), payload, false)
        .await?;
    Ok(())
}

async fn fill(fs: &FileSystem, file: Ino, mibs: usize, byte: u8) -> fs::Result<()> {
    for mib in 0..mibs {
        write(fs, file, mib * MIB, MIB, byte).await?;
    }
    fs.fsync(file, true).await
}

async fn read(fs: &FileSystem, file: Ino, len: usize) -> fs::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    for at in (0..len).step_by(MIB) {
        let data = fs.read_unnoticed(file, at as u64, MIB as u32).await?;
        bytes.extend_from_slice(&data.contiguous());
    }
    Ok(bytes)
}

/// The place of each block of a file, according to the tags.
async fn places(fs: &FileSystem, file: Ino) -> fs::Result<BTreeMap<u64, BlockNo>> {
    let mut places = BTreeMap::new();
    for (mirror, blocks) in fs.disk().mirrors() {
        for first in (0..blocks).step_by(REGION_BLOCKS as usize) {
            let start = BlockNo::new(mirror, first);
            let tags = fs.disk().tags(start, REGION_BLOCKS).await?;
            for (index, tag) in (first..).zip(tags) {
                if (tag.kind, tag.owner) == (Kind::Data, file.0) {
                    places.insert(tag.offset, BlockNo::new(mirror, index));
                }
            }
        }
    }
    Ok(places)
}

/// What each disk does for a job, until its log is empty again.
async fn counts_of(
    world: &World,
    job: impl Future<Output = fs::Result<()>>,
) -> fs::Result<Vec<DiskCounts>> {
    let disks = Vec::from_iter((0..world.len()).filter_map(|node| world.disk(node)));
    sleep(CHECKPOINT_TIME).await;
    for device in &disks {
        device.disk.reset_counts();
    }
    job.await?;
    sleep(CHECKPOINT_TIME).await;
    Ok(disks.iter().map(|device| device.disk.counts()).collect())
}

#[test]
fn large_overwrites_reach_each_disk_once() {
    const MIBS: usize = 64;
    with_world(&usual_options(), async |world| {
        let fs = fs_of(world, 0);
        let image = make(&fs, "image").await?;
        fill(&fs, image, MIBS, 1).await?;
        let mirrors = fs.disk().mirrors();

        let counts = counts_of(world, fill(&fs, image, MIBS, 2)).await?;
        let written: u64 = counts.iter().map(|counts| counts.bytes_written).sum();
        let for_each_byte = written as f64 / (MIBS * MIB) as f64;
        println!("{for_each_byte:.2} bytes for each byte");
        assert!(for_each_byte <= 2.3, "{for_each_byte}");
        assert_eq!(fs.disk().mirrors(), mirrors, "the pool keeps its space");
        assert!(read(&fs_of(world, 1), image, MIBS * MIB).await? == vec![2; MIBS * MIB]);
        Ok(())
    });
}

#[test]
fn logs_and_reservations_stay_in_place() {
    const MIBS: usize = 8;
    with_world(&usual_options(), async |world| {
        let fs = fs_of(world, 0);
        let log = make(&fs, "log").await?;
        let len = (MIBS * MIB) as u64;
        fs.allocate(log, Allocate::Reserve, 0, len, false).await?;
        fs.sync().await?;
        let reserved = places(&fs, log).await?;
        assert_eq!(reserved.len() * BLOCK_SIZE, MIBS * MIB);

        fill(&fs, log, MIBS, 1).await?;
        assert!(places(&fs, log).await? == reserved);
        for mib in 0..MIBS {
            write(&fs, log, mib * MIB, MIB, 2).await?;
            fs.fsync(log, true).await?;
        }
        assert!(places(&fs, log).await? == reserved);

        fill(&fs, log, MIBS, 3).await?;
        assert!(places(&fs, log).await? != reserved, "a stream relocates");
        Ok(())
    });
}

/// The only sign by which a cluster can recognise its HDDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HddSign {
    Speed,
    Administrator,
    /// The write cache of a RAID controller hides the speed.
    Kernel,
}

#[test]
fn images_on_hdds_stay_in_order() {
    const MIBS: usize = 12;
    for sign in [HddSign::Speed, HddSign::Administrator, HddSign::Kernel] {
        let options = WorldOptions {
            rotating_percent: if sign == HddSign::Speed { 100 } else { 0 },
            ..usual_options()
        };
        with_world(&options, async |world| {
            for disk in world.newest().disks.keys() {
                let class = match sign {
                    HddSign::Speed => continue,
                    HddSign::Administrator => ClassCommand::SetDisk(*disk, Class::Hdd),
                    HddSign::Kernel => ClassCommand::Guess(*disk, Class::Hdd),
                };
                let command = Command::Pool(PoolCommand::Classes(class));
                world.propose(command).await.expect("a class");
            }

            let fs = fs_of(world, 0);
            let image = make(&fs, "image").await?;
            for mib in 0..MIBS {
                write(&fs, image, mib * MIB, MIB, 1).await?;
                fs.fsync(image, true).await?;
            }
            let before = places(&fs, image).await?;

            for step in 0..MIBS {
                write(&fs, image, step * 5 % MIBS * MIB, MIB, 2).await?;
            }
            fs.sync().await?;
            assert!(places(&fs, image).await? == before, "{sign:?}");
            Ok(())
        });
    }
}

async fn make_copies_stale(world: &mut World) {
    world.stop(2).await.expect("a stop");
    let left = world.until("a copy is stale", |world| !world.in_sync());
    left.await.expect("a stale copy");
    world.settled().await.expect("a cluster");
}

async fn make_copies_current(world: &mut World) {
    world.start(2).await.expect("a start");
    let resync = world.until("all copies are current", World::in_sync);
    resync.await.expect("a resync");
    world.settled().await.expect("a cluster");
    sleep(CHECKPOINT_TIME).await;
}

/// If the stale copies took over, a relocated block would be in neither of its places.
#[test]
fn stale_copies_keep_overwrites_in_place() {
    const MIBS: usize = 12;
    with_world(&usual_options(), async |world| {
        let fs = fs_of(world, 0);
        let image = make(&fs, "image").await?;
        fill(&fs, image, MIBS, 1).await?;
        let before = places(&fs, image).await?;

        make_copies_stale(world).await;
        fill(&fs, image, MIBS, 2).await?;
        assert!(places(&fs, image).await? == before);

        make_copies_current(world).await;
        fill(&fs, image, MIBS, 3).await?;
        assert!(places(&fs, image).await? != before, "it relocates again");
        Ok(())
    });
}

/// The first two nodes overwrite the first MiB of a file in turns.
async fn overwrite_in_turns(world: &World, file: Ino) -> fs::Result<()> {
    for node in [0, 1, 0, 1] {
        fill(&fs_of(world, node), file, 1, 2).await?;
    }
    Ok(())
}

/// Early data moves a range to new blocks, just as a relocation does.
#[test]
fn stale_copies_keep_shared_files_in_place() {
    with_world(&usual_options(), async |world| {
        let fs = fs_of(world, 0);
        let file = shared_file(world).await?;
        let before = places(&fs, file).await?;

        make_copies_stale(world).await;
        overwrite_in_turns(world, file).await?;
        assert_eq!(world.taps.lock().early_groups, 0);
        assert!(places(&fs, file).await? == before);

        make_copies_current(world).await;
        overwrite_in_turns(world, file).await?;
        assert!(world.taps.lock().early_groups > 0, "data goes early again");
        Ok(())
    });
}

/// The copies fall behind between the early data and its link.
#[test]
fn a_stale_copy_discards_early_data() {
    with_world(&usual_options(), async |world| {
        let fs = fs_of(world, 0);
        let file = shared_file(world).await?;
        let before = places(&fs, file).await?;

        world.taps.lock().early_delay = Duration::from_secs(20);
        let departure = async {
            sleep(Duration::from_secs(1)).await;
            world.taps.lock().early_delay = Duration::ZERO;
            assert_eq!(world.taps.lock().early_groups, 1);
            make_copies_stale(world).await;
        };
        let (written, ()) = tokio::join!(fill(&fs, file, 1, 2), departure);
        written?;

        sleep(CHECKPOINT_TIME).await;
        assert!(places(&fs, file).await? == before);
        assert!(read(&fs, file, MIB).await? == vec![2; MIB]);
        Ok(())
    });
}

/// The first node overwrites an image, and another node loses its power after a third of that.
async fn overwrite_during_failure(
    world: &mut World,
    image: Ino,
    mibs: usize,
    failing: usize,
) -> fs::Result<()> {
    let fs = fs_of(world, 0);
    for mib in 0..mibs {
        if mib == mibs / 3 {
            world.power_off(failing);
        }
        write(&fs, image, mib * MIB, MIB, 2).await?;
    }
    fs.sync().await
}

/// One node fails in the middle of the first node's overwrite. It returns after another one is lost
/// for good, and its stale copies take over. Returns the number of blocks in neither version.
fn blocks_lost_by_revert(stale: usize, lost: usize, has_snapshot: bool) -> usize {
    const MIBS: usize = 48;
    let mut lost_blocks = 0;
    with_world(&usual_options(), async |world| {
        let fs = fs_of(world, 0);
        let image = make(&fs, "image").await?;
        fill(&fs, image, MIBS, 1).await?;
        if has_snapshot {
            let taken = snapshots::take(world.node(0).expect("a node"), 0).await;
            taken.expect("a snapshot");
        }

        drop(fs);
        overwrite_during_failure(world, image, MIBS, stale).await?;

        world.power_off(lost);
        world.start(stale).await.expect("a start");
        world.declared_dead(lost).await.expect("a death");
        let removal = world
            .newest()
            .command_to_give_up(Drainee::Node(world.id(lost)));
        assert!(world.order(removal).await.expect("an answer"));
        let repair = world.until("the repair has ended", |world| {
            let config = world.newest();
            let mut file_systems = config.filesystems.keys();
            file_systems.all(|fs| config.suspects(*fs).is_empty())
        });
        repair.await.expect("a repair");

        let survivor = 3 - stale - lost;
        let found = read(&fs_of(world, survivor), image, MIBS * MIB).await?;
        assert_eq!(found.len(), MIBS * MIB);
        let is_lost = |block: &&[u8]| **block != [1; BLOCK_SIZE] && **block != [2; BLOCK_SIZE];
        lost_blocks = found.chunks(BLOCK_SIZE).filter(is_lost).count();
        Ok(())
    });
    lost_blocks
}

#[test]
fn reverts_leave_old_or_new_blocks() {
    let failures = [(1, 0), (2, 0), (1, 2), (2, 1)];
    let lost_blocks = [false, true].map(|has_snapshot| {
        failures.map(|(stale, lost)| blocks_lost_by_revert(stale, lost, has_snapshot))
    });
    assert_eq!(lost_blocks, [[0; 4]; 2]);
}

#[test]
fn the_collector_frees_what_relocations_keep() {
    const MIBS: usize = 48;
    with_world(&usual_options(), async |world| {
        let fs = fs_of(world, 0);
        let image = make(&fs, "image").await?;
        fill(&fs, image, MIBS, 1).await?;
        overwrite_during_failure(world, image, MIBS, 2).await?;
        make_copies_current(world).await;

        let report = fs.check(&mut |_, _, _| {}).await?;
        assert!(report.is_sound() && report.blocks_leaked > 0, "{report:?}");
        fs.collect(GcOptions::default(), &mut |_| true).await?;
        fs.sync().await?;
        assert_eq!(fs.check(&mut |_, _, _| {}).await?.blocks_leaked, 0);
        assert!(read(&fs_of(world, 1), image, MIBS * MIB).await? == vec![2; MIBS * MIB]);
        Ok(())
    });
}

/// No node comes or goes here, so only the stale copy can call for the sweep.
#[test]
fn a_disk_failure_leaks_nothing_for_good() {
    const MIBS: usize = 48;
    const SWEEP_TIME: Duration = Duration::from_secs(120);
    with_world(&usual_options(), async |world| {
        let fs = fs_of(world, 0);
        let image = make(&fs, "image").await?;
        fill(&fs, image, MIBS, 1).await?;
        sleep(SWEEP_TIME).await;

        let device = world.disk(2).expect("a disk");
        for mib in 0..MIBS {
            if mib == MIBS / 3 {
                device.disk.freeze();
            }
            write(&fs, image, mib * MIB, MIB, 2).await?;
        }
        fs.sync().await?;
        sleep(CHECKPOINT_TIME).await;
        assert!(fs.check(&mut |_, _, _| {}).await?.blocks_leaked > 0);

        device.disk.thaw();
        let resync = world.until("all copies are current", World::in_sync);
        resync.await.expect("a resync");
        sleep(SWEEP_TIME).await;
        assert_eq!(fs.check(&mut |_, _, _| {}).await?.blocks_leaked, 0);
        Ok(())
    });
}

#[test]
fn a_full_file_system_takes_overwrites() {
    const MIBS: usize = 4;
    with_world(&WorldOptions::new(1, 3), async |world| {
        let fs = fs_of(world, 0);
        let image = make(&fs, "image").await?;
        fill(&fs, image, MIBS, 1).await?;

        // The overwrites continue while ever smaller pieces take the last space.
        let filler = make(&fs, "filler").await?;
        let mut end = 0;
        for (byte, len) in (2..).zip([16 * MIB, MIB, 16 * BLOCK_SIZE, BLOCK_SIZE]) {
            let len = len as u64;
            loop {
                match fs
                    .allocate(filler, Allocate::Reserve, end, len, false)
                    .await
                {
                    Ok(()) => end += len,
                    Err(FsError::NoSpace) => break,
                    Err(error) => return Err(error),
                }
            }
            fill(&fs, image, MIBS, byte).await?;
            assert!(read(&fs_of(world, 1), image, MIBS * MIB).await? == vec![byte; MIBS * MIB]);
        }
        Ok(())
    });
}

/// A program overwrites an image at random, and the simulator's small write-behind lets each such
/// write relocate.
struct Guest {
    image: Ino,
    /// The image after each write since the last `fsync`, which has made the first one durable.
    versions: Vec<Vec<u8>>,
    byte: u8,
    rng: Rng,
}

impl Guest {
    const IMAGE_BYTES: usize = 2 * MIB;

    async fn new(fs: &FileSystem, seed: u64, has_leaves: bool) -> fs::Result<Guest> {
        let image = make(fs, "image").await?;
        fill(fs, image, Guest::IMAGE_BYTES / MIB, 1).await?;
        // The inode has no space for the records of so many further fragments.
        for fragment in 0..if has_leaves { 300 } else { 0 } {
            let at = Guest::IMAGE_BYTES + 2 * fragment * BLOCK_SIZE;
            fs.allocate(image, Allocate::Reserve, at as u64, 1, true)
                .await?;
        }
        fs.sync().await?;
        Ok(Guest {
            image,
            versions: vec![vec![1; Guest::IMAGE_BYTES]],
            byte: 1,
            rng: Rng::new(seed),
        })
    }

    async fn work(&mut self, fs: &FileSystem) -> fs::Result<()> {
        for step in 1..=4 {
            let len = self.rng.range(263_000..600_000) as usize;
            let at = self.rng.below((Guest::IMAGE_BYTES - len) as u64) as usize;
            self.byte = self.byte.wrapping_add(1);
            let mut next = self.versions[self.versions.len() - 1].clone();
            next[at..at + len].fill(self.byte);
            self.versions.push(next);

            write(fs, self.image, at, len, self.byte).await?;
            if step % 2 == 0 {
                fs.fsync(self.image, true).await?;
                self.versions.drain(..self.versions.len() - 1);
            }
        }
        Ok(())
    }

    /// Checks that each block is that of the last `fsync`, or of a later write.
    async fn judge(&mut self, fs: &FileSystem) -> fs::Result<()> {
        let found = read(fs, self.image, Guest::IMAGE_BYTES).await?;
        for at in (0..Guest::IMAGE_BYTES).step_by(BLOCK_SIZE) {
            let block = at..at + BLOCK_SIZE;
            let mut versions = self.versions.iter();
            let is_known = versions.any(|version| version[block.clone()] == found[block.clone()]);
            assert!(is_known, "the block at {at} is neither old nor new");
        }
        self.versions = vec![found];

        let report = fs.check(&mut |_, _, _| {}).await?;
        assert!(report.is_sound(), "{report:?}");
        Ok(())
    }
}

/// Cuts the power of the writer or of all nodes, at so many evenly spread events of the writes.
/// The seed also decides whether the tree has leaves, and whether a snapshot sees the image.
fn cut_the_power(seed: u64, cuts: u64) {
    with_world(&WorldOptions::new(seed, 3), async |world| {
        let mut guest = Guest::new(&fs_of(world, 0), seed, seed & 1 == 1).await?;
        let image = guest.image;
        let first_places = places(&fs_of(world, 0), image).await?;
        let begun = world.power_switch.passed();
        guest.work(&fs_of(world, 0)).await?;
        let events = world.power_switch.passed() - begun;
        assert!(places(&fs_of(world, 0), image).await? != first_places);

        let mut seen = Vec::new();
        for cut in 0..cuts {
            if seed & 2 == 2 && cut % 4 == 0 {
                let taken = snapshots::take(world.node(0).expect("a node"), cut).await;
                seen.push((taken.expect("a snapshot"), guest.versions[0].clone()));
            }

            // After a restart, the first writes wait for tokens and regions.
            let fs = fs_of(world, 0);
            guest.work(&fs).await?;
            let event = cut * events / cuts + guest.rng.below(events / cuts);
            let is_blackout = cut % 2 == 0;
            let moment = world.power_switch.passed() + event;
            // The switch would also drop the writes of nodes that keep their power.
            if is_blackout {
                world.power_switch.close_after(event);
            }
            let reached = async {
                while world.power_switch.passed() < moment {
                    sleep(Duration::from_millis(1)).await;
                }
            };
            tokio::select! {
                biased;
                () = reached => {}
                worked = guest.work(&fs) => worked?,
            }
            drop(fs);

            if is_blackout {
                world.blackout();
            } else {
                world.power_off(0);
            }
            world.power_switch.open();
            restart(world).await.expect("a restart");
            world.settled().await.expect("a cluster");
            guest.judge(&fs_of(world, 1)).await?;
        }

        // Garbage collection must take the blocks that the cuts have leaked, and no others.
        let fs = fs_of(world, 1);
        fs.collect(GcOptions::default(), &mut |_| true).await?;
        guest.judge(&fs_of(world, 2)).await?;
        assert_eq!(fs.check(&mut |_, _, _| {}).await?.blocks_leaked, 0);
        for (snapshot, contents) in seen {
            let old = snapshots::open(&fs, &snapshot).await?;
            assert!(read(&old, image, Guest::IMAGE_BYTES).await? == contents);
        }
        Ok(())
    });
}

#[test]
fn power_cuts_leave_old_or_new_blocks() {
    for seed in [1, 2] {
        cut_the_power(seed, 6);
    }
}

#[test]
#[ignore = "long: repeats the cuts"]
fn many_cuts_leave_old_or_new_blocks() {
    for seed in 3..11 {
        cut_the_power(seed, 24);
    }
}
