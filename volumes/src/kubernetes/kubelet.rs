//! Finds the kubelet of this machine, and answers its seven methods: two of the registration, and
//! five of CSI's node service.
//!
//! Invariant: the registration touches no mount, because the kubelet waits only a second for it.

use super::grpc::Server;
use super::http2::{Code, Status};
use super::protobuf::{Malformed, Message, nested, number, text};
use super::{DRIVER, Driver, NODE_LABEL, claims};
use crate::{Access, Bind, Context, Error, Handle, Kind, Result};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The kubelet's directory under kubeadm, k3s and RKE2, under k0s, and under MicroK8s.
const USUAL_DIRS: [&str; 3] = [
    "/var/lib/kubelet",
    "/var/lib/k0s/kubelet",
    "/var/snap/microk8s/common/var/lib/kubelet",
];
const SEARCH: Duration = Duration::from_secs(1);

const GET_VOLUME_STATS: u64 = 2;
/// With this, the kubelet tells ReadWriteOnce from ReadWriteOncePod.
const SINGLE_NODE_MULTI_WRITER: u64 = 5;
/// With this, the kubelet leaves `fsGroup` to the driver.
const VOLUME_MOUNT_GROUP: u64 = 6;
const UNIT_BYTES: u64 = 1;
const UNIT_INODES: u64 = 2;

#[derive(Default)]
pub(super) struct Kubelets {
    /// By the path of the socket.
    servers: Mutex<BTreeMap<PathBuf, Result<Server>>>,
    /// Why the kubelet has refused the driver.
    refusal: Mutex<Option<String>>,
    /// The targets whose `statfs` has not returned.
    measured: Mutex<BTreeSet<PathBuf>>,
}

impl Kubelets {
    pub(super) fn is_empty(&self) -> bool {
        self.servers.lock().is_empty()
    }

    pub(super) fn trouble(&self) -> Option<String> {
        let failure = self
            .servers
            .lock()
            .values()
            .find_map(|server| Some(server.as_ref().err()?.message.clone()));
        failure.or_else(|| {
            self.refusal
                .lock()
                .as_ref()
                .map(|why| format!("the kubelet refuses the driver: {why}"))
        })
    }
}

/// A call of the kubelet.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Request {
    GetInfo,
    Registered { refusal: Option<String> },
    NodeGetInfo,
    NodeGetCapabilities,
    Publish(Bind),
    Unpublish(PathBuf),
    Stats(PathBuf),
}

impl From<Malformed> for Status {
    fn from(Malformed: Malformed) -> Status {
        Status(Code::InvalidArgument, "the request is malformed".into())
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Status {
        // After the last two codes, the kubelet assumes that the volume may be bound.
        let code = match error.kind {
            Kind::Invalid => Code::InvalidArgument,
            Kind::NotFound => Code::NotFound,
            Kind::InUse => Code::FailedPrecondition,
            Kind::Failed => Code::Internal,
            Kind::Busy => Code::Aborted,
            Kind::Unavailable => Code::Unavailable,
        };
        Status(code, error.message)
    }
}

type Reply<T> = std::result::Result<T, Status>;

fn refuse<T>(text: impl Into<String>) -> Reply<T> {
    Err(Status(Code::InvalidArgument, text.into()))
}

impl Request {
    pub(super) fn parse(method: &str, bytes: &[u8]) -> Reply<Request> {
        let message = Message::parse(bytes)?;
        Ok(match method {
            "/pluginregistration.Registration/GetInfo" => Request::GetInfo,
            "/pluginregistration.Registration/NotifyRegistrationStatus" => Request::Registered {
                refusal: (message.number(1)? == 0).then_some(message.text(2)?.into()),
            },
            "/csi.v1.Node/NodeGetInfo" => Request::NodeGetInfo,
            "/csi.v1.Node/NodeGetCapabilities" => Request::NodeGetCapabilities,
            "/csi.v1.Node/NodePublishVolume" => Request::Publish(bind_of(&message)?),
            "/csi.v1.Node/NodeUnpublishVolume" => Request::Unpublish(target_of(message.text(2)?)?),
            "/csi.v1.Node/NodeGetVolumeStats" => Request::Stats(target_of(message.text(2)?)?),
            _ => {
                return Err(Status(
                    Code::Unimplemented,
                    format!("the driver has no method {method:?}"),
                ));
            }
        })
    }
}

/// Accepts only a place at which the kubelet expects a volume.
fn target_of(path: &str) -> Reply<PathBuf> {
    let steps = Vec::from_iter(path.split('/'));
    match steps[..] {
        [
            "",
            ..,
            "pods",
            _,
            "volumes",
            "kubernetes.io~csi",
            _,
            "mount",
        ] if !steps.contains(&"..") => Ok(path.into()),
        _ => refuse(format!("{path:?} is not the directory of a pod's volume")),
    }
}

fn bind_of(request: &Message<'_>) -> Reply<Bind> {
    let capability = request.message(5)?;
    let mount = capability.message(2)?;
    let attribute = |key: &str| request.lookup(8, key);
    if !capability.has(2) {
        return refuse(claims::NO_BLOCKS);
    }

    // The author of a pod must not choose a handle.
    if attribute("csi.storage.k8s.io/ephemeral")? == Some("true") {
        return refuse("Pulsar has no inline volumes; use a claim");
    }

    let (access, only_reads) = match capability.message(3)?.number(1)? {
        1 | 7 => (Access::Exclusive, false),
        2 => (Access::Exclusive, true),
        3 => (Access::Shared, true),
        5 => (Access::Shared, false),
        6 => (Access::Sole, false),
        other => return refuse(format!("Pulsar does not know the access mode {other}")),
    };

    let group = match mount.text(3)? {
        "" => None,
        group => Some(
            group
                .parse()
                .or_else(|_| refuse(format!("fsGroup {group:?} is not the number of a group")))?,
        ),
    };

    let pod = ["namespace", "name", "uid"].map(|field| {
        attribute(&format!("csi.storage.k8s.io/pod.{field}"))
            .ok()
            .flatten()
    });
    Ok(Bind {
        access,
        is_read_only: only_reads || request.number(6)? != 0,
        group,
        options: mount
            .texts(2)?
            .into_iter()
            .chain(["nodev"])
            .map(String::from)
            .collect(),
        restarts: attribute("restart")?.map_or(Ok(true), claims::restarts)?,
        note: pod.map(Option::unwrap_or_default).join("/"),
        ..Bind::new(request.text(1)?.parse()?, target_of(request.text(4)?)?)
    })
}

/// The pod of a bind, as far as an event needs it.
pub(super) fn pod_of(bind: &Bind) -> Value {
    let mut fields = bind.note.split('/');
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": fields.next(), "name": fields.next(), "uid": fields.next()}})
}

impl Driver {
    pub(super) fn follow_kubelets(self: &Arc<Self>) {
        while !self.is_stopped.load(Relaxed) {
            std::thread::sleep(SEARCH);
            self.find_kubelets();
        }
    }

    /// Gives each kubelet a socket, or after a stop removes all. A directory may be left from an
    /// earlier Kubernetes, so none wins.
    pub(super) fn find_kubelets(self: &Arc<Self>) {
        let site = &self.volumes.site;
        let mut servers = self.kubelets.servers.lock();
        let dirs = match &site.kubelet_dir {
            _ if self.is_stopped.load(Relaxed) => Vec::new(),
            Some(dir) => vec![dir.as_path()],
            None => USUAL_DIRS
                .iter()
                .filter(|_| site.owns_machine)
                .map(Path::new)
                .collect(),
        };
        let registries = dirs
            .iter()
            .filter_map(|dir| dir.join("plugins_registry").canonicalize().ok());
        let sockets =
            Vec::from_iter(registries.map(|registry| registry.join(format!("{DRIVER}.sock"))));

        servers.retain(|socket, server| {
            sockets.contains(socket) && server.as_ref().is_ok_and(Server::is_reachable)
        });
        for socket in sockets {
            let driver = self.clone();
            let own = socket.clone();
            let service = move |method: &str, bytes: &[u8]| {
                driver.answer(&own, Request::parse(method, bytes)?)
            };
            servers
                .entry(socket)
                .or_insert_with_key(|socket| Server::start(socket, Arc::new(service)));
        }
    }

    fn answer(&self, socket: &Path, request: Request) -> Reply<Vec<u8>> {
        let fields = match request {
            Request::GetInfo => vec![
                text(1, "CSIPlugin"),
                text(2, DRIVER),
                text(3, &socket.to_string_lossy()),
                text(4, "1.0.0"),
            ],
            Request::Registered { refusal } => {
                *self.kubelets.refusal.lock() = refusal;
                Vec::new()
            }
            Request::NodeGetInfo => {
                vec![
                    text(1, &self.volumes.site.node),
                    nested(3, &[nested(1, &[text(1, NODE_LABEL), text(2, "true")])]),
                ]
            }
            Request::NodeGetCapabilities => [
                GET_VOLUME_STATS,
                SINGLE_NODE_MULTI_WRITER,
                VOLUME_MOUNT_GROUP,
            ]
            .map(|kind| nested(1, &[nested(1, &[number(1, kind)])]))
            .into(),
            Request::Publish(bind) => {
                if let Handle::Volume(name) = &bind.handle {
                    self.settle(name)?;
                }
                self.volumes.bind(&bind).map(|()| Vec::new())?
            }
            Request::Unpublish(target) => self.volumes.unbind(&target).map(|()| Vec::new())?,
            Request::Stats(target) => {
                if !self.kubelets.measured.lock().insert(target.clone()) {
                    return Err(Status(
                        Code::Aborted,
                        format!("an earlier call still waits for {target:?}"),
                    ));
                }
                let usage = usage(&target);
                self.kubelets.measured.lock().remove(&target);
                usage?
            }
        };
        Ok(fields.concat())
    }
}

fn usage(target: &Path) -> Result<Vec<Vec<u8>>> {
    let dir = linux::mounts::mount_point(target).unwrap_or_else(|_| target.into());
    if !linux::mounts::visible(crate::binds::table()?, &dir).is_some_and(|mount| mount.is_pulsar())
    {
        return Err(Error::new(
            Kind::NotFound,
            format!("no volume is bound on {target:?}"),
        ));
    }

    let found = rustix::fs::statvfs(&dir).context(|| format!("cannot measure {target:?}"))?;
    let figures = |unit: u64, scale: u64, [available, total, free]: [u64; 3]| {
        let scaled =
            |field, count: u64| number(field, count.saturating_mul(scale).min(i64::MAX as u64));
        nested(
            1,
            &[
                scaled(1, available),
                scaled(2, total),
                scaled(3, total.saturating_sub(free)),
                number(4, unit),
            ],
        )
    };

    let space = figures(
        UNIT_BYTES,
        found.f_frsize,
        [found.f_bavail, found.f_blocks, found.f_bfree],
    );
    Ok(vec![
        space,
        figures(
            UNIT_INODES,
            1,
            [found.f_ffree, found.f_files, found.f_ffree],
        ),
    ])
}
