//! The gateway: an HTTP reverse proxy for Ingresses and Gateway API routes.
//!
//! It serves a [`table::Table`], which `skiff-gateway-control` builds from the API.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

mod message;
pub mod policy;
pub mod proxy;
pub mod table;
