//! Runs all short sequences of operations on names, data and attributes, and mounts every state
//! that a crash can leave.
//!
//! - Each name leads to an inode that it had at some time, and a name that always existed still
//!   does.
//! - Each file has a size that it had at some time, and only bytes that it had there.
//! - A file that grows afterwards shows zeros.
//! - The check finds no damage. One run of the collector leaves nothing to find, and changes no
//!   file.
//! - A repair then changes nothing.
//!
//! `PULSAR_CRASH_LENGTH` sets the number of operations; the default is 2. `crash` checks names and
//! fsync more closely.

use super::{ROOT, fresh};
use crate::ops::data::{Allocate, At, Payload};
use crate::ops::xattr::SetMode;
use crate::ops::*;
use crate::testing::crash::Graph;
use crate::upkeep::gc::GcOptions;
use sld::testing::{Image, MemoryDisk};
use std::sync::Arc;

const SIZES: [u32; 1] = [96];
pub(crate) const OPERATIONS: usize = 16;

type Fs = FileSystem;
/// For each name: the generation of its inode, and the contents if it is a file.
type Tree = Vec<Option<(u64, Bytes)>>;

fn places(fs: &Fs, dir: Ino) -> [(Ino, &'static [u8]); 3] {
    [(fs.root(), b"a"), (fs.root(), b"b"), (dir, b"c")]
}

pub(crate) async fn perform(fs: &Fs, dir: Ino, operation: usize, byte: u8) -> Result<()> {
    let [a, b, c] = places(fs, dir);
    let file = fs.lookup(a.0, a.1).await.map(|found| found.ino);
    let rename = async |from: (Ino, &[u8]), to: (Ino, &[u8]), flags| {
        fs.rename(&ROOT, from.0, from.1, to.0, to.1, flags).await
    };
    match operation {
        0 => fs
            .make(&ROOT, b.0, b.1, NewNode::File, 0o644)
            .await
            .map(drop),
        1 => fs
            .make(&ROOT, c.0, c.1, NewNode::Directory, 0o755)
            .await
            .map(drop),
        2 => fs
            .make(&ROOT, b.0, b.1, NewNode::Symlink(b"a"), 0o777)
            .await
            .map(drop),
        3 => fs.link(file?, c.0, c.1).await.map(drop),
        4 => rename(a, c, RenameFlags::Replace).await,
        5 => rename(b, a, RenameFlags::Replace).await,
        6 => rename(a, c, RenameFlags::Exchange).await,
        7 => fs.unlink(&ROOT, a.0, a.1).await,
        8 => fs.rmdir(&ROOT, c.0, c.1).await,
        9 => fs
            .write(
                file?,
                At::Offset(3000),
                Payload::new(3000, &[byte; 1500]),
                false,
            )
            .await
            .map(drop),
        10 => fs
            .write(file?, At::End, Payload::new(0, &[byte; 4000]), false)
            .await
            .map(drop),
        11 => fs.truncate(file?, 100).await.map(drop),
        12 => fs.truncate(file?, 12_000).await.map(drop),
        13 => {
            fs.allocate(file?, Allocate::Reserve, 8192, 8192, true)
                .await
        }
        14 => fs.allocate(file?, Allocate::Punch, 0, 4500, true).await,
        _ => {
            fs.set_xattr(file?, b"user.x", &[byte; 2000], SetMode::Any)
                .await
        }
    }
}

async fn tree(fs: &Fs, dir: Ino) -> Tree {
    let mut tree = Vec::new();
    for (dir, name) in places(fs, dir) {
        tree.push(match fs.lookup(dir, name).await {
            Ok(found) if found.kind != crate::FileKind::File => {
                Some((found.generation, Bytes::new()))
            }
            Ok(found) => Some((
                found.generation,
                fs.read_unnoticed(found.ino, 0, 1 << 20)
                    .await
                    .unwrap()
                    .contiguous(),
            )),
            Err(error) => (error != FsError::NotFound).then(|| panic!("{error}")),
        });
    }

    tree
}

/// Mounts an image. Each `life` is later than the one before, so generations never repeat.
async fn mount(image: Image, life: i64) -> Fs {
    let clock = Arc::new(move || Time {
        seconds: 3_000_000_000 + life,
        nanos: 0,
    });
    FileSystem::mount(Arc::new(MemoryDisk::from_image(&SIZES, image)), clock)
        .await
        .unwrap()
}

async fn check_state(image: Image, dir: Ino, archive: &[Tree], context: &str) {
    let fs = mount(image.clone(), 2).await;
    let found = tree(&fs, dir).await;
    let generation =
        |place: &Option<(u64, Bytes)>| place.as_ref().map(|(generation, _)| *generation);
    for (at, place) in found.iter().enumerate() {
        assert!(
            archive
                .iter()
                .any(|tree| generation(&tree[at]) == generation(place)),
            "name {at} after {context}"
        );

        let Some((inode, bytes)) = place else {
            continue;
        };

        let versions: Vec<&Bytes> = archive
            .iter()
            .flatten()
            .flatten()
            .filter(|old| old.0 == *inode)
            .map(|old| &old.1)
            .collect();
        assert!(
            versions.iter().any(|old| old.len() == bytes.len()),
            "size of {at} after {context}"
        );

        let was_there = |(offset, byte)| {
            versions
                .iter()
                .any(|old| old.get(offset).unwrap_or(&0) == byte)
        };
        assert!(
            versions.contains(&bytes) || bytes.iter().enumerate().all(was_there),
            "bytes of {at} after {context}"
        );
    }

    let report = fs.report().await;
    assert!(report.is_sound(), "{:?} after {context}", report.issues);
    fs.collect(GcOptions::default(), &mut |_| true)
        .await
        .unwrap();

    let collected = fs.memory().image();
    let report = fs.repair_all().await.unwrap();
    assert!(
        report.is_clean() && tree(&fs, dir).await == found,
        "{:?} after {context}",
        report.issues
    );
    assert!(
        fs.memory().image() == collected,
        "one run of the collector leaves work after {context}"
    );

    let fs = mount(image, 2).await;
    for (dir, name) in places(&fs, dir) {
        if let Ok(file) = fs.lookup(dir, name).await
            && fs.truncate(file.ino, file.size + 20_000).await.is_ok()
        {
            let grown = fs
                .read_unnoticed(file.ino, file.size, 20_000)
                .await
                .unwrap()
                .contiguous();
            assert!(grown[..] == [0; 20_000], "old bytes after {context}");
        }
    }
}

#[tokio::test]
async fn every_crash_of_short_workloads_is_harmless() {
    let length = std::env::var("PULSAR_CRASH_LENGTH").map_or(2, |length| length.parse().unwrap());
    let fs = fresh(&SIZES).await;
    let dir = fs
        .make(&ROOT, fs.root(), b"dir", NewNode::Directory, 0o755)
        .await
        .unwrap()
        .ino;
    let file = fs
        .make(&ROOT, fs.root(), b"a", NewNode::File, 0o644)
        .await
        .unwrap()
        .ino;

    fs.write(file, At::Offset(0), Payload::new(0, &[9; 5000]), false)
        .await
        .unwrap();
    let base = fs.memory().image();
    let mut workloads = 0;
    let mut states = 0;

    // The crash states of a sequence include those of its beginnings.
    'workloads: for number in 0..OPERATIONS.pow(length) {
        let operations: Vec<usize> = (0..length)
            .map(|digit| number / OPERATIONS.pow(digit) % OPERATIONS)
            .collect();
        let fs = mount(base.clone(), 1).await;
        let mut archive = vec![tree(&fs, dir).await];
        fs.memory().record();

        for (operation, byte) in operations.iter().zip(1..) {
            if perform(&fs, dir, *operation, byte).await.is_err() {
                continue 'workloads;
            }
            archive.push(tree(&fs, dir).await);
        }

        let graph = Graph::new(&fs.memory().recorded());
        for state in graph.all_closed(100_000).expect("few enough states") {
            check_state(
                graph.image(&base, &state),
                dir,
                &archive,
                &format!("{operations:?}, versions {state:?}"),
            )
            .await;
            states += 1;
        }

        workloads += 1;
    }

    println!("{workloads} workloads, {states} crash states");
    assert!(states > 10 * workloads && workloads > 100);
}
