//! nftables table of the pod network: masquerading and host ports.
//!
//! ```text
//! table ip skiff-network {
//!     set nodes { type ipv4_addr; elements = { 192.168.56.10, … } }
//!     chain postrouting {
//!         type nat hook postrouting priority srcnat; policy accept;
//!         ip saddr 10.244.1.0/24 ip daddr != 10.244.0.0/16 ip daddr != @nodes oifname != "skiff*" masquerade fully-random
//!         oifname "skiffvx0" ip saddr != 10.244.0.0/16 masquerade fully-random
//!     }
//!     chain saved { return comment "net.ipv4.ip_forward=0" }
//!     # and the chains of host ports, see `host_ports`
//! }
//! ```
//!
//! IPv6 has the same rules in `ip6 skiff-network`.
//!
//! The first rule masquerades connections from pods to addresses outside the cluster,
//! which have no route back to pods. Nodes have one. The second rule keeps replies in
//! the tunnel: a reply to the node's own address would take the direct route, and the
//! remote node's reverse path filter could drop the request.
//!
//! `saved` is never called. Its comments store earlier values of kernel settings, and
//! last as long as the settings: until teardown or reboot.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::{Value, json};
use skiff_hostnet::nft::objects;
use skiff_hostnet::setting::Setting;
use skiff_ip::Family;

use super::host_ports::{self, Forwards};

/// The name of our tables.
pub(super) const TABLE: &str = "skiff-network";

/// Parameters of the table's content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Desired {
    pub(super) pod_cidr: IpNet,
    pub(super) cluster_cidr: IpNet,
    pub(super) nodes: BTreeSet<IpAddr>,
    pub(super) saved: Vec<Setting>,
    pub(super) forwards: Forwards,
}

/// Commands that replace the table by the desired one. They run in one transaction, so
/// no packet meets a partial table.
pub(super) fn plan_table(desired: &Desired) -> Vec<Value> {
    let family = Family::of(desired.pod_cidr);
    let table = json!({"family": family.nft(), "name": TABLE});
    let chain = |name: &str| json!({"family": family.nft(), "table": TABLE, "name": name});
    let rule = |chain: &str, expr: Value, comment: Option<&str>| {
        let mut rule =
            json!({"family": family.nft(), "table": TABLE, "chain": chain, "expr": expr});
        if let Some(comment) = comment {
            rule["comment"] = json!(comment);
        }
        json!({"add": {"rule": rule}})
    };
    let mut postrouting = chain("postrouting");
    postrouting["type"] = json!("nat");
    postrouting["hook"] = json!("postrouting");
    postrouting["prio"] = json!(100);
    postrouting["policy"] = json!("accept");

    let masquerade = json!({"masquerade": {"flags": "fully-random"}});
    let mut commands = vec![
        // The first `add` allows the `delete` where there is no table.
        json!({"add": {"table": table}}),
        json!({"delete": {"table": table}}),
        json!({"add": {"table": table}}),
        json!({"add": {"set": {
            "family": family.nft(), "table": TABLE, "name": "nodes", "type": family.nft_address(),
        }}}),
        json!({"add": {"chain": postrouting}}),
        // ip saddr POD_CIDR ip daddr != CLUSTER_CIDR ip daddr != @nodes oifname != "skiff*" masquerade
        rule(
            "postrouting",
            json!([
                matches(ip(family, "saddr"), "==", prefix(desired.pod_cidr)),
                matches(ip(family, "daddr"), "!=", prefix(desired.cluster_cidr)),
                matches(ip(family, "daddr"), "!=", json!("@nodes")),
                matches(meta("oifname"), "!=", json!("skiff*")),
                masquerade,
            ]),
            None,
        ),
        // oifname "skiffvx0" ip saddr != CLUSTER_CIDR masquerade
        rule(
            "postrouting",
            json!([
                matches(meta("oifname"), "==", json!(super::tunnel::TUNNEL)),
                matches(ip(family, "saddr"), "!=", prefix(desired.cluster_cidr)),
                masquerade,
            ]),
            None,
        ),
        json!({"add": {"chain": chain("saved")}}),
    ];
    for setting in &desired.saved {
        commands.push(rule("saved", json!([{"return": null}]), Some(&setting.to_string())));
    }
    commands.extend(plan_node_elements(family, &desired.nodes));
    commands.extend(host_ports::plan_chains(family, &desired.forwards));
    commands
}

/// Commands that replace the elements of the set `nodes`.
pub(super) fn plan_nodes(family: Family, nodes: &BTreeSet<IpAddr>) -> Vec<Value> {
    let set = json!({"family": family.nft(), "table": TABLE, "name": "nodes"});
    let mut commands = vec![json!({"flush": {"set": set}})];
    commands.extend(plan_node_elements(family, nodes));
    commands
}

fn plan_node_elements(family: Family, nodes: &BTreeSet<IpAddr>) -> Option<Value> {
    let elements: Vec<_> = nodes.iter().map(IpAddr::to_string).collect();
    (!elements.is_empty()).then(|| {
        json!({"add": {"element": {
            "family": family.nft(), "table": TABLE, "name": "nodes", "elem": elements,
        }}})
    })
}

/// The settings stored in the chain `saved` of our table's listing.
pub(super) fn saved_settings(table: &Value) -> Vec<Setting> {
    objects(table)
        .filter_map(|object| object.get("rule"))
        .filter(|rule| rule["chain"] == "saved")
        .filter_map(|rule| Setting::parse(rule["comment"].as_str()?))
        .collect()
}

pub(super) fn matches(left: Value, op: &str, right: Value) -> Value {
    json!({"match": {"left": left, "op": op, "right": right}})
}

pub(super) fn ip(family: Family, field: &str) -> Value {
    json!({"payload": {"protocol": family.nft(), "field": field}})
}

pub(super) fn meta(key: &str) -> Value {
    json!({"meta": {"key": key}})
}

pub(super) fn prefix(net: IpNet) -> Value {
    json!({"prefix": {"addr": net.network().to_string(), "len": net.prefix_len()}})
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(objects: Value) -> Value {
        json!({"nftables": objects})
    }

    #[test]
    fn saved_settings_are_read_back() {
        let table = listing(json!([
            {"rule": {"chain": "saved", "comment": "net.ipv4.ip_forward=0"}},
            {"rule": {"chain": "saved", "comment": "kernel.panic=1"}},
            {"rule": {"chain": "postrouting", "comment": "net.ipv4.tcp_syncookies=0"}},
        ]));
        let saved: Vec<_> = saved_settings(&table).iter().map(Setting::to_string).collect();
        assert_eq!(saved, ["net.ipv4.ip_forward=0"]);
    }
}
