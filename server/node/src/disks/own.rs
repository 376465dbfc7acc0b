//! This node's disks: it adds them to the cluster, reports those that it lacks, and takes back
//! those that work again.
//!
//! Invariant: the node keeps proposing each of its disks until the configuration contains it.

use crate::disks::DiskTopic;
use cluster::config::{Applied, Command, Config, DiskHealth, Drainee};
use cluster::{DiskId, NodeId, View, watch};
use failure::{Context, Failure, Outcome, bail};
use mirror::OpenDisk;
use reports::events::Kind;
use reports::rules::departures::{require_movable, require_replaceable};
use reports::rules::sole_copies::keeping_sole_copies;
use reports::status;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// The devices of a node, divided by whether a configuration has them on that node.
#[derive(Default)]
pub(crate) struct SortedDevices {
    pub known: Vec<(DiskId, OpenDisk)>,
    pub new: Vec<Device>,
}

impl SortedDevices {
    pub(crate) fn of(devices: Vec<Device>, config: &Config, me: NodeId) -> SortedDevices {
        let mut sorted = SortedDevices::default();
        for device in devices {
            match disk_id(config, me, &device.uuid) {
                Some(id) => sorted.known.push((id, device.disk)),
                None => sorted.new.push(device),
            }
        }
        sorted
    }
}

/// The excluded disks that a node offers to the cluster again, if they work.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Readmit {
    Missing,
    MissingAndFailed,
}

/// A disk with the identity from its label.
pub struct Device {
    /// The disk's path, for messages.
    pub name: String,
    /// The identity from the disk's label.
    pub uuid: [u8; 16],
    /// Blocks of its data area.
    pub blocks: u64,
    /// The open disk, ready to serve.
    pub disk: OpenDisk,
}

impl DiskTopic {
    /// Tells the cluster to continue without a disk that this node cannot open. Otherwise each
    /// epoch would wait for that disk.
    async fn give_up(&self, disk: DiskId) {
        let text =
            format!("cannot open disk {disk} of this node: the cluster continues without it");
        self.base.events.warn(Kind::DiskFault, text);
        if let Err(e) = self.base.commit(Command::DiskMissing { disk }).await {
            tracing::error!("cannot tell the cluster to continue without disk {disk}: {e}");
        }
    }

    /// Asks the cluster to readmit working disks that it has excluded.
    async fn take_back(&self, readmit: Readmit) {
        let config = self.base.config();
        let me = self.base.cluster.local();
        let has_excluded_disk = config
            .disks
            .values()
            .any(|disk| disk.node == me && disk.is_out());
        if !has_excluded_disk {
            return;
        }

        for status in self.base.mirror.status().disks {
            if status.faulted || status.silent || status.no_space.is_some() {
                continue;
            }

            let disk = status.disk;
            let readmission = match config.disks.get(&disk).map(|info| info.health) {
                Some(DiskHealth::Missing) => Command::DiskFound { disk },
                Some(DiskHealth::Failed) if readmit == Readmit::MissingAndFailed => {
                    Command::DiskRestored { disk }
                }
                _ => continue,
            };
            if let Err(e) = self.base.commit(readmission).await {
                tracing::warn!(
                    "disk {disk} is present, but the cluster does not use it again: {e}"
                );
            }
        }
    }

    /// Records that a disk named in the settings cannot be used. Events and status put its name
    /// before `why`.
    pub fn disk_failed(&self, name: String, why: Failure) {
        self.base
            .events
            .warn(Kind::DiskFault, format!("cannot use disk {name}: {why}"));
        self.disk_errors.lock().push((name, why));
    }

    /// Adds a disk to the cluster and serves it.
    pub async fn add_device(&self, device: Device) -> Outcome<DiskId> {
        let Device {
            name,
            uuid,
            blocks,
            disk,
        } = device;
        let node = self.base.cluster.local();
        self.own.lock().insert(uuid, None);
        self.base.set_path_of_disk(uuid, name.clone());

        // Until it is a member, this node may know an old configuration, from before it had this
        // disk or had joined.
        let is_member = self.base.cluster.view().wait_for(|view| view.member).await;
        is_member.context(|| format!("disk {name}"))?;
        let applied = match disk_id(&self.base.config(), node, &uuid) {
            Some(id) => Applied::Disk(id),
            None => self
                .base
                .commit(Command::DiskAdd { node, uuid, blocks })
                .await
                .inspect_err(|_| self.disown(&uuid))?,
        };
        let Applied::Disk(id) = applied else {
            bail!("disk {name}: unexpected reply from the cluster: {applied:?}")
        };

        if let Err(e) = self.base.mirror.add_open(id, disk) {
            self.give_up(id).await;
            return Err(e).context(|| name);
        }

        self.own.lock().insert(uuid, Some(id));
        // The cluster may have given the disk up while it was being opened.
        self.take_back(Readmit::Missing).await;
        self.report_classes().await;
        self.base.mirror.until_config_is_on_disks().await;
        Ok(id)
    }

    /// Serves a disk that was too slow for the daemon's start. As at the start, a disk that has
    /// failed earlier gets another chance.
    pub async fn add_late_device(&self, device: Device) -> Outcome<()> {
        self.add_device(device).await?;
        self.take_back(Readmit::MissingAndFailed).await;
        Ok(())
    }

    /// The name of the SSD that has a disk's front.
    pub(super) fn ssd_of(&self, disk: DiskId) -> Option<String> {
        Some(self.base.mirror.front_of(disk)?.ssd().name().to_owned())
    }

    /// Whether this node serves a disk, or is about to.
    pub fn has_disk(&self, uuid: &[u8; 16]) -> bool {
        self.own.lock().contains_key(uuid)
    }

    /// Records that this node is about to serve a disk, so that it does not report it as missing.
    pub(super) fn expect_disk(&self, uuid: [u8; 16]) {
        self.own.lock().entry(uuid).or_default();
    }

    /// Forgets a disk that this node was about to serve. A disk that it serves already stays.
    pub(super) fn disown(&self, uuid: &[u8; 16]) {
        self.intended_classes.lock().remove(uuid);
        self.own
            .lock()
            .retain(|known, id| known != uuid || id.is_some());
    }

    /// Identities of this node's disks that have left the cluster.
    pub fn retired(&self, config: &Config) -> Vec<[u8; 16]> {
        self.own
            .lock()
            .keys()
            .filter(|uuid| config.retired.contains(*uuid))
            .copied()
            .collect()
    }

    /// Stops serving a disk that has left the cluster.
    pub async fn close_device(&self, uuid: &[u8; 16]) {
        let Some(Some(id)) = self.own.lock().remove(uuid) else {
            return;
        };
        self.base.mirror.remove_disk(id).await;
    }

    /// Removes the errors of a disk that is no longer in the settings.
    pub fn disk_forgotten(&self, name: &str) {
        self.disk_errors.lock().retain(|(disk, _)| disk != name);
    }

    /// The identity of a disk that can be replaced on this node.
    ///
    /// # Errors
    /// If it belongs to another node, has not failed, or has a copy that the cluster may need.
    pub fn replaceable(&self, old: DiskId) -> Outcome<[u8; 16]> {
        let config = self.base.config();
        let disk = config.disks.get(&old).ok_or_else(|| {
            Failure::new(format!("there is no disk {old}; see 'pulsar disk list'"))
        })?;
        if disk.node != self.base.cluster.local() {
            let name = status::node_name(&config, disk.node);
            bail!("{old} is a disk of node {name}: replace it there");
        }
        if !disk.is_out() {
            bail!("{old} works; only a failed disk can be replaced");
        }
        require_replaceable(&config, old)?;
        Ok(disk.uuid)
    }

    /// Replaces a failed disk with one that is served and empty.
    pub async fn replace_disk(&self, old: DiskId, uuid: &[u8; 16]) -> Outcome<()> {
        let new = disk_id(&self.base.config(), self.base.cluster.local(), uuid)
            .ok_or_else(|| Failure::new("the cluster does not know the new disk yet; try again"))?;
        // The cluster may have found a rollback while the caller formatted the new disk.
        require_movable(&self.base.config(), Drainee::Disk(old))?;

        // Each node applies this in `base/cluster/src/config/disks.rs`. The new epoch then starts
        // the resync in `mirror`, which fills the disk after this call has returned.
        let replace = keeping_sole_copies(&self.base.config(), Command::DiskReplace { old, new });
        if let Err(refusal) = self.base.propose(replace).await {
            // The pool or the healing may have used the new disk already. The planner then finds
            // other places for the old disk's copies.
            let config = self.base.config();
            if !is_used_by_pool_or_healing(&config, new) {
                return Err(refusal);
            }

            // The leader's task `follow_plans` in `redundancy/plans.rs` moves the copies later.
            let leave = Command::DiskLeave {
                disk: old,
                leave: true,
            };
            self.base
                .propose(keeping_sole_copies(&config, leave))
                .await?;
        }

        self.base.events.inform(
            Kind::DiskAdded,
            format!("disk {new} replaces the failed disk {old}"),
        );
        Ok(())
    }

    /// Adds a disk that the first configuration lacks.
    pub(super) fn add_in_background(self: &Arc<Self>, device: Device) {
        let weak = Arc::downgrade(self);
        self.base.spawn(async move {
            let Some(topic) = weak.upgrade() else { return };
            let name = device.name.clone();
            match topic.add_device(device).await {
                // The disk may have joined and failed after the configuration that this daemon
                // started with.
                Ok(_) => topic.take_back(Readmit::MissingAndFailed).await,
                Err(e) => topic.disk_failed(name, e),
            }
        });
    }
}

/// Whether a disk has a copy of a pooled file system, or a temporary copy that the healing has
/// made.
fn is_used_by_pool_or_healing(config: &Config, disk: DiskId) -> bool {
    let pooled = config
        .mirrors
        .values()
        .filter(|mirror| config.limit_of(mirror.fs).is_some());
    let mut copies = pooled.flat_map(|mirror| &mirror.members);
    let has_stand_in = config
        .stand_ins
        .all()
        .iter()
        .any(|(_, place)| *place == disk);
    has_stand_in || copies.any(|copy| copy.disk == disk)
}

/// This node's disks that are in the configuration but no longer present. Writes go to all current
/// copies, so an unserved disk would block them forever.
fn missing(config: &Config, node: NodeId, own: &BTreeMap<[u8; 16], Option<DiskId>>) -> Vec<DiskId> {
    let here = config
        .disks
        .iter()
        .filter(|(_, disk)| disk.node == node && !disk.is_out() && !own.contains_key(&disk.uuid));
    here.map(|(id, _)| *id).collect()
}

/// Finds a node's disk by the identity in its label. It does not find the disk of another node, and
/// the cluster refuses to add such a disk again.
pub(crate) fn disk_id(config: &Config, node: NodeId, uuid: &[u8; 16]) -> Option<DiskId> {
    config
        .disks
        .iter()
        .find(|(_, disk)| disk.uuid == *uuid && disk.node == node)
        .map(|(id, _)| *id)
}

/// Keeps the configuration in step with this node's disks, until the node stops.
pub(crate) async fn follow(weak: Weak<DiskTopic>, mut views: watch::Receiver<Arc<View>>) {
    if views.wait_for(|view| view.member).await.is_err() {
        return;
    }

    // Only the first round readmits failed disks: a restart gives them another chance. The later
    // rounds are needed because a command from this node's last incarnation may arrive at any time.
    // It can report again that a disk is missing, or adopt one that has moved on.
    let mut readmit = Readmit::MissingAndFailed;
    while let Some(topic) = weak.upgrade() {
        topic.base.note_membership();
        let missing = missing(
            &views.borrow_and_update().config,
            topic.base.cluster.local(),
            &topic.own.lock(),
        );
        for disk in missing {
            topic.give_up(disk).await;
        }

        topic.take_back(readmit).await;
        readmit = Readmit::Missing;
        topic.report_classes().await;
        drop(topic);
        if views.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absent_disks_are_reported_missing() {
        let mut config = reports::testing::three();
        assert_eq!(missing(&config, NodeId(2), &BTreeMap::new()), [DiskId(2)]);
        let own = BTreeMap::from([(config.disks[&DiskId(2)].uuid, None)]);
        assert!(missing(&config, NodeId(2), &own).is_empty());
        config.disks.get_mut(&DiskId(2)).unwrap().health = DiskHealth::Failed;
        assert!(
            missing(&config, NodeId(2), &BTreeMap::new()).is_empty(),
            "known already"
        );
    }
}
