//! Sends request bodies of the wrong JSON type to every kind and subresource, and checks that none
//! causes a server error.

use axum::body::Body;
use http::Method;

use super::samples::{Sample, load_samples, version_and_kind};
use crate::common::start;

const WRONG_BODIES: [&str; 9] = [
    "[]",
    "1",
    "\"x\"",
    "null",
    "{}",
    r#"{"metadata":1}"#,
    r#"{"spec":1}"#,
    r#"{"metadata":[]}"#,
    r#"{"status":1}"#,
];

const OBJECT_MEDIA_TYPES: [&str; 3] =
    ["application/json", "application/yaml", "application/vnd.kubernetes.protobuf"];

const PATCH_MEDIA_TYPES: [&str; 4] = [
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
    "application/apply-patch+yaml",
];

/// The subresources that the test skips, because the server forwards their request bodies instead
/// of decoding them.
const STREAMING_SUBRESOURCES: [&str; 5] = ["log", "exec", "attach", "portforward", "proxy"];

#[tokio::test]
async fn bodies_of_the_wrong_type_are_refused() {
    let server = start().await;
    let mut sent = 0;
    for sample in load_samples() {
        let resource = sample.resource;
        let collection = Sample::collection_path(resource);
        // Ignore the response. Some samples cannot be created, because they depend on objects that
        // do not exist.
        server.post(&collection, sample.object.clone()).await;
        let object_uri = format!("{collection}/{}", sample.name());
        let served =
            resource.subresources.iter().filter(|sub| !STREAMING_SUBRESOURCES.contains(&sub.name));
        let mut targets: Vec<(String, &str)> = served
            .flat_map(|sub| {
                sub.verbs.iter().map(|verb| (format!("{object_uri}/{}", sub.name), *verb))
            })
            .collect();
        // Also send the wrong bodies to the object itself: as an update, as a patch and as
        // `DeleteOptions`.
        targets.extend([
            (object_uri.clone(), "update"),
            (object_uri.clone(), "patch"),
            (object_uri, "delete"),
        ]);
        for (uri, verb) in targets {
            let (method, media): (_, &[&str]) = match verb {
                "create" => (Method::POST, &OBJECT_MEDIA_TYPES),
                "update" => (Method::PUT, &OBJECT_MEDIA_TYPES),
                "delete" => (Method::DELETE, &OBJECT_MEDIA_TYPES),
                "patch" => (Method::PATCH, &PATCH_MEDIA_TYPES),
                _ => continue,
            };
            for media in media {
                for body in WRONG_BODIES {
                    let uri = format!("{uri}?fieldManager=x&dryRun=All");
                    let body = match media.ends_with("protobuf") {
                        // Wrap the body in Kubernetes' protobuf envelope, where the encoded object
                        // belongs.
                        true => [b"k8s\0\x12", &[body.len() as u8][..], body.as_bytes()].concat(),
                        false => body.into(),
                    };
                    let what =
                        format!("{} {verb} {uri} {media} {body:?}", version_and_kind(resource));
                    let headers = [("content-type", *media)];
                    let answer =
                        server.send(method.clone(), &uri, &headers, Body::from(body)).await;
                    assert!(answer.code < 500, "{what}: {} {}", answer.code, answer.body);
                    if answer.code >= 400 {
                        assert_eq!(answer.body["kind"], "Status", "{what}: {}", answer.body);
                    }
                    sent += 1;
                }
            }
        }
    }
    assert!(sent > 5000, "the test sent only {sent} requests, which is fewer than expected");
}
