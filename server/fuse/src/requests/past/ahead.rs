//! Reads ahead of the sequential readers of snapshots. The disk's own read-ahead needs tokens,
//! which a snapshot does not take.
//!
//! Invariant: a mount keeps at most `PIECES_MAX` pieces, and none for long.

use super::site::Site;
use crate::kernel::snapshot_nodes::node_in;
use bytes::Bytes;
use cluster::Epoch;
use cluster::config::SnapshotPoint;
use fs::ops::Streams;
use fs::{Ino, Result};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;

const PIECE_BYTES: u64 = 1 << 20;
const PIECES_MAX: usize = 64;
/// How long a piece waits for its reader.
const KEPT: Duration = Duration::from_secs(2);

/// A snapshot, the epoch of the last revert, a file, and the number of a piece.
type Key = (SnapshotPoint, Epoch, Ino, u64);

struct Piece {
    data: Arc<OnceCell<Bytes>>,
    /// The bytes that no request has asked for yet.
    unread: u64,
}

/// The readers of one mount, and the pieces that they will want.
#[derive(Default)]
pub(crate) struct Ahead {
    streams: Streams,
    pieces: Mutex<BTreeMap<Key, Piece>>,
}

async fn fetch(site: &Site, offset: u64, length: u64) -> Result<Bytes> {
    Ok(site
        .view
        .read_unnoticed(site.ino, offset, length as u32)
        .await?
        .contiguous())
}

impl Ahead {
    /// Reads up to `length` bytes of a file, in parts.
    pub(super) async fn read(
        self: &Arc<Self>,
        site: &Site,
        offset: u64,
        length: u32,
    ) -> Result<Vec<Bytes>> {
        let size = site.view.attributes(site.ino).await?.size;
        let end = offset.saturating_add(length.into()).min(size);
        if let Some((from, to)) =
            self.streams
                .advance(node_in(site.slot, site.ino).0, offset.min(end), end, size)
        {
            for index in from.div_ceil(PIECE_BYTES)..to.div_ceil(PIECE_BYTES) {
                self.begin(site, index, size);
            }
        }

        let mut parts = Vec::new();
        let mut at = offset;
        while at < end {
            let index = at / PIECE_BYTES;
            let within = at % PIECE_BYTES;
            let length = (end - at).min(PIECE_BYTES - within);
            let piece = match self.take((site.number, site.revert.epoch, site.ino, index), length) {
                Some(data) => data
                    .get_or_try_init(|| fetch(site, at - within, PIECE_BYTES))
                    .await
                    .ok()
                    .cloned(),
                None => None,
            };
            parts.push(match piece {
                Some(piece) => piece.slice(within as usize..(within + length) as usize),
                // Damage in the rest of a piece must not fail this read.
                None => fetch(site, at, length).await?,
            });
            at += length;
        }

        Ok(parts)
    }

    /// Starts to fetch a piece of a file of this size, if there is space.
    fn begin(self: &Arc<Self>, site: &Site, index: u64, size: u64) {
        let key = (site.number, site.revert.epoch, site.ino, index);
        let offset = index * PIECE_BYTES;
        let mut pieces = self.pieces.lock();
        if pieces.len() >= PIECES_MAX || pieces.contains_key(&key) {
            return;
        }

        let this = self.clone();
        let site = site.clone();
        let data = Arc::new(OnceCell::new());
        pieces.insert(
            key,
            Piece {
                data: data.clone(),
                unread: (size - offset).min(PIECE_BYTES),
            },
        );
        tokio::spawn(async move {
            let _ = data
                .get_or_try_init(|| fetch(&site, offset, PIECE_BYTES))
                .await;
            let own = Arc::downgrade(&data);
            drop((data, site));
            tokio::time::sleep(KEPT).await;
            this.pieces
                .lock()
                .retain(|_, piece| Arc::as_ptr(&piece.data) != own.as_ptr());
        });
    }

    /// Returns a piece for a read of this length. The last read removes it.
    fn take(&self, key: Key, length: u64) -> Option<Arc<OnceCell<Bytes>>> {
        let mut pieces = self.pieces.lock();
        let piece = pieces.get_mut(&key)?;
        piece.unread = piece.unread.saturating_sub(length);
        if piece.unread > 0 {
            Some(piece.data.clone())
        } else {
            pieces.remove(&key).map(|piece| piece.data)
        }
    }
}
