//! Name resolution for backends outside the cluster.
//!
//! The gateway runs in the node's network. Users choose the names, so none may
//! lead to the node's loopback services or to a link-local metadata service.

use std::cell::Cell;
use std::io;
use std::net::{IpAddr, SocketAddr};

use crate::table::Address;

thread_local! {
    pub(crate) static ALLOW_LOOPBACK: Cell<bool> = const { Cell::new(false) };
}

/// Returns at least one address, IPv4 first.
pub(crate) async fn resolve(address: &Address) -> io::Result<Vec<SocketAddr>> {
    let found = match address {
        Address::Ip(address) => return Ok(vec![*address]),
        Address::Name(host, port) => tokio::net::lookup_host((&**host, *port)).await?,
    };
    let (mut allowed, ipv6): (Vec<_>, _) =
        found.filter(|address| is_allowed(address.ip())).partition(SocketAddr::is_ipv4);
    allowed.extend(ipv6);
    if allowed.is_empty() {
        return Err(io::Error::other("the name has only loopback or link-local addresses"));
    }
    Ok(allowed)
}

fn is_allowed(address: IpAddr) -> bool {
    match address.to_canonical() {
        address if address.is_loopback() || address.is_unspecified() => ALLOW_LOOPBACK.get(),
        IpAddr::V4(address) => !address.is_link_local(),
        IpAddr::V6(address) => !address.is_unicast_link_local(),
    }
}
