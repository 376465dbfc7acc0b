//! Deletes the pods of a dead machine, so that their controllers replace them. Kubernetes would
//! wait for the dead kubelet before it replaces the pod of a StatefulSet.
//!
//! Invariant: both Kubernetes and Pulsar have lost the pod's node. If that was only cut off,
//! Pulsar's fence keeps its pod from an exclusive volume that a successor has taken.

use super::api::{CONFLICT, NOT_FOUND, escape, unless};
use super::objects::{Object, claim_path, handle_of};
use super::{DRIVER, Driver};
use crate::Result;
use serde_json::Value;

const NODES: &str = "/api/v1/nodes";
const CSI_NODES: &str = "/apis/storage.k8s.io/v1/csinodes";

fn each(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// A kubelet that reports `False` still runs, and ends its pods itself.
fn is_silent(node: &Value) -> bool {
    each(&node["status"]["conditions"])
        .any(|condition| condition["type"] == "Ready" && condition["status"] == "Unknown")
}

/// A pod that no controller would start elsewhere can only wait for its machine.
fn gains_by_deletion(pod: &Value) -> bool {
    let replaces = |owner: &Value| {
        owner["controller"] == true && !["DaemonSet", "Node"].contains(&owner.text("/kind"))
    };
    let has_ended = ["Succeeded", "Failed"].contains(&pod.text("/status/phase"));
    // Only a finalizer keeps such a pod.
    if pod["metadata"]["deletionGracePeriodSeconds"] == 0 {
        return false;
    }
    pod.is_deleted() || !has_ended && each(&pod["metadata"]["ownerReferences"]).any(replaces)
}

fn claims_of(pod: &Value) -> Vec<String> {
    let mut claims = Vec::new();
    for volume in each(&pod["spec"]["volumes"]) {
        if let Some(claim) = volume["persistentVolumeClaim"]["claimName"].as_str() {
            claims.push(claim.into());
        } else if volume["ephemeral"].is_object() {
            claims.push(format!("{}-{}", pod.name(), volume.text("/name")));
        }
    }
    claims
}

impl Driver {
    pub(super) fn fail_over(&self) -> Result<()> {
        // One failure must not keep the others waiting.
        let mut result = Ok(());
        for node in self.dead_nodes()? {
            let list = format!(
                "/api/v1/pods?fieldSelector=spec.nodeName%3D{}",
                escape(&node)
            );
            let mut pods = Vec::new();
            self.api.list(&list, &mut |pod| {
                if gains_by_deletion(pod) {
                    pods.push(pod.clone());
                }
            })?;
            for pod in &pods {
                result = result.and(self.evict(pod, &node));
            }
        }
        result
    }

    /// Returns Kubernetes' names of the nodes, which may differ from Pulsar's.
    fn dead_nodes(&self) -> Result<Vec<String>> {
        let down = self.volumes.daemon.nodes_down()?;
        if down.is_empty() {
            return Ok(Vec::new());
        }

        let is_down = |driver: &Value| {
            driver["name"] == DRIVER && down.iter().any(|node| node == driver.text("/nodeID"))
        };
        let mut suspects = Vec::new();
        self.api.list(CSI_NODES, &mut |node| {
            if each(&node["spec"]["drivers"]).any(is_down) {
                suspects.push(node.name().to_owned());
            }
        })?;

        let mut dead = Vec::new();
        for name in suspects {
            if self.api.find(NODES, &name)?.as_ref().is_some_and(is_silent) {
                dead.push(name);
            }
        }
        Ok(dead)
    }

    fn has_volume(&self, pod: &Value) -> Result<bool> {
        for name in claims_of(pod) {
            if let Some(claim) = self.api.get(&claim_path(pod.namespace(), &name))?
                && let Some(volume) = self.volume_of(&claim)?
                && handle_of(&volume).is_some()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn evict(&self, pod: &Value, node: &str) -> Result<()> {
        if !self.has_volume(pod)? {
            return Ok(());
        }

        let namespace = pod.namespace();
        let name = pod.name();
        let path = format!(
            "/api/v1/namespaces/{}/pods/{}",
            escape(namespace),
            escape(name)
        );
        let answer = self.api.delete_at_once(&path, pod.uid());
        if unless(CONFLICT, unless(NOT_FOUND, answer))?
            .flatten()
            .is_some()
        {
            let text = format!("deleted the pod {namespace}/{name}, because {node} is dead");
            self.volumes.daemon.event(true, &text);
            self.tell(pod, "Warning", "FailOver", &format!("Pulsar has {text}"));
        }
        Ok(())
    }
}
