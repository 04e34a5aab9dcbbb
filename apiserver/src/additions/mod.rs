//! The API routes that Skiff adds to those of Kubernetes. Most of their paths begin with
//! `/skiff/v1/`.

pub mod backup;
pub mod join;
pub mod key_rotation;
pub mod master_reports;
pub mod members;
pub(crate) mod mesh_certificates;
pub mod node_exposure;
pub(crate) mod observability;
pub(crate) mod raft;
pub mod recovery;
mod restored;
pub(crate) mod revocations;
pub mod scheduled_backups;
pub(crate) mod scheduling;
pub(crate) mod slow_motion;
