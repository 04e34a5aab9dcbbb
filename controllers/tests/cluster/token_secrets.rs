//! Tests the Secrets that contain ServiceAccount tokens, from their creation until their tokens
//! become invalid.

use k8s_openapi::api::authentication::v1::TokenReview;
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use serde_json::json;

use crate::{Cluster, eventually, typed};

async fn create_token_secret(secrets: &Api<Secret>, name: &str, account: &str) {
    let secret = typed(json!({
        "metadata": { "name": name, "annotations": { "kubernetes.io/service-account.name": account } },
        "type": "kubernetes.io/service-account-token",
    }));
    secrets.create(&PostParams::default(), &secret).await.unwrap();
}

async fn wait_for_token(secrets: &Api<Secret>, name: &str) -> String {
    eventually("a token", || async {
        String::from_utf8(secrets.get(name).await.unwrap().data?.remove("token")?.0).ok()
    })
    .await
}

async fn is_token_valid(cluster: &Cluster, token: &str) -> bool {
    let review: TokenReview = typed(json!({ "spec": { "token": token } }));
    let review = Api::all(cluster.client.clone()).create(&PostParams::default(), &review).await;
    review.unwrap().status.unwrap().authenticated == Some(true)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_lasts_as_long_as_its_secret_and_its_account() {
    let mut cluster = Cluster::start().await;
    let secrets: Api<Secret> = Api::namespaced(cluster.client.clone(), "default");
    let accounts: Api<ServiceAccount> = Api::namespaced(cluster.client.clone(), "default");
    let robot = typed(json!({ "metadata": { "name": "robot" }, "secrets": [{ "name": "a" }] }));
    let uid = accounts.create(&PostParams::default(), &robot).await.unwrap().uid().unwrap();
    create_token_secret(&secrets, "a", "robot").await;
    let first = wait_for_token(&secrets, "a").await;
    for (name, account) in [("b", "robot"), ("lost", "nobody"), ("odd", "robot?a b")] {
        create_token_secret(&secrets, name, account).await;
    }
    assert!(is_token_valid(&cluster, &first).await);
    let used = eventually("the label of the last use", || async {
        let secret = secrets.get("a").await.unwrap();
        secret.labels().contains_key("kubernetes.io/legacy-token-last-used").then_some(secret)
    })
    .await;
    assert_eq!(used.annotations()["kubernetes.io/service-account.uid"], uid);
    let data = used.data.unwrap();
    assert_eq!(data["ca.crt"].0, b"a CA");
    assert_eq!(data["namespace"].0, b"default");

    let rotate = Patch::Merge(json!({ "data": { "token": null } }));
    secrets.patch("a", &PatchParams::default(), &rotate).await.unwrap();
    let second = wait_for_token(&secrets, "a").await;
    assert!(is_token_valid(&cluster, &second).await && !is_token_valid(&cluster, &first).await);

    secrets.delete("a", &DeleteParams::default()).await.unwrap();
    assert!(!is_token_valid(&cluster, &second).await);
    eventually("the account lists no Secret", || async {
        accounts.get("robot").await.unwrap().secrets.unwrap_or_default().is_empty().then_some(())
    })
    .await;

    let is_deleted = async |name| secrets.get_opt(name).await.unwrap().is_none().then_some(());
    for name in ["lost", "odd"] {
        eventually("a Secret without an account is deleted", || is_deleted(name)).await;
    }

    // Delete and recreate the ServiceAccount while no controllers are running.
    let third = wait_for_token(&secrets, "b").await;
    cluster.stop_controllers().await;
    accounts.delete("robot", &DeleteParams::default()).await.unwrap();
    accounts.create(&PostParams::default(), &robot).await.unwrap();
    assert!(!is_token_valid(&cluster, &third).await);
    create_token_secret(&secrets, "c", "robot").await;
    cluster.start_controllers();
    eventually("the old account's Secret is deleted", || is_deleted("b")).await;
    wait_for_token(&secrets, "c").await;
    accounts.delete("robot", &DeleteParams::default()).await.unwrap();
    eventually("a Secret is deleted with its account", || is_deleted("c")).await;
    cluster.stop().await;
}
