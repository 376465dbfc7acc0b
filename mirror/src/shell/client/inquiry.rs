//! Asks the copies of some blocks what they have, and overwrites the wrong ones.
//!
//! Excludes: the judgement (`repairs::verdict`).

use crate::api::{REGION_BLOCKS, Version};
use crate::contents::singles;
use crate::format::Digest;
use crate::message::{
    Damage, FoundBlock, InspectionDepth, Reply, Request, WriteHead, WriteMode, Writer,
};
use crate::repairs::verdict::{CopyState, Evidence, StoredBlock, check_found};
use crate::shell::client::sources::Source;
use crate::shell::client::{Client, digests_of};
use crate::shell::tasks::parallel;
use bytes::Bytes;
use cluster::config::Level;
use cluster::{BoxFuture, DiskId, MirrorId, View};
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::oneshot;

/// The reason for reading blocks. It decides how many copies must answer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reader {
    /// The first intact copy is enough.
    Program,
    /// The same, but the reader must know which versions are in flight.
    Resync,
    /// All copies must answer.
    Scrub,
}

/// A write that replaces a block on one disk, if the disk still has the version `bad`.
pub(crate) struct Replacement {
    pub disk: DiskId,
    pub bad: Version,
    pub block: StoredBlock,
}

impl Replacement {
    pub(crate) fn of((disk, state): (DiskId, CopyState), block: &StoredBlock) -> Replacement {
        Replacement {
            disk,
            bad: state.version(),
            block: block.clone(),
        }
    }
}

/// Questions to the copies of one mirror in one epoch. Each call takes at most `READ_BLOCKS_MAX`
/// blocks.
#[derive(Clone, Copy)]
pub(crate) struct Inquiry<'a> {
    pub client: &'a Client,
    pub view: &'a View,
    pub mirror: MirrorId,
}

impl Client {
    pub(crate) fn inquiry<'a>(&'a self, view: &'a View, mirror: MirrorId) -> Inquiry<'a> {
        Inquiry {
            client: self,
            view,
            mirror,
        }
    }
}

impl Inquiry<'_> {
    pub(crate) async fn ask(&self, disk: DiskId, request: Request) -> Option<(Reply, Vec<Bytes>)> {
        let node = self.view.config.node_of(disk)?;
        let epoch = self.view.epoch();
        self.client.ask(epoch, node, disk, request).await
    }

    /// Collects the evidence on some blocks, in their order. It asks the sources in their order.
    pub(crate) async fn read(
        &self,
        reader: Reader,
        sources: &[Source],
        blocks: impl IntoIterator<Item = u32>,
    ) -> Vec<Evidence> {
        let mirror = self.mirror;
        let may_have_holes = self.view.config.may_have_holes(mirror);
        let blocks = blocks.into_iter();
        let mut all = Vec::from_iter(blocks.map(|index| Evidence::new(index, may_have_holes)));

        let is_open = |block: &Evidence| reader == Reader::Scrub || block.current().is_none();
        let read = |blocks| Request::Read {
            mirror,
            blocks,
            uncertain: reader != Reader::Program,
        };
        for source in sources {
            self.read_from(source.disk, &mut all, &is_open, &read).await;
        }

        if all.iter().any(|block| block.current().is_none()) {
            Box::pin(self.insist(sources, &mut all)).await;
        }
        all
    }

    /// Asks the slower questions about the blocks that no copy has sent at once.
    async fn insist(&self, sources: &[Source], all: &mut [Evidence]) {
        let mirror = self.mirror;
        for &Source { disk, .. } in sources {
            let is_unread = |block: &Evidence| {
                block.current().is_none()
                    && matches!(block.state_on(disk), Some(CopyState::Unread(_)))
            };
            let reread = |blocks| Request::Reread { mirror, blocks };
            self.read_from(disk, all, &is_unread, &reread).await;

            let lacks_tag = |block: &&mut Evidence| {
                block.current().is_none()
                    && block.state_on(disk) == Some(CopyState::Damaged(Damage::OF_TAG))
            };
            let untagged = Vec::from_iter(all.iter_mut().filter(lacks_tag));
            let questions = untagged.iter().map(|block| (block.index, None)).collect();
            let free = self.with_contents(disk, questions).await;
            for block in untagged {
                match &free {
                    Some(free) if free.contains(&block.index) => {
                        block.add(disk, Err(CopyState::DamagedButFree));
                    }
                    Some(_) => {}
                    None => block.is_incomplete = true,
                }
            }
        }
    }

    /// Adds one copy's answers for the wanted blocks. The reply to the request must be `Blocks`.
    pub(crate) async fn read_from(
        &self,
        disk: DiskId,
        all: &mut [Evidence],
        is_wanted: &(dyn Fn(&Evidence) -> bool + Sync),
        request: &(dyn Fn(Vec<u32>) -> Request + Sync),
    ) {
        let count = all.iter().filter(|block| is_wanted(block)).count();
        if count == 0 {
            return;
        }
        let mut indexes = Vec::with_capacity(count);
        indexes.extend(all.iter().filter(|b| is_wanted(b)).map(|b| b.index));

        let reply = self.ask(disk, request(indexes)).await;
        let wanted = all.iter_mut().filter(|block| is_wanted(block));
        let (found, parts) = match reply {
            Some((Reply::Blocks(found), parts)) if found.len() == count => (found, parts),
            _ => {
                for block in wanted {
                    block.is_incomplete = true;
                }
                return;
            }
        };

        let digests = digests_of(&parts);
        let mut parts = singles(parts).zip(digests);
        for (block, found) in wanted.zip(found) {
            if let FoundBlock::Block {
                uncertain: true,
                version,
                ..
            } = found
            {
                block.in_flight = Some(version);
            }
            let answer = check_found(self.mirror, block.index, found, &mut parts);
            block.add(disk, answer);
        }
    }

    /// Returns those of the blocks that have the given contents on a disk, whatever their tags
    /// say. Without a digest, a block must be free. `None` if the disk does not answer.
    pub(crate) async fn with_contents(
        &self,
        disk: DiskId,
        blocks: Vec<(u32, Option<Digest>)>,
    ) -> Option<Vec<u32>> {
        if blocks.is_empty() {
            return Some(Vec::new());
        }

        let request = Request::Same {
            mirror: self.mirror,
            blocks: blocks.clone(),
        };
        let (Reply::Same(same), _) = self.ask(disk, request).await? else {
            return None;
        };
        let equal = blocks.iter().zip(same).filter(|(_, is_same)| *is_same);
        Some(equal.map(|((index, _), _)| *index).collect())
    }

    /// Returns those of some replaced blocks that their disk still cannot read. `None` if it does
    /// not answer.
    pub(crate) async fn read_back(&self, disk: DiskId, blocks: Vec<u32>) -> Option<Vec<u32>> {
        let mirror = self.mirror;
        if self.view.config.level < Level::GUARDS {
            return self.read_regions_back(disk, blocks).await;
        }
        match self.ask(disk, Request::ReadBack { mirror, blocks }).await? {
            (Reply::Worn(worn), _) => Some(worn),
            _ => None,
        }
    }

    // Window rc.4: its disks read back only whole regions.
    async fn read_regions_back(&self, disk: DiskId, blocks: Vec<u32>) -> Option<Vec<u32>> {
        let mut worn = Vec::new();
        for region in BTreeSet::from_iter(blocks.iter().map(|index| index / REGION_BLOCKS)) {
            let (_, damaged) = self
                .inspect(disk, region, InspectionDepth::Contents)
                .await?;
            worn.extend(damaged.into_iter().filter(|index| blocks.contains(index)));
        }
        Some(worn)
    }

    /// Sends all replacements at once, so that they share flushes. Returns those that have become
    /// durable before the end of the epoch.
    pub(crate) async fn replace(&self, replacements: Vec<Replacement>) -> Vec<Replacement> {
        // A read may name a block twice, but a group must not.
        let mut groups = BTreeMap::<_, BTreeMap<u32, Replacement>>::new();
        for one in replacements {
            let group = groups.entry((one.disk, one.bad)).or_default();
            group.insert(one.block.slot.index, one);
        }

        let mut writes: Vec<BoxFuture<'_, Option<Vec<Replacement>>>> = Vec::new();
        for group in groups.into_values() {
            writes.push(Box::pin(self.write(group.into_values().collect())));
        }
        let written = parallel(usize::MAX, writes).await;
        written.into_iter().flatten().flatten().collect()
    }

    /// Writes replacements that share their disk and their bad version.
    async fn write(&self, group: Vec<Replacement>) -> Option<Vec<Replacement>> {
        let Inquiry { client, view, .. } = *self;
        let &Replacement { disk, bad, .. } = group.first()?;
        let node = view.config.node_of(disk)?;
        let epoch = view.epoch();
        let head = WriteHead {
            mirror: self.mirror,
            mode: WriteMode::Repair { bad },
            writer: Writer::default(),
            wseq: 0,
            completed_upto: 0,
            clock: 0,
            fresh_data: false,
            slots: group.iter().map(|one| one.block.slot).collect(),
        };
        let data = Vec::from_iter(group.iter().filter_map(|one| one.block.data.clone()));

        let (tx, rx) = oneshot::channel();
        if node == client.me {
            let respond = Box::new(move |reply| {
                let _ = tx.send(reply);
            });
            client.server.write(epoch, disk, head, data, respond);
        } else {
            let on_reply = Box::new(move |reply: Option<(Reply, Vec<Bytes>)>| {
                if let Some((reply, _)) = reply {
                    let _ = tx.send(reply);
                }
            });
            let request = Request::Write(head);
            client.rpc.ask(node, epoch, disk, request, data, on_reply);
        }

        tokio::select! {
            biased;
            reply = rx => (reply == Ok(Reply::Written)).then_some(group),
            _ = client.server.epoch_after(epoch) => None,
        }
    }
}
