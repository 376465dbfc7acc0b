//! Reports the blocks that no current copy has intact.

use crate::events::MirrorEvent;
use crate::shell::client::Client;
use cluster::BlockNo;

impl Client {
    /// `owner` is the inode that the block's tag names, or 0 if the tag is lost too.
    pub(crate) fn report_lost(&self, block: BlockNo, owner: u64) {
        let _ = self.events.send(MirrorEvent::Corrupt { block, owner });
    }
}
