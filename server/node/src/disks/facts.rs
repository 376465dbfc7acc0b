//! Describes this node's disks and its hardware for `status`.

use crate::disks::DiskTopic;
use cluster::Config;
use mirror::MirrorStatus;
use reports::inventory::Inventory;
use reports::status::facts::DriveFacts;
use reports::status::{DiskFacts, Hardware};

impl DiskTopic {
    /// The state of this node's disks and hardware, for `status`.
    pub(crate) fn facts(&self, config: &Config, mirror: &MirrorStatus) -> DriveFacts {
        let me = self.base.cluster.local();
        let inventory = self.inventory.lock().told_by(me, config);
        let mut facts = DriveFacts {
            hardware: self.current_hardware(config),
            inventory,
            ..DriveFacts::default()
        };

        for disk in &mirror.disks {
            let id = disk.disk.0;
            facts.disks.push((id, self.disk_facts(disk, config)));
            if disk.silent {
                facts.silent.push(id);
            }
            if disk.faulted {
                facts.faulted.push(id);
            }
        }

        for (name, failure) in self.disk_errors.lock().iter() {
            facts
                .disk_errors
                .push((name.clone(), failure.message.clone()));
            if let Some(cause) = failure.cause {
                facts.disk_error_causes.insert(name.clone(), cause);
            }
        }
        facts
    }

    /// The drives of all disks, as far as this node knows them.
    pub(crate) fn inventory(&self) -> Inventory {
        self.inventory.lock().clone()
    }

    fn disk_facts(&self, status: &mirror::DiskStatus, config: &Config) -> DiskFacts {
        let disk = config.disks.get(&status.disk);
        let path = disk.and_then(|disk| self.base.path_of_disk(&disk.uuid));
        DiskFacts {
            path,
            front: self.ssd_of(status.disk),
            scrub_age_s: self.redundancy.scrub_age_s(status),
            scrub_overdue: self.redundancy.is_scrub_overdue(status),
            scrub_paused: status.scrub.is_paused,
            worn_blocks: status.scrub.worn_blocks(),
            errors: Some(status.errors),
            buffered: status.buffered,
            idle_s: self.idle_s(status.disk),
        }
    }

    /// The daemon's last findings about the machine, with the current state of the network paths
    /// and of the SSDs that hold fronts.
    fn current_hardware(&self, config: &Config) -> Hardware {
        let mut hardware = self.hardware.lock().clone();
        hardware.narrow_paths = self.base.cluster.transport().narrow_paths();

        // The daemon's findings lag, and `status` would meanwhile blame the disks of a lost SSD.
        for disk in config.disks.keys() {
            if let Some(front) = self.base.mirror.front_of(*disk)
                && (front.ssd().has_failed() || front.ssd().is_silent())
            {
                let lost = (*disk, front.ssd().name().to_owned());
                if !hardware.lost_fronts.contains(&lost) {
                    hardware.lost_fronts.push(lost);
                }
            }
        }
        hardware
    }

    /// Takes the daemon's newest findings about the machine.
    pub fn set_hardware(&self, hardware: Hardware) {
        *self.hardware.lock() = hardware;
    }
}
