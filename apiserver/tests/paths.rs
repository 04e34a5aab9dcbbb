//! Tests the routing of the paths that do not refer to a resource, such as `/healthz`.

use axum::body::Body;
use http::{Method, header};
use skiff_apiserver::user::UserInfo;

use crate::common::start;

#[tokio::test]
async fn each_path_has_its_methods_and_ignores_slashes_at_its_end() {
    let server = start().await;
    let cases = [
        (Method::GET, "/", 200),
        (Method::GET, "/version/", 200),
        (Method::GET, "//version", 200),
        (Method::GET, "/healthz", 200),
        (Method::HEAD, "/healthz", 200),
        (Method::GET, "/healthz//", 200),
        (Method::GET, "//healthz", 200),
        (Method::GET, "/livez/ping/", 200),
        (Method::GET, "/livez/unknown", 404),
        (Method::POST, "/readyz", 405),
        (Method::GET, "/metrics/", 200),
        (Method::GET, "//metrics", 404),
        (Method::GET, "/metrics/state", 200),
        (Method::GET, "/openid/v1/jwks", 200),
        (Method::GET, "/ui", 302),
        (Method::GET, "/ui/", 200),
        (Method::GET, "/ui/index.html", 200),
        (Method::GET, "/ui/index.html/", 404),
        (Method::GET, "/skiff/v1/masters/self", 200),
        (Method::GET, "/skiff/v1/members/", 200),
        (Method::PUT, "/skiff/v1/members", 405),
        (Method::DELETE, "/skiff/v1/members/x", 400),
        (Method::GET, "/skiff/v1/membersonly", 404),
        (Method::POST, "/skiff/v1/join", 400),
        (Method::GET, "/skiff/v1/join", 404),
        (Method::PUT, "/skiff/v1/join", 405),
        (Method::GET, "/skiff/v1/key", 200),
        (Method::HEAD, "/skiff/v1/key", 405),
        (Method::GET, "/unknown", 404),
        (Method::POST, "/unknown", 405),
        (Method::OPTIONS, "*", 405),
    ];
    for (method, path, expected) in cases {
        let name = format!("{method} {path}");
        let answer = server.send(method, path, &[], Body::empty()).await;
        assert_eq!(answer.code, expected, "{name}: {}", answer.body);
        assert!(!answer.headers.contains_key(header::ALLOW), "{name}");
    }
}

#[tokio::test]
async fn the_router_sets_no_content_length() {
    let server = start().await;
    let answer = server.get("/unknown").await;
    assert_eq!((answer.code, answer.headers.get(header::CONTENT_LENGTH)), (404, None));
}

#[tokio::test]
async fn authorization_comes_before_the_path_and_the_method_are_checked() {
    let server = start().await;
    let user = UserInfo::new("nobody", ["system:authenticated"]);
    for (method, path) in [
        (Method::GET, "/metrics"),
        (Method::GET, "/skiff/v1/backup/"),
        (Method::POST, "/healthz"),
        (Method::GET, "/unknown"),
    ] {
        let answer = server.send_as(user.clone(), method, path, &[], Body::empty()).await;
        assert_eq!(answer.code, 403, "{path}");
    }
}
