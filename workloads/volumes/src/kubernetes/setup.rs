//! The objects that an administrator gives to Kubernetes, as JSON for `kubectl apply`.

pub use super::objects::FINALIZER;
use super::objects::{Claimed, SNAPSHOT_GROUP};
use super::{DRIVER, invalid};
use crate::{Handle, Name, Result, Volumes};
use serde_json::{Value, json};

/// The name of the classes, of the service account, and of its secret and its role.
pub const NAME: &str = "pulsar";
/// The namespace of the service account.
pub const NAMESPACE: &str = "kube-system";
/// The annotation that makes a storage class the default.
pub const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";
/// The version of the API of VolumeSnapshots.
pub const SNAPSHOT_API: &str = "snapshot.storage.k8s.io/v1";
/// The capacity of a volume without a limit.
const UNLIMITED_BYTES: u64 = 1 << 50;
/// The unit of a quota.
const BLOCK_BYTES: u64 = 4096;

/// Joins objects into one.
#[must_use]
pub fn list(items: &[Value]) -> Value {
    json!({"apiVersion": "v1", "kind": "List", "items": items})
}

/// The choices that shape the driver's objects.
#[derive(Clone, Copy, Debug, Default)]
pub struct Features {
    /// Whether the storage class serves the claims that name none.
    pub is_default_class: bool,
    /// Whether Kubernetes has VolumeSnapshots.
    pub has_snapshots: bool,
    /// Whether the driver deletes the pods of dead machines.
    pub fails_over: bool,
}

/// The rights of the driver.
fn rules(features: Features) -> Vec<Value> {
    let rule = |group: &str, resource: &str, verbs: &[&str]| {
        json!({
            "apiGroups": [group],
            "resources": [resource],
            "verbs": verbs,
        })
    };
    let mut rules = vec![
        rule(
            "",
            "persistentvolumes",
            &["list", "watch", "create", "patch", "delete"],
        ),
        rule("", "persistentvolumeclaims", &["get", "list", "watch"]),
        rule("", "persistentvolumeclaims/status", &["patch"]),
        rule("", "events", &["create"]),
        rule("storage.k8s.io", "storageclasses", &["get"]),
    ];

    if features.fails_over {
        rules.push(rule("", "nodes", &["list"]));
        rules.push(rule("storage.k8s.io", "csinodes", &["list"]));
        rules.push(rule("", "pods", &["list", "delete"]));
    }
    if features.has_snapshots {
        rules.push(rule(SNAPSHOT_GROUP, "volumesnapshots", &["get"]));
        rules.push(rule(
            SNAPSHOT_GROUP,
            "volumesnapshotcontents",
            &["list", "watch", "patch"],
        ));
        rules.push(rule(
            SNAPSHOT_GROUP,
            "volumesnapshotcontents/status",
            &["patch"],
        ));
    }
    rules
}

/// All that the driver needs in Kubernetes.
#[must_use]
pub fn objects(features: Features) -> Vec<Value> {
    let named = json!({"name": NAME});
    let mut all = Vec::new();
    if features.has_snapshots {
        all.push(json!({
            "apiVersion": SNAPSHOT_API,
            "kind": "VolumeSnapshotClass",
            "metadata": named,
            "driver": DRIVER,
            "deletionPolicy": "Delete",
        }));
    }

    let class = if features.is_default_class {
        json!({"name": NAME, "annotations": {DEFAULT_CLASS: "true"}})
    } else {
        named.clone()
    };
    let rules = rules(features);
    let storage = "storage.k8s.io/v1";
    let rbac = "rbac.authorization.k8s.io/v1";
    all.extend([
        json!({
            "apiVersion": storage, "kind": "CSIDriver", "metadata": {"name": DRIVER},
            "spec": {"attachRequired": false, "podInfoOnMount": true, "fsGroupPolicy": "File"},
        }),
        json!({
            "apiVersion": storage,
            "kind": "StorageClass",
            "metadata": class,
            "provisioner": DRIVER,
            "allowVolumeExpansion": true,
        }),
        json!({
            "apiVersion": "v1",
            "kind": "ServiceAccount",
            "metadata": {"name": NAME, "namespace": NAMESPACE},
        }),
        json!({
            "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/service-account-token",
            "metadata": {
                "name": NAME,
                "namespace": NAMESPACE,
                "annotations": {"kubernetes.io/service-account.name": NAME},
            },
        }),
        json!({"apiVersion": rbac, "kind": "ClusterRole", "metadata": named, "rules": rules}),
        json!({
            "apiVersion": rbac, "kind": "ClusterRoleBinding", "metadata": named,
            "roleRef": {
                "apiGroup": "rbac.authorization.k8s.io",
                "kind": "ClusterRole",
                "name": NAME,
            },
            "subjects": [{"kind": "ServiceAccount", "name": NAME, "namespace": NAMESPACE}],
        }),
    ]);
    all
}

/// A PersistentVolume for each volume that a claim has had. It waits for a new claim of that name.
///
/// All have the policy `Retain`, because the old Kubernetes may still use them.
pub fn export(volumes: &Volumes, filesystems: &[String]) -> Result<Vec<Value>> {
    let mut all = Vec::new();
    for fs in filesystems {
        all.extend(
            volumes
                .list(fs)?
                .into_iter()
                .filter_map(|(name, spec)| Some((Claimed::of(&spec)?, name, spec.size_bytes))),
        );
    }

    if all.is_empty() {
        return invalid(format!(
            "no claim has a volume in {}",
            filesystems.join(" or ")
        ));
    }

    all.sort_by_key(|(claimed, ..)| {
        std::cmp::Reverse((
            !claimed.is_pending,
            !claimed.is_released,
            claimed.since.clone(),
        ))
    });
    let mut taken = std::collections::BTreeSet::new();
    let export = |(mut claimed, name, size): (Claimed, Name, Option<u64>)| {
        // An older volume of the same claim keeps its uid, so Kubernetes shows it as released.
        if taken.insert((claimed.namespace.clone(), claimed.claim.clone())) {
            claimed.uid.clear();
        }

        exported(volumes, &name, &claimed, size)
    };
    Ok(all.into_iter().map(export).collect())
}

/// A PersistentVolume for one volume. It waits for a new claim with the name of its last one.
pub fn export_one(volumes: &Volumes, name: &Name) -> Result<Value> {
    let spec = volumes.spec(name)?;
    let Some(mut claimed) = Claimed::of(&spec) else {
        return invalid(format!("no claim has had the volume {name}"));
    };
    claimed.uid.clear();
    Ok(exported(volumes, name, &claimed, spec.size_bytes))
}

fn exported(
    volumes: &Volumes,
    name: &Name,
    claimed: &Claimed,
    requested_bytes: Option<u64>,
) -> Value {
    let handle = Handle::Volume(name.clone());
    let limit_bytes = volumes.size(&handle).unwrap_or(requested_bytes);
    let mut bytes = limit_bytes.unwrap_or(UNLIMITED_BYTES);
    // A quota rounds down to whole blocks, and a claim of 10G takes no volume that lacks a byte.
    if let Some(requested_bytes) = requested_bytes
        && requested_bytes / BLOCK_BYTES == bytes / BLOCK_BYTES
    {
        bytes = requested_bytes;
    }
    claimed.volume(name.name(), &handle, bytes, true)
}
