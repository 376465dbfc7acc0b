//! Counts the reads and seeks of jobs on large directories, long archives and aged file systems.

use super::world::{World, WorldOptions};
use super::{in_virtual_time, snapshots};
use cluster::BLOCK_SIZE;
use cluster::config::Snapshot;
use cluster::prng::Prng;
use fs::ops::data::{Allocate, At, Payload};
use fs::ops::{Caller, Detail, NewNode};
use fs::restore::Means;
use fs::transfer::Scope;
use fs::upkeep::gc::GcOptions;
use fs::{DirEntry, FileSystem, Ino};
use std::sync::Arc;
use std::time::Duration;

const BLOCK: u64 = BLOCK_SIZE as u64;
const MIB: u64 = 1 << 20;

/// One node with one disk of 8 GiB.
struct Site(World);

#[derive(Debug)]
struct Cost {
    reads: u64,
    seeks: u64,
}

/// The file system has reserved so many regions, or else draws on the pool.
fn with_site(regions: Option<u64>, test: impl AsyncFnOnce(&mut Site) -> fs::Result<()>) {
    let ran = in_virtual_time(async {
        let options = WorldOptions {
            pooled: regions.is_none(),
            regions,
            has_defaults: true,
            disk_blocks: 2 << 20,
            ..WorldOptions::new(1, 1)
        };
        let mut site = Site(World::new(&options).await?);
        test(&mut site).await.map_err(|error| error.to_string())
    });
    ran.expect("a run");
}

impl Site {
    fn fs(&self) -> Arc<FileSystem> {
        self.0.fs(0).expect("a node")
    }

    async fn make(&self, name: impl ToString) -> fs::Result<Ino> {
        let fs = self.fs();
        let name = name.to_string();
        let caller = Caller::default();
        let made = fs.make(&caller, fs.root(), name.as_bytes(), NewNode::File, 0o644);
        Ok(made.await?.ino)
    }

    async fn write(&self, file: Ino, at: u64, bytes: u64) -> fs::Result<()> {
        let payload = Payload::new(0, &vec![1; bytes as usize]);
        self.fs()
            .write(file, At::Offset(at), payload, false)
            .await?;
        Ok(())
    }

    /// Makes a file that has blocks, but costs the test no memory.
    async fn reserve(&self, name: impl ToString, bytes: u64) -> fs::Result<()> {
        let file = self.make(name).await?;
        self.fs()
            .allocate(file, Allocate::Reserve, 0, bytes, false)
            .await?;
        Ok(())
    }

    async fn snapshot(&self) -> Snapshot {
        let node = self.0.node(0).expect("a node");
        let number = self.fs().disk().snapshots().made.0;
        snapshots::take(node, number.into())
            .await
            .expect("a snapshot")
    }

    /// The cost of a job after a restart.
    async fn cold<T>(&mut self, job: impl AsyncFnOnce(&Site) -> fs::Result<T>) -> fs::Result<Cost> {
        self.0.stop(0).await.expect("a stop");
        self.0.start(0).await.expect("a start");
        self.0.settled().await.expect("a cluster");

        let disk = self.0.disk(0).expect("a disk").disk;
        disk.reset_counts();
        job(self).await?;
        let counts = disk.counts();
        Ok(Cost {
            reads: counts.reads,
            seeks: counts.seeks,
        })
    }

    /// Deletes a snapshot, and waits until its blocks are free.
    async fn delete(&self, snapshot: &Snapshot) -> fs::Result<()> {
        let node = self.0.node(0).expect("a node");
        snapshots::delete(&node, [snapshot.number])
            .await
            .expect("a deletion");
        self.fs()
            .expire(snapshot.counter, true, &mut |_, _, _| {})
            .await?;
        Ok(())
    }
}

async fn list(fs: &FileSystem, detail: Detail) -> fs::Result<Vec<DirEntry>> {
    let mut entries = Vec::new();
    let mut take = |entry| {
        entries.push(entry);
        true
    };
    fs.read_directory_unnoticed(fs.root(), 2, &mut take, detail)
        .await?;
    Ok(entries)
}

async fn look_up(fs: &FileSystem, entries: &[DirEntry]) -> fs::Result<()> {
    for entry in entries {
        fs.lookup(fs.root(), &entry.name).await?;
    }
    Ok(())
}

#[test]
fn large_directories_are_read_in_passes() {
    const FILES: u64 = 12_000;
    with_site(None, async |site| {
        for name in 0..FILES {
            site.make(name).await?;
        }
        let snapshot = site.snapshot().await;
        let listed = list(&site.fs(), Detail::Names).await?;
        let mut mixed = listed.clone();
        let mut random = Prng::new(1);
        mixed.sort_by_cached_key(|_| random.below(u64::MAX));

        let costs = [
            site.cold(async |site| list(&site.fs(), Detail::Attributes).await)
                .await?,
            site.cold(async |site| look_up(&site.fs(), &listed).await)
                .await?,
            site.cold(async |site| look_up(&site.fs(), &mixed).await)
                .await?,
            site.cold(async |site| look_up(&site.fs().as_of(&snapshot), &listed).await)
                .await?,
        ];
        assert!(
            costs.iter().all(|cost| cost.seeks < FILES / 10),
            "{costs:?}"
        );
        Ok(())
    });
}

/// The reads with which a comparison, a restore and a deletion handle one changed block of a file
/// that has this many older snapshots.
fn reads_for_a_change(snapshots: usize) -> Vec<u64> {
    const BLOCKS: u64 = 2048;
    let mut reads = Vec::new();
    with_site(None, async |site| {
        let image = site.make("image").await?;
        site.write(image, 0, BLOCKS * BLOCK).await?;
        let mut random = Prng::new(1);
        for _ in 0..snapshots {
            site.snapshot().await;
            for _ in 0..200 {
                site.write(image, random.below(BLOCKS) * BLOCK, BLOCK)
                    .await?;
            }
        }

        let from = site.snapshot().await;
        site.write(image, BLOCKS / 2 * BLOCK, BLOCK).await?;
        let to = site.snapshot().await;
        let compare = async |site: &Site| {
            site.fs()
                .diff(&from, &to, &Scope::default(), &mut |_, _, _| {})
                .await
        };
        let restore = async |site: &Site| {
            let fs = site.fs();
            let scope = Scope::default();
            let plan = fs
                .plan_restore((&from, &to), &scope, Means::default(), &mut |_, _, _| {})
                .await?;
            assert_eq!(plan.counts.modified, 1);
            fs.restore(&plan, &|| true, &mut |_, _, _| {}).await
        };
        let delete = async |site: &Site| site.delete(&from).await;
        reads.push(site.cold(compare).await?.reads);
        reads.push(site.cold(restore).await?.reads);
        reads.push(site.cold(delete).await?.reads);

        let count = async |site: &Site| site.fs().held(&mut |_, _, _| {}).await;
        let counting = site.cold(count).await?;
        assert!(counting.seeks < 20, "{counting:?}");
        Ok(())
    });
    reads
}

/// Each count gets a file of its own, because the second restore of a file reads its whole archive.
#[test]
fn old_snapshots_cost_a_change_little() {
    let costs = [3, 30].map(reads_for_a_change);
    for (few, many) in costs[0].iter().zip(&costs[1]) {
        assert!(*many <= 2 * few, "{costs:?}");
    }
}

#[test]
fn changed_files_share_their_seeks() {
    const FILES: u64 = 3000;
    with_site(None, async |site| {
        for name in 0..FILES {
            site.make(name).await?;
        }
        let snapshot = site.snapshot().await;
        for entry in list(&site.fs(), Detail::Names).await? {
            site.write(entry.ino, 0, 1).await?;
        }

        let costs = [
            site.cold(async |site| site.fs().held(&mut |_, _, _| {}).await)
                .await?,
            site.cold(async |site| site.delete(&snapshot).await).await?,
        ];
        assert!(
            costs.iter().all(|cost| cost.seeks < FILES / 10),
            "{costs:?}"
        );
        Ok(())
    });
}

#[test]
fn the_collector_seldom_leaves_the_tags() {
    with_site(Some(12), async |site| {
        site.reserve("image", 512 * MIB).await?;
        let collect =
            async |site: &Site| site.fs().collect(GcOptions::default(), &mut |_| true).await;
        let cost = site.cold(collect).await?;
        assert!(cost.seeks < 40, "{cost:?}");
        Ok(())
    });
}

/// The number of places in which a file lies.
async fn fragments(fs: &FileSystem, file: Ino) -> fs::Result<usize> {
    let mut count = 0;
    for (mirror, blocks) in fs.disk().mirrors() {
        for first in (0..blocks).step_by(mirror::REGION_BLOCKS as usize) {
            let first = cluster::BlockNo::new(mirror, first);
            let tags = fs.disk().tags(first, mirror::REGION_BLOCKS).await?;
            let runs = tags.chunk_by(|a, b| a.nth(1) == *b);
            count += runs
                .filter(|run| (run[0].kind, run[0].owner) == (sld::Kind::Data, file.0))
                .count();
        }
    }
    Ok(count)
}

#[test]
fn streams_pass_over_short_holes() {
    const STREAM_MIBS: u64 = 48;
    for regions in [Some(8), None] {
        with_site(regions, async |site| {
            // Files of 4 KiB to 4 MiB fill seven regions, and then a third of them go.
            let fs = site.fs();
            let mut random = Prng::new(1);
            let mut files = 0;
            let mut total = 0;
            while total < 440 * MIB {
                let least = 1 << random.below(10);
                let bytes = (least + random.below(least)) * BLOCK;
                site.reserve(files, bytes).await?;
                files += 1;
                total += bytes;
            }
            for name in (0..files).filter(|_| random.below(3) == 0) {
                let name = name.to_string();
                fs.unlink(&Caller::default(), fs.root(), name.as_bytes())
                    .await?;
            }
            tokio::time::sleep(Duration::from_secs(10)).await;

            let stream = site.make("stream").await?;
            for mib in 0..STREAM_MIBS {
                site.write(stream, mib * MIB, MIB).await?;
            }
            fs.sync().await?;
            let fragments = fragments(&fs, stream).await? as u64;
            assert!(fragments <= STREAM_MIBS / 2, "{regions:?}: {fragments}");
            Ok(())
        });
    }
}

#[test]
fn a_write_continues_in_the_next_hole() {
    const HOLE_BYTES: u64 = 3 * MIB + 100 * BLOCK;
    with_site(Some(8), async |site| {
        let fs = site.fs();
        let files = 440 * MIB / HOLE_BYTES;
        for name in 0..files {
            site.reserve(name, HOLE_BYTES).await?;
        }
        for name in (0..files).step_by(2) {
            let name = name.to_string();
            fs.unlink(&Caller::default(), fs.root(), name.as_bytes())
                .await?;
        }
        tokio::time::sleep(Duration::from_secs(10)).await;

        // The stream fills 15 holes, and each ends in the middle of a write.
        let stream = site.make("stream").await?;
        for mib in 0..48 {
            site.write(stream, mib * MIB, MIB).await?;
        }
        fs.sync().await?;
        let fragments = fragments(&fs, stream).await?;
        assert!(fragments <= 18, "{fragments}");
        Ok(())
    });
}
