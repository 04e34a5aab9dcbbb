//! Maintains the mirror of a static pod in the API, and recreates it after a deletion.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use skiff_api::pod::is_static;

use super::super::api;
use super::super::static_pods::mirror_of;
use super::{JobResult, Worker};
use crate::error::StepError;
use crate::revision::revision_of;

/// State of the pod's object in the API.
#[derive(Debug)]
pub(super) enum Mirror {
    /// Not a static pod: the object is the pod itself.
    None,
    /// Unknown until the API was listed.
    Unknown,
    /// There is no mirror.
    Missing,
    /// A mirror is being created.
    Creating,
    /// The mirror exists.
    Present(Arc<Pod>),
}

impl Mirror {
    pub(super) fn of(pod: &Pod) -> Self {
        if is_static(pod) { Self::Unknown } else { Self::None }
    }
}

impl Worker {
    /// The object in the API that shows the pod's status; `None` without one.
    pub(in crate::pod) fn api_pod(&self) -> Option<Arc<Pod>> {
        match &self.mirror {
            Mirror::None => Some(self.pod.clone()),
            Mirror::Present(shown) => Some(shown.clone()),
            Mirror::Unknown | Mirror::Missing | Mirror::Creating => None,
        }
    }

    /// Updates the state of the mirror.
    pub(super) fn observe_mirror(&mut self, mirror: Option<Arc<Pod>>) {
        let Some(mirror) = mirror else {
            self.mirror = Mirror::Missing;
            return;
        };
        let continues = |known: Arc<Pod>| {
            known.metadata.uid == mirror.metadata.uid
                && revision_of(&known.metadata) <= revision_of(&mirror.metadata)
        };
        if !self.api_pod().is_some_and(continues) {
            // A new or restored object lacks the status that was reported.
            self.reported = None;
        }
        let mut shown = (*self.pod).clone();
        shown.metadata = mirror.metadata.clone();
        shown.status.clone_from(&mirror.status);
        self.mirror = Mirror::Present(Arc::new(shown));
    }

    /// Creates a missing mirror.
    pub(super) fn ensure_mirror(&mut self, now: Timestamp) {
        if !matches!(self.mirror, Mirror::Missing) || self.gone || self.mirror_retry.waits(now) {
            return;
        }
        self.mirror = Mirror::Creating;
        let ctx = self.ctx.clone();
        let mirror = mirror_of(&self.pod);
        self.spawn_job(async move { JobResult::Mirrored(api::create_mirror(&ctx, &mirror).await) });
    }

    /// Handles the result of a creation.
    pub(super) fn on_mirror_created(
        &mut self,
        result: Result<Option<Arc<Pod>>, StepError>,
        now: Timestamp,
    ) {
        match result {
            Ok(made) => {
                self.mirror_retry.succeeded();
                // An existing mirror arrives through the watch.
                if let (Some(made), Mirror::Creating) = (made, &self.mirror) {
                    self.observe_mirror(Some(made));
                }
            }
            Err(error) => {
                tracing::debug!(error = error.to_string(), "mirror not made, will be tried again");
                self.mirror_retry.failed(now);
                if matches!(self.mirror, Mirror::Creating) {
                    self.mirror = Mirror::Missing;
                }
            }
        }
    }

    /// Deletes the mirror of a removed static pod.
    pub(super) async fn remove_mirror(&self) {
        if let Mirror::Present(shown) = &self.mirror
            && let Err(error) = api::delete_object(&self.ctx.client, shown).await
        {
            // The agent deletes it after its next start.
            tracing::warn!(error, "mirror not deleted");
        }
    }
}
