//! Decides what a node keeps when it returns after the others have declared it dead.
//! `docs/internals/protocol.md` explains the rule.
//!
//! The node keeps an unwritten change unless another node has used its object, or one that is tied
//! to it, or a trim has taken space from one of their mirrors. It keeps a lock unless another node
//! has had a conflicting one, or has called the bytes free. Without proof it loses both.
//!
//! Invariants:
//! - The node first takes its locks, tokens and regions again, and then asks. So no use falls
//!   between the answer and the write.
//! - No operation gets a token, and no process a lock, before the file system knows of all losses.
//! - The node holds no token while it waits for a peer that is down.
//!
//! Excludes: the messages between the nodes (`node`), and the versions (`parking`).

use super::acquire::{Held, Wants};
use super::disk::DiskShared;
use super::locks::{Locks, ParkedLocks};
use super::node::{Absence, LEASE_POLL, Node, Sld};
use super::parking::Kept;
use crate::absence::{Granted, Used, UsedAfter, removed_nodes};
use crate::api::{Mode, ObjectId};
use crate::blocks::writeback::TiedSet;
use crate::planted::Bug;
use crate::tokens::message::fs_of;
use cluster::{BoxFuture, Config, Epoch, FsId, Layer, MirrorId, VecMap};
use mirror::Completion;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The return gives up after this time without progress in a cluster that works. That also ends a
/// deadlock between two returns.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// The interval between two looks at the progress.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a node that has nothing to keep for its programs still waits for its peers.
const UPKEEP_WAIT: Duration = Duration::from_secs(1);
/// The number of tokens that the return asks for at a time.
const TOKENS_AHEAD: usize = 1024;
/// The number of objects in one question.
const QUESTION_MAX: usize = 65_536;

/// The other nodes, as a node that returns sees them. Each call asks all that have been members
/// after the epoch.
pub trait AbsencePeers: Send + Sync + 'static {
    /// Their answers from [`Locks::grants_after`]. It waits a limited time for those that are down.
    fn grants_after(&self, epoch: Epoch) -> BoxFuture<'_, Granted>;

    /// Waits a limited time for those that are only silent, and so still know what they have used.
    fn wait_for_silent(&self, epoch: Epoch) -> BoxFuture<'_, ()>;

    /// Their answers from [`Sld::used_after`]. `None` if one of them is down, or cannot tell.
    fn used_after(&self, question: UsedAfter) -> BoxFuture<'_, Option<Vec<Used>>>;

    /// The return has ended.
    fn returned(&self, report: Return);
}

/// Why a node has lost changes or locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Forfeit {
    /// A real conflict.
    #[error("another node has used the same files, or their space")]
    Used,
    /// The lock may have guarded any change of its file system.
    #[error("another node has had one of its locks, or has found it free")]
    Lock,
    /// See [`crate::Operation::is_of_service`].
    #[error("a service made the changes, and may run elsewhere by now")]
    Service,
    /// See [`crate::Operation::tenanted`].
    #[error("another node has taken over their volume")]
    Tenancy,
    /// The versions have no copies for that snapshot.
    #[error("a snapshot was taken meanwhile")]
    Snapshot,
    /// The versions build on blocks that are gone.
    #[error("the file system was deleted, or has gone back to older copies")]
    Reverted,
    /// A peer is down, has restarted, has forgotten, or has an older version.
    #[error("another node cannot tell what it has used meanwhile")]
    NoProof,
    /// The node would write old versions over its own later work.
    #[error("its memory is from the past, as after the revert of a virtual machine")]
    OldMemory,
    /// See `IDLE_MAX`.
    #[error("it could not take its files back in time")]
    Stalled,
    /// The space looked empty to the others. That is no use, so no peer reports it.
    #[error("the space of the changes has gone back to the pool")]
    Trimmed,
}

/// The result of a return.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Return {
    /// The number of objects whose unwritten changes the node has kept.
    pub kept: usize,
    /// The number of those that have lost them.
    pub dropped: usize,
    /// The number of objects whose locks the node has kept.
    pub kept_locks: usize,
    /// The number of those that have lost them.
    pub lost_locks: usize,
    /// The reasons for all losses.
    pub why: BTreeSet<Forfeit>,
}

/// The changes and locks that a returning node may keep, as far as it has proved that. It loses all
/// others.
#[derive(Default)]
struct Proof {
    /// The objects on which the node has taken its locks again, and no other node has had a
    /// conflicting one.
    locks: BTreeSet<ObjectId>,
    changes: VecMap<FsId, Kept>,
    /// The reasons for all that is not proved, each with an object that it concerns. `None` stands
    /// for all.
    why: Vec<(Forfeit, Option<ObjectId>)>,
    tokens: Vec<Held>,
}

/// One attempt at a return. Another departure ends it.
struct Returning<'a> {
    node: &'a Arc<Node>,
    locks: &'a Locks,
    peers: &'a dyn AbsencePeers,
    generation: u64,
    absence: Option<Absence>,
    parked_locks: Option<ParkedLocks>,
    /// The time without progress. `None` during a wait that has a limit of its own.
    idle: Mutex<Option<Duration>>,
}

/// The parked sets of one disk that may still stay.
type Candidates = Vec<(Arc<DiskShared>, Vec<TiedSet>)>;

impl Sld {
    /// From now on this node keeps its changes and its locks when it is declared dead, as far as
    /// the peers allow that. Otherwise it drops them at once.
    pub fn keep_across_absences(&self, locks: Arc<Locks>, peers: Box<dyn AbsencePeers>) {
        self.node.look_state(|state| state.has_return = true);
        locks.enable_parking();
        self.node.spawn(follow(self.node.clone(), locks, peers));
    }
}

async fn follow(node: Arc<Node>, locks: Arc<Locks>, peers: Box<dyn AbsencePeers>) {
    let mut views = node.cluster.view();
    loop {
        let view = views.borrow_and_update().clone();
        if view.member && view.recovered >= Layer::Sld {
            let life = view.config.life_of(view.me);
            let (generation, absence) =
                node.look_state(|state| (state.tokens.holder.generation(), state.absence.clone()));

            // This also ends the node's services, before any call of theirs can continue.
            let parked_locks = locks.parked();
            let node = &node;
            let locks = &*locks;
            let peers = &*peers;
            let returning = Returning {
                node,
                locks,
                peers,
                generation,
                absence,
                parked_locks,
                idle: Mutex::new(Some(Duration::ZERO)),
            };

            // The lock service may have missed this view, and wait for the recovery of a later one.
            let is_due = returning
                .parked_locks
                .as_ref()
                .map_or(returning.absence.is_some(), |parked| {
                    parked.incarnation == life.1
                });
            if is_due {
                let mut proof = Proof::default();
                let has_left = |view: &Arc<cluster::View>| {
                    !view.member || view.config.life_of(view.me) != life
                };
                let proved = tokio::select! {
                    biased;
                    _ = views.wait_for(has_left) => None,
                    proved = returning.prove(&mut proof) => Some(proved),
                    () = returning.stalls() => Some(Err(Forfeit::Stalled)),
                };
                if let Some(proved) = proved {
                    if let Err(why) = proved {
                        proof.why.push((why, None));
                    }
                    returning.conclude(proof);
                }

                if views.borrow().config.life_of(view.me) != life {
                    continue;
                }
            }
        }

        if views.changed().await.is_err() {
            return;
        }
    }
}

impl Returning<'_> {
    fn step(&self) {
        *self.idle.lock() = Some(Duration::ZERO);
    }

    /// Runs a wait for peers, which is no stall. Each program and service of this node shares
    /// that wait, so it ends with `None` if no program can gain from it.
    async fn patiently<T>(&self, wait: BoxFuture<'_, T>) -> Option<T> {
        let becomes_useless = async {
            tokio::time::sleep(UPKEEP_WAIT).await;
            while self.has_anything_to_keep() {
                tokio::time::sleep(UPKEEP_WAIT).await;
            }
        };

        *self.idle.lock() = None;
        let result = tokio::select! {
            biased;
            result = wait => Some(result),
            () = becomes_useless => None,
        };
        self.step();
        result
    }

    /// Whether a program still holds a parked lock, or would miss a change. A service loses its
    /// changes in any case.
    fn has_anything_to_keep(&self) -> bool {
        let has_changes = |disk: &Arc<DiskShared>| {
            let state = disk.state.lock();
            let missed = disk.missed(&state);
            missed.iter().any(|object| !state.wb.is_of_service(*object))
        };
        let parked = self.locks.parked();
        parked.is_some_and(|parked| !parked.claims.is_empty())
            || self.node.disks().iter().any(has_changes)
    }

    /// Time counts only while this node can work, so a second outage costs nothing.
    async fn stalls(&self) {
        while *self.idle.lock() < Some(IDLE_MAX) {
            tokio::time::sleep(POLL_INTERVAL).await;
            let can_work =
                self.node.serving() && self.node.cluster.view().borrow().recovered >= Layer::Sld;
            if can_work && let Some(idle) = &mut *self.idle.lock() {
                *idle += POLL_INTERVAL;
            }
        }
    }

    fn config(&self) -> Arc<Config> {
        self.node.cluster.view().borrow().config.clone()
    }

    /// Fails if no answer of the present nodes is a proof.
    fn check_peers(&self) -> Result<(), Forfeit> {
        let Some(Absence { config: before, .. }) = &self.absence else {
            return Ok(());
        };
        if self.node.cluster.own_since() > before.life_of(self.node.cluster.local()).1 {
            return Err(Forfeit::OldMemory);
        }
        if removed_nodes(before) == removed_nodes(&self.config()) {
            Ok(())
        } else {
            Err(Forfeit::NoProof)
        }
    }

    async fn prove(&self, proof: &mut Proof) -> Result<(), Forfeit> {
        let broken_locks = self.prove_locks(proof).await?;
        let Some(Absence { config: before, .. }) = &self.absence else {
            return Ok(());
        };

        // The question about the locks has waited already.
        let mut has_waited = self.departed_locks().is_some();

        // The disks must tell which frees have survived, and a silent peer can have the only
        // copy that knows.
        let has_frees = |disk: &Arc<DiskShared>| !disk.state.lock().wb.freeing().is_empty();
        if !has_waited && self.node.disks().iter().any(has_frees) {
            self.patiently(self.peers.wait_for_silent(before.epoch))
                .await;
            has_waited = true;
        }

        let mut candidates = self.candidates(before, &broken_locks, proof).await?;
        if !has_waited && !candidates.is_empty() {
            self.patiently(self.peers.wait_for_silent(before.epoch))
                .await;
        }

        // The first answer proves nothing. It spares the wait for tokens that other nodes are busy
        // with.
        self.forfeit_used(before, &mut candidates, proof).await?;
        self.take_back(&candidates, proof)
            .await
            .ok_or(Forfeit::Stalled)?;
        if !self.node.options.planted.is(Bug::AsksFirst) {
            self.forfeit_used(before, &mut candidates, proof).await?;
        }

        for (disk, sets) in candidates {
            let objects = sets.into_iter().flat_map(|set| set.objects).collect();
            let kept = disk
                .probe(objects, &|| self.step())
                .await
                .map_err(|_| Forfeit::Stalled)?;
            proof.changes.insert(disk.fs, kept);
        }

        Ok(())
    }

    /// The parked locks, if the node had any at its departure.
    fn departed_locks(&self) -> Option<&ParkedLocks> {
        let parked = self.parked_locks.as_ref();
        parked.filter(|parked| !parked.departed.is_empty())
    }

    /// Takes the parked locks again. Returns the objects of all locks at the departure that another
    /// node may have had since.
    async fn prove_locks(&self, proof: &mut Proof) -> Result<BTreeSet<ObjectId>, Forfeit> {
        let Some(parked) = self.departed_locks() else {
            return Ok(BTreeSet::new());
        };

        let mut lost = BTreeSet::new();
        for claim in &parked.claims {
            if !self.locks.retake(*claim).await {
                lost.insert(claim.target.object);
            }
            self.step();
        }

        let question = self.peers.grants_after(parked.epoch);
        let granted = self.patiently(question).await.unwrap_or_default();
        lost.extend(granted.conflicts(parked.departed.iter().copied()));
        if !lost.is_empty() {
            proof.why.push((Forfeit::Lock, None));
        }

        self.check_peers()?;
        if !granted.is_complete {
            proof.why.push((Forfeit::NoProof, None));
            lost.extend(parked.departed.iter().map(|lock| lock.target.object));
        }
        proof.locks = parked
            .claims
            .iter()
            .map(|claim| claim.target.object)
            .filter(|object| !lost.contains(object))
            .collect();
        Ok(lost)
    }

    /// The sets that stay unless another node has used them.
    async fn candidates(
        &self,
        before: &Config,
        broken_locks: &BTreeSet<ObjectId>,
        proof: &mut Proof,
    ) -> Result<Candidates, Forfeit> {
        let config = self.config();
        let mut candidates = Candidates::new();
        for disk in self.node.disks() {
            let sets = disk
                .sets(config.filesystems.contains_key(&disk.fs), &|| self.step())
                .await
                .map_err(|_| Forfeit::Stalled)?;
            let (of_services, sets): (Vec<_>, Vec<_>) =
                sets.into_iter().partition(|set| set.is_of_service);
            proof.forfeit(Forfeit::Service, &of_services);

            let me = self.node.cluster.local();
            let tenancies = &config.snapshots_of(disk.fs).tenancies;
            let is_evicted = |project: &u32| {
                tenancies.fences(me, *project)
                    && !self.node.options.planted.is(Bug::IgnoresEvictions)
            };
            let (evicted, mut sets): (Vec<_>, Vec<_>) = sets
                .into_iter()
                .partition(|set| set.tenancies.iter().flatten().any(is_evicted));

            proof.forfeit(Forfeit::Tenancy, &evicted);
            if !config.filesystems.contains_key(&disk.fs) {
                proof.forfeit(Forfeit::Reverted, &sets);
            } else if config.snapshots_of(disk.fs).made != before.snapshots_of(disk.fs).made
                && !self.node.options.planted.is(Bug::IgnoresSnapshots)
            {
                proof.forfeit(Forfeit::Snapshot, &sets);
            } else {
                let was_trimmed = |mirror: &MirrorId| {
                    config.was_trimmed_after(*mirror, before.epoch)
                        && !self.node.options.planted.is(Bug::IgnoresTrims)
                };
                let is_trimmed = |set: &mut TiedSet| set.mirrors.iter().any(was_trimmed);
                let trimmed = Vec::from_iter(sets.extract_if(.., is_trimmed));
                proof.forfeit(Forfeit::Trimmed, &trimmed);

                // A lock may have guarded any change, except in a directory that this node has had
                // for itself.
                if broken_locks
                    .iter()
                    .any(|object| fs_of(&config, *object) == Some(disk.fs))
                {
                    sets.retain(|set| {
                        set.tenancies.iter().all(|tenancy| {
                            tenancy.is_some_and(|project| tenancies.is_alone(me, project))
                        })
                    });
                }
                if !sets.is_empty() {
                    candidates.push((disk, sets));
                }
            }
        }

        Ok(candidates)
    }

    /// Takes the tokens in their order, as any operation does, and then the regions.
    async fn take_back(&self, candidates: &Candidates, proof: &mut Proof) -> Option<()> {
        while !candidates.is_empty() && self.node.look(|t| t.holder.zombies()) {
            tokio::time::sleep(LEASE_POLL).await;
        }

        let objects: BTreeSet<ObjectId> = candidates
            .iter()
            .flat_map(|(_, sets)| sets)
            .flat_map(|set| set.objects.clone())
            .collect();
        let wants = Vec::from_iter(objects.into_iter().map(|object| (object, Mode::Exclusive)));
        for some in wants.chunks(TOKENS_AHEAD) {
            self.node
                .step(|t, now, step| t.with(now, step, |h, out| h.ask_ahead(some, out)));
            for &(object, mode) in some {
                self.node.wait_token(object, mode, self.generation).await?;
                // The parked versions reach the disks without a commit under this grant.
                self.node.look(|t| t.holder.outdate_all_blocks(object));
                proof.tokens.push(Held {
                    node: self.node.clone(),
                    generation: self.generation,
                    held: Wants::from([(object, mode)]),
                });
                self.step();
            }
        }

        for (disk, sets) in candidates {
            for region in sets
                .iter()
                .flat_map(|set| set.allocates_in.iter().copied())
                .collect::<BTreeSet<_>>()
            {
                disk.steal(region).await;
                self.step();
            }
        }

        Some(())
    }

    /// Removes the sets whose objects or regions other nodes have used.
    async fn forfeit_used(
        &self,
        before: &Config,
        candidates: &mut Candidates,
        proof: &mut Proof,
    ) -> Result<(), Forfeit> {
        let needs: BTreeSet<ObjectId> = candidates
            .iter()
            .flat_map(|(_, sets)| sets)
            .flat_map(TiedSet::needs)
            .collect();
        let node = self.node.cluster.local();
        let mut used = BTreeSet::new();
        let mut leased_anew = BTreeSet::new();
        let own = self.node.mirrors.completions(node);
        let absent = before.life_of(node).1..self.config().life_of(node).1;
        let is_known = |seen: &Completion| {
            !absent.contains(&seen.writer)
                || own.iter().any(|sent| {
                    sent.writer == seen.writer
                        && sent.mirror == seen.mirror
                        && sent.groups >= seen.groups
                })
        };

        for some in Vec::from_iter(needs).chunks(QUESTION_MAX) {
            let question = UsedAfter {
                node,
                epoch: before.epoch,
                objects: some.to_vec(),
            };
            for answer in self
                .peers
                .used_after(question)
                .await
                .ok_or(Forfeit::NoProof)?
            {
                if !answer.completions.iter().all(is_known) {
                    return Err(Forfeit::OldMemory);
                }
                let is_new = |object: &ObjectId| !answer.old_leases.contains(object);
                leased_anew.extend(answer.objects.iter().copied().filter(is_new));
                used.extend(answer.objects);
            }

            self.step();
        }

        self.check_peers()?;
        tracing::debug!(?used, "other nodes have used these during the absence");
        candidates.retain_mut(|(_, sets)| {
            if self.node.options.planted.is(Bug::IgnoresTies) {
                for set in sets.iter_mut() {
                    set.objects.retain(|object| !used.contains(object));
                }
            }
            let is_used = |set: &mut TiedSet| set.conflicts_with(&used, &leased_anew);
            let forfeited = Vec::from_iter(sets.extract_if(.., is_used));
            proof.forfeit(Forfeit::Used, &forfeited);
            !sets.is_empty()
        });
        Ok(())
    }

    /// Drops all that is not proved, and lets the programs continue.
    fn conclude(&self, proof: Proof) {
        let nothing = Kept::default();
        let disks = self.node.disks();
        let mut report = Return::default();
        let mut losers = BTreeSet::new();
        let kept_by = |disk: &DiskShared| proof.changes.get(&disk.fs).unwrap_or(&nothing);
        for disk in disks
            .iter()
            .filter(|disk| disk.state.lock().parked.is_some())
        {
            let unsaved = disk.missed(&disk.state.lock());
            let (kept, dropped): (Vec<_>, Vec<_>) = unsaved
                .into_iter()
                .partition(|object| kept_by(disk).objects.contains(object));
            report.kept += kept.len();
            losers.extend(dropped);
        }

        // A database must not read old pages back under its lock.
        let is_lost = |object| !proof.locks.contains(&object) || losers.contains(&object);
        let claims = self.parked_locks.iter().flat_map(|parked| &parked.claims);
        let locked: BTreeSet<ObjectId> = claims.map(|claim| claim.target.object).collect();
        report.lost_locks = locked.iter().filter(|object| is_lost(**object)).count();
        report.kept_locks = locked.len() - report.lost_locks;
        report.dropped = losers.len();

        let is_felt = |object: &Option<ObjectId>| {
            object.map_or(report.dropped + report.lost_locks > 0, |o| {
                losers.contains(&o)
            })
        };
        report.why = proof
            .why
            .iter()
            .filter(|(_, object)| is_felt(object))
            .map(|(why, _)| *why)
            .collect();
        for disk in &disks {
            let abandoned = std::mem::take(&mut disk.state.lock().abandoned_objects);
            if abandoned > 0 {
                report.dropped += abandoned;
                report.why.insert(Forfeit::Reverted);
            }
        }

        if report.dropped == 0 && report.why == BTreeSet::from([Forfeit::NoProof]) {
            self.locks.note_unproved(&(&locked - &proof.locks));
        }
        self.locks.lose_parked(&is_lost);
        for disk in &disks {
            disk.unpark(self.generation, kept_by(disk));
        }

        let is_back = self.node.look_state(|state| {
            // After another departure, the absence lasts until the next return ends.
            if state.tokens.holder.generation() == self.generation {
                state.absence = None;
            }
            state.absence.is_none()
        });
        drop(proof.tokens);

        // Changes that are still parked depend on the locks at the first departure.
        if is_back && let Some(parked) = &self.parked_locks {
            self.locks.unpark(parked.incarnation);
        }
        self.peers.returned(report);
    }
}

impl Proof {
    fn forfeit(&mut self, why: Forfeit, sets: &[TiedSet]) {
        self.why.extend(
            sets.iter()
                .flat_map(|set| &set.objects)
                .map(|object| (why, Some(*object))),
        );
    }
}
