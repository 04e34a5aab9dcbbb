//! Runtime version and images for the Node status.
//!
//! Requested rarely and in the background: a hanging runtime must not delay the lease.
//! A runtime that does not answer in time counts as down, even if its event stream is
//! open. The list of images has no say in that: one damaged image can fail it.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::ContainerImage;
use tokio::time::{Instant, timeout};

use crate::runtime::{Image, Result, Runtime, RuntimeError, Version};

/// Interval between requests to the runtime.
const PERIOD: Duration = Duration::from_secs(300);
/// Retry delay after a failure.
const RETRY: Duration = Duration::from_secs(1);
/// Longest wait for the images while the node's readiness waits for the answer.
const IMAGES_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of images in the status.
const MAX_IMAGES: usize = 50;

/// A pending request.
type Question = BoxFuture<'static, Result<(Version, Option<Vec<Image>>)>>;

/// The runtime's last answers.
#[derive(Default)]
pub(super) struct Facts {
    /// The runtime's version, once known.
    pub(super) version: Option<Version>,
    pub(super) images: Vec<ContainerImage>,
    /// The error of the last request.
    pub(super) silence: Option<String>,
    /// Whether that request got no answer at all.
    pub(super) hangs: bool,
    asked_at: Option<Instant>,
    has_answered: bool,
    question: Option<Question>,
}

impl Facts {
    /// Starts a request if one is due. `is_up` is false while the runtime is known to
    /// be down.
    pub(super) fn ask(&mut self, runtime: &Arc<dyn Runtime>, is_up: bool) {
        let is_missing = self.version.is_none() || self.silence.is_some();
        let period = if is_missing && is_up { RETRY } else { PERIOD };
        let is_due = self.asked_at.is_none_or(|at| at.elapsed() >= period);
        if self.question.is_none() && is_due {
            self.asked_at = Some(Instant::now());
            let runtime = runtime.clone();
            let limit = if is_missing { IMAGES_TIMEOUT } else { PERIOD };
            let question = async move {
                let version = runtime.version().await?;
                let images = timeout(limit, runtime.images()).await.unwrap_or_else(|_| {
                    Err(RuntimeError::Unavailable(format!("no answer within {limit:?}")))
                });
                if let Err(error) = &images {
                    tracing::warn!(%error, "the node's list of images is not updated; try `docker images`");
                }
                Ok((version, images.ok()))
            };
            self.question = Some(question.boxed());
        }
    }

    /// Waits for the answer; forever without a pending request. Cancel-safe.
    pub(super) async fn answered(&mut self) {
        let Some(question) = &mut self.question else { return std::future::pending().await };
        let answer = question.await;
        self.question = None;
        self.has_answered = true;
        self.hangs = matches!(answer, Err(RuntimeError::Unavailable(_)));
        match answer {
            Ok((version, images)) => {
                self.version = Some(version);
                if let Some(images) = images {
                    self.images = named_images(images);
                }
                self.silence = None;
            }
            // Earlier answers stay valid.
            Err(error) => self.silence = Some(error.reason().to_owned()),
        }
    }

    /// Whether a request has completed or timed out.
    pub(super) fn has_answered(&self) -> bool {
        self.has_answered
    }

    /// Schedules a request, after the runtime went down or came back.
    pub(super) fn outdate(&mut self) {
        (self.silence, self.asked_at, self.question) = (None, None, None);
        self.hangs = false;
    }
}

/// The largest images with a name.
fn named_images(mut images: Vec<Image>) -> Vec<ContainerImage> {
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
        let mut facts = Facts::default();
        facts.ask(&runtime, true);
        facts.answered().await;
        assert!(facts.has_answered() && facts.version.is_some() && facts.silence.is_none());
        // Seconds since the last request, whether the runtime is known to be down, and
        // whether a request starts.
        let asked = |facts: &Facts| facts.question.is_some();
        tokio::time::advance(PERIOD - RETRY).await;
        facts.ask(&runtime, true);
        assert!(!asked(&facts), "too early");
        tokio::time::advance(RETRY).await;
        fake.set_down(true);
        facts.ask(&runtime, true);
        facts.answered().await;
        assert_eq!(facts.silence.as_deref(), Some("stopped"));
        assert!(facts.version.is_some(), "what was known holds");
        tokio::time::advance(RETRY).await;
        facts.ask(&runtime, false);
        assert!(!asked(&facts), "somebody else waits for it already");
        fake.set_down(false);
        facts.ask(&runtime, true);
        facts.answered().await;
        assert_eq!(facts.silence, None);
        facts.outdate();
        facts.ask(&runtime, true);
        assert!(asked(&facts), "it came back");
    }

    #[tokio::test(start_paused = true)]
    async fn a_hanging_runtime_is_reported_as_down() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("docker.sock");
        // Accepts connections and never answers.
        let _hanging = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let runtime: Arc<dyn Runtime> = Arc::new(Docker::new(&socket));
        let mut facts = Facts::default();
        facts.ask(&runtime, true);
        tokio::select! {
            () = facts.answered() => panic!("an answer"),
            () = tokio::time::sleep(Duration::from_secs(10)) => {}
        }
        assert!(!facts.has_answered());
        facts.answered().await;
        assert_eq!(facts.silence.as_deref(), Some("no answer in time"));
        assert!(facts.hangs);
        facts.outdate();
        assert!(!facts.hangs);
    }

    #[tokio::test]
    async fn a_failing_list_of_images_is_no_outage() {
        let fake = Arc::new(FakeRuntime::new());
        fake.add_image("a:1");
        let runtime: Arc<dyn Runtime> = fake.clone();
        let mut facts = Facts::default();
        for _ in 0..2 {
            facts.outdate();
            facts.ask(&runtime, true);
            facts.answered().await;
            assert_eq!((&facts.silence, facts.hangs, facts.images.len()), (&None, false, 1));
            fake.fail_call("images");
        }
    }
}
