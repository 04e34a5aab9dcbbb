//! Finds or pulls the image of a container or volume, and records events.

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
use crate::images::{self, Fallback, ImageError, Policy};
use crate::runtime::{Image, Progress, program_image};

/// Interval of progress events during a long pull.
const PROGRESS_PERIOD: Duration = Duration::from_secs(30);

/// Finds or pulls the container's image, according to its policy.
pub(super) async fn image(ctx: &Context, pod: &Pod, container: &Spec) -> Result<Image, Failed> {
    let asked = container.image.as_deref().unwrap_or_default();
    find_image(ctx, pod, Some(&container.name), asked, Policy::of(container)).await
}

/// Finds or pulls the image `asked`, for a container or a volume.
pub(in crate::pod) async fn find_image(
    ctx: &Context,
    pod: &Pod,
    container: Option<&str>,
    asked: &str,
    policy: Policy,
) -> Result<Image, Failed> {
    let report = Report { ctx, pod, container, asked };
    if asked == skiff_api::gateway::IMAGE {
        let made = program_image::ensure(ctx.runtime.as_ref()).await;
        return made
            .map_err(|error| report.failed(&ImageError::Pull { message: error.to_string() }));
    }
    let Some(name) = images::normalized(asked) else {
        return Err(report.failed(&ImageError::InvalidName(asked.to_owned())));
    };
    let mut secrets = None;
    if policy != Policy::Always {
        let local = ctx.images.local(&name).await.map_err(|error| {
            let message = format!("Failed to inspect image \"{asked}\": {error}");
            report.event(Severity::Warning, "InspectFailed", message.clone());
            Failed::new(reasons::IMAGE_INSPECT_ERROR, message)
        })?;
        if let Some(image) = local {
            let access = ctx.images.access(&image);
            if access != Access::Everybody {
                secrets = Some(pull_secrets(ctx, pod, &name).await);
            }
            if access.permits(&Access::of(secrets.iter().flat_map(|found| &found.found))) {
                let message = format!(
                    "Container image \"{asked}\" {ALREADY_PRESENT} on machine and can be accessed by the pod"
                );
                report.event(Severity::Normal, reasons::PULLED, message);
                return Ok(image);
            }
            if let Some(damage) = ctx.images.damage() {
                report.event(Severity::Warning, reasons::FAILED, damage.to_owned());
            }
            if policy == Policy::Never {
                return Err(report.failed(&ImageError::Withheld(asked.to_owned())));
            }
        } else if policy == Policy::Never {
            return Err(report.failed(&ImageError::Never(asked.to_owned())));
        }
    }
    report.event(Severity::Normal, reasons::PULLING, format!("Pulling image \"{asked}\""));
    let secrets = match secrets {
        Some(secrets) => secrets,
        None => pull_secrets(ctx, pod, &name).await,
    };
    pull(&report, &name, policy, &secrets).await
}

/// Pulls the image `name` with these secrets.
async fn pull(
    report: &Report<'_>,
    name: &str,
    policy: Policy,
    secrets: &PullSecrets<'_>,
) -> Result<Image, Failed> {
    let asked = report.asked;
    if !secrets.missing.is_empty() {
        let message = format!(
            "Unable to retrieve some image pull secrets ({}); attempting to pull the image may not succeed.",
            secrets.missing.join(", ")
        );
        report.event(Severity::Warning, "FailedToRetrieveImagePullSecret", message);
    }
    let since = Instant::now();
    let last = Mutex::new(since);
    let on_progress = |now: Progress| {
        let mut last = last.lock();
        if last.elapsed() >= PROGRESS_PERIOD {
            *last = Instant::now();
            let came = now.came >> 20;
            let all = now.all >> 20;
            let message = format!("Pulling image \"{asked}\": {came} of {all} MiB so far");
            report.event(Severity::Normal, reasons::PULLING, message);
        }
    };
    let pulled = report.ctx.images.obtain(name, policy, &secrets.found, &on_progress).await;
    let pulled = pulled.map_err(|error| report.failed(&error))?;
    report.ctx.metrics.pull_seconds.observe(since.elapsed().as_secs_f64());
    let took = since.elapsed().as_millis();
    let size = pulled.image.size;
    let mut fallback = None;
    if let Some(Fallback { error, node, is_kept }) = pulled.fallback {
        let from = if is_kept { "this node".to_owned() } else { format!("node {node}") };
        let message = format!(
            "The registry did not provide \"{asked}\", so the image from {from} runs, which may be outdated: {error}"
        );
        report.event(Severity::Warning, reasons::REGISTRY_FAILED, message);
        fallback = Some(from);
    }
    let message = messages::pulled(asked, fallback.as_deref(), took, size);
    report.event(Severity::Normal, reasons::PULLED, message);
    Ok(pulled.image)
}

/// Records events about one image.
struct Report<'a> {
    ctx: &'a Context,
    pod: &'a Pod,
    /// The container that needs the image; `None` for a volume.
    container: Option<&'a str>,
    /// The image's name in the spec.
    asked: &'a str,
}

impl Report<'_> {
    fn event(&self, severity: Severity, reason: &str, message: String) {
        self.ctx.recorder.pod(self.pod, self.container, severity, reason, message);
    }

    /// Records events for a failure, and converts it.
    fn failed(&self, error: &ImageError) -> Failed {
        let failed = Failed::new(error.reason(), error);
        let (reason, message) = match error {
            ImageError::InvalidName(_) => ("InspectFailed", error.to_string()),
            ImageError::Never(_) | ImageError::Withheld(_) => {
                (reasons::ERR_IMAGE_NEVER_PULL, error.to_string())
            }
            ImageError::Pull { message } => {
                (reasons::FAILED, format!("{}: {message}", messages::pull_failed(self.asked)))
            }
        };
        self.event(Severity::Warning, reason, message);
        self.event(Severity::Warning, reasons::FAILED, format!("Error: {}", failed.reason));
        failed
    }
}

/// A pod's pull secrets for an image.
struct PullSecrets<'a> {
    /// Credentials for the image's registry.
    found: Vec<PullSecret>,
    /// Names of missing Secrets. As in the kubelet, they are ignored, because the image
    /// may be public.
    missing: Vec<&'a str>,
}

async fn pull_secrets<'a>(ctx: &Context, pod: &'a Pod, image: &str) -> PullSecrets<'a> {
    let mut secrets = Vec::new();
    let mut missing = Vec::new();
    // Charts often leave an entry without a name.
    let references = spec(pod).image_pull_secrets.iter().flatten();
    for reference in references.filter(|reference| !reference.name.is_empty()) {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        match ctx.objects.secrets.get(namespace, &reference.name, uid(pod)).await {
            Ok(Some(secret)) => secrets.push(secret),
            Ok(None) | Err(_) => missing.push(reference.name.as_str()),
        }
    }
    PullSecrets { found: images::pull_secrets(image, &secrets), missing }
}
