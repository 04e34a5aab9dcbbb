//! Recognizes the rules of VPN clients, whose kill switch must bind pods too.
//!
//! A client has a table of its own, or adds rules to those of iptables. An unknown client keeps
//! the host itself from the web. So does a strict host firewall, but that opens ports and has no
//! exception for a tunnel.

use serde_json::Value;
use skiff_hostnet::nft::objects;

use super::walk::TableSimulator;
use super::{
    DOCKER_USER, Packet, chain_and_statements, forward_or_input_hook, is_drop_or_reject,
    is_skiff_rule, rules_of, saved, table_of_listing,
};

/// Parts of the names of clients' tables and chains.
const VPN_NAME_PARTS: &str = "vpn mullvad killswitch wgquick windscribe surfshark cloudflarewarp";

/// Beginnings of the names of tunnel interfaces, and of those that lead to a network.
const TUNNEL_PREFIXES: [&str; 4] = ["tun", "wg", "proton", "nordlynx"];
const UPLINK_PREFIXES: [&str; 8] = ["en", "eth", "wl", "ww", "ppp", "bond", "br0", "vmbr"];

/// Whether a VPN client made this table, or took it over.
pub(super) fn is_vpn_client_table(table: &Value) -> bool {
    let name = table_of_listing(table).name;
    let chains = || objects(table).filter_map(|object| object.get("chain"));
    let has_chain = |start| chains().any(|chain| str_or_empty(&chain["name"]).starts_with(start));
    if name == "firewalld" || has_chain("ufw") {
        return false;
    }
    let foreign_rules = || rules_of(table).filter(|rule| !is_skiff_rule(rule));
    let is_for_tunnel = |rule| {
        interfaces_in_rule(rule, "oif")
            .any(|interface| starts_with_any(interface, &TUNNEL_PREFIXES) || is_vpn_name(interface))
    };
    let blocking = chains_blocking_web_traffic(table);
    let blocking_rules =
        || foreign_rules().filter(|rule| blocking.iter().any(|chain| rule["chain"] == **chain));
    let is_client = if name == "filter" {
        // Docker's containers pass by a kill switch that is only in `OUTPUT`.
        let forwards_to_tunnel =
            foreign_rules().any(|rule| rule["chain"] == "FORWARD" && is_for_tunnel(rule));
        blocking_rules().any(is_for_tunnel) && (forwards_to_tunnel || !has_chain(DOCKER_USER))
    } else if blocking.is_empty() {
        let filters_only_forwarded_output = !chains()
            .any(|chain| matches!(str_or_empty(&chain["hook"]), "input" | "output"))
            && foreign_rules().all(|rule| interfaces_in_rule(rule, "iif").next().is_none());
        // The firewall of a VPN server may have such a name, too.
        (is_vpn_name(name) || filters_only_forwarded_output && foreign_rules().any(is_for_tunnel))
            && !foreign_rules().any(opens_tcp_port)
    } else if is_vpn_name(name) {
        return true;
    } else {
        let matches_on_mark =
            |rule| conditions_of(rule).any(|condition| condition["left"]["meta"]["key"] == "mark");
        let has_exception =
            blocking_rules().any(|rule| is_for_tunnel(rule) || matches_on_mark(rule));
        chains().any(|chain| forward_or_input_hook(chain).is_some())
            && (has_exception || !foreign_rules().any(opens_tcp_port))
    };
    is_client && !saved::is_defined_by_administrator(table_of_listing(table))
}

/// Whether a forwarding rule leads to a client's chain, or closes a way out to all interfaces,
/// as `oifname != "wg0" drop` and `iptables -A FORWARD -o eth0 -j DROP` do.
pub(super) fn is_kill_switch(rule: &Value) -> bool {
    let Some((chain, [.., last_statement])) = chain_and_statements(rule) else { return false };
    let output_conditions =
        || conditions_of(rule).filter(|condition| is_interface_match(condition, "oif"));
    let selects_an_output = output_conditions().any(|condition| condition["op"] == "==");
    let exempts_an_output = output_conditions().any(|condition| condition["op"] == "!=");

    // A VPN server has chains with similar names, but it jumps to them only for packets that
    // leave through its tunnel.
    let jumps_to_client =
        is_vpn_name(str_or_empty(&last_statement["jump"]["target"])) && !selects_an_output;
    let covers_uplink =
        ["FORWARD", DOCKER_USER].contains(&chain) && matches_all_uplink_traffic(rule);
    let blocks_output = is_drop_or_reject(last_statement) && (covers_uplink || exempts_an_output);
    let applies_to_all_inputs = interfaces_in_rule(rule, "iif").next().is_none();
    (jumps_to_client || blocks_output) && applies_to_all_inputs
}

/// The output and postrouting chains that name a tunnel, jump to a client's chain or close an
/// uplink. Such a kill switch may also stop the node's probes, and its answers to pods.
pub(super) fn output_chains_with_kill_switch(table: &Value) -> Vec<&str> {
    let is_switch = |rule: &Value| {
        let last_statement =
            chain_and_statements(rule).and_then(|(_, statements)| statements.last());
        let is_for_tunnel = interfaces_in_rule(rule, "oif").any(|interface| {
            starts_with_any(interface, &TUNNEL_PREFIXES) || is_vpn_name(interface)
        });
        let jumps_to_client = last_statement
            .is_some_and(|statement| is_vpn_name(str_or_empty(&statement["jump"]["target"])));
        let blocks_uplink =
            last_statement.is_some_and(is_drop_or_reject) && matches_all_uplink_traffic(rule);
        is_for_tunnel || jumps_to_client || blocks_uplink
    };
    // ufw keeps the user's rules in a chain of its own.
    let is_in_chain = |rule: &Value, name: &str| {
        let chain = str_or_empty(&rule["chain"]);
        chain == name || name == "OUTPUT" && chain.ends_with("-user-output")
    };
    let outputs =
        objects(table).map(|object| &object["chain"]).filter(|chain| filters_output(chain));
    let names = outputs.map(|chain| str_or_empty(&chain["name"]));
    names
        .filter(|name| rules_of(table).any(|rule| is_in_chain(rule, name) && is_switch(rule)))
        .collect()
}

/// Whether a base chain can drop the packets that leave this machine.
pub(super) fn filters_output(chain: &Value) -> bool {
    matches!(str_or_empty(&chain["hook"]), "output" | "postrouting") && chain["type"] != "nat"
}

/// Whether a rule matches all packets that leave by an uplink, apart from exceptions.
fn matches_all_uplink_traffic(rule: &Value) -> bool {
    interfaces_in_rule(rule, "oif").any(|link| starts_with_any(link, &UPLINK_PREFIXES))
        && conditions_of(rule)
            .all(|condition| is_interface_match(condition, "oif") || condition["op"] == "!=")
}

/// The chains that an ordinary program's packet to the web enters, if no uplink lets it out.
fn chains_blocking_web_traffic(table: &Value) -> Vec<String> {
    let mut web_packet = Packet::to_the_web(table_of_listing(table).family == "ip6");
    // Rules for one user or one mark do not apply to it.
    let applies_to_ordinary_packet = |condition: &Value| {
        condition["op"] == "!=" || web_packet.evaluate_expression(&condition["left"]).is_some()
    };
    let rules = rules_of(table).filter(|rule| conditions_of(rule).all(applies_to_ordinary_packet));
    let simulator = TableSimulator::new(table, rules.filter_map(chain_and_statements));
    let output_interfaces = rules_of(table).flat_map(|rule| interfaces_in_rule(rule, "oif"));
    let mut trail = Vec::new();
    for link in
        output_interfaces.filter(|link| starts_with_any(link, &UPLINK_PREFIXES)).chain(["eth0"])
    {
        web_packet.output = Some(link.into());
        let outputs =
            objects(table).map(|object| &object["chain"]).filter(|chain| chain["hook"] == "output");
        // The extensions of iptables are unknown matches, so there only a certain drop counts.
        let dropped =
            outputs.map(|chain| simulator.simulate_packet(chain, &web_packet)).find(|outcome| {
                !outcome.may_pass
                    || outcome.dropped_in.is_some() && table_of_listing(table).name != "filter"
            });
        let Some(outcome) = dropped else { return Vec::new() };
        trail = outcome.trail;
    }
    trail
}

/// Whether a rule opens a TCP port at all addresses. A client opens only those of its servers.
fn opens_tcp_port(rule: &Value) -> bool {
    // The port may be part of a concatenation, or the key of a map.
    let words = rule["expr"].to_string();
    words.contains("dport")
        && words.contains("tcp")
        && !words.contains("daddr")
        && !chain_and_statements(rule).and_then(|rule| rule.1.last()).is_some_and(is_drop_or_reject)
}

fn starts_with_any(name: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}

fn is_vpn_name(name: &str) -> bool {
    let name = name.to_lowercase().replace(['-', '_'], "");
    VPN_NAME_PARTS.split(' ').any(|part| name.contains(part))
}

fn conditions_of(rule: &Value) -> impl Iterator<Item = &Value> {
    rule["expr"].as_array().into_iter().flatten().filter_map(|statement| statement.get("match"))
}

fn is_interface_match(condition: &Value, side: &str) -> bool {
    str_or_empty(&condition["left"]["meta"]["key"]).starts_with(side)
}

/// The interfaces that a rule names on one side.
fn interfaces_in_rule<'a>(rule: &'a Value, side: &str) -> impl Iterator<Item = &'a str> {
    let named = conditions_of(rule)
        .filter(move |condition| is_interface_match(condition, side))
        .map(|condition| &condition["right"]);
    named
        .flat_map(|operand| {
            operand["set"].as_array().map_or(std::slice::from_ref(operand), Vec::as_slice)
        })
        .map(str_or_empty)
}

fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use skiff_ip::Family;

    use super::super::iptables;
    use super::output_chains_with_kill_switch;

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
            assert_eq!(output_chains_with_kill_switch(&table).len(), expected_count, "{rule}");
        }
    }
}
