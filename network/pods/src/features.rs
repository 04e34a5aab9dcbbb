//! Tests whether the kernel has the features that a node's network needs.
//!
//! Some kernels lack modules for nftables, veth pairs or VXLAN. Skiff looks for missing modules
//! when a node starts, and in `skiff check`.
//!
//! The kernel's lists of modules are not reliable: some systems have no such lists, and the lists
//! are wrong after a kernel upgrade without a reboot. So a thread tries to use each feature. The
//! thread works in a new network namespace, which disappears when the thread exits.

use std::io;

use nix::sched::{CloneFlags, unshare};
use rtnetlink::{LinkVeth, LinkVxlan};
use skiff_network_host::nft::{self, NftError};
use skiff_util::ip::{Cidrs, Family};

use super::netlink::connect_netlink;
use super::tunnel::TUNNEL_ID;

/// An nftables rule that the kernel accepts only if it has a certain module.
struct ModuleTest {
    /// The name of the kernel module that the rule needs.
    module: &'static str,
    /// The type and hook of the nftables chain that is created for the test rule, such as
    /// `filter hook input`.
    chain_type: &'static str,
    /// A rule in `nft` syntax that can be loaded only if the kernel has the tested module.
    rule: &'static str,
}

/// One test for each kernel module of nftables that Skiff uses.
const MODULE_TESTS: [ModuleTest; 8] = [
    ModuleTest { module: "nf_tables", chain_type: "filter hook input", rule: "counter" },
    ModuleTest {
        module: "nft_ct",
        chain_type: "filter hook input",
        rule: "ct status dnat ct mark set 1",
    },
    ModuleTest {
        module: "nft_nat",
        chain_type: "nat hook output",
        rule: "meta l4proto tcp dnat to :1",
    },
    ModuleTest {
        module: "nft_masq",
        chain_type: "nat hook postrouting",
        rule: "masquerade fully-random",
    },
    ModuleTest { module: "nft_reject", chain_type: "filter hook input", rule: "reject" },
    ModuleTest {
        module: "nft_hash",
        chain_type: "filter hook input",
        rule: "jhash meta random mod 2 0",
    },
    ModuleTest { module: "nft_reject_inet", chain_type: "filter hook input", rule: "reject" },
    ModuleTest {
        module: "nft_socket",
        chain_type: "filter hook input",
        rule: "socket transparent 1",
    },
];

/// The kernel modules that are not required to run pods. Each entry contains the module's name, and
/// the feature that does not work without the module.
pub const OPTIONAL_MODULES: [(&str, &str); 3] = [
    ("vxlan", "nodes in other networks"),
    ("nft_reject_inet", "NetworkPolicies"),
    ("nft_socket", "refusals of closed ports in the mesh"),
];

/// Returns whether the kernel accepts the nftables rules that every node needs. The check runs
/// `nft` once, and changes nothing.
pub async fn accepts_basic_rules() -> bool {
    let mut rules = String::new();
    for test in &MODULE_TESTS {
        let is_optional = OPTIONAL_MODULES.iter().any(|(module, _)| *module == test.module);
        if !is_optional {
            rules.push_str(test.rule);
            rules.push('\n');
        }
    }

    let script = format!("table ip skiff-trial {{ chain c {{\n{rules}}}; }}\n");
    nft::check_script(&script).await.is_ok()
}

/// Returns the names of the kernel modules that are missing for a cluster whose pod address range
/// is `cluster`. This function blocks, and needs root privileges.
pub fn missing_modules(cluster: Cidrs) -> io::Result<Vec<&'static str>> {
    // Run the tests on a new thread, because `unshare` moves the calling thread into the new
    // network namespace.
    let test_thread = std::thread::Builder::new().spawn(move || {
        unshare(CloneFlags::CLONE_NEWNET)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(find_missing_kernel_modules(cluster))
    });
    test_thread?
        .join()
        .map_err(|_| io::Error::other("the thread that tests the kernel's modules panicked"))?
}

/// Tries to use each kernel module in the current network namespace. Returns the names of the
/// modules that are missing.
async fn find_missing_kernel_modules(cluster: Cidrs) -> io::Result<Vec<&'static str>> {
    let mut missing = Vec::new();

    // Test each nftables module by loading a rule that needs the module.
    for test in &MODULE_TESTS {
        let script: String =
            cluster.families().map(|family| build_module_test_script(test, family)).collect();
        match nft::apply_script(&script).await {
            Err(NftError::Refused { .. }) => missing.push(test.module),
            result => result.map_err(io::Error::other)?,
        }
    }

    // Test the modules for veth pairs and VXLAN by creating an interface of each type.
    let netlink = connect_netlink().map_err(io::Error::other)?;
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

/// Returns an `nft` script that tests for one kernel module. The script creates a table with a rule
/// that needs that module.
fn build_module_test_script(test: &ModuleTest, family: Family) -> String {
    let ModuleTest { module, chain_type, rule } = test;
    let family = if module.ends_with("_inet") { "inet" } else { family.nft() };
    format!("table {family} {module} {{ chain c {{ type {chain_type} priority 0; {rule}; }}; }}\n")
}
