//! Keeps a node from following another cluster by accident. `skiff move-node` moves a node to
//! another cluster on purpose.
//!
//! A node removes the pods that its master does not know. It must therefore not follow a new
//! cluster that was bootstrapped with the same keys. The node remembers the cluster's
//! [id](cluster_id) from its first response, and sends that id in every request. To the rest of the
//! node, a master of another cluster looks like a failed master. The pods keep running, and the
//! load balancer tries the other masters.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use clap::Args;
use http::{Request, Response, StatusCode};
use kube::Client;
use kube::client::Body;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use skiff_apiserver::cluster_id::{self, Stamp};
use skiff_util::files::Access;
use tokio::sync::Notify;
use tower::BoxError;

use crate::skiff::args::DATA_DIR;
use crate::skiff::files::none_if_not_found;
use crate::skiff::supervise::Supervisor;

/// The file in the data directory that records the id of the node's cluster.
const CLUSTER_ID_FILE: &str = "agent/pki/cluster-id.json";

/// Tracks which cluster a running node belongs to.
pub(crate) struct NodeClusterMembership {
    data_dir: PathBuf,
    state: Mutex<MembershipState>,
    moved: Notify,
}

struct MembershipState {
    recorded: Option<Record>,
    /// If a master of a different cluster answers this node, an error is logged. This is the id of
    /// the last such cluster, so that the error is not logged again for every request.
    reported: String,
}

#[derive(Serialize, Deserialize)]
struct Record {
    id: String,
    /// The hash of the cluster's CA certificate. If the node later joins a cluster with another CA,
    /// the hash differs, and the saved cluster `id` is ignored.
    ca: String,
}

/// The error that restarts the agent after `skiff move-node`. A restart is needed, because the
/// agent's caches and settings belong to the former cluster.
#[derive(Debug, thiserror::Error)]
#[error("this node was moved to another cluster")]
pub(crate) struct NodeMovedToOtherCluster;

/// The error for a response that does not name the master's cluster.
#[derive(Debug, thiserror::Error)]
#[error("cannot find out which cluster the master serves: its response ({0}) does not say")]
struct UnknownCluster(StatusCode);

impl NodeClusterMembership {
    pub(crate) fn load(data_dir: &Path) -> anyhow::Result<Arc<Self>> {
        let state = Mutex::new(MembershipState {
            recorded: Record::read(data_dir)?,
            reported: String::new(),
        });
        Ok(Arc::new(Self { data_dir: data_dir.to_owned(), state, moved: Notify::new() }))
    }

    /// Wraps a client that trusts `ca_pem`. The returned client replaces every response from
    /// another cluster with the status 503.
    pub(crate) fn limit_client_to_own_cluster(
        self: &Arc<Self>,
        client: Client,
        ca_pem: &str,
    ) -> Client {
        let cluster = Arc::clone(self);
        let ca = skiff_apiserver::pki::pin(ca_pem.as_bytes());
        let send = move |request: Request<Body>| {
            let cluster = Arc::clone(&cluster);
            let client = client.clone();
            let ca = ca.clone();
            async move { cluster.send_request_and_verify_cluster_id(client, ca, request).await }
        };
        Client::new(tower::service_fn(send), "default")
    }

    /// Adds a task that restarts the daemon after the node was moved to another cluster.
    pub(crate) fn restart_when_node_changes_cluster(self: Arc<Self>, supervisor: &mut Supervisor) {
        supervisor.spawn_cancellable("node", async move {
            Err(self.wait_until_node_changes_cluster().await.into())
        });
    }

    /// Waits until this node has been moved to another cluster. That is the case when the user has
    /// run `skiff move-node`, and a master of the new cluster has answered a request.
    async fn wait_until_node_changes_cluster(&self) -> NodeMovedToOtherCluster {
        self.moved.notified().await;
        tracing::warn!("{NodeMovedToOtherCluster}, restarting");
        NodeMovedToOtherCluster
    }

    async fn send_request_and_verify_cluster_id(
        &self,
        client: Client,
        ca: String,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, BoxError> {
        let wanted = self.state.lock().cluster_id_for_ca(&ca).unwrap_or(cluster_id::ANY).parse()?;
        request.headers_mut().insert(cluster_id::HEADER, wanted);
        let mut response = client.send(request).await?;
        let id = match Stamp::read(response.headers()) {
            Some(stamp) => stamp.cluster,
            None if matches!(response.status().as_u16(), 401 | 500..) => return Ok(response),
            // Do not pass this response on. The caller would trust a list of pods, or take a 404 as
            // proof that its object is gone.
            None => return Err(UnknownCluster(response.status()).into()),
        };
        if let Err(refusal) = self.accept_cluster(Record { id, ca }) {
            let message = refusal.to_string();
            let status = json!({"status": "Failure", "reason": "ServiceUnavailable", "code": 503, "message": message});
            *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
            *response.body_mut() = status.to_string().into_bytes().into();
        }
        Ok(response)
    }

    /// Checks that a master belongs to this node's cluster, and fails if it does not. `found`
    /// identifies the master's cluster. If the node does not belong to any cluster yet, it saves
    /// `found` as its cluster.
    fn accept_cluster(&self, found: Record) -> anyhow::Result<()> {
        let mut state = self.state.lock();
        let Some(own_id) = state.cluster_id_for_ca(&found.ca) else {
            // If the cluster's id cannot be saved to disk, log a warning and continue. A node must
            // be able to start on a full disk, because only a running node can free disk space.
            if let Err(error) = found.save(&self.data_dir) {
                tracing::warn!(
                    "cannot save the cluster's id, so the next start will not know the node's \
                     cluster: {error:#}"
                );
            }
            state.recorded = Some(found);
            return Ok(());
        };
        if own_id == found.id {
            return Ok(());
        }
        let message = format!(
            "this node belongs to the cluster {own_id}, and the master serves another cluster with \
             the same keys. Restore that master from a backup, or let it join the other masters. \
             To move the node there instead, which removes its pods and keeps the files of its \
             volumes, run `skiff move-node {} --data-dir {}`",
            found.id,
            skiff_util::advice::quote(&self.data_dir)
        );
        if matches!(Record::read(&self.data_dir), Ok(Some(saved)) if saved.id == found.id) {
            self.moved.notify_one();
        } else if state.reported != found.id {
            tracing::error!("{message}");
            state.reported = found.id;
        }
        bail!(message)
    }
}

impl MembershipState {
    fn cluster_id_for_ca(&self, ca: &str) -> Option<&str> {
        let record = self.recorded.as_ref().filter(|record| record.ca == ca)?;
        Some(record.id.as_str())
    }
}

impl Record {
    fn read(data_dir: &Path) -> anyhow::Result<Option<Self>> {
        let file = data_dir.join(CLUSTER_ID_FILE);
        let Some(text) = none_if_not_found(&file, std::fs::read(&file))? else { return Ok(None) };
        serde_json::from_slice(&text).map(Some).with_context(|| {
            let file = file.display();
            format!(
                "{file} is damaged; if you delete it, the node follows the first master that \
                 answers"
            )
        })
    }

    fn save(&self, data_dir: &Path) -> anyhow::Result<()> {
        let file = data_dir.join(CLUSTER_ID_FILE);
        let text = serde_json::to_vec(self)?;
        // The node of `skiff up` stores no client certificate, so nothing else creates this
        // directory.
        let dir = file.parent().unwrap_or(data_dir);
        let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        created
            .and_then(|()| skiff_util::files::replace(&file, &text, Access::Public))
            .with_context(|| format!("cannot write {}", file.display()))
    }
}

/// Arguments of `skiff move-node`.
#[derive(Debug, Args)]
pub(crate) struct MoveArgs {
    /// Id of the new cluster, as the agent's log shows it
    ///
    /// The id is the UID of the new cluster's namespace kube-system.
    #[arg(value_name = "CLUSTER_ID", value_parser = parse_cluster_id)]
    id: String,
    /// Data directory of the node [default: that of the installed service, or else /var/lib/skiff]
    #[arg(long, value_name = "DIR", env = "SKIFF_DATA_DIR", default_value = DATA_DIR)]
    #[arg(hide_default_value = true)]
    pub(crate) data_dir: PathBuf,
}

fn parse_cluster_id(text: &str) -> anyhow::Result<String> {
    let is_uid =
        text.len() == 36 && text.chars().all(|letter| letter == '-' || letter.is_ascii_hexdigit());
    is_uid.then(|| text.to_lowercase()).context("expected the UID of the namespace kube-system")
}

/// Implements `skiff move-node`: saves the id of the node's new cluster in the data directory. A
/// running agent is not notified. It checks the saved id whenever a master of an unexpected cluster
/// answers, and restarts if that master's cluster has this id.
pub(crate) fn move_node_to_other_cluster(
    MoveArgs { id, data_dir }: MoveArgs,
) -> anyhow::Result<()> {
    let Some(former) = Record::read(&data_dir)? else {
        bail!(
            "{} has no node that remembers a cluster; give the agent's data directory with \
             --data-dir",
            data_dir.display()
        );
    };
    Record { id: id.clone(), ca: former.ca }.save(&data_dir)?;
    println!(
        "skiff: this node moves from the cluster {} to {id}. If its agent still reaches a \
         master of the former cluster, restart the agent",
        former.id
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// Returns a client for a fake master, which responds to every request with an empty body. The
    /// response names the cluster `id`, if there is one.
    fn fake_master(id: Option<&'static str>) -> Client {
        let answer = move |_: Request<Body>| async move {
            let mut response = Response::builder();
            if let Some(id) = id {
                response = response.header(cluster_id::HEADER, format!("{id} 1 1"));
            }
            response.body(Body::empty())
        };
        Client::new(tower::service_fn(answer), "default")
    }

    #[tokio::test]
    async fn a_node_follows_only_its_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let start = || NodeClusterMembership::load(dir.path()).unwrap();
        let ask = async |node: &Arc<NodeClusterMembership>, id, ca| {
            let client = node.limit_client_to_own_cluster(fake_master(Some(id)), ca);
            client.request_text(Request::new(Vec::new())).await.map_err(|error| error.to_string())
        };
        let move_it = || {
            move_node_to_other_cluster(MoveArgs { id: "new".into(), data_dir: dir.path().into() })
        };
        move_it().unwrap_err();
        ask(&start(), "first", "ca").await.unwrap();

        let node = start();
        assert!(ask(&node, "new", "ca").await.unwrap_err().contains("`skiff move-node new "));
        ask(&node, "first", "ca").await.unwrap();
        assert!(node.wait_until_node_changes_cluster().now_or_never().is_none());

        move_it().unwrap();
        ask(&node, "new", "ca").await.expect_err("only after the restart");
        assert!(node.wait_until_node_changes_cluster().now_or_never().is_some());
        ask(&start(), "first", "ca").await.unwrap_err();
        ask(&start(), "new", "ca").await.unwrap();
        ask(&start(), "third", "another ca").await.expect("joined by a token");

        std::fs::write(dir.path().join(CLUSTER_ID_FILE), "").unwrap();
        assert!(NodeClusterMembership::load(dir.path()).is_err());
    }

    #[tokio::test]
    async fn a_response_that_names_no_cluster_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let node = NodeClusterMembership::load(dir.path()).unwrap();
        let client = node.limit_client_to_own_cluster(fake_master(None), "ca");
        let error = client.request_text(Request::new(Vec::new())).await.unwrap_err();
        assert!(error.to_string().contains("which cluster the master serves"), "{error}");
    }
}
