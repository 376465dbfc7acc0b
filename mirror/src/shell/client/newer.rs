//! Finds the inodes and histories that have changed since a snapshot, on the server and on the
//! client.

use crate::api::{MirrorError, Newer};
use crate::message::{Reply, Request};
use crate::shell::client::Client;
use crate::shell::server::Copy;
use cluster::BlockNo;

pub(in crate::shell) async fn answer(copy: &Copy, first: u32, counter: u64) -> Reply {
    let area = copy.addr(first.min(copy.blocks))..copy.addr(copy.blocks);
    // The bitmap has no checksum, so only the summary may skip a region.
    let start = copy
        .disk
        .with(|core| core.summary.skip_up_to(area, counter));
    let first = (start - copy.base) as u32;
    let next = copy.region_end(first);

    let Ok(entries) = copy.disk.tags(start, next - first).await else {
        return Reply::Faulted;
    };

    let mut newer = Vec::new();
    for (entry, index) in entries.into_iter().zip(first..) {
        if entry.is_none_or(|entry| entry.tag.kind.is_tracked()) {
            let own = entry.map_or(u64::MAX, |entry| entry.version.counter());
            newer.extend((own > counter).then(|| (index, entry.map(|entry| entry.tag))));
        }
    }

    Reply::Newer(newer, next)
}

impl Client {
    pub(in crate::shell) async fn newer_than(
        &self,
        first: BlockNo,
        counter: u64,
    ) -> Result<Newer, MirrorError> {
        let request = || Request::Newer {
            mirror: first.mirror,
            first: first.index,
            counter,
        };
        let accept = |reply| {
            if let Reply::Newer(found, next) = reply {
                Some((found, next))
            } else {
                None
            }
        };
        let (found, next) = self
            .ask_any(first.mirror, Client::sources, request, accept)
            .await?;
        let mut blocks = Vec::with_capacity(found.len());
        let mut lost = Vec::new();

        for (index, tag) in found {
            let block = BlockNo::new(first.mirror, index);
            match tag {
                Some(tag) => blocks.push((block, tag)),
                // Reading a block repairs its tag.
                None => match self.read_blocks(vec![block]).await {
                    Ok(reads) => {
                        let newer = reads.iter().filter(|read| {
                            read.tag.kind.is_tracked() && read.version.counter() > counter
                        });
                        blocks.extend(newer.map(|read| (block, read.tag)));
                    }
                    Err(MirrorError::Corrupt { .. }) => lost.push(block),
                    Err(error) => return Err(error),
                },
            }
        }

        Ok(Newer { blocks, lost, next })
    }
}
