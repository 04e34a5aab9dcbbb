//! Parses the settings for fault injection, which delays or aborts requests on purpose.

use std::time::Duration;

use http::StatusCode;

use super::spec::{AbortSpec, DelaySpec, FaultSpec};
use super::translate::{optional_field, parse_duration};
use crate::message::http_status_for_grpc_failure;
use crate::table::ConfigResult;

/// The percentage of requests that a fault affects by default.
const ALL_REQUESTS: f64 = 100.0;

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
    pub(super) fn from_spec(spec: &FaultSpec) -> ConfigResult<Self> {
        Ok(Self {
            delay: optional_field("delay", spec.delay.as_ref(), parse_delay)?,
            abort: optional_field("abort", spec.abort.as_ref(), parse_abort)?,
        })
    }
}

fn parse_delay(spec: &DelaySpec) -> ConfigResult<InjectedDelay> {
    Ok(InjectedDelay {
        duration: parse_duration(&spec.duration)?,
        percent: spec.percent.unwrap_or(ALL_REQUESTS),
    })
}

fn parse_abort(spec: &AbortSpec) -> ConfigResult<InjectedErrorResponse> {
    let code = |number: Option<u64>| u16::try_from(number?).ok();
    let grpc_status = code(spec.grpc_status);
    let status = match code(spec.status) {
        Some(code) => StatusCode::from_u16(code).ok().filter(|_| (200..600).contains(&code)),
        None => grpc_status
            .and_then(http_status_for_grpc_failure)
            .or(Some(StatusCode::SERVICE_UNAVAILABLE)),
    };
    let status = status.ok_or("the status must be between 200 and 599")?;
    Ok(InjectedErrorResponse { status, grpc_status, percent: spec.percent.unwrap_or(ALL_REQUESTS) })
}
