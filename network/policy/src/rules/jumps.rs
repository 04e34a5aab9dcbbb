//! Jumps from a pod's chain to the chains of its policies.
//!
//! Consecutive policies that allow different port numbers share one look-up. At most one
//! of them can match, so the order of the policies still decides which rule counts a
//! packet.
//!
//! ```text
//! meta l4proto tcp ct reply proto-src vmap { 80 : jump ingress/shop/web, 9090 : jump ingress/shop/metrics }
//! ```

use std::collections::BTreeMap;

use crate::policy::{Port, Protocol, Rule};

/// Most ports of a policy in a look-up, which repeats them for every selected pod.
const MOST_PORTS: usize = 8;

/// The rules for a list of chains, each with the rules of its policy.
pub(super) fn plan_jumps(policies: &[(String, &[Rule])]) -> Vec<String> {
    let mut lines = Vec::new();
    let mut shared = BTreeMap::new();
    for (chain, rules) in policies {
        let ports = port_numbers(rules);
        if ports.as_ref().is_none_or(|ports| ports.iter().any(|port| shared.contains_key(port))) {
            lines.extend(look_up(&std::mem::take(&mut shared)));
        }
        match ports {
            Some(ports) => shared.extend(ports.into_iter().map(|port| (port, chain.as_str()))),
            None => lines.push(format!("jump {chain}")),
        }
    }
    lines.extend(look_up(&shared));
    lines
}

/// All ports that the rules allow, if those are a few single numbers.
fn port_numbers(rules: &[Rule]) -> Option<Vec<(Protocol, u16)>> {
    let mut numbers = Vec::new();
    for rule in rules {
        for (protocol, port) in rule.ports.as_ref()? {
            match port {
                Port::Numbers(range) if range.len() == 1 && numbers.len() < MOST_PORTS => {
                    numbers.push((*protocol, *range.start()));
                }
                _ => return None,
            }
        }
    }
    Some(numbers)
}

/// One rule for each protocol, because `nft` needs it to know the type of the port. A key with
/// the protocol would be listed without the port, and a saved ruleset would not load.
fn look_up(chains: &BTreeMap<(Protocol, u16), &str>) -> Vec<String> {
    let entries: Vec<_> =
        chains.iter().map(|(&(l4, port), chain)| (l4.keyword(), port, *chain)).collect();
    let rules = entries.chunk_by(|one, next| one.0 == next.0).map(|entries| {
        let (l4, _, first) = entries[0];
        if entries.iter().all(|entry| entry.2 == first) {
            return format!("meta l4proto {l4} jump {first}");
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
            [Rule { peers: None, ports: Some([(Protocol::Tcp, Port::Numbers(range))].into()) }]
        });
        let policies: Vec<_> =
            ('a'..).zip(&rules).map(|(name, rules)| (name.into(), &rules[..])).collect();
        let lines = plan_jumps(&policies);
        assert!(lines[0].ends_with("vmap { 80 : jump a, 81 : jump b }"));
        assert_eq!(lines[1..], ["meta l4proto tcp jump c", "jump d"]);
    }
}
