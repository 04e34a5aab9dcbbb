//! Fetches the container runtime's version and its list of images for the Node's status.
//!
//! These requests are rare. They run in the background, because a hanging runtime must not delay
//! the renewal of the Lease. If the runtime does not report its version in time, it counts as down.
//! An open event stream does not change that. A failure to list the images does not count as an
//! outage, because a single damaged image can cause it.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::ContainerImage;
use tokio::time::{Instant, timeout};

use crate::runtime::{Image, Result, Runtime, RuntimeError, Version};

/// Interval between two requests for the runtime's version and images.
const REFRESH_PERIOD: Duration = Duration::from_secs(300);
/// Delay before the runtime is queried again after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Timeout for listing the container runtime's images, at the agent's start or after a failed
/// request. The timeout is short, because the node cannot become ready until the runtime's version
/// and images have been requested.
const IMAGES_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of images that the Node's status lists.
const MAX_IMAGES: usize = 50;

/// A running request for the runtime's version and images. The images are `None` if they could not
/// be listed.
type PendingRequest = BoxFuture<'static, Result<(Version, Option<Vec<Image>>)>>;

/// The latest information that the agent has received from the container runtime.
#[derive(Default)]
pub(super) struct RuntimeVersionAndImages {
    /// The runtime's version, or `None` until the runtime has reported it.
    pub(super) version: Option<Version>,
    pub(super) images: Vec<ContainerImage>,
    /// The error of the last request to the runtime, or `None` if the request succeeded.
    pub(super) last_error: Option<String>,
    /// Whether the runtime did not respond to the last request at all.
    pub(super) hangs: bool,
    requested_at: Option<Instant>,
    has_finished_request: bool,
    pending_request: Option<PendingRequest>,
}

impl RuntimeVersionAndImages {
    /// Starts a request for the runtime's version and images, if one is due. `is_up` is false while
    /// the runtime is known to be down.
    pub(super) fn request_version_and_images_if_due(
        &mut self,
        runtime: &Arc<dyn Runtime>,
        is_up: bool,
    ) {
        let is_missing = self.version.is_none() || self.last_error.is_some();
        let period = if is_missing && is_up { RETRY_DELAY } else { REFRESH_PERIOD };
        let is_due = self.requested_at.is_none_or(|time| time.elapsed() >= period);
        if self.pending_request.is_none() && is_due {
            self.requested_at = Some(Instant::now());
            let runtime = runtime.clone();
            let limit = if is_missing { IMAGES_TIMEOUT } else { REFRESH_PERIOD };
            let request = async move {
                let version = runtime.version().await?;
                let images = timeout(limit, runtime.images()).await.unwrap_or_else(|_| {
                    Err(RuntimeError::Unavailable(format!("no answer within {limit:?}")))
                });
                if let Err(error) = &images {
                    tracing::warn!(
                        %error,
                        "cannot update the node's list of images; check whether `docker images` \
                         works"
                    );
                }
                Ok((version, images.ok()))
            };
            self.pending_request = Some(request.boxed());
        }
    }

    /// Waits for the pending request and stores its result. If no request is pending, waits
    /// forever. This function is cancel-safe.
    pub(super) async fn wait_for_response(&mut self) {
        let Some(request) = &mut self.pending_request else { return std::future::pending().await };
        let response = request.await;
        self.pending_request = None;
        self.has_finished_request = true;
        self.hangs = matches!(response, Err(RuntimeError::Unavailable(_)));
        match response {
            Ok((version, images)) => {
                self.version = Some(version);
                if let Some(images) = images {
                    self.images = largest_named_images(images);
                }
                self.last_error = None;
            }
            // The request to the container runtime has failed. Store the error, but keep the
            // runtime's last known version and list of images.
            Err(error) => self.last_error = Some(error.reason().to_owned()),
        }
    }

    /// Returns whether at least one request to the runtime has finished, successfully or not.
    pub(super) fn has_finished_request(&self) -> bool {
        self.has_finished_request
    }

    /// Makes the agent ask the container runtime again for its version and images. Cancels any such
    /// request that is still running, and forgets the last request's error. Call this when the
    /// runtime has gone down or come back.
    pub(super) fn invalidate(&mut self) {
        self.last_error = None;
        self.requested_at = None;
        self.pending_request = None;
        self.hangs = false;
    }
}

/// Converts the largest images that have a tag or a digest to entries for the Node's status.
fn largest_named_images(mut images: Vec<Image>) -> Vec<ContainerImage> {
    images.retain(|image| !image.tags.is_empty() || !image.digests.is_empty());
    images.sort_by(|a, b| b.size.cmp(&a.size).then_with(|| a.id.cmp(&b.id)));
    images.truncate(MAX_IMAGES);
    images
        .into_iter()
        .map(|image| ContainerImage {
            names: Some(image.digests.into_iter().chain(image.tags).collect()),
            size_bytes: Some(image.size),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::docker::Docker;
    use crate::runtime::fake::FakeRuntime;

    #[tokio::test(start_paused = true)]
    async fn the_runtime_is_asked_rarely_and_retried_after_failures() {
        let fake = Arc::new(FakeRuntime::new());
        let runtime: Arc<dyn Runtime> = fake.clone();
        let mut facts = RuntimeVersionAndImages::default();
        facts.request_version_and_images_if_due(&runtime, true);
        facts.wait_for_response().await;
        assert!(
            facts.has_finished_request() && facts.version.is_some() && facts.last_error.is_none()
        );
        // Check at several points in time whether a new request starts.
        let asked = |facts: &RuntimeVersionAndImages| facts.pending_request.is_some();
        tokio::time::advance(REFRESH_PERIOD - RETRY_DELAY).await;
        facts.request_version_and_images_if_due(&runtime, true);
        assert!(!asked(&facts), "too early");
        tokio::time::advance(RETRY_DELAY).await;
        fake.set_down(true);
        facts.request_version_and_images_if_due(&runtime, true);
        facts.wait_for_response().await;
        assert_eq!(facts.last_error.as_deref(), Some("stopped"));
        assert!(facts.version.is_some(), "what was known holds");
        tokio::time::advance(RETRY_DELAY).await;
        facts.request_version_and_images_if_due(&runtime, false);
        assert!(!asked(&facts), "somebody else waits for it already");
        fake.set_down(false);
        facts.request_version_and_images_if_due(&runtime, true);
        facts.wait_for_response().await;
        assert_eq!(facts.last_error, None);
        facts.invalidate();
        facts.request_version_and_images_if_due(&runtime, true);
        assert!(asked(&facts), "it came back");
    }

    #[tokio::test(start_paused = true)]
    async fn a_hanging_runtime_is_reported_as_down() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("docker.sock");
        // This socket accepts connections, but never responds.
        let _hanging = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let runtime: Arc<dyn Runtime> = Arc::new(Docker::new(&socket));
        let mut facts = RuntimeVersionAndImages::default();
        facts.request_version_and_images_if_due(&runtime, true);
        tokio::select! {
            () = facts.wait_for_response() => panic!("an answer"),
            () = tokio::time::sleep(Duration::from_secs(10)) => {}
        }
        assert!(!facts.has_finished_request());
        facts.wait_for_response().await;
        assert_eq!(facts.last_error.as_deref(), Some("Docker did not respond in time"));
        assert!(facts.hangs);
        facts.invalidate();
        assert!(!facts.hangs);
    }

    #[tokio::test]
    async fn a_failing_list_of_images_is_no_outage() {
        let fake = Arc::new(FakeRuntime::new());
        fake.add_image("a:1");
        let runtime: Arc<dyn Runtime> = fake.clone();
        let mut facts = RuntimeVersionAndImages::default();
        for _ in 0..2 {
            facts.invalidate();
            facts.request_version_and_images_if_due(&runtime, true);
            facts.wait_for_response().await;
            assert_eq!((&facts.last_error, facts.hangs, facts.images.len()), (&None, false, 1));
            fake.fail_call("images");
        }
    }
}
