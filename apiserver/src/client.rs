//! The in-process client: a `kube::Client` that calls the service directly,
//! without a connection.

use axum::body::Body;
use http::{HeaderValue, Request, header};
use tower::{Service as _, ServiceExt as _, service_fn};

use crate::registry::Reviewed;
use crate::request_handler::ApiService;
use crate::user::UserInfo;

/// A client that acts as `user`.
pub(crate) fn client(service: ApiService, user: UserInfo) -> kube::Client {
    build(service, user, None)
}

/// A client for the objects that the cluster itself needs. Webhooks and admission policies
/// are not asked about its requests: a webhook's pod may not start without these objects.
pub(crate) fn unreviewed(service: ApiService, user: UserInfo) -> kube::Client {
    build(service, user, Some(Reviewed))
}

fn build(service: ApiService, user: UserInfo, reviewed: Option<Reviewed>) -> kube::Client {
    let program = program_of(&user);
    let service = service_fn(move |request: Request<kube::client::Body>| {
        let mut service = service.clone();
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(user.clone());
        if let Some(reviewed) = reviewed {
            request.extensions_mut().insert(reviewed);
        }
        request.headers_mut().entry(header::USER_AGENT).or_insert_with(|| program.clone());
        async move { service.ready().await?.call(request).await }
    });
    kube::Client::new(service, "default")
}

/// The program name of a user in managed fields. These are upstream's names, by
/// which tools tell controllers from people.
fn program_of(user: &UserInfo) -> HeaderValue {
    let name = match user.name.strip_prefix("system:") {
        Some("apiserver") => "kube-apiserver",
        Some(node) if node.starts_with("node:") => "kubelet",
        Some(component) => component,
        None => &user.name,
    };
    HeaderValue::from_str(name).unwrap_or(HeaderValue::from_static("skiff"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn components_have_upstreams_program_names() {
        let cases = [
            ("system:apiserver", "kube-apiserver"),
            ("system:kube-controller-manager", "kube-controller-manager"),
            ("system:node:worker-1", "kubelet"),
            ("admin", "admin"),
            ("\u{1}", "skiff"),
        ];
        for (user, program) in cases {
            assert_eq!(program_of(&UserInfo::new(user, [])), program);
        }
    }
}
