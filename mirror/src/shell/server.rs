//! The server of this node's disks: fences by epoch, checks requests and runs them.
//!
//! Invariants:
//! - A request of an older epoch than the adopted one is refused. Adoption and the acceptance of
//!   writes exclude each other. So after adoption, no write of an older epoch is accepted.
//! - Writes are queued in arrival order. A group is refused if the one before it has not arrived.
//! - A daemon that is no member serves no copy, because its disks may be from the past.
//! - No callback runs while the state is locked.

pub(crate) mod admission;
mod answers;
pub(crate) mod carriers;
mod copy;
mod free_space;
pub(crate) mod growth;
mod inspection;
pub(crate) mod lost_news;
mod outdated_tags;
pub(crate) mod progress;
mod recovery;

pub(crate) use copy::Copy;

use crate::contents::Contents;
use crate::devices::probation::Probation;
use crate::events::MirrorEvent;
use crate::format::log::RecordKind;
use crate::format::places::SlotPlaces;
use crate::message::{Reply, Request, WriteHead, WriteMode, Writer};
use crate::repairs::positions::Positions;
use crate::server::completions::Completions;
use crate::server::disk_core::{Incoming, MapBug, counter};
use crate::shell::devices::patient::Condition;
use crate::shell::disk::{Disk, Faulted, Outcome, ReadEffort};
use crate::shell::governor::Governor;
use crate::shell::server::carriers::Carriers;
use crate::shell::server::growth::missed_growth;
use crate::shell::server::lost_news::LostNews;
use crate::shell::server::progress::{Job, Progress};
use bytes::Bytes;
use cluster::config::{Config, DiskHealth, MemberState, Waste};
use cluster::{Cluster, Command, DiskId, Epoch, Layer, MirrorId, VecMap, View};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, broadcast, oneshot};

/// The interval between two looks at this node's position in the log.
const POSITION_POLL: Duration = Duration::from_millis(5);
/// The pause before a failed report of a disk's health is proposed again.
const REPORT_RETRY: Duration = Duration::from_millis(200);

/// Called with the reply to a write.
pub(crate) type Respond = Box<dyn FnOnce(Reply) + Send>;

struct State {
    view: Arc<View>,
    disks: VecMap<DiskId, Arc<Disk>>,
    syncing: VecMap<(MirrorId, DiskId), Job>,
}

pub(crate) struct Server {
    cluster: Arc<dyn Cluster>,
    state: Mutex<State>,
    /// Signalled when a disk is opened, or has repeated a growth.
    pub opened: Notify,
    pub clock: Arc<AtomicU64>,
    pub events: broadcast::Sender<MirrorEvent>,
    /// The governor of what this node sends. All its links share one network interface.
    pub links: Arc<Governor>,
    /// The resyncs of the copies here.
    pub progress: Progress,
    pub lost_news: Arc<LostNews>,
    /// No other lock is taken under this one.
    pub completions: Mutex<Completions>,
    /// How far all disks have got, as far as this node has heard. No other lock is taken under
    /// this one.
    pub heard: Arc<Mutex<Positions>>,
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
        if member.map.end_on_disk(info.blocks) > disk.with(|c| c.geometry.data_blocks) {
            return None;
        }

        Some(Copy {
            disk: Arc::clone(disk),
            map: member.map.clone(),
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
            links: Governor::new(),
            progress: Progress::default(),
            lost_news: Arc::default(),
            completions: Mutex::default(),
            heard: Arc::default(),
        }
    }

    /// Adds an open disk.
    pub(crate) fn add_disk(&self, id: DiskId, disk: Arc<Disk>) {
        self.clock
            .fetch_max(disk.with(|c| c.clock()), Ordering::AcqRel);
        let mut state = self.state.lock();
        state.disks.insert(id, Arc::clone(&disk));
        disk.adopt(id, &state.view.config);
        disk.governor
            .set_priority(state.view.config.background.priority);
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
                let copies = config.mirrors.values().flat_map(|m| &m.members);
                let mut used = copies.map(|m| m.disk).chain(config.kept_copies.disks());
                used.find(|id| {
                    let here = config
                        .disks
                        .get(id)
                        .is_some_and(|d| d.node == state.view.me && !d.is_out());
                    let is_ready = |disk: &Arc<Disk>| missed_growth(config, *id, disk).is_none();
                    here && !state.disks.get(id).is_some_and(is_ready)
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

    pub(crate) fn open_disk(&self, id: DiskId) -> std::io::Result<Arc<Disk>> {
        let disk = self.state.lock().disks.get(&id).cloned();
        disk.ok_or_else(|| std::io::Error::other("the disk is not open"))
    }

    /// The adopted view.
    pub(crate) fn view(&self) -> Arc<View> {
        Arc::clone(&self.state.lock().view)
    }

    /// Waits for a newer epoch, and returns it.
    pub(crate) async fn epoch_after(&self, epoch: Epoch) -> Epoch {
        let mut views = self.cluster.view();
        let _ = views.wait_for(|view| view.epoch() > epoch).await;
        views.borrow().epoch()
    }

    /// The copy of a mirror on an open disk here.
    pub(crate) fn copy(&self, mirror: MirrorId, disk: DiskId) -> Option<Copy> {
        self.state.lock().copy(mirror, disk)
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

            self.links.set_priority(new.config.background.priority);
            for (id, disk) in &state.disks {
                disk.adopt(*id, &new.config);
                disk.governor.set_priority(new.config.background.priority);
            }

            // A machine that was rolled back with its memory returns as a new incarnation.
            let incarnation = |view: &View| view.config.nodes.get(&view.me).map(|n| n.incarnation);
            if incarnation(&new) != incarnation(&old) {
                for disk in state.disks.values() {
                    disk.with(|core| core.continues_timeline = false);
                }
            }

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

        // `purge` calls the callbacks of the dropped writes, so the state must not be locked.
        for disk in purge {
            disk.purge(new.epoch());
        }
    }

    // --- writes ---

    /// Queues a write. Calls `respond` once, possibly from within this call.
    pub(crate) fn write(
        &self,
        epoch: Epoch,
        id: DiskId,
        head: WriteHead,
        parts: Vec<Bytes>,
        respond: Respond,
    ) {
        self.adopt();

        // The check of the epoch and the queueing share one lock, so that `adopt` cannot come
        // between them.
        let state = self.state.lock();
        let (disk, incoming) = match self.incoming(&state, epoch, id, head, parts) {
            Ok(accepted) => accepted,
            Err(refusal) => {
                drop(state);
                respond(refusal);
                return;
            }
        };
        self.pass_on_positions(&disk, epoch);
        let listed = &state.view.config.lost_blocks;
        let respond = self.lost_news.watch_write(listed, &incoming.head, respond);

        let may_pace = incoming.head.mode == WriteMode::Normal;
        let heard = Arc::clone(&self.heard);
        let cluster = Arc::clone(&self.cluster);
        let written = Arc::downgrade(&disk);
        let service = disk.governor.begin_write();
        let done = Box::new(move |outcome| {
            drop(service);
            if outcome == Outcome::Written
                && let Some(disk) = written.upgrade()
                && let Some(position) = disk.with(|core| core.timeline().last())
            {
                heard.lock().note(id, position);
                cluster.note_position(disk.with(|core| core.label().uuid), position);
            }
            respond(match outcome {
                Outcome::Written => written
                    .upgrade()
                    .filter(|_| may_pace)
                    .map_or(Reply::Written, |disk| answers::written(&disk)),
                Outcome::Stale(epoch) => Reply::Stale { epoch },
                Outcome::Faulted => Reply::Faulted,
            });
        });
        let queued = disk.write(incoming, done);
        drop(state);

        if let Err(done) = queued {
            done(Outcome::Faulted);
        }
    }

    /// Tells a disk what this node has heard in an epoch. A disk that takes a group for complete
    /// can then prove that the other copies had it.
    fn pass_on_positions(&self, disk: &Disk, epoch: Epoch) {
        disk.with(|core| core.heard.merge(&self.heard.lock(), epoch));
    }

    /// Whether a disk must wait for the next recovery. A machine that was rolled back with its
    /// memory still takes itself for a member, and new writes would cover its gap.
    fn may_be_from_the_past(&self, state: &State, id: DiskId) -> bool {
        let epoch = state.view.epoch();
        let is_exposed = |disk: &Arc<Disk>| {
            disk.with(|core| self.heard.lock().expose(id, core.timeline(), epoch))
        };
        !state.view.member || state.disks.get(&id).is_some_and(is_exposed)
    }

    /// Checks a write. Returns its disk and what to queue there, or else the refusal.
    fn incoming(
        &self,
        state: &State,
        epoch: Epoch,
        disk: DiskId,
        head: WriteHead,
        parts: Vec<Bytes>,
    ) -> Result<(Arc<Disk>, Incoming), Reply> {
        if epoch != state.view.epoch() || self.may_be_from_the_past(state, disk) {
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

        let places = SlotPlaces::of(&copy.map, &head.slots).ok_or(Reply::Refused)?;

        // A hole that an earlier release has left in another copy must not spread to this one.
        if state.view.config.may_have_holes(head.mirror) && copy.would_blank_used_block(&head) {
            return Err(Reply::Refused);
        }

        self.completions
            .lock()
            .note(head.writer, head.mirror, head.completed_upto);
        let data = Contents::of(&head.slots, parts).ok_or(Reply::Refused)?;
        let counters = head.slots.iter().map(|slot| counter(slot.version));
        self.clock
            .fetch_max(counters.max().unwrap_or(0), Ordering::AcqRel);

        let is_syncing = copy.is_syncing();
        let disk = copy.disk;
        if head.mode == WriteMode::Normal && !disk.with(|c| c.follows(epoch, &head)) {
            return Err(Reply::Refused);
        }

        let incoming = Incoming {
            kind: RecordKind::Write,
            head,
            data,
            places,
            epoch,
            is_syncing,
        };
        Ok((disk, incoming))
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
            let done = Box::new(move |outcome| {
                let _ = tx.send(outcome);
            });
            if disk.write(incoming, done).is_err() {
                return Outcome::Faulted;
            }
        }

        rx.await.unwrap_or(Outcome::Faulted)
    }

    /// Resets blocks of an area that a copy has vacated, as if they had never been written. If
    /// `blocks` is empty, forgets the uncertain groups of a copy that has gone instead. Returns
    /// `None` if the area is in use again, or if the disk accepts no more work.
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
            if !state.is_waste(disk, area) {
                return None;
            }

            // After a trim the copy lives on, and a recovery may need its groups.
            if blocks.is_empty() && state.keeps_groups(area.mirror, disk) {
                return Some(Outcome::Written);
            }

            let incoming = if blocks.is_empty() {
                Incoming::forget(area.mirror, None, epoch)
            } else {
                Incoming::clearing(area.mirror, &area.map(), blocks, epoch)?
            };
            let done = Box::new(move |outcome| {
                let _ = tx.send(outcome);
            });
            state.disks.get(&disk)?.write(incoming, done).ok()?;
        }

        rx.await.ok()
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
            && state.view.member
            && let Some(disk) = state.disks.get(&disk)
        {
            self.pass_on_positions(disk, epoch);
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
        if let Request::Knows(_, Some(position)) | Request::KnowsOnFlash(_, Some(position)) =
            request
        {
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
            let lacks_mirror = matches!(
                request,
                Request::Knows(mirror, _) | Request::KnowsOnFlash(mirror, _)
                    if mirror.0 >= view.config.next.mirror
            );
            if adopted == epoch && !lacks_mirror {
                break;
            }
            if views.changed().await.is_err() {
                return (Reply::Stale { epoch: adopted }, Vec::new());
            }
        }

        let found = self.state.lock().disks.get(&disk).cloned();
        let is_recovery = matches!(request, Request::Uncertain { .. });
        let answer = async {
            let _permit = match &found {
                Some(open) => {
                    let (service, turn) = self.admit(open, &request).await;
                    // A resync ends with its epoch. Its requests must not use up the next burst.
                    if turn.is_some() && self.view().epoch() > epoch {
                        let epoch = self.view().epoch();
                        return (Reply::Stale { epoch }, Vec::new());
                    }
                    Some((service, turn, open.questions.acquire().await))
                }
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

    /// The copy of a mirror on a disk that works, or else the refusal.
    fn working_copy(&self, mirror: MirrorId, disk: DiskId) -> Result<Copy, Reply> {
        let state = self.state.lock();
        if self.may_be_from_the_past(&state, disk) {
            let epoch = state.view.epoch();
            return Err(Reply::Stale { epoch });
        }
        if state.disks.get(&disk).is_none_or(|d| d.is_faulted()) {
            return Err(Reply::Faulted);
        }
        state.copy(mirror, disk).ok_or(Reply::Refused)
    }

    async fn answer(&self, disk: DiskId, request: Request) -> Result<(Reply, Vec<Bytes>), Reply> {
        let copy = |mirror| self.working_copy(mirror, disk);
        let reply = match request {
            Request::Read {
                mirror,
                blocks,
                uncertain,
            } => {
                // Only resync and scrub ask about uncertain groups, and they are background work.
                let effort = if uncertain {
                    ReadEffort::Sparing
                } else {
                    ReadEffort::Quick
                };
                return answers::read(&copy(mirror)?, mirror, blocks, uncertain, effort).await;
            }
            Request::Reread { mirror, blocks } => {
                let effort = ReadEffort::Thorough;
                return answers::read(&copy(mirror)?, mirror, blocks, true, effort).await;
            }
            Request::ReadOlder { mirror, blocks } => {
                return answers::read_older(&copy(mirror)?, &blocks).await;
            }
            Request::ReadBack { mirror, blocks } => {
                answers::read_back(&copy(mirror)?, blocks).await?
            }
            Request::Inspect {
                mirror,
                region,
                depth,
            } => {
                let inspected = copy(mirror)?.inspect(mirror, region, depth).await;
                inspected.map_err(|Faulted| Reply::Faulted)?
            }
            Request::Uncertain { mirror, after } => {
                return self.uncertain(&copy(mirror)?, mirror, after).await;
            }
            Request::Tags {
                mirror,
                first,
                count,
            } => answers::tags(&copy(mirror)?, first, count).await?,
            Request::Changed {
                mirror,
                first,
                count,
                since,
            } => answers::changed(&copy(mirror)?, mirror, first, count, since).await?,
            Request::RegionFree { mirror, region } => {
                self.region_free(&copy(mirror)?, mirror, region).await?
            }
            Request::Space { mirror } => answers::space(&copy(mirror)?),
            Request::CountFree(copies) => self.count_free(copies)?,
            Request::Same { mirror, blocks } => answers::same(&copy(mirror)?, blocks).await?,
            Request::SkipEmpty { mirror, first } => self.skip_empty(&copy(mirror)?, mirror, first),
            Request::EmptyRegions { mirror } => self.empty_regions(&copy(mirror)?, mirror),
            Request::Newer {
                mirror,
                first,
                counter,
            } => answers::newer(&copy(mirror)?, first, counter).await,
            Request::Owners { mirror, claims } => answers::owners(&copy(mirror)?, &claims).await,
            Request::Fingerprints {
                mirror,
                region,
                count,
            } => Reply::Fingerprints(copy(mirror)?.fingerprints(region, count)),
            Request::Positions => self.positions().await,
            Request::Activity => Reply::Refused,
            Request::Knows(newest, position) => {
                let carrying = self.note_mirrors(Carriers::All, newest).await;
                position.map_or(Reply::Written, |_| Reply::Index(carrying))
            }
            Request::KnowsOnFlash(newest, position) => {
                let carrying = self.note_mirrors(Carriers::Flash, newest).await;
                position.map_or(Reply::Written, |_| Reply::Index(carrying))
            }
            Request::HasSpace if self.has_space(disk) => Reply::Written,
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
            Request::HasSpace | Request::Write(_) | Request::Lull(_) => Reply::Refused,
        };
        Ok((reply, Vec::new()))
    }

    /// Counts the free blocks of each copy. Refuses if one of them is not on a working disk here.
    fn count_free(&self, copies: Vec<(MirrorId, DiskId)>) -> Result<Reply, Reply> {
        let mut counts = Vec::new();
        for (mirror, disk) in copies {
            let copy = self
                .working_copy(mirror, disk)
                .map_err(|_| Reply::Refused)?;
            counts.push(copy.free_blocks());
        }
        Ok(Reply::Counts(counts))
    }

    /// See `MirrorOptions::is_offline`.
    pub(crate) fn is_offline(&self) -> bool {
        let disks = self.disks();
        disks
            .iter()
            .any(|(_, disk)| disk.with(|core| core.is_offline))
    }

    /// Whether a disk works, and its storage is not full.
    fn has_space(&self, disk: DiskId) -> bool {
        let state = self.state.lock();
        state
            .disks
            .get(&disk)
            .is_some_and(|disk| !disk.is_faulted() && disk.condition().borrow().no_space.is_none())
    }

    // --- the health of the disks ---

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
                tokio::time::sleep(REPORT_RETRY).await;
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
                let is_needed =
                    |view: &Arc<View>| !view.config.only_on(|disk| disk == id).is_empty();
                tokio::select! {
                    biased;
                    // Programs wait for the disk.
                    _ = views.wait_for(is_needed) => {}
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

type Notes = Vec<(Arc<Disk>, Incoming)>;

impl State {
    /// Whether the adopted configuration still lists an area of a disk as vacated.
    fn is_waste(&self, disk: DiskId, area: &Waste) -> bool {
        self.view.config.waste_to_clear(disk).any(|own| own == area)
    }

    fn keeps_groups(&self, mirror: MirrorId, disk: DiskId) -> bool {
        let mut copies = self
            .view
            .config
            .mirrors
            .get(&mirror)
            .into_iter()
            .flat_map(|info| &info.members);
        let has_bug = |disk: &Arc<Disk>| disk.with(|core| core.has_bug(MapBug::ForgetsLiveGroups));
        copies.any(|copy| copy.disk == disk) && !self.disks.get(&disk).is_some_and(has_bug)
    }

    /// Records which copies start syncing. Their uncertain groups no longer matter, because
    /// everything that the copies have of their last epochs will be compared with a good copy. The
    /// note must be durable, so that the groups do not come back as uncertain once the copy is in
    /// sync.
    ///
    /// Only a member knows that. After a restart, the node's first view may be older than the epoch
    /// that has put a copy in sync.
    fn note_syncing(&mut self, view: &View, only: Option<DiskId>) -> Notes {
        let mut notes = Vec::new();
        if !view.member {
            return notes;
        }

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
                let Some(job) = Job::of(&view.config, *mirror, member.disk) else {
                    self.syncing.remove(&key);
                    continue;
                };

                if self.syncing.insert(key, job) != Some(job) {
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
