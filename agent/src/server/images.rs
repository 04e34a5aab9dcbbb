//! Lists, loads and removes images for the API server (`skiffctl image`), and sends
//! them to other nodes.

use std::{convert::Infallible, sync::Arc};

use axum::{
    Json,
    body::Body,
    extract::{Query, State},
    http::{HeaderMap, HeaderName, StatusCode, header},
    response::{IntoResponse, Response},
};
use futures::StreamExt;
use serde::Deserialize;
use serde_json::json;

use super::backend::{Backend, BackendError};
use crate::images::access::Access;
use crate::images::normalized;
use crate::images::peers::ACCESS_HEADER;
use crate::runtime::RuntimeError;

type SharedBackend = Arc<dyn Backend>;

/// Query with an image name.
#[derive(Debug, Deserialize)]
pub(super) struct Named {
    name: String,
}

impl Named {
    /// The name with its tag. Invalid names are rejected here.
    fn normalized_name(&self) -> Result<String, BackendError> {
        normalized(&self.name).ok_or_else(|| {
            BackendError::BadState(format!("{:?} is not the name of an image", self.name))
        })
    }
}

/// `GET /images`.
pub(super) async fn list_images(
    State(node): State<SharedBackend>,
) -> Result<Response, BackendError> {
    let images = node.images().all().await?;
    let items: Vec<_> = images
        .iter()
        .map(|image| json!({"id": image.id, "names": image.tags, "size": image.size}))
        .collect();
    Ok(Json(json!({ "images": items })).into_response())
}

/// `GET /images/tar?name=…` returns a tar of `docker save`, if pods with the secrets in
/// [`ACCESS_HEADER`] may use the image.
pub(super) async fn export_image(
    State(node): State<SharedBackend>,
    Query(named): Query<Named>,
    headers: HeaderMap,
) -> Result<Response, BackendError> {
    let name = named.normalized_name()?;
    let images = node.images();
    let Some(image) = images.now(&name).await? else {
        return Err(BackendError::NotFound(format!("no image {name:?} on this node")));
    };
    let access = images.access(&image);
    let access_header = headers.get(ACCESS_HEADER).and_then(|value| value.to_str().ok());
    let Ok(pod_access) = access_header.unwrap_or_default().parse::<Access>();
    if !access.permits(&pod_access) {
        let message = "it came with an image pull secret that this pod does not bring";
        return Err(BackendError::Forbidden(message.into()));
    }
    let tar = images.save(&name).await?;
    let response_headers = [
        (header::CONTENT_TYPE, "application/x-tar".to_owned()),
        (HeaderName::from_static(ACCESS_HEADER), access.to_string()),
    ];
    Ok((response_headers, Body::from_stream(tar)).into_response())
}

/// `POST /images` with a tar of `docker save`. The response starts at once, because
/// loading may take longer than the client's time-out; its only line contains the
/// result.
pub(super) async fn load_images(State(node): State<SharedBackend>, body: Body) -> Response {
    let loading = async move {
        let pieces = body.into_data_stream().map(|piece| {
            piece.map_err(|error| RuntimeError::Refused(format!("the image broke off: {error}")))
        });
        let outcome = match node.images().load(Box::pin(pieces)).await {
            Ok(loaded) => json!({ "loaded": loaded }),
            Err(error) => json!({ "error": error.to_string() }),
        };
        Ok::<_, Infallible>(format!("{outcome}\n"))
    };
    let response_body = Body::from_stream(futures::stream::once(loading));
    ([(header::CONTENT_TYPE, "application/json")], response_body).into_response()
}

/// `DELETE /images?name=…`.
pub(super) async fn remove_image(
    State(node): State<SharedBackend>,
    Query(named): Query<Named>,
) -> Result<Response, BackendError> {
    let name = named.normalized_name()?;
    if !node.images().is_pulling(&name) && node.images().now(&name).await?.is_none() {
        return Err(BackendError::NotFound(format!("no image {name:?} on this node")));
    }
    node.images().remove(&name).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}
