//! Enforces NetworkPolicies for the pods of one node.
//!
//! Reads NetworkPolicies and, while any exists, Namespaces and the identities of all
//! pods. Writes nothing to the API. Owns the nftables table `inet skiff-policy`, which
//! exists only while a policy does, and stays when the agent stops.
//!
//! In reading order: `policy` and `pod` reduce objects to the fields that matter, and
//! `view` caches them. `rules` plans the table and `table` loads the difference. `run`
//! is the main loop; `gate` holds a new pod back until its rules are loaded. `explain`
//! and `counters` answer `skiffctl why connect` from the same view. Traces match single
//! rules with [`Rule`], [`Peers`] and [`Selector`], which do no I/O.
//!
//! Left out: pods in the host's network, which count as their node. Only the gateway
//! can be selected, as a client.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

mod policy;

mod pod;

mod view;

mod rules;
mod table;

mod run;

mod gate;

mod counters;
mod explain;

mod name;
mod ranges;
mod selector;
mod watch;

pub use counters::{Counters, counters};
pub use explain::{Connection, Verdict};
pub use gate::{Gate, GateError};
pub use name::Name;
pub use pod::Pod;
pub use policy::{Direction, Peers, Protocol, Rule};
pub use rules::{Node, denied_counter, rule_counter};
pub use run::start;
pub use selector::{LabelMap, Selector};
pub use table::{Table, teardown};
pub use view::{Kind, View};

use serde_json::Value;

/// The items of a JSON list; none for other values.
fn items_or_empty(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// A JSON string; empty for other values.
fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn port_number(value: &Value) -> Option<u16> {
    value.as_u64()?.try_into().ok()
}

/// The resource version of an object. Skiff's are numbers that grow with every write.
fn object_revision(object: &Value) -> u64 {
    str_or_empty(&object["metadata"]["resourceVersion"]).parse().unwrap_or(0)
}
