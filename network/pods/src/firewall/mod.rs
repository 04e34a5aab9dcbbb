//! Adds rules to the host's own firewall, so that it accepts the traffic of pods.
//!
//! In nftables, a packet that one table drops is lost, even if other tables accept it. So Skiff
//! cannot accept these packets in its own table. It must put its accept rules into the chain that
//! would drop them. In this module, a *foreign* table is a table that Skiff did not create.
//!
//! ```text
//! table ip filter {
//!     chain DOCKER-USER {                  # or FORWARD, where there is no Docker
//!         iifname "skiff*" accept comment "skiff"
//!         oifname "skiff*" accept comment "skiff"
//!         jump skiff-marked comment "skiff"
//!         ip saddr 10.244.0.0/16 accept comment "skiff"      # with other nodes
//!         ip daddr 10.244.0.0/16 accept comment "skiff"
//!     }
//!     chain skiff-marked {
//!         meta mark & 0x4000 != 0x4000 return comment "skiff"
//!         accept comment "skiff"
//!     }
//!     chain INPUT {
//!         iifname "skiff*" ip daddr 127.0.0.0/8 accept comment "skiff"
//!     }
//! }
//! ```
//!
//! **FORWARD.** Docker and ufw set the policy of this chain to drop. Docker provides the chain
//! `DOCKER-USER` for the rules of other software.
//!
//! A connection from outside to a node port may have its endpoint on another node. Such *transit*
//! traffic passes none of Skiff's interfaces, so the rules with addresses accept it. A single-node
//! cluster does not get these rules.
//!
//! If the endpoint is outside the pod network, the service proxy marks the packets, and the chain
//! `skiff-marked` accepts them. Matching `ct status dnat` instead would also accept Docker's
//! published ports, before the user's rules for these ports could run. `iptables-save` before
//! version 1.8.8 omits matches on a mark. The match is therefore in the `return` rule, so that a
//! saved copy of the chain accepts nothing instead of everything.
//!
//! **INPUT.** ufw drops incoming packets. Pods reach the node's DNS server and API server through
//! Service addresses, which the service proxy translates to loopback addresses. The proxy drops all
//! other packets from pods to loopback addresses, so the accept rule exposes nothing else. The rule
//! uses only matches that old versions of `iptables` can read, because these versions would
//! otherwise refuse to list the table.
//!
//! The agent searches all tables of the cluster's IP families for chains that drop packets by
//! default. Such a chain has a drop policy, or its last rule drops or rejects all remaining
//! packets.
//!
//! A VPN client may have a *kill switch*, which blocks traffic that would bypass its tunnel (see
//! `vpn`). The agent adds no rules to a VPN client's table. In a chain with a kill switch, the
//! agent puts the rules for packets that may leave the cluster after the kill switch.
//!
//! The agent cannot change `iptables-legacy`, or a table that a running process owns (such as
//! firewalld with `NftablesTableOwner=yes`). It also opens no port. `audit` finds out which traffic
//! is still blocked: it uses `walk` to follow a simulated `packet` through the chains.

mod audit;
mod iptables;
mod packet;
mod saved;
mod vpn;
mod walk;

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde_json::{Value, json};
use skiff_network_host::local;
use skiff_network_host::nft::expr::{SERVICE_MARK, ip, jump, matches, meta, prefix, verdict};
use skiff_network_host::nft::statement::{Names, Statement, Verdict};
use skiff_network_host::nft::{self, ListedChain, ListedRule, Listing, NftError};
use skiff_util::ip::{Cidrs, Family};
use tokio::process::Command;
use tokio::sync::Notify;

use super::NetworkError;

pub use audit::{Firewall, Obstacle, Tool};
pub use packet::Packet;
pub use saved::saved_copies;

/// Skiff marks its rules in the tables of the host's firewall with this comment.
const RULE_COMMENT: &str = "skiff";

/// Docker's chain for user rules.
const DOCKER_USER: &str = "DOCKER-USER";

/// Skiff adds this chain to the host's firewall. It accepts the packets that the service proxy has
/// marked.
const MARKED_PACKETS_CHAIN: &str = "skiff-marked";

/// firewalld uses this table to drop new connections while it reloads. The table is temporary, so
/// Skiff does not report it as a problem.
const FIREWALLD_RELOAD_TABLE: &str = "firewalld_policy_drop";

/// Says whether the host's firewall must accept pod traffic that only passes through this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transit {
    /// No other node is known, so no such traffic is expected.
    NotNeeded,
    /// The cluster has other nodes.
    Needed,
}

static UNMANAGED_RULES_FOUND: Notify = Notify::const_new();

/// Waits until the agent leaves firewall rules alone although they may block pods. The agent cannot
/// or must not override such rules. Use [`Firewall`] to check whether these rules really block
/// pods.
pub async fn left_alone() {
    UNMANAGED_RULES_FOUND.notified().await;
}

/// Adds the missing accept rules for pods to the host's firewall. Returns whether anything had to
/// be changed.
pub(super) async fn ensure_accept_rules(
    cluster: Cidrs,
    transit: Transit,
) -> Result<bool, NetworkError> {
    let mut has_changes = false;
    let has_legacy_filter =
        |family| legacy_table_names(family).is_ok_and(|names| names.contains("filter"));
    let mut has_unmanaged_rules = cluster.families().any(has_legacy_filter);
    let tables = observe_filter_tables(&Vec::from_iter(cluster.families())).await?;
    let is_reloading = tables.iter().any(|listing| listing.table.name == FIREWALLD_RELOAD_TABLE);
    for listing in tables {
        let is_owned = listing.table.has_flag("owner");
        has_unmanaged_rules |= is_owned
            || vpn::is_vpn_client_table(&listing)
            || !find_kill_switches(&listing).is_empty();
        has_unmanaged_rules |= !vpn::output_chains_blocking_non_vpn_traffic(&listing).is_empty();
        if !is_owned {
            let commands = plan_accept_rules(&listing, cluster, transit);
            has_changes |= !commands.is_empty();
            nft::apply(commands).await?;
        }
    }
    if has_unmanaged_rules && !is_reloading {
        UNMANAGED_RULES_FOUND.notify_one();
    }
    Ok(has_changes)
}

/// Removes all rules that Skiff has added to the host's firewall.
pub(super) async fn remove_accept_rules() -> Result<(), NetworkError> {
    for listing in observe_filter_tables(&Family::ALL).await? {
        nft::apply(plan_removal_of_rules_and_chain(&listing)).await?;
    }
    Ok(())
}

/// Returns the names of the `iptables-legacy` tables, one per line. `nft` cannot change these
/// tables.
fn legacy_table_names(family: Family) -> io::Result<String> {
    match std::fs::read_to_string(format!("/proc/thread-self/net/{}_tables_names", family.nft())) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        other => other,
    }
}

/// Returns the listing of each table of the host's firewall that filters packets of
/// `families`.
async fn observe_filter_tables(families: &[Family]) -> Result<Vec<Listing>, NftError> {
    let is_filter_chain = |chain: &ListedChain| {
        (forward_or_input_hook(chain).is_some() || vpn::filters_output(chain))
            && families.iter().any(|ip_family| table_handles_family(&chain.family, *ip_family))
    };
    // First list the tables without the elements of their sets (`-t`), because sets can be large.
    // If a table then seems to belong to a VPN client, list the elements too. They may show that
    // the table allows the host's outgoing traffic. The table is then an ordinary firewall.
    let terse = observe_foreign_tables(is_filter_chain, &["-t", "list", "table"]).await?;
    match terse.iter().any(vpn::is_vpn_client_table) {
        true => observe_foreign_tables(is_filter_chain, &["list", "table"]).await,
        false => Ok(terse),
    }
}

/// Returns the listings of nftables tables that other software has created.
///
/// A table is included only if `wanted` returns true for one of its chains. `list` contains the
/// `nft` arguments that list a table, such as `list table`.
async fn observe_foreign_tables(
    wanted: impl Fn(&ListedChain) -> bool,
    list: &[&str],
) -> Result<Vec<Listing>, NftError> {
    let Some(all) = nft::observe(&["list", "chains"]).await? else { return Ok(Vec::new()) };
    let tables: BTreeSet<_> = all
        .chains
        .iter()
        .filter(|chain| wanted(chain) && !chain.table.starts_with("skiff-"))
        .map(|chain| (chain.family.as_str(), chain.table.as_str()))
        .collect();
    let mut listings = Vec::new();
    for (family, table) in tables {
        let words = [list, &[family, table]].concat();
        let listing = match nft::observe(&words).await {
            // Without Skiff's accept rules, this table can only block more packets.
            Err(error @ NftError::Crashed { .. }) => {
                let warning = format!(
                    "cannot read the firewall's table {family} {table}, which may block pods: {error}"
                );
                skiff_client::machine_problems::report("HostFirewall", warning);
                None
            }
            listing => listing?,
        };
        let Some(mut listing) = listing else { continue };
        // If a table has exactly one flag, nft 1.0.6 prints a corrupt value for it in JSON. So read
        // the flag from the second line of `nft`'s text output instead.
        if matches!(listing.table.flags, Some(Names::One(_) | Names::Other(_))) {
            let text = Command::new("nft").args(&words).output().await.map_err(NftError::Run)?;
            let text = String::from_utf8_lossy(&text.stdout);
            let second_line = text.lines().nth(1).unwrap_or_default();
            listing.table.flags = Some(Names::One(second_line.to_owned()));
        }
        listings.push(listing);
    }
    Ok(listings)
}

/// Returns whether a table of the nftables family `table_family`, such as `inet`, handles packets
/// of the IP family `family`.
fn table_handles_family(table_family: &str, family: Family) -> bool {
    table_family == "inet" || table_family == family.nft()
}

/// Returns the hook of a filter chain if it is `forward` or `input`, and `None` for other chains.
fn forward_or_input_hook(chain: &ListedChain) -> Option<&str> {
    let hook = chain.hook.as_str();
    (chain.kind == "filter" && matches!(hook, "forward" | "input")).then_some(hook)
}

/// Returns the commands that add Skiff's accept rules to the chains of a table that drop packets by
/// default. The result is empty if the table already has exactly the rules that it needs.
fn plan_accept_rules(listing: &Listing, cluster: Cidrs, transit: Transit) -> Vec<Value> {
    // If the table already has rules for pod traffic on its way through this node, keep them. A
    // restarted agent has not seen the other nodes yet, and must not interrupt that traffic.
    let has_transit_rules = skiff_rules_with_handles(listing).any(|(_, rule)| is_for_transit(rule));
    let transit = if has_transit_rules { Transit::Needed } else { transit };
    let desired = desired_accept_rules(listing, cluster, transit);
    let mut observed: BTreeMap<&str, usize> = BTreeMap::new();
    for (_, rule) in skiff_rules_with_handles(listing) {
        *observed.entry(rule.chain.as_str()).or_default() += 1;
    }
    let desired_counts = desired.iter().map(|(chain, rules)| (*chain, rules.len())).collect();
    let switches = find_kill_switches(listing);
    // A VPN's kill switch is a rule that blocks traffic outside the VPN. Check whether one of
    // Skiff's rules comes before a kill switch, and accepts packets that leave the cluster. These
    // packets would escape the kill switch.
    let is_bypassed = switches.iter().any(|(chain, position)| {
        earlier_rules_of_chain(listing, chain, *position)
            .any(|rule| is_skiff_rule(rule) && accepts_outgoing_traffic(&rule.statements))
    });
    if observed == desired_counts && !is_bypassed {
        return Vec::new();
    }
    // Some accept rules must come after a VPN's rule that blocks traffic outside its tunnel. JSON
    // commands can specify that place only as an index in the chain. So run these commands first,
    // before other commands shift the indexes.
    let table = listing.table.commands();
    let mut first_commands = Vec::new();
    let mut commands = if desired.contains_key(MARKED_PACKETS_CHAIN) {
        first_commands.push(table.add_chain(MARKED_PACKETS_CHAIN, None));
        plan_removal_of_rules(listing)
    } else {
        plan_removal_of_rules_and_chain(listing)
    };
    for (chain, rules) in desired {
        for statements in rules.into_iter().rev() {
            if let Some(position) = switches.get(chain)
                && accepts_outgoing_traffic(&decode_statements(&statements))
            {
                let index = earlier_rules_of_chain(listing, chain, *position).count();
                let rule = json!({"chain": chain, "index": index, "expr": statements, "comment": RULE_COMMENT});
                first_commands.push(table.command("add", "rule", rule));
            } else {
                let rule = json!({"chain": chain, "expr": statements, "comment": RULE_COMMENT});
                commands.push(table.command("insert", "rule", rule));
            }
        }
    }
    [first_commands, commands].concat()
}

/// Returns whether one of Skiff's rules accepts pod traffic by its source address.
fn is_for_transit(rule: &ListedRule) -> bool {
    let condition = rule.statements.first().and_then(Statement::as_match);
    condition.is_some_and(|condition| condition.left.header_field() == Some("saddr"))
}

/// Iterates over the rules of `chain` that come before `position`. The position is counted among
/// all rules of the table.
fn earlier_rules_of_chain<'a>(
    listing: &'a Listing,
    chain: &str,
    position: usize,
) -> impl Iterator<Item = &'a ListedRule> {
    listing.rules.iter().take(position).filter(move |rule| rule.chain == chain)
}

/// Finds the kill switches of VPNs. A kill switch is a rule that blocks traffic outside the VPN.
/// Returns the position of the last kill switch in each chain that handles forwarded packets. The
/// position is counted among all rules of the table.
fn find_kill_switches(listing: &Listing) -> BTreeMap<&str, usize> {
    let forwarding_chains = listing.chains.iter().filter(|chain| {
        forward_or_input_hook(chain) == Some("forward") || chain.name == DOCKER_USER
    });
    // The chain `DOCKER-USER` may contain a VPN's rule that blocks traffic outside the VPN (a kill
    // switch). Packets can return from that chain before they reach the rule. So treat the jump to
    // the chain as a kill switch too.
    let docker_chain_has_switch = listing
        .rules
        .iter()
        .any(|rule| rule.chain == DOCKER_USER && vpn::blocks_non_vpn_traffic(rule));
    let is_switch = |rule: &ListedRule| {
        vpn::blocks_non_vpn_traffic(rule) || docker_chain_has_switch && jumps_to(rule, DOCKER_USER)
    };
    forwarding_chains
        .filter_map(|chain| {
            let mut rules = listing.rules.iter();
            let position = rules.rposition(|rule| rule.chain == chain.name && is_switch(rule))?;
            Some((chain.name.as_str(), position))
        })
        .collect()
}

/// Returns whether one of Skiff's forwarding rules can accept packets that leave the cluster. This
/// is the case if the rule tests neither the output interface nor the destination address.
fn accepts_outgoing_traffic(statements: &[Statement]) -> bool {
    let conditions = statements.iter().filter_map(Statement::as_match);
    let mut fields = conditions.map(|condition| &condition.left);
    !fields
        .any(|field| field.meta_key() == Some("oifname") || field.header_field() == Some("daddr"))
}

/// Converts the statements of a planned rule to the form that the listed rules have.
fn decode_statements(statements: &[Value]) -> Vec<Statement> {
    statements.iter().map(Statement::from_json).collect()
}

/// Returns the accept rules that Skiff needs in each chain of a table, by the name of the chain.
/// Each rule is a list of statements.
fn desired_accept_rules(
    listing: &Listing,
    cluster: Cidrs,
    transit: Transit,
) -> BTreeMap<&str, Vec<Vec<Value>>> {
    if vpn::is_vpn_client_table(listing) {
        return BTreeMap::new();
    }
    let is_pod_interface = |side: &str| matches(meta(side), "==", "skiff*");
    let table_family = listing.table.family.as_str();
    let networks =
        || cluster.iter().filter(|net| table_handles_family(table_family, Family::of(*net)));
    let within = |side, net| matches(ip(Family::of(net), side), "==", prefix(net));
    let forward_rules = || {
        let transit_matches = networks()
            .filter(|_| transit == Transit::Needed)
            .flat_map(|net| [within("saddr", net), within("daddr", net)]);
        [is_pod_interface("iifname"), is_pod_interface("oifname")]
            .into_iter()
            .chain(transit_matches)
            .map(|condition| vec![condition, verdict("accept")])
            .chain([vec![jump(MARKED_PACKETS_CHAIN)]])
            .collect()
    };
    let to_loopback = |net| {
        vec![
            is_pod_interface("iifname"),
            within("daddr", local::loopback(Family::of(net))),
            verdict("accept"),
        ]
    };
    let input_rules = || networks().map(to_loopback).collect();
    // Skiff normally puts its accept rules into Docker's chain `DOCKER-USER`. But the chain
    // `FORWARD` may have a VPN's rule that blocks traffic outside the VPN. In that case, do not use
    // Docker's chain, because accepted packets would skip the VPN's rule.
    let switches = find_kill_switches(listing);
    let has_docker = has_chain(listing, DOCKER_USER);
    let use_docker_chain = has_docker && !switches.contains_key("FORWARD");
    let mut desired: BTreeMap<_, Vec<Vec<Value>>> = BTreeMap::new();
    if use_docker_chain {
        desired.insert(DOCKER_USER, forward_rules());
    }
    for chain in &listing.chains {
        let name = chain.name.as_str();
        let needs_rules = drops_by_default(listing, chain) || has_docker && name == "FORWARD";
        if !needs_rules {
            continue;
        }
        match forward_or_input_hook(chain) {
            Some("forward") if !use_docker_chain => desired.insert(name, forward_rules()),
            Some("input") => desired.insert(name, input_rules()),
            _ => None,
        };
    }
    if desired.values().flatten().any(|rule| rule.contains(&jump(MARKED_PACKETS_CHAIN))) {
        let unmarked = matches(json!({"&": [meta("mark"), SERVICE_MARK]}), "!=", SERVICE_MARK);
        desired.insert(
            MARKED_PACKETS_CHAIN,
            vec![vec![unmarked, verdict("return")], vec![verdict("accept")]],
        );
    }
    desired
}

/// Whether a base chain drops packets that no rule accepts.
fn drops_by_default(listing: &Listing, chain: &ListedChain) -> bool {
    let last = listing.rules.iter().rfind(|rule| rule.chain == chain.name);
    chain.policy == "drop" || last.is_some_and(drops_all_packets)
}

/// Whether a rule drops or rejects all packets.
fn drops_all_packets(rule: &ListedRule) -> bool {
    let is_match_or_verdict =
        |statement: &&Statement| !matches!(statement, Statement::Counter(_) | Statement::Log(_));
    let mut statements = rule.statements.iter().filter(is_match_or_verdict);
    statements.next().is_some_and(is_drop_or_reject) && statements.next().is_none()
}

fn is_drop_or_reject(statement: &Statement) -> bool {
    match statement {
        Statement::Verdict(Verdict::Drop) | Statement::Reject(_) => true,
        // `iptables -j REJECT` appears in the listing as an xtables extension (`xt`). Old versions
        // of `nft` do not show which extension it is, so an unnamed extension counts as a reject
        // too.
        Statement::Xt(extension) => extension.as_ref().is_none_or(|xt| xt.name == "REJECT"),
        _ => false,
    }
}

fn has_chain(listing: &Listing, name: &str) -> bool {
    listing.chains.iter().any(|chain| chain.name == name)
}

fn jumps_to(rule: &ListedRule, chain: &str) -> bool {
    rule.statements.iter().any(|statement| statement.jump_target() == Some(chain))
}

/// Returns the name of the chain that contains `rule`, and the rule's statements.
fn chain_and_statements(rule: &ListedRule) -> (&str, &[Statement]) {
    (rule.chain.as_str(), rule.statements.as_slice())
}

/// Returns the commands that delete Skiff's rules and Skiff's chain from a table.
fn plan_removal_of_rules_and_chain(listing: &Listing) -> Vec<Value> {
    let mut commands = plan_removal_of_rules(listing);
    if has_chain(listing, MARKED_PACKETS_CHAIN) {
        commands.push(listing.table.commands().named("delete", "chain", MARKED_PACKETS_CHAIN));
    }
    commands
}

/// Returns the commands that delete Skiff's rules from a table, but keep Skiff's chain.
fn plan_removal_of_rules(listing: &Listing) -> Vec<Value> {
    let table = listing.table.commands();
    let delete = |(handle, rule): (u64, &ListedRule)| {
        table.command("delete", "rule", json!({"chain": rule.chain, "handle": handle}))
    };
    skiff_rules_with_handles(listing).map(delete).collect()
}

/// Iterates over the rules that Skiff added to a table. Each rule comes with its handle, which is
/// the number that identifies it in a delete command.
fn skiff_rules_with_handles(listing: &Listing) -> impl Iterator<Item = (u64, &ListedRule)> {
    let ours = listing.rules.iter().filter(|rule| is_skiff_rule(rule));
    ours.filter_map(|rule| Some((rule.handle?, rule)))
}

/// Returns whether Skiff added this firewall rule.
///
/// Skiff marks its rules with the comment `skiff`. But after `iptables-restore` has reloaded the
/// rules, `nft` can no longer read their comments. So a rule also counts as Skiff's if it is in the
/// chain `skiff-marked`, or jumps to that chain.
fn is_skiff_rule(rule: &ListedRule) -> bool {
    rule.comment.as_deref() == Some(RULE_COMMENT)
        || rule.chain == MARKED_PACKETS_CHAIN
        || jumps_to(rule, MARKED_PACKETS_CHAIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter_table_listing(content: Value) -> Listing {
        let mut objects = vec![json!({"table": {"family": "ip", "name": "filter"}})];
        objects.extend(content.as_array().unwrap().iter().cloned());
        serde_json::from_value(json!({"nftables": objects})).unwrap()
    }

    fn cluster_cidrs() -> Cidrs {
        "10.244.0.0/16,fd00::/56".parse().unwrap()
    }

    fn base_chain(name: &str, hook: &str, policy: &str) -> Value {
        json!({"chain": {"name": name, "type": "filter", "hook": hook, "policy": policy}})
    }

    #[test]
    fn accept_rules_go_into_closed_chains() {
        let forward = |policy| base_chain("FORWARD", "forward", policy);
        let input = |policy| base_chain("INPUT", "input", policy);
        let docker = json!({"chain": {"name": "DOCKER-USER"}});
        let rule = |chain: &str, expr: Value| json!({"rule": {"chain": chain, "expr": expr}});
        let skiff_rule = |chain: &str, handle: u64| json!({"rule": {"chain": chain, "handle": handle, "comment": "skiff"}});
        let reject = json!({"xt": {"type": "target", "name": "REJECT"}});
        let not_vpn = matches(meta("oifname"), "!=", "wg0");
        let ssh = json!({"match": {"left": "dport", "right": 22}});
        let cases = [
            ("nothing there", json!([]), vec![]),
            ("all accept", json!([forward("accept"), input("accept")]), vec![]),
            (
                "ufw",
                json!([forward("drop"), input("drop")]),
                vec![
                    "FORWARD",
                    "FORWARD",
                    "FORWARD",
                    "INPUT",
                    MARKED_PACKETS_CHAIN,
                    MARKED_PACKETS_CHAIN,
                ],
            ),
            (
                "docker",
                json!([forward("drop"), docker]),
                vec![
                    DOCKER_USER,
                    DOCKER_USER,
                    DOCKER_USER,
                    MARKED_PACKETS_CHAIN,
                    MARKED_PACKETS_CHAIN,
                ],
            ),
            (
                "in place",
                json!([
                    docker,
                    skiff_rule("DOCKER-USER", 3),
                    skiff_rule("DOCKER-USER", 4),
                    skiff_rule("DOCKER-USER", 5),
                    skiff_rule(MARKED_PACKETS_CHAIN, 6),
                    skiff_rule(MARKED_PACKETS_CHAIN, 7)
                ]),
                vec![],
            ),
            (
                "the rest is rejected",
                json!([input("accept"), rule("INPUT", json!([{"counter": {}}, reject]))]),
                vec!["INPUT"],
            ),
            (
                "an old nft",
                json!([input("accept"), rule("INPUT", json!([{"xt": null}]))]),
                vec!["INPUT"],
            ),
            (
                "only a VPN leads out",
                json!([forward("accept"), rule("FORWARD", json!([not_vpn, reject]))]),
                vec![],
            ),
            (
                "some are dropped",
                json!([input("accept"), rule("INPUT", json!([ssh, {"drop": null}]))]),
                vec![],
            ),
        ];
        for (name, objects, chains) in cases {
            let planned = plan_accept_rules(
                &filter_table_listing(objects),
                cluster_cidrs(),
                Transit::NotNeeded,
            );
            let planned: Vec<_> = planned
                .iter()
                .filter_map(|command| command["insert"]["rule"]["chain"].as_str())
                .collect();
            assert_eq!(planned, chains, "{name}");
        }
    }

    #[test]
    fn rules_in_the_wrong_chain_are_moved() {
        let filter = filter_table_listing(json!([
            {"chain": {"name": "DOCKER-USER"}},
            {"rule": {"chain": "FORWARD", "handle": 7, "comment": "skiff"}},
            {"rule": {"chain": "FORWARD", "handle": 8, "comment": "skiff"}},
            {"rule": {"chain": "FORWARD", "handle": 9}},
        ]));
        let planned = plan_accept_rules(&filter, cluster_cidrs(), Transit::NotNeeded);
        assert_eq!(planned[1]["delete"]["rule"]["handle"], 7);
        assert_eq!(planned[2]["delete"]["rule"]["handle"], 8);
        assert_eq!(planned.len(), 8);
        assert_eq!(plan_removal_of_rules_and_chain(&filter).len(), 2);
    }
}
