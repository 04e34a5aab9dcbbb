//! The gateway's control plane. It watches objects, gives the proxy its routing table, and writes
//! the statuses of the objects.
//!
//! The module `objects` stores the watched objects, and `resources` has their types. `model`
//! translates the changed objects with the help of `ingress` and `gateway_api`, and plans the
//! routing table. `publish` plans the writes to the API server, and `writer` sends them. If no API
//! server is reachable, the proxy keeps serving requests with the last table.
//!
//! The module [`mesh`] is the control plane of the service mesh. It is built from the same parts.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

mod run;
mod shutdown;
mod startup_probe;

mod issued;
mod kind;
mod objects;
mod problem;
mod resources;
mod settings;
mod shapes;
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
mod upgrade;

mod bundled;
mod json;

#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
#[cfg(test)]
mod tests;

pub use bundled::bundled;
pub use kind::{Kind, ObjectKey};
pub use model::GatewayModel;
pub use objects::WatchedObjects;
pub use run::{Config, run};
pub use startup_probe::run_startup_probe_if_asked;
pub use translation::{FrontendPortGroup, key_of_exposing_service};
pub use upgrade::closed_objects;
