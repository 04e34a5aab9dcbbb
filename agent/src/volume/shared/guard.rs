//! Builds the nftables table that keeps pods from connecting to the NFS servers of shared volumes.
//!
//! ```text
//! table ip skiff-shared {                  # each rule begins with `tcp dport 2049`
//!     chain forward { ip daddr SERVER drop }
//!     chain input {                        # on a server
//!         iifname "skiff*" drop
//!         ip saddr CLIENT ip daddr != NODE_IP drop
//!     }
//!     chain output { ip daddr FORMER dnat to SERVER:2049 }
//!     chain postrouting { ip daddr SERVER snat to NODE_IP }
//! }
//! ```
//!
//! An NFS export trusts the address of a client node, and a pod's packets get that address when
//! they are masqueraded. So the pod's node drops these packets, after Service addresses are
//! translated. That node knows only one address of the server, so the server rejects clients that
//! connect to its other addresses.
//!
//! The chain `output` lets existing mounts follow a server to its new address. If a client node has
//! several addresses, the chain `postrouting` makes it use the address that the export allows.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::{Value, json};
use skiff_api::shared_volume::NFS_PORT;
use skiff_network_host::nft::expr::{dnat, header, ip, matches, meta, verdict};
use skiff_network_host::nft::{self, Hook, NftError, Table};
use skiff_util::ip::Family;

use super::state::State;

pub(super) const TABLE_NAME: &str = "skiff-shared";

/// Returns the nftables commands that fill an empty firewall table `skiff-shared` from `state`.
/// This table keeps pods from connecting to the NFS servers. `node` and `node_address` identify
/// this node. The list is empty if the node needs no such table.
pub(super) fn plan_firewall_table(state: &State, node: &str, node_address: IpAddr) -> Vec<Value> {
    let family = Family::of(node_address);
    let is_same_family = |address: &IpAddr| Family::of(*address) == family;
    let destination =
        |op: &str, address: &IpAddr| matches(ip(family, "daddr"), op, address.to_string());
    let mut rules = Vec::new();
    for (name, server) in &state.servers {
        if name == node || !is_same_family(server) {
            continue;
        }
        rules.push(("forward", vec![destination("==", server), verdict("drop")]));
        rules.push((
            "postrouting",
            vec![destination("==", server), json!({"snat": {"addr": node_address}})],
        ));
        let former_addresses = state
            .former
            .iter()
            .filter(|(address, server_name)| *server_name == name && is_same_family(address));
        for (former, _) in former_addresses {
            rules.push((
                "output",
                vec![destination("==", former), dnat((*server, NFS_PORT).into())],
            ));
        }
    }
    let retired = state.retired.iter().copied();
    for server in retired.filter(|address| *address != node_address && is_same_family(address)) {
        rules.push(("forward", vec![destination("==", &server), verdict("drop")]));
    }
    if state.servers.contains_key(node) || !state.exports.is_empty() {
        rules.push(("input", vec![matches(meta("iifname"), "==", "skiff*"), verdict("drop")]));
    }
    let clients = state.exports.values().flat_map(|export| export.clients.values().copied());
    for client in clients.filter(is_same_family).collect::<BTreeSet<_>>() {
        let source = matches(ip(family, "saddr"), "==", client.to_string());
        rules.push(("input", vec![source, destination("!=", &node_address), verdict("drop")]));
    }
    if rules.is_empty() {
        return Vec::new();
    }
    let table = Table::of(family, TABLE_NAME);
    let mut commands = Vec::new();
    let chains = [
        ("filter", "forward", 0),
        ("filter", "input", 0),
        ("nat", "output", -100),
        ("nat", "postrouting", 100),
    ];
    for (kind, hook, priority) in chains {
        commands.push(table.add_chain(hook, Some(Hook { kind, hook, priority })));
    }
    for (chain, mut statements) in rules {
        statements.insert(0, matches(header("tcp", "dport"), "==", NFS_PORT));
        commands.push(table.rule("add", chain, &statements.into()));
    }
    commands
}

/// Gives the table the `content` from [`plan_firewall_table`], or removes the table if there is no
/// content. An existing table keeps its chains, so that no packet passes without the rules.
pub(super) async fn apply_firewall_table(
    content: &[Value],
    address: IpAddr,
) -> Result<(), NftError> {
    if content.is_empty() {
        return nft::apply(plan_table_removal(address)).await;
    }
    nft::load_table(Table::of(Family::of(address), TABLE_NAME), || content.to_vec()).await
}

/// Returns the nftables commands that remove the table for the IP family of `address`. The commands
/// also succeed if the table does not exist.
pub(super) fn plan_table_removal(address: IpAddr) -> Vec<Value> {
    ["add", "delete"].map(|verb| Table::of(Family::of(address), TABLE_NAME).itself(verb)).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod::testing::from_json;

    #[test]
    fn a_change_keeps_the_chains_through_which_packets_pass() {
        if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
            return;
        }
        let address = IpAddr::from([192, 0, 2, 2]);
        // The kernel gives a new handle to each table that it creates.
        let load_and_read_handle = async move |server: [u8; 4]| {
            let mut state = State::default();
            state.servers.insert("home".into(), server.into());
            apply_firewall_table(&plan_firewall_table(&state, "n", address), address)
                .await
                .unwrap();
            let listing =
                nft::observe(&["list", "table", "ip", TABLE_NAME]).await.unwrap().unwrap();
            let content = format!("{listing:?}");
            assert!(content.contains(&IpAddr::from(server).to_string()), "{content}");
            listing.table.handle.unwrap()
        };
        let test = move || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let first = runtime.block_on(load_and_read_handle([192, 0, 2, 1]));
            assert_eq!(runtime.block_on(load_and_read_handle([192, 0, 2, 3])), first);
        };
        std::thread::spawn(test).join().unwrap();
    }

    #[test]
    fn a_server_that_may_still_export_stays_guarded() {
        let servers = json!({"home": "192.0.2.1", "unused": "192.0.2.3"});
        let used = json!({"v": {"home": "home", "access": {"Nfs": ["192.0.2.1", "/v"]}}});
        let mut state =
            State::default().plan_next_state(&from_json(json!({"servers": servers, "used": used})));
        for desired in [json!({}), json!({"servers": {"home": "192.0.2.1"}}), json!({})] {
            state = state.plan_next_state(&from_json(desired));
            let table =
                Value::from(plan_firewall_table(&state, "n", [192, 0, 2, 2].into())).to_string();
            assert!(table.contains("192.0.2.1") && !table.contains("192.0.2.3"), "{table}");
        }
    }
}
