//! Handles the ports of Skiff's own container that Docker publishes on the host's loopback address.
//!
//! A laptop has no route into the container, so every address that Skiff prints must use a
//! published port. `compose.yaml` lists these ports in two environment variables, in Docker's
//! notation for ports. Outside the container, neither variable is set, and this module has no
//! effect.

use std::io;
use std::net::TcpListener;
use std::ops::RangeInclusive;

/// The environment variable that lists the node's published ports, such as
/// `6443,8080:80,30080-30089`.
const NODE_PORTS_VARIABLE: &str = "SKIFF_PUBLISHED_PORTS";
/// The environment variable with a range of published ports, such as `28000-28019`. The container's
/// entry point forwards these ports to the container's loopback address.
const LOCAL_PORTS_VARIABLE: &str = "SKIFF_LOCAL_PORTS";

/// Returns the unparsed list of the node's published ports, or `None` outside Skiff's container.
pub(crate) fn node_ports() -> Option<String> {
    std::env::var(NODE_PORTS_VARIABLE).ok().filter(|list| !list.is_empty())
}

/// Returns the name that Skiff's container has on its host, or `None` outside the container.
pub(crate) fn container_name() -> Option<String> {
    node_ports()?;
    Some(nix::unistd::gethostname().ok()?.to_string_lossy().into_owned())
}

/// Returns the host port that Docker forwards to the node's `port`, or `None` if `port` is not
/// published.
pub(crate) fn host_port_for(port: u16) -> Option<u16> {
    find_host_port(&node_ports()?, port)
}

/// Whether the host can reach a listener on this loopback port. This is always true outside Skiff's
/// container.
pub(crate) fn is_reachable_from_host(port: u16) -> bool {
    local_ports().is_none_or(|ports| ports.contains(&port))
}

/// Listens on a port. If `port` is 0, chooses a free port that the host can reach.
pub(crate) fn listen(address: &str, port: u16) -> io::Result<TcpListener> {
    let listener = match local_ports().filter(|_| port == 0) {
        Some(ports) => bind_first_free_port(address, ports)?,
        None => TcpListener::bind((address, port))?,
    };
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Prints a warning if the user has chosen a port that the container's host cannot reach.
pub(crate) fn warn_if_unpublished(port: u16) {
    if let Some(ports) = local_ports().filter(|ports| port != 0 && !ports.contains(&port)) {
        let (first, last) = ports.into_inner();
        eprintln!(
            "warning: port {port} opens only inside the container; to connect from the host, \
             choose a port from {first} to {last}"
        );
    }
}

fn bind_first_free_port(address: &str, mut ports: RangeInclusive<u16>) -> io::Result<TcpListener> {
    let all_taken = format!(
        "all published ports from {} to {} are in use; stop a dashboard or port-forward, run \
         `skiff lab close`, or widen SKIFF_LOCAL_PORTS",
        ports.start(),
        ports.end()
    );
    let is_taken = |error: &io::Error| error.kind() == io::ErrorKind::AddrInUse;
    // Any other error ends the search, and is returned.
    let bind_unless_taken = |port: u16| match TcpListener::bind((address, port)) {
        Err(error) if is_taken(&error) => None,
        result => Some(result),
    };
    let bound = ports.find_map(bind_unless_taken);
    bound.unwrap_or_else(|| Err(io::Error::new(io::ErrorKind::AddrInUse, all_taken)))
}

fn local_ports() -> Option<RangeInclusive<u16>> {
    parse_port_range(&std::env::var(LOCAL_PORTS_VARIABLE).ok()?)
}

fn find_host_port(list: &str, port: u16) -> Option<u16> {
    list.split(',').find_map(|entry| {
        let (host_ports, container_ports) = entry.split_once(':').unwrap_or((entry, entry));
        let offset = parse_port_range(container_ports)?.position(|candidate| candidate == port)?;
        parse_port_range(host_ports)?.nth(offset)
    })
}

/// Parses `PORT` or `FIRST-LAST`.
fn parse_port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.trim().parse().ok()?..=last.trim().parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_read_as_docker_writes_them() {
        let list = "6443, 8080:80,30080-30089,,x,1-2:21-22";
        let on_host = [6443, 80, 8080, 30089, 30090, 22].map(|port| find_host_port(list, port));
        assert_eq!(on_host, [Some(6443), Some(8080), None, Some(30089), None, Some(2)]);
    }

    #[test]
    fn the_error_for_a_full_range_suggests_a_fix() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let error = bind_first_free_port("127.0.0.1", port..=port).unwrap_err();
        assert!(error.to_string().contains("skiff lab close"), "{error}");
    }
}
