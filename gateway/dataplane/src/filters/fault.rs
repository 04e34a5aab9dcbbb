//! Injected delays and errors. They precede the route's time-out and retries, so the client sees them.

use bytes::Bytes;
use http::header::CONTENT_TYPE;

use crate::message::{GRPC_STATUS, Refusal};
use crate::table::Policy;
use crate::table::traffic::Fault;

pub(crate) async fn inject(policy: &Policy, fault: &Fault) -> Result<(), Refusal> {
    let strikes = |percent: f64| rand::random::<f64>() < percent / 100.0;
    if let Some(delay) = fault.delay.as_ref().filter(|delay| strikes(delay.percent)) {
        tokio::time::sleep(delay.duration).await;
    }
    let Some(abort) = fault.abort.as_ref().filter(|abort| strikes(abort.percent)) else {
        return Ok(());
    };
    let mut refusal = Refusal::new(abort.status, format!("fault injected by {}", policy.name));
    // Tutorials look for Envoy's text.
    refusal.body = Some(Bytes::from_static(b"fault filter abort"));
    refusal.headers.extend(abort.grpc_status.map(|code| (GRPC_STATUS, code.into())));
    Err(refusal.with(CONTENT_TYPE, "text/plain".into()))
}
