//! Keeps the pods of accounts away from a cloud's metadata service.
//!
//! That service gives the machine's cloud credentials to every client on the machine, and a pod's
//! connections seem to come from the machine. The rule is on the node and matches the pod's
//! interface, so the pod cannot evade it:
//!
//! ```text
//! chain metadata-guard {
//!     type filter hook forward priority filter; policy accept;
//!     ip daddr 169.254.169.254 iifname @account-links tcp dport != 53 drop
//! }
//! ```
//!
//! DNS stays open, because some clouds have their name server at the same address. The pods of
//! other namespaces keep their access, because add-ons such as CSI drivers need the credentials.

use serde_json::Value;
use skiff_hostnet::nft::expr::{header, ip, matches, verdict};
use skiff_hostnet::nft::{Hook, Table};
use skiff_ip::Family;

use super::senders::{ACCOUNT_LINKS_SET, arrives_through};

/// The IPv4 address of the metadata service in nearly all clouds.
const ADDRESS_V4: &str = "169.254.169.254";
/// The IPv6 address of the metadata service in AWS.
const ADDRESS_V6: &str = "fd00:ec2::254";

/// Returns the commands that add the chain `metadata-guard`.
pub(super) fn plan_metadata_guard(table: Table<'_>, family: Family) -> [Value; 2] {
    let rule = vec![
        matches(ip(family, "daddr"), "==", family.pick(ADDRESS_V4, ADDRESS_V6)),
        arrives_through(ACCOUNT_LINKS_SET),
        matches(header("tcp", "dport"), "!=", 53),
        verdict("drop"),
    ];
    let hook = Hook { kind: "filter", hook: "forward", priority: 0 };
    [
        table.add_chain("metadata-guard", Some(hook)),
        table.rule("add", "metadata-guard", &rule.into()),
    ]
}
