//! The gateway: an HTTP reverse proxy for Ingresses and Gateway API routes.
//!
//! The gateway serves a routing table ([`table::Table`]), which `skiff-gateway-control` builds from
//! the objects in the API. A request passes through these modules:
//!
//! 1. [`server`] accepts the request and finds its route.
//! 2. `filters` check and edit the request.
//! 3. `upstream` sends the request to a backend.
//! 4. [`telemetry`] records the result.
//!
//! Each module imports only the modules that are declared after it in this file.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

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
