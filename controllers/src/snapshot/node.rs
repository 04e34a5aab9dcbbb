//! Sends the steps of a snapshot to one node's agent, through the API server.

use std::fmt;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use futures::stream::BoxStream;
use futures::{AsyncBufReadExt, StreamExt};
use http::{Request, header};
use kube::Client;
use serde::Serialize;
use skiff_api::volume_snapshot::{Assignment, Outcome, Step, url};
use skiff_api::volume_transfer::Report;
use tokio::time::timeout;

/// If an agent sends nothing for this long, the connection counts as lost. A working agent reports
/// its progress twice a second.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// The remaining lines of an agent's response.
pub(crate) type Connection = BoxStream<'static, std::io::Result<String>>;

/// The error for a node whose agent does not know snapshots.
#[derive(Debug)]
pub(crate) struct TooOld(String);

impl fmt::Display for TooOld {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "node {} cannot pause its pods; upgrade Skiff there", self.0)
    }
}

/// A client for one snapshot on one node.
pub(crate) struct NodeSteps {
    client: Client,
    node: String,
    url: String,
}

impl NodeSteps {
    pub(crate) fn new(client: &Client, node: String, id: &str) -> Self {
        Self { client: client.clone(), url: url(&node, id), node }
    }

    /// Opens the snapshot on the node. The node keeps it until the connection is dropped.
    pub(crate) async fn open(&self, assignment: &Assignment) -> anyhow::Result<Connection> {
        let mut connection = self.send(&self.url, assignment).await?;
        self.read_outcome(&mut connection).await?;
        Ok(connection)
    }

    pub(crate) async fn perform(&self, steps: &[Step]) -> anyhow::Result<Outcome> {
        let mut connection = self.send(&format!("{}/steps", self.url), &steps).await?;
        self.read_outcome(&mut connection).await
    }

    async fn send(&self, url: &str, body: &(impl Serialize + Sync)) -> anyhow::Result<Connection> {
        let request = Request::put(url).header(header::CONTENT_TYPE, "application/json");
        let request = request.body(serde_json::to_vec(body)?)?;
        let response = timeout(SILENCE_TIMEOUT, self.client.request_stream(request)).await;
        match response.map_err(|_| self.connection_lost_error())? {
            Err(kube::Error::Api(status)) if status.code == 404 => bail!(TooOld(self.node.clone())),
            response => {
                let body = response.with_context(|| format!("cannot reach node {}", self.node))?;
                Ok(body.lines().boxed())
            }
        }
    }

    async fn read_outcome(&self, connection: &mut Connection) -> anyhow::Result<Outcome> {
        while let Ok(Some(Ok(line))) = timeout(SILENCE_TIMEOUT, connection.next()).await {
            match serde_json::from_str(&line) {
                Ok(Report::Progress(_)) => {}
                Ok(Report::Stepped(outcome)) => return Ok(outcome),
                Ok(Report::Failed(why)) => bail!("node {}: {why}", self.node),
                _ => break,
            }
        }
        Err(self.connection_lost_error())
    }

    fn connection_lost_error(&self) -> anyhow::Error {
        anyhow!("the connection to node {} broke", self.node)
    }
}
