//! The gateway: an HTTP reverse proxy for Ingresses and Gateway API routes.
//!
//! It serves a [`table::Table`], which `skiff-gateway-control` builds from the API. [`server`]
//! accepts a request and finds its route, `filters` admit and edit it, `upstream` sends it to a
//! backend, and [`telemetry`] reports on it. Each module imports only those below it here.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

mod compat;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;

pub mod server;

pub mod telemetry;

mod filters;

mod peers;
mod request;

mod upstream;

pub mod table;

mod message;
mod silence;
mod socket;
mod stats;

pub use compat::*;
