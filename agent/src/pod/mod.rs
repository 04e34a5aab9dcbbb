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

pub mod plan;
pub mod resize;
pub mod status;

pub mod inbox;
pub mod manager;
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
mod hooks;
pub mod image_users;
pub mod objects;
pub mod read_write_once_pod;
pub mod resources;
pub(crate) mod shim_groups;

#[cfg(test)]
pub(crate) mod fake_api;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
