//! Keeps a file in order on the disks, although a program fills its holes at random.
//!
//! Each aligned MiB of such a file gets an aligned MiB of a mirror, its *window*. The blocks that
//! the file already has there show where the window is. So nothing else is stored.

use super::{BS, blocks_of};
use crate::Result;
use crate::store::extent;
use crate::store::inode::Inode;
use crate::store::transaction::Source;
use cluster::BlockNo;
use sld::{InWindow, RUN_MAX, RUN_MIN};

/// A smaller file costs few seeks in any order.
const SIZE_MIN: u64 = 4 << 20;
/// Size of a window, in blocks.
const WINDOW: u64 = RUN_MAX as u64;

/// The place for `count` new blocks from the file's block `at` on. Returns `None` if the usual
/// place keeps the file in order.
pub(super) async fn place(
    source: Source<'_>,
    inode: &Inode,
    at: u64,
    count: u32,
    has_contents: bool,
) -> Result<Option<InWindow>> {
    let appends = (inode.size / BS..=blocks_of(inode.size)).contains(&at);
    if !has_contents || appends || count >= RUN_MAX || inode.size.max(at * BS) < SIZE_MIN {
        return Ok(None);
    }

    let first = at - at % WINDOW;
    let offset = (at % WINDOW) as u32;
    let around = extent::map(source, inode, first.saturating_sub(1), first + WINDOW).await?;
    let inside = || {
        around
            .iter()
            .filter_map(|run| run.clip(first, first + WINDOW))
    };
    if let Some(run) = inside().find(|run| u64::from(run.start.index) % WINDOW == run.at % WINDOW) {
        let window_start = run.start.index - run.start.index % RUN_MAX;
        let block = BlockNo::new(run.start.mirror, window_start + offset);
        return Ok(Some(InWindow::At(block)));
    }

    let is_stream = count >= RUN_MIN && offset == 0 && (at == 0 || !around.is_empty());
    Ok((inside().next().is_none() && !is_stream).then_some(InWindow::New(offset)))
}
