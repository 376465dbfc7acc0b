//! Damages random blocks of a small file system. Whatever the damage, nothing may panic or run
//! forever, and no check or repair may add damage.
//!
//! `FS_DAMAGE_SEEDS=100..2100 cargo test --release random_damage` runs a different range of seeds.
//! `FS_DAMAGE_FILES` sets the size of the image.

use crate::ops::Detail;
use crate::ops::data::{At, Payload};
use crate::ops::tests::{ROOT, clock, fresh};
use crate::ops::xattr::SetMode;
use crate::ops::{FileSystem, NewNode};
use crate::{DirEntry, FileKind};
use bytes::Bytes;
use cluster::prng::Prng;
use cluster::{BLOCK_SIZE, BlockNo};
use sld::testing::{Image, MemoryDisk};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Number of files in the image.
fn files() -> usize {
    std::env::var("FS_DAMAGE_FILES").map_or(600, |files| files.parse().unwrap())
}

fn sizes() -> [u32; 2] {
    [7 * files() as u32; 2]
}

/// An image of a file system, and an older one.
async fn images() -> (Image, Image) {
    let fs = fresh(&sizes()).await;
    let mut dirs = vec![fs.root()];
    let mut older = None;
    for i in 0..files() {
        let dir = dirs[i * 7 % dirs.len()];
        let name = format!("{i:0>60}");
        if i % 12 == 0 {
            dirs.push(
                fs.make(&ROOT, dir, name.as_bytes(), NewNode::Directory, 0o755)
                    .await
                    .unwrap()
                    .ino,
            );
            continue;
        }

        let file = fs
            .make(&ROOT, dir, name.as_bytes(), NewNode::File, 0o644)
            .await
            .unwrap()
            .ino;

        // Most files are small. Some have a tree of extents, because every second block is a hole.
        let blocks = if i % 50 == 1 { 150 } else { 1 };
        for block in 0..blocks {
            let data = vec![i as u8; 100 + i * 13 % 5000];
            fs.write(
                file,
                At::Offset(block * 2 * BLOCK_SIZE as u64),
                Payload::new(0, &data),
                false,
            )
            .await
            .unwrap();
        }

        if i % 5 == 0 {
            fs.set_xattr(file, b"user.x", &vec![7; i % 600 * 9], SetMode::Any)
                .await
                .unwrap();
            fs.link(file, dirs[i % dirs.len()], format!("link{i}").as_bytes())
                .await
                .unwrap();
        }

        if i == files() / 3 * 2 {
            older = Some(fs.memory().image());
        }
    }

    (fs.memory().image(), older.unwrap())
}

/// The readable files, by path, with their contents.
type Files = BTreeMap<String, (crate::Ino, Bytes)>;

async fn read_all(fs: &FileSystem) -> Files {
    let mut files = Files::new();
    let mut seen = BTreeSet::from([fs.root()]);
    let mut pending = vec![(fs.root(), String::new())];
    while let Some((dir, path)) = pending.pop() {
        let mut entries: Vec<DirEntry> = Vec::new();
        let mut sink = |entry| {
            entries.push(entry);
            entries.len() < 10_000
        };
        let _ = fs
            .read_directory_unnoticed(dir, 2, &mut sink, Detail::Attributes)
            .await;

        for entry in entries {
            let path = format!("{path}/{}", String::from_utf8_lossy(&entry.name));
            if entry.kind == FileKind::Directory {
                if seen.insert(entry.ino) {
                    pending.push((entry.ino, path));
                }
            } else if fs.lookup(dir, &entry.name).await.is_ok()
                && let Ok(data) = fs.read_unnoticed(entry.ino, 0, 2 << 20).await
            {
                files.insert(path, (entry.ino, data.contiguous()));
            }
        }
    }

    files
}

/// Damages some blocks. Returns the owners of those that still have valid checksums.
fn damage(disk: &MemoryDisk, image: &Image, older: &Image, random: &mut Prng) -> Vec<u64> {
    let blocks: Vec<BlockNo> = image.keys().copied().collect();
    let mut hit = Vec::new();
    for _ in 0..=random.below(6) {
        let block = blocks[random.below(blocks.len() as u64) as usize];
        let (tag, data) = &image[&block];
        let mut bytes = data.to_vec();
        match random.below(6) {
            0..=2 => {
                disk.damage(block);
                continue;
            }
            3 => {
                for _ in 0..=random.below(8) {
                    // Most fields are at the beginning.
                    let most = if random.below(2) == 0 {
                        256
                    } else {
                        BLOCK_SIZE as u64
                    };
                    bytes[random.below(most) as usize] = random.below(256) as u8;
                }
            }
            4 => match older.get(&block) {
                Some((tag, data)) => {
                    disk.overwrite(block, *tag, data.clone());
                    hit.push(tag.owner);
                    continue;
                }
                None => bytes.fill(0),
            },
            _ => {
                bytes = image[&blocks[random.below(blocks.len() as u64) as usize]]
                    .1
                    .to_vec()
            }
        }

        hit.push(tag.owner);
        disk.overwrite(block, *tag, Bytes::from(bytes));
    }

    hit
}

/// Returns whether the check has found damage.
async fn survive(seed: u64, image: &Image, older: &Image) -> bool {
    let disk = MemoryDisk::from_image(&sizes(), image.clone());
    let mut random = Prng::new(seed);
    let hit = damage(&disk, image, older, &mut random);
    let is_known = hit.is_empty();
    let fs = FileSystem::open_damaged(Arc::new(disk.clone()), clock()).await;
    let before = read_all(&fs).await;
    let found = fs.report().await;
    let left = fs
        .repair_all()
        .await
        .unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    let has_key = fs.superblock().hash_key != [0; 16];

    assert!(
        left.is_sound() || !is_known || !has_key,
        "seed {seed}: the repair leaves {:?}",
        left.issues
    );

    let after = read_all(&fs).await;
    for (path, (ino, data)) in &before {
        if after.get(path).is_none_or(|(_, now)| now != data) {
            // Damage with a valid checksum may cost an intact file its path, but never its
            // contents.
            let now = fs
                .read_unnoticed(*ino, 0, 2 << 20)
                .await
                .map(|now| now.contiguous());
            assert!(
                !is_known && (hit.contains(&ino.0) || now.as_ref() == Ok(data)),
                "seed {seed}: the repair has lost {path}"
            );
        }
    }

    !found.is_sound()
}

#[tokio::test]
async fn checks_and_repairs_survive_random_damage() {
    let seeds = std::env::var("FS_DAMAGE_SEEDS").unwrap_or_else(|_| "0..25".into());
    let (from, to) = seeds.split_once("..").expect("a range of seeds");
    let (image, older) = images().await;
    let seeds = from.parse().unwrap()..to.parse().unwrap();
    let mut damaged = 0;
    for seed in seeds.clone() {
        damaged += u64::from(survive(seed, &image, &older).await);
    }
    assert!(
        damaged * 4 > seeds.end - seeds.start,
        "only {damaged} seeds do any damage"
    );
}
