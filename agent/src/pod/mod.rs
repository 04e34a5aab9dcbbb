//! Runs the pods that are bound to this node.
//!
//! The API only describes a pod. The node must start the pod's containers, restart them when they
//! exit, and stop them when the pod is deleted. For this purpose each pod has a [`worker`] task,
//! which reconciles the pod's containers with the pod's spec.
//!
//! The worker compares the pod (`desired`) with its containers (`observed`, see [`model`]). From
//! these two inputs, [`plan`] decides on the next steps, and [`status`] computes the pod's status.
//! [`apply`] carries out the steps. The worker never polls. It wakes up when the pod changes, when
//! the container runtime or a probe reports something, and at the deadline of the plan.
//!
//! The imports follow this flow: [`model`] imports no other module here, [`plan`] knows nothing
//! about [`apply`], and neither of them knows about [`status`] or the [`worker`].
//!
//! [`manager`] finds the pods of this node and starts their workers. [`container`] computes the
//! parameters of each container.

pub mod admit;
pub mod model;
pub mod restart_policy;
mod restores;

pub(crate) mod plan;
pub(crate) mod resize;
pub(crate) mod status;

pub(crate) mod inbox;
pub(crate) mod manager;
pub(crate) mod static_pods;
mod vanished;
pub(crate) mod worker;
pub(crate) mod workers;

pub(crate) mod api;
pub(crate) mod apply;
pub(crate) mod context;

pub(crate) mod container;
pub(crate) mod disk_limits;
pub(crate) mod files;
mod hooks;
pub(crate) mod image_users;
pub(crate) mod objects;
pub(crate) mod read_write_once_pod;
pub(crate) mod resources;
pub(crate) mod shim_groups;

#[cfg(test)]
pub(crate) mod fake_api;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
