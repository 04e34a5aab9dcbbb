//! Finds the chains of the host's firewall that would block a given packet, for `skiff check`.
//!
//! Reads all tables of nftables and iptables-legacy except Skiff's own, and changes nothing. The
//! agent's accept rules count as present even before the agent adds them. So the result is the same
//! before and after the agent's first start.

use std::io;

use skiff_network_host::nft::statement::Statement;
use skiff_network_host::nft::{ListedChain, Listing};
use skiff_util::ip::{Cidrs, Family};
use tokio::process::Command;

use super::walk::TableSimulator;
use super::{
    Packet, Transit, accepts_outgoing_traffic, chain_and_statements, decode_statements,
    desired_accept_rules, find_kill_switches, has_chain, iptables, legacy_table_names,
    observe_foreign_tables, table_handles_family, vpn,
};

/// The service proxy translates destination addresses (DNAT) at this nftables chain priority.
const DNAT_PRIORITY: i64 = -100;

/// A snapshot of the host's firewall: all tables that can drop packets, except Skiff's own.
#[derive(Debug)]
pub struct Firewall {
    tables: Vec<HostFirewallTable>,
    cluster: Cidrs,
}

#[derive(Debug)]
struct HostFirewallTable {
    listing: Listing,
    /// This firewall table as `iptables-nft-save` prints it. The listing is empty if that command
    /// does not show the table.
    iptables_listing: Listing,
    is_legacy: bool,
}

/// The tool that can change a chain of the firewall.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tool {
    /// The chain can be changed with `nft`.
    Nft,
    /// The chain can be changed with `iptables-nft`.
    Iptables,
    /// The chain can be changed with `iptables-legacy`.
    IptablesLegacy,
    /// No command-line tool can change the firewall chain. Its nftables table has the flag `owner`,
    /// so only the running process that created the table may change it.
    Owner,
}

/// A base chain of the host's firewall that blocks, or may block, a packet.
#[derive(Debug, Clone)]
pub struct Obstacle {
    /// The tool that can change the chain.
    pub tool: Tool,
    /// The nftables family of the chain's table, such as `ip` or `inet`.
    pub family: String,
    /// The name of the table that contains the chain.
    pub table: String,
    /// The name of the base chain.
    pub chain: String,
    /// The name of the chain that drops the packet. This is the base chain, or a chain that the
    /// packet reaches from there.
    pub dropped_in: String,
    /// All chains that the packet entered.
    pub trail: Vec<String>,
    /// True if the packet is certainly dropped. False if the result depends on a match that Skiff
    /// cannot evaluate.
    pub is_certain: bool,
}

impl Firewall {
    /// Reads the host's firewall rules for the IP families of `cluster`, which is the address range
    /// of all pods. Requires root privileges.
    pub async fn observe(cluster: Cidrs) -> io::Result<Self> {
        let mut tables = Vec::new();
        let mut iptables_listings = Vec::new();
        for family in cluster.families() {
            // Ignore a failure, because `iptables-nft-save` may not be installed. The iptables
            // extensions in rules are then treated as unknown matches.
            iptables_listings.extend(read_iptables_tables(family, "nft").await.unwrap_or_default());
            if !legacy_table_names(family)?.is_empty() {
                let legacy = |listing| HostFirewallTable {
                    listing,
                    iptables_listing: Listing::default(),
                    is_legacy: true,
                };
                tables
                    .extend(read_iptables_tables(family, "legacy").await?.into_iter().map(legacy));
            }
        }
        let listings = observe_foreign_tables(can_drop_packets, &["list", "table"]).await;
        for listing in listings.map_err(io::Error::other)? {
            let table = &listing.table;
            if table.name == super::FIREWALLD_RELOAD_TABLE {
                continue;
            }
            let is_same_table = |other: &&Listing| {
                other.table.family == table.family && other.table.name == table.name
            };
            let iptables_listing =
                iptables_listings.iter().find(is_same_table).cloned().unwrap_or_default();
            tables.push(HostFirewallTable { listing, iptables_listing, is_legacy: false });
        }
        tables.retain(|table| !table.listing.table.has_flag("dormant"));
        Ok(Self { tables, cluster })
    }

    /// Returns the base chains that certainly or possibly drop `packet`.
    pub fn obstacles(&self, packet: &Packet) -> Vec<Obstacle> {
        self.tables.iter().flat_map(|table| table.obstacles(packet, self.cluster)).collect()
    }

    /// Returns whether the blocking firewall chain `obstacle` belongs to a VPN client. Such a chain
    /// is in a VPN client's table, or leads to a rule that blocks traffic outside the VPN.
    pub fn is_of_vpn(&self, obstacle: &Obstacle) -> bool {
        self.tables.iter().map(|table| &table.listing).any(|listing| {
            let has_switch = find_kill_switches(listing)
                .keys()
                .any(|chain| obstacle.trail.iter().any(|entered| entered == chain));
            let in_output = vpn::output_chains_blocking_non_vpn_traffic(listing)
                .contains(&obstacle.chain.as_str());
            listing.table.family == obstacle.family
                && listing.table.name == obstacle.table
                && (has_switch || in_output || vpn::is_vpn_client_table(listing))
        })
    }
}

impl HostFirewallTable {
    fn obstacles(&self, packet: &Packet, cluster: Cidrs) -> Vec<Obstacle> {
        // Simulate the firewall with the agent's accept rules for pod traffic in place. These rules
        // go to the start of their chain. There is one exception, if the chain has a VPN's blocking
        // rule: a rule that lets packets leave the cluster goes after that blocking rule. The sort
        // is stable, so Skiff's rule comes first if two positions are equal.
        let accept_rules = self.accept_rules(cluster);
        let switches = find_kill_switches(&self.listing);
        let mut rules = Vec::new();
        for (chain, statements) in &accept_rules {
            let position = match switches.get(*chain) {
                Some(switch_position) if accepts_outgoing_traffic(statements) => {
                    switch_position + 1
                }
                _ => 0,
            };
            rules.push((position, (*chain, statements.as_slice())));
        }
        rules.extend(self.translated_rules().into_iter().enumerate());
        rules.sort_by_key(|(position, _)| *position);

        let simulator = TableSimulator::new(&self.listing, rules.into_iter().map(|(_, rule)| rule));
        let table = &self.listing.table;
        let bases = self.listing.chains.iter();
        let obstacles = bases
            .filter(|base| packet_enters_chain(packet, &table.family, base))
            .filter_map(|base| {
                let outcome = simulator.simulate_packet(base, packet);
                Some(Obstacle {
                    tool: self.tool_that_edits_firewall_chain(base),
                    family: table.family.clone(),
                    table: table.name.clone(),
                    chain: base.name.clone(),
                    dropped_in: outcome.dropped_in?,
                    trail: outcome.trail,
                    is_certain: !outcome.may_pass,
                })
            });
        obstacles.collect()
    }

    /// Returns the rules that the agent adds to this table, each with the name of its chain.
    fn accept_rules(&self, cluster: Cidrs) -> Vec<(&str, Vec<Statement>)> {
        if self.is_legacy || self.listing.table.has_flag("owner") {
            return Vec::new();
        }
        let mut accept_rules = Vec::new();
        for (chain, rules) in desired_accept_rules(&self.listing, cluster, Transit::Needed) {
            accept_rules.extend(rules.iter().map(|rule| (chain, decode_statements(rule))));
        }
        accept_rules
    }

    /// Returns each rule of the table as its chain's name and its statements. `nft` does not show
    /// the details of iptables extensions. So a rule with an extension is replaced with the same
    /// rule from `iptables-nft-save`.
    fn translated_rules(&self) -> Vec<(&str, &[Statement])> {
        let mut rules: Vec<_> = self.listing.rules.iter().map(chain_and_statements).collect();
        for chain in rules.chunk_by_mut(|rule, next| rule.0 == next.0) {
            let saved = self.iptables_listing.rules.iter().map(chain_and_statements);
            let saved: Vec<_> = saved.filter(|rule| rule.0 == chain[0].0).collect();
            if saved.len() != chain.len() {
                continue;
            }
            for (rule, saved) in chain.iter_mut().zip(saved) {
                if rule.1.iter().any(|statement| matches!(statement, Statement::Xt(_))) {
                    *rule = saved;
                }
            }
        }
        rules
    }

    fn tool_that_edits_firewall_chain(&self, base: &ListedChain) -> Tool {
        if self.is_legacy {
            Tool::IptablesLegacy
        } else if self.listing.table.has_flag("owner") {
            Tool::Owner
        } else if has_chain(&self.iptables_listing, &base.name) {
            Tool::Iptables
        } else {
            Tool::Nft
        }
    }
}

fn can_drop_packets(chain: &ListedChain) -> bool {
    chain.kind == "filter" || chain.kind == "route"
}

/// Returns whether the kernel would run the base chain `base` for `packet`. This depends on the
/// chain's hook and on the family of its table.
fn packet_enters_chain(packet: &Packet, table_family: &str, base: &ListedChain) -> bool {
    let is_incoming = packet.input.is_some();
    let is_outgoing = packet.output.is_some();
    let is_chain_device = |interface: &Option<String>| match (interface.as_deref(), &base.devices) {
        (None, _) => false,
        (Some(name), Some(devices)) => devices.as_slice().iter().any(|device| device == name),
        // Old versions of `nft` do not show the chain's device. Assume that the chain applies to
        // every interface except the loopback and Skiff's interfaces.
        (Some(name), None) => name != "lo" && !name.starts_with("skiff"),
    };
    // `packet` has the destination after DNAT. A chain that runs before DNAT sees a different
    // destination, so such a chain is skipped for translated packets.
    let runs_before_dnat = base.priority.is_some_and(|priority| priority < DNAT_PRIORITY);
    let at_hook = match base.hook.as_str() {
        "ingress" => is_chain_device(&packet.input) && !packet.is_translated,
        "prerouting" => is_incoming && !(runs_before_dnat && packet.is_translated),
        "input" => !is_outgoing,
        "forward" => is_incoming && is_outgoing,
        "output" => !is_incoming,
        "postrouting" => is_outgoing,
        "egress" => is_chain_device(&packet.output) && !packet.is_translated,
        _ => false,
    };
    at_hook
        && can_drop_packets(base)
        && (table_family == "netdev" || table_handles_family(table_family, packet.family()))
}

/// Runs `iptables-nft-save` or `iptables-legacy-save` (or their IPv6 versions), as chosen by
/// `back_end`. Returns the tables, translated into nftables rules.
async fn read_iptables_tables(family: Family, back_end: &str) -> io::Result<Vec<Listing>> {
    let program = format!("{}tables-{back_end}-save", family.nft());
    let failed = |why: &str| io::Error::other(format!("{program} failed: {}", why.trim()));
    let output = Command::new(&program).output().await.map_err(|err| failed(&err.to_string()))?;
    if !output.status.success() {
        return Err(failed(&String::from_utf8_lossy(&output.stderr)));
    }
    Ok(iptables::translate_to_nft_listings(&String::from_utf8_lossy(&output.stdout), family))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packet_is_followed_through_rules_of_iptables() {
        let packet = Packet {
            input: Some("eth1".into()),
            output: None,
            protocol: "tcp",
            source: "192.0.2.1:40000".parse().unwrap(),
            destination: "192.0.2.2:10250".parse().unwrap(),
            is_translated: false,
            is_reply: false,
        };
        let open = None;
        let closed = Some(true);
        let unknown = Some(false);
        let cases = [
            ("DROP", "INPUT -p tcp -m multiport --dports 22,10000:11000 -j ACCEPT", open),
            ("DROP", "INPUT -p udp -m udp --dport 10250 -j ACCEPT", closed),
            ("DROP", "INPUT -s 192.0.2.0/24 -i eth+ -j ACCEPT", open),
            ("DROP", "INPUT -m state --state RELATED,ESTABLISHED -j ACCEPT", closed),
            ("DROP", r#"INPUT -m comment --comment "a \" -j ACCEPT b" -j LOG"#, closed),
            ("DROP", "INPUT -g a;INPUT -j ACCEPT", closed),
            ("DROP", "INPUT -m set --match-set good src -j ACCEPT", unknown),
            ("ACCEPT", "INPUT -j a;a ! -i lo -j REJECT --reject-with tcp-reset", closed),
            ("ACCEPT", "INPUT -j a;a -m addrtype --dst-type LOCAL -j RETURN;a -j DROP", open),
            ("ACCEPT", "INPUT -p tcp -m tcp ! --tcp-flags FIN,SYN,RST,ACK SYN -j DROP", open),
            ("ACCEPT", "INPUT -m set --match-set bad src -j a;a -j DROP", unknown),
        ];
        for (policy, rules, expected) in cases {
            assert_eq!(drop_certainty(&packet, policy, rules), expected, "{rules}");
        }

        let address = "[fd99::1]:135".parse().unwrap();
        let packet = Packet { protocol: "icmpv6", source: address, destination: address, ..packet };
        let cases = [
            ("INPUT -p ipv6-icmp -m icmp6 --icmpv6-type 135 -m hl --hl-eq 255 -j ACCEPT", open),
            ("INPUT -p ipv6-icmp -m icmp6 --icmpv6-type 128 -j ACCEPT", closed),
            ("INPUT -m state --state NEW,ESTABLISHED -j ACCEPT", closed),
        ];
        for (rules, expected) in cases {
            assert_eq!(drop_certainty(&packet, "DROP", rules), expected, "{rules}");
        }
    }

    /// Checks `packet` against an `INPUT` chain with `policy` and `rules`. Returns `None` if the
    /// packet passes, `Some(true)` if it is certainly dropped, and `Some(false)` if it may be
    /// dropped.
    fn drop_certainty(packet: &Packet, policy: &str, rules: &str) -> Option<bool> {
        let saved = format!("*filter\n:INPUT {policy} [0:0];{rules}\nCOMMIT").replace(';', "\n-A ");
        let listing = iptables::translate_to_nft_listings(&saved, packet.family()).remove(0);
        let table =
            HostFirewallTable { listing, iptables_listing: Listing::default(), is_legacy: true };
        let obstacles = table.obstacles(packet, "10.244.0.0/16".parse().unwrap());
        obstacles.first().map(|obstacle| obstacle.is_certain)
    }
}
