//! Plans the chains and sets for session affinity.
//!
//! With `sessionAffinity: ClientIP`, all connections of one client should reach the same endpoint.
//! So the kernel must remember the clients of each endpoint in a set. The shared chains cannot use
//! such sets, so a port with session affinity gets separate chains:
//!
//! ```text
//! set clients/shop/web/tcp/80/10800/10.244.1.5/8080 { type ipv4_addr; size 65536; flags timeout; timeout 3h; }
//! chain sticky/shop/web/tcp/80 {
//!     ip saddr @clients/shop/web/tcp/80/10800/10.244.1.5/8080 goto sticky/shop/web/tcp/80/10.244.1.5/8080
//!     …
//!     jhash meta random mod 3 vmap { 0 : goto sticky/shop/web/tcp/80/10.244.1.5/8080, … }
//!     goto sticky/shop/web/tcp/80/10.244.1.5/8080    # used only while these rules are replaced
//! }
//! chain sticky/shop/web/tcp/80/10.244.1.5/8080 {
//!     update @clients/shop/web/tcp/80/10800/10.244.1.5/8080 { ip saddr }
//!     meta l4proto { tcp, udp, sctp } dnat to 10.244.1.5:8080
//! }
//! ```
//!
//! The first chain sends a known client to its endpoint, and a new client to a random endpoint. The
//! endpoint's chain remembers the client, and redirects the connection.

use std::net::SocketAddr;

use ipnet::IpNet;
use serde_json::json;
use skiff_network_host::nft::expr::{dnat, goto, has_ports, ip, matches, verdict};
use skiff_util::ip::Family;

use super::TrafficPolicy;
use super::choice::EndpointChoice;
use crate::rules::expr::{mark_packet, rules_for_random_choice};
use crate::rules::shared::rules_for_local_external_traffic_policy;
use crate::rules::{Chain, Fragment, Rule, SetType};
use crate::view::{ObjectName, ServicePort};

/// The session affinity of one Service port.
pub(super) struct SessionAffinity {
    /// The text `namespace/name/protocol/port`, which is part of the names of the port's chains and
    /// sets. The text is unique, because the names of objects contain no slashes.
    port_id: String,
    /// A client is remembered for this many seconds after its last connection.
    timeout_seconds: u32,
}

impl SessionAffinity {
    pub(super) fn new(name: &ObjectName, port: &ServicePort, timeout_seconds: u32) -> Self {
        let port_id = format!("{name}/{}/{}", port.protocol.as_str(), port.port);
        Self { port_id, timeout_seconds }
    }

    /// Adds all chains and sets that the port needs for session affinity.
    pub(super) fn add_affinity_chains_and_sets(
        &self,
        fragment: &mut Fragment,
        choice: &EndpointChoice,
        cluster_cidr: IpNet,
    ) {
        // Each endpoint has an nftables set that remembers its clients, so that they can be sent to
        // the same endpoint again. The endpoint's chain adds each client to this set.
        for endpoint in &choice.endpoints {
            let set_type = SetType::Clients(self.timeout_seconds);
            fragment.sets.insert(self.client_set_name(endpoint), set_type);

            let rules = self.endpoint_rules(endpoint, Family::of(cluster_cidr));
            fragment.chains.insert(self.endpoint_chain_name(endpoint), Chain::regular(rules));
        }

        let mut add_first_chain = |policy: TrafficPolicy, rules: Vec<Rule>| {
            fragment.chains.insert(self.first_chain_name(policy), Chain::regular(rules));
        };

        // Add two chains that select an endpoint, one for each value of `internalTrafficPolicy`.
        // The first chain uses all endpoints, and the second uses only the endpoints on this node.
        let all_endpoints = &choice.endpoints[choice.cluster_wide.clone()];
        let local_endpoints = &choice.endpoints[choice.local.clone()];
        add_first_chain(TrafficPolicy::Internal, self.endpoint_selection_rules(all_endpoints));
        add_first_chain(
            TrafficPolicy::InternalLocal,
            self.endpoint_selection_rules(local_endpoints),
        );

        // Add one chain for each value of `externalTrafficPolicy`. These chains mark packets for
        // masquerading where necessary, and then continue with a chain that selects an endpoint.
        // For example: `meta mark set meta mark | 0x4000 goto sticky/shop/web/tcp/80`.
        let pick_all = self.first_chain_name(TrafficPolicy::Internal);
        let pick_local = self.first_chain_name(TrafficPolicy::InternalLocal);
        let external = vec![Rule::from(vec![mark_packet(), goto(&pick_all)])];
        let external_local =
            rules_for_local_external_traffic_policy(cluster_cidr, &pick_all, goto(&pick_local));
        add_first_chain(TrafficPolicy::External, external);
        add_first_chain(TrafficPolicy::ExternalLocal, external_local);
    }

    /// Returns the rules that send a client to its previous endpoint if the client has connected
    /// recently. Any other client goes to a random endpoint. If there are no endpoints, the rules
    /// drop the packet.
    fn endpoint_selection_rules(&self, endpoints: &[SocketAddr]) -> Vec<Rule> {
        if endpoints.is_empty() {
            return vec![Rule::from(vec![verdict("drop")])];
        }

        let mut rules = Vec::new();
        let mut endpoint_chains = Vec::new();
        for endpoint in endpoints {
            let client_address = ip(Family::of(endpoint.ip()), "saddr");
            let client_set = format!("@{}", self.client_set_name(endpoint));
            let is_known_client = matches(client_address, "==", client_set);

            let chain = self.endpoint_chain_name(endpoint);
            rules.push(Rule::from(vec![is_known_client, goto(&chain)]));
            endpoint_chains.push(chain);
        }
        rules.extend(rules_for_random_choice(&endpoint_chains));
        rules
    }

    /// Returns the rules that redirect a connection to `endpoint`. They also record the client's
    /// address, so that the client's next connection goes to the same endpoint.
    fn endpoint_rules(&self, endpoint: &SocketAddr, family: Family) -> Vec<Rule> {
        let remember_client = json!({"set": {
            "op": "update", "elem": ip(family, "saddr"),
            "set": format!("@{}", self.client_set_name(endpoint)),
        }});
        // The first rule adds the client's address to the endpoint's set of clients. If that set is
        // full, the kernel skips the rest of the rule. The client must still be served, so the
        // redirection (`dnat`) is in a separate rule.
        vec![Rule::from(vec![remember_client]), Rule::from(vec![has_ports(), dnat(*endpoint)])]
    }

    /// Returns the name of the first session affinity chain for packets with this traffic policy.
    pub(super) fn first_chain_name(&self, policy: TrafficPolicy) -> String {
        let suffix = match policy {
            TrafficPolicy::Internal => "",
            TrafficPolicy::InternalLocal => "/local",
            TrafficPolicy::External => "/external",
            TrafficPolicy::ExternalLocal => "/external-local",
        };
        format!("sticky/{}{suffix}", self.port_id)
    }

    /// Returns the name of the chain that redirects connections to `endpoint`.
    pub(super) fn endpoint_chain_name(&self, endpoint: &SocketAddr) -> String {
        format!("sticky/{}/{}", self.port_id, endpoint_as_name_part(endpoint))
    }

    /// Returns the name of the set that contains the clients of `endpoint`. The name includes the
    /// time-out, because nftables cannot change the time-out of an existing set.
    pub(super) fn client_set_name(&self, endpoint: &SocketAddr) -> String {
        format!(
            "clients/{}/{}/{}",
            self.port_id,
            self.timeout_seconds,
            endpoint_as_name_part(endpoint)
        )
    }
}

/// Formats an endpoint for use in the name of a chain or set. `nft` allows no colons in names, so
/// the colons of an IPv6 address become hyphens.
fn endpoint_as_name_part(endpoint: &SocketAddr) -> String {
    format!("{}/{}", endpoint.ip(), endpoint.port()).replace(':', "-")
}
