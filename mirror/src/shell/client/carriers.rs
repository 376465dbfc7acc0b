//! Waits until the disks of all nodes carry the configuration.
//!
//! Invariant: a node sends no write while it knows of a deleted snapshot that the disks still list.
//! The write would not keep its blocks.

use super::Client;
use crate::message::Reply;
use crate::shell::server::carriers::Carriers;
use crate::shell::tasks::parallel;
use cluster::config::Config;
use cluster::{BoxFuture, DiskId, MirrorId, NodeId, VecSet};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// After this time, one disk with the change is enough. `pulsar recover` then finds that its
/// configuration is the newest.
const ALL_DISKS_MAX: Duration = Duration::from_secs(3);

/// Waits until the carriers of all nodes have the configuration that this node knows now.
pub(crate) async fn on_all_disks(client: &Client, carriers: Carriers) {
    let config = client.cluster.view().borrow().config.clone();
    let position = client.cluster.position();
    let carried = Notify::new();
    let others = config.up().into_iter().filter(|node| *node != client.me);
    let waits = others.chain([client.me]).map(|node| -> BoxFuture<'_, ()> {
        let carried = &carried;
        Box::pin(async move {
            if on_disks_of(client, node, carriers, position).await > 0 {
                carried.notify_one();
            }
        })
    });

    tokio::select! {
        biased;
        _ = parallel(usize::MAX, waits.collect()) => {}
        () = async {
            tokio::time::sleep(ALL_DISKS_MAX).await;
            carried.notified().await;
        } => {}
    }
}

/// Returns the number of a node's disks that certainly carry the configuration at a position of the
/// log.
async fn on_disks_of(client: &Client, node: NodeId, carriers: Carriers, position: u64) -> u32 {
    loop {
        let config = client.cluster.view().borrow().config.clone();
        if node != client.me && !config.up().contains(&node) {
            return 0;
        }

        match client
            .ask(
                config.epoch,
                node,
                DiskId(0),
                carriers.request(MirrorId(0), Some(position)),
            )
            .await
        {
            Some((Reply::Index(disks), _)) => return disks,
            _ => client.pause(config.epoch).await,
        }
    }
}

/// Holds this node's writes back until the disks know of each deleted snapshot.
#[derive(Default)]
pub(crate) struct Deletions {
    all: Hold,
    flash: Hold,
    /// The mirrors that only `flash` holds back.
    on_flash: Mutex<VecSet<MirrorId>>,
}

impl Deletions {
    pub(crate) fn follow(&self, config: &Config) {
        let mirrors = config.mirrors.keys().copied();
        let on_flash = mirrors.filter(|mirror| Carriers::of(config, *mirror) == Carriers::Flash);
        *self.on_flash.lock() = on_flash.collect();
    }

    /// Notes the configuration under which a write comes.
    pub(crate) fn check(&self, config: &Config) {
        self.all.check(config);
        if self.all.is_holding() {
            self.flash.check(config);
        }
    }

    pub(crate) fn holds(&self, mirror: MirrorId) -> bool {
        self.all.is_holding()
            && (self.flash.is_holding() || !self.on_flash.lock().contains(&mirror))
    }

    /// Waits until writes are held back for these carriers, and then until they may leave.
    pub(crate) async fn release(&self, client: &Client, carriers: Carriers) {
        let hold = match carriers {
            Carriers::All => &self.all,
            Carriers::Flash => &self.flash,
        };
        hold.release(client, carriers).await;
    }
}

/// The wait for one kind of carriers.
#[derive(Default)]
struct Hold {
    /// A configuration that the disks carry.
    carried: Mutex<Arc<Config>>,
    is_holding: AtomicBool,
    wake: Notify,
}

fn deletes_more(config: &Config, than: &Config) -> bool {
    config
        .snapshots
        .iter()
        .any(|(fs, snapshots)| snapshots.deleted > than.snapshots_of(*fs).deleted)
}

impl Hold {
    fn check(&self, config: &Config) {
        let carried = self.carried.lock();
        if deletes_more(config, &carried) && !self.is_holding.swap(true, Ordering::AcqRel) {
            self.wake.notify_one();
        }
    }

    fn is_holding(&self) -> bool {
        self.is_holding.load(Ordering::Acquire)
    }

    async fn release(&self, client: &Client, carriers: Carriers) {
        self.wake.notified().await;
        let views = client.cluster.view();
        while self.is_holding() {
            let config = views.borrow().config.clone();
            on_all_disks(client, carriers).await;
            let mut carried = self.carried.lock();
            self.is_holding.store(
                deletes_more(&views.borrow().config, &config),
                Ordering::Release,
            );
            *carried = config;
        }
    }
}
