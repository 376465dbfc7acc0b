//! All nodes write one file in large pieces, so that their data goes early or relocates. Each node
//! has a *segment* of it, and reads all.
//!
//! A node always writes its whole segment with the pattern of a version. A read must return:
//! - in each block a version that has begun, and that is not older than the last one with an fsync
//! - one version in all blocks, and none before the last one whose write has returned, unless the
//!   writer has been in doubt since
//!
//! Excludes: the faults (`concurrent`), and the late acknowledgements that prolong the time before
//! a link (`taps`).

use super::concurrent::Shared;
use cluster::BLOCK_SIZE;
use cluster::testing::Rng;
use fs::ops::OpenFlags;
use fs::ops::data::{Allocate, At, Payload};
use fs::{Caller, FileSystem, Ino, NewNode};
use oracle::op::{errno, pattern};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// Neighbours share a block.
const LEN: usize = 270_000;

/// Version 0 is all zeros.
#[derive(Clone, Copy, Debug, Default)]
struct Segment {
    begun: u32,
    synced: u32,
    /// The last version whose write has returned, with the number of its node's doubts before it.
    written: Option<(u32, u64)>,
}

/// The file, and the past of each node's segment.
pub(super) struct Segments {
    pub(super) ino: Ino,
    /// Data goes early only if the nodes open the file. Otherwise the overwrites relocate.
    goes_early: bool,
    all: Vec<Mutex<Segment>>,
}

/// The bytes of a version from an offset in its segment on.
fn bytes_of(node: usize, version: u32, from: usize, len: usize) -> Vec<u8> {
    if version == 0 {
        vec![0; len]
    } else {
        pattern(1 << 31 | (node as u32) << 20 | version, from as u64, len)
    }
}

impl Segments {
    pub(super) async fn make(
        fs: &FileSystem,
        nodes: usize,
        goes_early: bool,
    ) -> fs::Result<Arc<Segments>> {
        let ino = fs
            .make(
                &Caller::default(),
                fs.root(),
                b"segments",
                NewNode::File,
                0o644,
            )
            .await?
            .ino;

        fs.sync().await?;
        Ok(Arc::new(Segments {
            ino,
            goes_early,
            all: (0..nodes).map(|_| Mutex::default()).collect(),
        }))
    }

    /// The program of one node.
    pub(super) async fn work(
        self: Arc<Self>,
        shared: Arc<Shared>,
        node: usize,
        fs: Arc<FileSystem>,
        mut rng: Rng,
    ) {
        let mut is_open = false;
        loop {
            let done = match rng.below(8) {
                _ if self.goes_early && !is_open => {
                    let opened = fs
                        .open(
                            self.ino,
                            OpenFlags {
                                read: true,
                                write: true,
                                append: false,
                            },
                        )
                        .await;
                    opened.map(|_| is_open = true)
                }
                0 => {
                    fs.allocate(
                        self.ino,
                        Allocate::Reserve,
                        (node * LEN) as u64,
                        LEN as u64,
                        true,
                    )
                    .await
                }
                1 | 2 => {
                    self.read(
                        &shared,
                        node,
                        &fs,
                        rng.below(self.all.len() as u64) as usize,
                    )
                    .await
                }
                _ => self.write(&shared, node, &fs, rng.percent(30)).await,
            };

            if let Err(error) = done
                && (error.errno() != errno::EIO || shared.sure_since(node) == Some(0))
            {
                shared.fail(format!(
                    "n{}: a call on the segments fails: {error}",
                    node + 1
                ));
            }

            tokio::time::sleep(Duration::from_millis(rng.below(1200))).await;
        }
    }

    async fn write(
        &self,
        shared: &Shared,
        node: usize,
        fs: &FileSystem,
        syncs: bool,
    ) -> fs::Result<()> {
        let segment = &self.all[node];
        let doubts = shared.sure_since(node);
        let offset = (node * LEN) as u64;
        segment.lock().begun += 1;

        let version = segment.lock().begun;
        fs.write(
            self.ino,
            At::Offset(offset),
            Payload::new(offset, &bytes_of(node, version, 0, LEN)),
            false,
        )
        .await?;
        segment.lock().written = doubts.map(|doubts| (version, doubts));
        shared.count("segment written");

        if syncs {
            fs.fsync(self.ino, true).await?;
            // Another call may have got the report of a loss.
            if doubts.is_some() && doubts == shared.sure_since(node) {
                segment.lock().synced = version;
            }
        }
        Ok(())
    }

    /// Reads the segment of `owner` on `node`, and judges it.
    pub(super) async fn read(
        &self,
        shared: &Shared,
        node: usize,
        fs: &FileSystem,
        owner: usize,
    ) -> fs::Result<()> {
        let before = *self.all[owner].lock();
        let mut bytes = Vec::from(
            fs.read_unnoticed(self.ino, (owner * LEN) as u64, LEN as u32)
                .await?
                .contiguous(),
        );
        bytes.resize(LEN, 0);

        let written = before
            .written
            .filter(|(_, doubts)| Some(*doubts) == shared.sure_since(owner));
        let floor = written.map_or(before.synced, |(version, _)| version);
        let begun = self.all[owner].lock().begun;
        let mut versions = Vec::new();
        let mut from = 0;
        while from < LEN {
            let len = (BLOCK_SIZE - (owner * LEN + from) % BLOCK_SIZE).min(LEN - from);
            let is_it =
                |version: &u32| bytes[from..][..len] == bytes_of(owner, *version, from, len);
            versions.push(
                versions
                    .last()
                    .copied()
                    .flatten()
                    .into_iter()
                    .chain((0..=begun).rev())
                    .find(is_it),
            );
            from += len;
        }

        versions.dedup();
        if versions.iter().any(|version| *version < Some(floor))
            || written.is_some() && versions.len() > 1
        {
            shared.fail(format!(
                "n{}: the segment of n{} has {versions:?} after {before:?}",
                node + 1,
                owner + 1
            ));
        }

        shared.count("segment read");
        Ok(())
    }
}
