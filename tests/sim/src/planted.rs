//! The bugs that the simulator can plant between the layers.
//!
//! Excludes: those between the shared disk and what it calls (`taps`).

use super::Planted;
use cluster::config::{
    Applied, Command, Config, MemberState, PlanStep, PoolCommand, Tenancies, TenancyStanding,
};
use cluster::transport::{PathFault, Receipt};
use cluster::{
    BoxFuture, Channel, Cluster, DiskId, Epoch, Incarnation, Instant, Layer, MemberList, Message,
    NodeId, PeerWatcher, ProposeError, Receiver, Transport, VecMap, View, watch,
};
use consensus::RunNote;
use consensus::raft::RaftWire;
use consensus::store::Saved;
use std::sync::Arc;

/// Puts a bug between a node and its cluster, if the bug belongs there.
pub(super) fn cluster(bug: Option<Planted>, inner: Arc<dyn Cluster>) -> Arc<dyn Cluster> {
    match bug {
        Some(
            bug @ (Planted::EndlessLease
            | Planted::UnseenImages
            | Planted::UncomparedDisks
            | Planted::TrustedImages
            | Planted::NoGrowth),
        ) => Arc::new(Wrapped {
            bug,
            view: inner.view(),
            inner,
        }),
        Some(
            bug @ (Planted::HastyRecovery
            | Planted::HastyCopies
            | Planted::UnclearedAreas
            | Planted::RestartingResyncs),
        ) => Arc::new(Wrapped::lying(inner, bug)),
        Some(
            bug @ (Planted::MissingFences | Planted::ForgottenHolds | Planted::ForgottenStandIns),
        ) => Arc::new(Wrapped::lying(inner, bug)),
        _ => inner,
    }
}

/// Likewise between a node and the network.
pub(super) fn transport(bug: Option<Planted>, inner: Arc<dyn Transport>) -> Arc<dyn Transport> {
    match bug {
        Some(
            bug @ (Planted::BlindPaths | Planted::StrandedRevokes | Planted::TrustedColdStarts),
        ) => Arc::new(Wire { inner, bug }),
        _ => inner,
    }
}

/// The note that a new process finds. The planted bug makes each start look like a mere restart.
pub(super) fn run_note(
    bug: Option<Planted>,
    left: Option<RunNote>,
    store: &Saved,
) -> Option<RunNote> {
    if bug == Some(Planted::TrustedColdStarts) {
        return Some(RunNote::of(store));
    }
    left
}

fn is_testimony(channel: Channel, message: &Message) -> bool {
    let decode = || postcard::from_bytes::<RaftWire>(&message.head);
    channel == Channel::Raft && decode().is_ok_and(|wire| wire.is_testimony())
}

/// A transport that hides broken paths or restores, or whose first node stops answering about
/// tokens.
struct Wire {
    inner: Arc<dyn Transport>,
    bug: Planted,
}

impl Transport for Wire {
    fn local(&self) -> NodeId {
        self.inner.local()
    }
    fn send(&self, to: NodeId, channel: Channel, message: Message) {
        if self.bug == Planted::TrustedColdStarts && is_testimony(channel, &message) {
            return;
        }

        let is_mute = self.bug == Planted::StrandedRevokes
            && self.local() == NodeId(1)
            && super::elapsed().as_secs() >= 20;
        if !(is_mute && channel == Channel::Token) {
            self.inner.send(to, channel, message);
        }
    }
    fn send_counted(&self, to: NodeId, channel: Channel, message: Message, receipt: Receipt) {
        self.inner.send_counted(to, channel, message, receipt);
    }
    fn register(&self, channel: Channel, receiver: Arc<dyn Receiver>) {
        self.inner.register(channel, receiver);
    }
    fn configure(&self, incarnation: Incarnation, member_list: &MemberList) {
        self.inner.configure(incarnation, member_list);
    }
    fn watch(&self, watcher: Arc<dyn PeerWatcher>) {
        self.inner.watch(watcher);
    }
    fn path_faults(&self) -> VecMap<NodeId, PathFault> {
        if self.bug == Planted::BlindPaths {
            VecMap::new()
        } else {
            self.inner.path_faults()
        }
    }
    fn strides(&self, to: NodeId, channel: Channel) -> u64 {
        self.inner.strides(to, channel)
    }
}

/// Likewise within the shared disk.
pub(super) fn in_disk(bug: Option<Planted>) -> sld::planted::Planted {
    match bug.and_then(bug_of_disk) {
        Some(bug) => sld::planted::Planted::new(bug).expect(NEEDS_ASSERTIONS),
        None => sld::planted::Planted::default(),
    }
}

const NEEDS_ASSERTIONS: &str = "this bug exists only with debug assertions; build with '--config \
                                .cargo/checks.toml --profile trial'";

impl Planted {
    /// Checks that this build contains the bug.
    ///
    /// # Errors
    /// The error says how to get a build that does.
    pub fn require_built_in(self) -> Result<(), &'static str> {
        match bug_of_disk(self) {
            Some(bug) if sld::planted::Planted::new(bug).is_none() => Err(NEEDS_ASSERTIONS),
            None if matches!(self, Planted::LaggingSummaries | Planted::BlankDamage)
                && !cfg!(debug_assertions) =>
            {
                Err(NEEDS_ASSERTIONS)
            }
            None if self.map_bug().is_some() && !cfg!(debug_assertions) => Err(NEEDS_ASSERTIONS),
            None if self.bug_of_config().is_some() && !cfg!(debug_assertions) => {
                Err(NEEDS_ASSERTIONS)
            }
            _ => Ok(()),
        }
    }
}

fn bug_of_disk(bug: Planted) -> Option<sld::planted::Bug> {
    match bug {
        Planted::EarlyQuestions => Some(sld::planted::Bug::AsksFirst),
        Planted::IgnoredTies => Some(sld::planted::Bug::IgnoresTies),
        Planted::FreeReads => Some(sld::planted::Bug::FreeReads),
        Planted::ForgottenAnswers => Some(sld::planted::Bug::ForgetsAnswers),
        Planted::UnstoredGrants => Some(sld::planted::Bug::StoresNoGrants),
        Planted::IgnoredSnapshots => Some(sld::planted::Bug::IgnoresSnapshots),
        Planted::StaleSleepers => Some(sld::planted::Bug::HidesOverwrites),
        Planted::CollectedEarlyData => Some(sld::planted::Bug::SearchesWithoutLockout),
        Planted::OutdatedFetches => Some(sld::planted::Bug::KeepsFetches),
        Planted::HastyRemovals => Some(sld::planted::Bug::IgnoresSuccessors),
        Planted::IgnoredEvictions => Some(sld::planted::Bug::IgnoresEvictions),
        Planted::TrimmedLeases => Some(sld::planted::Bug::KeepsTrimmedLeases),
        Planted::UnseenTrims => Some(sld::planted::Bug::IgnoresTrims),
        Planted::AbandonedChanges => Some(sld::planted::Bug::KeepsAbandonedChanges),
        _ => None,
    }
}

/// A cluster with a planted bug: an endless lease, wrong views, or reports that are missing or
/// premature.
struct Wrapped {
    inner: Arc<dyn Cluster>,
    bug: Planted,
    view: watch::Receiver<Arc<View>>,
}

impl Wrapped {
    fn lying(inner: Arc<dyn Cluster>, bug: Planted) -> Self {
        let mut views = inner.view();
        let (sender, view) = watch::channel(lie(bug, &views.borrow_and_update()));
        let weak = Arc::downgrade(&inner);
        tokio::spawn(async move {
            while views.changed().await.is_ok() {
                let next = views.borrow_and_update().clone();
                sender.send_replace(lie(bug, &next));
                let Some(inner) = weak.upgrade() else { return };
                for command in too_soon(bug, inner.local(), &next) {
                    let inner = Arc::clone(&inner);
                    tokio::spawn(async move { inner.propose(command).await });
                }
            }
        });
        Wrapped { inner, bug, view }
    }
}

/// Returns a view that is wrong on purpose.
fn lie(bug: Planted, view: &View) -> Arc<View> {
    let mut view = view.clone();
    match bug {
        Planted::HastyRecovery => view.recovered = Layer::Fs,
        Planted::UnclearedAreas => {
            let config = Arc::make_mut(&mut view.config);
            for disk in config.disks.values_mut() {
                disk.waste.clear();
            }
            // Each recovery would see that the label lacks these clearings, and order them again.
            config.revisions.cleared = VecMap::new();
        }
        Planted::MissingFences => {
            for own in Arc::make_mut(&mut view.config).snapshots.values_mut() {
                if own.tenancies.all().any(|tenancy| {
                    (tenancy.node, tenancy.standing) == (view.me, TenancyStanding::Lost)
                }) {
                    own.tenancies = Tenancies::default();
                }
            }
        }
        Planted::ForgottenHolds => {
            let Config {
                rollbacks, disks, ..
            } = Arc::make_mut(&mut view.config);
            rollbacks.held.retain(|(_, disk), _| !disks[disk].is_out());
        }
        Planted::ForgottenStandIns => {
            let config = Arc::make_mut(&mut view.config);
            let mut stand_ins = config.stand_ins.all().iter();
            if stand_ins.all(|(mirror, disk)| config.rollbacks.is_filled(*mirror, *disk)) {
                let known = std::mem::take(&mut config.stand_ins);
                config.stand_ins.switch = known.switch;
                config.stand_ins.wait_s = known.wait_s;
            }
        }
        Planted::RestartingResyncs => {
            // Both epochs mean the whole copy, but a resync keeps its place only while they stay
            // the same.
            let config = Arc::make_mut(&mut view.config);
            for copy in config
                .mirrors
                .values_mut()
                .flat_map(|mirror| &mut mirror.members)
            {
                if let MemberState::Syncing { since } = &mut copy.state {
                    *since = Epoch(config.epoch.0 % 2);
                }
            }
        }
        _ => {}
    }

    Arc::new(view)
}

/// Returns reports that the node must not send yet.
fn too_soon(bug: Planted, me: NodeId, view: &View) -> Vec<Command> {
    let config: &Config = &view.config;
    let mine = |disk: DiskId| config.node_of(disk) == Some(me);
    match bug {
        // Like the product, this waits for the recovery, which would order the clearing again.
        Planted::UnclearedAreas if view.recovered >= Layer::Mirror => {
            let disks = config.disks.iter().filter(|(id, _)| mine(**id));
            disks
                .flat_map(|(id, disk)| {
                    disk.waste.iter().map(|area| Command::AreaCleared {
                        disk: *id,
                        area: *area,
                    })
                })
                .collect()
        }
        Planted::HastyCopies => {
            let copies = config
                .mirrors
                .iter()
                .flat_map(|(id, mirror)| mirror.members.iter().map(move |copy| (*id, copy)));
            let is_new = |copy: &cluster::config::Member| {
                copy.state == MemberState::Syncing { since: Epoch(0) } && mine(copy.disk)
            };
            let new: Vec<_> = copies
                .filter(|(_, copy)| is_new(copy))
                .map(|(id, copy)| (id, copy.disk))
                .collect();

            if new.is_empty() {
                Vec::new()
            } else {
                vec![Command::MembersSynced {
                    copies: new,
                    epoch: config.epoch,
                }]
            }
        }
        _ => Vec::new(),
    }
}

impl Cluster for Wrapped {
    fn local(&self) -> NodeId {
        self.inner.local()
    }
    fn view(&self) -> watch::Receiver<Arc<View>> {
        self.view.clone()
    }
    fn has_exited(&self, life: cluster::config::Life) -> bool {
        self.inner.has_exited(life)
    }
    fn predecessor(&self) -> Option<cluster::node::Predecessor> {
        self.inner.predecessor()
    }
    fn own_since(&self) -> cluster::Incarnation {
        self.inner.own_since()
    }
    fn is_restored(&self) -> bool {
        self.bug != Planted::TrustedImages && self.inner.is_restored()
    }
    fn lease_until(&self) -> Instant {
        if self.bug == Planted::EndlessLease {
            Instant(u64::MAX)
        } else {
            self.inner.lease_until()
        }
    }
    fn now(&self) -> Instant {
        self.inner.now()
    }
    fn position(&self) -> u64 {
        self.inner.position()
    }
    fn finish(&self, epoch: Epoch, layer: Layer) {
        self.inner.finish(epoch, layer);
    }
    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Applied, ProposeError>> {
        let is_lost = match &command {
            Command::DiskBehind { .. } => self.bug == Planted::UnseenImages,
            Command::Pool(PoolCommand::Rollbacks(_)) => {
                matches!(self.bug, Planted::UnseenImages | Planted::UncomparedDisks)
            }
            Command::Pool(PoolCommand::Steps(_, steps)) => {
                self.bug == Planted::NoGrowth
                    && matches!(steps[..], [PlanStep::AddMirror { .. }, ..])
            }
            _ => false,
        };
        if is_lost {
            return Box::pin(std::future::ready(Err(ProposeError::Refused(
                "a bug".into(),
            ))));
        }

        self.inner.propose(command)
    }
    fn transport(&self) -> Arc<dyn Transport> {
        self.inner.transport()
    }
}
