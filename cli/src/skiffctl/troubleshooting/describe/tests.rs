//! Tests that describe whole objects. A fake API server offers the related objects.

use std::convert::Infallible;
use std::io::Write as _;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;
use skiff_api::meta;
use skiff_api::untyped::text;
use tokio::net::TcpListener;

use super::format::format_local_time;
use super::*;
use crate::skiffctl::args::{DryRun, GlobalArgs};
use crate::skiffctl::shared::discover::Kind;

/// The line between two descriptions in `pages.txt`.
const PAGE_SEPARATOR: &str = "========\n";

#[tokio::test]
async fn each_kind_has_its_page() {
    let objects = skiff_text::yaml::read_all(include_str!("testdata/objects.yaml")).unwrap();
    let objects: Vec<FoundObject> = objects.into_iter().map(with_kind).collect();
    let pages: Vec<&str> = include_str!("testdata/pages.txt").split(PAGE_SEPARATOR).collect();
    assert_eq!(objects.len(), pages.len());
    let session = connect_to_fake_server(objects.clone()).await;
    for (found, expected) in objects.iter().zip(pages) {
        let page = describe(&session, found).await;
        assert_eq!(page, in_local_time(expected), "{}:\n{page}", found.type_and_name());
    }
}

#[tokio::test]
async fn an_object_that_cannot_be_decoded_shows_all_fields() {
    let session = connect_to_fake_server(Vec::new()).await;
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": {"priority": "high"}});
    let page = describe(&session, &with_kind(pod)).await;
    assert!(page.contains("Spec:\n  Priority:  high\n"), "{page}");

    let template = describe_pod_template(&json!({"spec": {"priority": "high"}}));
    assert_eq!(template, "Pod Template:\n  Spec:\n    Priority:  high\n");
}

#[tokio::test]
async fn a_secret_that_cannot_be_decoded_shows_no_values() {
    let session = connect_to_fake_server(Vec::new()).await;
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "data": {"password": "not base64"}});
    let page = describe(&session, &with_kind(secret)).await;
    assert!(page.contains("Secret") && !page.contains("not base64"), "{page}");
}

async fn describe(session: &Session, found: &FoundObject) -> String {
    let args = DescribeArgs {
        targets: Vec::new(),
        select: SelectArgs::default(),
        show_events: true,
        chunk_size: None,
    };
    describe_object(session, found, &args).await
}

fn with_kind(object: Value) -> FoundObject {
    let kind = Kind::built_in(text(&object["apiVersion"]), text(&object["kind"])).unwrap();
    FoundObject { kind, namespace: meta::namespace(&object).to_owned(), object }
}

/// Converts the times in an expected page from UTC to this machine's time zone.
fn in_local_time(page: &str) -> String {
    let mut page = page.to_owned();
    for day in 1..=9 {
        let time: Timestamp = format!("2020-01-0{day}T00:00:00Z").parse().unwrap();
        let in_utc = time.strftime("%a, %d %b %Y 00:00:00 +0000").to_string();
        page = page.replace(&in_utc, &format_local_time(&Some(Time(time))));
    }
    page
}

async fn connect_to_fake_server(objects: Vec<FoundObject>) -> Session {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let objects = objects.clone();
            let service = hyper::service::service_fn(move |request: Request<Incoming>| {
                let body = Bytes::from(response_for(&objects, request.uri().path()).to_string());
                std::future::ready(Ok::<_, Infallible>(Response::new(Full::new(body))))
            });
            let builder = hyper::server::conn::http1::Builder::new();
            tokio::spawn(builder.serve_connection(TokioIo::new(stream), service));
        }
    });

    let kubeconfig = json!({
        "current-context": "fake",
        "contexts": [{"name": "fake", "context": {"cluster": "fake"}}],
        "clusters": [{"name": "fake", "cluster": {"server": server}}],
    });
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(kubeconfig.to_string().as_bytes()).unwrap();
    let global = GlobalArgs { kubeconfig: Some(file.path().to_owned()), ..GlobalArgs::default() };
    let _ = skiff_http::crypto_provider().install_default();
    Session::open(&global, DryRun::None).await
}

/// Returns the object or the list at `path`. Selectors are ignored.
fn response_for(objects: &[FoundObject], path: &str) -> Value {
    if let Some(found) = objects.iter().find(|found| found.path() == path) {
        return found.object.clone();
    }
    let listed = objects.iter().filter(|found| {
        found.kind.path(None) == path || found.kind.path(Some(found.namespace.as_str())) == path
    });
    let items: Vec<&Value> = listed.map(|found| &found.object).collect();
    json!({"items": items})
}
