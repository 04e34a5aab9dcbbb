//! Finds or pulls the image of a container or of an image volume.
//!
//! A container can start only if its image is on the node. The `imagePullPolicy` decides whether a
//! local image may be used, and whether a missing image may be pulled from its registry. Another
//! pod may have pulled a private image. This pod uses that image only if its own pull secrets also
//! give access to it.
//!
//! Each step is recorded as an Event, so that the user can see why a pod is waiting.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Container as Spec, Pod};
use parking_lot::Mutex;
use skiff_api::messages::{self, ALREADY_PRESENT};
use skiff_api::pod::{spec, uid};
use skiff_api::reasons;
use tokio::time::Instant;

use super::super::context::Context;
use super::Failed;
use crate::events::Severity;
use crate::images::access::{Access, PullSecret};
use crate::images::{self, ImageError, NodeCopy, Policy};
use crate::runtime::{Image, Progress, program_image};

/// The interval between the Events that report the progress of a long pull.
const PROGRESS_PERIOD: Duration = Duration::from_secs(30);

/// Finds or pulls the container's image, according to the container's `imagePullPolicy`.
pub(super) async fn find_container_image(
    ctx: &Context,
    pod: &Pod,
    container: &Spec,
) -> Result<Image, Failed> {
    let requested = container.image.as_deref().unwrap_or_default();
    find_image(ctx, pod, Some(&container.name), requested, Policy::of(container)).await
}

/// Returns the image that the pod's spec calls `requested`. Pulls the image if necessary and
/// allowed by `policy`. `container` is the name of the container that needs the image, or `None`
/// for an image volume.
pub(super) async fn find_image(
    ctx: &Context,
    pod: &Pod,
    container: Option<&str>,
    requested: &str,
    policy: Policy,
) -> Result<Image, Failed> {
    let request = ImageRequest { ctx, pod, container, requested };
    if requested == skiff_api::gateway::IMAGE {
        return ensure_gateway_image(&request).await;
    }
    let Some(name) = images::normalized(requested) else {
        return Err(request.record_failure(&ImageError::InvalidName(requested.to_owned())));
    };

    // Prefer an image that is already on the node, unless the policy is `Always`.
    let mut known_secrets = None;
    if policy != Policy::Always {
        match find_local_image(&request, &name).await? {
            LocalImage::Usable(image) => {
                let message = format!(
                    "Container image \"{requested}\" {ALREADY_PRESENT} on machine and can be \
                     accessed by the pod"
                );
                request.record_event(Severity::Normal, reasons::PULLED, message);
                return Ok(image);
            }
            LocalImage::Missing if policy == Policy::Never => {
                return Err(request.record_failure(&ImageError::Never(requested.to_owned())));
            }
            LocalImage::Denied(_) if policy == Policy::Never => {
                return Err(request.record_failure(&ImageError::Withheld(requested.to_owned())));
            }
            LocalImage::Missing => {}
            LocalImage::Denied(secrets) => known_secrets = Some(secrets),
        }
    }

    // Pull the image, with the pod's pull secrets as credentials.
    let message = format!("Pulling image \"{requested}\"");
    request.record_event(Severity::Normal, reasons::PULLING, message);
    let secrets = match known_secrets {
        Some(secrets) => secrets,
        None => read_pull_secrets(ctx, pod, &name).await,
    };
    pull_image(&request, &name, policy, &secrets).await
}

/// Returns the gateway's image. This image is never pulled: the agent builds it on the node.
async fn ensure_gateway_image(request: &ImageRequest<'_>) -> Result<Image, Failed> {
    let result = program_image::ensure(request.ctx.runtime.as_ref()).await;
    result.map_err(|error| request.record_failure(&ImageError::Pull { message: error.to_string() }))
}

/// The result of looking for an image on the node.
enum LocalImage<'a> {
    /// The node has the image, and the pod may use it.
    Usable(Image),
    /// The node does not have the image.
    Missing,
    /// The node has the image, but the image is private. The registry has not yet accepted any of
    /// the pod's pull secrets for it. The value contains these secrets.
    Denied(PullSecrets<'a>),
}

/// Looks for the image `name` on the node, and checks whether the pod may use it.
async fn find_local_image<'a>(
    request: &ImageRequest<'a>,
    name: &str,
) -> Result<LocalImage<'a>, Failed> {
    let ctx = request.ctx;
    let image = match ctx.images.local(name).await {
        Ok(Some(image)) => image,
        Ok(None) => return Ok(LocalImage::Missing),
        Err(error) => {
            let requested = request.requested;
            let message = format!("Failed to inspect image \"{requested}\": {error}");
            request.record_event(Severity::Warning, "InspectFailed", message.clone());
            return Err(Failed::new(reasons::IMAGE_INSPECT_ERROR, message));
        }
    };

    // Every pod may use a public image.
    let image_access = ctx.images.access(&image);
    if image_access == Access::Everybody {
        return Ok(LocalImage::Usable(image));
    }

    // For a private image, the pod needs a pull secret that the registry has accepted before.
    let secrets = read_pull_secrets(ctx, request.pod, name).await;
    if image_access.permits(&Access::of(&secrets.credentials)) {
        return Ok(LocalImage::Usable(image));
    }

    // If the node cannot read its records of earlier pulls, tell the user about this cause.
    if let Some(error) = ctx.images.unreadable_records_error() {
        request.record_event(Severity::Warning, reasons::FAILED, error.to_owned());
    }
    Ok(LocalImage::Denied(secrets))
}

/// Pulls the image `name` with the pod's pull secrets, and records Events about the progress and
/// the result.
async fn pull_image(
    request: &ImageRequest<'_>,
    name: &str,
    policy: Policy,
    secrets: &PullSecrets<'_>,
) -> Result<Image, Failed> {
    let requested = request.requested;
    if !secrets.missing_names.is_empty() {
        let message = format!(
            "Unable to retrieve some image pull secrets ({}); attempting to pull the image may \
             not succeed.",
            secrets.missing_names.join(", ")
        );
        request.record_event(Severity::Warning, "FailedToRetrieveImagePullSecret", message);
    }

    // During a long pull, record at most one progress Event in each `PROGRESS_PERIOD`.
    let started_at = Instant::now();
    let last_event_at = Mutex::new(started_at);
    let on_progress = |progress: Progress| {
        let mut last_event_at = last_event_at.lock();
        if last_event_at.elapsed() >= PROGRESS_PERIOD {
            *last_event_at = Instant::now();
            let received_mib = progress.came >> 20;
            let total_mib = progress.all >> 20;
            let message =
                format!("Pulling image \"{requested}\": {received_mib} of {total_mib} MiB so far");
            request.record_event(Severity::Normal, reasons::PULLING, message);
        }
    };

    let result = request.ctx.images.pull(name, policy, &secrets.credentials, &on_progress).await;
    let pulled = result.map_err(|error| request.record_failure(&error))?;
    request.ctx.metrics.pull_seconds.observe(started_at.elapsed().as_secs_f64());
    let duration_ms = started_at.elapsed().as_millis();
    let size = pulled.image.size;

    // The image may come from a node. If the reason is that the registry has failed, warn the user.
    let mut node_source = None;
    if let Some(NodeCopy { registry_error, node, is_kept }) = pulled.node_copy {
        let source = if is_kept { "this node".to_owned() } else { format!("node {node}") };
        if let Some(error) = registry_error {
            let message = format!(
                "The registry did not provide \"{requested}\", so the image from {source} runs, \
                 which may be outdated: {error}"
            );
            request.record_event(Severity::Warning, reasons::REGISTRY_FAILED, message);
        }
        node_source = Some(source);
    }
    let message = messages::pulled(requested, node_source.as_deref(), duration_ms, size);
    request.record_event(Severity::Normal, reasons::PULLED, message);
    Ok(pulled.image)
}

/// A pod's request for one image. Its methods record the Events about that image.
struct ImageRequest<'a> {
    ctx: &'a Context,
    pod: &'a Pod,
    /// The name of the container that needs the image, or `None` if a volume needs the image.
    container: Option<&'a str>,
    /// The image's name as the user wrote it in the pod's spec.
    requested: &'a str,
}

impl ImageRequest<'_> {
    fn record_event(&self, severity: Severity, reason: &str, message: String) {
        self.ctx.recorder.pod(self.pod, self.container, severity, reason, message);
    }

    /// Records warning Events about `error`. Returns the error as a `Failed`, whose reason (such as
    /// `ErrImagePull`) appears in the container's status.
    fn record_failure(&self, error: &ImageError) -> Failed {
        let failed = Failed::new(error.reason(), error);
        let (reason, message) = match error {
            ImageError::InvalidName(_) => ("InspectFailed", error.to_string()),
            ImageError::Never(_) | ImageError::Withheld(_) => {
                (reasons::ERR_IMAGE_NEVER_PULL, error.to_string())
            }
            ImageError::Pull { message } => {
                (reasons::FAILED, format!("{}: {message}", messages::pull_failed(self.requested)))
            }
        };
        self.record_event(Severity::Warning, reason, message);
        self.record_event(Severity::Warning, reasons::FAILED, format!("Error: {}", failed.reason));
        failed
    }
}

/// The result of reading a pod's `imagePullSecrets` for one image.
struct PullSecrets<'a> {
    /// The credentials that the Secrets contain for the image's registry.
    credentials: Vec<PullSecret>,
    /// The names of the Secrets that do not exist or cannot be read. As in the kubelet, the pull is
    /// tried without them, because the image may be public.
    missing_names: Vec<&'a str>,
}

/// Reads the Secrets in the pod's `imagePullSecrets`, and extracts the credentials for `image`.
async fn read_pull_secrets<'a>(ctx: &Context, pod: &'a Pod, image: &str) -> PullSecrets<'a> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let mut secrets = Vec::new();
    let mut missing_names = Vec::new();
    for reference in spec(pod).image_pull_secrets.iter().flatten() {
        // Helm charts often produce an entry with an empty name.
        if reference.name.is_empty() {
            continue;
        }
        match ctx.objects.secrets.get(namespace, &reference.name, uid(pod)).await {
            Ok(Some(secret)) => secrets.push(secret),
            Ok(None) | Err(_) => missing_names.push(reference.name.as_str()),
        }
    }
    PullSecrets { credentials: images::pull_secrets(image, &secrets), missing_names }
}
