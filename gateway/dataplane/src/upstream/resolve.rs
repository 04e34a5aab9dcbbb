//! Resolves the host names of backends to IP addresses.
//!
//! The gateway runs in the node's network, and users choose the host names. Therefore no name may
//! resolve to a loopback address of the node, to a link-local address, or to a cloud's metadata
//! service.
//!
//! In addition, the backend address check keeps a route from reaching pods of other namespaces
//! through a name or an address.

use std::cell::Cell;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use crate::table::{Address, Fence};

/// The IPv6 address of the metadata service in AWS. Unlike the IPv4 address, it is not link-local.
const METADATA_SERVICE_V6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);

thread_local! {
    pub(crate) static ALLOW_LOOPBACK: Cell<bool> = const { Cell::new(false) };
}

/// Resolves `address` to at least one socket address, with IPv4 addresses first. Fails with
/// `PermissionDenied` if the backend address check rejects all addresses.
pub(crate) async fn resolve_and_check_backend_address(
    address: &Address,
    fence: Option<&Fence>,
) -> io::Result<Vec<SocketAddr>> {
    let mut addresses = look_up_allowed_addresses(address).await?;
    let Some(fence) = fence else { return Ok(addresses) };
    let mut refusal = String::new();
    addresses
        .retain(|address| fence.check(*address).map_err(|error| refusal = error.message).is_ok());
    if addresses.is_empty() {
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, refusal));
    }
    Ok(addresses)
}

async fn look_up_allowed_addresses(address: &Address) -> io::Result<Vec<SocketAddr>> {
    let resolved = match address {
        Address::Ip(address) => return Ok(vec![*address]),
        Address::Name(host, port) => tokio::net::lookup_host((&**host, *port)).await?,
    };
    let (mut allowed, ipv6): (Vec<_>, _) =
        resolved.filter(|address| is_allowed(address.ip())).partition(SocketAddr::is_ipv4);
    allowed.extend(ipv6);
    if allowed.is_empty() {
        return Err(io::Error::other(
            "the backend's host name leads only to a loopback address, a link-local address or a \
             cloud's metadata service, which are not allowed",
        ));
    }
    Ok(allowed)
}

fn is_allowed(address: IpAddr) -> bool {
    match address.to_canonical() {
        address if address.is_loopback() || address.is_unspecified() => ALLOW_LOOPBACK.get(),
        IpAddr::V4(address) => !address.is_link_local(),
        IpAddr::V6(address) => !address.is_unicast_link_local() && address != METADATA_SERVICE_V6,
    }
}

#[cfg(test)]
mod tests {
    use super::is_allowed;

    #[test]
    fn a_name_may_not_lead_to_a_metadata_service() {
        for (address, expected) in [
            ("169.254.169.254", false),
            ("::ffff:169.254.169.254", false),
            ("fd00:ec2::254", false),
            ("fe80::1", false),
            ("fd00:10:244::254", true),
            ("192.0.2.1", true),
        ] {
            assert_eq!(is_allowed(address.parse().unwrap()), expected, "{address}");
        }
    }
}
