//! Refuses a claim a new, empty volume while an earlier one waits for it.
//!
//! Kubernetes asks for a new volume if no PersistentVolume fits the claim. That also happens if the
//! right one is too small, or if the administrator has not exported it yet.

use super::objects::{Claimed, Object, VOLUMES, handle_of};
use super::{Driver, invalid};
use crate::{Kind, Name, Result};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// With this annotation, a claim or a storage class asks for new volumes all the same.
pub(super) const NEW_VOLUME: &str = "pulsarfs/new-volume";

/// Spares each claim a look at all volumes. It only names candidates, and each sweep renews it.
#[derive(Default)]
pub(super) struct Index {
    /// The claim of each volume, as `NAMESPACE/NAME`.
    owners: BTreeMap<Name, String>,
    /// The PersistentVolume that waits for a claim.
    waiting: BTreeMap<String, String>,
}

impl Index {
    pub(super) fn note(&mut self, volume: &Value) {
        if let Some(claim) = awaited_claim(volume) {
            self.waiting.insert(claim, volume.name().into());
        }
    }
}

/// The claim for which a PersistentVolume of this driver is reserved.
fn awaited_claim(volume: &Value) -> Option<String> {
    handle_of(volume)?;
    let claim = &volume["spec"]["claimRef"];
    if !claim.is_object() || !claim.text("/uid").is_empty() || volume.is_deleted() {
        return None;
    }
    Some(format!(
        "{}/{}",
        claim.text("/namespace"),
        claim.text("/name")
    ))
}

fn refuse(why: &str) -> Result<()> {
    invalid(format!(
        "{why}. For an empty volume, annotate the claim with {NEW_VOLUME}=true"
    ))
}

fn require_not_waiting(volume: &Value, owner: &str) -> Result<()> {
    if awaited_claim(volume).as_deref() != Some(owner) {
        return Ok(());
    }
    refuse(&format!(
        "the PersistentVolume {} waits for this claim; let the claim ask for at most {}, as {}",
        volume.name(),
        volume.text("/spec/capacity/storage"),
        volume.texts("/spec/accessModes").join(" or ")
    ))
}

impl Driver {
    pub(super) fn require_no_predecessor(&self, claim: &Value) -> Result<()> {
        let owner = format!("{}/{}", claim.namespace(), claim.name());
        let waiting = self.index.lock().waiting.get(&owner).cloned();
        if let Some(name) = waiting
            && let Some(volume) = self.api.find(VOLUMES, &name)?
        {
            require_not_waiting(&volume, &owner)?;
        }

        let replicas = self.volumes.daemon.replicas()?;
        let mut filesystems = BTreeSet::from_iter(self.volumes.filesystems()?);
        filesystems.extend(replicas.iter().map(|replica| replica.fs.clone()));
        for fs in filesystems {
            let replica = replicas.iter().find(|replica| replica.fs == fs);
            for (name, earlier) in self.volumes_of(&fs, &owner)? {
                if let Some(volume) = self.api.find(VOLUMES, name.name())? {
                    require_not_waiting(&volume, &owner)?;
                    continue;
                }

                let is_foreign = match &*earlier.cluster {
                    "" => replica.is_some(),
                    cluster => cluster != self.cluster,
                };
                if !is_foreign || earlier.is_released || earlier.is_pending {
                    continue;
                }
                let first_step = match replica {
                    Some(replica) if !replica.is_promoted => "promote that replica, and ",
                    _ => "",
                };
                return refuse(&format!(
                    "the volume {name} has the files of an earlier claim of this name; \
                     {first_step}run 'pulsar kubernetes export --volume {name} | \
                     kubectl apply -f -'"
                ));
            }
        }
        Ok(())
    }

    fn volumes_of(&self, fs: &str, owner: &str) -> Result<Vec<(Name, Claimed)>> {
        let mut found = Vec::new();
        for name in self.volumes.names(fs)? {
            let known = self.index.lock().owners.get(&name).cloned();
            if known.is_some_and(|known| known != owner) {
                continue;
            }
            let spec = match self.volumes.spec(&name) {
                Err(error) if error.kind == Kind::Unavailable => return Err(error),
                // One damaged description must not block all claims.
                Err(_) => continue,
                Ok(spec) => spec,
            };

            self.index
                .lock()
                .owners
                .insert(name.clone(), spec.owner.clone());
            if spec.owner == owner
                && let Some(claimed) = Claimed::of(&spec)
            {
                found.push((name, claimed));
            }
        }
        Ok(found)
    }
}
