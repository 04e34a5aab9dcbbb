//! Keeps a join token from getting the certificate of a running node. With that certificate, the
//! token's holder could read the node's Secrets. Two machines with one name would also run the same
//! pods.
//!
//! Nothing in a signing request proves which machine has sent it. Even a boot ID can be copied from
//! the Node. So a name is free only if the master itself sees that the node's agent has stopped.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use skiff_api::node::condition;
use tokio::net::TcpStream;

/// The longest time to wait until a node accepts or refuses a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether a joining machine must not get the name of `node`. `boot_id` is the Linux boot ID that
/// the machine has stated, if any.
pub(super) async fn is_name_taken(node: &Node, boot_id: Option<&str>) -> bool {
    let has_heartbeats = condition(node, "Ready").is_some_and(|ready| ready.status != "Unknown");
    if !has_heartbeats {
        return false;
    }
    let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    if boot_id.zip(info).is_some_and(|(boot_id, info)| boot_id != info.boot_id) {
        return true;
    }
    // It takes most of a minute to notice that heartbeats are missing. A machine that has only lost
    // its certificate need not wait so long.
    !is_agent_port_closed(node).await
}

/// Only a refused connection counts, because a missing answer may be the work of a firewall.
async fn is_agent_port_closed(node: &Node) -> bool {
    let Some(address) = agent_address(node) else { return false };
    let answer = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    matches!(answer, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}

fn agent_address(node: &Node) -> Option<SocketAddr> {
    let status = node.status.as_ref()?;
    let internal = status.addresses.iter().flatten().find(|address| address.type_ == "InternalIP");
    let ip = internal?.address.parse().ok()?;
    let endpoint = status.daemon_endpoints.as_ref()?.kubelet_endpoint.as_ref()?;
    let port = u16::try_from(endpoint.port).ok().filter(|port| *port != 0)?;
    Some(SocketAddr::new(ip, port))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::NodeSystemInfo;
    use serde_json::json;
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    fn node(ready: &str, port: u16) -> Node {
        let info = NodeSystemInfo { boot_id: "one".into(), ..NodeSystemInfo::default() };
        let status = json!({
            "nodeInfo": info,
            "conditions": [{"type": "Ready", "status": ready}],
            "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": port}},
        });
        serde_json::from_value(json!({"metadata": {"name": "web"}, "status": status})).unwrap()
    }

    #[tokio::test]
    async fn a_running_node_keeps_its_name() {
        let agent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let open = agent.local_addr().unwrap().port();
        // This socket reserves a port without listening on it.
        let stopped_agent = TcpSocket::new_v4().unwrap();
        stopped_agent.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let closed = stopped_agent.local_addr().unwrap().port();

        for (case, ready, port, boot_id, is_taken) in [
            ("another machine", "True", open, Some("two"), true),
            ("no boot ID", "True", open, None, true),
            ("a copied boot ID", "True", open, Some("one"), true),
            ("a node whose Docker is down", "False", open, None, true),
            ("a node without a port", "True", 0, Some("one"), true),
            ("another machine during the agent's restart", "True", closed, Some("two"), true),
            ("the same machine after losing its data", "True", closed, Some("one"), false),
            ("a kubelet that replaces the agent", "True", closed, None, false),
            ("the successor of a dead machine", "Unknown", open, Some("two"), false),
        ] {
            assert_eq!(is_name_taken(&node(ready, port), boot_id).await, is_taken, "{case}");
        }
    }
}
