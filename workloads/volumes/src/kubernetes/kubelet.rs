//! Finds the kubelet of this machine, and serves the registration and CSI's identity and node
//! services.
//!
//! Invariant: the registration touches no mount, because the kubelet waits only a second for it.

use super::grpc::Server;
use super::http2::{Code, Status};
use super::messages::{
    AccessType, GetPluginCapabilitiesResponse, GetPluginInfoResponse, Mode,
    NodeGetCapabilitiesResponse, NodeGetInfoResponse, NodeGetVolumeStatsRequest,
    NodeGetVolumeStatsResponse, NodePublishVolumeRequest, NodeServiceCapability,
    NodeUnpublishVolumeRequest, PluginCapability, PluginInfo, RegistrationStatus, Rpc, RpcType,
    Service, ServiceType, Topology, Unit, VolumeUsage,
};
use super::{DRIVER, Driver, NODE_LABEL, claims};
use crate::{Access, Bind, Context, Error, Handle, Kind, Result};
use parking_lot::Mutex;
use prost::{DecodeError, Message};
use rustix::fs::StatVfs;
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
/// The time between two searches for kubelets.
const SEARCH: Duration = Duration::from_secs(1);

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

    /// Measures a target, unless another call still does. Otherwise a mount that hangs would
    /// collect a thread from each call.
    fn measure_once(&self, target: &Path) -> Reply<StatVfs> {
        let is_first = self.measured.lock().insert(target.into());
        if !is_first {
            return Err(Status(
                Code::Aborted,
                format!("an earlier call still waits for {target:?}"),
            ));
        }

        let found = measure(target);
        self.measured.lock().remove(target);
        Ok(found?)
    }
}

/// A call of the kubelet.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Request {
    GetInfo,
    Registered { refusal: Option<String> },
    GetPluginInfo,
    GetPluginCapabilities,
    Probe,
    NodeGetInfo,
    NodeGetCapabilities,
    Publish(Bind),
    Unpublish(PathBuf),
    Stats(PathBuf),
}

impl From<DecodeError> for Status {
    fn from(_: DecodeError) -> Status {
        Status(Code::InvalidArgument, "the request is malformed".into())
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Status {
        // After the last two codes, the kubelet assumes that the volume may be bound.
        let code = match error.kind {
            Kind::Invalid => Code::InvalidArgument,
            Kind::NotFound => Code::NotFound,
            Kind::Exists => Code::AlreadyExists,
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

fn require(field: &str, value: &str) -> Reply<()> {
    if value.is_empty() {
        return refuse(format!("the request has no {field}"));
    }
    Ok(())
}

impl Request {
    pub(super) fn parse(method: &str, bytes: &[u8]) -> Reply<Request> {
        // A request must be a message even if the driver needs none of its fields.
        <()>::decode(bytes)?;

        match method {
            "/pluginregistration.Registration/GetInfo" => Ok(Request::GetInfo),
            "/pluginregistration.Registration/NotifyRegistrationStatus" => {
                let status = RegistrationStatus::decode(bytes)?;
                let refusal = (!status.plugin_registered).then_some(status.error);
                Ok(Request::Registered { refusal })
            }
            "/csi.v1.Identity/GetPluginInfo" => Ok(Request::GetPluginInfo),
            "/csi.v1.Identity/GetPluginCapabilities" => Ok(Request::GetPluginCapabilities),
            "/csi.v1.Identity/Probe" => Ok(Request::Probe),
            "/csi.v1.Node/NodeGetInfo" => Ok(Request::NodeGetInfo),
            "/csi.v1.Node/NodeGetCapabilities" => Ok(Request::NodeGetCapabilities),
            "/csi.v1.Node/NodePublishVolume" => {
                let request = NodePublishVolumeRequest::decode(bytes)?;
                bind_of(request).map(Request::Publish)
            }
            "/csi.v1.Node/NodeUnpublishVolume" => {
                let request = NodeUnpublishVolumeRequest::decode(bytes)?;
                require("volume_id", &request.volume_id)?;
                target_of(&request.target_path).map(Request::Unpublish)
            }
            "/csi.v1.Node/NodeGetVolumeStats" => {
                let request = NodeGetVolumeStatsRequest::decode(bytes)?;
                require("volume_id", &request.volume_id)?;
                require("volume_path", &request.volume_path)?;
                target_of(&request.volume_path)
                    .map(Request::Stats)
                    .map_err(|Status(_, text)| Status(Code::NotFound, text))
            }
            _ => Err(Status(
                Code::Unimplemented,
                format!("the driver has no method {method:?}"),
            )),
        }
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

fn bind_of(request: NodePublishVolumeRequest) -> Reply<Bind> {
    let capability = request.volume_capability.unwrap_or_default();
    let Some(AccessType::Mount(mount)) = capability.access_type else {
        return refuse(claims::NO_BLOCKS);
    };

    // The author of a pod must not choose a handle.
    let attribute = |key: &str| request.volume_context.get(key).map(String::as_str);
    if attribute("csi.storage.k8s.io/ephemeral") == Some("true") {
        return refuse("Pulsar has no inline volumes; use a claim");
    }

    let mode = capability.access_mode.unwrap_or_default().mode;
    let (access, only_reads) = match Mode::try_from(mode) {
        Ok(Mode::SingleNodeWriter | Mode::SingleNodeMultiWriter) => (Access::Exclusive, false),
        Ok(Mode::SingleNodeReaderOnly) => (Access::Exclusive, true),
        Ok(Mode::MultiNodeReaderOnly) => (Access::Shared, true),
        Ok(Mode::MultiNodeMultiWriter) => (Access::Shared, false),
        Ok(Mode::SingleNodeSingleWriter) => (Access::Sole, false),
        Ok(Mode::Unknown | Mode::MultiNodeSingleWriter) | Err(_) => {
            return refuse(format!("Pulsar does not know the access mode {mode}"));
        }
    };

    let group = group_of(&mount.volume_mount_group)?;
    let mut options = mount.mount_flags;
    options.push("nodev".into());
    let restarts = attribute("restart").map_or(Ok(true), claims::restarts)?;
    let pod = ["namespace", "name", "uid"]
        .map(|field| attribute(&format!("csi.storage.k8s.io/pod.{field}")).unwrap_or_default());

    let handle = request.volume_id.parse()?;
    let target = target_of(&request.target_path)?;
    Ok(Bind {
        access,
        is_read_only: only_reads || request.readonly,
        group,
        options,
        restarts,
        note: pod.join("/"),
        ..Bind::new(handle, target)
    })
}

/// Reads a pod's `fsGroup`. The text is empty if the pod has none.
fn group_of(text: &str) -> Reply<Option<u32>> {
    if text.is_empty() {
        return Ok(None);
    }
    match text.parse() {
        Ok(group) => Ok(Some(group)),
        Err(_) => refuse(format!("fsGroup {text:?} is not the number of a group")),
    }
}

/// The pod of a bind, as far as an event needs it.
pub(super) fn pod_of(bind: &Bind) -> Value {
    let mut fields = bind.note.split('/');
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"namespace": fields.next(), "name": fields.next(), "uid": fields.next()},
    })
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
            let endpoint = socket.clone();
            let service = move |method: &str, bytes: &[u8]| {
                driver.answer(&endpoint, Request::parse(method, bytes)?)
            };
            servers
                .entry(socket)
                .or_insert_with_key(|socket| Server::start(socket, Arc::new(service)));
        }
    }

    /// Carries out a call, and returns the encoded reply. A reply without fields has no bytes.
    fn answer(&self, socket: &Path, request: Request) -> Reply<Vec<u8>> {
        match request {
            Request::GetInfo => Ok(plugin_info(socket).encode_to_vec()),
            Request::Registered { refusal } => {
                *self.kubelets.refusal.lock() = refusal;
                Ok(Vec::new())
            }
            Request::GetPluginInfo => Ok(identity().encode_to_vec()),
            Request::GetPluginCapabilities => Ok(services().encode_to_vec()),
            // An empty reply means "ready". The driver ends pods even without the daemon.
            Request::Probe => Ok(Vec::new()),
            Request::NodeGetInfo => Ok(node_info(&self.volumes.site.node).encode_to_vec()),
            Request::NodeGetCapabilities => Ok(capabilities().encode_to_vec()),
            Request::Publish(bind) => {
                if let Handle::Volume(name) = &bind.handle {
                    self.settle(name)?;
                }
                self.volumes
                    .bind(&bind)
                    .map_err(|error| with_advice(error, &bind))?;
                Ok(Vec::new())
            }
            Request::Unpublish(target) => {
                self.volumes.unbind(&target)?;
                Ok(Vec::new())
            }
            Request::Stats(target) => {
                let found = self.kubelets.measure_once(&target)?;
                Ok(stats(&found).encode_to_vec())
            }
        }
    }
}

/// A rolling update starts the new pod first, which then waits for the old one for ever.
fn with_advice(mut error: Error, bind: &Bind) -> Error {
    if error.kind == Kind::InUse && bind.access == Access::Exclusive {
        error.message += ". A Deployment with ReadWriteOnce needs 'strategy: {type: Recreate}'";
    }
    error
}

fn plugin_info(socket: &Path) -> PluginInfo {
    PluginInfo {
        r#type: "CSIPlugin".into(),
        name: DRIVER.into(),
        endpoint: socket.to_string_lossy().into(),
        supported_versions: vec!["1.0.0".into()],
    }
}

fn identity() -> GetPluginInfoResponse {
    GetPluginInfoResponse {
        name: DRIVER.into(),
        vendor_version: env!("CARGO_PKG_VERSION").into(),
    }
}

fn services() -> GetPluginCapabilitiesResponse {
    let service = Some(Service {
        r#type: ServiceType::VolumeAccessibilityConstraints.into(),
    });
    GetPluginCapabilitiesResponse {
        capabilities: vec![PluginCapability { service }],
    }
}

fn node_info(node: &str) -> NodeGetInfoResponse {
    let segments = BTreeMap::from([(NODE_LABEL.into(), "true".into())]);
    NodeGetInfoResponse {
        node_id: node.into(),
        accessible_topology: Some(Topology { segments }),
    }
}

fn capabilities() -> NodeGetCapabilitiesResponse {
    let types = [
        RpcType::GetVolumeStats,
        RpcType::SingleNodeMultiWriter,
        RpcType::VolumeMountGroup,
    ];
    let capabilities = types.map(|r#type| NodeServiceCapability {
        rpc: Some(Rpc {
            r#type: r#type.into(),
        }),
    });
    NodeGetCapabilitiesResponse {
        capabilities: capabilities.into(),
    }
}

fn measure(target: &Path) -> Result<StatVfs> {
    let dir = linux::mounts::mount_point(target).unwrap_or_else(|_| target.into());
    let mount = linux::mounts::visible(crate::binds::table()?, &dir);
    if !mount.is_some_and(|mount| mount.is_pulsar()) {
        return Err(Error::new(
            Kind::NotFound,
            format!("no volume is bound on {target:?}"),
        ));
    }
    rustix::fs::statvfs(&dir).context(|| format!("cannot measure {target:?}"))
}

fn stats(found: &StatVfs) -> NodeGetVolumeStatsResponse {
    let signed = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
    let bytes = |blocks: u64| signed(blocks.saturating_mul(found.f_frsize));

    let space = VolumeUsage {
        available: bytes(found.f_bavail),
        total: bytes(found.f_blocks),
        used: bytes(found.f_blocks.saturating_sub(found.f_bfree)),
        unit: Unit::Bytes.into(),
    };
    let inodes = VolumeUsage {
        available: signed(found.f_ffree),
        total: signed(found.f_files),
        used: signed(found.f_files.saturating_sub(found.f_ffree)),
        unit: Unit::Inodes.into(),
    };
    NodeGetVolumeStatsResponse {
        usage: vec![space, inodes],
    }
}

/// These tests spell the bytes out, so that a wrong number in `messages` cannot cancel itself out.
#[cfg(test)]
mod tests {
    use super::*;

    const TARGET: &str = "/k/pods/1/volumes/kubernetes.io~csi/v/mount";

    fn parse(method: &str, fields: &[&[u8]]) -> std::result::Result<Request, Code> {
        Request::parse(method, &fields.concat()).map_err(|status| status.0)
    }

    #[test]
    fn the_driver_describes_itself() {
        assert!(
            identity()
                .encode_to_vec()
                .starts_with(b"\x0a\x08pulsarfs\x12")
        );
        assert_eq!(services().encode_to_vec(), b"\x0a\x04\x0a\x02\x08\x02");
        assert_eq!(
            plugin_info(Path::new("/s")).encode_to_vec(),
            b"\x0a\x09CSIPlugin\x12\x08pulsarfs\x1a\x02/s\x22\x051.0.0"
        );
        assert_eq!(
            node_info("n1").encode_to_vec(),
            b"\x0a\x02n1\x1a\x17\x0a\x15\x0a\x0dpulsarfs/node\x12\x04true"
        );
        assert_eq!(
            capabilities().encode_to_vec(),
            b"\x0a\x04\x0a\x02\x08\x02\x0a\x04\x0a\x02\x08\x05\x0a\x04\x0a\x02\x08\x06"
        );
    }

    #[test]
    fn statistics_have_bytes_and_inodes() {
        let mut found = StatVfs {
            f_frsize: 2,
            f_blocks: 10,
            f_bfree: 4,
            f_bavail: 3,
            f_files: 9,
            f_ffree: 5,
            ..rustix::fs::statvfs("/").unwrap()
        };
        assert_eq!(
            stats(&found).encode_to_vec(),
            b"\x0a\x08\x08\x06\x10\x14\x18\x0c\x20\x01\x0a\x08\x08\x05\x10\x09\x18\x04\x20\x02"
        );

        found.f_blocks = u64::MAX;
        assert_eq!(stats(&found).usage[0].total, i64::MAX);
    }

    #[test]
    fn a_registration_may_be_refused() {
        let method = "/pluginregistration.Registration/NotifyRegistrationStatus";
        assert_eq!(
            parse(method, &[b"\x08\x01"]),
            Ok(Request::Registered { refusal: None })
        );

        let refusal = Some("no".into());
        assert_eq!(
            parse(method, &[b"\x12\x02no"]),
            Ok(Request::Registered { refusal })
        );
    }

    #[test]
    fn requests_name_their_target() {
        let fields = [b"\x0a\x02db\x12\x2b", TARGET.as_bytes()];
        assert_eq!(
            parse("/csi.v1.Node/NodeUnpublishVolume", &fields),
            Ok(Request::Unpublish(TARGET.into()))
        );
        assert_eq!(
            parse("/csi.v1.Node/NodeGetVolumeStats", &fields),
            Ok(Request::Stats(TARGET.into()))
        );
    }

    #[test]
    fn a_publication_skips_unknown_fields() {
        let fields = [
            b"\x0a\x02db\x1a\x08/staging\x22\x2b",
            TARGET.as_bytes(),
            b"\x2a\x12\x12\x0c\x0a\x01x\x12\x04sync\x1a\x017\x1a\x02\x08\x05",
            b"\x30\x01",
            b"\x42\x10\x0a\x07restart\x12\x05false",
            b"\x42\x22\x0a\x1bcsi.storage.k8s.io/pod.name\x12\x03web",
            b"\xe0\x12\x01",
        ];
        let bind = Bind {
            access: Access::Shared,
            is_read_only: true,
            group: Some(7),
            options: vec!["sync".into(), "nodev".into()],
            restarts: false,
            note: "/web/".into(),
            ..Bind::new("db".parse().unwrap(), PathBuf::from(TARGET))
        };
        assert_eq!(
            parse("/csi.v1.Node/NodePublishVolume", &fields),
            Ok(Request::Publish(bind))
        );
    }

    #[test]
    fn malformed_requests_are_refused() {
        let malformed = Some(Status(
            Code::InvalidArgument,
            "the request is malformed".into(),
        ));
        let huge = b"\x0a\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01";
        let deep = [0x0b; 10_000];
        for bytes in [
            &b"\x0a\x05abc"[..],
            b"\x08",
            &[0xff; 11],
            b"\x09\x01",
            b"\x0b",
            huge,
            &deep,
        ] {
            let refusal = Request::parse("/csi.v1.Node/NodeGetInfo", bytes).err();
            assert_eq!(refusal, malformed, "{bytes:?}");
        }

        // These have a number or no UTF-8 in the place of a text, and a text for a flag.
        for bytes in [&b"\x08\x01"[..], b"\x0a\x01\xff", b"\x32\x01x"] {
            let refusal = Request::parse("/csi.v1.Node/NodePublishVolume", bytes).err();
            assert_eq!(refusal, malformed, "{bytes:?}");
        }
    }
}
