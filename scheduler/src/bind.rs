//! Writes decisions to the API: bindings, conditions and evictions.
//!
//! A write that times out may have taken effect. Bindings and evictions are therefore
//! repeated for a while: another decision in their place could overcommit a node or evict
//! a second victim.
//!
//! An Event costs the API server as much as the binding that it reports. So Events are
//! written one at a time: in a burst the pods get their nodes first.
//!
//! Unlike upstream, a rejected binding shows only in an Event, not in the condition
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
use crate::queue::Report;
use crate::volumes::Choice;

/// Condition that shows whether a pod has a node.
const POD_SCHEDULED: &str = "PodScheduled";

/// First pause before a write with an unknown outcome is repeated. It doubles each time.
const FIRST_PAUSE: Duration = Duration::from_millis(10);
/// Number of such repetitions, 20 seconds together. By then the watch has shown the outcome.
const REPETITIONS: u32 = 11;

/// Report that no node fits a pod.
pub(crate) struct Refused {
    pub(crate) message: String,
    /// `None` if this message was reported before.
    pub(crate) report: Option<Report>,
    pub(crate) nomination: Nomination,
}

impl Refused {
    /// Adds what an `earlier` report, which will not be written, would have changed.
    pub(crate) fn absorb(&mut self, earlier: Self) {
        if self.report.is_none() || earlier.report == Some(Report::First) {
            self.report = earlier.report;
        }
        if self.nomination == Nomination::Keep {
            self.nomination = earlier.nomination;
        }
    }
}

/// Change of `status.nominatedNodeName`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Nomination {
    Keep,
    /// Room is being made on this node.
    Set(String),
    Clear,
}

/// Writes decisions. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Binder {
    client: Client,
    recorder: Recorder,
}

impl Binder {
    pub(crate) fn new(client: Client, recorder: Recorder) -> Self {
        Self { client, recorder }
    }

    /// Binds `pod` to `node`. The API server refuses pods that are already
    /// bound or deleted, so a decision from outdated state does no harm.
    pub(crate) async fn bind(&self, pod: &PodInfo, node: &str) -> Result<(), kube::Error> {
        let binding = json!({
            "apiVersion": "v1", "kind": "Binding",
            "metadata": {"name": pod.name, "namespace": pod.namespace, "uid": pod.uid},
            "target": {"apiVersion": "v1", "kind": "Node", "name": node}
        });
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &pod.namespace);
        let params = PostParams::default();
        let _: serde_json::Value =
            retry_unknown(|| api.create_subresource("binding", &pod.name, &params, &binding))
                .await?;
        let note = format!("Successfully assigned {}/{} to {node}", pod.namespace, pod.name);
        self.record(Severity::Normal, "Scheduled", "Binding", pod, None, note);
        Ok(())
    }

    /// Whether a binding failed because the pod is gone or has a node. A webhook may refuse
    /// with the same codes, so the pod itself has to confirm it.
    pub(crate) async fn is_bound_or_gone(&self, pod: &PodInfo, error: &kube::Error) -> bool {
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &pod.namespace);
        let waits = |live: PodInfo| live.uid == pod.uid && live.node.is_none() && !live.terminating;
        matches!(error, kube::Error::Api(status) if matches!(status.code, 404 | 409))
            && (retry_unknown(|| api.get_opt(&pod.name)).await)
                .is_ok_and(|live| !live.as_ref().and_then(PodInfo::of).is_some_and(waits))
    }

    /// Writes the volumes or nodes chosen for the pod's claims. If a claim or
    /// volume has changed meanwhile, the write fails and the pod is scheduled
    /// again.
    pub(crate) async fn bind_volumes(&self, choices: &[Choice]) -> Result<(), kube::Error> {
        for choice in choices {
            match choice {
                Choice::Take(claim, volume) => {
                    let mut patch = json!({
                        "metadata": {"resourceVersion": volume.metadata.resource_version},
                        "spec": {"claimRef": claim.object_ref(&())},
                    });
                    // The mark lets the controller undo a reservation, which a user's must survive.
                    if !is_bound_to(volume, claim) {
                        patch.put(&["metadata", "annotations", BOUND_BY_CONTROLLER], "yes");
                    }
                    let name = volume.metadata.name.as_deref().unwrap_or_default();
                    let api: Api<PersistentVolume> = Api::all(self.client.clone());
                    api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await?;
                }
                Choice::Provision(claim, node) => {
                    let patch = json!({"metadata": {
                        "resourceVersion": claim.metadata.resource_version,
                        "annotations": {SELECTED_NODE: node},
                    }});
                    let (namespace, name) = choice.claim();
                    let api: Api<PersistentVolumeClaim> =
                        Api::namespaced(self.client.clone(), &namespace);
                    api.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await?;
                }
            }
        }
        Ok(())
    }

    /// Reports on the pod and in an event why it has no node. Returns false if that failed.
    pub(crate) async fn refuse(&self, pod: &PodInfo, refused: Refused) -> bool {
        let is_done = self.patch_status(pod, refusal(pod, &refused, jiff::Timestamp::now())).await;
        if refused.report.is_some() {
            self.record_failure(pod, refused.message);
        }
        is_done
    }

    pub(crate) fn record_failure(&self, pod: &PodInfo, note: String) {
        self.record(Severity::Warning, "FailedScheduling", "Scheduling", pod, None, note);
    }

    fn record(
        &self,
        severity: Severity,
        reason: &'static str,
        action: &'static str,
        pod: &PodInfo,
        related: Option<&PodInfo>,
        message: String,
    ) {
        let reference = |pod: &PodInfo| ObjectReference {
            api_version: Some("v1".into()),
            kind: Some("Pod".into()),
            namespace: Some(pod.namespace.clone()),
            name: Some(pod.name.clone()),
            uid: Some(pod.uid.clone()),
            ..ObjectReference::default()
        };
        let component = SCHEDULER_NAME;
        let regarding = reference(pod);
        let reason = reason.into();
        let action = Some((action, related.map(reference).map(Box::new)));
        self.recorder.send(Event { component, regarding, severity, reason, message, action });
    }

    async fn patch_status(&self, pod: &PodInfo, status: serde_json::Value) -> bool {
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &pod.namespace);
        match api.patch_status(&pod.name, &PatchParams::default(), &Patch::Strategic(status)).await
        {
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => true,
            Err(error) => {
                warn!(pod = %pod.name, namespace = %pod.namespace, error = chain(&error), "cannot say why a pod has no node");
                false
            }
            Ok(_) => true,
        }
    }

    /// Deletes `victim` to make room for `pod` on `node`. Its condition comes
    /// first, so that controllers know that the pod did not fail by itself.
    pub(crate) async fn evict(
        &self,
        victim: &PodInfo,
        pod: &PodInfo,
        node: &str,
    ) -> Result<(), kube::Error> {
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &victim.namespace);
        let condition = json!({
            "type": DISRUPTION_TARGET, "status": "True", "reason": PREEMPTED,
            "message": format!("{SCHEDULER_NAME}: preempting to accommodate a higher priority pod"),
            "observedGeneration": victim.generation, "lastTransitionTime": rfc3339(jiff::Timestamp::now()),
        });
        let patch = json!({"metadata": {"uid": victim.uid}, "status": {"conditions": [condition]}});
        let deletion = DeleteParams::default()
            .preconditions(Preconditions { uid: Some(victim.uid.clone()), resource_version: None });
        let params = PatchParams::default();
        let patch = Patch::Strategic(patch);
        let evicted = async {
            retry_unknown(|| api.patch_status(&victim.name, &params, &patch)).await?;
            retry_unknown(|| api.delete(&victim.name, &deletion)).await
        };
        match evicted.await {
            Ok(()) => {}
            // Another pod may have its name already.
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => return Ok(()),
            Err(error) => return Err(error),
        }
        let note = format!("Preempted by pod {} on node {node}", pod.uid);
        self.record(Severity::Normal, "Preempted", "Preempting", victim, Some(pod), note);
        Ok(())
    }
}

/// Repeats an idempotent write while its outcome is unknown.
async fn retry_unknown<T, F: Future<Output = Result<T, kube::Error>>>(
    write: impl Fn() -> F,
) -> Result<T, kube::Error> {
    for repetition in 0..REPETITIONS {
        let answer = write().await;
        let is_certain = match &answer {
            Ok(_) => true,
            // These refuse one attempt, as for a failed webhook, and say nothing of earlier ones.
            Err(kube::Error::Api(status)) if matches!(status.code, 429 | 500) => repetition == 0,
            Err(kube::Error::Api(status)) => status.code < 500,
            Err(_) => false,
        };
        if is_certain {
            return answer;
        }
        tokio::time::sleep(FIRST_PAUSE.saturating_mul(1 << repetition)).await;
    }
    write().await
}

/// Whether the pod's condition `PodScheduled` is false.
pub(crate) fn is_refused(pod: &Pod) -> bool {
    skiff_api::pod::condition(pod, POD_SCHEDULED).is_some_and(|one| one.status == "False")
}

/// Status patch with the reason why a pod has no node, and with its nomination.
/// Only the first report sets the transition time.
fn refusal(pod: &PodInfo, refused: &Refused, now: jiff::Timestamp) -> serde_json::Value {
    let mut status = json!({});
    if let Some(report) = refused.report {
        let mut condition = json!({
            "type": POD_SCHEDULED, "status": "False", "reason": "Unschedulable",
            "message": refused.message, "observedGeneration": pod.generation, "lastProbeTime": null,
        });
        if report == Report::First {
            condition.put(&["lastTransitionTime"], rfc3339(now));
        }
        status.put(&["conditions"], json!([condition]));
    }
    match &refused.nomination {
        Nomination::Keep => {}
        Nomination::Set(node) => status.put(&["nominatedNodeName"], json!(node)),
        Nomination::Clear => status.put(&["nominatedNodeName"], json!(null)),
    }
    json!({"metadata": {"uid": pod.uid}, "status": status})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::typed;

    #[test]
    fn a_refusal_has_the_generation_and_the_first_transition_time() {
        let pod: Pod = typed(json!({
            "metadata": {"uid": "u", "namespace": "n", "name": "p", "generation": 3},
            "spec": {"containers": []},
        }));
        let patch = |report| {
            let pod = PodInfo::of(&pod).unwrap();
            let message = "no room".to_owned();
            let report = Some(report);
            let refused = Refused { message, report, nomination: Nomination::Set("a".into()) };
            refusal(&pod, &refused, jiff::Timestamp::UNIX_EPOCH)
        };
        assert_eq!(patch(Report::First)["status"]["nominatedNodeName"], "a");
        let first = &patch(Report::First)["status"]["conditions"][0];
        assert_eq!(first["observedGeneration"], 3);
        assert_eq!(first["lastTransitionTime"], "1970-01-01T00:00:00Z");
        let again = &patch(Report::Again)["status"]["conditions"][0];
        assert_eq!(again.get("lastTransitionTime"), None, "the first transition time stays");
        assert!(!is_refused(&pod));
        let mut refused = pod.clone();
        refused.status = Some(typed(json!({"conditions": [first.clone()]})));
        assert!(is_refused(&refused));
    }
}
