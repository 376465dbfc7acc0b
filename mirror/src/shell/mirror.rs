//! The mirror layer of one node: its disks, its client, and the tasks that follow the cluster's
//! views.
//!
//! When it is dropped, everything that it started stops.

mod audit;
mod epochs;
mod fronts;
mod full;
pub(crate) mod health;
mod messages;
pub(crate) mod probes;
mod replies;

use crate::api::{BlockDevice, Mirrors, Tag, Version};
use crate::events::{CopyStatus, DiskErrors, DiskStatus, MirrorEvent, MirrorStatus};
use crate::format::scrub::{ScrubOrder, ScrubRecord};
use crate::format::{OpenError, TagEntry};
use crate::server::disk_core::DiskCore;
use crate::shell::client::Client;
use crate::shell::client::carriers::on_all_disks;
use crate::shell::client::mending::mend_blocks;
use crate::shell::client::rpc::Rpc;
use crate::shell::devices::patient::{Condition, PatientDevice};
use crate::shell::disk::open::Expected;
use crate::shell::disk::{Disk, Got, News, OnNews, config_sync};
use crate::shell::repairs::{bad_sectors, clear, recovery, scrub};
use crate::shell::server::Server;
use crate::shell::server::carriers::{Carriers, on_own_disks};
use crate::shell::server::growth::{self, DiskSize};
use crate::shell::server::progress::Job;
use crate::shell::tasks::Tasks;
use cluster::config::{MemberState, Position};
use cluster::ids::hex;
use cluster::{BlockNo, BoxFuture, Cluster, DiskId, Epoch, MirrorId, VecMap};
use parking_lot::Mutex;
use replies::Replies;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::broadcast;

/// Number of events that a slow listener may lag behind before it loses some.
const EVENTS_MAX: usize = 1024;

/// Limits and timeouts of the mirror layer.
#[derive(Clone, Copy, Debug)]
pub struct MirrorOptions {
    /// Maximum number of tag blocks in memory per disk. Each has 4 KiB and covers 64 blocks.
    pub tag_blocks_max: usize,
    /// Maximum duration of a call to a disk. A slower disk counts as missing until it responds.
    pub silence_max: Duration,
    /// Whether the layer repairs the disks of a stopped cluster, within that cluster's last epoch.
    /// It then stores no configuration, and sets no feature or other field in a label.
    pub is_offline: bool,
    /// Whether the disks tell their storage about free space.
    pub may_discard: bool,
}

impl Default for MirrorOptions {
    fn default() -> Self {
        MirrorOptions {
            tag_blocks_max: 16_384,
            silence_max: Duration::from_secs(30),
            is_offline: false,
            may_discard: true,
        }
    }
}

/// Why the layer did not start, or rejected a disk.
#[derive(Debug, thiserror::Error)]
#[error("disk {disk}: {error}")]
pub struct StartError {
    /// The rejected disk.
    pub disk: DiskId,
    /// Why the disk cannot be used.
    pub error: OpenError,
}

/// An open disk. Its log is replayed, so it can serve at once.
pub struct OpenDisk {
    device: Arc<PatientDevice>,
    core: Result<DiskCore, OpenError>,
}

impl OpenDisk {
    /// The last epoch in whose recovery the disk took part; 0 if it is damaged.
    pub fn epoch(&self) -> Epoch {
        self.core
            .as_ref()
            .map_or(Epoch(0), |core| core.label().epoch)
    }

    /// The newest mirror that may have blocks on the disk; 0 if that is unknown.
    pub fn newest_mirror(&self) -> MirrorId {
        self.core
            .as_ref()
            .map_or(MirrorId(0), |core| core.label().newest)
    }

    /// The last write that the disk has. `None` if the disk could not be opened.
    pub fn position(&self) -> Option<Position> {
        let core = self.core.as_ref().ok()?;
        Some(core.timeline().last().unwrap_or_default())
    }

    /// Opens a disk of a cluster. Damage is not an error here: the mirror layer reports it when it
    /// gets the disk.
    ///
    /// # Errors
    /// If the disk does not respond.
    pub fn open(
        device: Arc<dyn BlockDevice>,
        cluster: [u8; 16],
        options: MirrorOptions,
    ) -> BoxFuture<'static, Result<OpenDisk, OpenError>> {
        Box::pin(async move {
            let device = PatientDevice::new(device, options.silence_max);
            let expected = Expected {
                cluster: Some(cluster),
                uuid: None,
            };
            match Disk::replay(&device, expected, options.tag_blocks_max).await {
                Err(OpenError::Io(e)) if e.kind() == std::io::ErrorKind::TimedOut => {
                    Err(OpenError::Io(e))
                }
                core => Ok(OpenDisk { device, core }),
            }
        })
    }

    /// Like `open`, but waits however long the disk takes. A drive may retry a bad sector in the
    /// log or in the tables for longer than the time limit, and would do so in each new attempt.
    pub fn open_patiently(
        device: Arc<dyn BlockDevice>,
        cluster: [u8; 16],
        options: MirrorOptions,
    ) -> BoxFuture<'static, OpenDisk> {
        Box::pin(async move {
            let device = PatientDevice::new(device, options.silence_max);
            let expected = Expected {
                cluster: Some(cluster),
                uuid: None,
            };
            let core = Disk::replay_patiently(&device, expected, options.tag_blocks_max).await;
            OpenDisk { device, core }
        })
    }
}

/// The mirror layer of one node.
pub struct Mirror {
    cluster: Arc<dyn Cluster>,
    server: Arc<Server>,
    client: Arc<Client>,
    rpc: Arc<Rpc>,
    replies: Arc<Replies>,
    options: MirrorOptions,
    /// Disks that could not be opened because they are damaged.
    broken: Mutex<Vec<DiskId>>,
    /// Tasks of the disks. They outlive the other tasks, so that a shutdown can write everything
    /// home.
    disk_tasks: Mutex<VecMap<DiskId, Tasks>>,
    tasks: Arc<Tasks>,
}

impl Mirror {
    /// Opens the disks, replays their logs and starts serving. If a disk is damaged or fails, it is
    /// reported to the cluster as failed, and the layer starts without it.
    ///
    /// # Errors
    /// If a disk does not respond, is not formatted, or has another format version. Also if it
    /// belongs to another cluster, or is not the expected disk.
    pub fn start(
        cluster: Arc<dyn Cluster>,
        disks: Vec<(DiskId, Arc<dyn BlockDevice>)>,
        options: MirrorOptions,
    ) -> BoxFuture<'static, Result<Arc<Mirror>, StartError>> {
        Box::pin(async move {
            let id = cluster.view().borrow().config.cluster;
            let mut open = Vec::with_capacity(disks.len());
            for (disk, device) in disks {
                open.push((
                    disk,
                    OpenDisk::open(device, id, options)
                        .await
                        .map_err(|error| StartError { disk, error })?,
                ));
            }
            Mirror::start_open(cluster, open, options)
        })
    }

    /// Like `start`, but with open disks.
    pub fn start_open(
        cluster: Arc<dyn Cluster>,
        disks: Vec<(DiskId, OpenDisk)>,
        options: MirrorOptions,
    ) -> Result<Arc<Mirror>, StartError> {
        let clock = Arc::new(AtomicU64::new(0));
        let events = broadcast::channel(EVENTS_MAX).0;
        let tasks = Arc::new(Tasks::default());
        let server = Arc::new(Server::new(Arc::clone(&cluster), clock, events.clone()));
        let rpc = Arc::new(Rpc::new(
            cluster.transport(),
            Arc::clone(&server.heard),
            Arc::clone(&server.links),
        ));
        let client = Client::new(
            Arc::clone(&cluster),
            Arc::clone(&server),
            Arc::clone(&rpc),
            events,
            &tasks,
        );
        let mirror = Arc::new(Mirror {
            replies: Arc::new(Replies::new(Arc::clone(&cluster))),
            cluster,
            server,
            client,
            rpc,
            options,
            broken: Mutex::default(),
            disk_tasks: Mutex::default(),
            tasks,
        });
        for (id, disk) in disks {
            mirror.add_open(id, disk)?;
        }

        messages::register(&mirror);

        // Adopt the view now. Otherwise a write that is submitted right after the start would find
        // a client without a view.
        mirror.server.adopt();
        let view = mirror.cluster.view().borrow().clone();
        mirror.client.view_changed(&view);
        mirror.follow();
        Ok(mirror)
    }

    /// Starts the tasks that follow the views.
    fn follow(&self) {
        let client = || Arc::clone(&self.client);
        let views = || self.cluster.view();
        self.tasks.spawn(epochs::adopt_views(client(), views()));
        self.tasks.spawn(epochs::recover_in_each(client(), views()));
        self.tasks.spawn(epochs::repair_in_each(client(), views()));
    }

    /// Access to the blocks of all mirrors from this node.
    pub fn mirrors(&self) -> Arc<dyn Mirrors> {
        Arc::clone(&self.client) as Arc<dyn Mirrors>
    }

    /// Opens another disk of this node.
    pub fn add_disk(
        &self,
        id: DiskId,
        device: Arc<dyn BlockDevice>,
    ) -> BoxFuture<'_, Result<(), StartError>> {
        Box::pin(async move {
            let cluster = self.cluster.view().borrow().config.cluster;
            let open = OpenDisk::open(device, cluster, self.options)
                .await
                .map_err(|error| StartError { disk: id, error })?;
            self.add_open(id, open)
        })
    }

    /// Serves a disk that is open.
    pub fn add_open(&self, id: DiskId, disk: OpenDisk) -> Result<(), StartError> {
        let OpenDisk { device, core } = disk;
        let expected = self
            .cluster
            .view()
            .borrow()
            .config
            .disks
            .get(&id)
            .map(|d| d.uuid);
        let core = core.and_then(|core| match expected {
            Some(uuid) if uuid != core.label().uuid => Err(OpenError::OtherDisk {
                found: hex(&core.label().uuid),
                expected: hex(&uuid),
            }),
            _ => Ok(core),
        });

        match core {
            Ok(core) => {
                self.start_disk(id, device, core);
                Ok(())
            }
            Err(error @ (OpenError::LabelDamaged | OpenError::Io(_))) => {
                tracing::error!("disk {id}: {error}");
                let _ = self.server.events.send(MirrorEvent::DiskFaulted {
                    disk: id,
                    why: error.to_string(),
                });
                self.broken.lock().push(id);
                let server = Arc::clone(&self.server);
                self.tasks
                    .spawn(async move { server.report_fault(id).await });
                Ok(())
            }
            Err(error) => Err(StartError { disk: id, error }),
        }
    }

    /// See [`MirrorOptions::may_discard`].
    #[must_use]
    pub fn may_discard(&self) -> bool {
        self.options.may_discard
    }

    /// Hands a disk to the server, and starts the tasks that look after it.
    fn start_disk(&self, id: DiskId, device: Arc<PatientDevice>, mut core: DiskCore) {
        core.is_offline = self.options.is_offline;
        core.may_discard = self.options.may_discard;
        let tasks = Tasks::default();
        let is_new = core.label().epoch == Epoch(0);
        let disk = Disk::start(device, core, self.on_news(id), &tasks);
        if !self.options.is_offline {
            let cluster = Arc::clone(&self.cluster);
            tasks.spawn(config_sync::report_space(
                id,
                Arc::clone(&disk),
                Arc::clone(&cluster),
            ));
            config_sync::follow(id, Arc::clone(&disk), cluster.view(), cluster, &tasks);
        }
        self.server.add_disk(id, Arc::clone(&disk));

        let view = self.cluster.view().borrow().clone();
        let has_copies = view
            .config
            .mirrors
            .values()
            .any(|mirror| mirror.members.iter().any(|copy| copy.disk == id));
        if is_new && !has_copies {
            // The copies that the disk gets from now on are complete. An image from before this
            // moment has none of them.
            let disk = Arc::clone(&disk);
            let copies = recovery::digest_of_copies(&view.config, id, |_| true);
            tasks.spawn(async move {
                disk.note_epoch(view.epoch(), copies).await;
            });
        }

        if !self.options.is_offline {
            let mut views = self.cluster.view();
            let upgraded = Arc::clone(&disk);
            tasks.spawn(async move {
                // Until it is a member, the node may go back to its earlier release.
                let is_member = views.wait_for(|view| view.member).await.is_ok();
                if is_member && upgraded.upgrade().await {
                    upgraded.keep_summary().await;
                }
            });

            let client = Arc::clone(&self.client);
            tasks.spawn(bad_sectors::follow(client.clone(), id, disk.clone()));
            tasks.spawn(scrub::run(client, id, Arc::clone(&disk)));
        }

        tasks.spawn(growth::follow(
            Arc::clone(&self.server),
            id,
            Arc::clone(&disk),
            self.cluster.view(),
        ));
        tasks.spawn(clear::check_free_space(
            Arc::clone(&self.client),
            id,
            Arc::clone(&disk),
        ));

        let server = Arc::clone(&self.server);
        let client = Arc::clone(&self.client);
        tasks.spawn(async move {
            tokio::join!(
                server.follow_condition(id, Arc::clone(&disk)),
                full::follow_space(&client, id, &disk)
            );
        });
        self.disk_tasks.lock().insert(id, tasks);
    }

    /// Returns the handler of a disk's events. Its references are weak, because the server owns
    /// the disk.
    fn on_news(&self, id: DiskId) -> OnNews {
        let client = Arc::downgrade(&self.client);
        let server = Arc::downgrade(&self.server);
        let tasks = Arc::downgrade(&self.tasks);
        Box::new(move |news| {
            let Some(server) = server.upgrade() else {
                return;
            };
            let Some(tasks) = tasks.upgrade() else { return };

            match news {
                News::Faulted { why } => {
                    let _ = server
                        .events
                        .send(MirrorEvent::DiskFaulted { disk: id, why });
                    tasks.spawn(async move { server.report_fault(id).await });
                }
                News::Repaired(block) => {
                    if let Some(client) = client.upgrade() {
                        bad_sectors::report_repair(&client, id, block);
                    }
                }
                News::Worn { blocks } => {
                    tracing::error!("{id} cannot read {blocks} blocks, even after their repair");
                    let _ = server.events.send(MirrorEvent::Worn { disk: id, blocks });
                }
                News::TagsLost { blocks, why } => {
                    let _ = server.events.send(MirrorEvent::TagsLost {
                        disk: id,
                        blocks: blocks.end - blocks.start,
                        why,
                    });
                    let client = client.clone();
                    tasks.spawn(async move {
                        if let Some(client) = client.upgrade() {
                            bad_sectors::repair_places(&client, id, &Vec::from_iter(blocks)).await;
                        }
                    });
                }
            }
        })
    }

    /// Stops serving a disk, and closes it. For disks that the cluster no longer uses.
    pub fn remove_disk(&self, id: DiskId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.broken.lock().retain(|broken| *broken != id);
            if let Some(disk) = self.server.remove_disk(id) {
                disk.close().await;
                disk.abandon();
            }
            self.disk_tasks.lock().remove(&id);
        })
    }

    /// Measures a disk that is served here. This reads nothing from it.
    pub fn measure_disk(&self, id: DiskId) -> BoxFuture<'_, std::io::Result<DiskSize>> {
        Box::pin(async move {
            let disk = self.server.open_disk(id)?;
            Ok(DiskSize {
                blocks: disk.data_blocks(),
                capacity: disk.capacity().await?,
            })
        })
    }

    /// Gives a disk that is served here this many data blocks, durably. The caller then tells the
    /// cluster.
    pub fn grow_disk(&self, id: DiskId, blocks: u64) -> BoxFuture<'_, std::io::Result<()>> {
        Box::pin(async move { self.server.open_disk(id)?.grow(blocks).await })
    }

    /// The memory that the tag caches of this node's disks use.
    pub fn cached_tag_bytes(&self) -> u64 {
        let mut bytes = 0;
        for (_, disk) in self.server.disks() {
            bytes += disk.with(|core| core.cached_tag_bytes());
        }
        bytes
    }

    /// The devices of the disks that are served here.
    pub fn devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        self.server
            .disks()
            .into_iter()
            .filter(|(_, disk)| !disk.is_faulted())
            .map(|(_, disk)| disk.device())
            .collect()
    }

    /// Waits until the disks of all nodes carry the configuration that this node knows now. It then
    /// survives the loss of every node's Raft state. Slow disks and nodes get a few seconds, if
    /// another disk carries it.
    pub fn until_config_is_on_disks(&self) -> BoxFuture<'_, ()> {
        Box::pin(on_all_disks(&self.client, Carriers::All))
    }

    /// Likewise for this node's disks, however slow they are.
    pub fn until_config_is_on_own_disks(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            on_own_disks(&self.server, Carriers::All).await;
        })
    }

    #[cfg(test)]
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    #[cfg(test)]
    pub(crate) fn disk(&self, id: DiskId) -> Arc<Disk> {
        self.server
            .disks()
            .into_iter()
            .find(|(d, _)| *d == id)
            .map(|(_, disk)| disk)
            .expect("the disk is here")
    }

    /// Describes blocks of the data area of one of this node's disks, for tests that compare
    /// copies. Returns the version, the tag and a checksum of the contents, as stored. `None`
    /// stands for a damaged block.
    pub fn copy_of(
        &self,
        disk: DiskId,
        blocks: std::ops::Range<u64>,
    ) -> BoxFuture<'_, Vec<Option<(Version, Tag, u64)>>> {
        Box::pin(async move {
            let found = self.server.disks().into_iter().find(|(id, _)| *id == disk);
            let Some((_, disk)) = found else {
                return Vec::new();
            };

            let tags = disk
                .tags(blocks.start, (blocks.end - blocks.start) as u32)
                .await
                .unwrap_or_default();

            // Most blocks of a disk were never written. Their contents need not be read.
            let is_new = |tag: &Option<TagEntry>| tag.is_some_and(|tag| tag.version == Version(0));
            let written: Vec<u64> = blocks
                .zip(&tags)
                .filter(|(_, tag)| !is_new(tag))
                .map(|(block, _)| block)
                .collect();
            let mut got = disk.read(&written).await.unwrap_or_default().into_iter();
            tags.iter()
                .filter_map(|tag| {
                    if is_new(tag) {
                        Some(Got::Block(TagEntry::default(), None))
                    } else {
                        got.next()
                    }
                })
                .map(|got| match got {
                    Got::Block(entry, data) => {
                        let sum = data.map_or(0, |d| {
                            u64::from_le_bytes(
                                blake3::hash(&d).as_bytes()[..8]
                                    .try_into()
                                    .unwrap_or_default(),
                            )
                        });
                        Some((entry.version, entry.tag, sum))
                    }
                    Got::Damaged(_) => None,
                })
                .collect()
        })
    }

    /// Subscribes to events from now on.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<MirrorEvent> {
        self.server.events.subscribe()
    }

    /// Describes this node's unfinished work.
    pub fn backlog(&self) -> crate::shell::client::backlog::Backlog {
        self.client.backlog()
    }

    /// The current state of the layer.
    pub fn status(&self) -> MirrorStatus {
        let config = Arc::clone(&self.server.view().config);
        let copies = |disk: DiskId| {
            let members = config
                .mirrors
                .iter()
                .flat_map(|(id, m)| m.members.iter().map(move |member| (*id, member)));
            members
                .filter(|(_, m)| m.disk == disk)
                .map(|(mirror, m)| CopyStatus {
                    mirror,
                    state: match m.state {
                        MemberState::InSync => "in-sync",
                        MemberState::Stale { .. } => "stale",
                        MemberState::Syncing { .. } => "syncing",
                    },
                    resync: Job::of(&config, mirror, disk).map(|job| self.server.progress.of(job)),
                })
                .collect()
        };

        let mut disks: Vec<DiskStatus> = self
            .server
            .disks()
            .into_iter()
            .map(|(id, disk)| {
                let counts = disk.counts();
                let faulted = disk.is_faulted();
                let Condition { silent, no_space } = disk.condition().borrow().clone();
                // Space would not bring a failed disk back.
                let no_space = no_space.filter(|_| !faulted);
                let errors = disk.errors();
                let copies = copies(id);
                let silent = silent || disk.is_held_out.load(Ordering::Acquire);
                let buffered = disk.device().is_buffered();
                DiskStatus {
                    disk: id,
                    faulted,
                    silent,
                    buffered,
                    no_space,
                    errors,
                    log_used: counts.log_used,
                    log_blocks: counts.log_blocks,
                    not_home: counts.not_home,
                    conflicts: counts.conflicts,
                    scrub: *disk.scrub.borrow(),
                    copies,
                }
            })
            .collect();

        disks.extend(self.broken.lock().iter().map(|id| DiskStatus {
            disk: *id,
            faulted: true,
            silent: false,
            buffered: false,
            no_space: None,
            errors: DiskErrors::default(),
            log_used: 0,
            log_blocks: 0,
            not_home: 0,
            conflicts: 0,
            scrub: ScrubRecord::default(),
            copies: copies(*id),
        }));

        MirrorStatus {
            disks,
            groups_waiting: self.client.waiting() as u64,
            clock: self.server.clock.load(Ordering::Acquire),
            repaired: self.client.repaired.load(Ordering::Relaxed),
            corrupt: self.client.corrupt.load(Ordering::Relaxed),
            refused: self.client.refused.load(Ordering::Relaxed),
            scrub: scrub::report(&self.server),
        }
    }

    /// Passes an order to the scrubs of this node's disks, at a time in seconds since 1970.
    /// `status` and the event `ScrubFinished` report the results.
    pub fn order_scrub(&self, order: ScrubOrder, now_s: u64) {
        for (_, disk) in self.server.disks() {
            let has_changed = disk.scrub.send_if_modified(|record| {
                let before = *record;
                record.obey(order, now_s);
                *record != before
            });
            if has_changed {
                disk.save_due.notify_one();
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn scrub(&self) {
        self.order_scrub(ScrubOrder::Start, 1);
    }

    /// Reads all copies of a block, and repairs bad ones.
    pub fn scrub_block(&self, block: BlockNo) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            mend_blocks(
                &self.client,
                block.mirror,
                vec![block.index],
                &Mutex::default(),
            )
            .await;
        })
    }

    /// Waits until this node's disks have read their repairs back, so that `status` counts them.
    pub fn until_repairs_are_read_back(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            for (_, disk) in self.server.disks() {
                // `status` shows a disk that has failed.
                let _ = disk.until_read_back().await;
            }
        })
    }

    /// Empties the logs as far as possible, so that a restart has little to replay.
    pub fn checkpoint(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            for (_, disk) in self
                .server
                .disks()
                .into_iter()
                .filter(|(_, disk)| !disk.is_faulted())
            {
                disk.checkpoint_detached().await;
            }
        })
    }

    /// Stops cleanly. Pending calls fail with `Shutdown`, and the disks write everything home.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.client.close();
            self.tasks.abort();
            self.rpc.calls.close();
            for (_, disk) in self.server.disks() {
                disk.close().await;
            }
            self.disk_tasks.lock().clear();
        })
    }
}

impl Drop for Mirror {
    fn drop(&mut self) {
        self.client.close();
        self.rpc.calls.close();
        self.tasks.abort();
        self.disk_tasks.lock().clear();
    }
}
