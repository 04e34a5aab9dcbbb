//! Tests the API server as its clients see it. The server uses an in-memory store, or etcd if
//! `SKIFF_TEST_STORE=etcd` is set.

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
mod indentation;
mod lagging;
mod limits;
mod paths;
mod policies;
mod protocol;
mod raft;
mod reads;
mod resource_metrics;
mod restart;
mod security;
mod sources;
mod takeover;
mod webhooks;
mod writes;
