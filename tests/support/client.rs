//! Creates an API client that talks to one specific API server of a cluster.

use std::path::Path;

use kube::config::{KubeConfigOptions, Kubeconfig};

/// Returns a client that connects to the URL `server` (`https://…`) with the credentials of
/// `kubeconfig`. The client never retries, so each result belongs to exactly one request.
pub async fn client_of(kubeconfig: &Path, server: &str) -> kube::Client {
    let file = Kubeconfig::read_from(kubeconfig).expect("the kubeconfig");
    let config = kube::Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await;
    let mut config = config.expect("a configuration");
    config.cluster_url = server.parse().expect("a URL");
    config.default_retry = false;
    kube::Client::try_from(config).expect("a client")
}
