//! Finds the inodes and archives that have changed since a snapshot.

use crate::api::{MirrorError, Newer};
use crate::message::{Reply, Request};
use crate::shell::client::Client;
use cluster::BlockNo;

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
