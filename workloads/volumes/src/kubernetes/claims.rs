//! Gives claims their volumes, grows these, and removes them.
//!
//! Invariants:
//! - A PersistentVolume appears only after its volume is whole, and vanishes only after its volume.
//! - The driver removes a volume in two cases only. Kubernetes has just confirmed that its
//!   PersistentVolume is released, with the policy `Delete`. Or no pod has ever had the volume, and
//!   Kubernetes has neither its claim nor a PersistentVolume.
//! - A claim gets a copy only of what its own namespace has.

use super::api::{CONFLICT, NOT_FOUND, escape, unless};
use super::objects::{Claimed, FINALIZER, Object, PROVISIONER, SNAPSHOT_GROUP, VOLUMES};
use super::objects::{claim_path, handle_of, is_reclaimed, path_in};
use super::predecessors::NEW_VOLUME;
use super::queue::Task;
use super::{DRIVER, Driver, invalid, quantity, sweep};
use crate::error::if_found;
use crate::{FS_NAME, Handle, Name, Result, Spec, is_bind_option};
use serde_json::{Value, json};

pub(super) const NO_BLOCKS: &str = "Pulsar has no raw block volumes; use 'volumeMode: Filesystem'";
const REQUEST: &str = "/spec/resources/requests/storage";
/// The kubelet binds a volume by its first mode. So the widest one comes first.
const MODES: [&str; 4] = [
    "ReadWriteMany",
    "ReadWriteOnce",
    "ReadWriteOncePod",
    "ReadOnlyMany",
];

fn lacks_volume(claim: &Value) -> bool {
    claim.text("/spec/volumeName").is_empty()
        && claim.annotation(PROVISIONER) == DRIVER
        && !claim.is_deleted()
}

fn lacks_space(claim: &Value) -> bool {
    claim.text("/status/phase") == "Bound"
        && claim.bytes(REQUEST) > claim.bytes("/status/capacity/storage")
}

/// The claim's source. Only `dataSourceRef` can name each kind.
fn source_of(claim: &Value) -> Option<&Value> {
    ["dataSourceRef", "dataSource"]
        .iter()
        .map(|field| &claim["spec"][field])
        .find(|source| source.is_object())
}

/// The old annotation wins over the field.
fn class_name_of(claim: &Value) -> &str {
    match claim.annotation("volume.beta.kubernetes.io/storage-class") {
        "" => claim.text("/spec/storageClassName"),
        name => name,
    }
}

pub(super) fn need_of_claim(claim: &Value) -> Option<Task> {
    let [namespace, name, uid] = [claim.namespace(), claim.name(), claim.uid()].map(String::from);
    let is_copy = lacks_volume(claim) && source_of(claim).is_some();
    (lacks_volume(claim) || lacks_space(claim)).then_some(Task::Claim {
        namespace,
        name,
        uid,
        is_copy,
    })
}

/// Whether a deleted PersistentVolume waits only for the driver, which leaves its files alone.
fn is_let_go(volume: &Value) -> bool {
    volume.is_deleted()
        && volume.has_finalizer(FINALIZER)
        && volume.text("/status/phase") != "Bound"
        && !is_reclaimed(volume)
}

fn must_end(volume: &Value) -> bool {
    handle_of(volume).is_some() && (is_reclaimed(volume) || is_let_go(volume))
}

pub(super) fn need_of_volume(volume: &Value) -> Option<Task> {
    if must_end(volume) {
        return Some(Task::Reclaim(volume.name().into()));
    }
    sweep::is_needed_by(volume).then_some(Task::Sweep)
}

/// Reads the parameter `restart`.
pub(super) fn restarts(text: &str) -> Result<bool> {
    text.parse().or_else(|_| {
        invalid(format!(
            "'restart' is {text:?}; write \"true\" or \"false\""
        ))
    })
}

/// The parameters of a storage class.
struct Class {
    fs: String,
    restarts: bool,
    options: Vec<String>,
    is_retained: bool,
    wants_new: bool,
}

impl Class {
    fn of(class: &Value) -> Result<Class> {
        let options = class.texts("/mountOptions");
        let is_retained = class.text("/reclaimPolicy") != "Delete";
        if let Some(option) = options.iter().find(|option| !is_bind_option(option)) {
            return invalid(format!(
                "the storage class {} has the mount option {option:?}, which a volume cannot have",
                class.name()
            ));
        }

        let mut parsed = Class {
            fs: FS_NAME.into(),
            restarts: true,
            options,
            is_retained,
            wants_new: class.annotation(NEW_VOLUME) == "true",
        };
        for (key, value) in class["parameters"].as_object().into_iter().flatten() {
            match (key.as_str(), value.text("")) {
                ("filesystem", fs) => parsed.fs = fs.into(),
                ("restart", text) => parsed.restarts = restarts(text)?,
                _ => {
                    let known = "Pulsar knows only 'filesystem' and 'restart'";
                    return invalid(format!(
                        "the storage class {} has the parameter {key:?}; {known}",
                        class.name()
                    ));
                }
            }
        }

        Ok(parsed)
    }
}

impl Driver {
    pub(super) fn tend_claim(
        &self,
        namespace: &str,
        name: &str,
        uid: &str,
    ) -> Result<Option<Task>> {
        let Some(claim) = self.claim(namespace, name, uid)? else {
            return Ok(Some(Task::Sweep));
        };
        if lacks_volume(&claim) {
            self.warn(&claim, "ProvisioningFailed", self.provision(&claim))?;
        } else if lacks_space(&claim) {
            self.warn(&claim, "VolumeResizeFailed", self.grow(&claim))?;
        }
        Ok(claim.is_deleted().then_some(Task::Sweep))
    }

    pub(super) fn claim(&self, namespace: &str, name: &str, uid: &str) -> Result<Option<Value>> {
        Ok(self
            .api
            .get(&claim_path(namespace, name))?
            .filter(|claim| claim.uid() == uid))
    }

    /// The PersistentVolume to which a claim is bound. Anybody can write a volume's name into a
    /// claim, so both must agree.
    pub(super) fn volume_of(&self, claim: &Value) -> Result<Option<Value>> {
        let volume = self.api.find(VOLUMES, claim.text("/spec/volumeName"))?;
        Ok(volume.filter(|volume| volume.text("/spec/claimRef/uid") == claim.uid()))
    }

    fn class(&self, name: &str) -> Result<Class> {
        let path = format!("/apis/storage.k8s.io/v1/storageclasses/{}", escape(name));
        match self.api.get(&path)? {
            Some(class) if class.text("/provisioner") == DRIVER => Class::of(&class),
            _ => invalid(format!("Pulsar has no storage class {name:?}")),
        }
    }

    fn provision(&self, claim: &Value) -> Result<()> {
        if claim.text("/spec/volumeMode") == "Block" {
            return invalid(NO_BLOCKS);
        }
        if claim["spec"]["selector"].is_object() {
            return invalid("a claim with a selector gets no new volume; remove the selector");
        }
        let Some(bytes) = claim.bytes(REQUEST) else {
            return invalid(format!("{:?} is no size", claim.text(REQUEST)));
        };

        let class_name = class_name_of(claim);
        let class = self.class(class_name)?;
        let wanted = claim.texts("/spec/accessModes");
        let claimed = Claimed {
            namespace: claim.namespace().into(),
            claim: claim.name().into(),
            uid: claim.uid().into(),
            since: claim.text("/metadata/creationTimestamp").into(),
            class: class_name.into(),
            modes: MODES
                .map(String::from)
                .into_iter()
                .filter(|mode| wanted.contains(mode))
                .collect(),
            options: class.options,
            is_pending: true,
            is_released: false,
            cluster: self.cluster.clone(),
        };

        let name = Name::new(&class.fs, &format!("pvc-{}", claim.uid()))?;
        let offer = |handle: &Handle| -> Result<()> {
            let volume = claimed.volume(name.name(), handle, bytes, class.is_retained);
            if unless(CONFLICT, self.api.create(VOLUMES, &volume))?.is_some() {
                let text = format!("the claim has the volume {handle}");
                self.tell(claim, "Normal", "ProvisioningSucceeded", &text);
            }
            Ok(())
        };

        // A claim that only reads a snapshot gets that snapshot itself, and no copy.
        if claimed.modes == ["ReadOnlyMany"]
            && source_of(claim).is_some_and(|source| source.text("/kind") == "VolumeSnapshot")
        {
            let _users = self.snapshot_users.lock();
            return self
                .source(claim, bytes)?
                .map_or(Ok(()), |past| offer(&past));
        }

        let wants_new = class.wants_new || claim.annotation(NEW_VOLUME) == "true";
        if !wants_new && source_of(claim).is_none() {
            self.require_no_predecessor(claim)?;
        }

        // The source of a finished copy may be gone.
        let source = if if_found(self.volumes.spec(&name))?.is_some() {
            None
        } else {
            self.source(claim, bytes)?
        };
        let mut spec = Spec {
            size_bytes: Some(bytes),
            never_restarts: !class.restarts,
            ..Spec::default()
        };
        claimed.write_to(&mut spec);

        if let Some(source) = &source {
            let text = format!("Pulsar copies {source}");
            self.tell(claim, "Normal", "Provisioning", &text);
        }

        self.volumes.create(&name, &spec, source.as_ref())?;
        offer(&Handle::Volume(name.clone()))?;
        self.settle(&name)
    }

    /// Finds the first contents of a claim's volume.
    fn source(&self, claim: &Value, bytes: u64) -> Result<Option<Handle>> {
        let Some(source) = source_of(claim) else {
            return Ok(None);
        };

        let namespace = claim.namespace();
        let name = source.text("/name");
        if ![namespace, ""].contains(&source.text("/namespace")) {
            return invalid("Pulsar copies only within one namespace");
        }

        let (handle, size) = match (source.text("/apiGroup"), source.text("/kind")) {
            ("", "PersistentVolumeClaim") => {
                let source = self.api.get(&claim_path(namespace, name))?;
                let volume = source
                    .map(|source| self.volume_of(&source))
                    .transpose()?
                    .flatten()
                    .unwrap_or_default();
                let Some(handle) = handle_of(&volume) else {
                    return invalid(format!(
                        "the source {name:?} is no claim with a volume of Pulsar"
                    ));
                };
                (handle, volume.bytes("/spec/capacity/storage"))
            }
            (SNAPSHOT_GROUP, "VolumeSnapshot") => self.snapshot_source(namespace, name)?,
            (_, kind) => {
                return invalid(format!(
                    "Pulsar copies only claims and VolumeSnapshots; a populator must fill a \
                     {kind:?}"
                ));
            }
        };

        match size.filter(|size| *size > bytes) {
            Some(size) => invalid(format!(
                "the source {name:?} is larger than the claim; request {}",
                quantity::show(size)
            )),
            None => Ok(Some(handle)),
        }
    }

    /// Notes that a volume has a PersistentVolume. From then on, no sweep removes it.
    pub(super) fn settle(&self, name: &Name) -> Result<()> {
        let pending = |spec: &Spec| Claimed::of(spec).filter(|claimed| claimed.is_pending);
        if pending(&self.volumes.spec(name)?).is_none() {
            return Ok(());
        }

        self.volumes.update(name, &|spec| {
            if let Some(mut claimed) = pending(spec) {
                claimed.is_pending = false;
                claimed.write_to(spec);
            }
        })
    }

    fn grow(&self, claim: &Value) -> Result<()> {
        let volume = self.volume_of(claim)?.unwrap_or_default();
        let name = match handle_of(&volume) {
            None => return Ok(()),
            Some(Handle::Volume(name)) => name,
            Some(other) => {
                return invalid(format!(
                    "{other} is a snapshot or a plain directory, so the driver cannot grow it"
                ));
            }
        };

        let bytes = claim
            .bytes(REQUEST)
            .max(volume.bytes("/spec/capacity/storage"))
            .unwrap_or_default();

        // An administrator may have given it more.
        if self
            .volumes
            .size(&Handle::Volume(name.clone()))?
            .is_some_and(|size| size < bytes)
        {
            self.volumes.resize(&name, Some(bytes))?;
        }

        let size = quantity::show(bytes);
        let patch = |object: &Value, part: &str| {
            json!({
                "metadata": {"uid": object.uid()},
                part: {"capacity": {"storage": size}},
            })
        };
        self.api
            .patch(&path_in(VOLUMES, &volume), &patch(&volume, "spec"))?;
        self.api.patch(
            &format!("{}/status", claim_path(claim.namespace(), claim.name())),
            &patch(claim, "status"),
        )?;
        self.tell(
            claim,
            "Normal",
            "VolumeResizeSuccessful",
            &format!("the volume {name} has {size}"),
        );
        Ok(())
    }

    pub(super) fn reclaim(&self, name: &str) -> Result<()> {
        let Some(mut volume) = self.api.find(VOLUMES, name)?.filter(must_end) else {
            return Ok(());
        };

        let path = path_in(VOLUMES, &volume);
        if is_reclaimed(&volume) {
            if !volume.has_finalizer(FINALIZER) && !volume.is_deleted() {
                let patch = json!({
                    "metadata": {"resourceVersion": volume.version(), "finalizers": [FINALIZER]},
                });
                volume = self.api.patch(&path, &patch)?;
            }

            // This fails if an administrator has changed the policy meanwhile.
            unless(NOT_FOUND, self.api.delete(&path, volume.version()))?;
            let removed = match handle_of(&volume) {
                // A PersistentVolume of another name only borrows the volume.
                Some(Handle::Volume(own)) if own.name() == name => self.volumes.retire(&own),
                Some(past @ Handle::Past(..)) => self.leave_snapshot(&past),
                _ => Ok(()),
            };
            self.warn(&volume, "VolumeFailedDelete", removed)?;
        }

        // A patch with the whole list would race with Kubernetes, which removes a finalizer of its
        // own.
        unless(
            NOT_FOUND,
            self.api.patch(
                &path,
                &json!({"metadata": {"$deleteFromPrimitiveList/finalizers": [FINALIZER]}}),
            ),
        )?;
        Ok(())
    }
}
