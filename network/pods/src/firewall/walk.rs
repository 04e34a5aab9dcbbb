//! Follows an imagined packet through the chains of one table, as the kernel would.
//!
//! The walk takes both branches of an unknown match, so a packet can have several fates.

use std::collections::HashMap;

use serde_json::{Value, json};
use skiff_hostnet::nft::objects;

use super::packet::Packet;

/// Statements that neither select packets nor decide about them.
const NEUTRAL: [&str; 7] = ["counter", "log", "mangle", "flow", "continue", "last", "ct helper"];

/// Deepest nesting of jumps; the kernel allows less.
const DEPTH: usize = 32;

/// The chains and sets of a table.
pub(super) struct Chains<'a> {
    rules: HashMap<&'a str, Vec<&'a [Value]>>,
    /// Named sets and maps by `@NAME`, in the form of anonymous ones.
    sets: HashMap<String, Value>,
}

/// The possible ends of a packet.
#[derive(Debug, Default)]
pub(super) struct Fate {
    pub(super) may_pass: bool,
    /// The last chain that may drop it.
    pub(super) dropped_in: Option<String>,
    /// The chains that it entered.
    pub(super) trail: Vec<String>,
}

impl<'a> Chains<'a> {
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
    pub(super) fn fate(&self, base: &Value, packet: &Packet) -> Fate {
        let mut fate = Fate::default();
        let name = base["name"].as_str().unwrap_or_default();
        match self.walk(name, packet, 0, &mut fate) {
            false => {}
            true if base["policy"] == "drop" => fate.dropped_in = Some(name.to_owned()),
            true => fate.may_pass = true,
        }
        fate
    }

    /// Walks one chain, and returns whether the packet may come back from it.
    fn walk(&self, chain: &str, packet: &Packet, depth: usize, fate: &mut Fate) -> bool {
        fate.trail.push(chain.to_owned());
        let mut may_return = false;
        for rule in self.rules.get(chain).into_iter().flatten() {
            let Some((verdict, target, is_sure)) = self.verdict(rule, packet) else { continue };
            let mut may_go_on = !is_sure;
            match verdict {
                "accept" => fate.may_pass = true,
                "return" => may_return = true,
                "jump" if depth < DEPTH => may_go_on |= self.walk(target, packet, depth + 1, fate),
                "goto" if depth < DEPTH => may_return |= self.walk(target, packet, depth + 1, fate),
                _ => fate.dropped_in = Some(chain.to_owned()),
            }
            if !may_go_on {
                return may_return;
            }
        }
        true
    }

    /// A rule's verdict, its target chain, and whether the rule surely applies.
    fn verdict<'s>(
        &'s self,
        rule: &'s [Value],
        packet: &Packet,
    ) -> Option<(&'s str, &'s str, bool)> {
        const MAY_DROP: Option<(&str, &str, bool)> = Some(("drop", "", false));
        let mut is_sure = true;
        for (kind, body) in rule.iter().filter_map(Value::as_object).flatten() {
            let applies = match kind.as_str() {
                "accept" | "drop" | "reject" | "return" | "jump" | "goto" => {
                    return Some((kind, body["target"].as_str().unwrap_or_default(), is_sure));
                }
                "xt" if body["name"] == "REJECT" => return Some(("reject", "", is_sure)),
                "xt" if body["name"] == "comment" => Some(true),
                "queue" => return MAY_DROP,
                "vmap" => {
                    let Some(key) = packet.field(&body["key"]) else { return MAY_DROP };
                    let mut entries = self.resolve(&body["data"])["set"].as_array()?.iter();
                    let entry = entries.find(|entry| key.is(&entry[0]) != Some(false))?;
                    let Some(true) = key.is(&entry[0]) else { return MAY_DROP };
                    let (verdict, target, _) =
                        self.verdict(std::slice::from_ref(&entry[1]), packet)?;
                    return Some((verdict, target, is_sure));
                }
                "match" => {
                    let op = body["op"].as_str().unwrap_or_default();
                    packet.satisfies(&body["left"], op, self.resolve(&body["right"]))
                }
                // One packet stays within every limit.
                "limit" | "quota" | "ct count" if body.is_object() => Some(body["inv"] != true),
                other => NEUTRAL.contains(&other).then_some(true),
            };
            if applies == Some(false) {
                return None;
            }
            is_sure &= applies.is_some();
        }
        None
    }

    fn resolve<'s>(&'s self, value: &'s Value) -> &'s Value {
        value.as_str().and_then(|name| self.sets.get(name)).unwrap_or(value)
    }
}
