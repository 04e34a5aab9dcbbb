//! Applies the guards of a pod's port to a request.

use bytes::Bytes;
use http::StatusCode;
use http::header::CONTENT_TYPE;

use crate::message::Refusal;
use crate::request::Request;
use crate::table::traffic::Guards;

/// Checks the mode and the rules. Every refusal has Envoy's body, which tutorials look for.
pub(crate) fn check_access_rules(guards: Guards<'_>, request: &Request) -> Result<(), Refusal> {
    let caller = request.peer.caller();
    let verdict = guards
        .admit_connection(&caller)
        .and_then(|()| guards.authorize_request(&caller, &request.head, &request.claims));
    verdict.map_err(|denial| Refusal {
        body: Some(Bytes::from_static(b"RBAC: access denied")),
        ..Refusal::new(StatusCode::FORBIDDEN, denial).with_header(CONTENT_TYPE, "text/plain".into())
    })
}
