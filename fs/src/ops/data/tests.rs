//! Compares file data with a plain vector, and checks it after crashes.

use super::*;
use crate::store::extent;
use crate::store::extent::RESIDUE;
use crate::store::format::FILE_SIZE_MAX;
use crate::testing::crash::Graph;
use crate::testing::fixture::some_bytes;
use crate::testing::fixture::{Fixture, fixture};
use crate::{Body, Ino, Source};
use cluster::prng::Prng;
use sld::testing::Image;
use sld::{Content, Kind, ObjectId, Write};
use std::collections::BTreeMap;

/// A file, and the bytes that it must contain.
struct Model {
    ino: Ino,
    bytes: Vec<u8>,
}

const LIMIT: u64 = 3_000_000;

impl Model {
    async fn check(&self, f: &Fixture) {
        let attributes = f.fs.attributes(self.ino).await.unwrap();
        assert_eq!(attributes.size, self.bytes.len() as u64);
        let mut at = 0;
        while at < self.bytes.len() {
            let data =
                f.fs.read(self.ino, at as u64, 700_000)
                    .await
                    .unwrap()
                    .contiguous();
            let end = (at + 700_000).min(self.bytes.len());
            assert_eq!(data.len(), end - at);

            if data != self.bytes[at..end] {
                let bad = (0..data.len())
                    .find(|i| data[*i] != self.bytes[at + i])
                    .unwrap();
                panic!(
                    "byte {} is {} and not {}",
                    at + bad,
                    data[bad],
                    self.bytes[at + bad]
                );
            }

            at = end;
        }

        assert!(f.fs.read(self.ino, at as u64, 10).await.unwrap().is_empty());
    }

    fn put(&mut self, at: usize, bytes: &[u8]) {
        if self.bytes.len() < at + bytes.len() {
            self.bytes.resize(at + bytes.len(), 0);
        }
        self.bytes[at..at + bytes.len()].copy_from_slice(bytes);
    }

    async fn step(&mut self, f: &Fixture, random: &mut Prng, span: u64) {
        let fs = &f.fs;
        let at = random.below(span);
        let len = match random.below(8) {
            0 => random.below(200_000),
            1..4 => random.below(9000),
            4..6 => 4096,
            _ => random.below(300),
        } + 1;
        let at = if random.below(3) == 0 {
            at / BS * BS
        } else {
            at
        };
        let size = self.bytes.len() as u64;

        match random.below(12) {
            0..5 => {
                let bytes = some_bytes(random, len);
                fs.write(self.ino, At::Offset(at), Payload::new(at, &bytes), false)
                    .await
                    .unwrap();
                self.put(at as usize, &bytes);
            }
            5 => {
                let bytes = some_bytes(random, len);
                // Split the payload for the wrong offset, as the kernel does if its file size is
                // stale.
                let place = fs
                    .write(self.ino, At::End, Payload::new(at, &bytes), false)
                    .await
                    .unwrap();
                assert_eq!(place, size);
                self.put(size as usize, &bytes);
            }
            6 => {
                let bytes = some_bytes(random, len);
                fs.write(self.ino, At::Within(at), Payload::new(at, &bytes), false)
                    .await
                    .unwrap();
                let end = size.min(at + len);
                if at < end {
                    self.put(at as usize, &bytes[..(end - at) as usize]);
                }
            }
            7 => {
                let to = if random.below(2) == 0 {
                    at
                } else {
                    size.saturating_sub(random.below(5000))
                };
                fs.truncate(self.ino, to).await.unwrap();
                self.bytes.resize(to as usize, 0);
            }
            8 => {
                fs.allocate(self.ino, Allocate::Punch, at, len, true)
                    .await
                    .unwrap();
                let end = (at + len).min(size).max(at) as usize;
                let at = (at as usize).min(end);
                if at < self.bytes.len() {
                    self.bytes[at..end].fill(0);
                }
            }
            9 => {
                let keep = random.below(2) == 0;
                fs.allocate(self.ino, Allocate::Zero, at, len, keep)
                    .await
                    .unwrap();
                let end = if keep { (at + len).min(size) } else { at + len };
                if at < end {
                    self.put(at as usize, &vec![0; (end - at) as usize]);
                }
            }
            10 => {
                let keep = random.below(2) == 0;
                fs.allocate(self.ino, Allocate::Reserve, at, len, keep)
                    .await
                    .unwrap();
                if !keep {
                    self.bytes.resize(size.max(at + len) as usize, 0);
                }
            }
            _ => {
                let to = random.below(span);
                let result = fs.copy_range(self.ino, at, self.ino, to, len).await;
                if at + len <= to || to + len <= at {
                    let end = (at + len).min(size);
                    assert_eq!(result.unwrap(), end.saturating_sub(at));
                    if at < end {
                        let bytes = self.bytes[at as usize..end as usize].to_vec();
                        self.put(to as usize, &bytes);
                    }
                } else {
                    assert!(result.is_err());
                }
            }
        }

        let at = random.below(span);
        let size = self.bytes.len() as u64;
        let data = fs.read(self.ino, at, 5000).await.unwrap().contiguous();
        assert!(
            data == self.bytes[at.min(size) as usize..(at + 5000).min(size) as usize],
            "bytes at {at} of {size}"
        );
    }
}

/// Checks that a file's tree leads only to data blocks of this file at their right places, and to
/// none twice. With `exact`, the count in the inode must also be right.
async fn check_blocks(f: &Fixture, ino: Ino, exact: bool) {
    let image = f.disk.image();
    let source = Source::disk(&f.disk);
    let inode = f.fs.inode(ino).await.unwrap();
    let mut seen = BTreeMap::new();
    if let Body::Tree(_) = &inode.body {
        for run in extent::map(source, &inode, 0, u64::MAX).await.unwrap() {
            for at in run.at..run.end() {
                let block = run.block(at);
                assert!(seen.insert(block, at).is_none(), "{block} is used twice");
                let (tag, _) = image
                    .get(&block)
                    .unwrap_or_else(|| panic!("{block} at {at} of {ino} is free"));
                assert_eq!(
                    (tag.kind, tag.owner, tag.offset),
                    (Kind::Data, ino.0, at),
                    "{block}"
                );
            }
        }
    }

    let owned = image
        .iter()
        .filter(|(block, (tag, _))| tag.owner == ino.0 && **block != ino.block())
        .count() as u64;
    if exact {
        assert_eq!(inode.blocks, owned, "blocks of {ino}");
        let data = image
            .values()
            .filter(|(tag, _)| tag.owner == ino.0 && tag.kind == Kind::Data)
            .count();
        assert_eq!(data, seen.len(), "data blocks that nothing leads to");
    }
}

fn run<F: Future<Output = ()>>(future: F) {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .unwrap()
        .block_on(future);
}

#[test]
fn random_operations_match_a_vector() {
    run(async {
        for seed in 0..8 {
            let mut random = Prng::new(seed);
            let f = fixture(&[20_000, 20_000]).await;
            let free = f.disk_free().await;
            let mut files = Vec::new();
            for name in [b"a", b"b"] {
                files.push(Model {
                    ino: f.file(name).await,
                    bytes: Vec::new(),
                });
            }

            // Small files stay in their inode. The others are fragmented, and their trees have
            // several levels.
            let span = [2500, 9000, 200_000, LIMIT][seed as usize % 4];
            for step in 0..if span == LIMIT { 400 } else { 250 } {
                let file = &mut files[random.below(2) as usize];
                file.step(&f, &mut random, span).await;
                if step % 50 == 49 {
                    file.check(&f).await;
                    check_blocks(&f, file.ino, true).await;
                }
            }

            for (file, name) in files.iter().zip([b"a", b"b"]) {
                file.check(&f).await;
                check_blocks(&f, file.ino, true).await;
                f.unlink(name).await;
            }
            assert_eq!(f.disk_free().await, free, "seed {seed} leaks");
        }
    });
}

#[test]
fn a_seek_reads_each_leaf_once() {
    const BLOCKS: u64 = 2000;
    run(async {
        let f = fixture(&[10_000]).await;
        let file = f.file(b"image").await;
        // Neighbours in the file lie far apart on the disk, so each block is a run of its own.
        for at in (0..BLOCKS).step_by(2).chain((1..BLOCKS).step_by(2)) {
            let data = Payload::new(0, &[7; 4096]);
            let written = f.fs.write(file, At::Offset(at * BS), data, false);
            written.await.unwrap();
        }
        let last = Payload::new(0, &[7; 4096]);
        let written = f.fs.write(file, At::Offset(2 * BLOCKS * BS), last, false);
        written.await.unwrap();

        let inode = f.fs.inode(file).await.unwrap();
        let runs = extent::map(Source::disk(f.fs.disk()), &inode, 0, BLOCKS);
        let runs = runs.await.unwrap().len() as u64;
        let leaves = inode.root().unwrap().len() as u64;
        assert!(runs > BLOCKS / 2 && leaves > 2 && leaves < runs / 20);

        let before = f.disk.reads();
        assert_eq!(f.fs.seek(file, 1, Seek::Hole).await, Ok(BLOCKS * BS));
        let reads = f.disk.reads() - before;
        assert!(reads <= leaves + 3, "{reads} reads for {leaves} leaves");
    });
}

#[test]
fn fragments_deepen_the_tree_temporarily() {
    run(async {
        let f = fixture(&[40_000]).await;
        let free = f.disk_free().await;
        let a = f.file(b"a").await;
        let b = f.file(b"b").await;
        for i in 0..3000u64 {
            // Write every other block, and alternate between two files, so that no runs can be
            // merged.
            for ino in [a, b] {
                let bytes = [(i as u8).wrapping_add(1); 4096];
                f.fs.write(ino, At::Offset(i * 2 * BS), Payload::new(0, &bytes), false)
                    .await
                    .unwrap();
            }
        }

        let inode = f.fs.inode(a).await.unwrap();
        assert!(inode.root().unwrap().level() >= 1);
        check_blocks(&f, a, true).await;
        assert_eq!(f.fs.seek(a, 0, Seek::Hole).await, Ok(BS));
        assert_eq!(f.fs.seek(a, BS, Seek::Data).await, Ok(2 * BS));
        assert_eq!(
            f.fs.seek(a, 5999 * BS, Seek::Data).await,
            Err(FsError::NoAddress)
        );

        // Fill the gaps in one file. It now has no holes, but its blocks are still scattered on the
        // disk.
        for i in 0..3000u64 {
            f.fs.write(
                a,
                At::Offset((i * 2 + 1) * BS),
                Payload::new(0, &[7; 4096]),
                false,
            )
            .await
            .unwrap();
        }

        check_blocks(&f, a, true).await;
        for i in (0..3000u64).step_by(97) {
            let data = f.fs.read(a, i * 2 * BS, 8192).await.unwrap().contiguous();
            assert!(
                data[..4096].iter().all(|x| *x == (i as u8).wrapping_add(1))
                    && data[4096..].iter().all(|x| *x == 7)
            );
        }

        f.fs.truncate(a, 10).await.unwrap();
        check_blocks(&f, a, true).await;
        assert!(
            f.fs.inode(a).await.unwrap().blocks <= 2,
            "a block of data, and perhaps a leaf"
        );

        f.fs.truncate(b, 0).await.unwrap();
        assert_eq!(f.fs.inode(b).await.unwrap().blocks, 0);
        f.unlink(b"a").await;
        f.unlink(b"b").await;
        assert_eq!(f.disk_free().await, free);
    });
}

#[test]
fn sparse_files_have_their_full_size() {
    run(async {
        let f = fixture(&[5000]).await;
        let ino = f.file(b"a").await;
        let far = 16 * (1u64 << 40) - 4096;
        f.fs.write(ino, At::Offset(far), Payload::new(far, &[5; 4096]), false)
            .await
            .unwrap();

        let attributes = f.fs.attributes(ino).await.unwrap();
        assert_eq!((attributes.size, attributes.blocks512), (far + 4096, 8));
        assert_eq!(f.fs.seek(ino, 0, Seek::Data).await, Ok(far));
        assert!(
            f.fs.read(ino, far - 4096, 4096)
                .await
                .unwrap()
                .contiguous()
                .iter()
                .all(|x| *x == 0)
        );

        assert_eq!(
            f.fs.read(ino, far, 9000).await.unwrap().contiguous(),
            vec![5; 4096]
        );
        assert_eq!(
            f.fs.write(
                ino,
                At::Offset(FILE_SIZE_MAX),
                Payload::new(FILE_SIZE_MAX, &[1]),
                false
            )
            .await,
            Err(FsError::TooLarge)
        );

        f.fs.truncate(ino, FILE_SIZE_MAX).await.unwrap();
        assert_eq!(
            f.fs.truncate(ino, FILE_SIZE_MAX + 1).await,
            Err(FsError::TooLarge)
        );
    });
}

#[test]
fn a_full_disk_keeps_accepted_writes() {
    run(async {
        let f = fixture(&[600]).await;
        let ino = f.file(b"a").await;
        let mut written = 0u64;
        let error = loop {
            match f
                .fs
                .write_with(ino, At::End, &Payload::new(0, &[3; 65_536]), Terms::NONE)
                .await
            {
                Ok((offset, count)) => {
                    assert_eq!(offset, written);
                    written += count;
                }
                Err(error) => break error,
            }
        };

        assert_eq!(error, FsError::NoSpace);
        assert!(written > 400 * BS);
        let attributes = f.fs.attributes(ino).await.unwrap();
        assert_eq!(attributes.size, written);

        check_blocks(&f, ino, true).await;
        let free = f.disk_free().await;
        assert_eq!(free, 0, "all that fits is written");
        assert!(
            f.fs.write(ino, At::End, Payload::new(0, &[3; 65_536]), false)
                .await
                .is_err()
        );
        assert_eq!(
            f.disk_free().await,
            free,
            "the write releases unused blocks"
        );

        f.fs.truncate(ino, 0).await.unwrap();
        f.fs.write(ino, At::End, Payload::new(0, &[4; 65_536]), false)
            .await
            .unwrap();
    });
}

#[test]
fn truncation_frees_reserved_space() {
    run(async {
        let f = fixture(&[6000]).await;
        let free = f.disk_free().await;
        let ino = f.file(b"a").await;
        for size in [0, 5000, 8192] {
            f.fs.truncate(ino, 0).await.unwrap();
            f.fs.write(
                ino,
                At::Offset(0),
                Payload::new(0, &vec![7; size as usize]),
                false,
            )
            .await
            .unwrap();

            // The cases: few blocks, more blocks than one operation frees, and gaps that give the
            // tree nodes of its own.
            for (len, gaps) in [(40, 1), (1500, 1), (4, 300)] {
                for gap in 0..gaps {
                    let at = (10 + gap * 2 * len) * BS;
                    f.fs.allocate(ino, Allocate::Reserve, at, len * BS, true)
                        .await
                        .unwrap();
                }

                let before = f.fs.attributes(ino).await.unwrap();
                assert!(f.fs.inode(ino).await.unwrap().blocks >= len * gaps + blocks_of(size));
                let after = f.fs.truncate(ino, size).await.unwrap();
                assert!(
                    after.size == size && after.mtime > before.mtime && after.ctime > before.ctime
                );
                assert_eq!(
                    f.fs.read(ino, 0, 9000).await.unwrap().contiguous(),
                    vec![7; size as usize]
                );

                let blocks = f.fs.inode(ino).await.unwrap().blocks;
                // A leaf of the tree can stay.
                assert!(
                    blocks - blocks_of(size) <= u64::from(gaps > 1),
                    "{blocks} after {len} {gaps}"
                );
                assert_eq!(f.disk_free().await, free - 1 - blocks);
                check_blocks(&f, ino, true).await;
            }

            f.disk.record();
            f.fs.truncate(ino, size).await.unwrap();
            assert_eq!(
                f.disk
                    .recorded()
                    .iter()
                    .map(|operation| operation.writes.len())
                    .sum::<usize>(),
                1,
                "nothing to free"
            );
        }
    });
}

#[test]
fn truncation_frees_blocks_in_the_background() {
    run(async {
        let f = fixture(&[6000]).await;
        let free = f.disk_free().await;
        f.fs.free_in_background();
        let ino = f.file(b"a").await;
        let write = |at: u64, byte, blocks: u64| {
            let payload = Payload::new(at * BS, &vec![byte; (blocks * BS) as usize]);
            f.fs.write(ino, At::Offset(at * BS), payload, false)
        };
        let residue = async || f.fs.inode(ino).await.unwrap().flags & RESIDUE;
        for round in 0..3 {
            write(0, 7, 2000).await.unwrap();
            f.fs.truncate(ino, 0).await.unwrap();
            assert_eq!(residue().await, RESIDUE, "most of it is left to free");

            // The second write leaves a hole, and reaches into a part that was not freed either.
            write(0, 8, 100).await.unwrap();
            write(700, 9, 1).await.unwrap();
            assert_eq!(
                residue().await,
                RESIDUE,
                "the writes freed only the blocks in their way"
            );

            if round == 1 {
                f.fs.truncate(ino, 2000 * BS).await.unwrap();
                assert_eq!(residue().await, 0);
            }

            let data =
                f.fs.read(ino, 0, (2000 * BS) as u32)
                    .await
                    .unwrap()
                    .contiguous();
            let expected = |at: usize| {
                if at < 100 {
                    8
                } else if at == 700 {
                    9
                } else {
                    0
                }
            };

            assert!(
                data.chunks(BLOCK_SIZE)
                    .enumerate()
                    .all(|(at, block)| block.iter().all(|byte| *byte == expected(at)))
            );

            f.fs.free_removed().await;
            assert_eq!(residue().await, 0);
            check_blocks(&f, ino, true).await;
            assert!(f.disk_free().await >= free - 110, "its space is free again");
        }
    });
}

#[test]
fn a_write_stores_what_fits() {
    run(async {
        const MIB: u64 = 1 << 20;
        let f = fixture(&[600]).await;
        let ino = f.file(b"a").await;
        let other = f.file(b"b").await;
        f.fs.allocate(other, Allocate::Reserve, 0, 100 * BS, false)
            .await
            .unwrap();

        let write = async |at, len: u64| {
            let payload = Payload::new(0, &vec![9; len as usize]);
            f.fs.write_with(ino, at, &payload, Terms::NONE).await
        };

        // The write has two parts, split at a block boundary. The first part fits.
        let end = f.disk_free().await * BS;
        assert!(end > MIB && end < 2 * MIB);
        assert_eq!(write(At::Offset(100), 2 * MIB).await, Ok((100, end - 100)));

        // If a part does not fit, the write must still use all free blocks.
        for free_space in [1, 2, 3, 10, 100, 255] {
            let size = end - free_space * BS;
            for at in [At::Offset(size - 50), At::End] {
                f.fs.truncate(ino, size).await.unwrap();
                let mut begin = if at == At::End { size } else { size - 50 };
                if at == At::End {
                    // An append writes one piece. The rest is for the next write, wherever the file
                    // ends then.
                    let first = 1 << free_space.ilog2();
                    assert_eq!(
                        write(at, MIB).await,
                        Ok((begin, first * BS)),
                        "{free_space}"
                    );

                    begin += first * BS;
                    while let Ok((offset, count)) = write(at, MIB).await {
                        assert_eq!(offset, begin);
                        begin += count;
                    }
                    assert_eq!(begin, end);
                } else {
                    assert_eq!(
                        write(at, MIB).await,
                        Ok((begin, end - begin)),
                        "{free_space} {at:?}"
                    );
                }

                assert_eq!(f.disk_free().await, 0);
            }
        }

        // Blocks that exist can be overwritten. Beyond them there is no space.
        assert_eq!(
            write(At::Offset(end - BS - 7), 2 * BS).await,
            Ok((end - BS - 7, BS + 7))
        );
        assert_eq!(write(At::Offset(end), 2 * MIB).await, Err(FsError::NoSpace));
        assert_eq!(write(At::End, MIB).await, Err(FsError::NoSpace));

        let attributes = f.fs.attributes(ino).await.unwrap();
        assert_eq!(attributes.size, end);
        check_blocks(&f, ino, true).await;

        // A copy also writes as much as fits.
        f.fs.truncate(ino, end - 3 * BS).await.unwrap();
        assert_eq!(
            f.fs.copy_range(ino, 0, other, 100 * BS, 64 * BS).await,
            Ok(3 * BS)
        );

        // A write of mapped pages does the same.
        f.fs.truncate(ino, end + MIB).await.unwrap();
        f.fs.truncate(other, 100 * BS).await.unwrap();
        assert_eq!(
            write(At::Within(end - 3 * BS), 8 * BS).await,
            Ok((end - 3 * BS, 3 * BS))
        );

        // A write beyond the maximum file size writes what it can.
        f.fs.truncate(ino, 0).await.unwrap();
        let start = FILE_SIZE_MAX / BS * BS - MIB;
        assert_eq!(write(At::Offset(start), 2 * MIB).await, Ok((start, MIB)));
    });
}

#[test]
fn writing_clears_setuid_and_updates_times() {
    run(async {
        let f = fixture(&[600]).await;
        let ino = f.file(b"a").await;
        f.chmod(ino, 0o6775).await;
        let before = f.fs.attributes(ino).await.unwrap();
        f.fs.write(ino, At::End, Payload::new(0, b"x"), false)
            .await
            .unwrap();

        let after = f.fs.attributes(ino).await.unwrap();
        assert_eq!(after.mode & 0o7777, 0o6775);
        assert!(
            after.mtime > before.mtime
                && after.ctime > before.ctime
                && after.data_version > before.data_version
        );

        f.fs.write(ino, At::End, Payload::new(0, b"x"), true)
            .await
            .unwrap();
        let last = f.fs.attributes(ino).await.unwrap();
        assert_eq!(last.mode & 0o7777, 0o775);
        assert!(last.mtime > after.mtime);
    });
}

/// After any crash, each file leads only to its own blocks, and these hold something that was
/// written there.
#[test]
fn crashes_never_share_or_mix_up_blocks() {
    run(async {
        for seed in 0..6u64 {
            let mut random = Prng::new(seed + 1000);
            let f = fixture(&[40_000]).await;
            if seed % 3 == 0 {
                f.fs.free_in_background();
            }

            let files = [f.file(b"a").await, f.file(b"b").await];
            // Start with enough fragments for a tree with leaves of its own.
            if seed % 2 == 1 {
                for i in 0..200u64 {
                    for ino in files {
                        f.fs.write(
                            ino,
                            At::Offset(i * 2 * BS),
                            Payload::new(0, &stamp(ino, i * 2, 0)),
                            false,
                        )
                        .await
                        .unwrap();
                    }
                }
            }

            let base: Image = f.disk.image();
            f.disk.record();
            for round in 1..40u64 {
                let ino = files[random.below(2) as usize];
                let first = random.below(if seed % 2 == 1 { 400 } else { 40 });
                let count = 1 + random.below(if round % 5 == 0 { 60 } else { 4 });
                match random.below(6) {
                    0..3 => {
                        let bytes: Vec<u8> = (first..first + count)
                            .flat_map(|at| stamp(ino, at, round))
                            .collect();
                        f.fs.write(ino, At::Offset(first * BS), Payload::new(0, &bytes), false)
                            .await
                            .unwrap();
                    }
                    3 => {
                        f.fs.allocate(ino, Allocate::Punch, first * BS, count * BS, true)
                            .await
                            .unwrap()
                    }
                    4 => drop(f.fs.truncate(ino, first * BS).await.unwrap()),
                    _ => {
                        f.fs.allocate(
                            ino,
                            Allocate::Reserve,
                            first * BS,
                            count * BS,
                            random.below(2) == 0,
                        )
                        .await
                        .unwrap()
                    }
                }
            }

            let graph = Graph::new(&f.disk.recorded());
            for case in 0..30 {
                let image = graph.image(&base, &graph.random_closed(seed * 10_000 + case));
                let after = f.reopen(&[20_000], image).await;
                for ino in files {
                    check_blocks(&after, ino, false).await;
                    let inode = after.fs.inode(ino).await.unwrap();
                    for at in 0..blocks_of(inode.size) {
                        let data = after
                            .fs
                            .read(ino, at * BS, 4096)
                            .await
                            .unwrap()
                            .contiguous();
                        let is_zero = data.iter().all(|x| *x == 0);
                        assert!(
                            is_zero || data[..16] == stamp(ino, at, 0)[..16],
                            "seed {seed} case {case}: block {at} of {ino}"
                        );
                    }
                }

                // Data that was appended, but did not become part of the file, must not show when
                // the file grows.
                for ino in files {
                    let size = after.fs.inode(ino).await.unwrap().size;
                    let end = size + 300 * BS;
                    match case % 3 {
                        0 => drop(after.fs.truncate(ino, end).await.unwrap()),
                        1 => drop(
                            after
                                .fs
                                .write(ino, At::Offset(end), Payload::new(0, b"x"), false)
                                .await
                                .unwrap(),
                        ),
                        _ => after
                            .fs
                            .allocate(ino, Allocate::Reserve, 0, end, false)
                            .await
                            .unwrap(),
                    }

                    let grown = after
                        .fs
                        .read(ino, size, (end - size) as u32)
                        .await
                        .unwrap()
                        .contiguous();
                    assert!(
                        grown.iter().all(|x| *x == 0),
                        "seed {seed} case {case}: old data in a file that has grown"
                    );
                    check_blocks(&after, ino, false).await;
                }

                // The files must remain usable: all blocks can be removed, and none is freed twice.
                for ino in files {
                    after
                        .fs
                        .allocate(ino, Allocate::Punch, 37 * BS, 90 * BS, true)
                        .await
                        .unwrap();
                    after
                        .fs
                        .write(
                            ino,
                            At::Offset(30 * BS),
                            Payload::new(0, &stamp(ino, 30, 99)),
                            false,
                        )
                        .await
                        .unwrap();

                    check_blocks(&after, ino, false).await;
                    after.fs.truncate(ino, 5 * BS).await.unwrap();
                    after.fs.truncate(ino, 500 * BS).await.unwrap();
                    let beyond = after
                        .fs
                        .read(ino, 5 * BS, 495 * 4096)
                        .await
                        .unwrap()
                        .contiguous();

                    assert!(
                        beyond.iter().all(|x| *x == 0),
                        "old data beyond the end came back"
                    );
                    check_blocks(&after, ino, false).await;
                }

                after.unlink(b"a").await;
                after.unlink(b"b").await;
            }
        }
    });
}

/// A block whose first 16 bytes say where it belongs.
fn stamp(ino: Ino, at: u64, round: u64) -> [u8; BLOCK_SIZE] {
    let mut block = [round as u8; BLOCK_SIZE];
    block[..8].copy_from_slice(&ino.0.to_le_bytes());
    block[8..16].copy_from_slice(&at.to_le_bytes());
    block
}

#[test]
fn extended_attributes_match_a_map() {
    use crate::ops::xattr::SetMode;
    run(async {
        let f = fixture(&[2000]).await;
        let free = f.disk_free().await;
        let ino = f.file(b"a").await;
        let fs = &f.fs;
        let mut model: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
        let mut random = Prng::new(5);
        for _ in 0..400 {
            let name = format!("user.{}", random.below(12)).into_bytes();
            let len = [0, 3, 40, 200, 5000, 65_536][random.below(6) as usize];
            let value = some_bytes(&mut random, len);
            let total: usize = model.values().map(Vec::len).sum();
            match random.below(4) {
                0 => {
                    let expected = if model.remove(&name).is_some() {
                        Ok(())
                    } else {
                        Err(FsError::NoData)
                    };
                    assert_eq!(fs.remove_xattr(ino, &name).await, expected);
                }
                1 => {
                    let expected = if model.contains_key(&name) {
                        Err(FsError::Exists)
                    } else {
                        Ok(())
                    };
                    if total < 150_000 {
                        assert_eq!(
                            fs.set_xattr(ino, &name, &value, SetMode::Create).await,
                            expected
                        );
                        model.entry(name).or_insert(value);
                    }
                }
                _ if total < 150_000 => {
                    fs.set_xattr(ino, &name, &value, SetMode::Any)
                        .await
                        .unwrap();
                    model.insert(name, value);
                }
                _ => {
                    let name = name.clone();
                    let expected = model.get(&name).cloned().ok_or(FsError::NoData);
                    assert_eq!(fs.get_xattr(ino, &name).await, expected);
                }
            }
        }

        let list = fs.list_xattr(ino, true).await.unwrap();
        let names: Vec<&[u8]> = list.split(|b| *b == 0).filter(|n| !n.is_empty()).collect();
        assert_eq!(names, model.keys().map(Vec::as_slice).collect::<Vec<_>>());
        for (name, value) in &model {
            assert_eq!(&fs.get_xattr(ino, name).await.unwrap(), value);
        }

        let object = ObjectId::Inode(ino.0);
        assert_eq!(fs.inode(ino).await.unwrap().object(), object);
        check_blocks(&f, ino, true).await;

        // Fill all blocks to the last byte. Each attribute costs its value, its name and five more
        // bytes.
        for name in model.keys() {
            fs.remove_xattr(ino, name).await.unwrap();
        }
        for name in [b"user.a", b"user.b", b"user.c"] {
            fs.set_xattr(ino, name, &[7; 65_536], SetMode::Any)
                .await
                .unwrap();
        }

        let left = 259_072 - 3 * (65_536 + 6 + 5) - (6 + 5);
        let last = vec![8; left + 1];
        assert_eq!(
            fs.set_xattr(ino, b"user.d", &last, SetMode::Any).await,
            Err(FsError::NoSpace)
        );

        fs.set_xattr(ino, b"user.d", &last[1..], SetMode::Any)
            .await
            .unwrap();
        assert_eq!(fs.get_xattr(ino, b"user.d").await.unwrap(), &last[1..]);
        assert_eq!(
            fs.set_xattr(ino, b"user.x", &vec![0; 65_537], SetMode::Any)
                .await,
            Err(FsError::TooBig)
        );

        fs.set_xattr(ino, b"trusted.t", b"1", SetMode::Any)
            .await
            .unwrap();
        assert!(
            !fs.list_xattr(ino, false)
                .await
                .unwrap()
                .starts_with(b"trusted")
        );
        f.unlink(b"a").await;
        assert_eq!(f.disk_free().await, free);
    });
}

/// Number of contiguous extents that a file occupies on the disk.
async fn pieces(f: &Fixture, ino: Ino) -> usize {
    let inode = f.fs.inode(ino).await.unwrap();
    let runs = extent::map(Source::disk(&f.disk), &inode, 0, u64::MAX)
        .await
        .unwrap();
    runs.len()
}

#[tokio::test]
async fn opening_resumes_an_interrupted_truncation() {
    let f = fixture(&[6000]).await;
    let free = f.disk_free().await;
    f.fs.free_in_background();
    let ino = f.file(b"a").await;
    f.fs.write(
        ino,
        At::Offset(0),
        Payload::new(0, &vec![7; 2000 * BLOCK_SIZE]),
        false,
    )
    .await
    .unwrap();

    f.fs.truncate(ino, 0).await.unwrap();
    // The daemon exits before it has freed the blocks.
    let f = f.reopen(&[6000], f.disk.image()).await;
    f.fs.free_in_background();
    assert!(!f.fs.free_removed().await && f.disk_free().await < free - 1000);

    f.fs.open(ino, crate::OpenFlags::default()).await.unwrap();
    assert!(f.fs.free_removed().await);
    assert_eq!(f.disk_free().await, free - 1);
}

#[tokio::test]
async fn reserved_blocks_are_not_written() {
    let f = fixture(&[6000]).await;
    let ino = f.file(b"a").await;
    f.fs.write(ino, At::Offset(0), Payload::new(0, b"begin"), false)
        .await
        .unwrap();
    f.disk.record();
    f.fs.allocate(ino, Allocate::Reserve, 0, 2000 * BS, false)
        .await
        .unwrap();

    let writes: Vec<Write> = f
        .disk
        .recorded()
        .into_iter()
        .flat_map(|operation| operation.writes)
        .collect();
    let is_written = |write: &&Write| write.class.is_data() && write.content != Content::Zeros;
    assert_eq!(
        writes.iter().filter(is_written).count(),
        1,
        "the bytes that were in the inode"
    );
    assert_eq!(
        (
            f.fs.attributes(ino).await.unwrap().blocks512,
            pieces(&f, ino).await
        ),
        (16_000, 2)
    );

    f.fs.write(
        ino,
        At::Offset(700 * BS),
        Payload::new(700 * BS, b"middle"),
        false,
    )
    .await
    .unwrap();

    let data =
        f.fs.read(ino, 0, (2000 * BS) as u32)
            .await
            .unwrap()
            .contiguous();
    let mut expected = vec![0; 2000 * BLOCK_SIZE];
    expected[..5].copy_from_slice(b"begin");
    expected[700 * BLOCK_SIZE..][..6].copy_from_slice(b"middle");
    assert!(data == expected);
    check_blocks(&f, ino, true).await;
}

#[tokio::test]
async fn appends_make_one_extent() {
    let f = fixture(&[40_000]).await;
    for (name, len) in [(b"small", 4096), (b"large", 1 << 20)] {
        let ino = f.file(name).await;
        for at in (0..20).map(|n| n * len) {
            f.fs.write(
                ino,
                At::Offset(at),
                Payload::new(at, &vec![7; len as usize]),
                false,
            )
            .await
            .unwrap();
            // Create inodes beside the file's blocks.
            f.file(format!("{len}-{at}").as_bytes()).await;
        }

        assert_eq!(pieces(&f, ino).await, 1);
    }
}

#[tokio::test]
async fn only_times_overtake_overwritten_data() {
    let f = fixture(&[256, 256, 256]).await;
    let ino = f.file(b"large").await;
    f.fs.write(
        ino,
        At::Offset(0),
        Payload::new(0, &vec![1; 400 * BLOCK_SIZE]),
        false,
    )
    .await
    .unwrap();

    let elsewhere = f
        .disk
        .image()
        .into_iter()
        .find(|(block, (tag, _))| tag.kind == Kind::Data && block.mirror != ino.block().mirror);
    let (_, (tag, _)) = elsewhere.unwrap();
    f.disk.record();
    f.fs.write(
        ino,
        At::Offset(tag.offset * BS),
        Payload::new(0, &[2; BLOCK_SIZE]),
        false,
    )
    .await
    .unwrap();

    f.chmod(ino, 0o600).await;
    let graph = Graph::new(&f.disk.recorded());
    let [data, times, mode] = [0, 1, 2];
    assert_eq!(graph.versions.len(), 3);
    assert!(!graph.closure([times]).contains(&data) && graph.closure([mode]).contains(&data));
}
