//! Integration tests that run the gateway's proxy between real clients and backends on the loopback
//! interface.

#![allow(clippy::unwrap_used)]

mod authentication;
mod backends;
mod backends_http2;
mod bad_input;
mod certificates;
mod delivery;
mod edge;
mod fences;
mod harness;
mod hop;
mod policies;
mod protocols;
mod routing;
mod snippets;
mod traffic;
mod transformations;
