//! The in-process client: a `kube::Client` that calls the service directly,
//! without a connection.

use std::convert::Infallible;

use axum::body::Body;
use http::{HeaderValue, Method, Request, Response, header};
use kube::Client;
use serde_json::Value;
use tower::{Service, ServiceExt as _, service_fn};

use crate::request::user::UserInfo;

/// A request extension that makes admission skip webhooks and admission policies. It is used for
/// the objects that the cluster itself needs. A webhook's pod may be unable to start until those
/// objects exist.
#[derive(Clone, Copy)]
pub(crate) struct SkipWebhooks;

/// Creates a client that calls `service` directly, with the identity of `user`.
pub(crate) fn new<S>(service: S, user: UserInfo, skip_webhooks: Option<SkipWebhooks>) -> Client
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send>,
    S: Clone + Send + 'static,
{
    let user_agent = user_agent_for(&user);
    let service = service_fn(move |request: Request<kube::client::Body>| {
        let mut service = service.clone();
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(user.clone());
        if let Some(skip_webhooks) = skip_webhooks {
            request.extensions_mut().insert(skip_webhooks);
        }
        request.headers_mut().entry(header::USER_AGENT).or_insert_with(|| user_agent.clone());
        async move { service.ready().await?.call(request).await }
    });
    Client::new(service, "default")
}

/// Sends a request with an optional JSON body, and returns the JSON response. A PATCH is sent as a
/// merge patch.
pub(crate) async fn send_json_request(
    client: &Client,
    method: Method,
    path: &str,
    body: Option<&Value>,
) -> Result<Value, kube::Error> {
    let media =
        if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(http::header::CONTENT_TYPE, media)
        .body(body.map(|body| body.to_string().into_bytes()).unwrap_or_default())
        .map_err(kube::Error::HttpError)?;
    client.request(request).await
}

/// Returns the `User-Agent` for an in-process user, which becomes the manager's name in
/// `managedFields`. The names are the same as in Kubernetes, because tools use them to distinguish
/// controllers from people.
fn user_agent_for(user: &UserInfo) -> HeaderValue {
    let name = match user.name.strip_prefix("system:") {
        Some("apiserver") => "kube-apiserver",
        Some(node) if node.starts_with("node:") => "kubelet",
        Some(component) => component,
        None => &user.name,
    };
    HeaderValue::from_bytes(name.as_bytes()).unwrap_or(HeaderValue::from_static("skiff"))
}

/// Treats a write as successful if it only lost a race (status 404 or 409). This means that another
/// writer has deleted, created or changed the object.
pub(crate) fn ignore_lost_race(written: Result<Value, kube::Error>) -> Result<(), kube::Error> {
    match written {
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
        written => written.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn components_have_the_user_agents_of_kubernetes() {
        let cases = [
            ("system:apiserver", "kube-apiserver"),
            ("system:kube-controller-manager", "kube-controller-manager"),
            ("system:node:worker-1", "kubelet"),
            ("admin", "admin"),
            ("\u{1}", "skiff"),
        ];
        for (user, user_agent) in cases {
            assert_eq!(user_agent_for(&UserInfo::new(user, [])), user_agent);
        }
    }
}
