//! The part of the record that the next daemon needs. It treats every inode as revoked.

use super::{Inode, KernelCache};
use crate::mount_state::Known;
use fs::Attributes;
use std::collections::BTreeMap;
use tokio::time::Instant;

/// The last attributes of the removed inodes that the kernel still knows.
pub(crate) type Removed = BTreeMap<u64, Attributes>;

impl KernelCache {
    pub(crate) fn all_removed(&self) -> Removed {
        let mut all = Removed::new();
        for shard in &self.shards {
            all.extend(shard.lock().inodes.iter().filter_map(|(node, inode)| {
                Some((*node, **inode.rest.as_ref()?.last_attributes.as_ref()?))
            }));
        }
        all
    }

    /// Keeps an inode's slot in the mount state up to date.
    pub(super) fn note(&self, node: u64, inode: &mut Inode) {
        let Inode {
            generation,
            lookups,
            is_file,
            kind,
            ..
        } = *inode;
        let has_pages = inode.has_pages || inode.purging > 0;
        self.mount_state.know(
            &mut inode.slot,
            Known {
                node,
                generation,
                lookups,
                is_file,
                kind,
                has_pages,
            },
        );
    }

    /// Takes over the inodes and names in the mount state. `attributes` says whether the kernel may
    /// still have cached theirs.
    pub(crate) fn revive(&self, attributes: bool, removed: &Removed) {
        for (
            slot,
            Known {
                node,
                generation,
                lookups,
                is_file,
                kind,
                has_pages,
            },
        ) in self.mount_state.known()
        {
            let mut inode = Inode {
                generation,
                lookups,
                is_file,
                kind,
                has_pages,
                slot: Some(slot),
                attributes,
                ..Inode::default()
            };
            if let Some(last) = removed.get(&node) {
                inode.rest().last_attributes = Some(Box::new(*last));
            }

            self.shard(node).lock().inodes.insert(node, Box::new(inode));
        }
        self.names()
            .revive(Instant::now(), |node| self.generation(node));
    }
}
