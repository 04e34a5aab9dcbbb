//! Maintains the mirror pod of a static pod.
//!
//! A static pod is defined by a file on its node, so the API does not know it. To make the pod
//! visible, the worker creates a mirror pod in the API, and writes the pod's status to that mirror
//! pod. If somebody deletes the mirror pod, the static pod keeps running, and the worker creates
//! the mirror pod again.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use skiff_api::pod::is_static;

use super::super::api;
use super::super::static_pods::mirror_of;
use super::retry::Retry;
use super::{JobResult, Worker};
use crate::error::describe;
use crate::revision::revision_of;

/// Tracks whether a static pod has a mirror pod in the API.
pub(super) struct MirrorTracker {
    /// What the worker knows about the mirror pod.
    state: MirrorPodState,
    /// The back-off after a failure to create the mirror pod.
    pub(super) retry: Retry,
}

/// The worker's knowledge of a pod's mirror pod.
#[derive(Debug)]
enum MirrorPodState {
    /// The pod is not a static pod. It exists in the API itself, so it needs no mirror pod.
    NotNeeded,
    /// The agent has not listed the pods in the API yet, so a mirror pod may or may not exist.
    Unknown,
    /// The API has no mirror pod for this static pod.
    Missing,
    /// The pod worker is creating the mirror pod in a background task.
    Creating,
    /// The mirror pod exists. The value has the static pod's spec, and the mirror pod's metadata
    /// and status.
    Present(Arc<Pod>),
}

impl MirrorTracker {
    /// Creates the state for a new pod worker. The state tracks whether `pod` has a mirror pod in
    /// the API.
    pub(super) fn new(pod: &Pod) -> Self {
        let state =
            if is_static(pod) { MirrorPodState::Unknown } else { MirrorPodState::NotNeeded };
        Self { state, retry: Retry::default() }
    }

    /// Takes over what an old worker knew about the mirror pod, after that worker has panicked.
    pub(super) fn inherit_state(&mut self, old: Self) {
        self.state = match old.state {
            // The previous pod worker panicked while it was creating the mirror pod. That creation
            // was aborted, so treat the mirror pod as missing.
            MirrorPodState::Creating => MirrorPodState::Missing,
            state => state,
        };
    }
}

impl Worker {
    /// Returns the object in the API that shows the pod's status. That is the pod itself, or the
    /// mirror pod of a static pod. Returns `None` if a static pod has no known mirror pod.
    pub(super) fn api_pod(&self) -> Option<Arc<Pod>> {
        match &self.mirror.state {
            MirrorPodState::NotNeeded => Some(self.pod.clone()),
            MirrorPodState::Present(api_pod) => Some(api_pod.clone()),
            MirrorPodState::Unknown | MirrorPodState::Missing | MirrorPodState::Creating => None,
        }
    }

    /// Stores the newest version of the mirror pod in the pod worker's state. `None` means that the
    /// API has no mirror pod.
    pub(super) fn observe_mirror_pod(&mut self, mirror: Option<Arc<Pod>>) {
        let Some(mirror) = mirror else {
            self.mirror.state = MirrorPodState::Missing;
            return;
        };

        // The mirror pod may have been created again, or a restore from a backup may have reset it
        // to an older version. In both cases it lacks the status that the worker last wrote. Forget
        // that write, so that the status is written again.
        let continues_known_object = self.api_pod().is_some_and(|known| {
            known.metadata.uid == mirror.metadata.uid
                && revision_of(&known.metadata) <= revision_of(&mirror.metadata)
        });
        if !continues_known_object {
            self.reporting.last_accepted = None;
        }

        // Combine the static pod's spec with the mirror pod's metadata and status.
        let mut api_pod = (*self.pod).clone();
        api_pod.metadata = mirror.metadata.clone();
        api_pod.status.clone_from(&mirror.status);
        self.mirror.state = MirrorPodState::Present(Arc::new(api_pod));
    }

    /// Spawns the job that creates the mirror pod, if this is a static pod whose mirror pod is
    /// missing.
    pub(super) fn ensure_mirror_pod(&mut self, now: Timestamp) {
        let is_missing = matches!(self.mirror.state, MirrorPodState::Missing);
        if !is_missing || self.gone || self.mirror.retry.is_waiting(now) {
            return;
        }
        self.mirror.state = MirrorPodState::Creating;

        let ctx = self.ctx.clone();
        let mirror = mirror_of(&self.pod);
        self.spawn_job(
            async move { JobResult::Mirrored(api::create_mirror_pod(&ctx, &mirror).await) },
        );
    }

    /// Handles the result of the job that creates the mirror pod. `Ok(None)` means that a mirror
    /// pod already existed.
    pub(super) fn on_mirror_created(
        &mut self,
        result: anyhow::Result<Option<Arc<Pod>>>,
        now: Timestamp,
    ) {
        // While the request to create the mirror pod was running, a watch event may have changed
        // `self.mirror.state`. So check that state again.
        let is_still_creating = matches!(self.mirror.state, MirrorPodState::Creating);
        match result {
            Ok(created) => {
                self.mirror.retry.reset();
                // If a mirror pod already existed, the watch will deliver it.
                if created.is_some() && is_still_creating {
                    self.observe_mirror_pod(created);
                }
            }
            Err(error) => {
                tracing::debug!(
                    error = describe(&error),
                    "cannot create the mirror pod, will try again"
                );
                self.mirror.retry.record_failure(now);
                if is_still_creating {
                    self.mirror.state = MirrorPodState::Missing;
                }
            }
        }
    }

    /// Deletes the mirror pod from the API, after the static pod has been removed from the node.
    pub(super) async fn delete_mirror_pod(&self) {
        let MirrorPodState::Present(api_pod) = &self.mirror.state else { return };
        if let Err(error) = api::delete_object(&self.ctx.client, api_pod).await {
            // There is no retry here. The agent deletes the mirror pod after its next start.
            tracing::warn!(
                error = describe(&error),
                "cannot delete the mirror pod of a removed static pod"
            );
        }
    }
}
