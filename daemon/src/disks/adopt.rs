//! Takes over the disks of other nodes, and closes the disks that have left the cluster.

use super::{backing, labels};
use crate::commands::Commands;
use crate::settings::{Settings, add_disk, remove_disk};
use cluster::config::{Applied, Command, Config};
use mirror::{FileDevice, OpenDisk};
use node::admin::How;
use node::failure::{Context, Failure, Outcome, bail};
use node::report::events::Kind;
use node::{Answers, Device};
use std::path::Path;
use std::sync::Arc;

impl Commands {
    /// Takes over a disk that another node had.
    pub(crate) async fn disk_adopt(
        &self,
        path: &Path,
        dry_run: bool,
        answers: &Answers,
    ) -> Outcome<String> {
        let what = || format!("disk {}", path.display());
        backing::refuse_pulsar(path).await?;
        self.node.until_member().await?;
        let config = self.node.config();
        let me = self.node.cluster().local();
        let Some(label) = labels::read(path).await else {
            bail!("{}: it is not a disk of a Pulsar cluster", what());
        };
        if label.cluster != config.cluster {
            bail!("{}: it is a disk of another cluster", what());
        }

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
            self.node.change(command, how, answers).await?;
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
        let device = FileDevice::open(path).context(what)?;
        let disk = OpenDisk::open(Arc::new(device), config.cluster, options)
            .await
            .context(what)?;
        labels::record(&settings.state_dir, path, label.uuid)?;

        let is_new = add_disk(&self.config, path)?;
        let made = self.node.adopt(*id, label.uuid, answers).await;
        if made.is_err() && is_new {
            remove_disk(&self.config, path)?;
        }

        let made = made?;
        let name = path.display().to_string();
        self.node.disk_forgotten(&name);
        let device = Device {
            name,
            uuid: label.uuid,
            blocks: info.blocks,
            disk,
        };
        self.node.add_device(device).await?;

        self.node.follow(&made, answers, |_| true).await;
        Ok(format!(
            "{id} is now a disk of this node, with all its data"
        ))
    }

    /// Closes file systems and disks that have left the cluster. Also removes the disks from the
    /// settings.
    pub(crate) async fn follow_leavers(self: Arc<Self>) {
        let mut views = self.node.cluster().view();
        loop {
            let config = views.borrow_and_update().config.clone();
            self.mounts.close_deleted(&config).await;
            self.node.close_deleted(&config);
            for uuid in self.node.retired(&config) {
                let path = self.path_of(&uuid).await.ok().flatten();
                self.node.close_device(&uuid).await;
                let name = path
                    .as_deref()
                    .map_or_else(String::new, |path| path.display().to_string());
                if let Some(Err(e)) = path.map(|path| self.forget(&path, &[0; 16])) {
                    tracing::warn!(
                        "disk {name} has left the cluster, but pulsard cannot remove it from the \
                         settings: {e}"
                    );
                }

                self.node.events().add(
                    Kind::DiskRemoved,
                    false,
                    format!("disk {name} has left the cluster and is closed"),
                );
            }

            if views.changed().await.is_err() {
                return;
            }
        }
    }
}
