//! The node from which the cluster continues after a majority of its voters is lost for good.
//!
//! Invariants:
//! - The node's daemon is stopped.
//! - The previous state is kept beside the new one.

use super::state::{StateDir, StateError, give_up_lineage, io, open};
use super::visit::Visit;
use crate::raft::RaftWire;
use crate::raft::lost::Report;
use crate::raft::refound::{newest, refound, with_config};
use crate::store::{Saved, Store};
use cluster::config::Config;
use cluster::ids::NodeId;
use cluster::{BoxFuture, Channel, Message, Peer, Receiver, Transport, VecMap};
use parking_lot::Mutex;
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How often a silent node is asked for its report.
const INQUIRIES: u32 = 12;
const INQUIRY_PAUSE: Duration = Duration::from_millis(250);

/// The reports of the nodes that have answered.
pub type Reports = VecMap<NodeId, Report>;

#[derive(Default)]
struct Heard(Mutex<Reports>);

impl Receiver for Heard {
    fn receive(&self, from: Peer, message: Message) {
        if let Ok(RaftWire::Report(report)) = postcard::from_bytes(&message.head) {
            self.0.lock().insert(from.node, report);
        }
    }

    fn session_ended(&self, _: NodeId) {}
}

/// A stopped node that can continue the cluster.
pub struct Survivor {
    dir: PathBuf,
    state: StateDir,
    saved: Saved,
    /// The newest configuration that the node knows.
    pub config: Config,
    /// Whether the node has lost its Raft state, or has one that is older than its disks.
    pub has_forgotten: bool,
}

impl Survivor {
    /// Examines a node whose daemon is stopped. If its Raft state is lost or older, `kept` replaces
    /// it: the configuration that its disks carry.
    ///
    /// # Errors
    /// If its state cannot be read, or it has never been a member.
    pub fn find(dir: &Path, kept: Option<Config>) -> Result<Survivor, StateError> {
        let state = open(dir)?;
        let mut saved = state.store.load()?;
        let is_old = newest(&saved)
            .is_ok_and(|own| kept.as_ref().is_some_and(|kept| kept.rank() > own.rank()));
        let lost = is_old || saved.snapshot.index == 0 && saved.memory > 0;
        if let Some(with_config) = kept
            .filter(|_| lost)
            .and_then(|config| with_config(&saved, config))
        {
            saved = with_config;
        }

        let config = newest(&saved).map_err(|e| StateError::Refused(e.to_string()))?;
        Ok(Survivor {
            dir: dir.to_owned(),
            state,
            saved,
            config,
            has_forgotten: lost,
        })
    }

    /// The id of the surviving node.
    pub fn node(&self) -> NodeId {
        self.state.identity.node
    }

    /// Asks running nodes what they know of the configuration.
    pub fn inquire<'a>(
        &'a self,
        listen: SocketAddr,
        nodes: &'a [NodeId],
    ) -> BoxFuture<'a, std::io::Result<Reports>> {
        Box::pin(async move {
            let visit = Visit {
                identity: &self.state.identity,
                incarnation: self.saved.incarnation,
                config: self.config.clone(),
            };
            let transport = visit.begin(listen).await?;
            let heard = Arc::new(Heard::default());

            transport.register(Channel::Raft, heard.clone());
            let inquiry =
                Message::new(postcard::to_vec(&RaftWire::Inquiry).map_err(std::io::Error::other)?);
            for _ in 0..INQUIRIES {
                let silent: Vec<&NodeId> = nodes
                    .iter()
                    .filter(|node| !heard.0.lock().contains_key(node))
                    .collect();
                if silent.is_empty() {
                    break;
                }
                for node in silent {
                    transport.send(*node, Channel::Raft, inquiry.clone());
                }
                tokio::time::sleep(INQUIRY_PAUSE).await;
            }

            transport.shutdown().await;
            Ok(heard.0.lock().clone())
        })
    }

    /// Gives up the node's lineage. At its next start, it rejoins the nodes that then run.
    ///
    /// # Errors
    /// If something cannot be written.
    pub fn rejoin(self) -> Result<(), StateError> {
        give_up_lineage(&self.dir)
    }

    /// Makes the node the only voter. Returns the path of its previous state.
    ///
    /// # Errors
    /// If something cannot be written; then nothing has changed.
    pub fn go_on_alone(self) -> Result<PathBuf, StateError> {
        let batch =
            refound(&self.saved, self.node()).map_err(|e| StateError::Refused(e.to_string()))?;
        let store = self.dir.join("raft.redb");
        let kept = self.dir.join("raft.redb.before-recover");
        // A part of the copy would only take the space that is lacking.
        let copied = std::fs::copy(&store, &kept).and_then(|_| File::open(&kept)?.sync_all());
        copied
            .inspect_err(|_| drop(std::fs::remove_file(&kept)))
            .map_err(io(&kept))?;
        self.state.store.save_blocking(batch)?;
        Ok(kept)
    }
}
