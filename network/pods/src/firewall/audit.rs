//! Finds the chains of the host's firewall that stop a packet, for `skiff check`.
//!
//! Reads all foreign tables of nftables and of iptables-legacy, and changes nothing. The accept
//! rules that an agent adds count as present, so the answer is the same before its first start.

use std::io;

use serde_json::Value;
use skiff_hostnet::nft::objects;
use skiff_ip::{Cidrs, Family};
use tokio::process::Command;

use super::walk::Chains;
use super::{
    Packet, desired_accepts, has_flag, identity, iptables, kill_switches, legacy_tables, may_leave,
    observe_tables, rules_of, sees, statements, vpn,
};

/// Priority at which the proxy translates destinations.
const TRANSLATION: i64 = -100;

/// All rules of the host that are not Skiff's.
#[derive(Debug)]
pub struct Firewall {
    tables: Vec<ForeignTable>,
    cluster: Cidrs,
}

#[derive(Debug)]
struct ForeignTable {
    listing: Value,
    /// The same table as `iptables-nft` shows it, or null.
    saved: Value,
    is_legacy: bool,
}

/// The program that can change a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tool {
    /// `nft`.
    Nft,
    /// `iptables-nft`.
    Iptables,
    /// `iptables-legacy`.
    IptablesLegacy,
    /// Only the running program that made the table.
    Owner,
}

/// A base chain that stops a packet.
#[derive(Debug, Clone)]
pub struct Obstacle {
    /// The program that can change it.
    pub tool: Tool,
    /// Its table's family in nftables.
    pub family: String,
    /// Its table.
    pub table: String,
    /// Its name.
    pub chain: String,
    /// The chain with the verdict.
    pub dropped_in: String,
    /// All chains that the packet entered.
    pub trail: Vec<String>,
    /// False if the verdict depends on a match that Skiff cannot evaluate.
    pub is_certain: bool,
}

impl Firewall {
    /// Reads the rules that see packets of a cluster with this pod range. Needs root.
    pub async fn observe(cluster: Cidrs) -> io::Result<Self> {
        let mut tables = Vec::new();
        let mut saved = Vec::new();
        for family in cluster.families() {
            // Without this program the extensions in rules stay unknown.
            saved.extend(save(family, "nft").await.unwrap_or_default());
            if !legacy_tables(family)?.is_empty() {
                let legacy =
                    |listing| ForeignTable { listing, saved: Value::Null, is_legacy: true };
                tables.extend(save(family, "legacy").await?.into_iter().map(legacy));
            }
        }
        let listings = observe_tables(can_drop, &["list", "table"]).await;
        for listing in listings.map_err(io::Error::other)? {
            let own = identity(&listing);
            let same = |other: &&Value| {
                (identity(other).family, identity(other).name) == (own.family, own.name)
            };
            let saved = saved.iter().find(same).cloned().unwrap_or_default();
            tables.push(ForeignTable { listing, saved, is_legacy: false });
        }
        tables.retain(|table| !has_flag(&table.listing, "dormant"));
        Ok(Self { tables, cluster })
    }

    /// The base chains that drop a packet, or may.
    pub fn obstacles(&self, packet: &Packet) -> Vec<Obstacle> {
        self.tables.iter().flat_map(|table| table.obstacles(packet, self.cluster)).collect()
    }

    /// Whether an obstacle is in a VPN client's table, or in a chain with a kill switch.
    pub fn is_of_vpn(&self, by: &Obstacle) -> bool {
        self.tables.iter().map(|table| &table.listing).any(|table| {
            let has_switch =
                kill_switches(table).keys().any(|chain| by.trail.iter().any(|it| it == chain));
            let in_output = vpn::output_switches(table).contains(&by.chain.as_str());
            (identity(table).family, identity(table).name) == (&by.family, &by.table)
                && (has_switch || in_output || vpn::owns(table))
        })
    }
}

impl ForeignTable {
    fn obstacles(&self, packet: &Packet, cluster: Cidrs) -> Vec<Obstacle> {
        let mut accepts = desired_accepts(&self.listing, cluster, true);
        if self.is_legacy || has_flag(&self.listing, "owner") {
            accepts.clear();
        }
        let accepts = accepts
            .iter()
            .flat_map(|(chain, rules)| rules.iter().map(move |rule| (*chain, rule.as_slice())));
        let switches = kill_switches(&self.listing);
        let place =
            |(chain, rule)| switches.get(chain).filter(|_| may_leave(rule)).map_or(0, |at| at + 1);
        let accepts = accepts.map(|rule| (place(rule), rule));
        let mut rules = Vec::from_iter(accepts.chain(self.rules().into_iter().enumerate()));
        rules.sort_by_key(|rule| rule.0);
        let chains = Chains::new(&self.listing, rules.into_iter().map(|rule| rule.1));
        let bases = objects(&self.listing).map(|object| &object["chain"]);
        let table = identity(&self.listing);
        let found = bases.filter(|base| passes(packet, table.family, base)).filter_map(|base| {
            let fate = chains.fate(base, packet);
            Some(Obstacle {
                tool: self.tool(base),
                family: table.family.to_owned(),
                table: table.name.to_owned(),
                chain: base["name"].as_str()?.to_owned(),
                dropped_in: fate.dropped_in?,
                trail: fate.trail,
                is_certain: !fate.may_pass,
            })
        });
        found.collect()
    }

    /// The rules, those with extensions of iptables in their translation.
    fn rules(&self) -> Vec<(&str, &[Value])> {
        let mut rules: Vec<_> = rules_of(&self.listing).filter_map(statements).collect();
        for chain in rules.chunk_by_mut(|one, next| one.0 == next.0) {
            let saved = rules_of(&self.saved).filter_map(statements);
            let saved: Vec<_> = saved.filter(|rule| rule.0 == chain[0].0).collect();
            if saved.len() != chain.len() {
                continue;
            }
            for (rule, saved) in chain.iter_mut().zip(saved) {
                if rule.1.iter().any(|statement| statement.get("xt").is_some()) {
                    *rule = saved;
                }
            }
        }
        rules
    }

    fn tool(&self, base: &Value) -> Tool {
        if self.is_legacy {
            Tool::IptablesLegacy
        } else if has_flag(&self.listing, "owner") {
            Tool::Owner
        } else if objects(&self.saved).any(|object| object["chain"]["name"] == base["name"]) {
            Tool::Iptables
        } else {
            Tool::Nft
        }
    }
}

fn can_drop(chain: &Value) -> bool {
    chain["type"] == "filter" || chain["type"] == "route"
}

/// Whether a packet passes the hook of a base chain.
fn passes(packet: &Packet, table_family: &str, base: &Value) -> bool {
    let comes = packet.input.is_some();
    let goes = packet.output.is_some();
    let is_at = |interface: &Option<String>| match (interface.as_deref(), &base["dev"]) {
        (None, _) => false,
        (Some(name), Value::Array(devices)) => devices.iter().any(|device| device == name),
        // Old versions of nft do not name the device.
        (Some(name), Value::Null) => name != "lo" && !name.starts_with("skiff"),
        (Some(name), device) => device == name,
    };
    // Before its translation the packet has another destination.
    let is_early = base["prio"].as_i64().is_some_and(|priority| priority < TRANSLATION);
    let at_hook = match base["hook"].as_str().unwrap_or_default() {
        "ingress" => is_at(&packet.input) && !packet.is_translated,
        "prerouting" => comes && !(is_early && packet.is_translated),
        "input" => !goes,
        "forward" => comes && goes,
        "output" => !comes,
        "postrouting" => goes,
        "egress" => is_at(&packet.output) && !packet.is_translated,
        _ => false,
    };
    at_hook && can_drop(base) && (table_family == "netdev" || sees(table_family, packet.family()))
}

/// The tables of one back end of iptables.
async fn save(family: Family, back_end: &str) -> io::Result<Vec<Value>> {
    let program = format!("{}tables-{back_end}-save", family.nft());
    let failed = |why: &str| io::Error::other(format!("{program}: {}", why.trim()));
    let output = Command::new(&program).output().await.map_err(|err| failed(&err.to_string()))?;
    if !output.status.success() {
        return Err(failed(&String::from_utf8_lossy(&output.stderr)));
    }
    Ok(iptables::listings(&String::from_utf8_lossy(&output.stdout), family))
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
            assert_eq!(is_stopped(&packet, policy, rules), expected, "{rules}");
        }

        let address = "[fd99::1]:135".parse().unwrap();
        let packet = Packet { protocol: "icmpv6", source: address, destination: address, ..packet };
        let cases = [
            ("INPUT -p ipv6-icmp -m icmp6 --icmpv6-type 135 -m hl --hl-eq 255 -j ACCEPT", open),
            ("INPUT -p ipv6-icmp -m icmp6 --icmpv6-type 128 -j ACCEPT", closed),
            ("INPUT -m state --state NEW,ESTABLISHED -j ACCEPT", closed),
        ];
        for (rules, expected) in cases {
            assert_eq!(is_stopped(&packet, "DROP", rules), expected, "{rules}");
        }
    }

    /// Whether the drop is certain; `None` if the packet passes.
    fn is_stopped(packet: &Packet, policy: &str, rules: &str) -> Option<bool> {
        let saved = format!("*filter\n:INPUT {policy} [0:0];{rules}\nCOMMIT").replace(';', "\n-A ");
        let listing = iptables::listings(&saved, packet.family()).remove(0);
        let table = ForeignTable { listing, saved: Value::Null, is_legacy: true };
        let found = table.obstacles(packet, "10.244.0.0/16".parse().unwrap());
        found.first().map(|one| one.is_certain)
    }
}
