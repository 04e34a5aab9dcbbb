//! Checks a request against the access rules of a pod's port in the mesh.

use bytes::Bytes;
use http::StatusCode;
use http::header::CONTENT_TYPE;

use crate::message::RequestRefusal;
use crate::request::Request;
use crate::table::policy::Guards;

/// Checks a request against the mutual TLS mode and the authorization rules. A rejected request
/// always gets the same response body as in Envoy, because tutorials look for that text.
pub(crate) fn check_access_rules(
    guards: Guards<'_>,
    request: &Request,
) -> Result<(), RequestRefusal> {
    let caller = request.peer.caller();
    let verdict = guards
        .admit_connection(&caller)
        .and_then(|()| guards.authorize_request(&caller, &request.head, &request.claims));
    verdict.map_err(|denial| RequestRefusal {
        body: Some(Bytes::from_static(b"RBAC: access denied")),
        ..RequestRefusal::new(StatusCode::FORBIDDEN, denial)
            .with_header(CONTENT_TYPE, "text/plain".into())
    })
}
