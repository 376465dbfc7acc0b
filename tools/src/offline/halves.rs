//! Joins the backs among the given devices with their fronts on the given SSDs.
//!
//! Invariant: it uses only devices that the user has named. A copy of a back must never meet the
//! original of its front.

use daemon::disks::labels::{Identity, identify};
use daemon::disks::prepare;
use failure::{Context, Failure, Outcome, bail};
use mirror::format::halves::{BackLabel, Half};
use mirror::{BlockDevice, SplitDevice, Ssd};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The open SSDs, by their paths.
#[derive(Default)]
pub(super) struct Ssds(BTreeMap<PathBuf, Arc<Ssd>>);

impl Ssds {
    /// Keeps a device if it is an SSD with fronts. Returns whether it is one.
    pub(super) async fn take(&mut self, path: &Path, device: Arc<dyn BlockDevice>) -> bool {
        let found = identify(&*device).await.ok();
        let Some(Half::Ssd(label)) = found.and_then(|found| found.half) else {
            return false;
        };
        let name = path.display().to_string();
        self.0.insert(path.into(), Ssd::new(name, device, label));
        true
    }

    /// Returns a disk with the path of its SSD. Of two images of an SSD, it prefers the one from
    /// the back's time.
    pub(super) async fn join(
        &self,
        back: Arc<dyn BlockDevice>,
        label: BackLabel,
    ) -> Outcome<(Arc<SplitDevice>, PathBuf)> {
        let mut joined = Err(Failure::new(
            "its log and tags lie on an SSD that is not among these disks; name that SSD too",
        ));
        for (path, ssd) in self.0.iter().filter(|(_, ssd)| ssd.uuid() == label.ssd) {
            match SplitDevice::open(back.clone(), label, ssd).await {
                Ok(disk) if disk.is_out_of_step() => joined = Ok((disk, path.clone())),
                Ok(disk) => return Ok((disk, path.clone())),
                Err(error) if joined.is_err() => joined = Err(Failure::new(error.to_string())),
                Err(_) => {}
            }
        }
        joined
    }

    /// Opens a disk for writing, together with its SSD if it has one.
    pub(super) async fn open_writable(
        &mut self,
        path: &Path,
        ssd: Option<&PathBuf>,
    ) -> Outcome<Arc<dyn BlockDevice>> {
        let back: Arc<dyn BlockDevice> = Arc::new(prepare::open(path).await?);
        let Some(ssd) = ssd else {
            return Ok(back);
        };
        if !self.0.contains_key(ssd) {
            self.take(ssd, Arc::new(prepare::open(ssd).await?)).await;
        }

        let Some(label) = back_label(&*back).await else {
            bail!("disk {} has changed since the check", path.display());
        };
        let joined = self.join(back, label).await;
        let (disk, _) = joined.context(|| format!("disk {}", path.display()))?;
        Ok(disk)
    }
}

pub(super) async fn back_label(device: &dyn BlockDevice) -> Option<BackLabel> {
    identify(device)
        .await
        .ok()
        .as_ref()
        .and_then(Identity::back)
}
