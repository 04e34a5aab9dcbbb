//! Ends a watch or a stream when its client loses access.
//!
//! A request is checked when it arrives, but a watch, an `exec` session or a followed log can stay
//! open for days. So the server repeats the authentication and the authorization of such a request
//! whenever their result may have changed. A client that still has access notices nothing.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Fuse, FusedFuture as _};
use http::request::Parts;
use http::{HeaderMap, Response, StatusCode, header};
use http_body::{Body as _, Frame, SizeHint};
use jiff::Timestamp;
use parking_lot::Mutex;
use skiff_util::clock::WallTimer;

use super::{ServerState, is_long_running};
use crate::authn::Peer;
use crate::authn::impersonation::impersonate;
use crate::request::info::RequestInfo;
use crate::stream::is_upgrade;

/// The shortest time between two checks of one request. It limits the cost of a burst of changes.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Everything that is needed to check a request again.
pub(super) struct OpenRequest {
    info: RequestInfo,
    peer: Arc<Peer>,
    /// The headers with the client's token, and with the user that the client impersonates.
    headers: HeaderMap,
}

impl OpenRequest {
    /// Returns `None` if the request needs no further checks. That is so if its response is short,
    /// or if it comes from a component in this process.
    pub(super) fn remember(info: &RequestInfo, parts: &Parts) -> Option<Box<Self>> {
        // The dashboard and the traces are streams too, although their paths are not resources.
        // An aggregated API can upgrade a request for any path.
        if info.is_resource_request && !is_long_running(info) && !is_upgrade(&parts.headers) {
            return None;
        }
        let peer = Arc::clone(parts.extensions.get::<Arc<Peer>>()?);
        Some(Box::new(Self { info: info.clone(), peer, headers: parts.headers.clone() }))
    }
}

impl ServerState {
    /// Makes `response` end when the client of `request` loses access.
    pub(super) fn end_response_with_access(
        self: &Arc<Self>,
        request: Box<OpenRequest>,
        mut response: Response<Body>,
    ) -> Response<Body> {
        let is_tunnel = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        let is_complete = response.body().size_hint().exact().is_some();
        if is_complete && !is_tunnel && !is_long_running(&request.info) {
            return response;
        }
        let is_watch = request.info.verb == "watch";
        let waiting = Arc::clone(self).wait_until_access_is_lost(request);
        let access = Access(Arc::new(Mutex::new(waiting.boxed().fuse())));
        if is_tunnel {
            // The data of an upgraded connection does not pass through the body. So the code that
            // serves the connection has to end it.
            response.extensions_mut().insert(access);
            return response;
        }
        response.map(|body| Body::new(CheckedBody { body, access, is_watch }))
    }

    async fn wait_until_access_is_lost(self: Arc<Self>, request: Box<OpenRequest>) {
        let changes = self.authorizer.policy_cache().changes();
        let mut permissions = changes.permissions.subscribe();
        let mut token_objects = changes.token_objects.subscribe();
        let mut revocations = self.authenticator.pki.revocation_changes();
        let has_token = request.headers.contains_key(header::AUTHORIZATION);
        loop {
            let timer = WallTimer::start();
            // The future of a check is large, and is needed only for a moment.
            if !Box::pin(self.has_access(&request)).await {
                return;
            }
            let expiry = self.authenticator.next_expiry(&request.headers, &request.peer);
            let next_check = tokio::time::sleep(MIN_CHECK_INTERVAL);
            tokio::select! {
                _ = permissions.changed() => {}
                _ = revocations.changed() => {}
                _ = token_objects.changed(), if has_token => {}
                () = timer.wait_until(expiry.unwrap_or(Timestamp::MAX)) => {}
            }
            next_check.await;
        }
    }

    async fn has_access(&self, request: &OpenRequest) -> bool {
        let check = async {
            let sender = self.authenticator.authenticate(&request.headers, &request.peer)?;
            let user = impersonate(&self.authorizer, sender, &request.headers).await?;
            self.authorize(&user, &request.info, None).await
        };
        check.await.is_ok()
    }
}

/// A client's access to an open watch or stream.
#[derive(Clone)]
pub(crate) struct Access(Arc<Mutex<Fuse<BoxFuture<'static, ()>>>>);

impl Access {
    /// Whether the client has lost its access. If not, the task of `context` is woken when this
    /// may have changed.
    pub(crate) fn is_lost(&self, context: &mut Context<'_>) -> bool {
        let mut waiting = self.0.lock();
        waiting.is_terminated() || waiting.poll_unpin(context).is_ready()
    }
}

/// The error that breaks a stream whose client has lost access.
pub(crate) fn access_lost_error() -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::PermissionDenied, "the client has lost its access")
}

/// A response body that ends when its client loses access.
struct CheckedBody {
    body: Body,
    access: Access,
    is_watch: bool,
}

impl http_body::Body for CheckedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if !self.access.is_lost(context) {
            return Pin::new(&mut self.body).poll_frame(context);
        }
        // A watch may end at any time, and its client then learns the reason from its next request.
        // Any other response must fail, so that a part is not mistaken for the whole.
        let error = (!self.is_watch).then(|| axum::Error::new(access_lost_error()));
        Poll::Ready(error.map(Err))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
