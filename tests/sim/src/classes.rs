//! An administrator who keeps changing the classes of the disks and of the file system. So copies
//! move between classes, and structures get mirrors of their own, amid all other faults.

use super::world::World;
use cluster::config::{Class, ClassCommand, Command, PoolCommand};

impl World {
    /// Sometimes changes a class, in the runs that have classes. The others draw no random number
    /// here, so their seeds replay as before.
    pub(super) async fn maybe_change_classes(&mut self) -> Result<(), String> {
        if !self.has_classes || !self.rng.percent(50) {
            return Ok(());
        }

        let config = self.config().ok_or("no node is up")?;
        let mut commands = Vec::new();
        for &disk in config.disks.keys() {
            if config.class_of(disk).is_none() || self.rng.percent(15) {
                commands.push(ClassCommand::SetDisk(disk, self.random_class()));
            }
        }
        let class = self.random_class();
        let wish = self.rng.percent(85).then_some(class);
        commands.push(if self.rng.percent(50) {
            ClassCommand::SetData(self.fs, wish)
        } else {
            ClassCommand::SetStructures(self.fs, wish)
        });

        for command in commands {
            tracing::info!("fault: {command:?}");
            if self
                .order(Command::Pool(PoolCommand::Classes(command)))
                .await?
            {
                self.cover("class changed");
            }
        }
        if !config.classes.structures.is_empty() {
            self.cover("mirrors for structures");
        }
        Ok(())
    }

    fn random_class(&mut self) -> Class {
        if self.rng.percent(50) {
            Class::Ssd
        } else {
            Class::Hdd
        }
    }
}
