//! The API server as its clients see it, on a store in memory or on etcd.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod admission;
mod aggregation;
mod apply;
mod backup;
mod bad_input;
mod catalogue;
mod certificates;
mod clients;
mod common;
mod connections;
mod custom;
mod decoding;
mod deletions;
mod lagging;
mod limits;
mod policies;
mod protocol;
mod reads;
mod restart;
mod security;
mod sources;
mod takeover;
mod webhooks;
mod writes;
