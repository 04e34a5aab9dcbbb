//! Recognizes the firewall rules of VPN clients, so that Skiff does not override them.
//!
//! Many VPN clients add rules that block all traffic outside the VPN. These rules are called a
//! *kill switch*. They must also apply to pods.
//!
//! A VPN client either has its own table, or adds rules to the tables of iptables. Well-known
//! clients are recognized by the names of their tables and chains. For other clients, this module
//! checks whether the rules block the host's own web traffic.
//!
//! A strict host firewall blocks web traffic too, but it differs from a kill switch in two ways. It
//! opens some ports, and it makes no exception for a VPN's interface.

use skiff_network_host::nft::statement::{Expr, Match, Statement};
use skiff_network_host::nft::{ListedChain, ListedRule, Listing};
use skiff_util::ip::Family;

use super::walk::TableSimulator;
use super::{
    DOCKER_USER, Packet, chain_and_statements, forward_or_input_hook, is_drop_or_reject,
    is_skiff_rule, saved,
};

/// Words that appear in the names of VPN clients' tables and chains, separated by spaces.
const VPN_NAME_PARTS: &str = "vpn mullvad killswitch wgquick windscribe surfshark cloudflarewarp";

/// The prefixes of the names of VPN tunnel interfaces.
const TUNNEL_PREFIXES: [&str; 4] = ["tun", "wg", "proton", "nordlynx"];
/// The prefixes of the names of uplinks, which are interfaces that connect to a real network.
const UPLINK_PREFIXES: [&str; 8] = ["en", "eth", "wl", "ww", "ppp", "bond", "br0", "vmbr"];

/// Returns whether a VPN client created this table, or has taken control of it.
pub(super) fn is_vpn_client_table(listing: &Listing) -> bool {
    let name = listing.table.name.as_str();
    let chains = || listing.chains.iter();
    let has_chain = |start: &str| chains().any(|chain| chain.name.starts_with(start));
    if name == "firewalld" || has_chain("ufw") {
        return false;
    }
    let foreign_rules = || listing.rules.iter().filter(|rule| !is_skiff_rule(rule));
    let blocking = chains_blocking_web_traffic(listing);
    let blocking_rules = || foreign_rules().filter(|rule| blocking.contains(&rule.chain));
    let is_client = if name == "filter" {
        // A VPN client may block non-VPN traffic only in the chain `OUTPUT`. The packets of
        // Docker's containers never pass that chain. So if Docker is present, the chain `FORWARD`
        // must also have a rule for the VPN's interface. Only then does the table count as a VPN
        // client's table.
        let forwards_to_tunnel =
            foreign_rules().any(|rule| rule.chain == "FORWARD" && is_for_tunnel(rule));
        blocking_rules().any(is_for_tunnel) && (forwards_to_tunnel || !has_chain(DOCKER_USER))
    } else if blocking.is_empty() {
        let filters_only_forwarded_output = !chains()
            .any(|chain| matches!(chain.hook.as_str(), "input" | "output"))
            && foreign_rules().all(|rule| interfaces_in_rule(rule, "iif").next().is_none());
        // A table with a name such as `vpn`, or with rules for a VPN's interface, may belong to a
        // VPN client or to a VPN server. Only a server opens ports. So treat the table as a
        // client's table only if no rule opens a TCP port.
        (is_vpn_name(name) || filters_only_forwarded_output && foreign_rules().any(is_for_tunnel))
            && !foreign_rules().any(opens_tcp_port)
    } else if is_vpn_name(name) {
        return true;
    } else {
        let has_exception =
            blocking_rules().any(|rule| is_for_tunnel(rule) || matches_on_mark(rule));
        chains().any(|chain| forward_or_input_hook(chain).is_some())
            && (has_exception || !foreign_rules().any(opens_tcp_port))
    };
    is_client && !saved::is_defined_by_administrator(listing.table.commands())
}

/// Returns whether a forwarding rule is a VPN kill switch. Such a rule jumps to a VPN client's
/// chain, or blocks outgoing packets whichever interface they come from. Examples are
/// `oifname != "wg0" drop` and `iptables -A FORWARD -o eth0 -j DROP`.
pub(super) fn blocks_non_vpn_traffic(rule: &ListedRule) -> bool {
    let Some(last_statement) = rule.statements.last() else { return false };
    let output_conditions =
        || conditions_of(rule).filter(|condition| is_condition_on_interface(condition, "oif"));
    let selects_an_output = output_conditions().any(|condition| condition.op == "==");
    let exempts_an_output = output_conditions().any(|condition| condition.op == "!=");

    // Check whether the rule jumps to a chain whose name suggests a VPN client. VPN servers use
    // similar chain names, but their jump rules select one output interface. So exclude such rules.
    let jumps_to_client = jumps_to_vpn_chain(rule) && !selects_an_output;
    let covers_uplink = ["FORWARD", DOCKER_USER].contains(&rule.chain.as_str())
        && matches_all_packets_to_physical_interface(rule);
    let blocks_output = is_drop_or_reject(last_statement) && (covers_uplink || exempts_an_output);
    let applies_to_all_inputs = interfaces_in_rule(rule, "iif").next().is_none();
    (jumps_to_client || blocks_output) && applies_to_all_inputs
}

/// Returns the names of the output and postrouting chains that seem to block traffic outside a VPN.
///
/// Such a chain has a rule that refers to a VPN's interface, jumps to a VPN client's chain, or
/// blocks a real network interface such as `eth0`. The chain may also block the node's probes of
/// pods and its replies to pods.
pub(super) fn output_chains_blocking_non_vpn_traffic(listing: &Listing) -> Vec<&str> {
    let is_switch = |rule: &ListedRule| {
        let blocks_uplink = rule.statements.last().is_some_and(is_drop_or_reject)
            && matches_all_packets_to_physical_interface(rule);
        is_for_tunnel(rule) || jumps_to_vpn_chain(rule) || blocks_uplink
    };
    // ufw puts the user's output rules into a separate chain, such as `ufw-user-output`. Treat
    // these rules as part of `OUTPUT`.
    let is_in_chain = |rule: &ListedRule, name: &str| {
        rule.chain == name || name == "OUTPUT" && rule.chain.ends_with("-user-output")
    };
    let outputs = listing.chains.iter().filter(|chain| filters_output(chain));
    let names = outputs.map(|chain| chain.name.as_str());
    names
        .filter(|name| listing.rules.iter().any(|rule| is_in_chain(rule, name) && is_switch(rule)))
        .collect()
}

/// Whether a base chain can drop the packets that leave this machine.
pub(super) fn filters_output(chain: &ListedChain) -> bool {
    matches!(chain.hook.as_str(), "output" | "postrouting") && chain.kind != "nat"
}

/// Returns whether a rule matches all packets that leave through an uplink such as `eth0`. The rule
/// may make exceptions with `!=`, but must have no other conditions.
fn matches_all_packets_to_physical_interface(rule: &ListedRule) -> bool {
    interfaces_in_rule(rule, "oif").any(|link| starts_with_any(link, &UPLINK_PREFIXES))
        && conditions_of(rule)
            .all(|condition| is_condition_on_interface(condition, "oif") || condition.op == "!=")
}

/// Checks whether a firewall table blocks this machine's HTTPS connections to the internet on
/// every real network interface, such as `eth0`. Rules for specific users or packet marks are
/// ignored.
///
/// If the connections are blocked, returns the chains on the path of a blocked packet. Otherwise
/// returns an empty list.
fn chains_blocking_web_traffic(listing: &Listing) -> Vec<String> {
    let family = if listing.table.family == "ip6" { Family::V6 } else { Family::V4 };
    let mut web_packet = Packet::to_the_web(family);
    // Skip rules that apply only to a specific user or packet mark, because the packet of an
    // ordinary process does not match them.
    let applies_to_ordinary_packet = |condition: &Match| {
        condition.op == "!=" || web_packet.evaluate_expression(&condition.left).is_some()
    };
    let rules =
        listing.rules.iter().filter(|rule| conditions_of(rule).all(applies_to_ordinary_packet));
    let simulator = TableSimulator::new(listing, rules.map(chain_and_statements));
    let output_interfaces = listing.rules.iter().flat_map(|rule| interfaces_in_rule(rule, "oif"));
    let mut trail = Vec::new();
    for link in
        output_interfaces.filter(|link| starts_with_any(link, &UPLINK_PREFIXES)).chain(["eth0"])
    {
        web_packet.output = Some(link.into());
        let outputs = listing.chains.iter().filter(|chain| chain.hook == "output");
        // Find a chain that drops the packet. Usually it is enough that the chain may drop it. The
        // table `filter` is an exception, because many of its rules use iptables extensions that
        // Skiff cannot evaluate. In that table, the drop must be certain.
        let dropped =
            outputs.map(|chain| simulator.simulate_packet(chain, &web_packet)).find(|outcome| {
                !outcome.may_pass || outcome.dropped_in.is_some() && listing.table.name != "filter"
            });
        let Some(outcome) = dropped else { return Vec::new() };
        trail = outcome.trail;
    }
    trail
}

/// Returns whether a rule opens a TCP port for all destination addresses. A VPN client does not do
/// that, because it opens ports only for the addresses of its VPN servers.
fn opens_tcp_port(rule: &ListedRule) -> bool {
    // Search the whole rule, because the port may be nested in a concatenation or in the key of a
    // map.
    let mentions = |word: &str| rule.statements.iter().any(|statement| statement.mentions(word));
    mentions("dport")
        && mentions("tcp")
        && !mentions("daddr")
        && !rule.statements.last().is_some_and(is_drop_or_reject)
}

/// Returns whether a rule names the interface of a VPN as the output interface.
fn is_for_tunnel(rule: &ListedRule) -> bool {
    interfaces_in_rule(rule, "oif")
        .any(|interface| starts_with_any(interface, &TUNNEL_PREFIXES) || is_vpn_name(interface))
}

/// Returns whether a rule jumps to a chain whose name suggests a VPN.
fn jumps_to_vpn_chain(rule: &ListedRule) -> bool {
    rule.statements.last().and_then(Statement::jump_target).is_some_and(is_vpn_name)
}

fn matches_on_mark(rule: &ListedRule) -> bool {
    conditions_of(rule).any(|condition| condition.left.meta_key() == Some("mark"))
}

fn starts_with_any(name: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}

fn is_vpn_name(name: &str) -> bool {
    let name = name.to_lowercase().replace(['-', '_'], "");
    VPN_NAME_PARTS.split(' ').any(|part| name.contains(part))
}

fn conditions_of(rule: &ListedRule) -> impl Iterator<Item = &Match> {
    rule.statements.iter().filter_map(Statement::as_match)
}

fn is_condition_on_interface(condition: &Match, side: &str) -> bool {
    condition.left.meta_key().is_some_and(|key| key.starts_with(side))
}

/// Iterates over the interface names that appear in a rule's matches. `side` is `iif` for input
/// interfaces, or `oif` for output interfaces. An interface that is given in another way, such as
/// by its index, has an empty name.
fn interfaces_in_rule<'a>(rule: &'a ListedRule, side: &str) -> impl Iterator<Item = &'a str> {
    let named = conditions_of(rule)
        .filter(move |condition| is_condition_on_interface(condition, side))
        .map(|condition| &condition.right);
    named
        .flat_map(|operand| match operand {
            Expr::Set(elements) => elements.as_slice(),
            single => std::slice::from_ref(single),
        })
        .map(|interface| interface.as_text().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use skiff_util::ip::Family;

    use super::super::iptables;
    use super::output_chains_blocking_non_vpn_traffic;

    #[test]
    fn a_kill_switch_in_the_output_chain_is_found() {
        let cases = [
            ("OUTPUT ! -o wg0 -j REJECT", 1),
            ("OUTPUT -j IVPN-OUT", 1),
            ("OUTPUT -o eth0 -j DROP", 1),
            ("POSTROUTING -o eth0 -j DROP", 1),
            ("ufw-user-output -o tun0 -j ACCEPT", 1),
            ("ufw-user-forward -o tun0 -j ACCEPT", 0),
            ("OUTPUT -o eth0 -p tcp --dport 25 -j DROP", 0),
            ("OUTPUT -o lo -j DROP", 0),
        ];
        for (rule, expected_count) in cases {
            let saved = format!("*mangle\n:OUTPUT ACCEPT\n:POSTROUTING ACCEPT\n-A {rule}\nCOMMIT");
            let table = iptables::translate_to_nft_listings(&saved, Family::ALL[0]).remove(0);
            assert_eq!(
                output_chains_blocking_non_vpn_traffic(&table).len(),
                expected_count,
                "{rule}"
            );
        }
    }
}
