//! Compares all volumes with their PersistentVolumes. It removes those whose claims have vanished
//! before they were bound, and keeps the descriptions of the others current.
//!
//! Invariant: a volume counts as released only if its own Kubernetes has given it up. A rebuilt one
//! knows no claims, and releases nothing.

use super::Driver;
use super::objects::{Claimed, Object, VOLUMES, handle_of};
use super::predecessors::Index;
use crate::error::if_found;
use crate::{Handle, Name, Result};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Whether a PersistentVolume has lost or changed its claim, so that a description may be stale.
pub(super) fn is_needed_by(volume: &Value) -> bool {
    let first_claim = volume.name().strip_prefix("pvc-");
    let has_changed = match volume.text("/status/phase") {
        "Released" => true,
        "Bound" => first_claim != Some(volume.text("/spec/claimRef/uid")),
        _ => false,
    };
    has_changed && handle_of(volume).is_some()
}

/// What Kubernetes says about the volumes.
#[derive(Default)]
struct Phases {
    bound: BTreeMap<Name, Claimed>,
    released: BTreeSet<Name>,
}

impl Driver {
    pub(super) fn sweep(&self) -> Result<()> {
        let phases = self.phases()?;

        // One failure must not keep the others waiting.
        let mut result = Ok(());
        for fs in self.volumes.filesystems()? {
            let all = self
                .volumes
                .list(&fs)
                .inspect_err(|error| result = Err(error.clone()))
                .unwrap_or_default();
            for (name, spec) in all {
                if let Some(claimed) = Claimed::of(&spec) {
                    let swept = if_found(self.sweep_one(&name, claimed, &phases));
                    result = result.and(swept.map(drop));
                }
            }
        }
        result
    }

    fn phases(&self) -> Result<Phases> {
        let mut phases = Phases::default();
        let mut index = self.index.lock();
        *index = Index::default();
        self.api.list(VOLUMES, &mut |volume| {
            index.note(volume);
            let Some(Handle::Volume(name)) = handle_of(volume) else {
                return;
            };
            let phase = volume.text("/status/phase");
            if phase == "Bound" {
                phases.bound.insert(name, self.claimed_by(volume));
            } else if phase == "Released" {
                phases.released.insert(name);
            }
        })?;
        Ok(phases)
    }

    fn claimed_by(&self, volume: &Value) -> Claimed {
        Claimed {
            namespace: volume.text("/spec/claimRef/namespace").into(),
            claim: volume.text("/spec/claimRef/name").into(),
            uid: volume.text("/spec/claimRef/uid").into(),
            since: volume.text("/metadata/creationTimestamp").into(),
            class: volume.text("/spec/storageClassName").into(),
            modes: volume.texts("/spec/accessModes"),
            options: volume.texts("/spec/mountOptions"),
            is_pending: false,
            is_released: false,
            cluster: self.cluster.clone(),
        }
    }

    fn sweep_one(&self, name: &Name, mut claimed: Claimed, phases: &Phases) -> Result<()> {
        if let Some(new) = phases.bound.get(name) {
            // The time alone is not worth a write.
            claimed.since.clone_from(&new.since);
            if claimed == *new {
                return Ok(());
            }
            return self.volumes.update(name, &|spec| new.write_to(spec));
        }
        if claimed.is_released {
            return Ok(());
        }

        let is_namesake =
            |other: &Claimed| other.namespace == claimed.namespace && other.claim == claimed.claim;
        let is_ours = claimed.cluster == self.cluster
            || phases.released.contains(name)
            || claimed.cluster.is_empty() && phases.bound.values().any(is_namesake);
        if !is_ours && !claimed.is_pending {
            return Ok(());
        }
        let claim = self.claim(&claimed.namespace, &claimed.claim, &claimed.uid)?;
        if claim.is_some_and(|claim| !claim.is_deleted()) {
            return Ok(());
        }

        if claimed.is_pending {
            return self.end_pending(name);
        }
        claimed.is_released = true;
        self.volumes.update(name, &|spec| claimed.write_to(spec))
    }

    fn end_pending(&self, name: &Name) -> Result<()> {
        let is_offered = self.api.find(VOLUMES, name.name())?.is_some();
        // A pod may have come and gone since the list.
        let now = Claimed::of(&self.volumes.spec(name)?);
        if !is_offered && now.is_some_and(|now| now.is_pending) {
            self.volumes.remove(name)
        } else {
            self.settle(name)
        }
    }
}
