//! Runs pods. Each pod has a worker task that reconciles its containers with its spec.
//!
//! [`plan`] decides on the next steps and [`status`] computes the status, both from the
//! same inputs: the pod (`desired`) and its containers (`observed`, in [`model`]). The
//! worker wakes for changes of the pod, events of the runtime, probe results, and the
//! deadline of the plan; it never polls. [`apply`] carries out the steps.
//!
//! Left out: finding pods, which [`manager`] does, and the parameters of containers,
//! which [`container`] computes.

pub mod admit;
mod fields;
pub mod model;
pub mod restart_policy;
mod restores;

pub mod plan;
pub mod resize;
pub mod status;

pub mod inbox;
pub mod manager;
mod report;
pub mod static_pods;
mod vanished;
pub mod worker;
pub mod workers;

pub mod api;
pub mod apply;
pub mod context;

pub mod container;
pub mod disk_limits;
pub mod files;
pub mod hooks;
pub mod image_users;
pub mod objects;
pub mod read_write_once_pod;
pub mod resources;

pub use crate::compat::restart;

#[cfg(test)]
pub(crate) mod fake_api;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
