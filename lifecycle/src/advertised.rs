//! The address that a master gives to other machines, and advice about it.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Context;
use kube::Client;
use skiff_agent::address;
use skiff_apiserver::join::Purpose;
use skiff_ip::Family;

/// Time-out for the master's response.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Asks a master for its address. Offline that is the loopback, which works on every network.
pub async fn of(client: &Client) -> anyhow::Result<SocketAddr> {
    let versions = tokio::time::timeout(TIMEOUT, client.list_core_api_versions()).await??;
    let first = versions.server_address_by_client_cidrs.first();
    let mut advertised: SocketAddr =
        first.context("it names no address")?.server_address.parse()?;
    if advertised.ip() == Family::of(advertised.ip()).offline() {
        advertised.set_ip([127, 0, 0, 1].into());
    }
    Ok(advertised)
}

/// The command with which a new machine joins through this machine's master, then advice about
/// the address in it.
pub async fn join_command(client: &Client, purpose: Purpose, token: &str) -> String {
    let command = match purpose {
        Purpose::Master => "skiff server --join",
        Purpose::Node => "skiff agent --server",
    };
    let Ok(advertised) = of(client).await else {
        return format!("{command} https://HOST:6443 --token {token}");
    };
    let advice = match unreachable_address_warning(advertised.ip()) {
        Some(problem) => Some(format!("Warning: {problem}.")),
        None => {
            other_networks_advice(advertised.ip(), &address::reachable(Family::of(advertised.ip())))
        }
    };
    let advice = advice.map(|text| format!("\n\n{text}")).unwrap_or_default();
    format!("{command} https://{advertised} --token {token}{advice}")
}

/// Logs that other machines cannot reach an address of this one.
pub fn warn_if_useless(ip: IpAddr) {
    if let Some(problem) = unreachable_address_warning(ip) {
        tracing::warn!("{problem}");
    }
}

/// Whether an address leads each machine to itself.
pub fn is_useless(ip: IpAddr) -> bool {
    skiff_ip::is_offline(ip) || address::is_shared(ip)
}

fn unreachable_address_warning(ip: IpAddr) -> Option<String> {
    is_useless(ip).then(|| {
        format!(
            "other machines cannot reach this one at {ip}, which they may have themselves; add \
             a network between them, or give another address with --node-ip"
        )
    })
}

/// Offers the master's other networks, if `advertised` is on one of them.
fn other_networks_advice(advertised: IpAddr, reachable: &[(String, IpAddr)]) -> Option<String> {
    let (interface, _) = reachable.iter().find(|(_, ip)| *ip == advertised)?;
    let others = reachable.iter().filter(|(_, ip)| *ip != advertised);
    let others: Vec<_> = others.map(|(name, ip)| format!("  --node-ip {ip}   ({name})")).collect();
    (!others.is_empty()).then(|| {
        format!(
            "All nodes must reach {advertised} ({interface}). To use another network, such as a private \
             one,\nstart each master with its address there, and join to that. This one has:\n\n{}",
            others.join("\n")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_networks_are_offered_with_their_flag() {
        let cards = [("eth0", [203, 0, 113, 1]), ("eth1", [10, 1, 0, 1])]
            .map(|(name, ip)| (name.to_owned(), IpAddr::from(ip)));
        let public = cards[0].1;
        assert!(
            other_networks_advice(public, &cards)
                .unwrap()
                .ends_with("\n\n  --node-ip 10.1.0.1   (eth1)")
        );
        assert_eq!(other_networks_advice(public, &cards[..1]), None, "one network");
        assert_eq!(other_networks_advice(public, &cards[1..]), None, "an address behind NAT");
    }
}
