//! Loads and removes the mesh's nftables rules, routes and conntrack settings.
//!
//! Each function acts on the network namespace of the calling thread. The following routing rule
//! and route send an application's replies to the mesh proxy:
//!
//! ```text
//! 117: from all fwmark 0x752 lookup 117      # ip rule
//! local default dev lo table 117
//! ```

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::{fs, io};

use ipnet::IpNet;
use nix::libc::{EEXIST, ENOENT, ESRCH};
use rtnetlink::packet_route::route::{RouteScope, RouteType};
use rtnetlink::{Handle, RuleMessageBuilder};
use skiff_network_host::{nft, route};
use skiff_util::ip::Family;
use tokio::sync::OnceCell;
use tracing::warn;

use crate::ports;
use crate::rules::{self, NftRuleRuntimeValues, ProxyRedirectSettings, REPLY_MARK, TABLE};

/// The number of the mesh's routing table. It is also the priority of the routing rule and the
/// protocol number of the route.
const ROUTING_ID: u8 = 117;
/// The index of the loopback interface `lo`, which is the same in every network namespace.
const LOOPBACK_INDEX: u32 = 1;

/// The values of the sysctls `net.netfilter.nf_conntrack_tcp_*` in a mesh member. They override the
/// sysctls that the pod itself sets.
const CONNTRACK_SYSCTLS: [(&str, &str); 6] = [
    // A packet without a conntrack entry is not redirected, so it would leave the pod unencrypted.
    // By default, a packet has no entry in two cases: it is outside the expected TCP window, or one
    // side closed the connection over a minute ago. The next two settings prevent both cases.
    ("be_liberal", "1"),
    ("timeout_close_wait", "432000"),
    // While a connection is closing, its conntrack entry must outlast the longest pause between two
    // TCP retransmissions, which is 120 s.
    ("timeout_fin_wait", "180"),
    ("timeout_last_ack", "180"),
    ("timeout_time_wait", "180"),
    // Do not create conntrack entries in the middle of a connection. Otherwise the last ACK of an
    // older connection would create an entry, and the next connection from the same port would be
    // refused.
    ("loose", "0"),
];

/// The state of the mesh's nftables table in a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TableState {
    Absent,
    Capturing,
    /// The table no longer redirects new connections to the mesh proxy. It remains only to keep the
    /// already redirected connections working.
    Draining,
}

pub(crate) async fn observe_table_state() -> io::Result<TableState> {
    let listing = nft::observe(&["list", "chain", "inet", TABLE, "listeners"]).await;
    Ok(match listing.map_err(io::Error::other)? {
        None => TableState::Absent,
        Some(chain) if !chain.rules.is_empty() => TableState::Capturing,
        Some(_) => TableState::Draining,
    })
}

/// Prepares a pod's network namespace before the mesh's nftables table is first loaded there. Sets
/// the conntrack sysctls. Also keeps the mesh proxy's connections from clashing with the ports of
/// the pod's earlier connections.
pub(crate) async fn prepare_pod_network_namespace(pod_addresses: Vec<IpAddr>) -> io::Result<()> {
    if !fs::exists("/proc/sys/net/netfilter/nf_conntrack_max")? {
        // The conntrack sysctls exist only after an nftables rule has loaded the kernel module.
        load_rules(pod_addresses.clone(), None).await?;
    }
    for (name, value) in CONNTRACK_SYSCTLS {
        fs::write(format!("/proc/sys/net/netfilter/nf_conntrack_tcp_{name}"), value)?;
    }
    ports::delete_stale_conntrack_entries(&pod_addresses)?;
    ports::reserve_client_source_ports()
}

/// Replaces all rules of the mesh's nftables table in a pod, and adds the routes that send the
/// application's replies to the mesh proxy.
///
/// `capture` says which connections are redirected to the proxy. If it is `None`, no new
/// connections are redirected.
pub(crate) async fn load_rules(
    pod_addresses: Vec<IpAddr>,
    capture: Option<ProxyRedirectSettings>,
) -> io::Result<()> {
    set_reply_routes(&pod_addresses, Presence::Present).await?;
    let has_restricted_ports =
        capture.as_ref().is_some_and(|capture| capture.restricted_ports != Default::default());
    let listening_ports =
        if has_restricted_ports { ports::listening_ports()? } else { BTreeSet::new() };
    let secret = RandomState::new().hash_one(()) as u32 | 1;
    let inputs = NftRuleRuntimeValues {
        listening_ports,
        supports_socket_expression: kernel_supports_nft_socket_match().await?,
        secret,
    };
    let script = rules::plan_mesh_nftables_script(&pod_addresses, capture.as_ref(), &inputs);
    nft::apply_script(&script).await.map_err(io::Error::other)
}

/// Whether the kernel supports the nftables expression `socket`. The kernel of WSL 2 does not.
async fn kernel_supports_nft_socket_match() -> io::Result<bool> {
    static IS_SUPPORTED: OnceCell<bool> = OnceCell::const_new();
    let detect_support = async || {
        let Err(error) = nft::check_script(&rules::kernel_feature_test_script(true)).await else {
            return Ok(true);
        };
        // The test with the nftables expression `socket` has failed, but the cause may be
        // unrelated. So check that the same test passes without `socket`. A wrong `false` would be
        // cached forever, and would make closed ports look open.
        nft::check_script(&rules::kernel_feature_test_script(false))
            .await
            .map_err(io::Error::other)?;
        warn!(
            %error,
            "the kernel lacks the module nft_socket, so closed ports of mesh members will look \
             open to clients"
        );
        Ok(false)
    };
    IS_SUPPORTED.get_or_try_init(detect_support).await.copied()
}

pub(crate) async fn remove_rules(pod_addresses: Vec<IpAddr>) -> io::Result<()> {
    let script = format!("add table inet {TABLE}\ndelete table inet {TABLE}\n");
    nft::apply_script(&script).await.map_err(io::Error::other)?;
    set_reply_routes(&pod_addresses, Presence::Absent).await
}

/// Whether the routes for an application's replies should exist.
#[derive(Clone, Copy, PartialEq)]
enum Presence {
    Present,
    Absent,
}

async fn set_reply_routes(pod_addresses: &[IpAddr], desired: Presence) -> io::Result<()> {
    let (mut connection, handle, _) = rtnetlink::new_connection()?;
    for pod_ip in pod_addresses {
        tokio::select! {
            result = set_reply_route(&handle, Family::of(*pod_ip), desired) => result?,
            _ = &mut connection => return Err(io::ErrorKind::BrokenPipe.into()),
        }
    }
    Ok(())
}

async fn set_reply_route(handle: &Handle, family: Family, desired: Presence) -> io::Result<()> {
    let route = route::to(IpNet::new_assert(family.unspecified(), 0), None, ROUTING_ID)
        .kind(RouteType::Local)
        .scope(RouteScope::Host)
        .output_interface(LOOPBACK_INDEX)
        .table_id(ROUTING_ID.into())
        .build();
    let mut rule = RuleMessageBuilder::<IpAddr>::new()
        .priority(ROUTING_ID.into())
        .fw_mark(REPLY_MARK)
        .table_id(ROUTING_ID.into())
        .build();
    rule.header.family = route.header.address_family;
    if desired == Presence::Present {
        ignore_errno(EEXIST, handle.route().add(route).execute().await)?;
        ignore_errno(EEXIST, handle.rule().add(rule).execute().await)
    } else {
        ignore_errno(ENOENT, handle.rule().del(rule).execute().await)?;
        ignore_errno(ESRCH, handle.route().del(route).execute().await)
    }
}

fn ignore_errno(errno: i32, result: Result<(), rtnetlink::Error>) -> io::Result<()> {
    match result {
        Err(rtnetlink::Error::NetlinkError(error)) if error.code == -errno => Ok(()),
        other => other.map_err(|error| {
            io::Error::other(format!(
                "cannot change the routing of replies to the mesh proxy: {error}"
            ))
        }),
    }
}
