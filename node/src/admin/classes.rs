//! Gives this node's disks their class, carries out `disk set`, and describes moves between
//! classes.

use super::change::How;
use crate::disks::disk_id;
use crate::node::{Answers, Node};
use cluster::DiskId;
use cluster::config::{Class, ClassCommand, Command, Config, PoolCommand};
use failure::Outcome;
use reports::size::human;
use reports::status::BLOCK;
use reports::status::classes::part_name;
use std::sync::Arc;
use std::time::Duration;

/// How long a command waits for the classes of disks that have just been added or upgraded.
const REPORT_TIME_MAX: Duration = Duration::from_secs(3);

impl Node {
    /// Records the class of a disk that this node is about to add, so that no guess comes first.
    /// Without a class, the disk inherits what an administrator has said of the one it replaces.
    pub fn intend_class(&self, uuid: [u8; 16], class: Option<Class>, replaces: Option<DiskId>) {
        let config = self.config();
        let old = replaces.and_then(|old| config.classes.disks.get(&old));
        let inherited = old.filter(|old| !old.is_guess).map(|old| old.class);
        if let Some(class) = class.or(inherited) {
            self.intended_classes.lock().insert(uuid, class);
        }
    }

    /// Reports the class of each disk of this node that has none: a new one, or one from before an
    /// upgrade.
    pub(crate) async fn report_classes(&self) {
        for (uuid, path) in self.disk_paths() {
            let intended = self.intended_classes.lock().get(&uuid).copied();
            let config = self.config();
            let Some(disk) = disk_id(&config, self.cluster.local(), &uuid) else {
                continue;
            };
            if config.class_of(disk).is_some() || config.disks[&disk].is_out() {
                continue;
            }

            let command = if let Some(class) = intended {
                ClassCommand::SetDisk(disk, class)
            } else if let Some(class) = self.host.guess_class(&path).await {
                ClassCommand::Guess(disk, class)
            } else {
                continue;
            };
            let command = Command::Pool(PoolCommand::Classes(command));
            if let Err(error) = self.commit(command).await {
                tracing::warn!("cannot record the class of disk {disk}: {error}");
            }
            self.intended_classes.lock().remove(&uuid);
        }
    }

    /// Waits briefly until each working disk has a class.
    ///
    /// # Errors
    /// If this node is outside the majority.
    pub async fn require_classes(&self) -> Outcome<()> {
        self.until_member().await?;
        let are_known = |config: &Config| {
            let mut disks = config.disks.keys();
            disks.all(|disk| !config.serves(*disk) || config.class_of(*disk).is_some())
        };

        let mut views = self.cluster.view();
        let known = views.wait_for(|view| are_known(&view.config));
        let _ = tokio::time::timeout(REPORT_TIME_MAX, known).await;
        Ok(())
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
        self.require_classes().await?;
        let command = Command::Pool(PoolCommand::Classes(ClassCommand::SetDisk(disk, class)));
        let how = How {
            dry_run,
            ..How::default()
        };
        Ok(match self.change(command, how, answers).await? {
            Some(_) => format!("{disk} has the class {class}"),
            None => "nothing was changed".into(),
        })
    }

    /// A line about the class of a disk that this node has just added; empty if it has none.
    pub fn describe_class(&self, uuid: &[u8; 16]) -> String {
        let config = self.config();
        let Some(disk) = disk_id(&config, self.cluster.local(), uuid) else {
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

/// Describes the copies that a change moves into their class, and those that it leaves outside.
/// `end` is the configuration after all moves.
pub(super) fn class_moves(before: &Config, end: &Config) -> Vec<String> {
    let mut lines = Vec::new();
    let mut unmoved = before.clone();
    unmoved.classes = end.classes.clone();
    let earlier = before.misplaced_blocks();
    let at_first = unmoved.misplaced_blocks();
    let at_last = end.misplaced_blocks();

    for part in end.filesystems.keys().flat_map(|fs| end.parts_of(*fs)) {
        let Some(class) = end.class_for(part) else {
            continue;
        };
        let name = part_name(end, part);
        let [earlier, at_first, at_last] =
            [&earlier, &at_first, &at_last].map(|blocks| blocks.get(&part).copied().unwrap_or(0));

        if at_first > at_last && before.classes != end.classes {
            let size = human((at_first - at_last) * BLOCK);
            lines.push(format!("{name}: {size} of copies move to class {class}"));
        }
        if at_last > earlier {
            let size = human(at_last * BLOCK);
            lines.push(format!(
                "{name}: {size} of copies will lie outside class {class}, until it has room for them"
            ));
        }
    }
    lines
}
