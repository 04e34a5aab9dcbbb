//! Checks the health of masters, so that a node's load balancer can choose a healthy master.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use skiff_client::failover::LoadBalancer;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::cluster_identity::NodeClusterMembership;

const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Creates the load balancer that connects a node to the masters. It checks each master with the
/// node's credentials.
pub(crate) fn master_load_balancer(
    given: Vec<SocketAddr>,
    token: Option<&str>,
    data_dir: &Path,
    name: &str,
    cluster: Arc<NodeClusterMembership>,
) -> LoadBalancer {
    let node = (token.map(str::to_owned), data_dir.to_owned(), name.to_owned(), cluster);
    let is_healthy = move |master| {
        let (token, data_dir, name, cluster) = node.clone();
        let check = async move {
            let request = request_readyz(master, token, &data_dir, &name, cluster);
            let result = timeout(CHECK_TIMEOUT, request).await;
            let Err(error) = result.unwrap_or_else(|elapsed| Err(elapsed.into())) else {
                return true;
            };
            info!(%master, error = format!("{error:#}"), "this master is not healthy");
            false
        };
        check.boxed()
    };
    LoadBalancer::with_health_check(given, is_healthy).with_reports()
}

/// Whether one of `masters` refuses the certificate of the node in `data_dir`, as it does after a
/// revocation. A missing answer is no refusal.
pub(crate) async fn is_certificate_refused(masters: &[SocketAddr], data_dir: &Path) -> bool {
    let Ok(Some(name)) = skiff_agent::name::read(data_dir) else { return false };
    let Ok(cluster) = NodeClusterMembership::load(data_dir) else { return false };
    let requests = masters.iter().map(|master| {
        timeout(CHECK_TIMEOUT, request_readyz(*master, None, data_dir, &name, Arc::clone(&cluster)))
    });
    let answers = join_all(requests).await;
    let mut errors = answers.into_iter().filter_map(|answer| answer.ok()?.err());
    errors.any(|error| {
        let cause = error.downcast_ref::<kube::Error>();
        matches!(cause, Some(kube::Error::Api(status)) if status.code == 401)
    })
}

/// Requests a master's `/readyz`. The request uses the node's certificate, or the join token if the
/// node has not joined yet.
async fn request_readyz(
    master: SocketAddr,
    token: Option<String>,
    data_dir: &Path,
    name: &str,
    cluster: Arc<NodeClusterMembership>,
) -> anyhow::Result<()> {
    // Connect through a local proxy on a loopback address, as the node's other requests do. The
    // master's certificate is valid for the loopback address. Behind NAT, it is not valid for the
    // address that this node uses to reach the master.
    let frontend = LoadBalancer::new(vec![master]).listen().await?;
    let url = format!("https://{}", frontend.address);
    let ask = async {
        let client = match token.filter(|token| !skiff_agent::has_joined(data_dir, token)) {
            Some(token) => skiff_agent::token_client(&url, &token).await?,
            None => {
                let joined = skiff_agent::join(&url, None, data_dir, name, |_| {}).await?;
                cluster.limit_client_to_own_cluster(joined.client, &joined.server_ca_pem)
            }
        };
        let request = http::Request::get("/readyz").body(Vec::new())?;
        client.request_text(request).await?;
        anyhow::Ok(())
    };
    tokio::select! {
        asked = ask => asked,
        () = frontend.serve(CancellationToken::new()) => Ok(()),
    }
}
