//! Follows an imagined packet through the chains of one table, as the kernel would.
//!
//! The walk takes both branches of an unknown match, so a packet can have several fates.

use std::collections::HashMap;

use serde_json::{Value, json};
use skiff_hostnet::nft::objects;

use super::packet::Packet;

/// Statements that neither select packets nor decide about them.
const NEUTRAL_STATEMENTS: [&str; 7] =
    ["counter", "log", "mangle", "flow", "continue", "last", "ct helper"];

/// Deepest nesting of jumps; the kernel allows less.
const MAX_JUMP_DEPTH: usize = 32;

/// The chains and sets of a table.
pub(super) struct TableSimulator<'a> {
    rules: HashMap<&'a str, Vec<&'a [Value]>>,
    /// Named sets and maps by `@NAME`, in the form of anonymous ones.
    sets: HashMap<String, Value>,
}

/// The possible ends of a packet.
#[derive(Debug, Default)]
pub(super) struct PacketOutcome {
    pub(super) may_pass: bool,
    /// The last chain that may drop it.
    pub(super) dropped_in: Option<String>,
    /// The chains that it entered.
    pub(super) trail: Vec<String>,
}

impl<'a> TableSimulator<'a> {
    /// Takes the sets from a listing, and each rule as its chain and its statements.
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

    /// Sends a packet into a base chain.
    pub(super) fn simulate_packet(&self, base: &Value, packet: &Packet) -> PacketOutcome {
        let mut outcome = PacketOutcome::default();
        let name = base["name"].as_str().unwrap_or_default();
        let may_reach_policy = self.walk_chain(name, packet, 0, &mut outcome);
        if may_reach_policy {
            if base["policy"] == "drop" {
                outcome.dropped_in = Some(name.to_owned());
            } else {
                outcome.may_pass = true;
            }
        }
        outcome
    }

    /// Walks one chain, and returns whether the packet may come back from it.
    fn walk_chain(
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
                    may_continue |= self.walk_chain(target, packet, depth + 1, outcome)
                }
                "goto" if depth < MAX_JUMP_DEPTH => {
                    may_return |= self.walk_chain(target, packet, depth + 1, outcome)
                }
                _ => outcome.dropped_in = Some(chain.to_owned()),
            }
            if !may_continue {
                return may_return;
            }
        }
        true
    }

    /// A rule's verdict, its target chain, and whether the rule surely applies.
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
                // One packet stays within every limit.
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
