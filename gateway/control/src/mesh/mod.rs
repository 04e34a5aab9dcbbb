//! The service mesh's control plane. It builds the routing [`Table`] for the mesh proxy of one
//! node, and writes the statuses of routes and policies.
//!
//! - `service` reads the ports of each Service.
//! - `route` reads the routes that have a Service as their parent, and `attachment` defines the
//!   result.
//! - `model` combines the Services and the routes into the table.
//! - `port_router` chooses the routes for a client that calls one port of a Service.
//! - `addresses` finds the Service and port behind the address that a client connects to.
//! - `endpoints` keeps the lists of endpoints up to date, without building a new table.
//!
//! If no API server is reachable, the mesh proxy keeps using the last table.

mod run;
mod table;

mod model;

pub(crate) mod attachment;
pub(crate) mod endpoints;
pub mod istio;
mod route;
mod service;

mod addresses;
mod conflicts;
mod port_router;

mod explain;
mod status;

#[cfg(test)]
pub(crate) mod tests;

pub use explain::{Explainer, Routing};
pub use run::{Config, run};
pub use table::Table;
