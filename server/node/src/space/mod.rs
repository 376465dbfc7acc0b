//! Creates, resizes and deletes file systems, and divides their space: quotas, tenancies, trims,
//! compactions and garbage collection.

mod collector;
mod compact;
mod filesystems;
mod mkfs;
mod quotas;
mod tenancies;
mod trim;

pub use mkfs::Space;
pub use quotas::accounts::Accounts;

use crate::base::NodeBase;
use crate::base::questions::PEERS_TIME_MAX;
use crate::damage::DamageTopic;
use crate::mounts::MountTopic;
use crate::redundancy::RedundancyTopic;
use crate::snapshots::SnapshotTopic;
use crate::space::collector::Collector;
use crate::space::compact::Compactions;
use crate::space::quotas::jobs::QuotaJob;
use cluster::Config;
use reports::status::SpaceUse;
use sld::Disk;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// The file systems and their space.
pub struct SpaceTopic {
    base: Arc<NodeBase>,
    mounts: Arc<MountTopic>,
    snapshots: Arc<SnapshotTopic>,
    damage: Arc<DamageTopic>,
    redundancy: Arc<RedundancyTopic>,
    collector: Arc<Collector>,
    compactions: Compactions,
}

impl SpaceTopic {
    pub(crate) fn new(
        base: &Arc<NodeBase>,
        mounts: &Arc<MountTopic>,
        snapshots: &Arc<SnapshotTopic>,
        damage: &Arc<DamageTopic>,
        redundancy: &Arc<RedundancyTopic>,
    ) -> Arc<SpaceTopic> {
        Arc::new(SpaceTopic {
            base: base.clone(),
            mounts: mounts.clone(),
            snapshots: snapshots.clone(),
            damage: damage.clone(),
            redundancy: redundancy.clone(),
            collector: Arc::default(),
            compactions: Compactions::default(),
        })
    }

    /// Starts the background tasks for trims, quotas and tenancies.
    pub(crate) fn keep_up(self: &Arc<Self>) {
        self.base.spawn(self.clone().trim_regularly());
        self.base.spawn(self.clone().serve_claims());
        self.base
            .spawn(self.base.clone().run_jobs::<QuotaJob>(self.clone()));
        self.base.spawn(self.clone().follow_tenancies());
    }

    /// Lets the collector run by itself, once no node has come or gone for some time.
    pub(crate) fn collect_after(self: &Arc<Self>, quiet: Duration) {
        self.base.spawn(collector::sweep::run(self.clone(), quiet));
    }

    /// The used and free space of each file system. Those that do not answer in time are left out.
    pub(crate) async fn usage_by_name(&self, config: &Config) -> BTreeMap<String, SpaceUse> {
        let mut asking = JoinSet::new();
        for (id, fs) in config.filesystems.iter().filter(|(_, fs)| fs.formatted) {
            let disk = self.base.sld.disk(*id);
            let name = fs.name.clone();
            asking.spawn(async move {
                let usage = tokio::time::timeout(PEERS_TIME_MAX, disk.usage()).await;
                Some((name, SpaceUse::of(usage.ok()?.ok()?)))
            });
        }

        asking.join_all().await.into_iter().flatten().collect()
    }

    /// The used bytes of each file system by its id, with `None` for one that does not answer in
    /// time. The whole result is `None` if this node is outside the majority.
    pub async fn used_bytes_by_filesystem(&self) -> Option<BTreeMap<u32, Option<u64>>> {
        if !self.base.is_in_majority() {
            return None;
        }

        let config = self.base.config();
        let space = self.usage_by_name(&config).await;
        let mut used = BTreeMap::new();
        for (id, fs) in &config.filesystems {
            used.insert(id.0, space.get(&fs.name).map(|space| space.used_bytes));
        }
        Some(used)
    }
}
