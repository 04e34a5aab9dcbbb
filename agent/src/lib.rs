//! Node agent: runs the pods that are bound to this node.
//!
//! Reads those pods, the objects that they reference (config maps, secrets, services,
//! claims), and the other nodes, for routes and images. Writes pod status, events, its
//! Node object and its lease.
//!
//! The modules in reading order: [`runtime`] is Docker behind a trait, with an
//! in-memory fake; [`pod`] decides (`plan`, `status`) and acts (`apply`); [`images`]
//! pulls images from a registry or another node; [`volume`] prepares volumes and
//! [`env`](mod@env) environment variables; [`probe`] runs probes; [`skiff_pod_network`] gives
//! each pod an address; `mesh` takes pods into the mesh, as an `add_on`;
//! [`cgroup`] limits a pod as a whole; [`devices`] assigns GPUs; [`node`]
//! reports the machine; [`eviction`] ends pods when resources run short, [`shutdown`]
//! before the machine turns off; [`server`] serves logs and exec to the API server;
//! `join` registers the machine as a node, whose [`name`] is kept, and `agent` wires
//! all of it. [`hollow`] nodes only report, for labs with thousands of them.
//!
//! Left out: any store of its own. All state is in the API, in Docker's labels,
//! and in files under the data directory.

// Times are added by `time`, which cannot panic.
#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

mod add_on;
pub mod address;
mod agent;
mod blocking;
mod boot;
pub mod cgroup;
pub mod cluster_settings;
mod compat;
pub mod config;
mod dbus;
pub mod devices;
pub mod env;
mod error;
pub mod events;
pub mod eviction;
pub mod hollow;
pub mod images;
pub mod instance;
mod join;
pub mod layout;
mod mesh;
pub mod metrics;
pub mod name;
mod namespace_lock;
pub mod node;
pub mod oom_score;
mod plugins;
pub mod pod;
pub mod probe;
mod publish;
mod revision;
pub mod runtime;
pub mod selinux;
pub mod server;
pub mod shutdown;
pub mod slow_motion;
mod teardown;
mod time;
mod tls;
mod tree_size;
pub mod usage;
pub mod volume;

pub use agent::{PodCidrChanged, run, run_with, run_with_issuer};
pub use compat::network;
pub use config::{Config, instance_of};
pub use join::{
    JoinError, JoinToken, Joined, Renewal, RequestError, TokenError, has_joined, join, token_client,
};
pub use namespace_lock::{NamespaceLock, NamespaceLockError};
pub use teardown::{NetworkUser, Removed, need_own_docker, network_user, teardown, teardown_with};
