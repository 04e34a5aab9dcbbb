//! Fetches images from other nodes.
//!
//! A node's *own image* is one that the user has built or loaded there, or a copy of such an image.
//! That node's pods run the image whatever a registry has under the same name. So the other nodes
//! ask for an own image first, and for any other image only if no registry provides it.
//!
//! Agents serve their images to each other over HTTPS, and authenticate with their node
//! certificates. Docker itself is not reachable from outside. Nodes whose status lists the image
//! are tried first.
//!
//! A request identifies the pod's pull secrets ([`Access`]). A node sends an image only if a pod
//! with these secrets may use it. The response says which pods may use the image. So no pod gets an
//! image that the registry would refuse to that pod. The serving node trusts the requesting node,
//! not the pod.
//!
//! The certificate of another node proves that node's name. However, nothing verifies the content
//! that the node sends for a tag.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Incoming;
use k8s_openapi::api::core::v1::Node;
use kube::api::ListParams;
use rustls::ClientConfig;
use skiff_api::node::is_quarantined;
use skiff_client::Api;
use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tracing::debug;

use super::access::Access;
use crate::join::{Identity, obtain_client_certificate};
use crate::runtime::image_name::canonical;
use crate::runtime::{Result as Answer, RuntimeError, sandbox_image};
use crate::tls;

/// The maximum number of nodes to ask for one image.
const MAX_CANDIDATES: usize = 32;
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest wait for the start of another node's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest wait for a node to say whether it has an own image. The time is short, because every
/// first pull of an image waits for the slowest node.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait for the TCP connection of that question. A node's kernel accepts a connection
/// even while the agent is busy, so only a node that is down or unreachable needs this long.
const QUESTION_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of bytes to read from the body of an error response.
const MAX_ERROR_BODY_BYTES: usize = 1024;
/// The port of another node's agent, unless its Node object specifies a different port.
const DEFAULT_AGENT_PORT: u16 = 10250;

/// The HTTP header that identifies pull secrets. In a request it lists the pod's secrets. In a
/// response it lists the secrets that give access to the image.
pub(crate) const ACCESS_HEADER: &str = "skiff-image-access";

/// The HTTP header with which a node says that its own image is a copy from another node.
pub(crate) const COPY_HEADER: &str = "skiff-image-copy";

/// How a node has got an own image. An original sorts first, because the user may have rebuilt it
/// since the copies were made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Ownership {
    /// The user has built or loaded the image on that node.
    Original,
    /// The node has fetched the image from another node.
    Copy,
}

/// Another node's positive response to a request for an image. It contains the image's data as a
/// stream.
pub(crate) struct Offer {
    /// The name of the node that provides the image.
    pub node: String,
    /// The pods that may use the image.
    pub access: Access,
    /// The image as a tar archive in the format of `docker save`.
    pub tar: BoxStream<'static, Answer<Bytes>>,
}

/// Other nodes that may have an image.
#[async_trait]
pub(crate) trait Peers: Send + Sync {
    /// Requests the image `name` from other nodes, and yields each node's copy. The next node is
    /// asked only when the caller polls the stream again.
    ///
    /// The stream yields an error in two cases:
    /// - A node's status says that the node has the image, but the node is unreachable.
    /// - A node refuses to send the image, because the pod's pull secrets (`pod`) give no access to
    ///   it.
    async fn offers(&self, name: &str, pod: &Access) -> BoxStream<'_, anyhow::Result<Offer>>;

    /// Like [`Self::offers`], but only from the nodes on which `name` is an own image. The stream
    /// is empty if no node is known to have one.
    async fn own_offers(&self, _name: &str) -> BoxStream<'_, anyhow::Result<Offer>> {
        Box::pin(futures::stream::empty())
    }
}

/// A client for the agents on the other nodes of the cluster.
pub(crate) struct ClusterPeers {
    client: kube::Client,
    node: String,
    ca_pem: String,
    /// This node's client certificate.
    identity: Mutex<Option<Identity>>,
}

impl ClusterPeers {
    /// Creates the client for the node called `node`. `ca_pem` is the CA certificate with which the
    /// other nodes are verified.
    pub(crate) fn new(client: kube::Client, node: &str, ca_pem: &str) -> Self {
        let identity = Mutex::default();
        Self { client, node: node.to_owned(), ca_pem: ca_pem.to_owned(), identity }
    }

    /// Sends a GET request for `path` to the agent of another node.
    pub(crate) async fn get_from_agent(
        &self,
        node: &Node,
        path: &str,
    ) -> anyhow::Result<http::Response<Incoming>> {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let address = agent_address(node).context("the node has no internal IP address")?;
        let tls = self.client_tls_config().await?;
        send_to_agent(tls, name, address, DIAL_TIMEOUT, http::Request::get(path)).await
    }

    /// Returns the TLS configuration for requests to other nodes. Obtains a new client certificate
    /// if there is none, or if it is due for renewal.
    async fn client_tls_config(&self) -> anyhow::Result<Arc<ClientConfig>> {
        let mut identity = self.identity.lock().await;
        let now = skiff_util::clock::now();
        let current = match identity.take().filter(|cached| cached.next_renewal_time(now) > now) {
            Some(current) => current,
            None => obtain_client_certificate(&self.client, &self.node).await?.into(),
        };
        let tls = tls::client_config(&self.ca_pem, &current.certificate_pem, &current.key_pem)?;
        *identity = Some(current);
        Ok(tls)
    }

    /// Lists the nodes that may have the image `name`.
    async fn candidates(&self, name: &str) -> Vec<CandidateNode> {
        let nodes = Api::<Node>::all(self.client.clone()).list(&ListParams::default()).await;
        let nodes = nodes.inspect_err(|error| debug!(%error, "cannot list other nodes"));
        let nodes = nodes.unwrap_or_default();
        nodes_to_request_image_from(&nodes, &self.node, name, sandbox_image::architecture())
    }

    /// Asks a node whether `name` is an own image there. If the node cannot tell, its status
    /// decides.
    async fn ask_for_ownership(&self, candidate: &CandidateNode, name: &str) -> Option<Ownership> {
        let question = async {
            anyhow::ensure!(candidate.ready, "the node is not ready");
            let name: String = form_urlencoded::byte_serialize(name.as_bytes()).collect();
            let request = http::Request::get(format!("/images/own?name={name}"));
            let tls = self.client_tls_config().await?;
            let CandidateNode { node, address, .. } = candidate;
            send_to_agent(tls, node, *address, QUESTION_CONNECT_TIMEOUT, request).await
        };
        let response = tokio::time::timeout(QUESTION_TIMEOUT, question).await;
        let response = response.ok().and_then(Result::ok);
        candidate.ownership_from(response.map(|response| response.map(drop)))
    }

    /// Requests the image `name` from each of the `candidates` in turn.
    fn request_from(
        &self,
        candidates: Vec<CandidateNode>,
        name: &str,
        pod: &Access,
    ) -> BoxStream<'_, anyhow::Result<Offer>> {
        let wanted = Arc::new((name.to_owned(), pod.to_string()));
        let offers = futures::stream::iter(candidates).filter_map(move |candidate| {
            let wanted = wanted.clone();
            async move {
                let offer = async {
                    anyhow::ensure!(candidate.ready, "the node is not ready");
                    let (name, pod) = wanted.as_ref();
                    request_image(self.client_tls_config().await?, &candidate, name, pod).await
                };
                match offer.await {
                    Ok(offer) => offer.map(Ok),
                    Err(error) if error.is::<ImageAccessDenied>() => Some(Err(anyhow!(
                        "node {} refuses to send the image: {error}",
                        candidate.node
                    ))),
                    Err(error) if candidate.lists_image => Some(Err(anyhow!(
                        "node {} has the image, but cannot be asked for it: {error:#}",
                        candidate.node
                    ))),
                    Err(error) => {
                        let error = format!("{error:#}");
                        debug!(
                            one.node = candidate.node,
                            error, "cannot request an image from a node"
                        );
                        None
                    }
                }
            }
        });
        Box::pin(offers)
    }
}

#[async_trait]
impl Peers for ClusterPeers {
    async fn offers(&self, name: &str, pod: &Access) -> BoxStream<'_, anyhow::Result<Offer>> {
        let candidates = self.candidates(name).await;
        self.request_from(candidates, name, pod)
    }

    async fn own_offers(&self, name: &str) -> BoxStream<'_, anyhow::Result<Offer>> {
        // The pull must not depend on the masters, because static pods start without them.
        let candidates = tokio::time::timeout(QUESTION_TIMEOUT, self.candidates(name)).await;
        let candidates = candidates.unwrap_or_default();
        let mut questions = Vec::new();
        for candidate in &candidates {
            questions.push(self.ask_for_ownership(candidate, name));
        }
        let answers = futures::future::join_all(questions).await;

        let mut owners = Vec::new();
        for (candidate, answer) in candidates.into_iter().zip(answers) {
            if let Some(ownership) = answer {
                // The node has the image even if its status does not list it yet.
                owners.push((ownership, CandidateNode { lists_image: true, ..candidate }));
            }
        }
        owners.sort_by_key(|(ownership, _)| *ownership);
        let owners = owners.into_iter().map(|(_, owner)| owner).collect();
        self.request_from(owners, name, &Access::of([]))
    }
}

/// A node that may have an image.
#[derive(Debug, Clone, PartialEq, Eq)]
struct CandidateNode {
    node: String,
    address: SocketAddr,
    /// Whether the node's status lists the image.
    lists_image: bool,
    /// Whether the node's status lists the image without a digest. Every image from a registry has
    /// a digest.
    lists_own_image: bool,
    ready: bool,
}

impl CandidateNode {
    /// Interprets the node's response to the question whether it has an own image.
    fn ownership_from(&self, response: Option<http::Response<()>>) -> Option<Ownership> {
        let is_copy =
            response.as_ref().is_some_and(|response| response.headers().contains_key(COPY_HEADER));
        match response.map(|response| response.status()) {
            Some(http::StatusCode::NO_CONTENT) if is_copy => Some(Ownership::Copy),
            Some(http::StatusCode::NO_CONTENT) => Some(Ownership::Original),
            Some(http::StatusCode::NOT_FOUND) => None,
            // The node or its Docker is down.
            _ => self.lists_own_image.then_some(Ownership::Copy),
        }
    }
}

/// Chooses the nodes to ask for `image`. A node must have the architecture `arch`, and must not be
/// quarantined. It must also be ready, or list the image in its status. Nodes that list the image
/// come first, beginning with those that list it as an own image.
fn nodes_to_request_image_from(
    nodes: &[Node],
    local_node: &str,
    image: &str,
    arch: &str,
) -> Vec<CandidateNode> {
    let mut candidates: Vec<CandidateNode> = nodes
        .iter()
        .filter_map(|node| {
            let name = node.metadata.name.clone().filter(|name| name != local_node)?;
            let labels = node.metadata.labels.as_ref();
            let node_arch = labels.and_then(|labels| labels.get("kubernetes.io/arch"));
            let status = node.status.as_ref()?;
            let ready = skiff_api::node::is_ready(node);
            if node_arch.is_some_and(|node_arch| node_arch != arch) || is_quarantined(node) {
                return None;
            }
            let images = status.images.iter().flatten();
            let mut name_lists = images.filter_map(|listed| listed.names.as_ref());
            let names = name_lists
                .find(|names| names.iter().any(|name| canonical(name) == canonical(image)));
            let lists_image = names.is_some();
            let lists_own_image =
                names.is_some_and(|names| names.iter().all(|name| !name.contains('@')));
            let address = agent_address(node)?;
            let candidate =
                CandidateNode { node: name, address, lists_image, lists_own_image, ready };
            (ready || lists_image).then_some(candidate)
        })
        .collect();
    candidates.sort_by(|a, b| {
        let rank = |node: &CandidateNode| (!node.lists_image, !node.ready, !node.lists_own_image);
        (rank(a), &a.node).cmp(&(rank(b), &b.node))
    });
    candidates.truncate(MAX_CANDIDATES);
    candidates
}

fn agent_address(node: &Node) -> Option<SocketAddr> {
    let status = node.status.as_ref()?;
    let addresses = status.addresses.iter().flatten();
    let ip = addresses
        .into_iter()
        .find(|address| address.type_ == "InternalIP")?
        .address
        .parse()
        .ok()?;
    let endpoint =
        status.daemon_endpoints.as_ref().and_then(|endpoints| endpoints.kubelet_endpoint.as_ref());
    let port = endpoint.and_then(|endpoint| u16::try_from(endpoint.port).ok());
    Some(SocketAddr::new(ip, port.unwrap_or(DEFAULT_AGENT_PORT)))
}

/// Sends one request to the agent of `node`.
async fn send_to_agent(
    tls: Arc<ClientConfig>,
    node: &str,
    address: SocketAddr,
    connect_timeout: Duration,
    request: http::request::Builder,
) -> anyhow::Result<http::Response<Incoming>> {
    // Verify the certificate against the node's name, so that another machine with the same IP
    // address is rejected.
    let server = skiff_http::server_name(node)?;
    let stream = tokio::time::timeout(connect_timeout, TcpStream::connect(address)).await??;
    let handshake = async {
        stream.set_nodelay(true)?;
        // Use a large read buffer, because the TLS library alone reads only 4 KiB with each system
        // call.
        skiff_http::connect_tls(tls, server, BufReader::with_capacity(256 << 10, stream)).await
    };
    let stream = tokio::time::timeout(DIAL_TIMEOUT, handshake).await??;
    let request = request.header(http::header::HOST, node).body(Empty::<Bytes>::new())?;
    Ok(tokio::time::timeout(RESPONSE_TIMEOUT, skiff_http::send_once(stream, request)).await??)
}

/// Requests the image from one node. Returns `None` if that node does not have the image.
async fn request_image(
    tls: Arc<ClientConfig>,
    candidate: &CandidateNode,
    image: &str,
    pod_access: &str,
) -> anyhow::Result<Option<Offer>> {
    let image: String = form_urlencoded::byte_serialize(image.as_bytes()).collect();
    let request = http::Request::get(format!("/images/tar?name={image}"));
    let response = send_to_agent(
        tls,
        &candidate.node,
        candidate.address,
        DIAL_TIMEOUT,
        request.header(ACCESS_HEADER, pod_access),
    )
    .await?;
    match response.status() {
        http::StatusCode::OK => {}
        http::StatusCode::NOT_FOUND => return Ok(None),
        status => {
            let refusal = Limited::new(response.into_body(), MAX_ERROR_BODY_BYTES).collect().await;
            // If the body cannot be read, the error message contains only the status code.
            let refusal = refusal.map(|refusal| refusal.to_bytes()).unwrap_or_default();
            let refusal = String::from_utf8_lossy(&refusal);
            if status == http::StatusCode::FORBIDDEN {
                return Err(ImageAccessDenied(refusal.into_owned()).into());
            }
            anyhow::bail!("the node responded with {status}: {refusal}");
        }
    }
    let access = response.headers().get(ACCESS_HEADER).and_then(|value| value.to_str().ok());
    let Ok(access) =
        access.context("the node's response does not say which pods may use the image")?.parse();
    let body = response.into_body().into_data_stream().map(|piece| {
        piece.map_err(|error| {
            RuntimeError::Refused(format!(
                "the transfer from the other node was interrupted: {error}"
            ))
        })
    });
    Ok(Some(Offer { node: candidate.node.clone(), access, tar: Box::pin(body) }))
}

/// The error when another node does not let the pod use an image. It contains that node's message.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct ImageAccessDenied(String);

/// The implementation of `Peers` for a cluster without other nodes. It never offers an image.
pub(crate) struct Alone;

#[async_trait]
impl Peers for Alone {
    async fn offers(&self, _: &str, _: &Access) -> BoxStream<'_, anyhow::Result<Offer>> {
        Box::pin(futures::stream::empty())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn node_with_images(name: &str, ready: &str, arch: &str, images: Value) -> Node {
        let node = json!({
            "metadata": {"name": name, "labels": {"kubernetes.io/arch": arch}},
            "status": {
                "conditions": [{"type": "Ready", "status": ready}],
                "addresses": [{"type": "InternalIP", "address": "192.0.2.1"}],
                "images": [{"names": images}],
            },
        });
        serde_json::from_value(node).unwrap()
    }

    #[test]
    fn quarantined_nodes_are_not_asked() {
        for (cordoned, effect, asked) in
            [(true, "NoExecute", 0), (true, "NoSchedule", 1), (false, "NoExecute", 1)]
        {
            let mut node = node_with_images("a", "True", "amd64", json!(["web:1"]));
            let spec =
                json!({"unschedulable": cordoned, "taints": [{"key": "k", "effect": effect}]});
            node.spec = serde_json::from_value(spec).unwrap();
            assert_eq!(
                nodes_to_request_image_from(&[node], "me", "web:1", "amd64").len(),
                asked,
                "{cordoned} {effect}"
            );
        }
    }

    #[test]
    fn a_listed_image_with_a_digest_is_no_own_image() {
        for (names, expected) in
            [(json!(["web:1"]), true), (json!(["web@sha256:a", "web:1"]), false)]
        {
            let node = node_with_images("down", "Unknown", "amd64", names);
            let found = nodes_to_request_image_from(&[node], "me", "web:1", "amd64");
            assert_eq!(found[0].lists_own_image, expected);
        }
    }

    #[test]
    fn the_status_decides_only_if_the_node_cannot_tell() {
        let response = |status: u16| http::Response::builder().status(status);
        let cases = [
            (Some(response(204)), "other:1", Some(Ownership::Original)),
            (Some(response(204).header(COPY_HEADER, "true")), "other:1", Some(Ownership::Copy)),
            (Some(response(404)), "web:1", None),
            (Some(response(503)), "web:1", Some(Ownership::Copy)),
            (None, "web:1", Some(Ownership::Copy)),
            (None, "other:1", None),
        ];
        for (index, (response, listed, expected)) in cases.into_iter().enumerate() {
            let node = node_with_images("a", "True", "amd64", json!([listed]));
            let found = nodes_to_request_image_from(&[node], "me", "web:1", "amd64");
            let response = response.map(|response| response.body(()).unwrap());
            assert_eq!(found[0].ownership_from(response), expected, "case {index}");
        }
    }

    #[test]
    fn nodes_that_list_the_image_are_asked_first() {
        let nodes = [
            node_with_images("a", "True", "amd64", json!([])),
            node_with_images("b", "True", "amd64", json!(["web:1"])),
            node_with_images("c", "Unknown", "amd64", json!([])),
            node_with_images("down", "Unknown", "amd64", json!(["web:1"])),
            node_with_images("me", "True", "amd64", json!(["web:1"])),
            node_with_images("other", "True", "arm64", json!(["web:1"])),
        ];
        let address = "192.0.2.1:10250".parse().unwrap();
        let candidate = |node: &str, lists_image, ready| CandidateNode {
            node: node.into(),
            address,
            lists_image,
            lists_own_image: lists_image,
            ready,
        };
        let found = nodes_to_request_image_from(&nodes, "me", "web:1", "amd64");
        assert_eq!(
            found,
            [
                candidate("b", true, true),
                candidate("down", true, false),
                candidate("a", false, true)
            ]
        );
    }
}
