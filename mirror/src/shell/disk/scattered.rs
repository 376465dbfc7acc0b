//! Reads scattered blocks of a device with few calls.

use crate::api::BlockDevice;
use crate::shell::tasks::parallel;
use bytes::Bytes;
use cluster::{BLOCK_SIZE, BoxFuture};
use std::io;

/// Maximum number of blocks per read.
pub(super) const CHUNK: u64 = 256;
/// Number of parallel reads.
const READ_PARALLEL: usize = 8;

/// Reads sorted blocks of an area that begins at `start`, neighbours together. If such a read
/// fails, `read_one` reads each of its blocks, so that a bad sector does not hide its neighbours.
pub(super) async fn read_scattered<'a, N: Copy + Into<u64>>(
    device: &dyn BlockDevice,
    start: u64,
    blocks: &[N],
    read_one: impl Fn(u64) -> BoxFuture<'a, io::Result<Bytes>>,
) -> Vec<(N, io::Result<Bytes>)> {
    let place = |block: &N| start + (*block).into();
    let runs: Vec<&[N]> = blocks
        .chunk_by(|a, b| place(a) + 1 == place(b))
        .flat_map(|run| run.chunks(CHUNK as usize))
        .collect();
    let reads = runs
        .iter()
        .map(|run| device.read(place(&run[0]), run.len()))
        .collect();
    let mut all = Vec::with_capacity(blocks.len());
    for (run, read) in runs.into_iter().zip(parallel(READ_PARALLEL, reads).await) {
        for (i, block) in run.iter().enumerate() {
            let one = match &read {
                Ok(bytes) => Ok(bytes.slice(i * BLOCK_SIZE..(i + 1) * BLOCK_SIZE)),
                Err(_) => read_one(place(block)).await,
            };
            all.push((*block, one));
        }
    }

    all
}
