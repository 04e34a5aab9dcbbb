//! The mesh's control plane. It gives the mesh proxy of a node its routing [`Table`], and writes
//! statuses.
//!
//! The module `service` translates each Service. `route` translates each route that has a Service
//! as its parent into an `attachment`. `model` combines these results into one `port_router` for
//! each port, and `addresses` finds the router for a connection's original destination. The lists
//! in `endpoints` are updated in place, without a new table.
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
