//! Reads Kubernetes' objects. An absent field reads as empty, so no object can make a reader fail.

use super::api::escape;
use super::{DRIVER, NODE_LABEL, quantity};
use crate::{Handle, Spec};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub(super) const CLAIMS: &str = "/api/v1/persistentvolumeclaims";
pub(super) const VOLUMES: &str = "/api/v1/persistentvolumes";
pub(super) const SNAPSHOT_GROUP: &str = "snapshot.storage.k8s.io";
pub(super) const CONTENTS: &str = "/apis/snapshot.storage.k8s.io/v1/volumesnapshotcontents";

/// Keeps a PersistentVolume until the driver has removed its files.
pub const FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";
pub(super) const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";

pub(super) trait Object {
    /// The text at a path such as `/spec/volumeName`.
    fn text(&self, path: &str) -> &str;
    fn texts(&self, path: &str) -> Vec<String>;
    fn annotation(&self, key: &str) -> &str;

    fn name(&self) -> &str {
        self.text("/metadata/name")
    }

    fn namespace(&self) -> &str {
        self.text("/metadata/namespace")
    }

    fn uid(&self) -> &str {
        self.text("/metadata/uid")
    }

    fn version(&self) -> &str {
        self.text("/metadata/resourceVersion")
    }

    fn bytes(&self, path: &str) -> Option<u64> {
        quantity::parse(self.text(path))
    }

    /// Whether only finalizers keep it.
    fn is_deleted(&self) -> bool {
        !self.text("/metadata/deletionTimestamp").is_empty()
    }

    fn has_finalizer(&self, finalizer: &str) -> bool {
        self.texts("/metadata/finalizers")
            .iter()
            .any(|found| found == finalizer)
    }
}

impl Object for Value {
    fn text(&self, path: &str) -> &str {
        self.pointer(path)
            .and_then(Value::as_str)
            .unwrap_or_default()
    }

    fn texts(&self, path: &str) -> Vec<String> {
        self.pointer(path)
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .map(String::from)
            .collect()
    }

    fn annotation(&self, key: &str) -> &str {
        self["metadata"]["annotations"][key]
            .as_str()
            .unwrap_or_default()
    }
}

pub(super) fn claim_path(namespace: &str, name: &str) -> String {
    format!(
        "/api/v1/namespaces/{}/persistentvolumeclaims/{}",
        escape(namespace),
        escape(name)
    )
}

pub(super) fn path_in(list: &str, object: &Value) -> String {
    format!("{list}/{}", escape(object.name()))
}

/// The handle of a PersistentVolume of this driver.
pub(super) fn handle_of(volume: &Value) -> Option<Handle> {
    volume
        .text("/spec/csi/volumeHandle")
        .parse()
        .ok()
        .filter(|_| volume.text("/spec/csi/driver") == DRIVER)
}

/// Whether the driver has made a PersistentVolume, and must now delete it.
pub(super) fn is_reclaimed(volume: &Value) -> bool {
    volume.annotation(PROVISIONED_BY) == DRIVER
        && volume.text("/status/phase") == "Released"
        && volume.text("/spec/persistentVolumeReclaimPolicy") == "Delete"
}

/// The part of `volume.json` that describes the claim of a volume. Later versions must read it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Claimed {
    pub(super) namespace: String,
    pub(super) claim: String,
    pub(super) uid: String,
    /// The time at which the claim was made, as Kubernetes writes it.
    pub(super) since: String,
    pub(super) class: String,
    pub(super) modes: Vec<String>,
    pub(super) options: Vec<String>,
    /// Whether the volume may lack a PersistentVolume. No pod has had such a volume.
    pub(super) is_pending: bool,
    /// Whether its Kubernetes has deleted the claim, and has kept the volume.
    pub(super) is_released: bool,
    /// Stands for the Kubernetes that has had the claim. Version 1.0.0-rc.1 has left it empty.
    pub(super) cluster: String,
}

/// Lets a volume that has come back wait for its claim, as if it were from another Kubernetes.
pub(crate) fn reserve_for_claim(spec: &mut Spec) {
    if let Some(mut claimed) = Claimed::of(spec) {
        claimed.is_pending = false;
        claimed.is_released = false;
        claimed.cluster = "none".into();
        claimed.write_to(spec);
    }
}

/// Whether a volume's claim has asked for ReadWriteOnce or ReadWriteOncePod.
pub(crate) fn is_for_one_node(spec: &Spec) -> bool {
    Claimed::of(spec).is_some_and(|claimed| {
        claimed
            .modes
            .iter()
            .any(|mode| mode.starts_with("ReadWriteOnce"))
    })
}

impl Claimed {
    pub(super) fn of(spec: &Spec) -> Option<Claimed> {
        serde_json::from_value(spec.kubernetes.clone()?).ok()
    }

    /// Keeps the fields of later versions.
    pub(super) fn write_to(&self, spec: &mut Spec) {
        let mut all = spec
            .kubernetes
            .take()
            .and_then(|old| old.as_object().cloned())
            .unwrap_or_default();
        let own = json!(self);
        all.extend(own.as_object().cloned().unwrap_or_default());
        spec.owner = format!("{}/{}", self.namespace, self.claim);
        spec.kubernetes = Some(all.into());
    }

    /// A PersistentVolume for the claim. Without `uid`, it waits for any claim of that name.
    pub(super) fn volume(
        &self,
        name: &str,
        handle: &Handle,
        bytes: u64,
        is_retained: bool,
    ) -> Value {
        let mut claim = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "namespace": self.namespace,
            "name": self.claim,
        });
        if !self.uid.is_empty() {
            claim["uid"] = json!(self.uid);
        }

        let has_driver = json!({"matchExpressions": [{"key": NODE_LABEL, "operator": "Exists"}]});
        let finalizers = Vec::from_iter((!is_retained).then_some(FINALIZER));
        json!({
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {
                "name": name,
                "annotations": {PROVISIONED_BY: DRIVER},
                "finalizers": finalizers,
            },
            "spec": {
                "accessModes": self.modes,
                "capacity": {"storage": quantity::show(bytes)},
                "claimRef": claim,
                "csi": {"driver": DRIVER, "volumeHandle": handle},
                "mountOptions": self.options,
                "nodeAffinity": {"required": {"nodeSelectorTerms": [has_driver]}},
                "persistentVolumeReclaimPolicy": if is_retained { "Retain" } else { "Delete" },
                "storageClassName": self.class,
            },
        })
    }
}
