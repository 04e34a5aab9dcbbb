//! Waits until nodes and the cluster DNS are ready, and announces that a daemon is ready.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use anyhow::Context;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use kube::Client;
use kube::runtime::watcher::Config;
use sd_notify::NotifyState;
use skiff_api::node::is_ready;
use skiff_client::{Api, Change, Reflector};
use skiff_util::ip::Family;
use tokio::net::UdpSocket;
use tokio::time::timeout;
use tracing::warn;

/// Time after which a lost DNS query is repeated.
const DNS_QUERY_TIMEOUT: Duration = Duration::from_millis(250);

/// Prints that the daemon is ready. If a service manager such as systemd has started the daemon,
/// notifies the service manager too.
pub(crate) fn announce_ready(text: &str) {
    println!("skiff: {text}");
    let notified = sd_notify::notify(&[NotifyState::Status(text), NotifyState::Ready]);
    if let Err(error) = notified {
        warn!(%error, "cannot tell the service manager that Skiff is ready");
    }
}

/// Waits until all nodes in `names` are Ready.
pub(crate) async fn wait_for_ready_nodes(client: Client, names: &[String]) -> anyhow::Result<()> {
    let mut missing: Vec<&String> = names.iter().collect();
    let mut nodes = Reflector::new(Api::<Node>::all(client), Config::default());
    while !missing.is_empty() {
        if let Change::Put(node) = nodes.next().await
            && is_ready(&node)
        {
            missing.retain(|name| Some(name.as_str()) != node.metadata.name.as_deref());
        }
    }
    Ok(())
}

/// Waits until a node renews its Lease at or after `since`. The node's Ready condition is not
/// enough, because an earlier agent may have set it.
pub(crate) async fn wait_for_heartbeat(client: Client, name: &str, since: jiff::Timestamp) {
    let by_name = Config::default().fields(&format!("metadata.name={name}"));
    let mut leases = Reflector::new(Api::<Lease>::namespaced(client, "kube-node-lease"), by_name);
    loop {
        if let Change::Put(lease) = leases.next().await
            && let Some(spec) = &lease.spec
            && let Some(renew_time) = &spec.renew_time
            && renew_time.0 >= since
        {
            return;
        }
    }
}

/// Waits until the cluster DNS resolves the API server's name.
pub(crate) async fn wait_for_cluster_dns(server: IpAddr, domain: &str) -> anyhow::Result<()> {
    let name = Name::from_str(&format!("kubernetes.default.svc.{domain}."))
        .context("the cluster domain is not a valid DNS name")?;
    let mut question = Message::query();
    question
        .add_query(Query::query(name, Family::of(server).pick(RecordType::A, RecordType::AAAA)));
    let question = question.to_vec()?;
    loop {
        if let Ok(Ok(true)) = timeout(DNS_QUERY_TIMEOUT, is_query_answered(server, &question)).await
        {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Sends a DNS query. Returns whether the server has responded with at least one record and no
/// error.
async fn is_query_answered(server: IpAddr, question: &[u8]) -> anyhow::Result<bool> {
    let socket = UdpSocket::bind((Family::of(server).unspecified(), 0)).await?;
    socket.connect(SocketAddr::new(server, 53)).await?;
    socket.send(question).await?;
    let mut answer = [0; 512];
    let length = socket.recv(&mut answer).await?;
    let answer = Message::from_vec(&answer[..length])?;
    Ok(answer.response_code == ResponseCode::NoError && !answer.answers.is_empty())
}
