//! Follows a simulated packet through the chains of one nftables table, as the kernel would.
//!
//! If the result of a match is unknown, both possibilities are followed. So the outcome can be that
//! the packet may pass and may also be dropped.

use std::collections::HashMap;

use serde_json::{Value, json};
use skiff_network_host::nft::objects;

use super::packet::Packet;

/// The nftables statements that do not affect whether a packet matches a rule or is dropped.
const NEUTRAL_STATEMENTS: [&str; 7] =
    ["counter", "log", "mangle", "flow", "continue", "last", "ct helper"];

/// The simulation follows jumps between chains up to this depth. The kernel's own limit is lower.
const MAX_JUMP_DEPTH: usize = 32;

/// The chains and sets of one nftables table, for simulating packets.
pub(super) struct TableSimulator<'a> {
    rules: HashMap<&'a str, Vec<&'a [Value]>>,
    /// The table's named sets and maps. The key is `@NAME`, as in a rule, and the value has the
    /// same JSON form as an anonymous set.
    sets: HashMap<String, Value>,
}

/// What can happen to a simulated packet in a base chain. If a match is unknown, both passing and
/// being dropped can be possible.
#[derive(Debug, Default)]
pub(super) struct PacketOutcome {
    pub(super) may_pass: bool,
    /// The name of the last chain that may drop the packet, or `None` if the packet is never
    /// dropped.
    pub(super) dropped_in: Option<String>,
    /// The names of the chains that the packet entered, in order.
    pub(super) trail: Vec<String>,
}

impl<'a> TableSimulator<'a> {
    /// Prepares to simulate how one nftables table treats packets.
    ///
    /// The named sets are read from `table`, which is the table's JSON listing. The rules are
    /// passed separately in `rules`, as pairs of a chain name and the statements of one rule.
    pub(super) fn new(table: &Value, rules: impl Iterator<Item = (&'a str, &'a [Value])>) -> Self {
        let sets = objects(table).filter_map(|object| {
            let set = object.get("set").or(object.get("map"))?;
            let elements = set["elem"].as_array().cloned().unwrap_or_default();
            Some((format!("@{}", set["name"].as_str()?), json!({"set": elements})))
        });
        let mut chains = Self { rules: HashMap::new(), sets: sets.collect() };
        for (chain, statements) in rules {
            chains.rules.entry(chain).or_default().push(statements);
        }
        chains
    }

    /// Simulates sending `packet` into the base chain `base`, and returns what can happen to it.
    pub(super) fn simulate_packet(&self, base: &Value, packet: &Packet) -> PacketOutcome {
        let mut outcome = PacketOutcome::default();
        let name = base["name"].as_str().unwrap_or_default();
        let may_reach_policy = self.simulate_firewall_chain(name, packet, 0, &mut outcome);
        if may_reach_policy {
            if base["policy"] == "drop" {
                outcome.dropped_in = Some(name.to_owned());
            } else {
                outcome.may_pass = true;
            }
        }
        outcome
    }

    /// Runs the rules of one nftables chain on the simulated `packet`. Records in `outcome` whether
    /// a rule may accept or drop the packet. Returns whether the packet may leave the chain without
    /// being accepted or dropped.
    fn simulate_firewall_chain(
        &self,
        chain: &str,
        packet: &Packet,
        depth: usize,
        outcome: &mut PacketOutcome,
    ) -> bool {
        outcome.trail.push(chain.to_owned());
        let mut may_return = false;
        for rule in self.rules.get(chain).into_iter().flatten() {
            let Some((verdict, target, is_certain)) = self.evaluate_rule(rule, packet) else {
                continue;
            };
            let mut may_continue = !is_certain;
            match verdict {
                "accept" => outcome.may_pass = true,
                "return" => may_return = true,
                "jump" if depth < MAX_JUMP_DEPTH => {
                    may_continue |= self.simulate_firewall_chain(target, packet, depth + 1, outcome)
                }
                "goto" if depth < MAX_JUMP_DEPTH => {
                    may_return |= self.simulate_firewall_chain(target, packet, depth + 1, outcome)
                }
                _ => outcome.dropped_in = Some(chain.to_owned()),
            }
            if !may_continue {
                return may_return;
            }
        }
        true
    }

    /// Evaluates one rule for `packet`. Returns the verdict, the target chain of a `jump` or
    /// `goto`, and whether the rule certainly matches. Returns `None` if the rule does not match,
    /// or has no verdict.
    fn evaluate_rule<'s>(
        &'s self,
        rule: &'s [Value],
        packet: &Packet,
    ) -> Option<(&'s str, &'s str, bool)> {
        const MAY_DROP: Option<(&str, &str, bool)> = Some(("drop", "", false));
        let mut is_certain = true;
        for (kind, body) in rule.iter().filter_map(Value::as_object).flatten() {
            let applies = match kind.as_str() {
                "accept" | "drop" | "reject" | "return" | "jump" | "goto" => {
                    return Some((kind, body["target"].as_str().unwrap_or_default(), is_certain));
                }
                "xt" if body["name"] == "REJECT" => return Some(("reject", "", is_certain)),
                "xt" if body["name"] == "comment" => Some(true),
                "queue" => return MAY_DROP,
                "vmap" => {
                    let Some(key) = packet.evaluate_expression(&body["key"]) else {
                        return MAY_DROP;
                    };
                    let mut entries =
                        self.resolve_named_set(&body["data"])["set"].as_array()?.iter();
                    let entry =
                        entries.find(|entry| key.matches_value(&entry[0]) != Some(false))?;
                    let Some(true) = key.matches_value(&entry[0]) else { return MAY_DROP };
                    let (verdict, target, _) =
                        self.evaluate_rule(std::slice::from_ref(&entry[1]), packet)?;
                    return Some((verdict, target, is_certain));
                }
                "match" => {
                    let op = body["op"].as_str().unwrap_or_default();
                    packet.evaluate_match(&body["left"], op, self.resolve_named_set(&body["right"]))
                }
                // These nftables statements match while traffic stays below a rate, a quota or a
                // number of connections. One simulated packet is always below. So the result is
                // true, unless the statement is inverted, as in `limit rate over`.
                "limit" | "quota" | "ct count" if body.is_object() => Some(body["inv"] != true),
                other => NEUTRAL_STATEMENTS.contains(&other).then_some(true),
            };
            if applies == Some(false) {
                return None;
            }
            is_certain &= applies.is_some();
        }
        None
    }

    fn resolve_named_set<'s>(&'s self, value: &'s Value) -> &'s Value {
        value.as_str().and_then(|name| self.sets.get(name)).unwrap_or(value)
    }
}
