//! The Kubernetes API over the store.
//!
//! One tower service answers all requests, from TLS connections and from the
//! in-process client. It reads a request's [`request_info::RequestInfo`],
//! authenticates its [`user::UserInfo`], authorizes it, and passes it to the
//! registry. The registry works from the catalogue of kinds and has no handlers
//! for single kinds.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

pub mod config;
mod start;

pub mod error;
pub mod negotiate;
mod pod_identity;
mod request_handler;
pub mod request_info;
mod request_options;
mod response;
mod server;
pub mod user;

pub mod admission;
pub mod audit;
pub mod authn;
pub mod authz;
mod mesh_certificates;
pub mod pki;

mod aggregation;
mod allocate;
pub mod backup;
mod bootstrap;
pub mod cluster_id;
pub mod key_rotation;
pub mod master_reports;
mod masters;
pub mod members;
pub mod object_keys;
mod registry;
mod store_quota;
mod stored;

mod client;
mod compat;
mod compress;
mod conversion_webhook;
mod definitions;
mod discovery;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod header_errors;
mod health;
mod in_flight;
mod io_timeout;
pub mod join;
mod leader_tasks;
mod metrics;
mod observability;
mod openapi;
mod protobuf;
mod request_id;
mod resource_metrics;
pub mod scheduling;
mod service_client;
mod slow_motion;
pub mod stream;
mod watch_limit;

pub use config::Config;
pub use discovery::KUBERNETES_VERSION;
pub use slow_motion::CurrentPass;
pub use start::{
    ApiServer, StartError, open_pki, open_pki_with, serve, serve_alone, serve_with, start,
};
