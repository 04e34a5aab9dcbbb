//! Recognizes the rules of VPN clients, whose kill switch must bind pods too.
//!
//! A client has a table of its own, or adds rules to those of iptables. An unknown client keeps
//! the host itself from the web. So does a strict host firewall, but that opens ports and has no
//! exception for a tunnel.

use serde_json::Value;
use skiff_hostnet::nft::objects;

use super::walk::Chains;
use super::{DOCKER_USER, Packet, drops, hook, identity, is_ours, rules_of, saved, statements};

/// Parts of the names of clients' tables and chains.
const NAMES: &str = "vpn mullvad killswitch wgquick windscribe surfshark cloudflarewarp";

/// Beginnings of the names of tunnel interfaces, and of those that lead to a network.
const TUNNELS: [&str; 4] = ["tun", "wg", "proton", "nordlynx"];
const UPLINKS: [&str; 8] = ["en", "eth", "wl", "ww", "ppp", "bond", "br0", "vmbr"];

/// Whether a VPN client made this table, or took it over.
pub(super) fn owns(table: &Value) -> bool {
    let name = identity(table).name;
    let chains = || objects(table).filter_map(|object| object.get("chain"));
    let has_chain = |start| chains().any(|chain| text(&chain["name"]).starts_with(start));
    if name == "firewalld" || has_chain("ufw") {
        return false;
    }
    let rules = || rules_of(table).filter(|rule| !is_ours(rule));
    let to_tunnel = |rule| links(rule, "oif").any(|it| begins(it, &TUNNELS) || is_named(it));
    let blocking = blocking_chains(table);
    let outgoing = || rules().filter(|rule| blocking.iter().any(|chain| rule["chain"] == **chain));
    let is_client = if name == "filter" {
        // Docker's containers pass by a kill switch that is only in `OUTPUT`.
        let forwards = rules().any(|rule| rule["chain"] == "FORWARD" && to_tunnel(rule));
        outgoing().any(to_tunnel) && (forwards || !has_chain(DOCKER_USER))
    } else if blocking.is_empty() {
        let only_out = !chains().any(|chain| matches!(text(&chain["hook"]), "input" | "output"))
            && rules().all(|rule| links(rule, "iif").next().is_none());
        // The firewall of a VPN server may have such a name, too.
        (is_named(name) || only_out && rules().any(to_tunnel)) && !rules().any(opens_port)
    } else if is_named(name) {
        return true;
    } else {
        let is_marked = |rule| tests(rule).any(|test| test["left"]["meta"]["key"] == "mark");
        let has_exception = outgoing().any(|rule| to_tunnel(rule) || is_marked(rule));
        chains().any(|chain| hook(chain).is_some()) && (has_exception || !rules().any(opens_port))
    };
    is_client && !saved::defines(identity(table))
}

/// Whether a forwarding rule leads to a client's chain, or closes a way out to all interfaces,
/// as `oifname != "wg0" drop` and `iptables -A FORWARD -o eth0 -j DROP` do.
pub(super) fn is_kill_switch(rule: &Value) -> bool {
    let Some((chain, [.., end])) = statements(rule) else { return false };
    let closes_uplink = ["FORWARD", DOCKER_USER].contains(&chain) && is_for_uplink(rule);
    let leaves_one = tests(rule).any(|test| is_on(test, "oif") && test["op"] == "!=");
    // A VPN server has such chains for the packets of its tunnel.
    let to_client = is_named(text(&end["jump"]["target"]))
        && !tests(rule).any(|test| is_on(test, "oif") && test["op"] == "==");
    (to_client || drops(end) && (closes_uplink || leaves_one))
        && links(rule, "iif").next().is_none()
}

/// The output and postrouting chains that name a tunnel, jump to a client's chain or close an
/// uplink. Such a kill switch may also stop the node's probes, and its answers to pods.
pub(super) fn output_switches(table: &Value) -> Vec<&str> {
    let is_switch = |rule: &Value| {
        let end = statements(rule).and_then(|rule| rule.1.last());
        links(rule, "oif").any(|link| begins(link, &TUNNELS) || is_named(link))
            || end.is_some_and(|end| is_named(text(&end["jump"]["target"])))
            || end.is_some_and(drops) && is_for_uplink(rule)
    };
    // ufw keeps the user's rules in a chain of its own.
    let is_in = |rule: &Value, name: &str| {
        let chain = text(&rule["chain"]);
        chain == name || name == "OUTPUT" && chain.ends_with("-user-output")
    };
    let outputs = objects(table).map(|it| &it["chain"]).filter(|it| filters_output(it));
    let names = outputs.map(|chain| text(&chain["name"]));
    names.filter(|name| rules_of(table).any(|it| is_in(it, name) && is_switch(it))).collect()
}

/// Whether a base chain can drop the packets that leave this machine.
pub(super) fn filters_output(chain: &Value) -> bool {
    matches!(text(&chain["hook"]), "output" | "postrouting") && chain["type"] != "nat"
}

/// Whether a rule matches all packets that leave by an uplink, apart from exceptions.
fn is_for_uplink(rule: &Value) -> bool {
    links(rule, "oif").any(|link| begins(link, &UPLINKS))
        && tests(rule).all(|test| is_on(test, "oif") || test["op"] == "!=")
}

/// The chains that an ordinary program's packet to the web enters, if no uplink lets it out.
fn blocking_chains(table: &Value) -> Vec<String> {
    let mut web = Packet::to_the_web(identity(table).family == "ip6");
    // Rules for one user or one mark do not apply to it.
    let is_common = |test: &Value| test["op"] == "!=" || web.field(&test["left"]).is_some();
    let rules = rules_of(table).filter(|rule| tests(rule).all(is_common));
    let rules = Chains::new(table, rules.filter_map(statements));
    let named = rules_of(table).flat_map(|rule| links(rule, "oif"));
    let mut trail = Vec::new();
    for link in named.filter(|link| begins(link, &UPLINKS)).chain(["eth0"]) {
        web.output = Some(link.into());
        let outputs = objects(table).map(|it| &it["chain"]).filter(|it| it["hook"] == "output");
        // The extensions of iptables are unknown matches, so there only a certain drop counts.
        let dropped = outputs.map(|chain| rules.fate(chain, &web)).find(|fate| {
            !fate.may_pass || fate.dropped_in.is_some() && identity(table).name != "filter"
        });
        let Some(fate) = dropped else { return Vec::new() };
        trail = fate.trail;
    }
    trail
}

/// Whether a rule opens a TCP port at all addresses. A client opens only those of its servers.
fn opens_port(rule: &Value) -> bool {
    // The port may be part of a concatenation, or the key of a map.
    let words = rule["expr"].to_string();
    words.contains("dport")
        && words.contains("tcp")
        && !words.contains("daddr")
        && !statements(rule).and_then(|rule| rule.1.last()).is_some_and(drops)
}

fn begins(name: &str, starts: &[&str]) -> bool {
    starts.iter().any(|start| name.starts_with(start))
}

fn is_named(name: &str) -> bool {
    let name = name.to_lowercase().replace(['-', '_'], "");
    NAMES.split(' ').any(|part| name.contains(part))
}

fn tests(rule: &Value) -> impl Iterator<Item = &Value> {
    rule["expr"].as_array().into_iter().flatten().filter_map(|statement| statement.get("match"))
}

fn is_on(test: &Value, side: &str) -> bool {
    text(&test["left"]["meta"]["key"]).starts_with(side)
}

/// The interfaces that a rule names on one side.
fn links<'a>(rule: &'a Value, side: &str) -> impl Iterator<Item = &'a str> {
    let named = tests(rule).filter(move |test| is_on(test, side)).map(|test| &test["right"]);
    named
        .flat_map(|it| it["set"].as_array().map_or(std::slice::from_ref(it), Vec::as_slice))
        .map(text)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use skiff_ip::Family;

    use super::super::iptables;
    use super::output_switches;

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
        for (rule, found) in cases {
            let saved = format!("*mangle\n:OUTPUT ACCEPT\n:POSTROUTING ACCEPT\n-A {rule}\nCOMMIT");
            let table = iptables::listings(&saved, Family::ALL[0]).remove(0);
            assert_eq!(output_switches(&table).len(), found, "{rule}");
        }
    }
}
