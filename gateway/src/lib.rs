//! The gateway: an HTTP reverse proxy for Ingresses and Gateway API routes.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

pub mod control;
mod message;
pub mod policy;
pub mod proxy;
pub mod table;
