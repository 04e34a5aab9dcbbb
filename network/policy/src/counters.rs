//! Reads how many packets each NetworkPolicy rule has allowed, and how many were denied.
//!
//! An nftables rule counts only the packets that it evaluates. Most packets skip the rules, because
//! their flow is in the cache of allowed flows. That cache has a counter for each flow. A node
//! reports both kinds of counter. [`View::add_cached`] then adds each flow's packets to the rules
//! that allow the flow.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use skiff_network_host::nft::statement::{Expr, Statement};
use skiff_network_host::nft::{self, NftError};

use crate::explain::{Connection, Verdict};
use crate::policy::{Direction, Protocol};
use crate::rules::{TABLE_NAME, cache, rule_counter};
use crate::view::View;

/// Maps the name of each counter to its number of packets. The counter of a cached flow has the
/// name `flow CLIENT SERVER PROTOCOL PORT`.
pub type Counters = BTreeMap<String, u64>;

/// Reads this node's NetworkPolicy packet counters from the kernel. Each rule has a counter. So
/// does each entry in the cache of recently allowed connections, whose packets skip the rules.
pub async fn counters() -> Result<Counters, NftError> {
    let mut counters = Counters::new();
    let mut add = |name, packets: u64| {
        let sum: &mut u64 = counters.entry(name).or_default();
        *sum = sum.saturating_add(packets);
    };
    let table = nft::observe(&["--terse", "list", "table", "inet", TABLE_NAME]).await?;
    for rule in table.into_iter().flat_map(|listing| listing.rules) {
        let packets = rule.statements.iter().find_map(Statement::packets);
        if let Some((name, packets)) = rule.comment.zip(packets) {
            add(name, packets);
        }
    }
    for (name, _, protocol) in cache::connection_cache_sets() {
        let listing = nft::observe(&["list", "set", "inet", TABLE_NAME, &name]).await?;
        let flows = listing.iter().flat_map(|listing| &listing.sets).flat_map(|set| &set.elements);
        for (name, packets) in flows.filter_map(|flow| read_flow_counter(flow, protocol)) {
            add(name, packets);
        }
    }
    Ok(counters)
}

impl View {
    /// Adds the missing packets to the counters of the NetworkPolicy rules on `node`.
    ///
    /// Once a connection is allowed, the kernel caches that decision, and counts further packets in
    /// the cache entry instead of the rule. This method adds each entry's count to the rules that
    /// allow the connection.
    pub fn add_cached(&self, node: &str, counters: &mut Counters) {
        let pods: HashMap<_, _> =
            self.pods().flat_map(|pod| pod.addresses.iter().map(move |ip| (*ip, pod))).collect();
        let flows = counters
            .iter()
            .filter_map(|(name, packets)| Some((parse_flow_counter_name(name)?, *packets)));
        for ((client, server, protocol, port), packets) in flows.collect::<Vec<_>>() {
            let sides = [(Direction::Egress, client, server), (Direction::Ingress, server, client)];
            for (direction, pod_address, peer_address) in sides {
                let Some(pod) = pods.get(&pod_address).filter(|pod| &*pod.node == node) else {
                    continue;
                };
                let peer = pods.get(&peer_address).copied();
                let connection = Connection { pod, direction, peer_address, peer, protocol, port };
                if let Verdict::Allowed(policy, index) = self.decide(&connection) {
                    let sum = counters.entry(rule_counter(&policy, direction, index)).or_default();
                    *sum = sum.saturating_add(packets);
                }
            }
        }
    }
}

fn read_flow_counter(element: &Expr, protocol: Protocol) -> Option<(String, u64)> {
    let (key, packets) = element.counted_key()?;
    let [.., Expr::Text(client), Expr::Text(server), Expr::Number(port)] = key else { return None };
    let name = format!("flow {client} {server} {} {port}", protocol.nft_keyword());
    // The first packet is counted twice: in this cache entry, and in the NetworkPolicy rule that
    // allowed the packet. So subtract one.
    Some((name, packets.saturating_sub(1)))
}

/// Parses a counter name of the form `flow CLIENT SERVER PROTOCOL PORT` into its four values. Such
/// a counter belongs to an entry in the cache of allowed connections. Returns `None` for any other
/// name.
fn parse_flow_counter_name(name: &str) -> Option<(IpAddr, IpAddr, Protocol, u16)> {
    let mut words = name.strip_prefix("flow ")?.split(' ');
    let client = words.next()?.parse().ok()?;
    let server = words.next()?.parse().ok()?;
    let protocol = Protocol::parse(words.next()?)?;
    let port = words.next()?.parse().ok()?;
    Some((client, server, protocol, port))
}
