//! Parses the settings for fault injection, which delays or aborts requests on purpose.

use std::time::Duration;

use http::StatusCode;
use serde_json::Value;

use super::translate::{optional_field, parse_duration};
use crate::message::http_status_for_grpc_failure;
use crate::table::ConfigResult;

/// The faults that a policy injects. The delay and the abort choose the affected requests
/// independently of each other.
#[derive(Clone)]
pub struct FaultInjection {
    pub(crate) delay: Option<InjectedDelay>,
    pub(crate) abort: Option<InjectedErrorResponse>,
}

#[derive(Clone)]
pub(crate) struct InjectedDelay {
    pub(crate) duration: Duration,
    pub(crate) percent: f64,
}

#[derive(Clone)]
pub(crate) struct InjectedErrorResponse {
    pub(crate) status: StatusCode,
    /// The status code for gRPC clients. If it is `None`, the code is derived from the HTTP status.
    pub(crate) grpc_status: Option<u16>,
    pub(crate) percent: f64,
}

impl FaultInjection {
    pub(super) fn from_spec(spec: &Value) -> ConfigResult<Self> {
        Ok(Self {
            delay: optional_field(spec, "delay", parse_delay)?,
            abort: optional_field(spec, "abort", parse_abort)?,
        })
    }
}

fn parse_delay(spec: &Value) -> ConfigResult<InjectedDelay> {
    Ok(InjectedDelay {
        duration: parse_duration(&spec["duration"])?,
        percent: parse_affected_request_percent(spec),
    })
}

fn parse_abort(spec: &Value) -> ConfigResult<InjectedErrorResponse> {
    let code = |name: &str| u16::try_from(spec[name].as_u64()?).ok();
    let grpc_status = code("grpcStatus");
    let status = match code("status") {
        Some(code) => StatusCode::from_u16(code).ok().filter(|_| (200..600).contains(&code)),
        None => grpc_status
            .and_then(http_status_for_grpc_failure)
            .or(Some(StatusCode::SERVICE_UNAVAILABLE)),
    };
    let status = status.ok_or("the status must be between 200 and 599")?;
    Ok(InjectedErrorResponse { status, grpc_status, percent: parse_affected_request_percent(spec) })
}

fn parse_affected_request_percent(spec: &Value) -> f64 {
    spec["percent"].as_f64().unwrap_or(100.0)
}
