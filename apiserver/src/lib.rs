//! Skiff's API server, which serves the Kubernetes API.
//!
//! Users and components need one place where they can read, change and watch the cluster's objects.
//! The store saves these objects, but it knows only keys and values. The API server stands between
//! the clients and the store. It decides who may do what, and it checks each object before the
//! object is saved.
//!
//! One tower service handles all requests, both from TLS connections and from the in-process
//! client. The service takes these steps for each request:
//!
//! 1. It reads the verb and the resource into a `RequestInfo`.
//! 2. It authenticates the sender, which results in a [`user::UserInfo`].
//! 3. It authorizes the request.
//! 4. It passes the request to the registry, which reads or writes the object. If the path refers
//!    to no resource, as `/healthz` does, a router finds the handler instead.
//!
//! The registry has no separate handler for each kind. It takes the rules of each kind from the
//! catalogue of kinds.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

pub mod config;
pub mod error;
mod start;

// The following modules handle a request. A request passes through them in this order.
mod server;

mod request;

pub mod authn;
pub mod authz;
mod limits;

mod registry;

mod admission;
mod allocate;
mod stored;

// The following modules implement the remaining features of Kubernetes' API server.
mod bootstrap;
mod discovery;
mod extensions;
mod masters;
mod monitoring;
pub mod pki;
mod stream;

mod additions;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;

pub use additions::slow_motion::CurrentPass;
pub use additions::{
    backup, join, key_rotation, master_reports, members, node_exposure, recovery, scheduled_backups,
};
pub use config::Config;
pub use masters::{cluster_id, cluster_settings};
pub use request::user;
pub use start::{ApiServer, StartError, open_pki, serve, start};
pub use stored::object::write_of;
pub use stored::object_keys;
