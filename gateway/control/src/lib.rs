//! The gateway's control loop: watches objects, gives the proxy its table, and writes
//! statuses.
//!
//! Watch events go into `objects`. `model` translates the changed ones through `ingress`
//! and `gateway_api`, and plans the table. `publish` plans writes, and `writer` sends them.
//! Without an API server the last table keeps serving.
//!
//! [`mesh`] is the same loop for the mesh, made of the same parts.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

mod run;
mod shutdown;
mod startup_probe;

mod issued;
mod kind;
mod objects;
mod problem;
mod settings;
mod watch;

mod memo;
mod model;

mod foreign;
mod gateway_api;
mod ingress;
mod isolation;
mod policies;
mod ports;
mod references;
mod services;
mod translation;

mod member;
mod publish;
mod scale;
mod writer;

pub mod check;
pub mod mesh;

mod bundled;
mod json;

#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
#[cfg(test)]
mod tests;

pub use bundled::bundled;
pub use run::{Config, run, run_until_moved};
pub use startup_probe::run_startup_probe_if_asked;
