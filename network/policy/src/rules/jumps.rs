//! Plans the rules that jump from a pod's chain to the chains of the policies that select the pod.
//!
//! If consecutive policies allow different port numbers, one verdict map (`vmap`) picks the policy
//! by the port. At most one of these policies can match a packet. So the order of the policies
//! still decides which rule counts the packet.
//!
//! ```text
//! meta l4proto tcp ct reply proto-src vmap { 80 : jump ingress/shop/web, 9090 : jump ingress/shop/metrics }
//! ```

use std::collections::BTreeMap;

use crate::policy::{PolicyPort, Protocol, Rule};

/// An nftables verdict map chooses a policy's chain by the packet's port. The map is repeated for
/// every pod that the policy selects. So a policy with more ports than this limit is left out of
/// the map.
const MAX_PORTS_IN_MAP: usize = 8;

/// Returns the nftables rules that jump to the chains of `policies`. Each item of `policies` is the
/// name of a policy's chain, and the policy's rules.
pub(super) fn plan_jumps_to_policy_chains(policies: &[(String, &[Rule])]) -> Vec<String> {
    let mut lines = Vec::new();
    let mut chains_by_port = BTreeMap::new();
    for (chain, rules) in policies {
        let ports = single_port_numbers(rules);
        if ports
            .as_ref()
            .is_none_or(|ports| ports.iter().any(|port| chains_by_port.contains_key(port)))
        {
            lines.extend(plan_rules_that_jump_by_port(&std::mem::take(&mut chains_by_port)));
        }
        match ports {
            Some(ports) => {
                chains_by_port.extend(ports.into_iter().map(|port| (port, chain.as_str())))
            }
            None => lines.push(format!("jump {chain}")),
        }
    }
    lines.extend(plan_rules_that_jump_by_port(&chains_by_port));
    lines
}

/// Returns all ports that `rules` allow, if these are only a few single port numbers. Returns
/// `None` if a rule allows all ports, a range or a named port, or if there are too many ports.
fn single_port_numbers(rules: &[Rule]) -> Option<Vec<(Protocol, u16)>> {
    let mut numbers = Vec::new();
    for rule in rules {
        for (protocol, port) in rule.ports.as_ref()? {
            match port {
                PolicyPort::Numbers(range)
                    if range.len() == 1 && numbers.len() < MAX_PORTS_IN_MAP =>
                {
                    numbers.push((*protocol, *range.start()));
                }
                _ => return None,
            }
        }
    }
    Some(numbers)
}

/// Returns the nftables rules that jump to the right chain for each protocol and port in `chains`.
///
/// Each protocol gets its own rule, because the type of the port in `nft` depends on the protocol.
/// If the protocol were part of the map's key, `nft` would list the key without the port. A saved
/// ruleset could then not be loaded.
fn plan_rules_that_jump_by_port(chains: &BTreeMap<(Protocol, u16), &str>) -> Vec<String> {
    let entries: Vec<_> =
        chains.iter().map(|(&(l4, port), chain)| (l4.nft_keyword(), port, *chain)).collect();
    let rules = entries.chunk_by(|entry, next| entry.0 == next.0).map(|entries| {
        let (l4, _, first_chain) = entries[0];
        if entries.iter().all(|entry| entry.2 == first_chain) {
            return format!("meta l4proto {l4} jump {first_chain}");
        }
        let entries = entries.iter().map(|(_, port, chain)| format!("{port} : jump {chain}"));
        let entries = entries.collect::<Vec<_>>().join(", ");
        format!("meta l4proto {l4} ct reply proto-src vmap {{ {entries} }}")
    });
    rules.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_port_or_a_range_ends_the_shared_look_up() {
        let rules = [80..=80, 81..=81, 80..=80, 80..=90].map(|range| {
            [Rule {
                peers: None,
                ports: Some([(Protocol::Tcp, PolicyPort::Numbers(range))].into()),
            }]
        });
        let policies: Vec<_> =
            ('a'..).zip(&rules).map(|(name, rules)| (name.into(), &rules[..])).collect();
        let lines = plan_jumps_to_policy_chains(&policies);
        assert!(lines[0].ends_with("vmap { 80 : jump a, 81 : jump b }"));
        assert_eq!(lines[1..], ["meta l4proto tcp jump c", "jump d"]);
    }
}
