//! Recognizes the rules of VPN clients, whose kill switch must bind pods too.
//!
//! A client has a table of its own, or adds rules to those of iptables. An unknown client keeps
//! the host itself from the web. So does a strict host firewall, but that opens ports and has no
//! exception for a tunnel.

use std::fs;
use std::path::PathBuf;

use serde_json::Value;
use skiff_hostnet::nft::objects;

use super::walk::Chains;
use super::{DOCKER_USER, Packet, drops, hook, identity, is_ours, rules_of, statements};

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
    is_client && !is_configured(table)
}

/// Whether a forwarding rule leads to a client's chain, or closes a way out to all interfaces,
/// as `oifname != "wg0" drop` and `iptables -A FORWARD -o eth0 -j DROP` do.
pub(super) fn is_kill_switch(rule: &Value) -> bool {
    let Some((chain, [.., end])) = statements(rule) else { return false };
    let closes_uplink = ["FORWARD", DOCKER_USER].contains(&chain)
        && links(rule, "oif").any(|link| begins(link, &UPLINKS))
        && tests(rule).all(|test| is_on(test, "oif") || test["op"] == "!=");
    let leaves_one = tests(rule).any(|test| is_on(test, "oif") && test["op"] == "!=");
    // A VPN server has such chains for the packets of its tunnel.
    let to_client = is_named(text(&end["jump"]["target"]))
        && !tests(rule).any(|test| is_on(test, "oif") && test["op"] == "==");
    (to_client || drops(end) && (closes_uplink || leaves_one))
        && links(rule, "iif").next().is_none()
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

/// Whether the administrator's files define a table that drops packets.
fn is_configured(table: &Value) -> bool {
    let included = ["/etc/nftables", "/etc/nftables.d"].into_iter().flat_map(fs::read_dir);
    let included = included.flatten().flatten().map(|entry| entry.path());
    let files = ["/etc/nftables.conf", "/etc/sysconfig/nftables.conf"].map(PathBuf::from);
    included
        .chain(files)
        .flat_map(fs::read_to_string)
        .any(|file| defines(&file, identity(table).name))
}

fn defines(file: &str, table: &str) -> bool {
    // A saved ruleset has the clients' tables too, but without Skiff's rules.
    let is_saved = file.contains(" skiff-proxy {");
    let parts = file.split("\n}").filter(|part| !is_saved || part.contains("\"skiff*\""));
    let mut heads =
        parts.flat_map(str::lines).map(|line| Vec::from_iter(line.split([' ', '\t', '{'])));
    (file.contains("drop") || file.contains("reject"))
        && heads.any(|words| words.contains(&"table") && words.contains(&table))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::defines;

    #[test]
    fn saving_the_ruleset_does_not_open_a_clients_table() {
        let written = "table inet acme {\n drop\n}\ntable inet mine {\n iifname \"skiff*\"\n}\n";
        let saved = format!("{written}table ip skiff-proxy {{\n}}\n");
        assert!(defines(written, "acme") && defines(&saved, "mine") && !defines(&saved, "acme"));
    }
}
