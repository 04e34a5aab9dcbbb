//! Ephemeral volume controller, which creates a claim for each pod volume that has a
//! `volumeClaimTemplate`. The claim is named after the pod and the volume.
//!
//! The pod owns the claim, so that both are deleted together. If a claim with that name exists and
//! has another owner, it is not changed. The scheduler and the node's agent refuse to use that
//! claim for the pod, and this controller records an Event.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Volume};
use kube::api::{ObjectMeta, PostParams};
use skiff_api::reasons;
use skiff_api::volume::claim_name;

use crate::framework::context::Context;
use crate::framework::error::{ApiErrorContext, Error, chain, is_already_exists};
use crate::framework::events::Severity;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};
use crate::framework::triggers::find_objects_whose_selector_matches;

/// This controller's name as the source of Events.
const COMPONENT: &str = "ephemeral-volume-controller";

pub(crate) struct EphemeralVolumeController {
    context: Context,
}

/// The action for one ephemeral volume of a pod.
#[derive(Debug, Clone, PartialEq)]
enum EphemeralClaimPlan {
    /// Do nothing, because the volume's claim exists and belongs to the pod.
    Keep,
    Create(Box<PersistentVolumeClaim>),
    /// Report that a claim with this name exists but has another owner.
    NameTaken(String),
}

/// Plans the claim for one `volume` of `pod`. `existing` is the claim that already has the required
/// name, if any. Returns `None` if the volume is not an ephemeral volume.
fn plan_ephemeral_claim(
    pod: &Pod,
    volume: &Volume,
    existing: Option<&PersistentVolumeClaim>,
) -> Option<EphemeralClaimPlan> {
    let template = volume.ephemeral.as_ref()?.volume_claim_template.as_ref()?;
    let name = claim_name(meta::name(&pod.metadata), volume)?;
    if let Some(existing) = existing {
        let is_owned_by_pod = meta::is_controlled_by(&existing.metadata, meta::uid(&pod.metadata));
        return Some(if is_owned_by_pod {
            EphemeralClaimPlan::Keep
        } else {
            EphemeralClaimPlan::NameTaken(name)
        });
    }
    let template_metadata = template.metadata.clone().unwrap_or_default();
    let claim = PersistentVolumeClaim {
        metadata: ObjectMeta {
            name: Some(name),
            namespace: pod.metadata.namespace.clone(),
            labels: template_metadata.labels,
            annotations: template_metadata.annotations,
            owner_references: Some(vec![meta::controller_reference(pod)]),
            ..ObjectMeta::default()
        },
        spec: Some(template.spec.clone()),
        status: None,
    };
    Some(EphemeralClaimPlan::Create(Box::new(claim)))
}

/// Returns the pod's ephemeral volumes. A terminated or terminating pod needs no claims, so none
/// are returned for it.
fn volumes_needing_claims(pod: &Pod) -> impl Iterator<Item = &Volume> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let is_finished = meta::is_deleting(&pod.metadata) || pods::is_terminal(pod);
    volumes.filter(move |volume| !is_finished && volume.ephemeral.is_some())
}

impl EphemeralVolumeController {
    /// Creates the controller and its work queue, and subscribes the queue to the caches.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        let caches = &context.caches;
        queue.watches(&caches.pods, |_, new| {
            let pod = new.filter(|pod| volumes_needing_claims(pod).next().is_some());
            pod.map(|pod| Key::of(&pod.metadata))
        });
        // When a claim is deleted, a pod may need a new claim of that name, so reconcile that pod.
        // Either the pod's own claim was deleted, or an unrelated claim had the name that the pod
        // needs.
        let pods = caches.pods.clone();
        queue.watches(&caches.claims, move |old, new| {
            let deleted = old.filter(|_| new.is_none());
            find_objects_whose_selector_matches(&pods, None, deleted, |pod, claim| {
                let name = meta::name(&pod.metadata);
                volumes_needing_claims(pod)
                    .any(|volume| claim_name(name, volume) == claim.metadata.name)
            })
        });
        (Arc::new(Self { context: context.clone() }), queue)
    }

    async fn ensure_claim(&self, key: &Key, pod: &Pod, volume: &Volume) -> Result<(), Error> {
        let namespace = &key.namespace;
        let name = claim_name(&key.name, volume).unwrap_or_default();
        let existing = self.context.caches.claims.get(&Key::new(namespace, &name));
        match plan_ephemeral_claim(pod, volume, existing.as_deref()) {
            Some(EphemeralClaimPlan::Create(claim)) => {
                let api = self.context.api_in::<PersistentVolumeClaim>(namespace);
                let created = api.create(&PostParams::default(), &claim).await;
                if created.as_ref().is_err_and(is_already_exists) {
                    // The claim exists, but the cache is stale. Retry later, when the cache shows
                    // who owns the claim.
                    return Err(Error::Unfinished(format!("claim {name} is not in the cache yet")));
                }
                created.with_action_context(|| format!("create PVC {name}"))?;
            }
            Some(EphemeralClaimPlan::NameTaken(name)) => {
                let why = format!(
                    "PVC {namespace}/{name} was not created for pod {key} (pod is not owner)"
                );
                self.record_warning(pod, volume, &why);
            }
            Some(EphemeralClaimPlan::Keep) | None => {}
        }
        Ok(())
    }

    fn record_warning(&self, pod: &Pod, volume: &Volume, why: &str) {
        let message = format!("ephemeral volume {}: {why}", volume.name);
        self.context.record_event(
            COMPONENT,
            pod,
            Severity::Warning,
            reasons::FAILED_BINDING,
            message,
        );
    }
}

impl Controller for EphemeralVolumeController {
    type Key = Key;
    const NAME: &'static str = "ephemeral-volume";

    async fn pass(&self, key: &Key) -> Result<NextReconcile, Error> {
        let Some(pod) = self.context.caches.pods.get(key) else {
            return Ok(NextReconcile::OnChange);
        };
        for volume in volumes_needing_claims(&pod) {
            if let Err(error) = self.ensure_claim(key, &pod, volume).await {
                if !error.is_routine_failure() {
                    self.record_warning(&pod, volume, &chain(&error));
                }
                return Err(error);
            }
        }
        Ok(NextReconcile::OnChange)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing;

    fn pod_with_ephemeral_volume() -> Pod {
        let mut pod = testing::pod("web");
        let spec = json!({"containers": [], "volumes": [
            {"name": "claimed", "persistentVolumeClaim": {"claimName": "data"}},
            {"name": "own", "ephemeral": {"volumeClaimTemplate": {
                "metadata": {"labels": {"tier": "db"}},
                "spec": {"accessModes": ["ReadWriteOnce"]}}}},
        ]});
        pod.spec = Some(serde_json::from_value(spec).unwrap());
        pod
    }

    #[test]
    fn a_claim_is_created_once_and_never_taken_from_another_owner() {
        let pod = pod_with_ephemeral_volume();
        let volumes: Vec<_> =
            pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).collect();
        assert_eq!(plan_ephemeral_claim(&pod, volumes[0], None), None, "another kind of volume");
        let Some(EphemeralClaimPlan::Create(claim)) = plan_ephemeral_claim(&pod, volumes[1], None)
        else {
            panic!("no claim")
        };
        assert_eq!(claim.metadata.name.as_deref(), Some("web-own"));
        assert_eq!(claim.metadata.labels, testing::labels(&[("tier", "db")]));
        assert_eq!(claim.spec.as_ref().unwrap().access_modes, Some(vec!["ReadWriteOnce".into()]));
        let owner = meta::controller_of(&claim.metadata).unwrap();
        assert_eq!((owner.kind.as_str(), owner.uid.as_str()), ("Pod", meta::uid(&pod.metadata)));
        assert_eq!(
            plan_ephemeral_claim(&pod, volumes[1], Some(&claim)),
            Some(EphemeralClaimPlan::Keep)
        );
        let mut stranger = *claim;
        stranger.metadata.owner_references = None;
        assert_eq!(
            plan_ephemeral_claim(&pod, volumes[1], Some(&stranger)),
            Some(EphemeralClaimPlan::NameTaken("web-own".into()))
        );
    }

    #[test]
    fn ended_and_deleted_pods_get_no_claim() {
        let mut pod = pod_with_ephemeral_volume();
        assert_eq!(volumes_needing_claims(&pod).count(), 1);
        pod.status.get_or_insert_default().phase = Some("Failed".into());
        assert_eq!(volumes_needing_claims(&pod).count(), 0);
        pod.status = None;
        pod.metadata.deletion_timestamp = Some(meta::time(meta::now()));
        assert_eq!(volumes_needing_claims(&pod).count(), 0);
    }
}
