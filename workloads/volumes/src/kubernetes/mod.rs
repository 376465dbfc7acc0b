//! The driver for Kubernetes. It needs no pod.
//!
//! - `kubelet` answers the kubelet of this machine, through `grpc`. `messages` has their types.
//! - `controller` runs on one of the nodes that have a kubelet. It watches the API, and gives tasks
//!   to `claims`, `sweep`, `snapshots` and `fail_over`.
//! - `setup` has the objects that an administrator applies.
//!
//! Invariant: a task reads its objects afresh, and each of its steps can be repeated. So no node
//! needs a state of its own.

mod api;
mod claims;
mod controller;
pub mod decoders;
mod events;
mod fail_over;
mod grpc;
mod http2;
mod https;
mod kubelet;
mod messages;
mod objects;
mod predecessors;
mod quantity;
mod queue;
pub mod setup;
mod snapshots;
mod sweep;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

pub(crate) use objects::{is_for_one_node, reserve_for_claim};

use crate::names::digest;
use crate::{Bind, Context, Error, Kind, Part, Result, Volumes};
use api::Api;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;

/// The driver's name. Each PersistentVolume has it, so it can never change.
pub const DRIVER: &str = "pulsarfs";
/// The label of the nodes that have the driver.
pub const NODE_LABEL: &str = "pulsarfs/node";

/// The addresses and credentials with which the driver reaches Kubernetes. The cluster stores them
/// as JSON.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    /// Each API server, as `HOST:PORT`.
    pub servers: Vec<String>,
    /// The certificates of Kubernetes' authorities, as PEM.
    pub authority: String,
    /// The token of the service account.
    pub token: String,
    /// Whether Kubernetes has VolumeSnapshots, and the token the rights for them.
    pub has_snapshots: bool,
    /// Whether the driver deletes the pods of dead machines, and the token has the rights for that.
    #[serde(default)]
    pub fails_over: bool,
}

impl Setting {
    /// Tries whether this machine reaches a server that accepts the token.
    pub fn check(&self) -> Result<()> {
        Ok(Api::new(self.clone())?.probe()?)
    }
}

/// The state that the threads of the driver share.
struct Driver {
    volumes: Arc<Volumes>,
    api: Api,
    /// Stands for this Kubernetes in the descriptions of its volumes.
    cluster: String,
    index: Mutex<predecessors::Index>,
    has_snapshots: bool,
    fails_over: bool,
    is_stopped: AtomicBool,
    kubelets: kubelet::Kubelets,
    health: Mutex<controller::Health>,
    warnings: Mutex<events::Warnings>,
    /// Keeps a snapshot from getting a new user while a task decides that it has none.
    snapshot_users: Mutex<()>,
}

impl Driver {
    fn new(volumes: &Arc<Volumes>, setting: Setting) -> Result<Driver> {
        Ok(Driver {
            volumes: volumes.clone(),
            // A rebuilt Kubernetes may keep its authority, but it issues another token.
            cluster: format!("{:.16}", digest(setting.token.as_bytes())),
            index: Mutex::default(),
            has_snapshots: setting.has_snapshots,
            fails_over: setting.fails_over,
            api: Api::new(setting)?,
            is_stopped: AtomicBool::new(false),
            kubelets: kubelet::Kubelets::default(),
            health: Mutex::default(),
            warnings: Mutex::default(),
            snapshot_users: Mutex::default(),
        })
    }

    fn spawn(self: &Arc<Self>, work: impl FnOnce(&Arc<Driver>) + Send + 'static) -> Result<()> {
        let driver = self.clone();
        thread::Builder::new()
            .spawn(move || work(&driver))
            .map(drop)
            .context(|| "cannot start a thread".into())
    }
}

struct Running(Arc<Driver>);

pub(crate) fn start(volumes: &Arc<Volumes>, setting: &str) -> Result<Box<dyn Part>> {
    let damaged = |_| {
        Error::new(
            Kind::Invalid,
            "the setting for Kubernetes is damaged; run 'pulsar kubernetes enable' again",
        )
    };
    let running = Running(Arc::new(Driver::new(
        volumes,
        serde_json::from_str(setting).map_err(damaged)?,
    )?));
    running.0.find_kubelets();
    running.0.spawn(Driver::follow_kubelets)?;
    running.0.spawn(Driver::campaign)?;
    Ok(Box::new(running))
}

impl Part for Running {
    fn trouble(&self) -> Option<String> {
        self.0
            .kubelets
            .trouble()
            .or_else(|| self.0.health.lock().trouble().filter(|_| !self.is_idle()))
    }

    fn is_idle(&self) -> bool {
        self.0.kubelets.is_empty()
    }

    fn restarted(&self, bind: &Bind, why: &str) {
        let pod = kubelet::pod_of(bind);
        let text = format!("Pulsar has restarted a container: {why}");
        let _ = self
            .0
            .spawn(move |driver| driver.tell(&pod, "Warning", "VolumeRestart", &text));
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Relaxed);
        self.0.find_kubelets();
    }
}

fn invalid<T>(text: impl Into<String>) -> Result<T> {
    Err(Error::new(Kind::Invalid, text))
}
