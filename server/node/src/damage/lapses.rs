//! Narrows the lapses that begin in the middle of an epoch.
//!
//! A *lapse* is a range of snapshots that the current copies of some mirrors may have missed.
//!
//! A healthy cluster stays in one epoch for months. So after a disk has returned from an image, the
//! epoch cannot tell the snapshots before the image from those after it, and all of them lapse. The
//! running node with the lowest id then looks for the last write on that disk.
//!
//! Excludes: the record of the lapses (`cluster`), and the repair (`reverts`).

use crate::damage::DamageTopic;
use cluster::config::{Lapse, SnapshotCommand};
use cluster::{FsId, Layer, VecSet};
use failure::{Context, Outcome};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The interval between two looks at the configuration.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a search has failed.
const PAUSE: Duration = Duration::from_secs(10);

impl DamageTopic {
    /// Narrows the ranges of snapshots that the current copies may have missed, until the node
    /// stops. Only the running node with the lowest id does this.
    pub(super) async fn narrow_lapses(self: Arc<Self>) {
        loop {
            sleep(POLL_INTERVAL).await;
            let view = self.base.cluster.view().borrow().clone();
            let has_lowest_id = view.config.up().first() == Some(&view.me);
            if !view.member || view.recovered != Layer::Fs || !has_lowest_id {
                continue;
            }

            for (id, info) in &view.config.filesystems {
                let lapses = &view.config.snapshots_of(*id).lapses.all;
                if let Err(failure) = self.narrow_first(*id, &info.name, lapses).await {
                    tracing::warn!("{failure}");
                    sleep(PAUSE).await;
                }
            }
        }
    }

    /// Finds the first lapse whose copies have stopped at an unknown moment of an epoch, and looks
    /// for their last write. That write narrows all lapses of the same disk and epoch.
    async fn narrow_first(self: &Arc<Self>, id: FsId, name: &str, all: &[Lapse]) -> Outcome<()> {
        let disk_and_epoch = |lapse: &Lapse| Some((lapse.disk, lapse.stopped_in?));
        let Some((disk, stopped_in)) = all.iter().find_map(disk_and_epoch) else {
            return Ok(());
        };
        let mut mirrors = VecSet::new();
        for lapse in all {
            if disk_and_epoch(lapse) == Some((disk, stopped_in)) {
                mirrors.extend(&lapse.mirrors);
            }
        }

        let (_, fs) = self.mounts.filesystem_until_revert(name).await?;
        let counter = fs.last_counter_in(&mirrors, stopped_in).await;
        let what = || format!("cannot find the last write of {name} on {disk}");
        let command = SnapshotCommand::NarrowLapses {
            disk,
            stopped_in,
            counter: counter.context(what)?,
        };
        self.snapshots.change_snapshots(id, command).await
    }
}
