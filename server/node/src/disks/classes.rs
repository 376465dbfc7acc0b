//! Gives this node's disks their class, and carries out `disk set`.

use crate::base::Answers;
use crate::disks::DiskTopic;
use crate::disks::own::disk_id;
use crate::redundancy::How;
use cluster::DiskId;
use cluster::config::{Class, ClassCommand, Command, PoolCommand};
use failure::Outcome;
use std::sync::Arc;

impl DiskTopic {
    /// Records the class of a disk that this node is about to add, so that no guess comes first.
    /// Without a class, the disk inherits what an administrator has said of the one it replaces.
    pub fn intend_class(&self, uuid: [u8; 16], class: Option<Class>, replaces: Option<DiskId>) {
        let config = self.base.config();
        let old = replaces.and_then(|old| config.classes.disks.get(&old));
        let inherited = old.filter(|old| !old.is_guess).map(|old| old.class);
        if let Some(class) = class.or(inherited) {
            self.intended_classes.lock().insert(uuid, class);
        }
    }

    /// Records a class in the configuration for each disk of this node that has none: a new one, or
    /// one from before an upgrade. It takes the class that a command has named, or else guesses.
    pub(super) async fn report_classes(&self) {
        for (uuid, path) in self.base.disk_paths() {
            let intended = self.intended_classes.lock().get(&uuid).copied();
            let config = self.base.config();
            let Some(disk) = disk_id(&config, self.base.cluster.local(), &uuid) else {
                continue;
            };
            if config.class_of(disk).is_some() || config.disks[&disk].is_out() {
                continue;
            }

            let command = if let Some(class) = intended {
                ClassCommand::SetDisk(disk, class)
            } else if let Some(class) = self.base.host.guess_class(&path).await {
                ClassCommand::Guess(disk, class)
            } else {
                continue;
            };
            let command = Command::Pool(PoolCommand::Classes(command));
            if let Err(error) = self.base.commit(command).await {
                tracing::warn!("cannot record the class of disk {disk}: {error}");
            }
            self.intended_classes.lock().remove(&uuid);
        }
    }

    /// Corrects the class of any node's disk. Copies then move by themselves.
    ///
    /// # Errors
    /// If there is no such disk, or this node is outside the majority.
    pub async fn set_class(
        self: &Arc<Self>,
        disk: DiskId,
        class: Class,
        dry_run: bool,
        answers: &Answers,
    ) -> Outcome<String> {
        self.redundancy.require_classes().await?;
        let command = Command::Pool(PoolCommand::Classes(ClassCommand::SetDisk(disk, class)));
        let how = How {
            dry_run,
            ..How::default()
        };
        Ok(match self.redundancy.change(command, how, answers).await? {
            Some(_) => format!("{disk} has the class {class}"),
            None => "nothing was changed".into(),
        })
    }

    /// A line about the class of a disk that this node has just added; empty if it has none.
    pub fn describe_class(&self, uuid: &[u8; 16]) -> String {
        let config = self.base.config();
        let Some(disk) = disk_id(&config, self.base.cluster.local(), uuid) else {
            return String::new();
        };
        let Some(known) = config.classes.disks.get(&disk) else {
            return String::new();
        };

        let class = known.class;
        let other = match class {
            Class::Ssd => Class::Hdd,
            Class::Hdd => Class::Ssd,
        };
        if known.is_guess {
            format!(
                "\n{disk} seems to be of class {class}; if not, run 'pulsar disk set {disk} \
                 class={other}'"
            )
        } else {
            format!("\n{disk} has the class {class}")
        }
    }
}
