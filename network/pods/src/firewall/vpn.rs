//! Recognizes the rules of VPN clients, whose kill switch must bind pods too.
//!
//! A client has a table of its own, or adds rules to those of iptables. An unknown client's
//! table differs from a host firewall in that it keeps the host itself from the web.

use std::fs;
use std::path::PathBuf;

use serde_json::Value;
use skiff_hostnet::nft::objects;

use super::walk::Chains;
use super::{Packet, drops, hook, identity, rules_of, statements};

/// Parts of the names of clients' tables and chains.
const NAMES: &str = "vpn mullvad killswitch wgquick windscribe surfshark cloudflarewarp";

/// Beginnings of the names of tunnel interfaces.
const TUNNELS: [&str; 4] = ["tun", "wg", "proton", "nordlynx"];

/// Whether a VPN client made this table, or took it over.
pub(super) fn owns(table: &Value) -> bool {
    let name = identity(table).name;
    let chains = || objects(table).filter_map(|object| object.get("chain"));
    let outputs = || chains().filter(|chain| chain["hook"] == "output");
    let rules = Chains::new(table, rules_of(table).filter_map(statements));
    let web = Packet::to_the_web(identity(table).family == "ip6");
    let mut fates = outputs().map(|chain| rules.fate(chain, &web));
    if name == "firewalld" || chains().any(|chain| text(&chain["name"]).starts_with("ufw")) {
        false
    } else if name == "filter" {
        let is_tunnel = |link: &str| TUNNELS.iter().any(|start| link.starts_with(start));
        let has_tunnel = rules_of(table).filter_map(|rule| link(rule, "oif")).any(is_tunnel);
        has_tunnel && fates.any(|fate| !fate.may_pass) && !is_configured(table)
    } else if is_named(name) {
        // The firewall of a VPN server may have such a name, too.
        fates.any(|fate| fate.dropped_in.is_some()) || !is_configured(table)
    } else {
        chains().any(|chain| hook(chain).is_some())
            && fates.any(|fate| fate.dropped_in.is_some())
            && !is_configured(table)
    }
}

/// Whether a forwarding rule leads to a client's chain, or closes a way out to all interfaces,
/// as `oifname != "wg0" drop` does.
pub(super) fn is_kill_switch(rule: &Value) -> bool {
    let Some((_, [.., end])) = statements(rule) else { return false };
    let is_way_out = link(rule, "oif").is_some_and(|name| !name.starts_with("virbr"));
    is_named(text(&end["jump"]["target"]))
        || drops(end) && is_way_out && link(rule, "iif").is_none()
}

fn is_named(name: &str) -> bool {
    let name = name.to_lowercase().replace(['-', '_'], "");
    NAMES.split(' ').any(|part| name.contains(part))
}

/// The interface that a rule matches on one side; empty for a set.
fn link<'a>(rule: &'a Value, side: &str) -> Option<&'a str> {
    let mut tests = statements(rule)?.1.iter().map(|statement| &statement["match"]);
    Some(text(&tests.find(|test| text(&test["left"]["meta"]["key"]).starts_with(side))?["right"]))
}

/// Whether the administrator's files define a table that drops packets.
fn is_configured(table: &Value) -> bool {
    let included = ["/etc/nftables", "/etc/nftables.d"].into_iter().flat_map(fs::read_dir);
    let included = included.flatten().flatten().map(|entry| entry.path());
    let files = ["/etc/nftables.conf", "/etc/sysconfig/nftables.conf"].map(PathBuf::from);
    included.chain(files).flat_map(fs::read_to_string).any(|file| {
        let mut heads = file.lines().map(|line| Vec::from_iter(line.split([' ', '\t', '{'])));
        (file.contains("drop") || file.contains("reject"))
            && heads.any(|words| words.contains(&"table") && words.contains(&identity(table).name))
    })
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
