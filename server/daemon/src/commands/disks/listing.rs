//! Adds devices to this node's settings, and removes them.
//!
//! Invariant: each device in use keeps an entry, also if another device has got its name.

use crate::commands::Commands;
use crate::disks::contents::is_same;
use crate::disks::labels::{self, Labels, RECORDING};
use crate::disks::prepare::stable_name;
use crate::settings::{Settings, add_disk, remove_disk};
use cluster::ids::hex;
use failure::Outcome;
use std::path::{Path, PathBuf};

impl Commands {
    /// Lets the next daemon open a device. Returns whether the settings lacked its path.
    pub(super) fn list_device(&self, path: &Path, uuid: [u8; 16]) -> Outcome<bool> {
        let _recording = RECORDING.lock();
        let settings = Settings::load(&self.config)?;
        let mut labels = Labels::load(&settings.state_dir);
        let mut in_use = self.node.base.disk_paths();
        for ssd in self.ssds.all() {
            in_use.insert(ssd.uuid(), ssd.name().to_owned());
        }
        in_use.remove(&uuid);

        // A renamed device gets its present name, and that can displace the next one.
        let mut displaced = labels.of(path);
        while let Some(other) = displaced
            && let Some(name) = in_use.remove(&other)
            && !is_same(Path::new(&name), path)
        {
            let present = stable_name(Path::new(&name));
            displaced = labels.of(&present);
            labels.set(&present, other);
            add_disk(&self.config, &present)?;
            self.node
                .disks
                .disk_forgotten(&present.display().to_string());
        }

        labels.set(path, uuid);
        labels.save(&settings.state_dir)?;
        add_disk(&self.config, path)
    }

    /// The path under which the settings list a device.
    pub(super) fn listed_path(&self, uuid: &[u8; 16]) -> Outcome<Option<PathBuf>> {
        let settings = Settings::load(&self.config)?;
        Ok(labels::places(&settings.state_dir).remove(&hex(uuid)))
    }

    /// Removes a device's path from the settings, unless it stands for another device by now.
    pub(super) fn forget(&self, path: &Path, uuid: &[u8; 16]) -> Outcome<()> {
        let _recording = RECORDING.lock();
        let mut settings = Settings::load(&self.config)?;
        let mut labels = Labels::load(&settings.state_dir);
        if labels.of(path).is_some_and(|listed| listed != *uuid) {
            return Ok(());
        }

        self.node.disks.disk_forgotten(&path.display().to_string());
        settings.disks.retain(|disk| disk.path != path);
        remove_disk(&self.config, path)?;
        let others = Vec::from_iter(settings.disks.iter().map(|disk| disk.path.as_path()));
        labels.keep(&others);
        labels.save(&settings.state_dir)
    }
}
