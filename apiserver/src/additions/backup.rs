//! Serves `GET /skiff/v1/backup`, which returns a backup of the whole store as one file.
//!
//! This path is not part of the Kubernetes API. The user needs the verb `get` on this non-resource
//! URL. Among the default roles, only `cluster-admin` has this permission.
//!
//! The backup shows the store at one revision, and is generated while it is sent. It therefore
//! blocks no writes, and a slow client only occupies its own connection.
//!
//! Secrets are encrypted in the backup in the same way as on disk. Everything else is plain text.

use axum::body::Body;
use http::{HeaderValue, Response, header};
use skiff_store::Store;

pub use super::restored::{is_just_restored, reset_volumes};
use crate::error::ApiError;

/// The URL path of the backup. It must not change, because other versions of `skiff backup` use it.
pub const PATH: &str = "/skiff/v1/backup";

/// Returns a response that streams a backup. The backup contains all acknowledged writes.
pub(crate) async fn stream_backup(store: &Store) -> Result<Response<Body>, ApiError> {
    let backup = store.backup().await?;
    let mut response = Response::new(Body::from_stream(futures::stream::iter(backup)));
    let content_type = HeaderValue::from_static("application/octet-stream");
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    Ok(response)
}
