//! Ensures that only one pod on this node uses a claim with the access mode `ReadWriteOncePod`.
//!
//! Normally the scheduler already prevents two pods from sharing such a claim. This module handles
//! pods that bypass the scheduler. As in the kubelet, the first pod on the node keeps the claim
//! until it has terminated. The other pods wait.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ContainerStatus, PersistentVolume, Pod};
use parking_lot::Mutex;
use skiff_api::pod::{is_terminal, spec, uid};
use skiff_api::volume::claim_name;

/// Tracks which pod on this node uses each PersistentVolumeClaim with the access mode
/// `ReadWriteOncePod`. This data is only kept in memory. After a restart of the agent, a claim
/// belongs to the pod that is already running with it.
#[derive(Debug, Default)]
pub(crate) struct ReadWriteOncePodClaims {
    /// The UID of the pod that owns each claim, by the claim's namespace and name.
    owners: Mutex<HashMap<(String, String), String>>,
}

/// The error for a pod whose claim is owned by another pod on this node.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("volume uses the ReadWriteOncePod access mode and is already in use by another pod")]
pub(crate) struct ClaimInUse;

impl ReadWriteOncePodClaims {
    /// Makes `pod` the owner of the claim. `others` are the pods of this node. Returns an error if
    /// another of these pods already owns the claim.
    pub(crate) fn take(
        &self,
        pod: &Pod,
        claim: &str,
        others: &[Arc<Pod>],
    ) -> Result<(), ClaimInUse> {
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        let key = (namespace, claim.to_owned());
        let mut owners = self.owners.lock();

        // Release the claims of pods that are no longer on this node.
        let is_on_node = |pod_uid: &str| others.iter().any(|other| uid(other) == pod_uid);
        owners.retain(|_, owner_uid| is_on_node(owner_uid));

        let recorded_owner = owners.get(&key).map(String::as_str);
        let owns_claim = |other: &Pod| {
            if uid(other) == uid(pod) || is_terminal(other) || !uses_claim(other, &key) {
                return false;
            }
            match recorded_owner {
                Some(owner_uid) => owner_uid == uid(other),
                // No pod is recorded as the user of this claim, for example because the agent has
                // restarted. In that case, the other pod has the claim if it is already running.
                None => has_running_container(other),
            }
        };
        if others.iter().any(|other| owns_claim(other)) {
            return Err(ClaimInUse);
        }
        owners.insert(key, uid(pod).to_owned());
        Ok(())
    }
}

/// Whether the volume has the access mode `ReadWriteOncePod`.
pub(crate) fn is_read_write_once_pod(volume: &PersistentVolume) -> bool {
    let modes = volume.spec.as_ref().and_then(|spec| spec.access_modes.as_deref());
    modes.unwrap_or_default().iter().any(|mode| mode == "ReadWriteOncePod")
}

/// Whether a volume of the pod refers to the claim with this namespace and name.
fn uses_claim(pod: &Pod, (namespace, claim): &(String, String)) -> bool {
    let pod_name = pod.metadata.name.as_deref().unwrap_or_default();
    let mut volumes = spec(pod).volumes.iter().flatten();
    pod.metadata.namespace.as_ref() == Some(namespace)
        && volumes.any(|volume| claim_name(pod_name, volume).as_ref() == Some(claim))
}

/// Whether the pod's status shows an init container or a main container as running.
fn has_running_container(pod: &Pod) -> bool {
    let Some(status) = &pod.status else { return false };
    let is_running = |container: &ContainerStatus| {
        container.state.as_ref().is_some_and(|state| state.running.is_some())
    };
    let status_lists = [&status.init_container_statuses, &status.container_statuses];
    status_lists.into_iter().flatten().flatten().any(is_running)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::pod::testing::{from_json, named_pod};

    fn pod_with_claim(name: &str, status: Value) -> Arc<Pod> {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
        let pod = named_pod(name, json!({"containers": [], "volumes": volumes}));
        Arc::new(Pod { status: from_json(status), ..pod })
    }

    fn running_status() -> Value {
        json!({"phase": "Running", "containerStatuses": [{"name": "a", "image": "", "imageID": "",
            "ready": true, "restartCount": 0, "state": {"running": {}}}]})
    }

    #[test]
    fn the_first_pod_keeps_the_claim_until_it_ends() {
        let claims = ReadWriteOncePodClaims::default();
        let a = pod_with_claim("a", json!({}));
        let b = pod_with_claim("b", json!({}));
        let node_pods = [a.clone(), b.clone()];
        assert_eq!(claims.take(&a, "c", &node_pods), Ok(()));
        assert_eq!(claims.take(&a, "c", &node_pods), Ok(()), "it has it");
        let error = claims.take(&b, "c", &node_pods).unwrap_err().to_string();
        assert!(error.contains("already in use by another pod"), "{error}");
        assert_eq!(claims.take(&b, "other", &node_pods), Ok(()));

        let ended = [pod_with_claim("a", json!({"phase": "Succeeded"})), b.clone()];
        assert_eq!(claims.take(&b, "c", &ended), Ok(()));
        assert!(claims.take(&a, "c", &node_pods).is_err());
        assert_eq!(claims.take(&a, "c", std::slice::from_ref(&a)), Ok(()), "the other has gone");
    }

    #[test]
    fn running_pods_keep_their_claims_after_a_restart() {
        let claims = ReadWriteOncePodClaims::default();
        let pending_pod = pod_with_claim("waits", json!({"phase": "Pending"}));
        let running_pod = pod_with_claim("runs", running_status());
        let node_pods = [pending_pod.clone(), running_pod.clone()];
        assert!(claims.take(&pending_pod, "c", &node_pods).is_err(), "whoever asks first");
        assert_eq!(claims.take(&running_pod, "c", &node_pods), Ok(()));
        assert!(claims.take(&pending_pod, "c", &node_pods).is_err());
    }
}
