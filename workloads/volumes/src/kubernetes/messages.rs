//! The messages between the kubelet and the driver, in Protocol Buffers.
//!
//! Their names and numbers come from two schemas: `api.proto` of the kubelet's package
//! `pluginregistration`, and `csi.proto` of the Container Storage Interface. A message has only the
//! fields that the driver needs, and `prost` skips the others.

use prost::{Enumeration, Message, Oneof};
use std::collections::BTreeMap;

/// The driver's reply to `GetInfo`.
#[derive(Message)]
pub(super) struct PluginInfo {
    #[prost(string, tag = "1")]
    pub r#type: String,
    #[prost(string, tag = "2")]
    pub name: String,
    /// The socket of the node service.
    #[prost(string, tag = "3")]
    pub endpoint: String,
    #[prost(string, repeated, tag = "4")]
    pub supported_versions: Vec<String>,
}

/// The kubelet's request in `NotifyRegistrationStatus`.
#[derive(Message)]
pub(super) struct RegistrationStatus {
    #[prost(bool, tag = "1")]
    pub plugin_registered: bool,
    #[prost(string, tag = "2")]
    pub error: String,
}

#[derive(Message)]
pub(super) struct GetPluginInfoResponse {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub vendor_version: String,
}

#[derive(Message)]
pub(super) struct GetPluginCapabilitiesResponse {
    #[prost(message, repeated, tag = "1")]
    pub capabilities: Vec<PluginCapability>,
}

#[derive(Message)]
pub(super) struct PluginCapability {
    #[prost(message, optional, tag = "1")]
    pub service: Option<Service>,
}

#[derive(Message)]
pub(super) struct Service {
    #[prost(enumeration = "ServiceType", tag = "1")]
    pub r#type: i32,
}

#[derive(Clone, Copy, Debug, Enumeration)]
pub(super) enum ServiceType {
    Unknown = 0,
    /// Only the nodes with the driver's label reach a volume.
    VolumeAccessibilityConstraints = 2,
}

#[derive(Message)]
pub(super) struct NodeGetInfoResponse {
    #[prost(string, tag = "1")]
    pub node_id: String,
    #[prost(message, optional, tag = "3")]
    pub accessible_topology: Option<Topology>,
}

#[derive(Message)]
pub(super) struct Topology {
    /// The kubelet gives these labels to its node.
    #[prost(btree_map = "string, string", tag = "1")]
    pub segments: BTreeMap<String, String>,
}

#[derive(Message)]
pub(super) struct NodeGetCapabilitiesResponse {
    #[prost(message, repeated, tag = "1")]
    pub capabilities: Vec<NodeServiceCapability>,
}

#[derive(Message)]
pub(super) struct NodeServiceCapability {
    /// The schema has a `oneof` with this single member, which has the same encoding.
    #[prost(message, optional, tag = "1")]
    pub rpc: Option<Rpc>,
}

#[derive(Message)]
pub(super) struct Rpc {
    #[prost(enumeration = "RpcType", tag = "1")]
    pub r#type: i32,
}

#[derive(Clone, Copy, Debug, Enumeration)]
pub(super) enum RpcType {
    Unknown = 0,
    GetVolumeStats = 2,
    /// With this, the kubelet tells ReadWriteOnce from ReadWriteOncePod.
    SingleNodeMultiWriter = 5,
    /// With this, the kubelet leaves `fsGroup` to the driver.
    VolumeMountGroup = 6,
}

#[derive(Message)]
pub(super) struct NodePublishVolumeRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "4")]
    pub target_path: String,
    #[prost(message, optional, tag = "5")]
    pub volume_capability: Option<VolumeCapability>,
    #[prost(bool, tag = "6")]
    pub readonly: bool,
    /// The attributes of the PersistentVolume, and the kubelet's facts about the pod.
    #[prost(btree_map = "string, string", tag = "8")]
    pub volume_context: BTreeMap<String, String>,
}

#[derive(Message)]
pub(super) struct VolumeCapability {
    #[prost(oneof = "AccessType", tags = "1, 2")]
    pub access_type: Option<AccessType>,
    #[prost(message, optional, tag = "3")]
    pub access_mode: Option<AccessMode>,
}

#[derive(Oneof)]
pub(super) enum AccessType {
    #[prost(message, tag = "1")]
    Block(()),
    #[prost(message, tag = "2")]
    Mount(MountVolume),
}

#[derive(Message)]
pub(super) struct MountVolume {
    #[prost(string, repeated, tag = "2")]
    pub mount_flags: Vec<String>,
    /// The pod's `fsGroup`.
    #[prost(string, tag = "3")]
    pub volume_mount_group: String,
}

#[derive(Message)]
pub(super) struct AccessMode {
    #[prost(enumeration = "Mode", tag = "1")]
    pub mode: i32,
}

#[derive(Clone, Copy, Debug, Enumeration)]
pub(super) enum Mode {
    Unknown = 0,
    SingleNodeWriter = 1,
    SingleNodeReaderOnly = 2,
    MultiNodeReaderOnly = 3,
    MultiNodeSingleWriter = 4,
    MultiNodeMultiWriter = 5,
    SingleNodeSingleWriter = 6,
    SingleNodeMultiWriter = 7,
}

#[derive(Message)]
pub(super) struct NodeUnpublishVolumeRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "2")]
    pub target_path: String,
}

#[derive(Message)]
pub(super) struct NodeGetVolumeStatsRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "2")]
    pub volume_path: String,
}

#[derive(Message)]
pub(super) struct NodeGetVolumeStatsResponse {
    #[prost(message, repeated, tag = "1")]
    pub usage: Vec<VolumeUsage>,
}

/// The schema forbids negative figures.
#[derive(Message)]
pub(super) struct VolumeUsage {
    #[prost(int64, tag = "1")]
    pub available: i64,
    #[prost(int64, tag = "2")]
    pub total: i64,
    #[prost(int64, tag = "3")]
    pub used: i64,
    #[prost(enumeration = "Unit", tag = "4")]
    pub unit: i32,
}

#[derive(Clone, Copy, Debug, Enumeration)]
pub(super) enum Unit {
    Unknown = 0,
    Bytes = 1,
    Inodes = 2,
}
