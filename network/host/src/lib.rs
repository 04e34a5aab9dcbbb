//! Access to the kernel's networking features, shared by the pod network, the service proxy and
//! NetworkPolicies.
//!
//! - [`nft`] builds nftables rules, runs transactions and reads tables.
//! - [`notices`] reports when other processes change nftables tables, routes and links.
//! - [`pace`] delays repairs that another process keeps undoing.
//! - [`flows`] deletes the conntrack entries of UDP flows to removed endpoints.
//! - [`local`] lists the addresses of this machine.
//! - [`local_sets`] copies these addresses into nftables sets, so that rules can match them.
//! - [`netlink`] connects to the kernel, and reads lists such as that of all interfaces.
//! - [`route`] builds and reads routes of both IP families.
//! - [`survey`] lists the address ranges that the host uses.
//! - [`passes`] records when the service proxy loaded its rules, for `skiffctl trace`.
//! - [`packet_counts`] counts the packets of Services, also for `skiffctl trace`.
//! - [`lookups`] and [`connections`] record the calls that pods make, also for `skiffctl trace`.
//! - [`setting`] changes kernel settings and restores their earlier values.
//!
//! All functions work in the network namespace of the calling thread.
//!
//! Left out: deciding which tables, routes and settings should exist. The callers do that.

pub mod connections;
pub mod flows;
pub mod local;
pub mod local_sets;
pub mod lookups;
mod messages;
pub mod netlink;
pub mod nft;
pub mod notices;
pub mod pace;
pub mod packet_counts;
pub mod passes;
pub mod route;
mod set_elements;
pub mod setting;
pub mod survey;
