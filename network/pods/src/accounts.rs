//! Keeps the pods of accounts away from the servers that trust the node's address.
//!
//! A pod's connections to the outside are masqueraded, so they seem to come from the node. Two
//! kinds of servers would therefore give the node's rights to the pod:
//!
//! - A cloud's metadata service hands out the machine's cloud credentials.
//! - An NFS server lets the client act as any user, on everything that it exports to the node. The
//!   pod needs no mount for this, because an ordinary program can speak NFS.
//!
//! The rules are on the node and match the pod's interface, so the pod cannot evade them:
//!
//! ```text
//! chain account-guard {
//!     type filter hook prerouting priority filter; policy accept;
//!     iifname @account-links ct direction original goto account-limits
//! }
//! chain account-limits {
//!     ip daddr 10.244.0.0/16 return
//!     ip daddr 169.254.169.254 tcp dport != 53 drop
//!     tcp dport 2049 drop
//!     udp dport 2049 drop
//! }
//! ```
//!
//! The rules run after DNAT, so they see the endpoint of a Service. They skip replies, because a
//! client of the pod may use the source port 2049. DNS stays open, because some clouds have their
//! name server at the address of the metadata service.
//!
//! The pods of other namespaces keep their access, because add-ons such as CSI drivers need it.
//! Volumes keep working too, because the node mounts them.

use ipnet::IpNet;
use serde_json::{Value, json};
use skiff_network_host::nft::expr::{goto, header, ip, matches, prefix, verdict};
use skiff_network_host::nft::{Hook, Table};
use skiff_util::ip::Family;

use super::senders::{ACCOUNT_LINKS_SET, arrives_through};

/// The IPv4 address of the metadata service in nearly all clouds.
const METADATA_V4: &str = "169.254.169.254";
/// The IPv6 address of the metadata service in AWS.
const METADATA_V6: &str = "fd00:ec2::254";

const NFS_PORT: u16 = 2049;

const GUARD_CHAIN: &str = "account-guard";
const LIMITS_CHAIN: &str = "account-limits";

/// Returns the commands that add the chains, in the IP family of `cluster_cidr`.
pub(super) fn plan_account_guard(table: Table<'_>, cluster_cidr: IpNet) -> Vec<Value> {
    let mut commands = vec![table.add_chain(LIMITS_CHAIN, None)];
    for rule in limit_rules(cluster_cidr) {
        commands.push(table.rule("add", LIMITS_CHAIN, &rule.into()));
    }

    let is_opened_by_pod = matches(json!({"ct": {"key": "direction"}}), "==", "original");
    let rule = vec![arrives_through(ACCOUNT_LINKS_SET), is_opened_by_pod, goto(LIMITS_CHAIN)];
    let hook = Hook { kind: "filter", hook: "prerouting", priority: 0 };
    commands.push(table.add_chain(GUARD_CHAIN, Some(hook)));
    commands.push(table.rule("add", GUARD_CHAIN, &rule.into()));
    commands
}

fn limit_rules(cluster_cidr: IpNet) -> [Vec<Value>; 4] {
    let family = Family::of(cluster_cidr);
    let to_pod = matches(ip(family, "daddr"), "==", prefix(cluster_cidr));
    let to_metadata = matches(ip(family, "daddr"), "==", family.pick(METADATA_V4, METADATA_V6));
    [
        vec![to_pod, verdict("return")],
        vec![to_metadata, matches(header("tcp", "dport"), "!=", 53), verdict("drop")],
        vec![matches(header("tcp", "dport"), "==", NFS_PORT), verdict("drop")],
        vec![matches(header("udp", "dport"), "==", NFS_PORT), verdict("drop")],
    ]
}
