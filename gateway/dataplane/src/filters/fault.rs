//! Fault injection: delays requests, or fails them on purpose.
//!
//! Faults are injected before the route's timeout and retries apply, so the client always sees
//! them.

use bytes::Bytes;
use http::header::CONTENT_TYPE;

use crate::message::{GRPC_STATUS, RequestRefusal};
use crate::table::Policy;
use crate::table::policy::FaultInjection;

pub(crate) async fn inject_fault(
    policy: &Policy,
    fault: &FaultInjection,
) -> Result<(), RequestRefusal> {
    let is_affected = |percent: f64| rand::random::<f64>() < percent / 100.0;
    if let Some(delay) = fault.delay.as_ref().filter(|delay| is_affected(delay.percent)) {
        tokio::time::sleep(delay.duration).await;
    }
    let Some(abort) = fault.abort.as_ref().filter(|abort| is_affected(abort.percent)) else {
        return Ok(());
    };
    let mut refusal =
        RequestRefusal::new(abort.status, format!("fault injected by {}", policy.name));
    // The body is the same as in Envoy, because tutorials look for this text.
    refusal.body = Some(Bytes::from_static(b"fault filter abort"));
    refusal.headers.extend(abort.grpc_status.map(|code| (GRPC_STATUS, code.into())));
    Err(refusal.with_header(CONTENT_TYPE, "text/plain".into()))
}
