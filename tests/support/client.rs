//! Client of one API server of a cluster.

use std::path::Path;

use kube::config::{KubeConfigOptions, Kubeconfig};

/// A client for the user of `kubeconfig` at one of the cluster's servers, `https://…`.
/// It never retries, so each result belongs to one request.
pub async fn client_of(kubeconfig: &Path, server: &str) -> kube::Client {
    let file = Kubeconfig::read_from(kubeconfig).expect("the kubeconfig");
    let config = kube::Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await;
    let mut config = config.expect("a configuration");
    config.cluster_url = server.parse().expect("a URL");
    config.default_retry = false;
    kube::Client::try_from(config).expect("a client")
}
