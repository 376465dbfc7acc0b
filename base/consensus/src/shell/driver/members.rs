//! Runs the membership core, and publishes the view that follows from it.
//!
//! The core is behind a short lock and is stepped wherever its input arrives, so that heartbeats
//! never wait for a disk.

use super::{Shared, ToRaft, set_period};
use crate::membership::{Input, Output};
use crate::raft::RaftCore;
use cluster::config::Config;
use cluster::ids::Epoch;
use cluster::member_list::MemberList;
use cluster::node::{Layer, Predecessor, View};
use cluster::transport::Channel;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

/// Ticks of the membership core per heartbeat.
const TICKS_PER_HEARTBEAT: u32 = 4;

impl Shared {
    /// Steps the membership core and carries out its outputs.
    pub(super) fn step(&self, input: Input) {
        let mut out = Vec::new();
        let now = self.clock.now();
        let mut later = Vec::new();
        {
            let mut core = self.membership.lock();
            if self.stopped.load(Ordering::Acquire) {
                return;
            }

            core.step(now, input, &mut out);
            for output in out {
                match output {
                    // This happens under the lock, so that an older lease or layer never replaces a
                    // newer one.
                    Output::Lease(until) => self.lease_until.store(until.0, Ordering::Release),
                    Output::Recovered(epoch, layer) => self.show_recovered(epoch, layer),
                    other => later.push(other),
                }
            }
        }

        for output in later {
            match output {
                Output::Send(to, wire) => self.send(to, Channel::Membership, &wire),
                Output::Propose(command) => self.propose_unanswered(command),
                Output::NewIncarnation(above) => self.to_raft(ToRaft::NewIncarnation(above)),
                Output::LeaderGone(node) => self.to_raft(ToRaft::LeaderGone(node)),
                Output::HandOver(heir) => self.to_raft(ToRaft::HandOver(heir)),
                Output::Lease(_) | Output::Recovered(..) => {}
            }
        }
    }

    fn show_recovered(&self, epoch: Epoch, layer: Layer) {
        self.view.send_if_modified(|view| {
            if view.epoch() != epoch || view.recovered >= layer {
                return false;
            }
            *view = Arc::new(View {
                recovered: layer,
                ..View::clone(view)
            });
            true
        });
    }

    /// Passes Raft's status to membership, and the leader to the tasks that wait for one.
    pub(super) fn show_status(&self, core: &RaftCore) {
        let status = core.status();
        let leader = status.leader;
        if *self.membership.lock().raft() != status {
            self.step(Input::Raft(status));
        }
        self.leader
            .send_if_modified(|old| std::mem::replace(old, leader) != leader);
    }

    /// Passes the transport's findings about the paths to membership.
    fn show_paths(&self) {
        let faults = self.transport.path_faults();
        if *self.membership.lock().path_faults() != faults {
            self.step(Input::Paths(faults));
        }
        let rates = self.transport.path_rates();
        if *self.membership.lock().path_rates() != rates {
            self.step(Input::Rates(rates));
        }
    }

    /// Publishes a configuration to the layers, then passes it to membership.
    pub(super) fn show_config(&self, config: &Arc<Config>) {
        // The transport comes first, because the layers send messages to every node that they see.
        self.configure_transport(config);
        self.transport
            .set_timing(config.timeouts(self.initial_timing).leases);
        self.publish_view(config);
        self.step(Input::Config(Arc::clone(config)));
    }

    fn publish_view(&self, config: &Arc<Config>) {
        let core = self.membership.lock();
        let incarnation = core.incarnation();
        let member = config
            .nodes
            .get(&self.me)
            .is_some_and(|n| n.up && n.incarnation == incarnation);
        if member {
            self.predecessor.get_or_init(|| Predecessor {
                incarnation: self.view.borrow().config.life_of(self.me).1,
                recovered: config.nodes[&self.me].recovered,
            });
        }

        self.view.send_if_modified(|view| {
            let recovered = if view.epoch() == config.epoch {
                view.recovered
            } else {
                Layer::None
            };
            let new = View {
                me: self.me,
                config: Arc::clone(config),
                recovered,
                member,
            };
            let changed = **view != new;
            if changed {
                *view = Arc::new(new);
            }

            changed
        });
    }

    pub(super) fn configure_transport(&self, config: &Config) {
        let member_list = if config.nodes.is_empty() {
            MemberList::from(self.peers.clone())
        } else {
            MemberList::from(config)
        };
        let incarnation = self.membership.lock().incarnation();
        self.transport.configure(incarnation, &member_list);
        // New peers have not answered yet. Membership must know that before it asks to enter.
        self.show_paths();
    }
}

/// The task that gives the membership core its ticks. It ends when this is dropped.
pub(super) struct MembershipTicks(JoinHandle<()>);

impl MembershipTicks {
    pub(super) fn start(shared: &Arc<Shared>) -> MembershipTicks {
        let every = shared.timing().heartbeat / TICKS_PER_HEARTBEAT;
        MembershipTicks(tokio::spawn(tick_membership(Arc::downgrade(shared), every)))
    }
}

impl Drop for MembershipTicks {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn tick_membership(shared: Weak<Shared>, every: Duration) {
    let mut ticks = tokio::time::interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let Some(shared) = shared.upgrade() else {
            return;
        };
        shared.show_paths();
        shared.step(Input::Tick);
        set_period(&mut ticks, shared.timing().heartbeat / TICKS_PER_HEARTBEAT);
    }
}
