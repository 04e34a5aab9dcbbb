//! Implements `image build`, which builds an image with Docker's API on this machine.
//!
//! Pods on this machine can use the image at once, and other nodes fetch it from this machine. If
//! this machine is not a node, the image is loaded onto the nodes after the build.

use std::io::{IsTerminal, Write};
use std::path::PathBuf;

use anyhow::{Context, anyhow, bail};
use bytes::Bytes;
use clap::Args;
use futures::StreamExt;
use http::{Method, Request, Response};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use serde_json::{Map, Value};
use skiff_agent::runtime::engine;
use skiff_agent::runtime::image_name::familiar;
use tokio::net::UnixStream;
use tokio::sync::mpsc;

use super::context::pack_build_context;
use super::{
    NodeFailures, has_latest_tag, load_archive_on_node, select_ready_nodes, warn_if_latest,
};
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::percent_encode;

/// The default path of Docker's API socket.
const DEFAULT_DOCKER_SOCKET: &str = "/var/run/docker.sock";
/// The number of chunks of the build context that can be queued for Docker. When the queue is full,
/// the thread that packs the context waits.
const MAX_QUEUED_CHUNKS: usize = 16;

/// The arguments of `skiffctl image build`.
#[derive(Debug, Args)]
pub(super) struct BuildArgs {
    /// Directory with the files for the build (the build context)
    #[arg(default_value = ".")]
    directory: PathBuf,
    /// Name of the image, such as web:1
    #[arg(short, long, required = true)]
    tag: Vec<String>,
    /// Path of the Dockerfile [default: Dockerfile in the directory]
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Set a build-time variable (ARG in the Dockerfile)
    #[arg(long, value_name = "NAME=VALUE")]
    build_arg: Vec<String>,
    /// Build only up to this stage of a multi-stage Dockerfile
    #[arg(long, value_name = "STAGE")]
    target: Option<String>,
    /// Do not use results of earlier builds
    #[arg(long)]
    no_cache: bool,
    /// Pull newer versions of the base images from the registry
    #[arg(long)]
    pull: bool,
    /// Load the image onto all ready nodes right after the build
    #[arg(long)]
    load: bool,
}

type DockerRequestBody = BoxBody<Bytes, std::io::Error>;

pub(super) async fn run(
    session: &Session,
    args: BuildArgs,
    wanted: &[String],
) -> anyhow::Result<()> {
    let query = build_query_string(&args)?;
    let (chunks_tx, chunks_rx) = mpsc::channel::<Bytes>(MAX_QUEUED_CHUNKS);
    let directory = args.directory.clone();
    let file = args.file.clone();
    let packing = tokio::task::spawn_blocking(move || {
        pack_build_context(&directory, file.as_deref(), ChunkWriter(chunks_tx))
    });
    let pieces = futures::stream::unfold(chunks_rx, |mut pieces| async {
        pieces.recv().await.map(|piece| (Ok(Frame::data(piece)), pieces))
    });
    let logins = tokio::task::spawn_blocking(super::logins::registry_config_header).await?;
    let request = Request::post(format!("/build?{query}"))
        .header("x-registry-config", logins.unwrap_or_default())
        .header(http::header::CONTENT_TYPE, "application/x-tar")
        .body(BodyExt::boxed(StreamBody::new(pieces)))?;
    let answer = send_to_docker(request).await;
    // Report an error from packing the build context first, because Docker's error would only be
    // its consequence.
    packing.await??;
    let id = follow_build_progress(answer?).await?;
    args.tag.iter().for_each(|tag| println!("{tag} built"));
    if let Err(error) = distribute_image(session, &args, wanted, &id).await {
        if args.load || !wanted.is_empty() {
            return Err(error);
        }
        eprintln!(
            "note: some nodes may lack the image, or may still have an earlier build: {error:#}"
        );
    }
    args.tag.iter().for_each(|tag| warn_if_latest(tag));
    let tag = &args.tag[0];
    let policy = if has_latest_tag(tag) { " --image-pull-policy=IfNotPresent" } else { "" };
    eprintln!("Run it with `skiffctl run {} --image={tag}{policy}`", pod_name_for_image(tag));
    Ok(())
}

/// Returns a pod name for an image: the image's name without its registry, path and tag.
fn pod_name_for_image(tag: &str) -> &str {
    let name = tag.rsplit('/').next().unwrap_or(tag);
    name.split(':').next().unwrap_or(name)
}

fn build_query_string(args: &BuildArgs) -> anyhow::Result<String> {
    let mut variables = Map::new();
    for pair in &args.build_arg {
        let (name, value) = match pair.split_once('=') {
            Some((name, value)) => (name, value.to_owned()),
            None => (
                pair.as_str(),
                std::env::var(pair).with_context(|| {
                    format!(
                        "the environment variable {pair} is not set; pass --build-arg \
                         {pair}=VALUE"
                    )
                })?,
            ),
        };
        variables.insert(name.to_owned(), value.into());
    }
    let mut query = form_urlencoded::Serializer::new(String::new());
    for tag in &args.tag {
        query.append_pair("t", tag);
    }
    query.append_pair("buildargs", &Value::from(variables).to_string());
    query.append_pair("dockerfile", super::context::DOCKERFILE);
    query.append_pair("rm", "1").append_pair("forcerm", "1");
    for (name, wanted) in [("nocache", args.no_cache), ("pull", args.pull)] {
        if wanted {
            query.append_pair(name, "1");
        }
    }
    if let Some(target) = &args.target {
        query.append_pair("target", target);
    }
    // The Docker daemon inside Skiff's container has no bridge network. So use the host's network,
    // or `RUN` steps would have no network.
    if crate::published::node_ports().is_some() {
        query.append_pair("networkmode", "host");
    }
    Ok(query.finish())
}

/// A writer that sends the chunks of the build context through a channel to the request for Docker.
struct ChunkWriter(mpsc::Sender<Bytes>);

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let sent = self.0.blocking_send(Bytes::copy_from_slice(bytes));
        // Sending fails if Docker has stopped reading the request. Docker's response then contains
        // the reason.
        sent.map_err(|_| std::io::Error::from(std::io::ErrorKind::BrokenPipe))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Sends a request to the Docker daemon on this machine. An error status in the response becomes an
/// error.
async fn send_to_docker(
    mut request: Request<DockerRequestBody>,
) -> anyhow::Result<Response<Incoming>> {
    let host = std::env::var("DOCKER_HOST").unwrap_or_default();
    let path = match host.strip_prefix("unix://") {
        Some(path) => path,
        None if host.is_empty() => DEFAULT_DOCKER_SOCKET,
        None => bail!(
            "DOCKER_HOST={host} is not a Unix socket on this machine; build the image on that \
             host, and then use `skiffctl image load`"
        ),
    };
    let stream = UnixStream::connect(path).await.with_context(|| {
        format!(
            "cannot connect to Docker at {path}; check that Docker is running and that you may \
             use this socket"
        )
    })?;
    let socket = PathBuf::from(path);
    let api = tokio::task::spawn_blocking(move || engine::negotiate(&socket)).await??;
    request.headers_mut().insert(http::header::HOST, http::HeaderValue::from_static("docker"));
    let response = skiff_http::send_once(stream, api.pin(request))
        .await
        .context("Docker closed the connection")?;
    if response.status().is_success() {
        return Ok(response);
    }
    let status = response.status();
    let body = response.into_body().collect().await?.to_bytes();
    let refusal: Value = serde_json::from_slice(&body).unwrap_or_default();
    Err(anyhow!(
        "Docker rejected the request: {}",
        refusal["message"].as_str().unwrap_or(status.as_str())
    ))
}

/// Prints the progress of a build. Returns the ID of the image.
async fn follow_build_progress(response: Response<Incoming>) -> anyhow::Result<String> {
    let mut body = response.into_body().into_data_stream();
    let mut unparsed = Vec::new();
    let mut id = String::new();
    let is_terminal = std::io::stderr().is_terminal();
    while let Some(piece) = body.next().await {
        unparsed.extend_from_slice(&piece?);
        while let Some(end) = unparsed.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = unparsed.drain(..=end).collect();
            let Ok(event) = serde_json::from_slice::<Value>(&line) else { continue };
            if let Some(message) =
                event["errorDetail"]["message"].as_str().or(event["error"].as_str())
            {
                bail!("the build failed: {message}");
            }
            if let Some(built) = event["aux"]["ID"].as_str() {
                built.clone_into(&mut id);
            }
            if let Some(text) = event["stream"].as_str() {
                skiff_util::console::write_error_verbatim(text);
            } else if let Some(status) = event["status"].as_str().filter(|_| is_terminal) {
                let line = format_status_line(status, &event["progressDetail"]);
                skiff_util::console::overwrite_error_line(&line);
            }
        }
    }
    if id.is_empty() {
        bail!("the build ended, but Docker did not report an image");
    }
    Ok(id)
}

/// Formats a status message from Docker. A step that is still in progress gets no line break, so
/// that the next message overwrites it.
fn format_status_line(status: &str, detail: &Value) -> String {
    match (detail["current"].as_f64(), detail["total"].as_f64()) {
        (None, None) => format!("{status}\n"),
        (Some(current), Some(total)) => {
            format!("{status} {:.1}MB/{:.1}MB", current / 1e6, total / 1e6)
        }
        _ => status.to_string(),
    }
}

/// Returns the ID of the image that has this tag in a node's list of images.
fn image_id_for_tag<'a>(listed: &'a Value, tag: &str) -> Option<&'a str> {
    let name = Value::from(familiar(tag));
    let is_named =
        |image: &&Value| image["names"].as_array().is_some_and(|all| all.contains(&name));
    listed["images"].as_array()?.iter().find(is_named)?["id"].as_str()
}

/// Loads the built image onto the nodes that lack it.
///
/// If one node already has the image, the other nodes can fetch it from there. The image is then
/// loaded only onto the nodes that have an earlier build, unless the user passed `--load` or
/// `--node`.
async fn distribute_image(
    session: &Session,
    args: &BuildArgs,
    wanted: &[String],
    id: &str,
) -> anyhow::Result<()> {
    let nodes = select_ready_nodes(session, wanted).await?;
    let mut missing = Vec::new();
    let mut outdated = Vec::new();
    let mut failures = NodeFailures::default();
    let mut is_on_a_node = false;
    for node in &nodes {
        let listed =
            session.get(&format!("/api/v1/nodes/{}/proxy/images", percent_encode(node))).await;
        let listed = listed.map_err(|error| {
            failures.add(format!("cannot list the images of node {node}"), &error)
        });
        let Ok(listed) = listed else { continue };
        let ids: Vec<_> = args.tag.iter().map(|tag| image_id_for_tag(&listed, tag)).collect();
        if ids.iter().any(|id_on_node| *id_on_node != Some(id)) {
            missing.push(node);
        } else {
            is_on_a_node = true;
        }
        if ids.iter().flatten().any(|id_on_node| *id_on_node != id) {
            outdated.push(node);
        }
    }
    if is_on_a_node && !args.load && wanted.is_empty() {
        missing = outdated;
    }
    if missing.is_empty() {
        return failures.into_result();
    }
    let names: Vec<String> =
        args.tag.iter().map(|tag| format!("names={}", percent_encode(tag))).collect();
    let empty: DockerRequestBody = Full::default().map_err(|never| match never {}).boxed();
    let request = Request::builder()
        .method(Method::GET)
        .uri(format!("/images/get?{}", names.join("&")))
        .body(empty)?;
    let tar = send_to_docker(request).await?.into_body().collect().await?.to_bytes();
    for node in missing {
        match load_archive_on_node(session, node, tar.clone()).await {
            Ok(loaded) => loaded.iter().for_each(|image| println!("{image} loaded on node/{node}")),
            Err(error) => failures.add(format!("cannot load the image on node {node}"), &error),
        }
    }
    failures.into_result()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pods_are_named_after_images() {
        for (tag, expected) in [("web:1", "web"), ("host:5000/team/web", "web"), ("web", "web")] {
            assert_eq!(pod_name_for_image(tag), expected);
        }
    }

    #[test]
    fn only_finished_steps_end_their_line() {
        let detail = json!({"current": 500_000, "total": 2_000_000});
        assert_eq!(format_status_line("Downloading", &detail), "Downloading 0.5MB/2.0MB");
        assert_eq!(format_status_line("Extracting", &json!({"current": 1})), "Extracting");
        assert_eq!(format_status_line("Pull complete", &json!({})), "Pull complete\n");
    }

    #[test]
    fn a_node_has_an_image_only_under_its_tag() {
        let listed = json!({"images": [{"id": "a", "names": ["web:latest"]}]});
        assert_eq!(
            ["docker.io/web", "web:2"].map(|tag| image_id_for_tag(&listed, tag)),
            [Some("a"), None]
        );
    }
}
