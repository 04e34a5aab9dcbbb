//! Plans which shared volumes a node must export or mount. This file does no I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use skiff_api::load_balancer::node_addresses;
use skiff_api::node::is_ready;
use skiff_api::restore::Holders;
use skiff_api::shared_volume::{Access, Assignment, Client, Held, Report, Used};
use skiff_api::volume::{LOCAL_VOLUMES_DIR, home};

use crate::framework::indexes::claim_key;
use crate::framework::meta;

/// An agent's response to the last request. The request told the agent which shared volumes to
/// export or mount.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct AgentResponse {
    /// The agent keeps its pods from reaching these NFS servers directly. The map's key is the name
    /// of the node that runs the server, and its value is that node's address.
    pub(super) blocked_servers: BTreeMap<String, IpAddr>,
    pub(super) report: Report,
}

/// An agent's response, or the text of the request's error. Other nodes receive that text as the
/// reason why they cannot use the agent's volumes.
pub(super) type AgentOutcome = Result<AgentResponse, String>;

/// The outcome of the last request to each node's agent, by node name.
pub(super) type AgentResponses = HashMap<String, AgentOutcome>;

/// A shared volume, and the names of the nodes whose pods use it.
pub(super) type VolumeWithNodes = (Arc<PersistentVolume>, BTreeSet<String>);

/// Returns the assignment for `node`, which lists the shared volumes that it must export and mount.
/// `nodes` contains all nodes, including `node`.
pub(super) fn plan_exports_and_mounts(
    node: &Node,
    nodes: &[Arc<Node>],
    volumes: &[VolumeWithNodes],
    responses: &AgentResponses,
) -> Assignment {
    let node_name = meta::name(&node.metadata);
    let find_node = |name: &str| nodes.iter().find(|node| meta::name(&node.metadata) == name);
    let is_one_machine = nodes.iter().all(|other| is_same_disk(node, other));
    let mut desired = Assignment::default();
    for (volume, users) in volumes {
        let name = meta::name(&volume.metadata);
        let home = home(volume).unwrap_or_default();
        let home_node = find_node(home).map(Arc::as_ref);
        if let Some(server) = home_node.and_then(primary_address).filter(|_| !is_one_machine) {
            desired.servers.insert(home.to_owned(), server);
        }
        if home == node_name && !users.is_empty() {
            let entry = |user: &String| {
                Some((
                    user.clone(),
                    plan_nfs_access_for_client_node(node, find_node(user)?, responses)?,
                ))
            };
            let clients = users.iter().filter_map(entry).collect();
            desired.held.insert(name.to_owned(), Held { volume: (**volume).clone(), clients });
        }
        if !users.contains(node_name) {
            continue;
        }
        let refused = |state: &str| {
            let claim = claim_key(volume).map_or(format!("pv/{name}"), |key| key.to_string());
            let why = format!(
                "volume {name} is on node {home}, which {state}; bring it back, or if it is lost \
                 run `skiff restore BACKUP --volume {claim} --node NODE`"
            );
            Some(Access::Refused(why))
        };
        let access = match (home_node, responses.get(home)) {
            (None, _) => refused("has left the cluster"),
            (Some(home_node), _) if !is_ready(home_node) => refused("is not ready"),
            // Ignore the response of the node that stores the volume if that node's address has
            // changed since. Only a response from the new address proves that the node really has
            // that address.
            (_, Some(Ok(response)))
                if response.blocked_servers.get(home) != desired.servers.get(home) =>
            {
                None
            }
            (_, Some(Ok(response))) => {
                response.report.get(name).and_then(|clients| clients.get(node_name)).cloned()
            }
            (_, Some(Err(why))) if home != node_name => Some(Access::Refused(why.clone())),
            _ => None,
        };
        // After a restore, the annotation `HELD_BY` blocks a volume that old pods may still use.
        // Agents start no pod on such a volume. Refuse the access too, so that none mounts it.
        let access =
            Holders::of(volume).map(|holders| Access::Refused(holders.explain(name))).or(access);
        let used = access.map(|access| (name.to_owned(), Used { home: home.to_owned(), access }));
        desired.used.extend(used);
    }
    desired
}

/// Returns the node's InternalIP of the primary IP family.
pub(super) fn primary_address(node: &Node) -> Option<IpAddr> {
    node_addresses(node).first().copied()
}

pub(crate) fn boot_id(node: &Node) -> Option<&str> {
    Some(node.status.as_ref()?.node_info.as_ref()?.boot_id.as_str()).filter(|id| !id.is_empty())
}

fn plan_nfs_access_for_client_node(
    server_node: &Node,
    client_node: &Node,
    responses: &AgentResponses,
) -> Option<Client> {
    if is_same_disk(server_node, client_node) {
        return Some(Client::SameDisk);
    }
    let response =
        responses.get(meta::name(&client_node.metadata)).and_then(|result| result.as_ref().ok());
    let blocked_address = response
        .and_then(|response| response.blocked_servers.get(meta::name(&server_node.metadata)));
    let blocks_server =
        blocked_address.is_some_and(|server| Some(*server) == primary_address(server_node));
    primary_address(client_node).map(if blocks_server {
        Client::Guarded
    } else {
        Client::Unconfirmed
    })
}

/// Returns true if both nodes see the same files, as the nodes of a lab do. Such nodes have the
/// same boot id but different volume directories. Nodes in containers also share a kernel, but each
/// has its own files at the same path.
///
/// This result relies on what the nodes report about themselves, so an agent verifies it on its
/// disk before it mounts a volume.
pub(crate) fn is_same_disk(first: &Node, second: &Node) -> bool {
    let dirs = [first, second].map(|node| meta::annotation(&node.metadata, LOCAL_VOLUMES_DIR));
    first.metadata.name == second.metadata.name
        || (boot_id(first) == boot_id(second) && dirs[0] != dirs[1])
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skiff_api::volume::{HOME, PROVISIONED_BY, SHARED_PROVISIONER};

    use super::*;
    use crate::testing::typed;

    fn ip(number: u8) -> IpAddr {
        [192, 0, 2, number].into()
    }

    fn ready_node(number: u8, boot: &str, dir: &str) -> Arc<Node> {
        Arc::new(typed(json!({
            "metadata": {"name": format!("n{number}"), "annotations": {LOCAL_VOLUMES_DIR: dir}},
            "status": {"nodeInfo": {"bootID": boot}, "conditions": [{"type": "Ready", "status": "True"}],
                       "addresses": [{"type": "InternalIP", "address": ip(number)}]},
        })))
    }

    /// Returns one volume whose home node is `n1`, and which a pod on `n2` uses.
    fn volume_on_n1_used_by_n2() -> [VolumeWithNodes; 1] {
        let annotations = json!({PROVISIONED_BY: SHARED_PROVISIONER, HOME: "n1"});
        let volume = typed(json!({"metadata": {"name": "v", "annotations": annotations}}));
        [(Arc::new(volume), ["n2".to_owned()].into())]
    }

    #[test]
    fn another_machine_has_to_block_the_servers_current_address() {
        let cases = [
            ("lab", ready_node(2, "a", "/2"), 1, Client::SameDisk),
            ("container", ready_node(2, "a", "/1"), 1, Client::Guarded(ip(2))),
            ("machine", ready_node(2, "b", "/2"), 1, Client::Guarded(ip(2))),
            ("former address", ready_node(2, "b", "/1"), 9, Client::Unconfirmed(ip(2))),
        ];
        for (case, user, guarded, expected) in cases {
            let nodes = [ready_node(1, "a", "/1"), user, ready_node(3, "a", "/3")];
            let answer = AgentResponse {
                blocked_servers: [("n1".into(), ip(guarded))].into(),
                ..AgentResponse::default()
            };
            let desired = plan_exports_and_mounts(
                &nodes[0],
                &nodes,
                &volume_on_n1_used_by_n2(),
                &[("n2".into(), Ok(answer))].into(),
            );
            assert_eq!(json!(desired.held["v"].clients), json!({"n2": expected}), "{case}");
            assert_eq!(desired.servers.is_empty(), case == "lab", "{case}");
        }
    }

    #[test]
    fn a_client_gets_the_answer_of_the_home() {
        let nodes = [ready_node(1, "a", "/"), ready_node(2, "b", "/")];
        let access = |known: &[Arc<Node>], answer: AgentOutcome| {
            let mut desired = plan_exports_and_mounts(
                &nodes[1],
                known,
                &volume_on_n1_used_by_n2(),
                &[("n1".into(), answer)].into(),
            );
            desired.used.remove("v").map(|used| used.access)
        };
        let nfs = Access::Nfs(ip(1), "/v".into());
        let report = [("v".into(), [("n2".into(), nfs.clone())].into())].into();
        let granted = AgentResponse { report, blocked_servers: [("n1".into(), ip(1))].into() };
        let outdated =
            AgentResponse { blocked_servers: [("n1".into(), ip(9))].into(), ..granted.clone() };
        assert_eq!(access(&nodes, Ok(outdated)), None);
        assert_eq!(access(&nodes, Ok(granted.clone())), Some(nfs));
        assert_eq!(access(&nodes, Ok(AgentResponse::default())), None);
        assert_eq!(access(&nodes, Err("why".into())), Some(Access::Refused("why".into())));
        assert!(matches!(access(&nodes[1..], Ok(granted)), Some(Access::Refused(_))));
    }
}
