//! The proxy between real clients and backends on the loopback interface.

#![allow(clippy::unwrap_used)]

mod authentication;
mod backends;
mod bad_input;
mod harness;
mod policies;
mod protocols;
mod routing;
