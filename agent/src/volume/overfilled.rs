//! Keeps a controller's new pods away from a claim that one of its pods has overfilled.
//!
//! A controller replaces an evicted pod at once. Each replacement could write until its own
//! eviction, so a runaway Deployment would still fill the disk. The replacement therefore waits
//! until the claim is within its capacity again. Other pods can mount the claim to delete files.
//!
//! Left out: remembering this across a restart of the agent, which costs one more eviction.

use std::collections::HashSet;
use std::io;
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use skiff_api::messages::CLAIM_IS_FULL;
use skiff_api::meta::controller_of;

use super::driver::UnlimitedClaim;
use super::mounts::run_with_hang_timeout;
use crate::error::AgentStepError;
use crate::tree_size::TreeSize;

/// The time that the set-up of a volume waits for a measurement.
const SET_UP_TIMEOUT: Duration = Duration::from_secs(120);

/// The claims that have caused an eviction, by the name of the PersistentVolume and the UID of the
/// evicted pod's controller.
#[derive(Default)]
pub(crate) struct OverfilledClaims(Mutex<HashSet<(String, String)>>);

impl OverfilledClaims {
    /// Notes that `pod` is evicted because of `claim`.
    pub(crate) fn record_eviction(&self, pod: &Pod, claim: &UnlimitedClaim) {
        self.0.lock().extend(key_of(pod, claim));
    }

    /// Fails if a pod of the same controller has overfilled `claim`, and it is still too large.
    pub(super) async fn check_new_pod(
        &self,
        pod: &Pod,
        claim: &UnlimitedClaim,
    ) -> Result<(), AgentStepError> {
        let Some(key) = key_of(pod, claim).filter(|key| self.0.lock().contains(key)) else {
            return Ok(());
        };
        if measure_claim(&claim.path, SET_UP_TIMEOUT).await? > claim.capacity_bytes {
            return Err(format!(
                "the claim {:?} {CLAIM_IS_FULL}, so an earlier pod of this workload was evicted; \
                 delete files with a separate pod, or request more storage in the claim",
                claim.name
            )
            .into());
        }
        self.0.lock().remove(&key);
        Ok(())
    }
}

fn key_of(pod: &Pod, claim: &UnlimitedClaim) -> Option<(String, String)> {
    let controller = controller_of(pod.metadata.owner_references.as_deref()?)?;
    Some((claim.volume.clone(), controller.uid.clone()))
}

/// Returns the bytes in a volume. Fails after `limit`, because the volume may be on another node.
pub(crate) async fn measure_claim(path: &Path, limit: Duration) -> io::Result<u64> {
    let root = path.to_owned();
    // The volume's directory may be a symbolic link to another disk.
    let measure = move |_: &Path| TreeSize::measure(&root.canonicalize()?);
    // Operations on one path run one at a time. With a path of its own, a long measurement does not
    // delay the mounts of the volume.
    let tree = run_with_hang_timeout(&path.join("*"), limit, measure).await?;
    Ok(tree.bytes)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod_of(controller: &str) -> Pod {
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": controller,
            "uid": controller, "controller": true});
        serde_json::from_value(json!({"metadata": {"ownerReferences": [owner]}})).unwrap()
    }

    #[tokio::test]
    async fn only_the_replacement_of_an_evicted_pod_waits_for_the_clean_up() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("output");
        std::fs::write(&file, vec![1; 1 << 20]).unwrap();
        let claim = UnlimitedClaim {
            name: "data".into(),
            volume: "pvc-1".into(),
            capacity_bytes: 64 << 10,
            path: dir.path().to_owned(),
        };
        let overfilled = OverfilledClaims::default();
        let runaway = pod_of("runaway");
        overfilled.check_new_pod(&runaway, &claim).await.unwrap();

        overfilled.record_eviction(&runaway, &claim);
        let refusal = overfilled.check_new_pod(&runaway, &claim).await.unwrap_err().to_string();
        assert!(refusal.contains(CLAIM_IS_FULL), "{refusal}");
        overfilled.check_new_pod(&pod_of("clean-up"), &claim).await.unwrap();
        overfilled.check_new_pod(&Pod::default(), &claim).await.unwrap();

        std::fs::remove_file(file).unwrap();
        overfilled.check_new_pod(&runaway, &claim).await.unwrap();
    }
}
