//! Loads and removes rules, routes and settings in the namespace of the calling thread.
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
use rtnetlink::Handle;
use rtnetlink::packet_route::route::{RouteScope, RouteType};
use rtnetlink::packet_route::rule::RuleAction;
use skiff_hostnet::{nft, route};
use skiff_ip::Family;
use tokio::sync::OnceCell;
use tracing::warn;

use crate::ports;
use crate::rules::{self, Capture, Facts, REPLY_MARK, TABLE};

/// Number of the routing table, priority of its rule, and protocol of its route.
const ROUTING: u8 = 117;
/// The index of `lo` in every network namespace.
const LOOPBACK: u32 = 1;

/// Settings `net.netfilter.nf_conntrack_tcp_*` of the pod. They override the pod's own sysctls.
const CONNTRACK: [(&str, &str); 6] = [
    // A packet without an entry is not redirected and would leave in plain. By default that
    // happens outside the expected window, and a minute after one side has closed.
    ("be_liberal", "1"),
    ("timeout_close_wait", "432000"),
    // An entry must also outlast the longest pause between two retransmissions, of 120 s.
    ("timeout_fin_wait", "180"),
    ("timeout_last_ack", "180"),
    ("timeout_time_wait", "180"),
    // The last ACK of an earlier connection would make an entry, and that would get the next
    // connection from its port refused.
    ("loose", "0"),
];

/// The state of a pod's table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Table {
    Absent,
    Capturing,
    /// It only carries connections that it captured earlier.
    Draining,
}

pub(crate) async fn observe() -> io::Result<Table> {
    let listing = nft::observe(&["list", "chain", "inet", TABLE, "listeners"]).await;
    Ok(match listing.map_err(io::Error::other)? {
        None => Table::Absent,
        Some(chain) if nft::objects(&chain).any(|one| one["rule"].is_object()) => Table::Capturing,
        Some(_) => Table::Draining,
    })
}

/// Readies a namespace for its first table.
pub(crate) async fn prepare(own: Vec<IpAddr>) -> io::Result<()> {
    if !fs::exists("/proc/sys/net/netfilter/nf_conntrack_max")? {
        // The settings appear when a rule has loaded the module.
        load(own.clone(), None).await?;
    }
    for (name, value) in CONNTRACK {
        fs::write(format!("/proc/sys/net/netfilter/nf_conntrack_tcp_{name}"), value)?;
    }
    ports::forget_ended_flows(&own)?;
    ports::reserve_those_of_clients()
}

pub(crate) async fn load(own: Vec<IpAddr>, capture: Option<Capture>) -> io::Result<()> {
    set_routes(&own, true).await?;
    let is_guarded = capture.as_ref().is_some_and(|one| one.guarded != Default::default());
    let listening = if is_guarded { ports::listening()? } else { BTreeSet::new() };
    let secret = RandomState::new().hash_one(()) as u32 | 1;
    let facts = Facts { listening, finds_sockets: finds_sockets().await?, secret };
    let script = rules::plan(&own, capture.as_ref(), &facts);
    nft::apply_script(&script).await.map_err(io::Error::other)
}

/// Whether the kernel has the expression `socket`. That of WSL 2 lacks it.
async fn finds_sockets() -> io::Result<bool> {
    static ANSWER: OnceCell<bool> = OnceCell::const_new();
    let ask = async || {
        let Err(error) = nft::check_script(&rules::trial(true)).await else { return Ok(true) };
        // Another cause must not weaken the rules for good.
        nft::check_script(&rules::trial(false)).await.map_err(io::Error::other)?;
        warn!(%error, "without nft_socket, the closed ports of members look open");
        Ok(false)
    };
    ANSWER.get_or_try_init(ask).await.copied()
}

pub(crate) async fn remove(own: Vec<IpAddr>) -> io::Result<()> {
    let script = format!("add table inet {TABLE}\ndelete table inet {TABLE}\n");
    nft::apply_script(&script).await.map_err(io::Error::other)?;
    set_routes(&own, false).await
}

async fn set_routes(own: &[IpAddr], is_desired: bool) -> io::Result<()> {
    let (mut connection, handle, _) = rtnetlink::new_connection()?;
    for own in own {
        tokio::select! {
            done = set_route(&handle, Family::of(*own), is_desired) => done?,
            () = &mut connection => return Err(io::ErrorKind::BrokenPipe.into()),
        }
    }
    Ok(())
}

async fn set_route(handle: &Handle, family: Family, is_desired: bool) -> io::Result<()> {
    let route = route::to(IpNet::new_assert(family.unspecified(), 0), None, ROUTING)
        .kind(RouteType::Local)
        .scope(RouteScope::Host)
        .output_interface(LOOPBACK)
        .table_id(ROUTING.into())
        .build();
    let rule = handle.rule().add().priority(ROUTING.into()).fw_mark(REPLY_MARK);
    let mut rule = rule.action(RuleAction::ToTable).table_id(ROUTING.into());
    rule.message_mut().header.family = route.header.address_family;
    if is_desired {
        tolerate(EEXIST, handle.route().add(route).execute().await)?;
        tolerate(EEXIST, rule.execute().await)
    } else {
        tolerate(ENOENT, handle.rule().del(rule.message_mut().clone()).execute().await)?;
        tolerate(ESRCH, handle.route().del(route).execute().await)
    }
}

fn tolerate(errno: i32, result: Result<(), rtnetlink::Error>) -> io::Result<()> {
    match result {
        Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -errno => Ok(()),
        other => other.map_err(|error| io::Error::other(format!("cannot route replies: {error}"))),
    }
}
