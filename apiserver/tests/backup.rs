//! Tests `GET /skiff/v1/backup`: which users may download a backup, and what the backup contains.

use crate::common::configmap;
use axum::body::Body;
use http::{Method, Request};
use http_body_util::BodyExt as _;
use serde_json::json;
use skiff_apiserver::backup::PATH;
use skiff_apiserver::user::UserInfo;

#[tokio::test]
async fn only_administrators_get_a_complete_backup() {
    let server = crate::common::start().await;
    for n in 0..200 {
        let uri = "/api/v1/namespaces/default/configmaps";
        server.post(uri, configmap(&format!("map-{n}"))).await.expect(201);
    }
    let secret = json!({"metadata": {"name": "s"}, "stringData": {"word": "TOP-SECRET"}});
    server.post("/api/v1/namespaces/default/secrets", secret).await.expect(201);

    let response = server.raw(Request::get(PATH).body(Body::empty()).unwrap()).await;
    assert_eq!(response.status(), 200);
    let file = response.into_body().collect().await.unwrap().to_bytes();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    std::fs::write(&path, &file).unwrap();
    let contents = skiff_store::inspect(&path).unwrap();
    assert_eq!(contents.revision, server.store.revision());
    assert_eq!(contents.keys, server.store.snapshot().len() as u64);
    let backup_contains = |text: &str| memchr::memmem::find(&file, text.as_bytes()).is_some();
    // A Secret's data is Base64-encoded, so search for the Base64 form of `TOP-SECRET`.
    assert!(
        backup_contains("map-199") && !backup_contains("VE9QLVNFQ1JFVA"),
        "secrets stay encrypted"
    );

    let node = UserInfo::new("system:node:a", ["system:nodes", "system:authenticated"]);
    for user in [node, UserInfo::new("jane", ["system:authenticated"])] {
        let answer = server.send_as(user, Method::GET, PATH, &[], Body::empty()).await;
        assert_eq!(answer.code, 403, "{answer:?}");
    }
    server.post(PATH, json!({})).await.expect(405);
}

#[tokio::test]
async fn only_masters_get_the_volumes_of_a_scheduled_backup() {
    let server = crate::common::start().await;
    let path = "/skiff/v1/backup/volumes";
    let master = || UserInfo::new(skiff_apiserver::pki::PEER_USER, ["system:authenticated"]);
    let administrator = UserInfo::new("jane", ["system:masters", "system:authenticated"]);
    for (user, query, code) in
        [(master(), "", 200), (master(), "?volume=db", 404), (administrator, "", 403)]
    {
        let uri = format!("{path}{query}");
        let answer = server.send_as(user, Method::GET, &uri, &[], Body::empty()).await;
        assert_eq!(answer.code, code, "{answer:?}");
    }
}
