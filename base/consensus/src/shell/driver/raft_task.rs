//! The task that owns the Raft core and its store, which may be slow.
//!
//! It gives the core its ticks and inputs, saves the batches in order, and publishes each new
//! configuration.

use super::lost_state::HeardReport;
use super::members::MembershipTicks;
use super::{LastApplied, Shared, set_period};
use crate::machine::Request;
use crate::membership::{Input, voters_wanted};
use crate::pulses::Pulses;
use crate::raft::cold_start::ProceedError;
use crate::raft::lost::OnDisks;
use crate::raft::{RaftCore, RaftWire, Work};
use crate::store::{Batch, Store, StoreError};
use cluster::ids::{Epoch, Incarnation, NodeId};
use cluster::time::Instant;
use cluster::transport::{Channel, Peer};
use cluster::{BoxFuture, Timing, VecMap};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::MissedTickBehavior;

/// The maximum number of inputs that the Raft task handles before it makes their results durable
/// together.
const RAFT_BATCH_MAX: usize = 64;

/// An input for the Raft task.
pub(super) enum ToRaft {
    Message(Peer, RaftWire),
    Propose(Request),
    SessionEnded(NodeId),
    LeaderGone(NodeId),
    HandOver(NodeId),
    NewIncarnation(Incarnation),
    Proceed(oneshot::Sender<Result<(), ProceedError>>),
}

/// Owns the Raft core and the store.
pub(super) struct RaftTask {
    pub(super) shared: Arc<Shared>,
    pub(super) core: RaftCore,
    store: Arc<dyn Store>,
    inputs: mpsc::Receiver<ToRaft>,
    /// Batches to make durable, in order, each with its purpose.
    pub(super) batches: VecDeque<(Batch, Saved)>,
    pub(super) saving: Option<Saving>,
    /// Since when other nodes have been waiting for this node's store.
    pub(super) lagging_since: Option<Instant>,
    /// Since when this node has asked for a preview, because its save is overdue.
    pub(super) asking_since: Option<Instant>,
    last_epoch: Epoch,
    /// When `compare_with_others` is due.
    next_comparison: Instant,
    pub(super) disks: OnDisks,
    pub(super) reports: VecMap<NodeId, HeardReport>,
    pub(super) pulses: Pulses,
    /// The last incarnation that this process has chosen. It may not be durable yet.
    pub(super) chosen: Incarnation,
}

/// The purpose of a batch.
pub(super) enum Saved {
    /// It stands for so many batches of the core.
    Core(usize),
    Incarnation(Incarnation),
}

/// A save in progress. It resolves to the purpose of its batch.
type Saving = BoxFuture<'static, Result<Saved, StoreError>>;

impl RaftTask {
    pub(super) fn new(
        shared: Arc<Shared>,
        core: RaftCore,
        store: Arc<dyn Store>,
        inputs: mpsc::Receiver<ToRaft>,
        disks: OnDisks,
        life: Incarnation,
    ) -> RaftTask {
        RaftTask {
            shared,
            core,
            store,
            inputs,
            batches: VecDeque::new(),
            saving: None,
            lagging_since: None,
            asking_since: None,
            last_epoch: Epoch(0),
            next_comparison: Instant(0),
            disks,
            reports: VecMap::new(),
            pulses: Pulses::new(life),
            chosen: life,
        }
    }

    pub(super) async fn run(mut self, life: Incarnation) {
        let shared = Arc::clone(&self.shared);
        let result = async {
            // The new incarnation must be durable before this node sends anything.
            self.store
                .save(Batch {
                    incarnation: Some(life),
                    ..Batch::default()
                })
                .await?;
            shared.configure_transport(&self.core.machine().config);

            // Applies committed entries before the first tick.
            self.work();
            shared.transport.set_timing(shared.timing());
            let _ticks = MembershipTicks::start(&shared);
            self.serve().await
        };

        if let Err(e) = result.await {
            tracing::error!("this node no longer takes part in the cluster: {e}");
            self.shared.stop();
            self.shared.failed.send_replace(Some(e.to_string()));
        }
    }

    async fn serve(&mut self) -> Result<(), StoreError> {
        let mut ticks = tokio::time::interval(self.tick_period());
        // If the process stalled, the missed ticks are skipped. Otherwise they would look like a
        // silent leader.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = ticks.tick() => {
                    set_period(&mut ticks, self.tick_period());
                    self.tick();
                }
                saved = saving(&mut self.saving) => self.saved(saved?),
                input = self.inputs.recv() => {
                    let Some(input) = input else { return Ok(()) };
                    self.take(input);
                    for _ in 1..RAFT_BATCH_MAX {
                        let Ok(input) = self.inputs.try_recv() else { break };
                        self.take(input);
                    }
                }
            }
            self.work();
        }
    }

    /// The interval between Raft's ticks. Its core keeps the initial number of ticks for an
    /// election, so the interval makes up for a change of that number.
    fn tick_period(&self) -> Duration {
        let timing = self.shared.timing();
        let ticks = |timing: Timing| u32::try_from(timing.election_ticks).unwrap_or(u32::MAX);
        timing.raft_tick * ticks(timing) / ticks(self.shared.initial_timing)
    }

    fn tick(&mut self) {
        self.note_disks();
        self.core.tick();
        if voters_wanted(&self.core.machine().config, self.shared.me).is_empty() {
            self.core.reconcile();
        }
        self.hold_nobody_up();
        self.compare_with_others();
    }

    /// From time to time, publishes how this node's state differs from that of the others. If it
    /// has lost its Raft state, it asks the cluster to admit it as a new voter.
    fn compare_with_others(&mut self) {
        let now = self.shared.clock.now();
        if now < self.next_comparison {
            return;
        }

        self.next_comparison = now + self.shared.timing().retry;
        self.forget_old_reports(now);
        self.follow_rival(now);
        *self.shared.split.lock() = self.core.other_sides();
        *self.shared.cold_start.lock() = self.core.cold_start();
        self.send_pulses();

        let lost_state = self.compare_reports();
        *self.shared.lost_state.lock() = lost_state;
        if let Some(command) = self.reintroduction() {
            self.shared.propose_unanswered(command);
        }
    }

    fn saved(&mut self, what: Saved) {
        self.saving = None;
        if self.shared.silent.swap(false, Ordering::AcqRel) {
            tracing::info!(
                "this node has saved the cluster's state, and takes part in the cluster again"
            );
        }

        match what {
            Saved::Core(batch_count) => {
                for _ in 0..batch_count {
                    self.core.saved();
                }
            }
            Saved::Incarnation(new) => {
                tracing::info!("this node continues as {new}");
                self.shared.step(Input::Incarnation(new));
                self.shared
                    .configure_transport(&self.core.newest_machine().config);
            }
        }
    }

    fn take(&mut self, input: ToRaft) {
        match input {
            ToRaft::Message(from, wire) => {
                self.note_sender(from);
                self.take_message(from.node, wire);
            }
            ToRaft::Propose(request) => {
                self.core.propose(&request);
            }
            ToRaft::SessionEnded(node) => self.core.unreachable(node),
            ToRaft::LeaderGone(node) => self.core.process_gone(node),
            ToRaft::HandOver(heir) => self.core.hand_over(heir),
            ToRaft::NewIncarnation(above) => self.begin_incarnation(above),
            ToRaft::Proceed(answer) => drop(answer.send(self.core.proceed())),
        }
    }

    /// Does all the work that the core has, and starts to save the next batch.
    fn work(&mut self) {
        loop {
            self.show_age();
            self.shared.show_status(&self.core);
            while let Some(work) = self.core.poll() {
                *self.shared.stamp.lock() = self.core.stamp();
                self.shared.show_status(&self.core);
                self.perform(work);
            }

            self.shared.note.set_count(self.core.count_to_note());
            *self.shared.store_position.lock() = self.core.store_position();
            let config = Arc::clone(&self.shared.view.borrow().config);
            *self.shared.applied.lock() = Some(LastApplied {
                index: self.core.newest_index(),
                config,
            });
            if self.saving.is_some() {
                return;
            }
            let Some((batch, what)) = self.batches.pop_front() else {
                return;
            };
            if batch.is_empty() {
                self.saved(what);
                continue;
            }

            let store = Arc::clone(&self.store);
            self.saving = Some(Box::pin(
                async move { store.save(batch).await.map(|()| what) },
            ));
        }
    }

    fn perform(&mut self, work: Work) {
        let Work {
            send,
            save,
            answers,
            changed,
            restored,
            unknown,
        } = work;
        if let Some(what) = unknown {
            self.shared
                .failed
                .send_replace(Some(format!("this program does not understand {what}")));
        }

        self.send(send);
        if let Some(batch) = save {
            self.queue(batch);
        }
        if changed {
            self.adopt();
        }

        for (origin, life, number, applied) in answers {
            if origin == self.shared.me && life == self.shared.requests.lock().life {
                self.shared.answer(number, applied);
            }
        }

        if restored {
            self.answer_restored();
        }
    }

    /// Batches that wait together share one save. A leader would otherwise never catch up on a slow
    /// disk, because each request is repeated until it is applied, and each repetition is a batch.
    fn queue(&mut self, batch: Batch) {
        if let Some((waiting, Saved::Core(batch_count))) = self.batches.back_mut()
            && batch.only_appends()
        {
            waiting.append(batch);
            *batch_count += 1;
        } else {
            self.batches.push_back((batch, Saved::Core(1)));
        }
    }

    pub(super) fn adopt(&mut self) {
        self.show_age();
        let machine = self.core.newest_machine();
        self.skip_requests(machine.last_request(self.shared.me));
        let config = &machine.config;
        if config.epoch != self.last_epoch {
            self.last_epoch = config.epoch;
            let up: Vec<String> = config.up().iter().map(|id| config.node_name(*id)).collect();
            tracing::info!("epoch {}: up are {}", config.epoch, up.join(" "));
        }
        // The lock lets the view and the position change together.
        let mut applied = self.shared.applied.lock();
        let config = Arc::new(config.clone());
        self.shared.show_config(&config);
        *applied = Some(LastApplied {
            index: self.core.newest_index(),
            config,
        });
    }

    pub(super) fn send(&self, messages: Vec<(NodeId, RaftWire)>) {
        for (to, wire) in messages {
            self.shared.send(to, Channel::Raft, &wire);
        }
    }
}

/// Resolves when the current batch is saved. Never resolves if there is none.
async fn saving(slot: &mut Option<Saving>) -> Result<Saved, StoreError> {
    match slot {
        Some(saving) => saving.await,
        None => std::future::pending().await,
    }
}
