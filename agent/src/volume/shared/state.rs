//! The node's stored part in shared volumes, and its changes. Pure.
//!
//! On several machines even the pods on a volume's own node use NFS, over the loopback. A
//! client's `flock` is a byte-range lock on the server, which a direct `flock` ignores. And
//! after a reboot, only clients wait until the others have reclaimed their locks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};
use skiff_api::shared_volume::{Assignment, Client, Held, Used};

/// The address of the server, and of its client, on a volume's own node.
pub(super) const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct State {
    pub(super) servers: BTreeMap<String, IpAddr>,
    /// Earlier addresses of servers, which mounts may still use, with the server's name.
    pub(super) former: BTreeMap<IpAddr, String>,
    /// The servers that pods here have used. `used` is empty while the controllers start.
    reached: BTreeSet<String>,
    /// Addresses of reached servers that an assignment lacked. They stay guarded: one that has
    /// left the cluster, or whose agent is down, still exports to this node.
    pub(super) retired: BTreeSet<IpAddr>,
    pub(super) used: BTreeMap<String, Used>,
    pub(super) exports: BTreeMap<String, Export>,
    /// The volumes that pods use as plain directories.
    pub(super) direct: BTreeSet<String>,
    /// The one client of each `ReadWriteOnce` volume.
    pub(super) owners: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Export {
    pub(super) path: String,
    /// Whether the volume is a file system of its own, as with a size limit.
    pub(super) is_file_system: bool,
    /// The other machines that may mount it, by node name.
    pub(super) clients: BTreeMap<String, IpAddr>,
}

impl Export {
    pub(super) fn client_addresses(&self) -> BTreeSet<IpAddr> {
        self.clients.values().copied().chain([LOOPBACK]).collect()
    }

    /// The export for the volume's present clients, or for its owner alone.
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
    /// The state for an assignment, without volumes that are new in it.
    pub(super) fn plan_next_state(&self, desired: &Assignment) -> Self {
        let mut former = self.former.clone();
        let reached_servers =
            self.servers.iter().filter(|(node, _)| self.reached.contains(node.as_str()));
        former.extend(reached_servers.map(|(node, ip)| (*ip, node.clone())));
        former.retain(|ip, node| {
            desired.servers.contains_key(node.as_str())
                && !desired.servers.values().any(|current| current == ip)
        });
        let mut reached = self.reached.clone();
        reached.extend(desired.used.values().map(|used| used.home.clone()));
        let removed_servers = self.servers.iter().filter(|(node, _)| {
            reached.contains(node.as_str()) && !desired.servers.contains_key(node.as_str())
        });
        let mut retired = self.retired.clone();
        retired.extend(removed_servers.map(|(_, ip)| *ip));
        reached.retain(|node| desired.servers.contains_key(node));
        let owner_entry = |(name, held): (&String, &Held)| {
            Some((name.clone(), self.choose_owner_node(name, held)?))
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

    /// The only node that may use the volume, if its access modes say so: the one that has it.
    fn choose_owner_node(&self, name: &str, held: &Held) -> Option<String> {
        let modes = held.volume.spec.as_ref()?.access_modes.as_ref()?;
        let allows_several_nodes = modes.iter().any(|mode| mode.ends_with("Many"));
        if allows_several_nodes {
            return None;
        }
        let current_owner = self.owners.get(name).filter(|node| held.clients.contains_key(*node));
        current_owner.or(held.clients.keys().next()).cloned()
    }

    /// Whether `node` has to begin exporting the volume. One that pods use as a directory
    /// stays so until another machine needs it, so that their locks hold as long as possible.
    pub(super) fn needs_new_export(&self, node: &str, name: &str, held: &Held) -> bool {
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
                state.needs_new_export("n", "v", &held_with_client("c", client)),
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
            // The first assignment of restarted controllers.
            state = state.plan_next_state(&from_json(json!({"servers": {"n": ip(now)}})));
        }
        let left = State { retired: [ip(1)].into(), ..State::default() };
        assert_eq!(state.plan_next_state(&Assignment::default()), left);
    }
}
