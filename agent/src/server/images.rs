//! The routes for container images. The API server uses them to list, load and remove images for
//! `skiffctl image`. Other nodes use them to fetch images.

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
use crate::images::peers::{ACCESS_HEADER, COPY_HEADER, Ownership};
use crate::runtime::RuntimeError;

type SharedBackend = Arc<dyn Backend>;

/// The query string of a request that refers to one image by name.
#[derive(Debug, Deserialize)]
pub(super) struct Named {
    name: String,
}

impl Named {
    /// Returns the image name, with the tag `latest` added if it has no tag or digest. Fails if the
    /// name is invalid.
    fn normalized_name(&self) -> Result<String, BackendError> {
        normalized(&self.name).ok_or_else(|| {
            BackendError::BadState(format!("{:?} is not a valid image name", self.name))
        })
    }
}

/// Handles `GET /images`, which lists the images on this node.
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

/// Handles `GET /images/tar?name=…`, which returns an image in the format of `docker save`. The
/// image is sent only if a pod with the secrets in [`ACCESS_HEADER`] may use it.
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
        let message = "the image was pulled with an image pull secret that this pod does not have";
        return Err(BackendError::Forbidden(message.into()));
    }
    let tar = images.save(&name).await?;
    let response_headers = [
        (header::CONTENT_TYPE, "application/x-tar".to_owned()),
        (HeaderName::from_static(ACCESS_HEADER), access.to_string()),
    ];
    Ok((response_headers, Body::from_stream(tar)).into_response())
}

/// Handles `GET /images/own?name=…`, which succeeds if this node has the image, and the user has
/// built or loaded it on a node.
pub(super) async fn confirm_own_image(
    State(node): State<SharedBackend>,
    Query(named): Query<Named>,
) -> Result<Response, BackendError> {
    let name = named.normalized_name()?;
    Ok(match node.images().ownership(&name).await? {
        Some(Ownership::Original) => StatusCode::NO_CONTENT.into_response(),
        Some(Ownership::Copy) => (StatusCode::NO_CONTENT, [(COPY_HEADER, "true")]).into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    })
}

/// Handles `POST /images`, which loads images from an archive in the format of `docker save`.
///
/// The response starts immediately, because loading may take longer than the client's timeout. The
/// response body is a single line with the result, which is sent when loading has finished.
pub(super) async fn load_images(State(node): State<SharedBackend>, body: Body) -> Response {
    let loading = async move {
        let pieces = body.into_data_stream().map(|piece| {
            piece.map_err(|error| {
                RuntimeError::Refused(format!("the upload of the image was interrupted: {error}"))
            })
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

/// Handles `DELETE /images?name=…`, which removes an image from this node.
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
