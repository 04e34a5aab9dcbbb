//! Words the results of probes for the user, and counts them in the metrics.

use k8s_openapi::api::core::v1::Container;
use skiff_api::{messages, reasons};

use super::check::Outcome;
use super::{KillCause, KillRequest, ProbeKind, Target, probe_spec};
use crate::events::{Recorder, Severity};
use crate::metrics::probes;

/// Returns the request to kill a container whose startup or liveness probe has failed too often.
pub(super) fn kill_request_for(container: &Container, kind: ProbeKind) -> KillRequest {
    let message = messages::stopped_for_probe(&container.name, kind.display_name());
    let probe = probe_spec(container, kind);
    KillRequest {
        message,
        cause: KillCause::FailedProbe,
        grace_seconds: probe.and_then(|probe| probe.termination_grace_period_seconds),
    }
}

/// Counts a probe run in the metrics, and records a warning Event unless it was a plain success.
pub(super) fn record_metric_and_event(
    recorder: &Recorder,
    target: &Target,
    kind: ProbeKind,
    outcome: &Outcome,
) {
    let container_name = &target.container.name;
    probes::count_result(
        &target.about.uid,
        container_name,
        kind.display_name(),
        outcome.metric_label(),
    );
    if let Some(event) = warning_event(kind, outcome) {
        recorder.about(target.about.clone(), Severity::Warning, event.reason, event.message);
    }
}

/// The content of a warning Event about a probe run.
struct WarningEvent {
    reason: &'static str,
    message: String,
}

/// Returns the Event for the outcome of a probe run, or `None` for a success without a warning.
fn warning_event(kind: ProbeKind, outcome: &Outcome) -> Option<WarningEvent> {
    let kind = kind.display_name();
    match outcome {
        Outcome::Success(None) => None,
        Outcome::Success(Some(warning)) => Some(WarningEvent {
            reason: "ProbeWarning",
            message: format!("{kind} probe warning: {warning}"),
        }),
        Outcome::Failure(cause) => Some(WarningEvent {
            reason: reasons::UNHEALTHY,
            message: format!("{kind} probe failed: {cause}"),
        }),
        Outcome::Unknown(cause) => Some(WarningEvent {
            reason: reasons::UNHEALTHY,
            message: format!("{kind} probe errored and resulted in unknown state: {cause}"),
        }),
    }
}
