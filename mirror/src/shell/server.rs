//! The server of this node's disks: fences by epoch, checks requests and runs them.
//!
//! Invariants:
//! - A request of an older epoch than the adopted one is refused. Adoption and the acceptance of
//!   writes exclude each other. So after adoption, no write of an older epoch is accepted.
//! - Writes are queued in arrival order. A group is refused if the one before it has not arrived.
//! - No callback runs while the state is locked.

use crate::api::{Space, Version};
use crate::completions::Completions;
use crate::contents::Contents;
use crate::events::MirrorEvent;
use crate::format::Addr;
use crate::log::RecordKind;
use crate::message::{
    Change, Found, FoundTag, READ_BLOCKS_MAX, Reply, Request, Slot, TAGS_MAX, UNCERTAIN_BYTES,
    WriteHead, WriteMode, Writer,
};
use crate::probation::Probation;
use crate::replica::{Incoming, counter};
use crate::shell::config_sync;
use crate::shell::disk::{Disk, Faulted, Got, Outcome};
use crate::shell::patient::Condition;
use crate::shell::progress::Progress;
use bytes::Bytes;
use cluster::config::{Config, DiskHealth, MemberState, Waste};
use cluster::{Cluster, Command, DiskId, Epoch, Incarnation, Layer, MirrorId, VecMap, View};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, broadcast, oneshot};

/// The interval between two looks at this node's position in the log.
const POSITION_POLL: Duration = Duration::from_millis(5);

/// Called with the reply to a write.
pub(crate) type Respond = Box<dyn FnOnce(Reply) + Send>;

/// The start of a copy's sync.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Syncing {
    incarnation: Incarnation,
    since: Epoch,
}

struct State {
    view: Arc<View>,
    disks: VecMap<DiskId, Arc<Disk>>,
    syncing: VecMap<(MirrorId, DiskId), Syncing>,
}

pub(crate) struct Server {
    cluster: Arc<dyn Cluster>,
    state: Mutex<State>,
    /// Signalled when a disk is opened.
    opened: Notify,
    pub clock: Arc<AtomicU64>,
    pub events: broadcast::Sender<MirrorEvent>,
    /// Grows with foreground reads and writes. Background work pauses while it does.
    pub activity: AtomicU64,
    /// The resyncs of the copies here.
    pub progress: Progress,
    /// No other lock is taken under this one.
    pub completions: Mutex<Completions>,
}

/// A copy on a disk here, according to the adopted epoch.
#[derive(Clone)]
pub(crate) struct Copy {
    pub disk: Arc<Disk>,
    pub base: Addr,
    pub blocks: u32,
    pub state: MemberState,
}

impl Copy {
    /// The place of one of the mirror's blocks on the disk.
    pub(crate) fn addr(&self, index: u32) -> Addr {
        self.base + u64::from(index)
    }

    pub(crate) fn is_syncing(&self) -> bool {
        matches!(self.state, MemberState::Syncing { .. })
    }

    /// Whether no block of a range can have a version from epoch `since` on. This reads nothing
    /// from the disk.
    pub(crate) fn is_unchanged(&self, first: u32, count: u32, since: Epoch) -> bool {
        let start = self.addr(first);
        // No block is written before the first epoch.
        self.disk.with(|c| {
            c.zones
                .are_older(start..start + u64::from(count), since.max(Epoch(1)))
        })
    }

    /// The first block from `first` on that may have been written, or the size of the copy.
    pub(crate) fn skip_unwritten(&self, first: u32) -> u32 {
        (self.disk.with(|c| {
            c.zones
                .skip_unwritten(self.addr(first)..self.addr(self.blocks))
        }) - self.base) as u32
    }
}

/// Whether a writer is alive according to a configuration.
pub(crate) fn is_alive(config: &Config, writer: Writer) -> bool {
    config
        .nodes
        .get(&writer.node)
        .is_some_and(|n| n.up && n.incarnation == writer.incarnation)
}

impl State {
    fn copy(&self, mirror: MirrorId, disk: DiskId) -> Option<Copy> {
        let info = self.view.config.mirrors.get(&mirror)?;
        let member = info.members.iter().find(|m| m.disk == disk)?;
        let disk = self.disks.get(&disk)?;
        let end = member.base.checked_add(info.blocks.into())?;
        if end > disk.with(|c| c.geometry.data_blocks) {
            return None;
        }

        Some(Copy {
            disk: Arc::clone(disk),
            base: member.base,
            blocks: info.blocks,
            state: member.state,
        })
    }
}

impl Server {
    pub(crate) fn new(
        cluster: Arc<dyn Cluster>,
        clock: Arc<AtomicU64>,
        events: broadcast::Sender<MirrorEvent>,
    ) -> Self {
        let view = cluster.view().borrow().clone();
        // Nothing is adopted before the first call of `adopt`, so that the first view is treated
        // like any other.
        let none = View {
            me: view.me,
            config: Arc::new(Config::default()),
            recovered: Layer::None,
            member: false,
        };
        let state = State {
            view: Arc::new(none),
            disks: VecMap::new(),
            syncing: VecMap::new(),
        };
        Server {
            cluster,
            state: Mutex::new(state),
            opened: Notify::new(),
            clock,
            events,
            activity: AtomicU64::new(0),
            progress: Progress::default(),
            completions: Mutex::default(),
        }
    }

    /// Adds an open disk.
    pub(crate) fn add_disk(&self, id: DiskId, disk: Arc<Disk>) {
        self.clock
            .fetch_max(disk.with(|c| c.clock()), Ordering::AcqRel);
        let mut state = self.state.lock();
        state.disks.insert(id, Arc::clone(&disk));
        self.progress.forget(id);
        // The disk's copies are treated as at the start of an epoch.
        let view = Arc::clone(&state.view);
        write_notes(state.note_syncing(&view, Some(id)));
        drop(state);
        self.opened.notify_waiters();
    }

    /// Removes a disk that has left the cluster.
    pub(crate) fn remove_disk(&self, id: DiskId) -> Option<Arc<Disk>> {
        self.state.lock().disks.remove(&id)
    }

    /// Waits until all disks of this node on which the adopted epoch has copies are open. If a disk
    /// cannot be opened, the cluster excludes it in a newer epoch.
    pub(crate) async fn all_open(&self) {
        loop {
            let opened = self.opened.notified();
            let closed = {
                let state = self.state.lock();
                let config = &state.view.config;
                let mut used = config
                    .mirrors
                    .values()
                    .flat_map(|m| &m.members)
                    .map(|m| m.disk);
                used.find(|id| {
                    let here = config
                        .disks
                        .get(id)
                        .is_some_and(|d| d.node == state.view.me && !d.is_out());
                    here && !state.disks.contains_key(id)
                })
            };

            let Some(disk) = closed else { return };
            tracing::info!("recovery is waiting for {disk} to open");
            opened.await;
        }
    }

    pub(crate) fn disks(&self) -> Vec<(DiskId, Arc<Disk>)> {
        self.state
            .lock()
            .disks
            .iter()
            .map(|(id, d)| (*id, Arc::clone(d)))
            .collect()
    }

    /// The adopted view.
    pub(crate) fn view(&self) -> Arc<View> {
        Arc::clone(&self.state.lock().view)
    }

    /// All copies on open disks here.
    pub(crate) fn copies(&self) -> Vec<(MirrorId, DiskId, Copy)> {
        let state = self.state.lock();
        let places = state
            .view
            .config
            .mirrors
            .iter()
            .flat_map(|(id, m)| m.members.iter().map(move |member| (*id, member.disk)));
        places
            .filter(|(_, disk)| state.disks.contains_key(disk))
            .filter_map(|(m, d)| Some((m, d, state.copy(m, d)?)))
            .collect()
    }

    /// Adopts the cluster's newest view, if it is newer than the adopted one.
    pub(crate) fn adopt(&self) {
        let new = self.cluster.view().borrow().clone();
        let purge: Vec<Arc<Disk>> = {
            let mut state = self.state.lock();
            let old = Arc::clone(&state.view);
            if new.epoch() < old.epoch() || *new == *old {
                return;
            }

            let new_epoch = new.epoch() > old.epoch();
            state.view = Arc::clone(&new);
            self.progress.follow(&new);
            let mut notes = if new_epoch || !old.member {
                state.note_syncing(&new, None)
            } else {
                Vec::new()
            };

            // A node that is not a member also sees the end of the recovery, but its disks took no
            // part in it.
            if new.member
                && new.recovered >= Layer::Mirror
                && (new_epoch || old.recovered < Layer::Mirror)
            {
                notes.extend(state.note_certain(&new));
            }

            // The notes must precede any write of the new epoch, which could be accepted as soon as
            // the lock is released.
            write_notes(notes);
            if new_epoch {
                state.disks.values().cloned().collect()
            } else {
                Vec::new()
            }
        };
        for disk in purge {
            disk.purge(new.epoch());
        }
    }

    // --- writes ---

    /// Queues a write. Calls `respond` once, possibly from within this call.
    pub(crate) fn write(
        &self,
        epoch: Epoch,
        disk: DiskId,
        head: WriteHead,
        parts: Vec<Bytes>,
        respond: Respond,
    ) {
        self.adopt();
        self.activity.fetch_add(1, Ordering::Relaxed);
        let refused = {
            let state = self.state.lock();
            match self.incoming(&state, epoch, disk, head, parts) {
                Ok((disk, incoming)) => {
                    let done = Box::new(move |outcome| {
                        respond(match outcome {
                            Outcome::Written => Reply::Written,
                            Outcome::Stale(epoch) => Reply::Stale { epoch },
                            Outcome::Faulted => Reply::Faulted,
                        });
                    });
                    match disk.write(incoming, done) {
                        Ok(()) => return,
                        Err(done) => {
                            drop(state);
                            done(Outcome::Faulted);
                            return;
                        }
                    }
                }
                Err(reply) => reply,
            }
        };
        respond(refused);
    }

    fn incoming(
        &self,
        state: &State,
        epoch: Epoch,
        disk: DiskId,
        head: WriteHead,
        parts: Vec<Bytes>,
    ) -> Result<(Arc<Disk>, Incoming), Reply> {
        if epoch != state.view.epoch() {
            return Err(Reply::Stale {
                epoch: state.view.epoch(),
            });
        }
        if !state.disks.contains_key(&disk) {
            return Err(Reply::Faulted);
        }

        let copy = state.copy(head.mirror, disk).ok_or(Reply::Refused)?;
        if matches!(copy.state, MemberState::Stale { .. }) || !head.fits(copy.blocks) {
            return Err(Reply::Refused);
        }

        self.completions
            .lock()
            .note(head.writer, head.mirror, head.completed_upto);
        let data = Contents::of(&head.slots, parts).ok_or(Reply::Refused)?;
        self.clock.fetch_max(
            head.slots
                .iter()
                .map(|slot| counter(slot.version))
                .max()
                .unwrap_or(0),
            Ordering::AcqRel,
        );

        let is_syncing = copy.is_syncing();
        let Copy { disk, base, .. } = copy;
        if head.mode == WriteMode::Normal && !disk.with(|c| c.follows(epoch, &head)) {
            return Err(Reply::Refused);
        }

        Ok((
            disk,
            Incoming {
                kind: RecordKind::Write,
                head,
                data,
                base,
                epoch,
                is_syncing,
            },
        ))
    }

    /// Writes blocks from recovery or resync to a copy here. Refuses them if the epoch in which
    /// they were found is over.
    pub(crate) async fn write_copy(&self, disk: &Disk, incoming: Incoming) -> Outcome {
        self.adopt();
        let (tx, rx) = oneshot::channel();
        {
            let state = self.state.lock();
            if state.view.epoch() != incoming.epoch {
                return Outcome::Stale(state.view.epoch());
            }
            let done = Box::new(move |outcome| _ = tx.send(outcome));
            if disk.write(incoming, done).is_err() {
                return Outcome::Faulted;
            }
        }

        rx.await.unwrap_or(Outcome::Faulted)
    }

    /// Resets blocks of an area that a copy has vacated, as if they had never been written. If
    /// `blocks` is empty, forgets the copy's uncertain groups instead. Returns `None` if the area
    /// is in use again, or if the disk accepts no more work.
    pub(crate) async fn clear(
        &self,
        disk: DiskId,
        area: &Waste,
        blocks: &[u32],
    ) -> Option<Outcome> {
        let (tx, rx) = oneshot::channel();
        {
            // Under this lock, the write is queued before any write of the next copy there.
            let state = self.state.lock();
            let epoch = state.view.epoch();
            state
                .view
                .config
                .disks
                .get(&disk)
                .filter(|d| d.waste.contains(area))?;

            let mut incoming = Incoming::forget(area.mirror, None, epoch);
            if !blocks.is_empty() {
                incoming.kind = RecordKind::Write;
                incoming.head.mode = WriteMode::Clear;
                incoming.head.slots = blocks
                    .iter()
                    .map(|index| Slot {
                        index: *index,
                        len: 1,
                        ..Slot::default()
                    })
                    .collect();
                incoming.base = area.base;
            }

            let done = Box::new(move |outcome| _ = tx.send(outcome));
            state.disks.get(&disk)?.write(incoming, done).ok()?;
        }

        rx.await.ok()
    }

    /// Discards blocks of an area that a copy has vacated. Returns false if the area is in use
    /// again, or if the storage wants no discards.
    pub(crate) async fn discard(
        &self,
        disk: DiskId,
        area: &Waste,
        blocks: std::ops::Range<Addr>,
    ) -> bool {
        let running = {
            // Under this lock, the discard begins before any write of the next copy there is
            // queued.
            let state = self.state.lock();
            let is_waste = state
                .view
                .config
                .disks
                .get(&disk)
                .is_some_and(|d| d.waste.contains(area));
            state
                .disks
                .get(&disk)
                .filter(|_| is_waste)
                .map(|disk| disk.discard(blocks))
        };
        let Some(running) = running else { return false };
        running.await.unwrap_or(false)
    }

    /// Handles a writer's message that its groups are complete up to `upto`. Ignores the message if
    /// its epoch is over. Recovery finds this out by itself, and uncertain groups must stay
    /// uncertain until all members have asked for them.
    pub(crate) fn completed(
        &self,
        epoch: Epoch,
        disk: DiskId,
        mirror: MirrorId,
        writer: Writer,
        upto: u64,
    ) {
        self.completions.lock().note(writer, mirror, upto);
        let state = self.state.lock();
        if epoch >= state.view.epoch()
            && let Some(disk) = state.disks.get(&disk)
        {
            disk.with(|c| c.complete(mirror, writer, upto));
        }
    }

    // --- queries ---

    /// Answers any request except a write.
    pub(crate) async fn serve(
        &self,
        epoch: Epoch,
        disk: DiskId,
        request: Request,
    ) -> (Reply, Vec<Bytes>) {
        // A request of a newer epoch waits until that epoch is adopted here. This is the fence.
        let mut views = self.cluster.view();
        if let Request::Knows(_, Some(position)) = request {
            // An entry of the log may leave the view as it is.
            while self.cluster.position() < position && views.borrow().epoch() <= epoch {
                tokio::time::sleep(POSITION_POLL).await;
            }
        }

        loop {
            self.adopt();
            let view = self.view();
            let adopted = view.epoch();
            if adopted > epoch {
                return (Reply::Stale { epoch: adopted }, Vec::new());
            }
            if adopted == epoch
                && !matches!(request, Request::Knows(mirror, _) if mirror.0 >= view.config.next.mirror)
            {
                break;
            }
            if views.changed().await.is_err() {
                return (Reply::Stale { epoch: adopted }, Vec::new());
            }
        }

        let (found, is_recovery) = (
            self.state.lock().disks.get(&disk).cloned(),
            matches!(request, Request::Uncertain { .. }),
        );
        let answer = async {
            let _exclusive = match &found {
                Some(disk) => disk.questions.acquire().await.ok(),
                None => None,
            };
            self.answer(disk, request)
                .await
                .unwrap_or_else(|reply| (reply, Vec::new()))
        };
        let Some(found) = &found else {
            return answer.await;
        };

        let mut condition = found.condition();
        tokio::select! {
            biased;
            // The client falls back to another copy, or learns from the next epoch that this disk
            // is missing.
            _ = condition.wait_for(|c| c.silent) => {
                if is_recovery {
                    // The other copies recover without the groups of a syncing one. It may keep
                    // them, if its disk returns in time.
                    self.progress.forget(disk);
                }
                (Reply::Faulted, Vec::new())
            }
            answer = answer => answer,
        }
    }

    async fn answer(&self, disk: DiskId, request: Request) -> Result<(Reply, Vec<Bytes>), Reply> {
        let fault = |Faulted| Reply::Faulted;
        let copy = |mirror| {
            let state = self.state.lock();
            if state.disks.get(&disk).is_none_or(|d| d.is_faulted()) {
                return Err(Reply::Faulted);
            }
            state.copy(mirror, disk).ok_or(Reply::Refused)
        };
        let reply = match request {
            Request::Read {
                mirror,
                blocks,
                uncertain,
            } => {
                self.activity
                    .fetch_add(u64::from(!uncertain), Ordering::Relaxed);
                let copy = copy(mirror)?;
                if blocks.len() > READ_BLOCKS_MAX || blocks.iter().any(|b| *b >= copy.blocks) {
                    return Err(Reply::Refused);
                }

                let addrs: Vec<Addr> = blocks.iter().map(|b| copy.addr(*b)).collect();
                let got = copy.disk.read(&addrs).await.map_err(fault)?;
                let mut parts = Vec::new();
                let mut found = Vec::with_capacity(got.len());
                for (got, index) in got.into_iter().zip(blocks) {
                    found.push(match got {
                        Got::Damaged(damage) => Found::Damaged(damage),
                        Got::Block(entry, data) => {
                            let uncertain = uncertain
                                && copy
                                    .disk
                                    .with(|c| c.is_uncertain(mirror, index, entry.version));
                            let has_data = data.is_some();
                            parts.extend(data);

                            let tag = entry.tag;
                            let version = entry.version;
                            let checksum = entry.checksum;
                            Found::Block {
                                tag,
                                version,
                                has_data,
                                checksum,
                                uncertain,
                            }
                        }
                    });
                }

                return Ok((Reply::Blocks(found), parts));
            }
            Request::Tags {
                mirror,
                first,
                count,
            } => {
                let copy = copy(mirror)?;
                let entries = tags(&copy, first, count).await?.into_iter();
                let found = entries.map(|e| FoundTag {
                    tag: e.map(|e| e.tag),
                    version: e.map_or(Version(0), |e| e.version),
                });
                Reply::Tags(found.collect())
            }
            Request::Changed {
                mirror,
                first,
                count,
                since,
            } => {
                let copy = copy(mirror)?;
                let entries = if copy.is_unchanged(first, count, since) {
                    Vec::new()
                } else {
                    tags(&copy, first, count).await?
                };
                let changes = entries
                    .into_iter()
                    .zip(first..)
                    .filter_map(|(e, index)| match e {
                        Some(e) if e.version > Version(0) && e.version.epoch() >= since => {
                            Some(Change {
                                index,
                                version: e.version,
                                checksum: e.checksum,
                            })
                        }
                        Some(_) => None,
                        None => Some(Change {
                            index,
                            version: Version(0),
                            checksum: [0; 16],
                        }),
                    });
                Reply::Changed(changes.collect())
            }
            Request::RegionFree { mirror, region } => {
                let copy = copy(mirror)?;
                if region >= copy.blocks.div_ceil(crate::api::REGION_BLOCKS) {
                    return Err(Reply::Refused);
                }
                let words = copy
                    .disk
                    .with(|c| c.bitmap.region_free(copy.base, region, copy.blocks));
                Reply::Free {
                    words,
                    clock: self.clock.load(Ordering::Acquire),
                }
            }
            Request::Space { mirror } => {
                let copy = copy(mirror)?;
                let free = copy
                    .disk
                    .with(|c| c.bitmap.free_counts(copy.base, copy.blocks));
                Reply::Space(Space::of(copy.blocks, free))
            }
            Request::CountFree(copies) => {
                let count = |(mirror, disk)| {
                    let copy = self
                        .state
                        .lock()
                        .copy(mirror, disk)
                        .filter(|copy| !copy.disk.is_faulted())?;
                    Some(
                        copy.disk
                            .with(|c| c.bitmap.free_counts(copy.base, copy.blocks))
                            .into_iter()
                            .map(u64::from)
                            .sum::<u64>(),
                    )
                };
                Reply::Counts(
                    copies
                        .into_iter()
                        .map(count)
                        .collect::<Option<_>>()
                        .ok_or(Reply::Refused)?,
                )
            }
            Request::Uncertain { mirror, after } => {
                let copy = copy(mirror)?;
                // Writes that were accepted in older epochs must be durable or refused before they
                // are reported.
                if !copy.disk.barrier().await {
                    return Err(Reply::Faulted);
                }

                // A syncing copy may have groups that the others have long dropped. It forgets them
                // once its node is a member.
                if copy.is_syncing() && !self.view().member {
                    return Ok((
                        Reply::Uncertain {
                            groups: Vec::new(),
                            more: false,
                        },
                        Vec::new(),
                    ));
                }

                let (groups, more) = copy
                    .disk
                    .uncertain(mirror, after, UNCERTAIN_BYTES)
                    .await
                    .map_err(fault)?;
                let mut parts = Vec::new();
                let mut heads = Vec::with_capacity(groups.len());
                for (head, data) in groups {
                    parts.extend(data.into_iter().flatten());
                    heads.push(head);
                }

                return Ok((
                    Reply::Uncertain {
                        groups: heads,
                        more,
                    },
                    parts,
                ));
            }
            Request::Same { mirror, blocks } => {
                let copy = copy(mirror)?;
                if blocks.len() > READ_BLOCKS_MAX || blocks.iter().any(|(b, _)| *b >= copy.blocks) {
                    return Err(Reply::Refused);
                }
                let mut same = Vec::with_capacity(blocks.len());
                for (index, theirs) in blocks {
                    same.push(
                        copy.disk.contents(copy.addr(index)).await.map_err(fault)? == Some(theirs),
                    );
                }
                Reply::Same(same)
            }
            Request::SkipEmpty { mirror, first } => {
                let copy = copy(mirror)?;
                let next = copy.disk.with(|c| {
                    c.bitmap
                        .skip_empty(copy.addr(first.min(copy.blocks))..copy.addr(copy.blocks))
                });
                Reply::Index((next - copy.base) as u32)
            }
            Request::Newer {
                mirror,
                first,
                counter,
            } => super::newer::answer(&copy(mirror)?, first, counter).await,
            Request::Owners { mirror, claims } => {
                super::owners::answer(&copy(mirror)?, &claims).await
            }
            Request::Activity => Reply::Activity(self.activity.load(Ordering::Relaxed)),
            Request::Knows(newest, position) => {
                let carrying = config_sync::on_own_disks(self).await;
                let config = Arc::clone(&self.view().config);
                // A disk may have missed the configuration. After a power loss, only its label can
                // reveal that.
                for (mirror, disk, copy) in self.copies().into_iter().rev() {
                    if mirror <= newest && config.serves(disk) {
                        copy.disk.note_mirror(mirror).await;
                    }
                }
                position.map_or(Reply::Written, |_| Reply::Index(carrying))
            }
            Request::HasSpace => match self.state.lock().disks.get(&disk) {
                Some(disk)
                    if !disk.is_faulted() && disk.condition().borrow().no_space.is_none() =>
                {
                    Reply::Written
                }
                _ => Reply::Refused,
            },
            Request::Clock { clock } => {
                self.clock.fetch_max(clock, Ordering::AcqRel);
                Reply::Clock(self.clock.load(Ordering::Acquire))
            }
            Request::Completed {
                mirror,
                writer,
                upto,
            } => {
                self.completed(self.view().epoch(), disk, mirror, writer, upto);
                Reply::Written
            }
            Request::Write(_) => Reply::Refused,
        };
        Ok((reply, Vec::new()))
    }

    /// Reports a failed disk until the configuration lists it as failed.
    pub(crate) async fn report_fault(&self, disk: DiskId) {
        self.report(disk, Command::DiskFault { disk }, |health| {
            health == DiskHealth::Failed
        })
        .await;
    }

    /// Proposes a change of a disk's health until the configuration satisfies `known`.
    async fn report(&self, disk: DiskId, command: Command, known: impl Fn(DiskHealth) -> bool) {
        while self
            .cluster
            .view()
            .borrow()
            .config
            .disks
            .get(&disk)
            .is_some_and(|d| !known(d.health))
        {
            if let Err(e) = self.cluster.propose(command.clone()).await {
                tracing::warn!("cannot report the health of {disk}: {e}");
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
    }

    /// Reports why a disk is stalled. A disk that does not respond counts as missing until it does,
    /// and the cluster continues without it.
    pub(crate) async fn follow_condition(&self, id: DiskId, disk: Arc<Disk>) {
        let mut conditions = disk.condition();
        let mut told = Condition::default();
        let mut probation = Probation::default();
        loop {
            let now = conditions.borrow_and_update().clone();
            if now.no_space.is_some() != told.no_space.is_some() {
                let _ = self.events.send(MirrorEvent::DiskSpace {
                    disk: id,
                    lacks: now.no_space.clone(),
                });
            }

            if told.silent && !now.silent && !probation.delay().is_zero() {
                tracing::warn!(
                    "{id} keeps dropping out, so it must respond for {:?} before it returns",
                    probation.delay()
                );

                let mut views = self.cluster.view();
                tokio::select! {
                    biased;
                    // Programs wait for the disk.
                    _ = views.wait_for(|view| !view.config.only_on(|disk| disk == id).is_empty()) => {}
                    _ = conditions.wait_for(|condition| condition.silent) => {
                        told.no_space = now.no_space;
                        continue;
                    }
                    () = tokio::time::sleep(probation.delay()) => {}
                }
            }

            if now.silent != told.silent {
                disk.is_held_out.store(now.silent, Ordering::Release);
                let _ = self.events.send(MirrorEvent::DiskSilent {
                    disk: id,
                    silent: now.silent,
                });
                if now.silent {
                    probation.dropped_out(self.cluster.now());
                    self.report(id, Command::DiskMissing { disk: id }, |health| {
                        health != DiskHealth::Good
                    })
                    .await;
                    // This node must adopt that epoch. Otherwise it would not know that the copies
                    // missed something.
                    self.adopt();
                } else {
                    probation.returned(self.cluster.now());
                    self.report(id, Command::DiskFound { disk: id }, |health| {
                        health != DiskHealth::Missing
                    })
                    .await;
                }
            }

            told = now;
            if conditions.changed().await.is_err() {
                return;
            }
        }
    }
}

async fn tags(
    copy: &Copy,
    first: u32,
    count: u32,
) -> Result<Vec<Option<crate::format::TagEntry>>, Reply> {
    if count > TAGS_MAX || first.checked_add(count).is_none_or(|end| end > copy.blocks) {
        return Err(Reply::Refused);
    }
    copy.disk
        .tags(copy.addr(first), count)
        .await
        .map_err(|Faulted| Reply::Faulted)
}

type Notes = Vec<(Arc<Disk>, Incoming)>;

impl State {
    /// Records which copies start syncing. Their uncertain groups no longer matter, because
    /// everything that the copies have of their last epochs will be compared with a good copy. The
    /// note must be durable, so that the groups do not come back as uncertain once the copy is in
    /// sync.
    ///
    /// Only a member knows that. After a restart, the node's first view may be older than the epoch
    /// that has put a copy in sync.
    fn note_syncing(&mut self, view: &View, only: Option<DiskId>) -> Notes {
        let mut notes = Vec::new();
        let Some(incarnation) = view
            .config
            .nodes
            .get(&view.me)
            .filter(|_| view.member)
            .map(|n| n.incarnation)
        else {
            return notes;
        };

        self.syncing.retain(|(mirror, disk), _| {
            view.config
                .mirrors
                .get(mirror)
                .is_some_and(|info| info.members.iter().any(|member| member.disk == *disk))
        });

        for (mirror, info) in &view.config.mirrors {
            for member in info
                .members
                .iter()
                .filter(|m| only.is_none_or(|id| id == m.disk))
            {
                let Some(disk) = self.disks.get(&member.disk) else {
                    continue;
                };

                let key = (*mirror, member.disk);
                let MemberState::Syncing { since } = member.state else {
                    self.syncing.remove(&key);
                    continue;
                };

                let known = self
                    .syncing
                    .get(&key)
                    .is_some_and(|s| s.incarnation == incarnation && s.since == since);
                if !known {
                    self.syncing.insert(key, Syncing { incarnation, since });
                    notes.push((
                        Arc::clone(disk),
                        Incoming::forget(*mirror, None, view.epoch()),
                    ));
                }
            }
        }

        notes
    }

    /// Called when all nodes have finished the epoch's recovery. Groups of writers that are dead in
    /// this epoch are then certain, if all in-sync copies took part. A copy that is away may still
    /// be in sync when it comes back, and must agree with the others then.
    fn note_certain(&self, view: &View) -> Notes {
        let mut notes = Vec::new();
        for (mirror, info) in &view.config.mirrors {
            if info
                .members
                .iter()
                .any(|m| m.state == MemberState::InSync && !view.config.serves(m.disk))
            {
                continue;
            }
            for disk in info.members.iter().filter_map(|m| self.disks.get(&m.disk)) {
                for writer in disk.with(|c| c.uncertain_writers(*mirror)) {
                    if !is_alive(&view.config, writer) {
                        notes.push((
                            Arc::clone(disk),
                            Incoming::forget(*mirror, Some(writer), view.epoch()),
                        ));
                    }
                }
            }
        }

        notes
    }
}

fn write_notes(notes: Notes) {
    for (disk, note) in notes {
        // A disk that has failed needs no notes.
        let _ = disk.write(note, Box::new(|_| {}));
    }
}
