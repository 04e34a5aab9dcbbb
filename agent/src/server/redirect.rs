//! Redirects a client that has left out the slash at the end of a path, as the kubelet does.

use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};

/// Answers with a redirect to the same path and query, with a slash added to the path.
pub(super) async fn redirect_to_trailing_slash(uri: Uri) -> Response {
    // The location is relative, so that it also works behind the API server's proxy. A name with a
    // colon gets the prefix `./`, because a client would take it as the scheme of a URL.
    let last_segment = uri.path().rsplit('/').next().unwrap_or_default();
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let prefix = if last_segment.contains(':') { "./" } else { "" };
    let location = format!("{prefix}{last_segment}/{query}");
    (StatusCode::MOVED_PERMANENTLY, [(header::LOCATION, location.into_bytes())]).into_response()
}
