//! Tests that authenticate tokens against stored objects, and certificates before and after they
//! expire.

use std::time::Duration;

use serde_json::{Value, json};
use skiff_store::{Draft, Store, Txn, Write};

use super::*;
use crate::pki::PkiConfig;
use crate::stored::object_keys;

struct Fixture {
    authenticator: Authenticator,
    store: Store,
    _dir: tempfile::TempDir,
}

impl Fixture {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = PkiConfig {
            data_dir: dir.path().to_owned(),
            advertise: "192.0.2.10".parse().unwrap(),
            service_ip: "10.96.0.1".parse().unwrap(),
            cluster_domain: "cluster.local".to_owned(),
            names: Vec::new(),
        };
        let pki = Pki::open(config, &[]).unwrap();
        let store = Store::memory().await.unwrap();
        let objects = Objects::new(store.clone());
        let authenticator = Authenticator::new(objects, Arc::new(pki), "cluster.local");
        let fixture = Self { authenticator, store, _dir: dir };
        fixture.store_with_spec("serviceaccounts", "bot", "sa-1", json!({})).await;
        fixture.store_with_spec("pods", "p", "pod-1", json!({ "serviceAccountName": "bot" })).await;
        fixture
    }

    async fn store_with_spec(&self, resource: &str, name: &str, uid: &str, spec: Value) {
        let object =
            json!({ "metadata": { "namespace": "a", "name": name, "uid": uid }, "spec": spec });
        self.store_object(resource, name, &object).await;
    }

    async fn store_object(&self, resource: &str, name: &str, object: &Value) {
        let draft = Draft { bytes: object.to_string().into(), revision_at: None, encrypted: false };
        let key = object_keys::object("", resource, "a", name);
        let txn = Txn::default().write(Write::Put(key.as_str().into(), draft));
        self.store.commit(txn).await.unwrap();
    }

    async fn remove(&self, resource: &str, name: &str) {
        let key = object_keys::object("", resource, "a", name);
        let txn = Txn::default().write(Write::Delete(key.as_str().into()));
        self.store.commit(txn).await.unwrap();
    }

    fn request_token(&self, spec: Value) -> Result<String, ApiError> {
        let response = self.authenticator.request_token("a", "bot", json!({ "spec": spec }))?;
        Ok(response["status"]["token"].as_str().unwrap().to_owned())
    }

    fn authenticate(&self, token: &str, now: Timestamp) -> Result<UserInfo, ApiError> {
        let mut headers = HeaderMap::new();
        headers.insert(header::AUTHORIZATION, format!("Bearer {token}").parse().unwrap());
        self.authenticator.authenticate_at_time(&headers, &Peer::Unknown, now)
    }
}

fn spec_bound_to_pod(name: &str, uid: &str) -> Value {
    json!({ "boundObjectRef": { "apiVersion": "v1", "kind": "Pod", "name": name, "uid": uid } })
}

#[tokio::test]
async fn tokens_expire_with_account_and_pod() {
    let fixture = Fixture::new().await;
    let now = Timestamp::now();
    let plain = fixture.request_token(json!({})).unwrap();
    let of_pod = fixture.request_token(spec_bound_to_pod("p", "pod-1")).unwrap();
    let elsewhere = fixture.request_token(json!({ "audiences": ["vault"] })).unwrap();

    let user = fixture.authenticate(&of_pod, now).unwrap();
    assert_eq!(user.name, "system:serviceaccount:a:bot");
    assert_eq!(user.uid, "sa-1");
    let groups = ["system:serviceaccounts", "system:serviceaccounts:a", user::AUTHENTICATED];
    assert_eq!(user.groups, groups);
    assert_eq!(user.extra["authentication.kubernetes.io/pod-name"], ["p"]);

    let refused =
        |token: &str, now| fixture.authenticate(token, now).is_err_and(|error| error.code == 401);
    assert!(refused(&elsewhere, now), "another audience");
    assert!(refused("garbage", now));
    assert!(refused(&format!("{plain}x"), now), "modified");

    fixture.store_with_spec("pods", "p", "pod-2", json!({ "serviceAccountName": "bot" })).await;
    assert!(refused(&of_pod, now), "another pod of the same name");
    assert!(fixture.authenticate(&plain, now).is_ok());
    fixture.remove("serviceaccounts", "bot").await;
    assert!(refused(&plain, now), "the account is gone");
    fixture.store_with_spec("serviceaccounts", "bot", "sa-2", json!({})).await;
    assert!(refused(&plain, now), "another account of the same name");
}

#[tokio::test]
async fn tokens_expire_a_minute_after_their_object_starts_terminating() {
    for (resource, name, uid) in [("serviceaccounts", "bot", "sa-1"), ("pods", "p", "pod-1")] {
        let fixture = Fixture::new().await;
        let token = fixture.request_token(spec_bound_to_pod("p", "pod-1")).unwrap();
        let now = Timestamp::now();
        let metadata = json!({ "uid": uid, "deletionTimestamp": skiff_api::meta::rfc3339(now) });
        fixture.store_object(resource, name, &json!({ "metadata": metadata })).await;
        let is_valid =
            |seconds| fixture.authenticate(&token, now + Duration::from_secs(seconds)).is_ok();
        assert_eq!([58, 61].map(is_valid), [true, false], "{resource}");
    }
}

#[tokio::test]
async fn invalid_token_requests_are_refused() {
    let fixture = Fixture::new().await;
    fixture
        .store_with_spec("pods", "other", "pod-9", json!({ "serviceAccountName": "default" }))
        .await;
    let cases = [
        ("short", json!({ "expirationSeconds": 599 }), 422),
        ("long", json!({ "expirationSeconds": (1_i64 << 32) + 1 }), 422),
        ("no such pod", spec_bound_to_pod("none", "x"), 404),
        ("stale uid", spec_bound_to_pod("p", "pod-0"), 409),
        ("another account's pod", spec_bound_to_pod("other", "pod-9"), 400),
    ];
    for (name, spec, code) in cases {
        assert_eq!(fixture.request_token(spec).unwrap_err().code, code, "{name}");
    }
    let missing = fixture.authenticator.request_token("a", "none", json!({ "spec": {} }));
    assert_eq!(missing.unwrap_err().code, 404);
}

#[tokio::test]
async fn token_reviews_check_the_audience() {
    let fixture = Fixture::new().await;
    let token = fixture.request_token(json!({ "audiences": ["vault"] })).unwrap();
    let review = |audiences: Value| {
        let review = json!({ "spec": { "token": format!("{token}\n"), "audiences": audiences } });
        fixture.authenticator.review_token(review)["status"].clone()
    };
    let good = review(json!(["vault", "x"]));
    assert_eq!(good["authenticated"], true);
    assert_eq!(good["audiences"], json!(["vault"]));
    assert!(review(json!(null))["authenticated"].is_null(), "not meant for the API server");
}

#[tokio::test]
async fn invalid_certificates_are_refused_not_ignored() {
    let fixture = Fixture::new().await;
    let now = Timestamp::now();
    let nothing = HeaderMap::new();
    let authenticate =
        |peer: Peer, now| fixture.authenticator.authenticate_at_time(&nothing, &peer, now);
    let user = UserInfo::new("jane", ["dev"]);
    let not_after = now + Duration::from_secs(10);
    let peer =
        Peer::Certificate(ClientCertificate { user, id: "1".into(), issued: now, not_after });
    assert_eq!(authenticate(peer.clone(), now).unwrap().groups, ["dev", user::AUTHENTICATED]);
    assert_eq!(authenticate(peer, now + Duration::from_secs(11)).unwrap_err().code, 401, "expired");
    assert_eq!(authenticate(Peer::Refused, now).unwrap_err().code, 401);
    assert_eq!(authenticate(Peer::Unknown, now).unwrap().groups, [user::UNAUTHENTICATED]);
}

#[tokio::test]
async fn a_token_in_a_secret_is_valid_while_the_secret_holds_it() {
    let fixture = Fixture::new().await;
    let account = json!({ "metadata": { "namespace": "a", "name": "bot", "uid": "sa-1" } });
    let pki = &fixture.authenticator.pki;
    let token = secret_token::issue(pki, &serde_json::from_value(account).unwrap(), "s").unwrap();
    let claims = json!({
        "iss": "kubernetes/serviceaccount",
        "kubernetes.io/serviceaccount/namespace": "a",
        "kubernetes.io/serviceaccount/secret.name": "s",
        "kubernetes.io/serviceaccount/service-account.name": "bot",
        "kubernetes.io/serviceaccount/service-account.uid": "sa-1",
        "sub": "system:serviceaccount:a:bot",
    });
    assert_eq!(pki.service_account().verify(&token), Some(claims));
    let authenticate = || fixture.authenticate(&token, "2100-01-01T00:00:00Z".parse().unwrap());
    assert!(authenticate().is_err(), "no Secret");
    let suspended =
        json!({ "labels": { "kubernetes.io/legacy-token-invalid-since": "2026-01-01" } });
    for (metadata, stored_token, is_valid) in [
        (json!({}), "another", false),
        (json!({ "deletionTimestamp": "2100-01-01T00:00:00Z" }), &token, false),
        (suspended, &token, false),
        (json!({}), &token, true),
    ] {
        let stored_token = k8s_openapi::ByteString(stored_token.into());
        fixture
            .store_object(
                "secrets",
                "s",
                &json!({ "metadata": metadata, "data": { "token": stored_token } }),
            )
            .await;
        assert_eq!(authenticate().is_ok(), is_valid, "{metadata}");
    }
    let issuer = fixture.authenticator.issuer();
    for (requested, expected) in
        [(json!(["vault"]), json!(null)), (json!(["vault", issuer]), json!([issuer]))]
    {
        let review = json!({ "spec": { "token": token, "audiences": requested } });
        assert_eq!(fixture.authenticator.review_token(review)["status"]["audiences"], expected);
    }
    fixture.store_with_spec("serviceaccounts", "bot", "sa-2", json!({})).await;
    assert!(authenticate().is_err(), "another account of the same name");
}

#[tokio::test]
async fn tokens_have_a_minute_of_leeway_and_mounted_ones_last_a_year() {
    let fixture = Fixture::new().await;
    let now = Timestamp::from_second(1 << 31).unwrap();
    let at = |seconds: i64| Timestamp::from_second(now.as_second() + seconds).unwrap();
    let pod = &spec_bound_to_pod("p", "pod-1")["boundObjectRef"];
    let issuer = fixture.authenticator.issuer();
    for (seconds, object, audiences, lasts) in [
        (3607, pod, vec![], 365 * 24 * 3600),
        (3600, pod, vec![], 3600),
        (3607, &Value::Null, vec![], 3607),
        (3607, pod, vec![issuer, "vault"], 3607),
    ] {
        let spec =
            json!({"expirationSeconds": seconds, "boundObjectRef": object, "audiences": audiences});
        let response =
            fixture.authenticator.request_token_at("a", "bot", json!({"spec": spec}), now).unwrap();
        assert_eq!(response["status"]["expirationTimestamp"], at(seconds).to_string());
        let token = response["status"]["token"].as_str().unwrap();
        let valid = [-61, -59, lasts + 59, lasts + 61]
            .map(|age| fixture.authenticate(token, at(age)).is_ok());
        assert_eq!(valid, [false, true, true, false], "{spec}");
    }
}

#[tokio::test]
async fn a_token_among_websocket_protocols_counts_and_is_removed() {
    let fixture = Fixture::new().await;
    let token = BASE64_URL_SAFE_NO_PAD.encode(fixture.request_token(json!({})).unwrap());
    let token = format!("base64url.bearer.authorization.k8s.io.{token}");
    let authenticate = async |offered: String| {
        let mut headers = HeaderMap::new();
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, offered.parse().unwrap());
        let user = fixture.authenticator.authenticate_request(&mut headers, &Peer::Unknown).await;
        user.map(|user| format!("{} {:?}", user.uid, headers[header::SEC_WEBSOCKET_PROTOCOL]))
    };
    assert_eq!(authenticate(format!("a, {token}, b")).await.unwrap(), r#"sa-1 "a,b""#);
    for malformed in [format!("a,{token}!"), format!("a,{token},{token}"), token] {
        assert_eq!(authenticate(malformed).await.unwrap_err().code, 401);
    }
}

#[tokio::test]
async fn response_has_account_uid_and_token_has_name_of_missing_node() {
    let fixture = Fixture::new().await;
    fixture
        .store_with_spec("pods", "q", "q", json!({ "serviceAccountName": "bot", "nodeName": "n" }))
        .await;
    let request = json!({ "spec": spec_bound_to_pod("q", "") });
    let response = fixture.authenticator.request_token("a", "bot", request).unwrap();
    assert_eq!(response["metadata"]["uid"], "sa-1");
    let user = fixture
        .authenticate(response["status"]["token"].as_str().unwrap(), Timestamp::now())
        .unwrap();
    assert_eq!(user.extra["authentication.kubernetes.io/node-name"], ["n"]);
    assert!(!user.extra.contains_key("authentication.kubernetes.io/node-uid"));
}
