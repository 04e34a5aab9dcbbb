//! The state of shared volumes that this node stores on disk, and the pure functions that compute
//! its next version.
//!
//! In a cluster of several machines, all pods reach a shared volume over NFS. Even pods on the node
//! that stores the volume do so, through the loopback interface. Otherwise file locks would not
//! work, for two reasons:
//! - The NFS server turns a client's `flock` into a byte-range lock. A process that calls `flock`
//!   directly on the server's disk does not notice that kind of lock.
//! - After a reboot of the server, NFS clients wait until all clients have taken their old locks
//!   again. A process that uses the disk directly does not wait.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};
use skiff_api::shared_volume::{Assignment, Client, Held, Used};

/// A pod may use a shared volume that is stored on its own node. The NFS server and its client then
/// both have this address.
pub(super) const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Everything that this node must remember about shared volumes across restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct State {
    /// The addresses of the nodes that store shared volumes, by node name.
    pub(super) servers: BTreeMap<String, IpAddr>,
    /// The earlier IP addresses of nodes that serve shared volumes, each with the node's name.
    /// Existing NFS mounts may still use these addresses.
    pub(super) former: BTreeMap<IpAddr, String>,
    /// The names of the nodes whose shared volumes this node's pods have ever used. The field
    /// `used` lists the volumes in use now. It cannot replace this set, because it is empty while
    /// the controllers start.
    reached: BTreeSet<String>,
    /// The addresses of NFS servers that this node has used, but the controllers no longer list.
    /// The firewall still blocks pods from connecting to these addresses. Such a server may still
    /// trust this node, for example if it has left the cluster or its agent is down.
    pub(super) retired: BTreeSet<IpAddr>,
    pub(super) used: BTreeMap<String, Used>,
    pub(super) exports: BTreeMap<String, Export>,
    /// The volumes on this node that pods use as plain directories, without NFS.
    pub(super) direct: BTreeSet<String>,
    /// For each `ReadWriteOnce` volume, the only node that may use it.
    pub(super) owners: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Export {
    pub(super) path: String,
    /// Whether the volume is a separate file system, as it is if it has a size limit.
    pub(super) is_file_system: bool,
    /// The addresses of the other machines that may mount the volume, by node name.
    pub(super) clients: BTreeMap<String, IpAddr>,
}

impl Export {
    pub(super) fn client_addresses(&self) -> BTreeSet<IpAddr> {
        self.clients.values().copied().chain([LOOPBACK]).collect()
    }

    /// Returns a copy of these NFS settings, with the list of nodes that may mount the volume now.
    /// If `owner` is given, only that node is allowed.
    pub(super) fn with_allowed_clients(&self, held: &Held, owner: Option<&String>) -> Self {
        let admitted = held.clients.iter().filter_map(|(node, client)| match client {
            _ if owner.is_some_and(|owner| owner != node) => None,
            Client::Guarded(ip) => Some((node.clone(), *ip)),
            Client::Unconfirmed(ip) if self.clients.contains_key(node) => Some((node.clone(), *ip)),
            Client::Unconfirmed(_) | Client::SameDisk => None,
        });
        Self { clients: admitted.collect(), ..self.clone() }
    }
}

impl State {
    /// Computes the next state from `desired`, the controllers' instructions about shared volumes.
    /// Volumes that are new on this node get no NFS export yet, because the caller must first
    /// create or mount their directories.
    pub(super) fn plan_next_state(&self, desired: &Assignment) -> Self {
        // An NFS server may get a new address. If this node's pods have used that server, remember
        // its old address.
        let mut former = self.former.clone();
        let reached_servers =
            self.servers.iter().filter(|(node, _)| self.reached.contains(node.as_str()));
        former.extend(reached_servers.map(|(node, ip)| (*ip, node.clone())));
        former.retain(|ip, node| {
            desired.servers.contains_key(node.as_str())
                && !desired.servers.values().any(|current| current == ip)
        });
        // The controllers may stop listing an NFS server. If this node's pods have used that
        // server, add its address to `retired`. The firewall keeps blocking these addresses for
        // pods.
        let mut reached = self.reached.clone();
        reached.extend(desired.used.values().map(|used| used.home.clone()));
        let removed_servers = self.servers.iter().filter(|(node, _)| {
            reached.contains(node.as_str()) && !desired.servers.contains_key(node.as_str())
        });
        let mut retired = self.retired.clone();
        retired.extend(removed_servers.map(|(_, ip)| *ip));
        reached.retain(|node| desired.servers.contains_key(node));
        // Keep only the volumes that this node must still serve. For each of them, update the
        // clients of its NFS export. For a `ReadWriteOnce` volume, also choose the only node that
        // may use it.
        let owner_entry = |(name, held): (&String, &Held)| {
            Some((name.clone(), self.choose_read_write_once_node(name, held)?))
        };
        let owners: BTreeMap<_, _> = desired.held.iter().filter_map(owner_entry).collect();
        let exports = self
            .exports
            .iter()
            .filter_map(|(name, export)| {
                Some((
                    name.clone(),
                    export.with_allowed_clients(desired.held.get(name)?, owners.get(name)),
                ))
            })
            .collect();
        let direct = self.direct.iter().filter(|name| desired.held.contains_key(*name));
        Self {
            servers: desired.servers.clone(),
            former,
            reached,
            retired,
            used: desired.used.clone(),
            exports,
            owners,
            direct: direct.cloned().collect(),
        }
    }

    /// Returns the only node that may use a `ReadWriteOnce` volume, or `None` if the volume allows
    /// several nodes. The current owner is kept as long as it has a pod that uses the volume.
    fn choose_read_write_once_node(&self, name: &str, held: &Held) -> Option<String> {
        let modes = held.volume.spec.as_ref()?.access_modes.as_ref()?;
        let allows_several_nodes = modes.iter().any(|mode| mode.ends_with("Many"));
        if allows_several_nodes {
            return None;
        }
        let current_owner = self.owners.get(name).filter(|node| held.clients.contains_key(*node));
        current_owner.or(held.clients.keys().next()).cloned()
    }

    /// Returns whether `node` must start to offer the volume over NFS.
    ///
    /// Pods on `node` may already use the volume's directory directly, without NFS. NFS clients
    /// would not notice the file locks of those pods. So such a volume is offered over NFS only
    /// when another machine needs it.
    pub(super) fn must_start_serving_over_nfs(&self, node: &str, name: &str, held: &Held) -> bool {
        let has_remote_client =
            held.clients.values().any(|client| matches!(client, Client::Guarded(_)));
        self.servers.contains_key(node)
            && !self.exports.contains_key(name)
            && (has_remote_client || !self.direct.contains(name))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::testing::from_json;

    fn ip(number: u8) -> IpAddr {
        [192, 0, 2, number].into()
    }

    fn held_with_client(node: &str, client: Client) -> Held {
        Held { clients: [(node.into(), client)].into(), ..Held::default() }
    }

    #[test]
    fn only_a_guarded_node_becomes_a_client() {
        let export = Export { clients: [("old".into(), ip(1))].into(), ..Export::default() };
        let cases = [
            ("new", Client::Guarded(ip(2)), json!({"new": ip(2)})),
            ("new", Client::Unconfirmed(ip(2)), json!({})),
            ("old", Client::Unconfirmed(ip(3)), json!({"old": ip(3)})),
        ];
        for (node, client, expected) in cases {
            assert_eq!(
                json!(export.with_allowed_clients(&held_with_client(node, client), None).clients),
                expected,
                "{client:?}"
            );
        }
        let state = State { exports: [("v".into(), export)].into(), ..State::default() };
        assert_eq!(state.plan_next_state(&Assignment::default()), State::default());
    }

    #[test]
    fn a_read_write_once_volume_stays_with_its_node() {
        let mut state =
            State { exports: [("v".into(), Export::default())].into(), ..State::default() };
        for (nodes, owner) in [("b", "b"), ("a b", "b"), ("a", "a")] {
            let clients =
                BTreeMap::from_iter(nodes.split(' ').map(|node| (node, Client::Guarded(ip(1)))));
            let volume = json!({"spec": {"accessModes": ["ReadWriteOnce"]}});
            state = state.plan_next_state(&from_json(
                json!({"held": {"v": {"volume": volume, "clients": clients}}}),
            ));
            assert_eq!(json!(state.exports["v"].clients), json!({owner: ip(1)}), "{nodes}");
        }
    }

    #[test]
    fn nfs_begins_with_a_second_machine() {
        let joined = json!({"servers": {"n": ip(1)}, "direct": ["v"]});
        let cases = [
            (json!({}), Client::SameDisk, false),
            (json!({"servers": {"n": ip(1)}}), Client::SameDisk, true),
            (joined.clone(), Client::SameDisk, false),
            (joined, Client::Guarded(ip(2)), true),
        ];
        for (state, client, expected) in cases {
            let state: State = from_json(state);
            assert_eq!(
                state.must_start_serving_over_nfs("n", "v", &held_with_client("c", client)),
                expected,
                "{state:?}"
            );
        }
    }

    #[test]
    fn former_addresses_follow_their_server() {
        let used = json!({"v": {"home": "n", "access": {"Refused": ""}}});
        let mut state = State::default();
        for (now, former) in [(1, vec![]), (2, vec![1]), (3, vec![1, 2]), (1, vec![2, 3])] {
            state =
                state.plan_next_state(&from_json(json!({"servers": {"n": ip(now)}, "used": used})));
            assert!(state.former.keys().copied().eq(former.into_iter().map(ip)), "{state:?}");
            // Simulate the first assignment after a restart of the controllers, which lists no used
            // volumes.
            state = state.plan_next_state(&from_json(json!({"servers": {"n": ip(now)}})));
        }
        let left = State { retired: [ip(1)].into(), ..State::default() };
        assert_eq!(state.plan_next_state(&Assignment::default()), left);
    }
}
