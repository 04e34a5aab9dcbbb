//! Tests NetworkPolicies with real packets, in network namespaces that are removed when each test
//! exits.

#![allow(clippy::unwrap_used)]

mod cache;
mod gate;
mod gateway;
mod generate;
mod model;
mod network;
mod reload;
mod truth_table;
