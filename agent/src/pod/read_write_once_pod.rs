//! Locks for claims with access mode `ReadWriteOncePod`.
//!
//! The scheduler keeps pods with the same claim apart. This applies to pods that bypass
//! it: as in the kubelet, the first one on the node keeps the claim until it has ended,
//! and the others wait.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ContainerStatus, PersistentVolume, Pod};
use parking_lot::Mutex;
use skiff_api::pod::{is_terminal, spec, uid};
use skiff_api::volume::claim_name;

/// Owners of claims on this node. Empty after a restart of the agent; then running pods
/// own their claims.
#[derive(Debug, Default)]
pub struct ReadWriteOncePodClaims {
    /// Pod UIDs by namespace and name of the claim.
    holders: Mutex<HashMap<(String, String), String>>,
}

// The released type is unwind safe, which `parking_lot` does not pass on.
impl std::panic::RefUnwindSafe for ReadWriteOncePodClaims {}

impl ReadWriteOncePodClaims {
    /// Takes the claim for `pod`. Returns an error if one of `others`, the pods of this
    /// node, has it.
    pub fn take(&self, pod: &Pod, claim: &str, others: &[Arc<Pod>]) -> Result<(), String> {
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        let key = (namespace, claim.to_owned());
        let mut holders = self.holders.lock();
        let is_here = |one: &str| others.iter().any(|other| uid(other) == one);
        holders.retain(|_, holder| is_here(holder));
        let holder = holders.get(&key).map(String::as_str);
        let has_it = |other: &Pod| {
            uid(other) != uid(pod)
                && !is_terminal(other)
                && uses(other, &key)
                && (holder == Some(uid(other)) || (holder.is_none() && runs(other)))
        };
        if others.iter().any(|other| has_it(other)) {
            return Err("volume uses the ReadWriteOncePod access mode and is already in use by \
                        another pod"
                .to_owned());
        }
        holders.insert(key, uid(pod).to_owned());
        Ok(())
    }
}

/// Whether the volume has the access mode `ReadWriteOncePod`.
pub fn is_read_write_once_pod(volume: &PersistentVolume) -> bool {
    let modes = volume.spec.as_ref().and_then(|spec| spec.access_modes.as_deref());
    modes.unwrap_or_default().iter().any(|mode| mode == "ReadWriteOncePod")
}

fn uses(pod: &Pod, (namespace, claim): &(String, String)) -> bool {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let mut volumes = spec(pod).volumes.iter().flatten();
    pod.metadata.namespace.as_ref() == Some(namespace)
        && volumes.any(|volume| claim_name(name, volume).as_ref() == Some(claim))
}

/// Whether a container of the pod is running, by its status.
fn runs(pod: &Pod) -> bool {
    let is_running =
        |one: &ContainerStatus| one.state.as_ref().is_some_and(|state| state.running.is_some());
    pod.status.as_ref().is_some_and(|status| {
        let all = [&status.init_container_statuses, &status.container_statuses];
        all.into_iter().flatten().flatten().any(is_running)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::pod::testing::{named_pod, typed};

    fn pod(name: &str, status: Value) -> Arc<Pod> {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
        let pod = named_pod(name, json!({"containers": [], "volumes": volumes}));
        Arc::new(Pod { status: typed(status), ..pod })
    }

    fn running() -> Value {
        json!({"phase": "Running", "containerStatuses": [{"name": "a", "image": "", "imageID": "",
            "ready": true, "restartCount": 0, "state": {"running": {}}}]})
    }

    #[test]
    fn the_first_pod_keeps_the_claim_until_it_ends() {
        let claims = ReadWriteOncePodClaims::default();
        let a = pod("a", json!({}));
        let b = pod("b", json!({}));
        let here = [a.clone(), b.clone()];
        assert_eq!(claims.take(&a, "c", &here), Ok(()));
        assert_eq!(claims.take(&a, "c", &here), Ok(()), "it has it");
        let why = claims.take(&b, "c", &here).unwrap_err();
        assert!(why.contains("already in use by another pod"), "{why}");
        assert_eq!(claims.take(&b, "other", &here), Ok(()));

        let ended = [pod("a", json!({"phase": "Succeeded"})), b.clone()];
        assert_eq!(claims.take(&b, "c", &ended), Ok(()));
        assert!(claims.take(&a, "c", &here).is_err());
        assert_eq!(claims.take(&a, "c", std::slice::from_ref(&a)), Ok(()), "the other has gone");
    }

    #[test]
    fn running_pods_keep_their_claims_after_a_restart() {
        let claims = ReadWriteOncePodClaims::default();
        let waits = pod("waits", json!({"phase": "Pending"}));
        let runs = pod("runs", running());
        let here = [waits.clone(), runs.clone()];
        assert!(claims.take(&waits, "c", &here).is_err(), "whoever asks first");
        assert_eq!(claims.take(&runs, "c", &here), Ok(()));
        assert!(claims.take(&waits, "c", &here).is_err());
    }
}
