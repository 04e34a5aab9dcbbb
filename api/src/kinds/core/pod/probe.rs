//! Validation of a container's probes and lifecycle handlers.

use k8s_openapi::api::core::v1::{
    ExecAction, GRPCAction, HTTPGetAction, Lifecycle, LifecycleHandler, Probe, SleepAction,
    TCPSocketAction,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::field::{Errors, Path, list, text};
use crate::validation::names;

/// What a probe checks: whether the container is alive, is ready or has started.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbeKind {
    Liveness,
    Readiness,
    Startup,
}

pub(super) fn validate_probe(
    errors: &mut Errors,
    probe: &Probe,
    purpose: ProbeKind,
    path: &Path<'_>,
) {
    let actions = ProbeOrLifecycleActions {
        exec: probe.exec.as_ref(),
        http_get: probe.http_get.as_ref(),
        tcp_socket: probe.tcp_socket.as_ref(),
        grpc: probe.grpc.as_ref(),
        sleep: None,
    };
    actions.validate(errors, 0, path);
    errors.counts(
        path,
        &[
            ("initialDelaySeconds", probe.initial_delay_seconds),
            ("timeoutSeconds", probe.timeout_seconds),
            ("periodSeconds", probe.period_seconds),
            ("successThreshold", probe.success_threshold),
            ("failureThreshold", probe.failure_threshold),
        ],
    );
    let grace_path = path.child("terminationGracePeriodSeconds");
    match probe.termination_grace_period_seconds {
        Some(seconds) if purpose == ProbeKind::Readiness => {
            errors.invalid(&grace_path, seconds, "must not be set for readinessProbes");
        }
        Some(seconds) if seconds <= 0 => {
            errors.invalid(&grace_path, seconds, "must be greater than 0")
        }
        _ => {}
    }
    let successes = probe.success_threshold.unwrap_or_default();
    if purpose != ProbeKind::Readiness && successes != 1 {
        errors.invalid(&path.child("successThreshold"), successes, "must be 1");
    }
}

/// Checks the `postStart` and `preStop` handlers of a container. Each handler must have exactly one
/// action.
pub(super) fn validate_lifecycle(
    errors: &mut Errors,
    lifecycle: &Lifecycle,
    grace_seconds: i64,
    path: &Path<'_>,
) {
    for (field, handler) in
        [("postStart", lifecycle.post_start.as_ref()), ("preStop", lifecycle.pre_stop.as_ref())]
    {
        if let Some(handler) = handler {
            validate_lifecycle_handler(errors, handler, grace_seconds, &path.child(field));
        }
    }
}

fn validate_lifecycle_handler(
    errors: &mut Errors,
    handler: &LifecycleHandler,
    grace_seconds: i64,
    path: &Path<'_>,
) {
    let actions = ProbeOrLifecycleActions {
        exec: handler.exec.as_ref(),
        http_get: handler.http_get.as_ref(),
        tcp_socket: handler.tcp_socket.as_ref(),
        grpc: None,
        sleep: handler.sleep.as_ref(),
    };
    actions.validate(errors, grace_seconds, path);
}

/// The actions that a probe or lifecycle handler can specify. Exactly one action must be set.
struct ProbeOrLifecycleActions<'a> {
    exec: Option<&'a ExecAction>,
    http_get: Option<&'a HTTPGetAction>,
    tcp_socket: Option<&'a TCPSocketAction>,
    grpc: Option<&'a GRPCAction>,
    sleep: Option<&'a SleepAction>,
}

impl ProbeOrLifecycleActions<'_> {
    /// Checks that a probe or lifecycle handler has exactly one action, such as `exec` or
    /// `httpGet`. The first action that is set is validated, and any further actions are rejected.
    /// A `sleep` action may not last longer than `grace_seconds`.
    fn validate(&self, errors: &mut Errors, grace_seconds: i64, path: &Path<'_>) {
        let present = [
            ("exec", self.exec.is_some()),
            ("httpGet", self.http_get.is_some()),
            ("tcpSocket", self.tcp_socket.is_some()),
            ("grpc", self.grpc.is_some()),
            ("sleep", self.sleep.is_some()),
        ];
        let mut chosen = present.iter().filter(|(_, present)| *present).map(|(field, _)| *field);
        match chosen.next() {
            None => errors.required(path, "must specify a handler type"),
            Some(field) => self.validate_action(errors, field, grace_seconds, &path.child(field)),
        }
        for field in chosen {
            errors.forbidden(&path.child(field), "may not specify more than 1 handler type");
        }
    }

    fn validate_action(
        &self,
        errors: &mut Errors,
        field: &str,
        grace_seconds: i64,
        path: &Path<'_>,
    ) {
        match field {
            "exec" if self.exec.is_some_and(|action| list(&action.command).is_empty()) => {
                errors.required(&path.child("command"), "");
            }
            "httpGet" => {
                if let Some(action) = self.http_get {
                    validate_http_get(errors, action, path);
                }
            }
            "tcpSocket" => {
                if let Some(action) = self.tcp_socket {
                    validate_port_number_or_name(errors, &action.port, &path.child("port"));
                }
            }
            "grpc" => {
                if let Some(action) = self.grpc {
                    errors.in_range(&path.child("port"), action.port, 1, 65535);
                }
            }
            "sleep" => {
                if let Some(action) = self.sleep
                    && !(0..=grace_seconds).contains(&action.seconds)
                {
                    let detail = format!(
                        "must be non-negative and less than terminationGracePeriodSeconds \
                         ({grace_seconds})"
                    );
                    errors.invalid(path, action.seconds, detail);
                }
            }
            _ => {}
        }
    }
}

fn validate_http_get(errors: &mut Errors, action: &HTTPGetAction, path: &Path<'_>) {
    errors.check_not_empty(text(&action.path), &path.child("path"));
    validate_port_number_or_name(errors, &action.port, &path.child("port"));
    let scheme = action.scheme.as_deref().unwrap_or_default();
    errors.one_of(&path.child("scheme"), Some(scheme), &["HTTP", "HTTPS"]);
    for header in list(&action.http_headers) {
        errors.check_format(&path.child("httpHeaders"), &header.name, names::http_header_name);
    }
}

/// Checks a container port that is given as a number or as a name.
fn validate_port_number_or_name(errors: &mut Errors, port: &IntOrString, path: &Path<'_>) {
    match port {
        IntOrString::Int(number) => errors.in_range(path, *number, 1, 65535),
        IntOrString::String(name) => errors.check_format(path, name, names::port_name),
    }
}
