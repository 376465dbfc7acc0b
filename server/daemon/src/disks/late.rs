//! Opens the devices that were too slow for the daemon's start, while the node serves without them.
//! A drive may retry a bad sector in its label, its log or its tables for minutes. It would do that
//! at each start, so this attempt has no time limit.
//!
//! Invariant: a device that hangs delays only the disks that need it.

use super::labels::{self, Labels};
use super::open::out_of_step;
use super::ssds::Ssds;
use crate::settings::Settings;
use failure::{Context, Outcome, bail};
use mirror::format::halves::{BackLabel, Half};
use mirror::format::read_label;
use mirror::{BlockDevice, FileDevice, MirrorOptions, OpenDisk, SplitDevice, Ssd};
use node::{Device, Node};
use reports::events::Kind;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// The pause while a device is busy, or its SSD is not open yet.
const POLL: Duration = Duration::from_secs(1);

/// A disk or an SSD that has not answered in time.
pub(crate) struct LateDevice {
    /// Its path in the settings.
    pub name: String,
    /// The path that it has now.
    pub place: PathBuf,
}

/// Opens each device in a task of the node.
pub(crate) fn open_in_background(
    devices: Vec<LateDevice>,
    node: &Arc<Node>,
    settings: &Settings,
    ssds: &Arc<Ssds>,
) {
    let known = Labels::load(&settings.state_dir);
    for device in devices {
        let opening = LateOpening {
            expected: known.of(device.name.as_ref()),
            device,
            node: node.clone(),
            ssds: ssds.clone(),
            options: settings.mirror_options(),
        };
        node.spawn(opening.run());
    }
}

struct LateOpening {
    device: LateDevice,
    /// The identity that the device had at the last start.
    expected: Option<[u8; 16]>,
    node: Arc<Node>,
    ssds: Arc<Ssds>,
    options: MirrorOptions,
}

impl LateOpening {
    async fn run(self) {
        let name = &self.device.name;
        match self.open().await {
            Ok(()) => {
                self.node.disks.disk_forgotten(name);
                let text = format!("disk {name} has answered, and is open now");
                self.node.events().inform(Kind::Daemon, text);
            }
            Err(why) if self.require_wanted().is_ok() => {
                self.node.disks.disk_forgotten(name);
                self.node.disks.disk_failed(name.clone(), why);
            }
            Err(why) => tracing::info!("the daemon stops waiting for disk {name}: {why}"),
        }
    }

    fn require_wanted(&self) -> Outcome<()> {
        if let Some(uuid) = self.expected
            && (self.node.disks.has_disk(&uuid) || self.node.config().retired.contains(&uuid))
        {
            bail!("an administrator has adopted or removed it");
        }
        Ok(())
    }

    async fn open(&self) -> Outcome<()> {
        let unreadable = || "cannot read its label".into();
        let mut device: Arc<dyn BlockDevice> = Arc::new(self.open_file().await?);
        let found = labels::identify(&*device).await.context(unreadable)?;

        // Only a member knows the current configuration.
        let mut views = self.node.cluster().view();
        let _ = views.wait_for(|view| view.member).await;
        let cluster = self.node.config().cluster;
        if found.cluster != cluster || self.expected.is_some_and(|uuid| uuid != found.uuid) {
            bail!("another disk is at this path");
        }

        let name = self.device.place.display().to_string();
        match found.half {
            Some(Half::Ssd(label)) => {
                self.ssds.insert(Ssd::new(name, device, label));
                return Ok(());
            }
            Some(Half::Back(label)) => device = self.join(device, label).await?,
            None => {}
        }

        let label = read_label(&*device).await.context(unreadable)?;
        self.require_wanted()?;
        let disk = OpenDisk::open_patiently(device, cluster, self.options).await;
        self.require_wanted()?;

        let config = self.node.config();
        if disk.epoch() > config.epoch || disk.newest_mirror().0 >= config.next.mirror.max(1) {
            bail!("it is newer than this node's state directory; run 'pulsar restart'");
        }
        let device = Device {
            name,
            uuid: label.uuid,
            blocks: label.logical_geometry().data_blocks,
            disk,
        };
        self.node.disks.add_late_device(device).await
    }

    /// The read that the start has given up keeps the device busy until it ends.
    async fn open_file(&self) -> Outcome<FileDevice> {
        let what = || "cannot open it".into();
        loop {
            self.require_wanted()?;
            // A back stays closed while its SSD is away, so that a replacement can format it.
            if self
                .expected
                .is_some_and(|disk| self.ssds.is_awaited_by(disk))
            {
                sleep(POLL).await;
                continue;
            }

            let place = self.device.place.clone();
            match spawn_blocking(|| FileDevice::open(place))
                .await
                .context(what)?
            {
                Err(error) if error.kind() == ErrorKind::ResourceBusy => sleep(POLL).await,
                opened => return opened.context(what),
            }
        }
    }

    async fn join(
        &self,
        back: Arc<dyn BlockDevice>,
        label: BackLabel,
    ) -> Outcome<Arc<SplitDevice>> {
        let Some(ssd) = self.ssds.find(label.ssd) else {
            bail!("the SSD with its front is not open; repair it, and run 'pulsar restart'");
        };

        let what = || "cannot open its front".into();
        ssd.require_working().context(what)?;
        let halves = SplitDevice::open(back, label, &ssd).await.context(what)?;
        self.ssds.note_found(label.disk);
        if halves.is_out_of_step() {
            let text = out_of_step(&self.device.name, &ssd);
            self.node.events().warn(Kind::Daemon, text);
        }
        Ok(halves)
    }
}
