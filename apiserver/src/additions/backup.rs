//! Serves `GET /skiff/v1/backup`: the whole store as one file.
//!
//! The path is Skiff's own, not part of the Kubernetes API. It needs the verb
//! `get` on this non-resource URL; of the default roles only `cluster-admin` has
//! it. The backup is one revision and is generated while it is sent: it blocks no
//! writes, and a slow client only costs its connection.
//!
//! Secrets are encrypted in the backup as on disk. Everything else is plain text.

use axum::body::Body;
use http::{HeaderValue, Response, header};
use skiff_store::Store;

pub use super::restored::{hold_volume, is_just_restored, reset_volumes};
use crate::error::ApiError;

/// Path of the backup. Stable: other versions of `skiff backup` use it.
pub const PATH: &str = "/skiff/v1/backup";

/// Starts a backup that contains all acknowledged writes.
pub(crate) async fn stream_backup(store: &Store) -> Result<Response<Body>, ApiError> {
    let backup = store.backup().await?;
    let mut response = Response::new(Body::from_stream(futures::stream::iter(backup)));
    let content_type = HeaderValue::from_static("application/octet-stream");
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    Ok(response)
}
