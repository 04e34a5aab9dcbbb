//! Integration tests that run the Service rules and cluster DNS in network namespaces.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod proxy;
mod reload;
mod scale;
mod services;
mod support;
