//! The early data of a [`MemoryDisk`]. A recording has it as an operation of its own.

use super::MemoryDisk;
use crate::api::{
    Content, Disk, DiskError, EarlyData, EarlyLockout, Extent, Mode, ObjectId, Operation, TokenSet,
    Use, Write, WriteClass,
};
use bytes::Bytes;
use cluster::config::SnapshotPoint;
use cluster::{BLOCK_SIZE, BlockNo};
use mirror::Tag;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const TOKEN: ObjectId = ObjectId::Task(0, 0);

struct Sent {
    disk: MemoryDisk,
    extents: Vec<Extent>,
    tag: Tag,
    snapshot_point: SnapshotPoint,
    is_linked: AtomicBool,
    _token: TokenSet,
}

impl Sent {
    fn write(&self, blocks: Extent, tag: Tag, content: Content) {
        let class = if content == Content::Free {
            WriteClass::Metadata
        } else {
            WriteClass::FreshData
        };
        let object = ObjectId::Inode(self.tag.owner);
        let writes = vec![Write {
            block: blocks.start,
            len: blocks.len,
            object,
            content,
            tag,
            class,
            after: Vec::new(),
        }];

        let _ = self.disk.commit(Operation {
            writes,
            revision: self.disk.snapshots().revision,
            ..Operation::new()
        });
    }
}

impl EarlyData for Sent {
    fn extents(&self) -> &[Extent] {
        &self.extents
    }

    fn can_link(&self) -> bool {
        self.snapshot_point == self.disk.snapshots().made
    }

    fn linked(&self) {
        self.is_linked.store(true, Ordering::Relaxed);
    }
}

impl Drop for Sent {
    fn drop(&mut self) {
        if !*self.is_linked.get_mut() {
            for blocks in &self.extents {
                self.write(*blocks, Tag::default(), Content::Free);
            }
        }
    }
}

impl EarlyLockout for TokenSet {
    fn stands(&self) -> bool {
        true
    }
}

impl MemoryDisk {
    /// How often early data was sent.
    #[must_use]
    pub fn early_count(&self) -> u64 {
        self.shared.state.lock().early.0
    }

    /// Delays the acknowledgement of all further early data.
    pub fn delay_early(&self, delay: Duration) {
        self.shared.state.lock().early.1 = delay;
    }

    pub(super) async fn lockout(&self) -> Result<Box<dyn EarlyLockout>, DiskError> {
        Ok(Box::new(self.acquire(&[(TOKEN, Mode::Exclusive)]).await?))
    }

    pub(super) async fn send(
        &self,
        near: BlockNo,
        tag: Tag,
        mut data: Bytes,
    ) -> Option<Box<dyn EarlyData>> {
        let token = self.try_acquire(&[(TOKEN, Mode::Shared)])?;
        let snapshot_point = self.snapshots().made;
        let mut done = 0;
        let mut sent = Sent {
            disk: self.clone(),
            extents: Vec::new(),
            tag,
            snapshot_point,
            is_linked: false.into(),
            _token: token,
        };

        while !data.is_empty() {
            let blocks = self.try_alloc(Use::Data, Some(near), (data.len() / BLOCK_SIZE) as u32)?;
            sent.write(
                blocks,
                tag.nth(done),
                Content::Data(data.split_to(blocks.len as usize * BLOCK_SIZE)),
            );
            sent.extents.push(blocks);
            done += blocks.len;
        }

        self.shared.state.lock().early.0 += 1;
        let delay = self.shared.state.lock().early.1;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        Some(Box::new(sent))
    }
}
