//! The Kubernetes API over the store.
//!
//! One tower service answers all requests, from TLS connections and from the
//! in-process client. It reads a request's [`request_info::RequestInfo`],
//! authenticates its [`user::UserInfo`], authorizes it, and passes it to the
//! registry. The registry works from the catalogue of kinds and has no handlers
//! for single kinds.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

pub mod config;
pub mod error;
mod start;

// The way of a request.
mod server;

mod request;

pub mod authn;
pub mod authz;
mod limits;

mod registry;

pub mod admission;
mod allocate;
mod stored;

// The other parts of Kubernetes' API server.
mod bootstrap;
mod discovery;
mod extensions;
mod masters;
mod monitoring;
pub mod pki;
pub mod stream;

mod additions;
mod compat;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;

pub use additions::slow_motion::CurrentPass;
pub use additions::{
    backup, join, key_rotation, master_reports, members, recovery, scheduled_backups, scheduling,
};
pub use config::Config;
pub use discovery::KUBERNETES_VERSION;
pub use masters::{cluster_id, cluster_settings};
pub use monitoring::audit;
pub use request::{info as request_info, negotiate, user};
pub use start::{
    ApiServer, StartError, open_pki, open_pki_with, serve, serve_alone, serve_with, start,
};
pub use stored::object::write_of;
pub use stored::object_keys;
