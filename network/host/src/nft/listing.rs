//! The output of `nft -j list`: a table with its chains, sets, maps and rules.
//!
//! The types have only the fields that Skiff reads. The tables of other programs are listed too, so
//! a field whose form depends on the version of `nft` accepts every form.

use serde::Deserialize;
use serde_json::Value as Json;

use super::statement::{Expr, Names, Statement};
use super::table::Table;

/// The objects that one run of `nft list` has printed, each kind in the printed order.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(from = "Output")]
pub struct Listing {
    /// The listed table. Its fields are empty if `nft` has printed no table.
    pub table: ListedTable,
    /// The chains, without their rules.
    pub chains: Vec<ListedChain>,
    /// The named sets.
    pub sets: Vec<ListedSet>,
    /// The named maps.
    pub maps: Vec<ListedSet>,
    /// The rules of all chains.
    pub rules: Vec<ListedRule>,
}

impl Listing {
    /// Iterates over the comments of the rules in one chain.
    pub fn comments_in(&self, chain: &str) -> impl Iterator<Item = &str> {
        let rules = self.rules.iter().filter(move |rule| rule.chain == chain);
        rules.filter_map(|rule| rule.comment.as_deref())
    }
}

/// A table in a [`Listing`].
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct ListedTable {
    /// The table's nftables family, such as `ip` or `inet`.
    pub family: String,
    /// The table's name.
    pub name: String,
    /// The number that the kernel has given to the table when it was created.
    pub handle: Option<u64>,
    /// Flags such as `dormant` and `owner`.
    pub flags: Option<Names>,
}

impl ListedTable {
    /// Returns the builder of commands for this table.
    pub fn commands(&self) -> Table<'_> {
        Table { family: &self.family, name: &self.name }
    }

    /// Returns whether the table has this flag.
    pub fn has_flag(&self, flag: &str) -> bool {
        self.flags.as_ref().is_some_and(|flags| flags.mentions(flag))
    }
}

/// A chain in a [`Listing`]. Only a base chain has a type, a hook, a priority and a policy. In
/// other chains, these fields are empty.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct ListedChain {
    /// The nftables family of the chain's table.
    pub family: String,
    /// The name of the chain's table.
    pub table: String,
    /// The chain's name.
    pub name: String,
    /// The chain's type: `filter`, `nat` or `route`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The name of the netfilter hook, such as `forward`.
    pub hook: String,
    /// Among the chains at one hook, a lower number runs earlier.
    #[serde(rename = "prio")]
    pub priority: Option<i64>,
    /// The verdict for packets that no rule decides: `accept` or `drop`.
    pub policy: String,
    /// The interfaces of a chain at the hook `ingress` or `egress`.
    #[serde(rename = "dev")]
    pub devices: Option<Names>,
}

/// A named set or map in a [`Listing`].
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct ListedSet {
    /// The name of the set or map.
    pub name: String,
    /// The elements. In a map, each element is a list of a key and a value. `nft --terse` prints no
    /// elements.
    #[serde(rename = "elem")]
    pub elements: Vec<Expr>,
    // The data types of the keys and values are only compared, so they stay JSON.
    #[serde(rename = "type")]
    pub(super) key_type: Json,
    #[serde(rename = "map")]
    pub(super) value_type: Json,
    #[serde(rename = "timeout")]
    pub(super) timeout_seconds: Option<u64>,
    pub(super) size: Option<u64>,
    /// Says whether the kernel optimizes the set for `performance` or for `memory`.
    pub(super) policy: String,
}

/// A rule in a [`Listing`].
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct ListedRule {
    /// The name of the chain that contains the rule.
    pub chain: String,
    /// The number that identifies the rule in a command that deletes it.
    pub handle: Option<u64>,
    /// The rule's comment.
    pub comment: Option<String>,
    /// The rule's matches and actions, in the order in which the kernel evaluates them.
    #[serde(rename = "expr")]
    pub statements: Vec<Statement>,
}

/// The JSON document that `nft` prints.
#[derive(Deserialize)]
struct Output {
    nftables: Vec<Entry>,
}

/// One object of the output. At most one field is set. All fields are `None` for other kinds of
/// object, such as flowtables.
#[derive(Deserialize)]
struct Entry {
    table: Option<Box<ListedTable>>,
    chain: Option<Box<ListedChain>>,
    set: Option<Box<ListedSet>>,
    map: Option<Box<ListedSet>>,
    rule: Option<Box<ListedRule>>,
}

impl From<Output> for Listing {
    fn from(output: Output) -> Self {
        let mut listing = Self::default();
        for entry in output.nftables {
            if let Some(table) = entry.table {
                listing.table = *table;
            }
            listing.chains.extend(entry.chain.map(|chain| *chain));
            listing.sets.extend(entry.set.map(|set| *set));
            listing.maps.extend(entry.map.map(|map| *map));
            listing.rules.extend(entry.rule.map(|rule| *rule));
        }
        listing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_is_sorted_by_kind_and_unknown_objects_are_skipped() {
        let output = r#"{"nftables": [
            {"metainfo": {"version": "1.0.6", "json_schema_version": 1}},
            {"table": {"family": "inet", "name": "t", "handle": 4, "flags": ["owner"]}},
            {"flowtable": {"name": "f", "hook": "ingress", "dev": ["eth0"]}},
            {"set": {"name": "s", "type": ["ifname", "ipv4_addr"], "flags": "interval"}},
            {"map": {"name": "m", "type": "ifname", "map": "verdict", "elem": [["lo", {"drop": null}]]}},
            {"chain": {"name": "in", "type": "filter", "hook": "ingress", "prio": -5, "dev": "eth0"}},
            {"chain": {"name": "saved"}},
            {"rule": {"chain": "in", "handle": 7, "comment": "other", "expr": [{"synproxy": null}]}},
            {"rule": {"chain": "saved", "handle": 8, "comment": "kept", "expr": [{"return": null}]}}
        ]}"#;
        let listing: Listing = serde_json::from_str(output).unwrap();
        assert!(listing.table.has_flag("owner") && !listing.table.has_flag("dormant"));
        assert_eq!((listing.sets.len(), listing.maps[0].elements.len()), (1, 1));
        assert_eq!(listing.chains[0].priority, Some(-5));
        assert_eq!(listing.chains[0].devices.as_ref().unwrap().as_slice(), ["eth0"]);
        assert_eq!(listing.chains[1].hook, "");
        assert_eq!(Vec::from_iter(listing.comments_in("saved")), ["kept"]);
    }
}
