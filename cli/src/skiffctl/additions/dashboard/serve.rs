//! Serves the browser's connections, and passes each request to the module that handles its path.

use std::convert::Infallible;
use std::path::PathBuf;
use std::rc::Rc;

use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use kube::client::Body;
use tokio::net::TcpStream;

use super::forward::Upstream;
use super::guard::AccessCheck;
use super::ports::ForwardedPorts;
use super::{actions, files, response, terminal};
use crate::skiffctl::shared::errors;

/// The maximum size of a request body. It is large, because a body may contain many manifests.
const MAX_BODY_BYTES: usize = 32 << 20;

/// What the proxy does besides checking the token.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Role {
    /// It serves its own page, and does that page's actions.
    OwnPage,
    /// It forwards all requests, as `kubectl proxy` does. So the browser gets the master's page.
    PlainProxy,
}

/// The local proxy between the browser and the API server.
pub(super) struct DashboardProxy {
    pub(super) role: Role,
    pub(super) cluster_name: serde_json::Value,
    pub(super) upstream: Upstream,
    pub(super) ports: ForwardedPorts,
    pub(super) guard: AccessCheck,
    pub(super) page_dir: Option<PathBuf>,
}

impl DashboardProxy {
    pub(super) async fn serve_browser_connection(self: Rc<Self>, stream: TcpStream) {
        let proxy = &self;
        let service = hyper::service::service_fn(move |request| async move {
            let mut response = proxy.handle_request(request).await;
            // Forbid caching, so that the browser does not write Secrets to its cache on disk.
            let no_store = HeaderValue::from_static("no-store");
            response.headers_mut().insert(header::CACHE_CONTROL, no_store);
            Ok::<_, Infallible>(response)
        });
        // The errors below are ignored, because they only mean that the browser has closed the
        // connection.
        let _ = stream.set_nodelay(true);
        let _ = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades()
            .await;
    }

    async fn handle_request(self: &Rc<Self>, request: Request<Incoming>) -> Response<Body> {
        let (parts, body) = request.into_parts();
        if let Err((status, reason)) = self.guard.authorize_request(&parts) {
            return response::error(status, reason);
        }
        let has_own_page = self.role == Role::OwnPage;
        if has_own_page
            && parts.method == Method::GET
            && let Some(name) = files::name_in(parts.uri.path())
        {
            return files::serve(name, self.page_dir.as_deref());
        }
        if parts.uri.path() == "/skiffctl/terminal" {
            let result = terminal::serve(self.upstream.session(), parts).await;
            return result.unwrap_or_else(explain_failure);
        }

        let Ok(content) = Limited::new(body, MAX_BODY_BYTES).collect().await else {
            let reason = format!("A request may contain at most {} MiB.", MAX_BODY_BYTES >> 20);
            return response::error(StatusCode::PAYLOAD_TOO_LARGE, &reason);
        };
        let content = Vec::from(content.to_bytes());
        if has_own_page && parts.method == Method::POST && parts.uri.path() == "/skiffctl" {
            // Run the action in a separate task, so that an apply continues if the user closes the
            // browser tab.
            let action = tokio::task::spawn_local(Rc::clone(self).run_action(content));
            return action.await.unwrap_or_else(|error| explain_failure(error.into()));
        }

        // The page shows its own message for this status.
        self.upstream.forward(parts, content).await.unwrap_or_else(|error| {
            let reason = format!("The master does not answer: {}", error.root_cause());
            response::error(StatusCode::BAD_GATEWAY, &reason)
        })
    }

    async fn run_action(self: Rc<Self>, body: Vec<u8>) -> Response<Body> {
        let session = self.upstream.session();
        match actions::run_dashboard_command(&session, &self.ports, &self.cluster_name, &body).await
        {
            Ok(result) => response::json(&result),
            Err(error) => explain_failure(error),
        }
    }
}

/// The response to a request that `skiffctl` could not carry out. The page has its own sentences for
/// a lost master and for a refused account, and it recognizes these failures by their status.
fn explain_failure(error: anyhow::Error) -> Response<Body> {
    let status = match errors::api_status_of(&error).map(|status| status.code) {
        Some(401) => StatusCode::UNAUTHORIZED,
        Some(403) => StatusCode::FORBIDDEN,
        // The master has no quorum, or could not finish the request in time.
        Some(503 | 504) => StatusCode::BAD_GATEWAY,
        None if error.is::<errors::Unanswered>() => StatusCode::BAD_GATEWAY,
        _ => StatusCode::UNPROCESSABLE_ENTITY,
    };
    response::error(status, &errors::format_without_error_prefix(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_of_a_failure_tells_its_kind() {
        let from_server = |code: u16| {
            let status = kube::core::Status::failure("no", "").with_code(code);
            anyhow::Error::from(kube::Error::Api(Box::new(status)))
        };
        let unanswered = anyhow::Error::from(errors::Unanswered::Unreachable {
            server: "https://master".into(),
            cause: "tls handshake eof".into(),
        });
        for (error, expected) in [
            (unanswered.context("cannot save"), StatusCode::BAD_GATEWAY),
            (from_server(503), StatusCode::BAD_GATEWAY),
            (from_server(401), StatusCode::UNAUTHORIZED),
            (from_server(403), StatusCode::FORBIDDEN),
            (from_server(500), StatusCode::UNPROCESSABLE_ENTITY),
            (anyhow::anyhow!("line 3 is wrong"), StatusCode::UNPROCESSABLE_ENTITY),
        ] {
            let description = format!("{error:#}");
            assert_eq!(explain_failure(error).status(), expected, "{description}");
        }
    }
}
