//! Finds the address that a master advertises to other machines, and gives advice about that
//! address.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Context;
use kube::Client;
use skiff_agent::address;
use skiff_apiserver::join::Purpose;
use skiff_util::ip::Family;

/// The timeout for the request that reads a master's advertised address.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Asks a master for the address that it advertises to other machines.
///
/// A master without a network connection advertises a placeholder address. In that case, this
/// function returns the loopback address, which keeps working if the machine is connected later.
pub async fn of(client: &Client) -> anyhow::Result<SocketAddr> {
    let versions = tokio::time::timeout(TIMEOUT, client.list_core_api_versions()).await??;
    let first = versions.server_address_by_client_cidrs.first();
    let mut advertised: SocketAddr =
        first.context("the master's response contains no address")?.server_address.parse()?;
    if advertised.ip() == Family::of(advertised.ip()).offline() {
        advertised.set_ip([127, 0, 0, 1].into());
    }
    Ok(advertised)
}

/// Returns the command that joins a new machine to the cluster through this machine's master.
/// Advice about the address in the command may follow.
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

/// Logs a warning if other machines cannot reach this machine at the given address.
pub fn warn_if_useless(ip: IpAddr) {
    if let Some(problem) = unreachable_address_warning(ip) {
        tracing::warn!("{problem}");
    }
}

/// Whether other machines cannot use `ip` to reach this machine, because they may have the same
/// address. There are two such addresses. One is the placeholder address of an offline machine. The
/// other is the address that a hypervisor's NAT gives to every virtual machine.
pub fn is_useless(ip: IpAddr) -> bool {
    skiff_util::ip::is_offline(ip) || address::is_shared(ip)
}

fn unreachable_address_warning(ip: IpAddr) -> Option<String> {
    is_useless(ip).then(|| {
        format!(
            "other machines cannot reach this machine at {ip}, because they may have the same \
             address; add a network between the machines, or give another address with --node-ip"
        )
    })
}

/// Returns advice that lists the master's addresses in its other networks. Returns `None` if the
/// master has no other network, or if no network interface has the advertised address.
fn other_networks_advice(advertised: IpAddr, reachable: &[(String, IpAddr)]) -> Option<String> {
    let (interface, _) = reachable.iter().find(|(_, ip)| *ip == advertised)?;
    let others = reachable.iter().filter(|(_, ip)| *ip != advertised);
    let others: Vec<_> = others.map(|(name, ip)| format!("  --node-ip {ip}   ({name})")).collect();
    (!others.is_empty()).then(|| {
        format!(
            "All nodes must reach {advertised} ({interface}). To use another network, such as a \
             private one,\nstart each master with its address in that network, and join to that \
             address.\nThis master has these other addresses:\n\n{}",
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
