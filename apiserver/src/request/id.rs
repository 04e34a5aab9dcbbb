//! Request ids. One id appears in the response, the audit log, traces, and the logs of
//! API server and agent. Its header is upstream's `Audit-ID`.

use http::{HeaderMap, HeaderName, HeaderValue};

pub(crate) const REQUEST_ID_HEADER: HeaderName = HeaderName::from_static("audit-id");

/// Greatest length of a client's id.
const MAX_ID_LENGTH: usize = 64;

tokio::task_local! {
    /// The id of the request that this task serves.
    pub(crate) static CURRENT: HeaderValue;
}

/// Returns the client's id, or adds a new one to the headers.
pub(crate) fn ensure_request_id(headers: &mut HeaderMap) -> HeaderValue {
    let is_usable =
        |id: &&HeaderValue| (1..=MAX_ID_LENGTH).contains(&id.len()) && id.to_str().is_ok();
    if let Some(given) = headers.get(REQUEST_ID_HEADER).filter(is_usable) {
        return given.clone();
    }
    // `Uuid::new_v4` would make a system call.
    let uuid = uuid::Builder::from_random_bytes(rand::random::<u128>().to_ne_bytes()).into_uuid();
    let id =
        HeaderValue::from_str(uuid.hyphenated().encode_lower(&mut uuid::Uuid::encode_buffer()))
            .unwrap_or(HeaderValue::from_static("unknown"));
    // A full map stays as it is.
    let _ = headers.try_insert(REQUEST_ID_HEADER, id.clone());
    id
}

/// Adds the current request's id to a request that it causes.
pub(crate) fn propagate_request_id(headers: &mut HeaderMap) {
    // Background tasks have no id.
    let _ = CURRENT.try_with(|id| headers.try_insert(REQUEST_ID_HEADER, id.clone()));
}
