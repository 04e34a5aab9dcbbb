//! Checks whether the host's firewall blocks packets that the cluster needs.
//!
//! [`flows`] lists those packets. The pod network's `Firewall` type finds the chains that block
//! them. [`fix`] writes the commands that let the packets through.

mod fix;
mod flows;

use skiff_api::gateway::ADMIN_PORT;
use skiff_network_pods::firewall::Firewall;

use super::finding::{Finding, Level};
use fix::TrafficBlockedByFirewall;
pub(super) use flows::MachineNetwork;
use flows::{AcceptRule, RequiredTraffic};

/// Checks all firewalls of the machine. The result is a single finding, so that one command line
/// fixes everything. The check includes the packets of machines that may join later.
pub(super) async fn check_firewalls(site: &MachineNetwork) -> Finding {
    check_traffic(site, flows::plan_required_traffic(site)).await
}

/// Like [`check_firewalls`], but checks only the packets that the cluster needs at present. A
/// cluster of one machine needs no packets from other machines.
pub(super) async fn check_present_traffic(site: &MachineNetwork) -> Finding {
    let mut flows = flows::plan_required_traffic(site);
    if site.peers.is_empty() {
        flows.retain(|flow| flow.is_needed_alone);
    }
    check_traffic(site, flows).await
}

async fn check_traffic(site: &MachineNetwork, flows: Vec<RequiredTraffic>) -> Finding {
    let firewall = match Firewall::observe(site.cluster).await {
        Ok(firewall) => firewall,
        Err(error) => {
            let fix = super::gather::install_command().to_owned() + " nftables iptables";
            return Finding::warning("firewall", format!("cannot be read: {error}"), fix);
        }
    };
    let mut blocked = Vec::new();
    for flow in &flows {
        for by in firewall.obstacles(&flow.packet) {
            let opening = match firewall.is_of_vpn(&by) {
                true => flows::accept_rule_for_vpn_firewall(site, flow),
                false => Some(flow.opening),
            };
            blocked.extend(opening.map(|opening| TrafficBlockedByFirewall {
                flow,
                obstacle: by,
                opening,
            }));
        }
    }
    let mut finding =
        describe_blocked_traffic(&blocked, site.peers.is_empty(), &super::gather::read_or_empty);
    let internet_obstacles =
        flows::pod_to_internet_packet(site).map(|packet| firewall.obstacles(&packet));
    if let Some(by) = internet_obstacles.iter().flatten().find(|by| firewall.is_of_vpn(by)) {
        finding.level = finding.level.max(Level::Warning);
        finding.message += &format!(
            "; Skiff leaves the kill switch in table {} {} alone, and it keeps pods from \
             reaching the internet outside the VPN",
            by.family, by.table
        );
        let advice = "# connect the VPN, and allow local networks in its client";
        finding.cure = Some(finding.cure.map_or(advice.into(), |fix| format!("{fix}  {advice}")));
    }
    finding
}

/// Builds the result of the firewall check. It says which kinds of the cluster's traffic are
/// `blocked`, and gives a command that lets them through. `is_alone` is true if no other machine of
/// the cluster is known. `read` returns the text of a file.
fn describe_blocked_traffic(
    blocked: &[TrafficBlockedByFirewall<'_>],
    is_alone: bool,
    read: &dyn Fn(&str) -> String,
) -> Finding {
    if blocked.is_empty() {
        return Finding::ok("firewall", "lets the cluster's packets pass");
    }
    let firewall_and_certainty =
        |entry: &TrafficBlockedByFirewall<'_>| (entry.firewall_name(), entry.obstacle.is_certain);
    let mut parts = Vec::new();
    for group in without_duplicates(blocked.iter().map(firewall_and_certainty)) {
        let stopped = blocked.iter().filter(|entry| firewall_and_certainty(entry) == group);
        let names = without_duplicates(stopped.map(|entry| entry.flow.name.as_str())).join(", ");
        let (firewall, is_certain) = group;
        let verb =
            if is_certain { "stops" } else { "has rules that Skiff cannot judge, and may stop" };
        parts.push(format!("{firewall} {verb} {names}"));
    }
    let (command, survives_reboot) = fix::plan_fix_command(blocked, read);
    if !survives_reboot {
        parts.push(
            "also add the fix to the file from which these rules are loaded at boot".to_owned(),
        );
    }
    if command.contains(fix::TRUSTED_ZONE) {
        parts.push("the fix lets all pods reach every port of this machine".to_owned());
    }
    if is_alone && !blocked.iter().any(|entry| entry.flow.is_needed_alone) {
        parts.push("only other machines need these packets to pass".to_owned());
    }
    let mut incoming = blocked.iter().filter(|entry| entry.flow.packet.output.is_none());
    if incoming.clone().any(|entry| entry.opening == AcceptRule::Port(ADMIN_PORT, "tcp")) {
        parts.push(format!(
            "on a public network, limit port {ADMIN_PORT} to the cluster's machines"
        ));
    }
    if incoming
        .any(|entry| matches!(entry.opening, AcceptRule::Port(..) | AcceptRule::PortFrom(..)))
    {
        parts.push(
            "the fix opens the tunnel only to known machines, so check again after each join"
                .into(),
        );
    }
    let fails = blocked
        .iter()
        .any(|entry| entry.obstacle.is_certain && (entry.flow.is_needed_alone || !is_alone));
    let level = if fails { Level::Error } else { Level::Warning };
    Finding { level, ..Finding::warning("firewall", parts.join("; "), command) }
}

/// Returns the items in their original order, without duplicates.
fn without_duplicates<T: PartialEq>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut seen = Vec::new();
    for item in items {
        if !seen.contains(&item) {
            seen.push(item);
        }
    }
    seen
}

#[cfg(test)]
mod tests {
    use skiff_network_pods::firewall::{Obstacle, Tool};

    use super::*;

    fn machine_with_one_peer() -> MachineNetwork {
        MachineNetwork {
            cluster: "10.244.0.0/16".parse().unwrap(),
            addresses: vec![("eth1".into(), [192, 0, 2, 7].into())],
            peers: vec![[192, 0, 2, 8].into()],
            masters_without_node: Vec::new(),
            api_port: 6443,
            agent_port: 10250,
            may_be_master: true,
            may_be_node: true,
            has_gateway: false,
            has_mesh: false,
            exports_volumes: true,
        }
    }

    #[test]
    fn a_master_without_a_node_needs_no_tunnel() {
        let needs_tunnel = |site: &MachineNetwork| {
            flows::plan_required_traffic(site).iter().any(|flow| flow.name.contains("8472/udp"))
        };
        let mut site = machine_with_one_peer();
        assert!(needs_tunnel(&site));

        site.masters_without_node = site.peers.clone();
        assert!(!needs_tunnel(&site));
    }

    #[test]
    fn the_cure_fits_the_firewall() {
        let flows = flows::plan_required_traffic(&machine_with_one_peer());
        let port = "10250/tcp";
        let zone = "filter_IN_home_allow";
        let cases = [
            (Tool::Owner, "firewalld", zone, port, "--zone=home --add-port=10250/tcp"),
            (
                Tool::Owner,
                "firewalld",
                zone,
                "packets to pods",
                "destination address=10.244.0.0/16",
            ),
            (Tool::Iptables, "filter", "in", "cluster DNS", "-s 10.244.0.0/16 -d 127.0.0.0/8 -j"),
            (
                Tool::Iptables,
                "filter",
                "ufw-user-input",
                "2049/tcp",
                "from 192.0.2.8 to any port 2049",
            ),
            (Tool::Owner, "firewalld", zone, "8472/udp", "address=192.0.2.8 port port=8472"),
            (Tool::Nft, "mine", "in", "8472/udp", "ip saddr 192.0.2.8 udp dport 8472"),
            (Tool::Iptables, "filter", "in", "8473/udp", "-s 192.0.2.8 -p udp --dport 8473"),
            (Tool::Iptables, "filter", "ufw-user-input", port, "ufw allow 10250/tcp"),
            (
                Tool::IptablesLegacy,
                "filter",
                "in",
                port,
                "iptables-legacy -I in -p tcp --dport 10250",
            ),
            (
                Tool::Nft,
                "it's",
                "in",
                port,
                r"nft 'insert rule ip it'\''s in tcp dport 10250 accept'",
            ),
        ];
        for (tool, table, entered, name, expected) in cases {
            let by = Obstacle {
                tool,
                family: "ip".into(),
                table: table.into(),
                chain: "in".into(),
                dropped_in: "in".into(),
                trail: vec![entered.into()],
                is_certain: true,
            };
            let flow = flows.iter().find(|flow| flow.name == name).unwrap();
            let found = describe_blocked_traffic(
                &[TrafficBlockedByFirewall { flow, obstacle: by, opening: flow.opening }],
                false,
                &|_| String::new(),
            );
            assert_eq!(found.level, Level::Error);
            assert!(found.cure.as_ref().unwrap().contains(expected), "{found:?}");
            assert_eq!(
                found.message.contains("every port"),
                name == "packets to pods",
                "{found:?}"
            );
        }
    }
}
