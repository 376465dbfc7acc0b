//! A cluster of one process, which has the disks of a stopped cluster. The real layers run on it to
//! repair a file system.
//!
//! Invariants:
//! - It stays in the stopped cluster's last epoch, and stores no configuration. To the real
//!   cluster, its writes look like those of a node that died in that epoch.
//! - Anything that would need a new epoch ends it.
//! - It keeps the stopped cluster's feature level, however old. `MirrorOptions::is_offline` and
//!   `sld::Options::stores_bounds` keep the layers from writing what its release would refuse.

use cluster::config::{Applied, Command, Config, DiskHealth, MemberState, NodeInfo};
use cluster::shell::clock::{BootClock, Clock};
use cluster::{
    BoxFuture, Channel, Cluster, Epoch, FsId, Incarnation, Instant, Layer, Message, NodeId, Peer,
    ProposeError, Receiver, Transport, VecMap, View, watch,
};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::mpsc;

/// No real node gets this id.
const ME: NodeId = NodeId(u32::MAX);

/// The cluster.
pub(super) struct Solo {
    view: watch::Sender<Arc<View>>,
    has_failed: watch::Sender<bool>,
    clock: BootClock,
    transport: Arc<Loopback>,
}

impl Solo {
    /// Takes all copies of a file system. The incarnation must differ from those of earlier runs on
    /// the same disks.
    pub(super) fn new(stopped: &Config, fs: FsId, incarnation: Incarnation) -> Arc<Solo> {
        let mut config = stopped.clone();
        config.nodes = [(
            ME,
            NodeInfo {
                up: true,
                voter: true,
                incarnation,
                changed: config.epoch,
                ..NodeInfo::default()
            },
        )]
        .into();

        // Nobody could store a growth, and a file system outside the pool asks for none.
        config.pool = Default::default();
        // These name nodes that this cluster lacks.
        config.drains = Default::default();
        config.placement = Default::default();

        config.filesystems.retain(|id, _| *id == fs);
        config.mirrors.retain(|_, mirror| mirror.fs == fs);
        config.disks.retain(|id, _| {
            config
                .mirrors
                .values()
                .flat_map(|mirror| &mirror.members)
                .any(|copy| copy.disk == *id)
        });

        for disk in config.disks.values_mut() {
            disk.node = ME;
            disk.health = DiskHealth::Good;
            disk.waste = Vec::new();
        }

        for mirror in config.mirrors.values_mut() {
            // Only the real cluster can change a map. It updates such an outdated copy later.
            let backed = mirror.backed();
            let blocks = mirror.blocks;
            mirror
                .members
                .retain(|copy| copy.map.backed(blocks) == backed);

            for copy in &mut mirror.members {
                if let MemberState::Stale { since } = copy.state {
                    copy.state = MemberState::Syncing { since };
                }
            }
        }

        let view = View {
            me: ME,
            config: Arc::new(config),
            recovered: Layer::Cluster,
            member: true,
        };
        Arc::new(Solo {
            view: watch::Sender::new(Arc::new(view)),
            has_failed: watch::Sender::new(false),
            clock: BootClock::default(),
            transport: Arc::new(Loopback {
                from: Peer {
                    node: ME,
                    incarnation,
                    session: 1,
                },
                queues: Mutex::default(),
            }),
        })
    }

    /// Returns when a disk has failed or is not what it should be.
    pub(super) async fn failure(&self) {
        let _ = self
            .has_failed
            .subscribe()
            .wait_for(|has_failed| *has_failed)
            .await;
    }

    /// Returns when all layers have recovered, and all copies are up to date.
    pub(super) async fn in_sync(&self) {
        let is_ready = |view: &View| {
            let mut copies = view
                .config
                .mirrors
                .values()
                .flat_map(|mirror| &mirror.members);
            view.recovered == Layer::Fs && copies.all(|copy| copy.state == MemberState::InSync)
        };
        let _ = self.view().wait_for(|view| is_ready(view)).await;
    }
}

impl Cluster for Solo {
    fn local(&self) -> NodeId {
        ME
    }

    fn view(&self) -> watch::Receiver<Arc<View>> {
        self.view.subscribe()
    }

    fn lease_until(&self) -> Instant {
        Instant(u64::MAX)
    }

    fn now(&self) -> Instant {
        self.clock.now()
    }

    fn finish(&self, _epoch: Epoch, layer: Layer) {
        // No program holds a file lock here.
        let layer = if layer == Layer::Sld {
            Layer::Fs
        } else {
            layer
        };
        if self.view.borrow().recovered < layer {
            self.view
                .send_modify(|view| Arc::make_mut(view).recovered = layer);
        }
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Applied, ProposeError>> {
        match command {
            Command::MembersSynced { copies, .. } => self.view.send_modify(|view| {
                for (id, mirror) in &mut Arc::make_mut(&mut Arc::make_mut(view).config).mirrors {
                    let synced = mirror
                        .members
                        .iter_mut()
                        .filter(|copy| copies.contains(&(*id, copy.disk)));
                    for copy in synced {
                        copy.state = MemberState::InSync;
                    }
                }
            }),
            // The blocks of other file systems look like strays here.
            Command::ClearFreeSpace { .. } => {}
            _ => {
                self.has_failed.send_replace(true);
                return Box::pin(std::future::pending());
            }
        }
        Box::pin(std::future::ready(Ok(Applied::Ok)))
    }

    fn transport(&self) -> Arc<dyn Transport> {
        self.transport.clone()
    }
}

struct Loopback {
    from: Peer,
    queues: Mutex<VecMap<Channel, mpsc::UnboundedSender<Message>>>,
}

impl Transport for Loopback {
    fn local(&self) -> NodeId {
        ME
    }

    fn send(&self, _to: NodeId, channel: Channel, message: Message) {
        if let Some(queue) = self.queues.lock().get(&channel) {
            let _ = queue.send(message);
        }
    }

    fn register(&self, channel: Channel, receiver: Arc<dyn Receiver>) {
        let (queue, mut messages) = mpsc::unbounded_channel();
        let from = self.from;
        self.queues.lock().insert(channel, queue);
        tokio::spawn(async move {
            while let Some(message) = messages.recv().await {
                receiver.receive(from, message);
            }
        });
    }
}
