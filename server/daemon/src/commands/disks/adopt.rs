//! Takes over the disks of other nodes, and closes the disks that have left the cluster.

use crate::commands::Commands;
use crate::disks::labels::Identity;
use crate::disks::{backing, labels, open, prepare};
use crate::settings::{Settings, remove_disk};
use cluster::config::{Applied, Command, Config};
use failure::{Context, Failure, Outcome, bail};
use mirror::format::halves::Half;
use mirror::{BlockDevice, FileDevice, OpenDisk, SplitDevice, Ssd};
use node::How;
use node::{Answers, Device};
use reports::events::Kind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

impl Commands {
    /// Takes over a disk that another node had.
    pub(crate) async fn disk_adopt(
        &self,
        path: &Path,
        ssd: Option<&Path>,
        dry_run: bool,
        answers: &Answers,
    ) -> Outcome<String> {
        let what = || format!("disk {}", path.display());
        backing::refuse_pulsar(path).await?;
        self.node.base.until_member().await?;
        let config = self.node.config();
        let me = self.node.cluster().local();
        let Some(label) = labels::read(path).await else {
            bail!("{}: it is not a disk of a Pulsar cluster", what());
        };
        if label.cluster != config.cluster {
            bail!("{}: it is a disk of another cluster", what());
        }

        let ssd_path = self.ssd_for(&label, ssd).await.context(what)?;
        let Some((id, info)) = config
            .disks
            .iter()
            .find(|(_, disk)| disk.uuid == label.uuid)
        else {
            let text =
                "the cluster has removed it; to erase it and use it again, run 'pulsar disk add'";
            bail!("{}: {text}", what());
        };

        if info.node == me && !info.is_out() {
            bail!("{} is already disk {id} of this node", path.display());
        }

        let command = Command::DiskAdopt {
            disk: *id,
            node: me,
        };
        if dry_run {
            // A dry run must not open the disk for writing, because that replays its log.
            let how = How {
                dry_run,
                ..How::default()
            };
            self.node.redundancy.change(command, how, answers).await?;
            return Ok(format!(
                "{id} would become a disk of this node; nothing was changed"
            ));
        }

        if let Applied::Refused(why) = Config::clone(&config).apply(&command) {
            return Err(Failure::new(why));
        }

        // The disk must be open before the cluster relies on it.
        let settings = Settings::load(&self.config)?;
        let options = settings.mirror_options();
        let opened = self.open_halves(path, &label, ssd_path.as_deref()).await;
        let (device, new_ssd) = opened.context(what)?;
        let disk = OpenDisk::open_patiently(device, config.cluster, options).await;

        if let Some((path, ssd)) = ssd_path.as_ref().zip(new_ssd.as_ref()) {
            self.list_ssd(path, ssd)?;
        }
        let old_path = self.listed_path(&label.uuid)?;
        let is_new = self.list_device(path, label.uuid)?;
        let made = self.node.disks.adopt(*id, label.uuid, answers).await;
        if made.is_err() && is_new {
            remove_disk(&self.config, path)?;
            if let Some(ssd) = new_ssd {
                self.unlist(ssd.uuid())?;
            }
        }

        let made = made?;
        let name = path.display().to_string();
        self.node.disks.disk_forgotten(&name);
        let device = Device {
            name,
            uuid: label.uuid,
            blocks: info.blocks,
            disk,
        };
        self.node.disks.add_device(device).await?;
        if let Some(old_path) = old_path.filter(|old| old != path) {
            self.forget(&old_path, &label.uuid)?;
        }

        self.node.redundancy.follow(&made, answers, |_| true).await;
        if !self.node.config().disks.contains_key(id) {
            bail!("another command has removed {id} meanwhile; see 'pulsar disk list'");
        }
        Ok(format!(
            "{id} is now a disk of this node, with the data that the device holds"
        ))
    }

    /// Finds the SSD with a disk's front. `None` if the disk needs none, or the SSD is open here.
    async fn ssd_for(&self, label: &Identity, named: Option<&Path>) -> Outcome<Option<PathBuf>> {
        if label.is_ssd() {
            bail!("it is an SSD with fronts; adopt each of its disks, and name it with --front");
        }
        let Some(back) = label.back() else {
            if named.is_some() {
                bail!("it has no front; omit --front, and run 'pulsar disk front' afterwards");
            }
            return Ok(None);
        };

        if let Some(named) = named {
            backing::refuse_pulsar(named).await?;
            let found = labels::read(named).await;
            if found.is_none_or(|found| found.uuid != back.ssd) {
                bail!(
                    "{} is not its other half; name the SSD that this disk has used last",
                    named.display()
                );
            }
        }
        if self.ssds.find(back.ssd).is_some() {
            return Ok(None);
        }

        let likely = named.map(Path::to_path_buf);
        let Some((path, _)) = labels::find(back.cluster, back.ssd, likely).await else {
            bail!("its log and tags lie on an SSD; connect that too, and name it with --front");
        };
        Ok(Some(prepare::stable_name(&path)))
    }

    /// Opens a disk. With `ssd_path`, it also opens and returns the SSD that has the disk's front.
    async fn open_halves(
        &self,
        path: &Path,
        label: &Identity,
        ssd_path: Option<&Path>,
    ) -> Outcome<(Arc<dyn BlockDevice>, Option<Arc<Ssd>>)> {
        let device = FileDevice::open(path).map_err(|e| Failure::new(e.to_string()))?;
        let device: Arc<dyn BlockDevice> = Arc::new(device);
        let Some(back) = label.back() else {
            return Ok((device, None));
        };

        let mut new_ssd = None;
        if let Some(ssd_path) = ssd_path {
            let name = ssd_path.display().to_string();
            let flash = prepare::open(ssd_path).await?;
            let found = labels::identify(&flash).await.context(|| name.clone())?;
            if let Some(Half::Ssd(label)) = found.half {
                new_ssd = Some(Ssd::new(name, Arc::new(flash), label));
            }
        }
        let Some(ssd) = new_ssd.clone().or_else(|| self.ssds.find(back.ssd)) else {
            bail!("its SSD has changed meanwhile; try again");
        };
        if let Err(error) = ssd.require_working() {
            bail!("{error}");
        }

        let halves = SplitDevice::open(device, back, &ssd).await;
        let halves = halves.map_err(|e| Failure::new(e.to_string()))?;
        if halves.is_out_of_step() {
            let text = open::out_of_step(&path.display().to_string(), &ssd);
            self.node.events().warn(Kind::Daemon, text);
        }
        let device: Arc<dyn BlockDevice> = halves;
        Ok((device, new_ssd))
    }

    /// Removes the disks from the settings that were missing when they left the cluster.
    fn unlist_retired(&self, config: &Config) {
        for uuid in &config.retired {
            if let Err(error) = self.unlist(*uuid) {
                tracing::warn!("cannot remove a former disk from the settings: {error}");
            }
        }
    }

    /// Closes file systems and disks that have left the cluster. Also removes the disks from the
    /// settings.
    pub(crate) async fn follow_leavers(self: Arc<Self>) {
        let mut views = self.node.cluster().view();
        let mut retired = None;
        loop {
            let config = views.borrow_and_update().config.clone();
            self.mounts.close_deleted(&config).await;
            self.node.mounts.close_deleted(&config);
            for uuid in self.node.disks.retired(&config) {
                let path = self.path_of(&uuid).await.ok().flatten();
                self.node.disks.close_device(&uuid).await;
                let name = path
                    .as_deref()
                    .map_or_else(String::new, |path| path.display().to_string());
                if let Some(Err(e)) = path.map(|path| self.forget(&path, &uuid)) {
                    tracing::warn!(
                        "disk {name} has left the cluster, but pulsard cannot remove it from the \
                         settings: {e}"
                    );
                }

                self.node.events().inform(
                    Kind::DiskRemoved,
                    format!("disk {name} has left the cluster and is closed"),
                );
            }

            if retired.as_ref() != Some(&config.retired) {
                retired = Some(config.retired.clone());
                self.unlist_retired(&config);
                self.free_fronts_soon();
            }
            if views.changed().await.is_err() {
                return;
            }
        }
    }
}
