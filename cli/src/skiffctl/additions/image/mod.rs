//! Implements `image`, which builds images. It also loads, lists and removes images on the nodes,
//! without a registry.
//!
//! Requests go through the API server to each node's agent, so the command requires the permission
//! for `nodes/proxy`. The command removes only the images that the user specifies. If a node fails,
//! the command continues with the other nodes, and reports all failures at the end. A tar file is
//! kept in memory while it is sent, because the client library does not support streaming bodies.

mod build;
mod context;
mod logins;

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;
use std::path::PathBuf;

use anyhow::{Context, bail};
use bytes::Bytes;
use clap::{Args, Subcommand};
use futures::StreamExt;
use http::{Method, Request};
use kube::client::Body;
use serde_json::Value;
use skiff_api::conditions;
use skiff_api::untyped::{items, text};

use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::discover::percent_encode;
use crate::skiffctl::shared::manifest::read_bytes;
use crate::skiffctl::shared::output::align_columns;

/// The arguments of `skiffctl image`.
#[derive(Debug, Args)]
pub(crate) struct ImageArgs {
    /// Work only on this node; may be repeated [default: all ready nodes]
    #[arg(long, global = true, value_name = "NAME")]
    node: Vec<String>,
    #[command(subcommand)]
    action: ImageAction,
}

/// The subcommands of `skiffctl image`.
#[derive(Debug, Subcommand)]
enum ImageAction {
    /// Build an image with this machine's Docker, for use in pods
    Build(build::BuildArgs),
    /// Load the images of `docker save` archives onto the nodes; `-` reads standard input
    Load {
        /// Archives that `docker save` wrote
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Show which images are on which nodes
    #[command(visible_alias = "list")]
    Ls,
    /// Remove images from the nodes
    Rm {
        /// Names of the images
        #[arg(required = true, value_name = "IMAGE")]
        names: Vec<String>,
    },
}

pub(crate) async fn run(session: &Session, args: ImageArgs) -> anyhow::Result<()> {
    match args.action {
        ImageAction::Build(build) => build::run(session, build, &args.node).await,
        ImageAction::Load { files } => {
            load_archives(session, &select_ready_nodes(session, &args.node).await?, &files).await
        }
        ImageAction::Ls => {
            print_image_table(session, &select_ready_nodes(session, &args.node).await?).await
        }
        ImageAction::Rm { names } => {
            remove_images(session, &select_ready_nodes(session, &args.node).await?, &names).await
        }
    }
}

/// Returns the names of the ready nodes among `wanted`, or of all ready nodes if `wanted` is empty.
/// Prints a note for each node that is skipped.
async fn select_ready_nodes(session: &Session, wanted: &[String]) -> anyhow::Result<Vec<String>> {
    let listed = session.get("/api/v1/nodes").await?;
    let (ready, not_ready) = split_nodes_by_readiness(items(&listed["items"]), wanted)?;
    for node in not_ready {
        eprintln!("node/{node} is skipped, because it is not ready");
    }
    if ready.is_empty() {
        bail!("no node is ready");
    }
    Ok(ready)
}

/// Splits the `wanted` nodes into the names of the ready nodes and the names of the other nodes. An
/// empty `wanted` means all nodes.
fn split_nodes_by_readiness(
    nodes: &[Value],
    wanted: &[String],
) -> anyhow::Result<(Vec<String>, Vec<String>)> {
    let name = |node: &Value| text(&node["metadata"]["name"]).to_owned();
    for wanted in wanted {
        if !nodes.iter().any(|node| name(node) == *wanted) {
            bail!("there is no node {wanted}");
        }
    }
    let is_ready = |node: &&Value| conditions::is_true(conditions::of(&node["status"]), "Ready");
    let (ready, not_ready): (Vec<&Value>, Vec<&Value>) = nodes
        .iter()
        .filter(|node| wanted.is_empty() || wanted.contains(&name(node)))
        .partition(is_ready);
    Ok((ready.into_iter().map(name).collect(), not_ready.into_iter().map(name).collect()))
}

/// Collects the error messages of the nodes that failed, so that all are reported at the end.
#[derive(Default)]
struct NodeFailures(Vec<String>);

impl NodeFailures {
    fn add(&mut self, failed_action: String, error: &anyhow::Error) {
        // A node sends its errors as plain text. The client library cannot parse that text, so it
        // puts the text into the message of a `Status` error. Show only that message.
        let cause = match error.downcast_ref() {
            Some(kube::Error::Api(status)) => status.message.trim().to_owned(),
            _ => format!("{error:#}"),
        };
        self.0.push(format!("{failed_action}: {cause}"));
    }

    fn into_result(self) -> anyhow::Result<()> {
        if self.0.is_empty() { Ok(()) } else { bail!(self.0.join("; ")) }
    }
}

async fn load_archives(
    session: &Session,
    nodes: &[String],
    files: &[PathBuf],
) -> anyhow::Result<()> {
    let mut failures = NodeFailures::default();
    let mut names = BTreeSet::new();
    for file in files {
        let tar = read_bytes(file).map(Bytes::from);
        let tar = tar.with_context(|| format!("cannot read {}", file.display()))?;
        for node in nodes {
            if std::io::stderr().is_terminal() {
                eprintln!("sending {:.1}MB to node/{node}...", tar.len() as f64 / 1e6);
            }
            match load_archive_on_node(session, node, tar.clone()).await {
                Ok(loaded) => {
                    loaded.iter().for_each(|image| println!("{image} loaded on node/{node}"));
                    names.extend(loaded);
                }
                Err(error) => {
                    failures.add(format!("cannot load {} on node {node}", file.display()), &error);
                }
            }
        }
    }
    names.iter().for_each(|name| warn_if_latest(name));
    failures.into_result()
}

/// Whether the image name has the tag `latest`, or no tag. For such an image, a pod's
/// `imagePullPolicy` defaults to `Always`, so the image is pulled at every start.
fn has_latest_tag(image: &str) -> bool {
    !image.rsplit('/').next().unwrap_or(image).contains(':') || image.ends_with(":latest")
}

fn warn_if_latest(image: &str) {
    if has_latest_tag(image) {
        warn(&format!(
            "pods will pull {image} from a registry although the node has it, because the tag \
             latest implies imagePullPolicy: Always; use another tag, or set imagePullPolicy: \
             IfNotPresent"
        ));
    }
}

/// Sends an image archive to a node, and returns the names of the loaded images. The node starts
/// its response at once, and reports the result in the last line.
async fn load_archive_on_node(
    session: &Session,
    node: &str,
    tar: Bytes,
) -> anyhow::Result<Vec<String>> {
    let request = Request::builder()
        .method(Method::POST)
        .uri(format!("/api/v1/nodes/{}/proxy/images", percent_encode(node)))
        .header(http::header::CONTENT_TYPE, "application/x-tar")
        .body(Body::from(tar))?;
    let response = session.client()?.send(request).await?;
    let status = response.status();
    let answer = response.into_body().collect_bytes().await?;
    let text = String::from_utf8_lossy(&answer);
    if !status.is_success() {
        bail!("the server responded with {status}: {}", text.trim());
    }
    parse_load_result(text.lines().last().unwrap_or_default())
}

/// Parses the last line of the response that a node sends after it has received an image archive.
/// Returns the names of the loaded images, or the node's error.
fn parse_load_result(line: &str) -> anyhow::Result<Vec<String>> {
    let reply: Value = serde_json::from_str(line).context(
        "cannot tell whether the images were loaded, because the node did not report a result",
    )?;
    if let Some(error) = reply["error"].as_str() {
        bail!("{error}");
    }
    let names = items(&reply["loaded"]).iter();
    Ok(names.filter_map(|name| name.as_str().map(str::to_owned)).collect())
}

async fn print_image_table(session: &Session, nodes: &[String]) -> anyhow::Result<()> {
    let answers: Vec<(&String, anyhow::Result<Value>)> = futures::stream::iter(nodes)
        .map(async |node| {
            (
                node,
                session.get(&format!("/api/v1/nodes/{}/proxy/images", percent_encode(node))).await,
            )
        })
        .buffered(8)
        .collect()
        .await;
    let mut node_listings = Vec::new();
    let mut failures = NodeFailures::default();
    for (node, answer) in answers {
        match answer {
            Ok(answer) => node_listings.push((node.as_str(), answer)),
            Err(error) => failures.add(format!("cannot list the images of node {node}"), &error),
        }
    }
    print!("{}", align_columns(&image_table_rows(&node_listings)));
    failures.into_result()
}

/// Returns the table's header and one row for each image, with the nodes that have the image.
fn image_table_rows(node_listings: &[(&str, Value)]) -> Vec<Vec<String>> {
    let mut images: BTreeMap<(String, String), (u64, Vec<&str>)> = BTreeMap::new();
    for (node, answer) in node_listings {
        for image in items(&answer["images"]) {
            let id = text(&image["id"]).trim_start_matches("sha256:");
            let id: String = id.chars().take(12).collect();
            let size = image["size"].as_u64().unwrap_or_default();
            for name in items(&image["names"]).iter().filter_map(Value::as_str) {
                let entry = images.entry((name.to_owned(), id.clone())).or_default();
                entry.0 = size;
                entry.1.push(node);
            }
        }
    }
    let header = ["IMAGE", "IMAGE ID", "SIZE", "NODES"].map(str::to_owned).to_vec();
    let rows = images.into_iter().map(|((name, id), (size, nodes))| {
        vec![name, id, format!("{:.1}MB", size as f64 / 1e6), nodes.join(",")]
    });
    std::iter::once(header).chain(rows).collect()
}

async fn remove_images(
    session: &Session,
    nodes: &[String],
    names: &[String],
) -> anyhow::Result<()> {
    if names.iter().any(|name| name.trim().is_empty()) {
        bail!("the name of an image may not be empty; check whether a shell variable is unset");
    }
    let mut failures = NodeFailures::default();
    for name in names {
        let mut found = false;
        for node in nodes {
            let uri = format!(
                "/api/v1/nodes/{}/proxy/images?name={}",
                percent_encode(node),
                percent_encode(name)
            );
            let request = Request::delete(uri).body(Vec::new())?;
            match session.client()?.request_text(request).await {
                Ok(_) => {
                    found = true;
                    println!("{name} removed from node/{node}");
                }
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                Err(error) => {
                    found = true;
                    failures.add(format!("cannot remove {name} from node {node}"), &error.into());
                }
            }
        }
        if !found {
            failures.0.push(format!("no node has an image named {name}"));
        }
    }
    failures.into_result()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(name: &str, ready: &str) -> Value {
        json!({"metadata": {"name": name}, "status": {"conditions": [{"type": "Ready", "status": ready}]}})
    }

    #[test]
    fn ready_nodes_are_the_default() {
        let nodes = [node("a", "True"), node("b", "Unknown"), node("c", "True")];
        let names = |list: &[&str]| list.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let cases = [
            (names(&[]), Some((names(&["a", "c"]), names(&["b"])))),
            (names(&["c"]), Some((names(&["c"]), names(&[])))),
            (names(&["d"]), None),
        ];
        for (wanted, expected) in cases {
            assert_eq!(split_nodes_by_readiness(&nodes, &wanted).ok(), expected, "{wanted:?}");
        }
    }

    #[test]
    fn an_image_is_one_row_with_its_nodes() {
        let image = |id: &str| json!({"images": [{"id": format!("sha256:{id}"), "names": ["web:1"], "size": 1_500_000}]});
        let known = [("a", image("1")), ("b", image("1")), ("c", image("2"))];
        let rows = image_table_rows(&known);
        assert_eq!(rows[1], ["web:1", "1", "1.5MB", "a,b"]);
        assert_eq!(rows[2], ["web:1", "2", "1.5MB", "c"]);
    }

    #[test]
    fn all_failures_are_reported_with_the_nodes_messages() {
        let mut failures = NodeFailures::default();
        failures.add("a is not loaded".into(), &anyhow::anyhow!("no space").context("tar"));
        let status = kube::core::Status::failure("in use\n", "Failed to parse error data");
        failures.add("b is not removed".into(), &kube::Error::Api(status.boxed()).into());
        let message = failures.into_result().unwrap_err().to_string();
        assert_eq!(message, "a is not loaded: tar: no space; b is not removed: in use");
        assert!(NodeFailures::default().into_result().is_ok());
    }

    #[test]
    fn the_last_line_has_the_result() {
        assert_eq!(parse_load_result(r#"{"loaded":["a:1"]}"#).unwrap(), ["a:1"]);
        assert_eq!(
            parse_load_result(r#"{"error":"no space"}"#).unwrap_err().to_string(),
            "no space"
        );
        assert!(parse_load_result("").is_err());
    }

    #[test]
    fn a_missing_tag_is_latest() {
        assert!(["web", "web:latest", "host:5000/web"].into_iter().all(has_latest_tag));
        assert!(!["web:1", "host:5000/latest:1", "sha256:ab"].into_iter().any(has_latest_tag));
    }
}
