//! Follows a simulated packet through the chains of one nftables table, as the kernel would.
//!
//! If the result of a match is unknown, both possibilities are followed. So the outcome can be that
//! the packet may pass and may also be dropped.

use std::collections::HashMap;

use skiff_network_host::nft::statement::{Expr, Match, Statement, Verdict};
use skiff_network_host::nft::{ListedChain, Listing};

use super::packet::Packet;

/// The simulation follows jumps between chains up to this depth. The kernel's own limit is lower.
const MAX_JUMP_DEPTH: usize = 32;

/// The chains and sets of one nftables table, for simulating packets.
pub(super) struct TableSimulator<'a> {
    rules: HashMap<&'a str, Vec<&'a [Statement]>>,
    /// The table's named sets and maps. The key is `@NAME`, as in a rule, and the value has the
    /// same form as an anonymous set.
    sets: HashMap<String, Expr>,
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
    /// The named sets are read from `listing`. The rules are passed separately in `rules`, as pairs
    /// of a chain name and the statements of one rule.
    pub(super) fn new(
        listing: &Listing,
        rules: impl Iterator<Item = (&'a str, &'a [Statement])>,
    ) -> Self {
        let sets = listing.sets.iter().chain(&listing.maps);
        let sets = sets.map(|set| (format!("@{}", set.name), Expr::Set(set.elements.clone())));
        let mut chains = Self { rules: HashMap::new(), sets: sets.collect() };
        for (chain, statements) in rules {
            chains.rules.entry(chain).or_default().push(statements);
        }
        chains
    }

    /// Simulates sending `packet` into the base chain `base`, and returns what can happen to it.
    pub(super) fn simulate_packet(&self, base: &ListedChain, packet: &Packet) -> PacketOutcome {
        let mut outcome = PacketOutcome::default();
        let name = base.name.as_str();
        let may_reach_policy = self.simulate_firewall_chain(name, packet, 0, &mut outcome);
        if may_reach_policy {
            if base.policy == "drop" {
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
            let Some(Decision { verdict, is_certain }) = self.evaluate_rule(rule, packet) else {
                continue;
            };
            let mut may_continue = !is_certain;
            match verdict {
                Verdict::Continue => may_continue = true,
                Verdict::Accept => outcome.may_pass = true,
                Verdict::Return => may_return = true,
                Verdict::Jump { target } if depth < MAX_JUMP_DEPTH => {
                    may_continue |= self.simulate_firewall_chain(target, packet, depth + 1, outcome)
                }
                Verdict::Goto { target } if depth < MAX_JUMP_DEPTH => {
                    may_return |= self.simulate_firewall_chain(target, packet, depth + 1, outcome)
                }
                Verdict::Drop | Verdict::Jump { .. } | Verdict::Goto { .. } => {
                    outcome.dropped_in = Some(chain.to_owned())
                }
            }
            if !may_continue {
                return may_return;
            }
        }
        true
    }

    /// Evaluates one rule for `packet`. Returns `None` if the rule does not match, or has no
    /// verdict.
    fn evaluate_rule<'s>(&'s self, rule: &'s [Statement], packet: &Packet) -> Option<Decision<'s>> {
        let mut is_certain = true;
        for statement in rule {
            let applies = match statement {
                Statement::Verdict(Verdict::Continue)
                | Statement::Counter(_)
                | Statement::Log(_)
                | Statement::Action(_)
                | Statement::Text(_) => Some(true),
                Statement::Verdict(verdict) => return Some(Decision { verdict, is_certain }),
                Statement::Reject(_) => return Some(Decision { verdict: &DROP, is_certain }),
                Statement::Xt(Some(extension)) if extension.name == "REJECT" => {
                    return Some(Decision { verdict: &DROP, is_certain });
                }
                Statement::Xt(Some(extension)) if extension.name == "comment" => Some(true),
                Statement::Queue(_) => return Some(Decision::may_drop()),
                Statement::Vmap { key, data } => {
                    let mut decision = self.look_up_verdict(key, data, packet)?;
                    decision.is_certain &= is_certain;
                    return Some(decision);
                }
                Statement::Match(Match { left, op, right }) => {
                    packet.evaluate_match(left, op, self.resolve_named_set(right))
                }
                // One simulated packet is always below a rate, a quota or a number of connections.
                Statement::Limit { is_inverted } => Some(!is_inverted),
                Statement::Xt(_) | Statement::Other(_) => None,
            };
            if applies == Some(false) {
                return None;
            }
            is_certain &= applies.is_some();
        }
        None
    }

    /// Evaluates the statement `KEY vmap MAP`. Returns `None` if the map has no verdict for the
    /// packet.
    fn look_up_verdict<'s>(
        &'s self,
        key: &Expr,
        map: &'s Expr,
        packet: &Packet,
    ) -> Option<Decision<'s>> {
        let Some(key) = packet.evaluate_expression(key) else { return Some(Decision::may_drop()) };
        let Expr::Set(entries) = self.resolve_named_set(map) else { return None };
        for entry in entries {
            let Expr::List(pair) = entry else { return Some(Decision::may_drop()) };
            let [entry_key, Expr::Verdict(verdict)] = pair.as_slice() else {
                return Some(Decision::may_drop());
            };
            match key.matches_value(entry_key) {
                Some(false) => {}
                Some(true) => return Some(Decision { verdict, is_certain: true }),
                None => return Some(Decision::may_drop()),
            }
        }
        None
    }

    fn resolve_named_set<'s>(&'s self, value: &'s Expr) -> &'s Expr {
        value.as_text().and_then(|name| self.sets.get(name)).unwrap_or(value)
    }
}

/// A rejected packet is lost like a dropped packet, so both get this verdict.
static DROP: Verdict = Verdict::Drop;

/// The verdict of a rule that may match the simulated packet.
struct Decision<'a> {
    verdict: &'a Verdict,
    /// Whether the rule certainly matches.
    is_certain: bool,
}

impl Decision<'_> {
    /// The decision of a rule whose verdict is unknown.
    fn may_drop() -> Self {
        Self { verdict: &DROP, is_certain: false }
    }
}
