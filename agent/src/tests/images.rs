//! Tests the transfer of images between nodes. An image is sent over TLS, only to nodes and the API
//! server, and together with the rule for who may use it. Each node has its own fake runtime.

use std::path::Path;
use std::sync::Arc;

use futures::StreamExt;
use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::joining::Cluster;
use super::start_agent_server;
use crate::Joined;
use crate::config::Config;
use crate::images::access::{Access, PullSecret};
use crate::images::peers::{ClusterPeers, Peers};
use crate::images::pull_records::PullRecords;
use crate::images::{ImageError, Images, Policy};
use crate::runtime::fake::FakeRuntime;
use crate::runtime::{Credentials, Runtime};

/// Starts an agent's server that offers `images` as the node `name`, and creates a Node with the
/// server's address.
async fn start_image_server(
    joined: &Joined,
    name: &str,
    dir: &Path,
    images: Images,
    cancel: &CancellationToken,
) {
    let config = Config::new(name, dir);
    let runtime = Arc::new(FakeRuntime::new());
    let (port, _task) = start_agent_server(joined, &config, runtime, images, cancel).await;
    let nodes: Api<Node> = Api::all(joined.client.clone());
    let node = serde_json::from_value(json!({ "metadata": { "name": name } })).unwrap();
    nodes.create(&PostParams::default(), &node).await.unwrap();
    let status = json!({ "status": {
        "conditions": [{ "type": "Ready", "status": "True" }],
        "addresses": [{ "type": "InternalIP", "address": "127.0.0.1" }],
        "daemonEndpoints": { "kubeletEndpoint": { "Port": port } },
    } });
    nodes.patch_status(name, &PatchParams::default(), &Patch::Merge(status)).await.unwrap();
}

/// Returns a pull secret with this UID. The UID also serves as the password, so that each secret
/// has a different one.
fn secret(uid: &str) -> PullSecret {
    let username = "u".into();
    let password = uid.into();
    let registry = "docker.io".into();
    PullSecret { uid: uid.into(), credentials: Credentials { username, password, registry } }
}

#[tokio::test]
async fn images_are_fetched_from_other_nodes() {
    let cluster = Cluster::start().await;
    let token = cluster.token().await;
    let Cluster { server, url, dir, .. } = cluster;
    let cancel = CancellationToken::new();
    let mut joined = Vec::new();
    for name in ["has", "lacks", "wants"] {
        let data = dir.path().join(name);
        joined.push(crate::join(&url, Some(&token), &data, name, |_| ()).await.unwrap());
    }
    let has = Arc::new(FakeRuntime::new());
    let lacks = Arc::new(FakeRuntime::new());
    has.add_image("web:1");
    has.add_remote_image("private:1");
    let has = Images::new(has);
    let lacks = Images::new(lacks);
    has.pull("private:1", Policy::IfNotPresent, &[secret("theirs")], &|_| ()).await.unwrap();
    start_image_server(&joined[0], "has", &dir.path().join("has"), has, &cancel).await;
    start_image_server(&joined[1], "lacks", &dir.path().join("lacks"), lacks, &cancel).await;

    let runtime = Arc::new(FakeRuntime::new());
    // The registry has another image with the name of the image that the node `has` has built.
    runtime.add_remote_image("web:1");
    let wants = dir.path().join("wants");
    let peers = ClusterPeers::new(joined[2].client.clone(), "wants", &joined[2].server_ca_pem);
    let images =
        Images::new(runtime.clone()).with_peers(Arc::new(peers), PullRecords::open(&wants));
    let pulled = images.pull("web:1", Policy::IfNotPresent, &[], &|_| ()).await.unwrap();
    assert_eq!(pulled.node_copy.as_ref().unwrap().node, "has");
    assert!(runtime.image("web:1").await.unwrap().is_some());
    assert!(
        PullRecords::open(&wants).all().contains_key("docker.io/library/web:1"),
        "it is ours to remove"
    );

    // An image that was pulled with a secret is sent only for a pod that has the same secret. The
    // receiving node keeps this restriction.
    for brought in [vec![], vec![secret("mine")]] {
        let withheld =
            images.pull("private:1", Policy::IfNotPresent, &brought, &|_| ()).await.unwrap_err();
        assert!(withheld.to_string().contains("pull secret"), "{withheld}");
    }
    assert_eq!(runtime.image("private:1").await.unwrap(), None);
    let both = [secret("mine"), secret("theirs")];
    let pulled = images.pull("private:1", Policy::IfNotPresent, &both, &|_| ()).await.unwrap();
    assert_eq!(pulled.node_copy.as_ref().unwrap().node, "has");
    assert_eq!(images.access(&pulled.image), Access::of(&[secret("theirs")]));

    let nowhere = images.pull("none:1", Policy::IfNotPresent, &[], &|_| ()).await.unwrap_err();
    assert!(
        matches!(&nowhere, ImageError::Pull { message } if message.contains("none")),
        "{nowhere}"
    );
    let digest = format!("web@sha256:{}", "a".repeat(64));
    assert!(
        images.pull(&digest, Policy::IfNotPresent, &[], &|_| ()).await.is_err(),
        "only a registry knows digests"
    );

    // Simulate a node of another cluster, which trusts a different CA.
    let other = rcgen::generate_simple_self_signed(["wants".to_owned()]).unwrap();
    let foreign = ClusterPeers::new(joined[2].client.clone(), "wants", &other.cert.pem());
    let offered = foreign
        .offers("web:1", &Access::Everybody)
        .await
        .any(|offer| async move { offer.is_ok() })
        .await;
    assert!(!offered, "an agent of another authority is not trusted");

    cancel.cancel();
    server.shutdown().await;
}
