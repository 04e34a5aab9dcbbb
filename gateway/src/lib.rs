//! The gateway: an HTTP reverse proxy for Ingresses and Gateway API routes.

pub mod control;
mod message;
pub mod policy;
pub mod proxy;
pub mod table;
