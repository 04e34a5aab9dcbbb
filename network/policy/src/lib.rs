//! Enforces NetworkPolicies for the pods of one node.
//!
//! Reads NetworkPolicies. While any policy exists, also reads Namespaces and the identities of all
//! pods. Writes nothing to the API. Owns the nftables table `inet skiff-policy`, which exists only
//! while a policy exists. The table is kept when the agent stops.
//!
//! The modules, in reading order:
//!
//! - `policy` and `pod` reduce the API objects to the fields that matter, and `view` caches them.
//!   `object` decodes the JSON of pods and of metadata.
//! - `rules` plans the table's content, and `table` loads the changes into the kernel.
//! - `reload` loads the whole table when its content in the kernel is not known.
//! - `run` is the main loop.
//! - `gate` delays the network setup of a new pod until its rules are loaded.
//! - `explain` and `counters` provide the data for `skiffctl why connect` from the same view.
//!
//! `skiffctl trace` evaluates single rules with [`Rule`], [`Peers`] and [`Selector`], which do no
//! I/O.
//!
//! The rules identify a peer by its address. They rely on the pod network, which drops packets
//! whose source address a pod has forged.
//!
//! Left out: pods in the host's network, whose traffic counts as traffic of their node. The gateway
//! is the only such pod that a policy can select, and only as a client.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

mod policy;

mod pod;

mod view;

mod rules;
mod table;

mod reload;

mod run;

mod gate;

mod counters;
mod explain;

mod name;
mod object;
mod ranges;
mod selector;
mod watch;

pub use counters::{Counters, counters};
pub use explain::{Connection, Verdict};
pub use gate::{EnforcementFailure, Gate, GateError};
pub use name::Name;
pub use pod::Pod;
pub use policy::{Direction, Peers, Protocol, Rule};
pub use rules::{Node, denied_counter, rule_counter};
pub use run::start;
pub use selector::{LabelMap, Selector};
pub use table::{Table, teardown};
pub use view::{Kind, View};
