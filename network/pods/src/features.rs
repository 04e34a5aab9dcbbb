//! Tries the kernel features that a node's network needs, for the start and `skiff check`.
//!
//! Lists of modules are missing on some kernels and wrong after an upgrade without a reboot.
//! So a thread uses each feature in a network namespace that ends with it.

use std::io;

use nix::sched::{CloneFlags, unshare};
use rtnetlink::{LinkVeth, LinkVxlan};
use skiff_hostnet::nft::{self, NftError};
use skiff_ip::{Cidrs, Family};

use super::netlink::connect;
use super::tunnel::TUNNEL_ID;

/// Modules of nftables, each with a chain's type and hook and a rule that needs it.
const RULES: [(&str, &str, &str); 8] = [
    ("nf_tables", "filter hook input", "counter"),
    ("nft_ct", "filter hook input", "ct status dnat ct mark set 1"),
    ("nft_nat", "nat hook output", "meta l4proto tcp dnat to :1"),
    ("nft_masq", "nat hook postrouting", "masquerade fully-random"),
    ("nft_reject", "filter hook input", "reject"),
    ("nft_hash", "filter hook input", "jhash meta random mod 2 0"),
    ("nft_reject_inet", "filter hook input", "reject"),
    ("nft_socket", "filter hook input", "socket transparent 1"),
];

/// Modules without which pods run, each with the feature that needs it.
pub const OPTIONAL_MODULES: [(&str, &str); 3] = [
    ("vxlan", "nodes in other networks"),
    ("nft_reject_inet", "NetworkPolicies"),
    ("nft_socket", "refusals of closed ports in the mesh"),
];

/// Whether the kernel accepts the rules that every node needs. Runs `nft` once, and changes nothing.
pub async fn accepts_basic_rules() -> bool {
    let is_optional = |module| OPTIONAL_MODULES.iter().any(|optional| optional.0 == module);
    let rules = RULES.iter().filter(|(module, ..)| !is_optional(*module));
    let rules: String = rules.map(|(.., rule)| format!("{rule}\n")).collect();
    nft::check_script(&format!("table ip skiff-trial {{ chain c {{\n{rules}}}; }}\n")).await.is_ok()
}

/// The modules that the kernel lacks for a cluster with this pod range. Blocks, and needs root.
pub fn missing_modules(cluster: Cidrs) -> io::Result<Vec<&'static str>> {
    let trial = std::thread::Builder::new().spawn(move || {
        unshare(CloneFlags::CLONE_NEWNET)?;
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?
            .block_on(try_all(cluster))
    });
    trial?.join().map_err(|_| io::Error::other("the trial panicked"))?
}

async fn try_all(cluster: Cidrs) -> io::Result<Vec<&'static str>> {
    let mut missing = Vec::new();
    for (module, hook, rule) in RULES {
        let table = |family: Family| {
            let family = if module.ends_with("_inet") { "inet" } else { family.nft() };
            format!(
                "table {family} {module} {{ chain c {{ type {hook} priority 0; {rule}; }}; }}\n"
            )
        };
        match nft::apply_script(&cluster.families().map(table).collect::<String>()).await {
            Err(NftError::Refused { .. }) => missing.push(module),
            other => other.map_err(io::Error::other)?,
        }
    }
    let netlink = connect().map_err(io::Error::other)?;
    let links = [
        ("veth", LinkVeth::new("skiff0", "skiff1").build()),
        ("vxlan", LinkVxlan::new("skiff2", TUNNEL_ID).build()),
    ];
    for (module, link) in links {
        if netlink.link().add(link).execute().await.is_err() {
            missing.push(module);
        }
    }
    Ok(missing)
}
