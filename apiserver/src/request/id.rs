//! Gives each request an id. The same id appears in the response, the audit log, traces, and the
//! logs of the API server and the agent. As in Kubernetes, the id is sent in the `Audit-ID` header.

use http::{HeaderMap, HeaderName, HeaderValue};

pub(crate) const REQUEST_ID_HEADER: HeaderName = HeaderName::from_static("audit-id");

/// The maximum length in bytes of a request id that a client supplies.
const MAX_ID_LENGTH: usize = 64;

tokio::task_local! {
    /// The id of the request that this task serves.
    pub(crate) static CURRENT: HeaderValue;
}

/// Returns the request id that the client sent. If there is no usable id, generates a new id and
/// adds it to the headers.
pub(crate) fn ensure_request_id(headers: &mut HeaderMap) -> HeaderValue {
    let is_usable =
        |id: &&HeaderValue| (1..=MAX_ID_LENGTH).contains(&id.len()) && id.to_str().is_ok();
    if let Some(given) = headers.get(REQUEST_ID_HEADER).filter(is_usable) {
        return given.clone();
    }
    // Build the UUID from `rand`, because `Uuid::new_v4` would make a system call.
    let uuid = uuid::Builder::from_random_bytes(rand::random::<u128>().to_ne_bytes()).into_uuid();
    let id =
        HeaderValue::from_str(uuid.hyphenated().encode_lower(&mut uuid::Uuid::encode_buffer()))
            .unwrap_or(HeaderValue::from_static("unknown"));
    // Inserting fails only if the header map is full. The headers then remain unchanged.
    let _ = headers.try_insert(REQUEST_ID_HEADER, id.clone());
    id
}

/// Adds the id of the request that this task serves to the headers of an outgoing request.
pub(crate) fn propagate_request_id(headers: &mut HeaderMap) {
    // A background task has no request id, so nothing is added in that case.
    let _ = CURRENT.try_with(|id| headers.try_insert(REQUEST_ID_HEADER, id.clone()));
}
