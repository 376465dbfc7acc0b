//! Reports the blocks that no current copy has intact.

use crate::shell::client::Client;
use cluster::BlockNo;
use cluster::config::{BlockSpan, LostRun};

impl Client {
    /// `owner` is the inode that the block's tag names, or 0 if the tag is lost too.
    pub(crate) fn report_lost(&self, block: BlockNo, owner: u64) {
        let config = self.cluster.view().borrow().config.clone();
        let found = LostRun::new(BlockSpan::new(block, 1), (owner != 0).then_some(owner));
        self.server.lost_news.add_finding(&config, found);
    }
}
