//! Searches in archives with many leaves, while a writer splits them.

use crate::Ino;
use crate::store::archive::{Archive, Record};
use crate::store::transaction::Source;
use crate::testing::fixture::{CutOff, Fixture, fixture};
use crate::upkeep::frozen::Frozen;
use cluster::config::InodePlace;
use cluster::prng::Prng;
use sld::Disk;
use std::collections::BTreeSet;

const BLOCKS: u64 = 1024;

async fn scribble(f: &Fixture, image: Ino, random: &mut Prng, count: u64) {
    for _ in 0..count {
        let at = random.below(BLOCKS) * super::BLOCK;
        f.write_at(image, at, b"x").await.unwrap();
    }
}

/// An image with five snapshots. The last ones have changed only a few leaves.
async fn with_archive(random: &mut Prng) -> (Fixture, Ino) {
    let f = fixture(&[8000]).await;
    let image = f.file(b"image").await;
    let contents = vec![1; (BLOCKS * super::BLOCK) as usize];
    f.write_at(image, 0, &contents).await.unwrap();
    for count in [400, 400, 6, 6] {
        f.snap();
        scribble(&f, image, random, count).await;
    }
    f.snap();
    (f, image)
}

async fn all_records(f: &Fixture, image: Ino) -> Vec<Record> {
    let source = Source::disk(&f.disk);
    let inode = f.fs.inode(image).await.unwrap();
    let archive = Archive::of(source, &inode).await.unwrap().unwrap();
    let records = archive.records(source, 0, usize::MAX).await.unwrap();
    records.into_iter().map(|(_, record)| record).collect()
}

/// Runs a job, and splits most leaves when it waits for the disk for the `step`th time. Returns
/// `None` if the job has fewer steps.
async fn with_splits<T>(
    f: &Fixture,
    image: Ino,
    step: u32,
    job: impl Future<Output = T>,
) -> Option<T> {
    let mut job = std::pin::pin!(job);
    for _ in 0..step {
        tokio::select! {
            biased;
            _ = &mut job => return None,
            () = std::future::ready(()) => tokio::task::yield_now().await,
        }
    }
    scribble(f, image, &mut Prng::new(2), 700).await;
    Some(job.await)
}

#[tokio::test]
async fn splits_hide_no_change() {
    for step in 0.. {
        let (f, image) = with_archive(&mut Prng::new(1)).await;
        let all = f.disk.snapshots();
        let (older, newer) = (&all.all[2], &all.all[4]);
        let mut expected = all_records(&f, image).await;
        expected.retain(|record| record.serves(older.number));

        let fs = f.fs.on(CutOff::new(f.disk.clone()));
        let stored = Frozen::new(fs.shared_disk());
        let blocks = |records: &[Record]| {
            BTreeSet::from_iter(records.iter().map(|record| record.blocks.start))
        };
        let search = async {
            let found = fs
                .records_between(Source::disk(&stored), image, older, newer)
                .await;
            assert_eq!(blocks(&found.unwrap()), blocks(&expected), "step {step}");
        };
        if with_splits(&f, image, step, search).await.is_none() {
            break;
        }
    }
}

#[tokio::test]
async fn splits_hide_no_unneeded_record() {
    for step in 0.. {
        let (f, image) = with_archive(&mut Prng::new(1)).await;
        let deleted = f.disk.snapshots().all[2].clone();
        f.disk
            .change_snapshots(|all| all.delete(&[deleted.number].into()));
        let is_needed =
            |record: &Record| record.is_needed(&f.disk.snapshots(), InodePlace::UNKNOWN);
        assert!(!all_records(&f, image).await.iter().all(is_needed));

        let fs = f.fs.on(CutOff::new(f.disk.clone()));
        let sweep = async {
            fs.expire(deleted.counter, true, &mut |_, _, _| {})
                .await
                .unwrap()
        };
        let has_split = with_splits(&f, image, step, sweep).await.is_some();
        assert!(
            all_records(&f, image).await.iter().all(is_needed),
            "step {step}"
        );
        if !has_split {
            break;
        }
    }
}
