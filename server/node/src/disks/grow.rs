//! `disk grow`, and the search for disks whose devices have changed their size.

use crate::disks::DiskTopic;
use cluster::config::{Command, PoolCommand};
use cluster::{BLOCK_SIZE, DiskId};
use failure::{Context, Outcome, bail};
use reports::rules::limits::can_grow;
use reports::size::human;
use reports::status::node_name;

impl DiskTopic {
    /// The number of data blocks for which the device of each open disk has space.
    pub async fn disk_capacities(&self) -> Vec<(DiskId, u64)> {
        let disks = Vec::from_iter(self.own.lock().values().flatten().copied());
        let mut capacities = Vec::new();
        for disk in disks {
            if let Ok(size) = self.base.mirror.measure_disk(disk).await {
                capacities.push((disk, size.capacity));
            }
        }
        capacities
    }

    /// Lets a disk of this node use all of its device. Returns a message for the administrator.
    ///
    /// # Errors
    /// If the disk does not work here, or this node is outside the majority.
    pub async fn grow_disk(&self, disk: DiskId) -> Outcome<String> {
        let config = self.base.config();
        let Some(info) = config.disks.get(&disk) else {
            bail!("there is no disk {disk}; see 'pulsar disk list'");
        };
        if info.node != self.base.cluster.local() {
            let name = node_name(&config, info.node);
            bail!("{disk} is a disk of node {name}: run this command there");
        }
        if info.is_out() {
            bail!("{disk} is out of service, so it cannot grow; see 'pulsar status'");
        }

        let what = || format!("cannot grow {disk}");
        let size = self.base.mirror.measure_disk(disk).await.context(what)?;
        let old = human(info.blocks * BLOCK_SIZE as u64);
        if !can_grow(info.blocks, size.capacity) {
            return Ok(format!(
                "{disk} stays at {old}, because its device has too little new space. First \
                 enlarge the device, its partition or its file"
            ));
        }

        self.base.until_member().await?;
        let blocks = size.capacity;
        self.base
            .mirror
            .grow_disk(disk, blocks)
            .await
            .context(what)?;

        // A label that is larger than the configuration says may stem from a time that this node
        // has given up. The new blocks may then have data, and the node must clear them.
        let was_label_ahead = size.blocks > info.blocks;
        let grow = PoolCommand::GrowDisk {
            disk,
            blocks,
            is_clear: !was_label_ahead,
        };
        self.base.propose(Command::Pool(grow)).await?;

        let new = human(blocks * BLOCK_SIZE as u64);
        Ok(format!(
            "{disk} has grown from {old} to {new}. File systems use it at once, unless they \
             have a fixed size"
        ))
    }
}
