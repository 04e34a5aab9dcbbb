//! Builds the shell commands that open a firewall for the cluster's packets. The commands use the
//! tool that manages the firewall: firewalld, ufw, nft or iptables.
//!
//! A fix takes effect at once, and is also saved where that tool reads its rules at boot. The new
//! rules do not carry Skiff's comment, because they belong to the administrator. So `skiff down`
//! does not remove them.

use skiff_network_pods::firewall::{Obstacle, Tool};

use super::flows::{AcceptRule, RequiredTraffic};
use super::without_duplicates;

const FIREWALLD_COMMAND: &str = "firewall-cmd -q --permanent";
/// The option that selects firewalld's zone `trusted`, whose addresses can reach every port.
pub(super) const TRUSTED_ZONE: &str = "--zone=trusted";

/// A flow of packets, together with one firewall chain that blocks it.
pub(super) struct TrafficBlockedByFirewall<'a> {
    pub(super) flow: &'a RequiredTraffic,
    pub(super) obstacle: Obstacle,
    pub(super) opening: AcceptRule,
}

/// Builds one shell command line that opens the firewall for all traffic in `blocked`. Also returns
/// whether the command's effect survives a reboot. `read` returns the text of a file.
pub(super) fn plan_fix_command(
    blocked: &[TrafficBlockedByFirewall<'_>],
    read: &dyn Fn(&str) -> String,
) -> (String, bool) {
    let mut commands = Vec::new();
    // Put the commands for firewalld before the commands for other firewalls. They end with a
    // reload of firewalld, which may delete iptables rules that were added earlier.
    let (firewalld, others): (Vec<_>, Vec<_>) =
        blocked.iter().partition(|entry| entry.is_firewalld());
    if !firewalld.is_empty() {
        commands = merge_add_port_commands(without_duplicates(
            firewalld.into_iter().flat_map(TrafficBlockedByFirewall::firewalld_commands),
        ));
        commands.push("firewall-cmd -q --reload".to_owned());
    }
    let mut survives_reboot = true;
    for entry in others {
        if let Some(command) = entry.ufw_allow_command() {
            commands.push(command);
            continue;
        }
        let (now, at_boot) = match entry.obstacle.tool {
            Tool::Nft => entry.nft_commands(read),
            Tool::Iptables => entry.iptables_commands("nft", read),
            Tool::IptablesLegacy => entry.iptables_commands("legacy", read),
            Tool::Owner => {
                let table = shell_quote(&entry.obstacle.table);
                (format!("nft list table {} {table} | grep progname", entry.obstacle.family), None)
            }
        };
        survives_reboot &= at_boot.is_some() || entry.obstacle.tool == Tool::Owner;
        commands.extend([now].into_iter().chain(at_boot));
    }
    (without_duplicates(commands).join(" && "), survives_reboot)
}

impl TrafficBlockedByFirewall<'_> {
    /// Returns the name of the blocking firewall, for use in a message.
    pub(super) fn firewall_name(&self) -> String {
        let Obstacle { tool, family, table, chain, .. } = &self.obstacle;
        match tool {
            _ if self.is_firewalld() => "firewalld".to_owned(),
            _ if self.is_ufw() => "ufw".to_owned(),
            Tool::IptablesLegacy => format!("chain {chain} of {family}tables-legacy"),
            Tool::Owner => format!("table {family} {table}, which only its program can change,"),
            Tool::Nft | Tool::Iptables => format!("chain {chain} of table {family} {table}"),
        }
    }

    fn is_firewalld(&self) -> bool {
        // With its iptables back end, firewalld has no table of its own, so recognize it by the
        // names of its chains.
        let dispatches = |chain: &String| chain.ends_with("_ZONES") || chain.ends_with("_POLICIES");
        self.obstacle.table == "firewalld"
            || (self.obstacle.tool != Tool::Nft && self.obstacle.trail.iter().any(dispatches))
    }

    /// Returns whether the packet reached a chain with the rules that the `ufw` command manages.
    fn is_ufw(&self) -> bool {
        self.obstacle.trail.iter().any(|chain| is_ufw_user_chain(chain))
    }

    /// Returns one of the three values, depending on whether the packet is incoming, forwarded or
    /// outgoing.
    fn pick_by_direction<T>(&self, incoming: T, forwarded: T, outgoing: T) -> T {
        match (&self.flow.packet.input, &self.flow.packet.output) {
            (_, None) => incoming,
            (None, _) => outgoing,
            _ => forwarded,
        }
    }

    fn firewalld_commands(&self) -> Vec<String> {
        let chain = &self.obstacle.dropped_in;
        if chain.ends_with("_dnat") {
            let edit = "s/^StrictForwardPorts=.*/StrictForwardPorts=no/";
            return vec![format!(
                "sed -i --follow-symlinks '{edit}' /etc/firewalld/firewalld.conf"
            )];
        }
        let zone = self.obstacle.trail.iter().rev().find_map(|chain| {
            chain.trim_start_matches("filter_").strip_prefix("IN_")?.strip_suffix("_allow")
        });
        // Find out from the chain's name why firewalld dropped the packet. Either no rule matched
        // and the default action applied, or an explicit rule (a "rich rule" or a "policy") dropped
        // it. An explicit rule can be overridden only by a new policy that runs earlier.
        let is_dropped_by_default =
            !["_deny", "_pre", "_policy_"].iter().any(|part| chain.contains(part));
        let family = self.flow.packet.family().pick("ipv4", "ipv6");
        let rich_rule = |side, net: &dyn std::fmt::Display| {
            format!("--add-rich-rule='rule family={family} {side} address={net} accept'")
        };
        let mut commands = Vec::new();
        // firewalld may apply no policy to packets between two interfaces that no zone lists, such
        // as the interfaces of pods. So always add the address range to the zone `trusted`, which
        // accepts everything, even if a policy is added below.
        if let AcceptRule::From(net) | AcceptRule::To(net) | AcceptRule::Between(net, _) =
            self.opening
        {
            commands.push(format!("{FIREWALLD_COMMAND} {TRUSTED_ZONE} --add-source={net}"));
        }
        let setting = match (self.opening, is_dropped_by_default) {
            (AcceptRule::From(_) | AcceptRule::Between(..), true) => return commands,
            (AcceptRule::Port(port, protocol), _) => format!("--add-port={port}/{protocol}"),
            (AcceptRule::PortFrom(port, protocol, ip), _) => {
                rich_rule("source", &format!("{ip} port port={port} protocol={protocol}"))
            }
            (AcceptRule::From(net) | AcceptRule::Between(net, _), _) => rich_rule("source", &net),
            (AcceptRule::To(net), _) => rich_rule("destination", &net),
            (AcceptRule::Discovery(_), _) => "--add-protocol=ipv6-icmp".to_owned(),
            // Add no rule for loopback packets and replies, because firewalld accepts them unless
            // its rules are damaged. The suggested command line ends with `firewall-cmd --reload`,
            // which repairs the rules.
            (AcceptRule::Loopback | AcceptRule::Replies, _) => return Vec::new(),
        };
        if matches!(self.opening, AcceptRule::Port(..) | AcceptRule::PortFrom(..))
            && let Some(zone) = zone
            && is_dropped_by_default
            && !zone.starts_with("policy_")
        {
            return vec![format!("{FIREWALLD_COMMAND} --zone={} {setting}", shell_quote(zone))];
        }
        let (name, from, to) = self.pick_by_direction(
            ("skiff-in", "ANY", "HOST"),
            ("skiff", "ANY", "ANY"),
            ("skiff-out", "HOST", "ANY"),
        );
        let policy = format!("{FIREWALLD_COMMAND} --policy={name}");
        commands.extend([
            format!("({FIREWALLD_COMMAND} --new-policy={name} || true)"),
            format!("{policy} --set-priority=-20000"),
            format!("{policy} --add-ingress-zone={from}"),
            format!("{policy} --add-egress-zone={to}"),
            format!("{policy} {setting}"),
        ]);
        commands
    }

    fn ufw_allow_command(&self) -> Option<String> {
        let packets = match self.opening {
            AcceptRule::Port(port, protocol) => format!("{port}/{protocol}"),
            AcceptRule::PortFrom(port, l4, ip) => {
                format!("from {ip} to any port {port} proto {l4}")
            }
            AcceptRule::From(net) => format!("from {net}"),
            AcceptRule::To(net) => format!("to {net}"),
            AcceptRule::Between(from, to) => format!("from {from} to {to}"),
            AcceptRule::Discovery(_) | AcceptRule::Loopback | AcceptRule::Replies => return None,
        };
        let ufw = self.pick_by_direction("ufw", "ufw route", "ufw");
        let rule = format!("{} {packets}", self.pick_by_direction("allow", "allow", "allow out"));
        self.is_ufw().then(|| match is_ufw_user_chain(&self.obstacle.dropped_in) {
            // One of the user's rules drops the packets, so the allow rule must come first. But
            // `ufw prepend` does nothing if a rule for the same packets exists. So use three
            // commands: overwrite any such rule with an allow rule, delete that allow rule, and
            // then prepend it.
            true => format!("{ufw} {rule} && {ufw} delete {rule} && {ufw} prepend {rule}"),
            false => format!("{ufw} {rule}"),
        })
    }

    /// Returns two commands: one inserts the rule with `nft` now, and the other appends it to the
    /// file that is loaded at boot. The second is `None` if no suitable file is found.
    fn nft_commands(&self, read: &dyn Fn(&str) -> String) -> (String, Option<String>) {
        let Obstacle { family, table, chain, .. } = &self.obstacle;
        let ip = self.flow.packet.family().nft();
        let packets = match self.opening {
            AcceptRule::Port(port, protocol) => format!("{protocol} dport {port}"),
            AcceptRule::PortFrom(port, l4, from) => format!("{ip} saddr {from} {l4} dport {port}"),
            AcceptRule::From(net) => format!("{ip} saddr {net}"),
            AcceptRule::To(net) => format!("{ip} daddr {net}"),
            AcceptRule::Loopback => {
                format!("{} lo", self.pick_by_direction("iifname", "iifname", "oifname"))
            }
            AcceptRule::Between(from, to) => format!("{ip} saddr {from} {ip} daddr {to}"),
            AcceptRule::Discovery(kind) => format!("icmpv6 type {kind}"),
            AcceptRule::Replies => "ct state established,related".to_owned(),
        };
        let rule = shell_quote(&format!("insert rule {family} {table} {chain} {packets} accept"));
        // Use a file only if it defines the chain. A rule for an unknown chain would keep the whole
        // file from loading.
        let defines_chain = |file: &&str| {
            let text = read(file);
            let code = text.lines().filter_map(|line| line.split('#').next());
            let code = code.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ");
            code.split("table ").any(|part| {
                part.starts_with(&format!("{family} {table} {{"))
                    && part.contains(&format!("chain {chain} {{"))
                    && (part.contains("drop") || part.contains("reject"))
            })
        };
        let files =
            ["/etc/nftables.conf", "/etc/sysconfig/nftables.conf", "/etc/nftables/main.nft"];
        let file = files.into_iter().find(defines_chain);
        (format!("nft {rule}"), file.map(|file| format!(r"printf '\n%s\n' {rule} >> {file}")))
    }

    /// Returns two commands: one inserts the rule with `iptables` now, and the other adds it to the
    /// file that is loaded at boot. The second is `None` if no suitable file is found.
    fn iptables_commands(
        &self,
        back_end: &str,
        read: &dyn Fn(&str) -> String,
    ) -> (String, Option<String>) {
        let Obstacle { family, table, chain, .. } = &self.obstacle;
        let packets = match self.opening {
            AcceptRule::Port(port, protocol) => format!("-p {protocol} --dport {port}"),
            AcceptRule::PortFrom(port, l4, ip) => format!("-s {ip} -p {l4} --dport {port}"),
            AcceptRule::From(net) => format!("-s {net}"),
            AcceptRule::To(net) => format!("-d {net}"),
            AcceptRule::Loopback => format!("{} lo", self.pick_by_direction("-i", "-i", "-o")),
            AcceptRule::Between(from, to) => format!("-s {from} -d {to}"),
            AcceptRule::Discovery(kind) => format!("-p icmpv6 --icmpv6-type {kind}"),
            AcceptRule::Replies => "-m conntrack --ctstate ESTABLISHED,RELATED".to_owned(),
        };
        let rule = format!("-I {chain} {packets} -j ACCEPT");
        let files = [
            format!("/etc/iptables/rules.v{}", self.flow.packet.family().pick(4, 6)),
            format!("/etc/sysconfig/{family}tables"),
        ];
        let file = files.iter().find(|file| read(file).contains(&format!("*{table}")));
        // Edit the file with `sed`, because `iptables-save` would also store the rules of Docker
        // and Skiff.
        let edit = format!(r"/^\*{table}/,/^COMMIT/s|^COMMIT|{rule}\n&|");
        let option = if table == "filter" { String::new() } else { format!(" -t {table}") };
        let now = format!("{family}tables-{back_end}{option} {rule}");
        (now, file.map(|file| format!("sed -i '{edit}' {file}")))
    }
}

fn is_ufw_user_chain(chain: &str) -> bool {
    chain.starts_with("ufw-user-") || chain.starts_with("ufw6-user-")
}

/// Merges neighbouring firewalld commands that differ only in their `--add-port` option.
fn merge_add_port_commands(mut commands: Vec<String>) -> Vec<String> {
    commands.dedup_by(|next, first| match next.split_once("--add-port") {
        Some((start, port)) if first.starts_with(&format!("{start}--add-port")) => {
            first.push_str(&format!(" --add-port{port}"));
            true
        }
        _ => false,
    });
    commands
}

/// Quotes `text`, if necessary, so that a shell reads it as one word.
fn shell_quote(text: &str) -> String {
    match text.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_".contains(letter)) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}
