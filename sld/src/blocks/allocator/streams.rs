//! Lets a large file alternate between mirrors with different peers and disks, so that it uses the
//! links to all peers, and several SSDs of each node.
//!
//! A *stream* is a file that keeps growing. After each [`STRIDE`] it continues in the home whose
//! peers have got the least data from this node. Among equal ones, it takes the home whose SSDs
//! have rested longest. So with one disk in each node, two streams that already use different peers
//! stay where they are.
//!
//! Invariant: a stream that returns to a mirror continues where it has left it. So each disk has
//! the file in order.
//!
//! Excludes: the blocks that stay free behind a file's end (`Growing`), and requests for regions
//! (`shell::placing`).

use super::spread::{Candidate, Disks};
use super::{Allocator, GROWING_MAX, LARGE, LOW, RUN_MIN, Region, RegionId, join, split};
use crate::api::{Extent, RUN_MAX, Use};
use cluster::{BlockNo, DiskId, MirrorId, NodeId, VecMap, VecSet};
use mirror::REGION_BLOCKS;
use std::collections::VecDeque;

/// The number of blocks after which a stream may change its mirror: 4 MiB. With one disk in each
/// node, a lone stream changes it every second time.
pub const STRIDE: u32 = 1024;
/// The same on slow disks: 256 MiB. Two mirrors may share a disk, which then seeks at each change.
const SLOW_STRIDE: u32 = 64 * STRIDE;
/// A home on slow disks gets its next region this early: 8 MiB. A stream would leave it otherwise.
const SLOW_LOW: u32 = 2 * STRIDE;
/// A peer that has got nothing for a while catches up by at most this many blocks.
const LAG_MAX: u64 = 2 * STRIDE as u64;

/// The other nodes with a copy of a mirror.
pub type Peers = VecSet<NodeId>;

#[derive(Clone, Debug, Default)]
struct Stream {
    end: BlockNo,
    /// The number of its blocks so far.
    len: u32,
    /// The number of those since the last choice of a mirror.
    stride: u32,
    /// Its ends in the other mirrors.
    left: VecMap<MirrorId, BlockNo>,
}

/// The streams of this node, and what they have sent to each peer.
#[derive(Clone, Debug, Default)]
pub(super) struct Streams {
    /// The homes that have peers.
    homes: VecMap<MirrorId, Peers>,
    /// The disks of the homes that streams stripe over.
    disks: VecMap<MirrorId, Disks>,
    /// The number of allocations for streams so far.
    count: u64,
    /// That number at the last allocation on each disk.
    last_used: VecMap<DiskId, u64>,
    /// The mirrors with a slow disk.
    slow: VecSet<MirrorId>,
    /// The blocks for each peer. Only their differences count.
    sent: VecMap<NodeId, u64>,
    /// The stream that grew last is at the end.
    all: VecDeque<Stream>,
}

impl Streams {
    fn sent_to(&self, peer: NodeId) -> u64 {
        let floor = self
            .sent
            .values()
            .max()
            .map_or(0, |most| most.saturating_sub(LAG_MAX));
        self.sent.get(&peer).map_or(floor, |sent| floor.max(*sent))
    }

    fn load_of(&self, peers: &Peers) -> u64 {
        peers.iter().map(|peer| self.sent_to(*peer)).sum::<u64>() / peers.len() as u64
    }

    pub(super) fn set_disks(&mut self, disks: VecMap<MirrorId, Disks>) {
        let is_known = |disk: &DiskId| disks.values().any(|of_home| of_home.contains(disk));
        self.last_used.retain(|disk, _| is_known(disk));
        self.disks = disks;
    }

    /// Returns `None` for a home that streams do not stripe over.
    pub(super) fn candidate(&self, mirror: MirrorId) -> Option<Candidate<'_>> {
        Some(Candidate {
            mirror,
            peers: self.homes.get(&mirror)?,
            disks: self.disks.get(&mirror)?,
        })
    }

    /// When a stream has last used any disk of a home. A write waits for the busiest of them.
    fn last_use_of(&self, home: MirrorId) -> u64 {
        let disks = self.disks.get(&home).into_iter().flatten();
        let uses = disks.filter_map(|disk| self.last_used.get(disk));
        uses.copied().max().unwrap_or(0)
    }

    fn extend(&mut self, mut stream: Stream, extent: Extent) {
        self.count += 1;
        for disk in self.disks.get(&extent.start.mirror).into_iter().flatten() {
            self.last_used.insert(*disk, self.count);
        }

        let peers = self.homes.get(&extent.start.mirror).into_iter().flatten();
        let sent =
            Vec::from_iter(peers.map(|peer| (*peer, self.sent_to(*peer) + u64::from(extent.len))));
        self.sent.extend(sent);
        if stream.len > 0 && stream.end.mirror != extent.start.mirror {
            stream
                .left
                .retain(|mirror, _| self.homes.contains_key(mirror));
            stream.left.insert(stream.end.mirror, stream.end);
        }

        self.all.push_back(Stream {
            end: extent.end(),
            len: stream.len.saturating_add(extent.len),
            stride: stream.stride + extent.len,
            ..stream
        });
        if self.all.len() > GROWING_MAX {
            self.all.pop_front();
        }
    }

    /// The number of blocks of the stream that ends at a block, or 0.
    pub(super) fn len_at(&self, end: Option<BlockNo>) -> u32 {
        let stream = self.all.iter().rfind(|stream| Some(stream.end) == end);
        stream.map_or(0, |stream| stream.len)
    }

    pub(super) fn has_slow_disks(&self) -> bool {
        !self.slow.is_empty()
    }

    /// Whether streams have homes, and this mirror is none of them.
    pub(super) fn is_remote(&self, mirror: MirrorId) -> bool {
        !self.homes.is_empty() && !self.homes.contains_key(&mirror)
    }

    /// Whether a stream keeps its mirror even at the end of a hole or a region.
    fn stays(&self, stream: &Stream) -> bool {
        self.slow.contains(&stream.end.mirror) && stream.stride < SLOW_STRIDE
    }

    /// The number of free blocks below which a home gets another region.
    pub(super) fn low_in(&self, home: MirrorId) -> u32 {
        if self.slow.contains(&home) {
            SLOW_LOW
        } else {
            LOW
        }
    }

    /// Whether a stream on slow disks could run into this region without a seek.
    pub(super) fn lead_into(&self, (mirror, number): RegionId) -> bool {
        let is_before = |stream: &Stream| {
            stream.end.mirror == mirror && stream.end.index.div_ceil(REGION_BLOCKS) == number
        };
        self.slow.contains(&mirror) && self.all.iter().any(is_before)
    }

    /// Forgets the streams, and keeps the homes.
    pub(super) fn reset(self) -> Streams {
        Streams {
            homes: self.homes,
            disks: self.disks,
            ..Streams::default()
        }
    }
}

impl Allocator {
    /// Sets the peers of each home.
    pub fn set_peers(&mut self, mut homes: VecMap<MirrorId, Peers>) {
        homes.retain(|_, peers| !peers.is_empty());
        self.streams.homes = homes;
    }

    /// Sets whether a mirror has a slow disk.
    pub fn set_slow(&mut self, mirror: MirrorId, is_slow: bool) {
        if is_slow {
            self.streams.slow.insert(mirror);
        } else {
            self.streams.slow.remove(&mirror);
        }
    }

    /// Whether a region on slow disks has data that is not durable yet. The end of its lease would
    /// flush that data, and so cut a stream's burst short.
    pub(super) fn awaits_burst(&self, id: RegionId) -> bool {
        let blocks = join(id, 0)..=join(id, REGION_BLOCKS - 1);
        self.streams.slow.contains(&id.0)
            && self.use_of(id) == Some(Use::Data)
            && self.pending.range(blocks).next().is_some()
    }

    /// Whether an allocation can belong to a stream. A larger one only reserves blocks, and sends
    /// nothing.
    fn may_stream(use_: Use, count: u32) -> bool {
        use_ == Use::Data && count <= 2 * RUN_MAX
    }

    /// Allocates up to `count` blocks: from `near` on if it is free, otherwise close to it. A
    /// stream may continue in another mirror. Returns `None` if no region for this use has free
    /// blocks.
    pub fn alloc(&mut self, use_: Use, near: Option<BlockNo>, count: u32) -> Option<Extent> {
        let hole = self.hole_for(use_, near, count);
        if !Self::may_stream(use_, count) {
            return self.alloc_near(use_, near, count, hole);
        }

        let at = self
            .streams
            .all
            .iter()
            .rposition(|stream| Some(stream.end) == near);
        let due = at
            .map(|at| &self.streams.all[at])
            .filter(|stream| self.is_due(stream));
        let is_due = due.is_some();
        let next = due.and_then(|stream| self.best_place(stream, hole.max(RUN_MAX)));
        let extent = self.alloc_near(use_, next.or(near), count, hole)?;
        let stream = at.and_then(|at| self.streams.all.remove(at));

        if !self.has_small(split(extent.start).0)
            && (stream.is_some() || count >= RUN_MIN || near == Some(extent.start))
        {
            let stream = stream.unwrap_or_default();
            let has_stayed =
                self.streams.stays(&stream) && stream.end.mirror == extent.start.mirror;
            self.streams.extend(
                Stream {
                    stride: if is_due && !has_stayed {
                        0
                    } else {
                        stream.stride
                    },
                    ..stream
                },
                extent,
            );
        }

        Some(extent)
    }

    /// Whether this allocation should wait for a region, because its stream finds none with other
    /// peers.
    pub fn lacks_peers(&self, use_: Use, near: BlockNo, count: u32) -> bool {
        Self::may_stream(use_, count)
            && !self.streams.homes.is_empty()
            && self
                .streams
                .all
                .iter()
                .any(|stream| stream.end == near && self.is_due(stream))
            && !self.has_other_peers(near.mirror)
    }

    /// Whether a stream in this mirror can continue in one with other peers.
    pub fn has_other_peers(&self, mirror: MirrorId) -> bool {
        let own = self.streams.homes.get(&mirror);
        self.homes_with_space()
            .any(|(home, peers)| Some(peers) != own && self.place_in(home, None, RUN_MAX).is_some())
    }

    /// Whether a stream has finished its stride, cannot continue at its end, or has begun outside
    /// the homes.
    fn is_due(&self, stream: &Stream) -> bool {
        let is_well_placed =
            || self.streams.homes.contains_key(&stream.end.mirror) && self.can_continue(stream.end);
        let is_slow = self.streams.slow.contains(&stream.end.mirror);
        let stride = if is_slow { SLOW_STRIDE } else { STRIDE };
        stream.stride >= stride || stream.len >= LARGE && !is_well_placed()
    }

    pub(super) fn suits_streams(&self, id: RegionId, region: &Region) -> bool {
        region.use_ == Use::Data && !region.has_small && self.is_usable(id, region)
    }

    pub(super) fn can_continue(&self, end: BlockNo) -> bool {
        let (id, i) = split(end);
        self.regions
            .get(&id)
            .is_some_and(|region| self.suits_streams(id, region) && region.get(i))
    }

    /// The home of each region that suits a stream.
    fn homes_with_space(&self) -> impl Iterator<Item = (MirrorId, &Peers)> {
        let regions = self
            .regions
            .iter()
            .filter(|(id, region)| self.suits_streams(**id, region));
        regions.filter_map(|(id, _)| Some((id.0, self.streams.homes.get(&id.0)?)))
    }

    /// The place in the home with the least load. A change must gain something, because it costs a
    /// fragment.
    fn best_place(&self, stream: &Stream, hole: u32) -> Option<BlockNo> {
        let end_in = |home| {
            if home == stream.end.mirror {
                Some(stream.end)
            } else {
                stream.left.get(&home).copied()
            }
        };
        let stays = self.streams.stays(stream);
        let rank = |(home, peers)| {
            (
                stays && home != stream.end.mirror,
                self.streams.load_of(peers),
                self.streams.last_use_of(home),
                home != stream.end.mirror,
                end_in(home).is_none(),
                home,
            )
        };

        let ranked = VecSet::from_iter(self.homes_with_space().map(rank));
        ranked
            .into_iter()
            .find_map(|(.., home)| self.place_in(home, end_in(home), hole))
    }

    /// The place in a mirror for a stream that has ended there at `end`, or is new there.
    fn place_in(&self, mirror: MirrorId, end: Option<BlockNo>, hole: u32) -> Option<BlockNo> {
        end.filter(|end| self.can_continue(*end)).or_else(|| {
            let mut regions = self.regions.range((mirror, 0)..=(mirror, u32::MAX));
            regions.find_map(|(id, region)| Some(join(*id, self.hole_in(*id, region, hole)?)))
        })
    }
}
