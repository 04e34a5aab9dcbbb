//! Writes the scheduler's decisions to the API: bindings, pod conditions and evictions.
//!
//! A decision exists only in the scheduler's memory until [`SchedulingDecisionWriter`] writes it.
//! The most important write is the *binding*, which sets a pod's `spec.nodeName`. The agent of that
//! node then starts the pod.
//!
//! A write that times out may still have taken effect. If the scheduler made a new decision in this
//! case, it could overcommit a node or evict a second victim. So a binding or an eviction with an
//! unknown outcome is repeated for a while.
//!
//! An Event costs the API server as much as the binding that it reports. Events are therefore
//! written one at a time. This way, the bindings come first when many pods arrive at once.
//!
//! Unlike in Kubernetes, a rejected binding is reported only in an Event, and not in the condition
//! `PodScheduled`.

use std::time::Duration;

use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim, Pod};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::{Client, Resource};
use serde_json::json;
use skiff_api::meta::rfc3339;
use skiff_api::untyped::Place as _;
use skiff_api::volume::{BOUND_BY_CONTROLLER, SELECTED_NODE, is_bound_to};
use skiff_client::{Api, Event, Recorder, Severity, chain};
use tracing::warn;

use crate::SCHEDULER_NAME;
use crate::pod_info::{DISRUPTION_TARGET, PREEMPTED, PodInfo};
use crate::queue::ReportKind;
use crate::volumes::Choice;

/// The type of the pod condition that shows whether the pod has a node.
const POD_SCHEDULED: &str = "PodScheduled";

/// The delay before the first retry of a request whose outcome is unknown. The delay doubles with
/// each retry.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(10);
/// The maximum number of retries for an API request with an unknown outcome, for example after a
/// timeout. The retries take 20 seconds in total. By then, the scheduler's watch of pods has shown
/// whether the pod changed.
const MAX_RETRIES: u32 = 11;

/// The changes to a pod's status that tell users why no node fits the pod.
pub(crate) struct RefusalReport {
    /// The explanation for the condition `PodScheduled` and for the Event.
    pub(crate) message: String,
    /// Whether the scheduler reports this pod as unschedulable for the first time, or has done so
    /// before. `None` means that the pod's status already has the same message, so the message need
    /// not be written again.
    pub(crate) kind: Option<ReportKind>,
    /// The change to the pod's `status.nominatedNodeName`.
    pub(crate) nomination: NominationChange,
}

impl RefusalReport {
    /// Merges two reports of why a pod is unschedulable. `earlier` is an older report that was
    /// never written to the pod's status. Afterwards, writing `self` has the effect of both
    /// reports.
    pub(crate) fn merge_earlier_report(&mut self, earlier: Self) {
        // `kind` decides how the pod's condition `PodScheduled` is written. Take it from the
        // earlier report in two cases:
        // - Only the earlier report asks for the message to be written.
        // - The earlier report was the pod's first, so `lastTransitionTime` must still be set.
        if self.kind.is_none() || earlier.kind == Some(ReportKind::First) {
            self.kind = earlier.kind;
        }

        if self.nomination == NominationChange::Keep {
            self.nomination = earlier.nomination;
        }
    }
}

/// A change to a pod's `status.nominatedNodeName`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NominationChange {
    /// Leaves the pod's nominated node as it is.
    Keep,
    /// Nominates the pod for this node, where a preemption is making room for the pod.
    Set(String),
    /// Removes the nominated node, because no room is reserved for the pod any more.
    Clear,
}

/// Writes the scheduler's decisions to the API. The writer is cheap to clone.
#[derive(Clone)]
pub(crate) struct SchedulingDecisionWriter {
    client: Client,
    recorder: Recorder,
}

impl SchedulingDecisionWriter {
    pub(crate) fn new(client: Client, recorder: Recorder) -> Self {
        Self { client, recorder }
    }

    /// Binds `pod` to `node`, and records the Event `Scheduled`.
    ///
    /// The API server rejects the binding if the pod is already bound or deleted. So a decision
    /// that is based on a stale cache does no harm.
    pub(crate) async fn bind(&self, pod: &PodInfo, node: &str) -> Result<(), kube::Error> {
        let binding = json!({
            "apiVersion": "v1", "kind": "Binding",
            "metadata": {"name": pod.name, "namespace": pod.namespace, "uid": pod.uid},
            "target": {"apiVersion": "v1", "kind": "Node", "name": node}
        });
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &pod.namespace);
        let params = PostParams::default();
        let create_binding = || api.create_subresource("binding", &pod.name, &params, &binding);
        let _: serde_json::Value = retry_while_outcome_unknown(create_binding).await?;

        let message = format!("Successfully assigned {}/{} to {node}", pod.namespace, pod.name);
        self.record_event(Severity::Normal, "Scheduled", "Binding", pod, None, message);
        Ok(())
    }

    /// Returns `true` if a binding failed with `error` because the pod already has a node, is
    /// terminating or was deleted.
    pub(crate) async fn is_bound_or_gone(&self, pod: &PodInfo, error: &kube::Error) -> bool {
        if !is_not_found_or_conflict(error) {
            return false;
        }

        // An admission webhook may reject a binding with the same status codes, so read the pod
        // to confirm the cause.
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &pod.namespace);
        let response = retry_while_outcome_unknown(|| api.get_opt(&pod.name)).await;
        let Ok(observed) = response else { return false };
        let Some(observed) = observed.as_ref().and_then(PodInfo::of) else { return true };

        let was_replaced = observed.uid != pod.uid;
        was_replaced || observed.node.is_some() || observed.terminating
    }

    /// Writes the volume or node that the scheduler has chosen for each of a pod's claims.
    ///
    /// A write fails if the claim or volume has changed since the decision. The pod is then
    /// scheduled again.
    pub(crate) async fn bind_volumes(&self, choices: &[Choice]) -> Result<(), kube::Error> {
        for choice in choices {
            match choice {
                Choice::Take(claim, volume) => self.reserve_volume(claim, volume).await?,
                Choice::Provision(claim, node) => self.select_node_for_claim(claim, node).await?,
            }
        }
        Ok(())
    }

    /// Reserves an existing `volume` for `claim`, by setting the volume's `claimRef`.
    async fn reserve_volume(
        &self,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
    ) -> Result<(), kube::Error> {
        let mut patch = json!({
            "metadata": {"resourceVersion": volume.metadata.resource_version},
            "spec": {"claimRef": claim.object_ref(&())},
        });
        // The annotation `BOUND_BY_CONTROLLER` allows the volume controller to remove the volume's
        // `claimRef` again. If the `claimRef` already names this claim, a user may have set it. A
        // user's `claimRef` must never be removed, so do not add the annotation then.
        if !is_bound_to(volume, claim) {
            patch.put(&["metadata", "annotations", BOUND_BY_CONTROLLER], "yes");
        }

        let name = volume.metadata.name.as_deref().unwrap_or_default();
        let api: Api<PersistentVolume> = Api::all(self.client.clone());
        api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await?;
        Ok(())
    }

    /// Annotates `claim` with `node`, so that the provisioner creates a new volume for that node.
    async fn select_node_for_claim(
        &self,
        claim: &PersistentVolumeClaim,
        node: &str,
    ) -> Result<(), kube::Error> {
        let patch = json!({"metadata": {
            "resourceVersion": claim.metadata.resource_version,
            "annotations": {SELECTED_NODE: node},
        }});

        let namespace = claim.metadata.namespace.as_deref().unwrap_or_default();
        let name = claim.metadata.name.as_deref().unwrap_or_default();
        let api: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), namespace);
        api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await?;
        Ok(())
    }

    /// Reports why `pod` has no node, both in the pod's status and in an Event. Returns `false` if
    /// the status could not be written.
    pub(crate) async fn report_pod_unschedulable(
        &self,
        pod: &PodInfo,
        report: RefusalReport,
    ) -> bool {
        let patch = refusal_status_patch(pod, &report, jiff::Timestamp::now());
        let succeeded = self.patch_pod_status(pod, patch).await;

        // Record an Event only if this explanation has not been reported for the unschedulable pod
        // yet.
        if report.kind.is_some() {
            self.record_failed_scheduling(pod, report.message);
        }
        succeeded
    }

    /// Records the warning Event `FailedScheduling` for `pod`.
    pub(crate) fn record_failed_scheduling(&self, pod: &PodInfo, message: String) {
        self.record_event(Severity::Warning, "FailedScheduling", "Scheduling", pod, None, message);
    }

    /// Queues an Event about `pod`, which is written in the background. `related` is a second pod
    /// that is involved, such as the pod that preempts `pod`.
    fn record_event(
        &self,
        severity: Severity,
        reason: &'static str,
        action: &'static str,
        pod: &PodInfo,
        related: Option<&PodInfo>,
        message: String,
    ) {
        let related = related.map(pod_reference).map(Box::new);
        self.recorder.send(Event {
            component: SCHEDULER_NAME,
            regarding: pod_reference(pod),
            severity,
            reason: reason.into(),
            message,
            action: Some((action, related)),
        });
    }

    /// Patches the status of `pod`. Returns `false` if the write failed and must be repeated.
    async fn patch_pod_status(&self, pod: &PodInfo, patch: serde_json::Value) -> bool {
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &pod.namespace);
        let patch = Patch::Strategic(patch);
        match api.patch_status(&pod.name, &PatchParams::default(), &patch).await {
            // The pod was deleted or replaced, so its status no longer matters.
            Err(error) if is_not_found_or_conflict(&error) => true,
            Err(error) => {
                warn!(
                    pod = %pod.name,
                    namespace = %pod.namespace,
                    error = chain(&error),
                    "cannot update the pod's status with the reason why the pod has no node"
                );
                false
            }
            Ok(_) => true,
        }
    }

    /// Deletes the pod `victim`, to make room for `pod` on `node`.
    pub(crate) async fn evict(
        &self,
        victim: &PodInfo,
        pod: &PodInfo,
        node: &str,
    ) -> Result<(), kube::Error> {
        match self.mark_and_delete_victim(victim).await {
            Ok(()) => {}
            // The victim is already deleted. A new pod may even have the victim's name.
            Err(error) if is_not_found_or_conflict(&error) => return Ok(()),
            Err(error) => return Err(error),
        }

        let message = format!("Preempted by pod {} on node {node}", pod.uid);
        self.record_event(Severity::Normal, "Preempted", "Preempting", victim, Some(pod), message);
        Ok(())
    }

    /// Gives the pod `victim` the condition `DisruptionTarget`, and then deletes the pod.
    async fn mark_and_delete_victim(&self, victim: &PodInfo) -> Result<(), kube::Error> {
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &victim.namespace);

        // Write the condition first, so that controllers know that the pod did not fail by itself.
        let condition = json!({
            "type": DISRUPTION_TARGET, "status": "True", "reason": PREEMPTED,
            "message": format!("{SCHEDULER_NAME}: preempting to accommodate a higher priority pod"),
            "observedGeneration": victim.generation, "lastTransitionTime": rfc3339(jiff::Timestamp::now()),
        });
        let patch = json!({"metadata": {"uid": victim.uid}, "status": {"conditions": [condition]}});
        let patch = Patch::Strategic(patch);
        let params = PatchParams::default();
        retry_while_outcome_unknown(|| api.patch_status(&victim.name, &params, &patch)).await?;

        // Delete the victim. The UID precondition protects a new pod that has the same name.
        let same_uid = Preconditions { uid: Some(victim.uid.clone()), resource_version: None };
        let deletion = DeleteParams::default().preconditions(same_uid);
        retry_while_outcome_unknown(|| api.delete(&victim.name, &deletion)).await
    }
}

/// Sends a request, and repeats it while its outcome is unknown. The request must be idempotent.
/// After [`MAX_RETRIES`] retries, the last result is returned.
async fn retry_while_outcome_unknown<T, F: Future<Output = Result<T, kube::Error>>>(
    send_request: impl Fn() -> F,
) -> Result<T, kube::Error> {
    for attempt in 0..MAX_RETRIES {
        let result = send_request().await;
        let is_outcome_known = match &result {
            Ok(_) => true,
            // The HTTP codes 429 and 500 mean that the request failed this time, for example
            // because a webhook failed. They do not show whether the request took effect when it
            // was sent before. So the outcome is known only if this was the first try.
            Err(kube::Error::Api(status)) if matches!(status.code, 429 | 500) => attempt == 0,
            Err(kube::Error::Api(status)) => status.code < 500,
            Err(_) => false,
        };
        if is_outcome_known {
            return result;
        }

        let delay = FIRST_RETRY_DELAY.saturating_mul(1 << attempt);
        tokio::time::sleep(delay).await;
    }
    send_request().await
}

/// Returns `true` if the API server responded with 404 (Not Found) or 409 (Conflict).
fn is_not_found_or_conflict(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if matches!(status.code, 404 | 409))
}

/// Builds the reference by which an Event identifies `pod`.
fn pod_reference(pod: &PodInfo) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".into()),
        kind: Some("Pod".into()),
        namespace: Some(pod.namespace.clone()),
        name: Some(pod.name.clone()),
        uid: Some(pod.uid.clone()),
        ..ObjectReference::default()
    }
}

/// Returns `true` if the pod's condition `PodScheduled` has the status `False`.
pub(crate) fn is_reported_unschedulable(pod: &Pod) -> bool {
    skiff_api::pod::condition(pod, POD_SCHEDULED)
        .is_some_and(|condition| condition.status == "False")
}

/// Builds the patch that writes `report` into the pod's status. The patch contains the reason why
/// the pod has no node, and the change to the pod's nominated node.
fn refusal_status_patch(
    pod: &PodInfo,
    report: &RefusalReport,
    now: jiff::Timestamp,
) -> serde_json::Value {
    let mut status = json!({});

    // Write the condition `PodScheduled` only if its message is new.
    if let Some(kind) = report.kind {
        let mut condition = json!({
            "type": POD_SCHEDULED, "status": "False", "reason": "Unschedulable",
            "message": report.message, "observedGeneration": pod.generation, "lastProbeTime": null,
        });
        // The condition's status changes only when the pod is first reported as unschedulable. So
        // set `lastTransitionTime` only then.
        if kind == ReportKind::First {
            condition.put(&["lastTransitionTime"], rfc3339(now));
        }
        status.put(&["conditions"], json!([condition]));
    }

    match &report.nomination {
        NominationChange::Keep => {}
        NominationChange::Set(node) => status.put(&["nominatedNodeName"], json!(node)),
        NominationChange::Clear => status.put(&["nominatedNodeName"], json!(null)),
    }

    json!({"metadata": {"uid": pod.uid}, "status": status})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::from_json;

    #[test]
    fn a_refusal_has_the_generation_and_the_first_transition_time() {
        let pod: Pod = from_json(json!({
            "metadata": {"uid": "u", "namespace": "n", "name": "p", "generation": 3},
            "spec": {"containers": []},
        }));
        let patch = |report| {
            let pod = PodInfo::of(&pod).unwrap();
            let message = "no room".to_owned();
            let report = Some(report);
            let refused = RefusalReport {
                message,
                kind: report,
                nomination: NominationChange::Set("a".into()),
            };
            refusal_status_patch(&pod, &refused, jiff::Timestamp::UNIX_EPOCH)
        };
        assert_eq!(patch(ReportKind::First)["status"]["nominatedNodeName"], "a");
        let first = &patch(ReportKind::First)["status"]["conditions"][0];
        assert_eq!(first["observedGeneration"], 3);
        assert_eq!(first["lastTransitionTime"], "1970-01-01T00:00:00Z");
        let again = &patch(ReportKind::Again)["status"]["conditions"][0];
        assert_eq!(
            again.get("lastTransitionTime"),
            None,
            "a later report must not change the transition time"
        );
        assert!(!is_reported_unschedulable(&pod));
        let mut refused = pod.clone();
        refused.status = Some(from_json(json!({"conditions": [first.clone()]})));
        assert!(is_reported_unschedulable(&refused));
    }
}
