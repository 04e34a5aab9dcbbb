//! Keeps a node in its cluster; `skiff move-node` puts it into another.
//!
//! A node removes the pods that its master does not know, so it must not follow a cluster that
//! was founded anew with the same keys. It remembers the [id](cluster_id) in its first response,
//! and names it in every request. To the rest of the node, a master of another cluster is one
//! that fails: pods keep running, and the load balancer tries the others.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use clap::Parser;
use http::{Request, Response, StatusCode};
use k8s_openapi::api::core::v1::Namespace;
use kube::Client;
use kube::client::Body;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use skiff_apiserver::cluster_id::{self, Stamp};
use skiff_client::Api;
use skiff_files::Access;
use tokio::sync::Notify;
use tower::BoxError;

use crate::skiff::args::DATA_DIR;
use crate::skiff::files::none_if_not_found;
use crate::skiff::supervise::Supervisor;

/// The file in the data directory.
const CLUSTER_ID_FILE: &str = "agent/pki/cluster-id.json";

/// The cluster of a running node.
pub(crate) struct NodeCluster {
    data_dir: PathBuf,
    state: Mutex<MembershipState>,
    moved: Notify,
}

struct MembershipState {
    recorded: Option<Record>,
    /// The other cluster that was logged last.
    reported: String,
}

#[derive(Serialize, Deserialize)]
struct Record {
    id: String,
    /// Hash of the CA. A join with the token of another CA makes the record void.
    ca: String,
}

/// Restarts the agent: its caches and settings are those of the former cluster.
#[derive(Debug, thiserror::Error)]
#[error("this node was moved to another cluster")]
pub(crate) struct NodeMoved;

impl NodeCluster {
    pub(crate) fn load(data_dir: &Path) -> anyhow::Result<Arc<Self>> {
        let state = Mutex::new(MembershipState {
            recorded: Record::read(data_dir)?,
            reported: String::new(),
        });
        Ok(Arc::new(Self { data_dir: data_dir.to_owned(), state, moved: Notify::new() }))
    }

    /// Wraps a client that trusts `ca_pem`, so that other clusters answer it only with 503.
    pub(crate) fn restrict_client(self: &Arc<Self>, client: Client, ca_pem: &str) -> Client {
        let cluster = Arc::clone(self);
        let ca = skiff_apiserver::pki::pin(ca_pem.as_bytes());
        let send = move |request: Request<Body>| {
            let cluster = Arc::clone(&cluster);
            let client = client.clone();
            let ca = ca.clone();
            async move { cluster.send_and_check_cluster(client, ca, request).await }
        };
        Client::new(tower::service_fn(send), "default")
    }

    /// Restarts the daemon after a move.
    pub(crate) fn restart_when_moved(self: Arc<Self>, supervisor: &mut Supervisor) {
        supervisor
            .spawn_cancellable("node", async move { Err(self.wait_until_moved().await.into()) });
    }

    /// Waits until a master answers for the cluster that `skiff move-node` has named.
    async fn wait_until_moved(&self) -> NodeMoved {
        self.moved.notified().await;
        tracing::warn!("{NodeMoved}, restarting");
        NodeMoved
    }

    async fn send_and_check_cluster(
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
            // A master of an earlier release ignores the header.
            None => {
                let system = Api::<Namespace>::all(client).get("kube-system").await;
                // As text: the caller would take a 404 for that of its own request.
                let system = system.map_err(|error| format!("unknown cluster: {error}"))?;
                system.metadata.uid.unwrap_or_default()
            }
        };
        if let Err(refusal) = self.accept_cluster(Record { id, ca }) {
            let message = refusal.to_string();
            let status = json!({"status": "Failure", "reason": "ServiceUnavailable", "code": 503, "message": message});
            *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
            *response.body_mut() = status.to_string().into_bytes().into();
        }
        Ok(response)
    }

    /// Accepts the cluster of a response if it is the node's own, or its first.
    fn accept_cluster(&self, found: Record) -> anyhow::Result<()> {
        let mut state = self.state.lock();
        let Some(own_id) = state.cluster_id_for_ca(&found.ca) else {
            // A node must start on a full disk, because it makes room.
            if let Err(error) = found.save(&self.data_dir) {
                tracing::warn!("the next start will not know the node's cluster: {error:#}");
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
            skiff_advice::quote(&self.data_dir)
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
            format!("{file} is damaged; without it the node follows the first master that answers")
        })
    }

    fn save(&self, data_dir: &Path) -> anyhow::Result<()> {
        let file = data_dir.join(CLUSTER_ID_FILE);
        let text = serde_json::to_vec(self)?;
        // The node of `skiff up` has no identity, so nothing else creates this directory.
        let dir = file.parent().unwrap_or(data_dir);
        let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        created
            .and_then(|()| skiff_files::replace(&file, &text, Access::Public))
            .with_context(|| format!("cannot write {}", file.display()))
    }
}

/// Move this node to a new cluster that has the same CA; its pods are removed, and the files of its
/// volumes stay
#[derive(Debug, Parser)]
#[command(name = "move-node")]
pub(crate) struct MoveArgs {
    /// Id of the new cluster: the UID of its namespace kube-system, which the agent's log shows
    #[arg(value_name = "CLUSTER_ID", value_parser = parse_cluster_id)]
    id: String,
    /// Data directory of the node [default: the installed one's, else /var/lib/skiff]
    #[arg(long, value_name = "DIR", env = "SKIFF_DATA_DIR", default_value = DATA_DIR)]
    #[arg(hide_default_value = true)]
    pub(crate) data_dir: PathBuf,
}

fn parse_cluster_id(text: &str) -> anyhow::Result<String> {
    let is_uid =
        text.len() == 36 && text.chars().all(|letter| letter == '-' || letter.is_ascii_hexdigit());
    is_uid.then(|| text.to_lowercase()).context("expected the UID of the namespace kube-system")
}

/// Records the new cluster. A running agent reads the record when a master refuses it.
pub(crate) fn move_node(MoveArgs { id, data_dir }: MoveArgs) -> anyhow::Result<()> {
    let Some(former) = Record::read(&data_dir)? else {
        bail!(
            "{} has no node that remembers a cluster; name the agent's directory with --data-dir",
            data_dir.display()
        );
    };
    Record { id: id.clone(), ca: former.ca }.save(&data_dir)?;
    println!(
        "skiff: this node moves from the cluster {} to {id}. If its agent still reaches a master \
         of the former one, restart it",
        former.id
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// A master that answers every request with its `kube-system`.
    fn fake_master(id: &'static str, sends_stamp: bool) -> Client {
        let answer = move |_: Request<Body>| async move {
            let mut response = Response::builder();
            if sends_stamp {
                response = response.header(cluster_id::HEADER, format!("{id} 1 1"));
            }
            let system = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"uid": id}});
            response.body(Body::from(system.to_string().into_bytes()))
        };
        Client::new(tower::service_fn(answer), "default")
    }

    #[tokio::test]
    async fn a_node_follows_only_its_cluster_under_new_and_old_masters() {
        for sends_stamp in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            let start = || NodeCluster::load(dir.path()).unwrap();
            let ask = async |node: &Arc<NodeCluster>, id, ca| {
                let client = node.restrict_client(fake_master(id, sends_stamp), ca);
                client
                    .request_text(Request::new(Vec::new()))
                    .await
                    .map_err(|error| error.to_string())
            };
            let move_it = || move_node(MoveArgs { id: "new".into(), data_dir: dir.path().into() });
            move_it().unwrap_err();
            ask(&start(), "first", "ca").await.unwrap();

            let node = start();
            assert!(ask(&node, "new", "ca").await.unwrap_err().contains("`skiff move-node new "));
            ask(&node, "first", "ca").await.unwrap();
            assert!(node.wait_until_moved().now_or_never().is_none());

            move_it().unwrap();
            ask(&node, "new", "ca").await.expect_err("only after the restart");
            assert!(node.wait_until_moved().now_or_never().is_some());
            ask(&start(), "first", "ca").await.unwrap_err();
            ask(&start(), "new", "ca").await.unwrap();
            ask(&start(), "third", "another ca").await.expect("joined by a token");

            std::fs::write(dir.path().join(CLUSTER_ID_FILE), "").unwrap();
            assert!(NodeCluster::load(dir.path()).is_err());
        }
    }
}
