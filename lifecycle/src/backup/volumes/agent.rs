//! Reads and writes the files of a volume, through requests to the agent of the volume's node.
//!
//! The API server forwards these requests to the agent.

use std::io::Write;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use futures::TryStreamExt;
use http::{Request, Response, header, request};
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::client::Body;
use kube::{Client, ResourceExt};
use serde_json::Value;
use skiff_api::volume_transfer::{Report, TRAILER_BYTES, Transfer, url};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;
use tokio_util::io::StreamReader;

/// If an agent sends nothing for this long, the connection counts as lost. A working agent reports
/// its progress twice a second.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// A callback that receives the number of bytes that have been transferred so far.
type ProgressCallback<'a> = &'a (dyn Fn(u64) + Sync);

/// A failure that an agent has reported at the end of a transfer.
#[derive(Debug, thiserror::Error)]
#[error("node {node}: {cause}")]
pub(crate) struct TransferFailure {
    node: String,
    cause: String,
}

// An agent's report contains only the text of the cause, and the agents of 0.1.6 must be understood
// during a rolling upgrade. So these two phrases are part of the protocol.
impl TransferFailure {
    /// Whether a pod still has the volume mounted.
    pub(crate) fn is_volume_in_use(&self) -> bool {
        self.cause.contains("still uses")
    }

    /// Whether the files do not fit into the volume, or on the node's disk.
    pub(crate) fn is_lack_of_space(&self) -> bool {
        self.cause.contains("No space")
    }
}

/// A client for the agent of one node. All its requests are about one volume.
pub struct Agent {
    client: Client,
    node: String,
    volume: String,
}

impl Agent {
    /// Creates a client for `volume` on `node`. Fails if the node is not ready, because each
    /// request to such a node would take a long time to fail.
    pub fn new(client: &Client, node: &Node, volume: &PersistentVolume) -> anyhow::Result<Self> {
        ensure!(skiff_api::node::is_ready(node), "node {} is not ready", node.name_any());
        Ok(Self { client: client.clone(), node: node.name_any(), volume: volume.name_any() })
    }

    /// Returns the approximate size of the volume's files in bytes. The result is zero only if the
    /// volume has no files.
    pub async fn usage(&self) -> anyhow::Result<u64> {
        self.send_request_and_await_final_status(
            Request::get(self.action_url("/usage", None)),
            &|_| {},
        )
        .await
    }

    /// Whether the volume has any file on this node. Unlike [`Self::usage`], this does not visit
    /// all files.
    pub async fn has_files(&self) -> anyhow::Result<bool> {
        Ok(self
            .send_request_and_await_final_status(
                Request::get(self.action_url("/hasFiles", None)),
                &|_| {},
            )
            .await?
            > 0)
    }

    /// Tells this node to copy the volume from the node that has it now, and to sync the copy to
    /// disk. Returns the number of bytes that were copied.
    pub async fn fetch(
        &self,
        transfer: &Transfer,
        progress: ProgressCallback<'_>,
    ) -> anyhow::Result<u64> {
        self.send_request_and_await_final_status(
            Request::put(self.action_url("/fetch", Some(transfer))),
            progress,
        )
        .await
    }

    /// Deletes the copy of the volume that a move has left on this node.
    pub async fn remove_copy(&self) -> anyhow::Result<()> {
        self.send_request_and_await_final_status(
            Request::delete(self.action_url("/copy", None)),
            &|_| {},
        )
        .await
        .map(drop)
    }

    /// Writes the volume's files to `out` as a tar file, and returns the file's size. The files
    /// come from the snapshot with this ID. Without a snapshot, the export fails if a file changes.
    /// The error is an [`std::io::Error`] only if writing to `out` has failed.
    pub async fn export(
        &self,
        snapshot: Option<&str>,
        out: &mut dyn Write,
        progress: ProgressCallback<'_>,
    ) -> anyhow::Result<u64> {
        let query = snapshot.map(|id| format!("?snapshot={id}")).unwrap_or_default();
        let url = format!("{}{query}", self.action_url("/tar", None));
        let response = self.send_request(Request::get(url)).await?;
        let mut pieces = response.into_body().into_data_stream();
        let mut unwritten = Vec::<u8>::new();
        let mut written = 0;
        while let Ok(Ok(Some(piece))) = timeout(SILENCE_TIMEOUT, pieces.try_next()).await {
            unwritten.extend_from_slice(&piece);
            // Do not write the last bytes yet, because they may not belong to the tar file. After
            // the tar file, an agent of release 0.1.6 may send a list of changed files. Every agent
            // ends with a status report.
            let ready = unwritten.len().saturating_sub(2 * TRAILER_BYTES);
            out.write_all(&unwritten[..ready])?;
            unwritten.drain(..ready);
            written += ready as u64;
            progress(written);
        }
        let (last, report) = unwritten.split_at(unwritten.len().saturating_sub(TRAILER_BYTES));
        let bytes = written + last.len() as u64;
        match serde_json::from_slice(report) {
            Ok(Report::Done(sent)) if sent == bytes => {}
            Ok(Report::Failed(cause)) => bail!(TransferFailure { node: self.node.clone(), cause }),
            _ => return Err(self.connection_lost_error()),
        }
        // The agent's final status report has been removed from the data. The bytes before it are
        // either the end of the tar file, or a list of files that changed during the export. The
        // tar file ends with zeros, and the list ends with spaces.
        ensure!(
            !last.ends_with(b" "),
            "node {} cannot pause pods until you upgrade Skiff there, and these files changed \
             while they were being copied: {}",
            self.node,
            String::from_utf8_lossy(last.trim_ascii_end())
        );
        out.write_all(last)?;
        Ok(bytes)
    }

    /// Sends a tar archive to the agent, which unpacks it as the volume's new content. Returns the
    /// length of the archive. Returns `None` if the agent has refused the archive because the
    /// volume already contains files.
    pub async fn import(
        &self,
        transfer: &Transfer,
        overwrite: bool,
        mut archive: impl AsyncRead + Unpin,
        progress: ProgressCallback<'_>,
    ) -> anyhow::Result<Option<u64>> {
        let url = format!("{}&overwrite={overwrite}", self.action_url("/import", Some(transfer)));
        let request = Request::post(url).header(header::CONNECTION, "Upgrade");
        let response = self.send_request(request.header(header::UPGRADE, "tcp")).await?;
        let (input, mut output) =
            tokio::io::split(TokioIo::new(hyper::upgrade::on(response).await?));
        let send = async {
            let mut buffer = vec![0; 256 << 10];
            // If the agent stops reading the archive, ignore the write error. The agent sends the
            // reason in its status report, which `read_reports` receives.
            while let count @ 1.. = archive.read(&mut buffer).await? {
                if output.write_all(&buffer[..count]).await.is_err() {
                    break;
                }
            }
            let _ = output.shutdown().await;
            std::io::Result::Ok(())
        };
        tokio::select! {
            Err(error) = send => Err(anyhow!("cannot read the archive: {error}")),
            result = self.read_reports(input, progress) => result,
        }
    }

    /// Sends a request to the agent, and waits for the final report. Returns the number of bytes in
    /// that report.
    async fn send_request_and_await_final_status(
        &self,
        request: request::Builder,
        progress: ProgressCallback<'_>,
    ) -> anyhow::Result<u64> {
        let body = self.send_request(request).await?.into_body().into_data_stream();
        let reports = StreamReader::new(TryStreamExt::map_err(body, std::io::Error::other));
        self.read_reports(reports, progress)
            .await?
            .context("the volume has data already, so the node did not replace its files")
    }

    /// Reads the agent's progress reports until the final report arrives. Returns the number of
    /// bytes in the final report. Returns `None` if the agent has changed nothing because the
    /// volume already contains files.
    async fn read_reports(
        &self,
        reports: impl AsyncRead + Unpin,
        progress: ProgressCallback<'_>,
    ) -> anyhow::Result<Option<u64>> {
        let mut lines = BufReader::new(reports).lines();
        while let Ok(Ok(Some(line))) = timeout(SILENCE_TIMEOUT, lines.next_line()).await {
            match serde_json::from_str(&line) {
                Ok(Report::Progress(bytes)) => progress(bytes),
                Ok(Report::Done(bytes)) => return Ok(Some(bytes)),
                Ok(Report::Kept) => return Ok(None),
                Ok(Report::Failed(cause)) => {
                    bail!(TransferFailure { node: self.node.clone(), cause })
                }
                _ => break,
            }
        }
        Err(self.connection_lost_error())
    }

    async fn send_request(&self, request: request::Builder) -> anyhow::Result<Response<Body>> {
        let request = request.body(Body::empty())?;
        let response = timeout(SILENCE_TIMEOUT, self.client.send(request))
            .await
            .map_err(|_| self.connection_lost_error())??;
        if matches!(response.status().as_u16(), 101 | 200) {
            return Ok(response);
        }
        // An error from the API server is a `Status` object, but an error from the agent is plain
        // text.
        let body = response.into_body().collect_bytes().await?;
        let status: Value = serde_json::from_slice(&body).unwrap_or_default();
        let text = String::from_utf8_lossy(&body);
        bail!("node {}: {}", self.node, status["message"].as_str().unwrap_or(&text))
    }

    fn action_url(&self, action: &str, transfer: Option<&Transfer>) -> String {
        url(&self.node, &self.volume, action, transfer)
    }

    fn connection_lost_error(&self) -> anyhow::Error {
        anyhow!("the connection to node {} broke", self.node)
    }
}
