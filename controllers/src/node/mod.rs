//! The controllers for Nodes.
//!
//! - `ipam` assigns pod CIDRs.
//! - `lifecycle` monitors the nodes' health, and makes its plans with `taints` and `zones`.
//! - `eviction` evicts pods from tainted nodes.

mod eviction;
mod ipam;
mod lifecycle;
mod taints;
mod zones;

pub(crate) use self::eviction::TaintEvictionController;

pub(crate) use self::ipam::NodeIpamController;
pub(crate) use self::lifecycle::NodeLifecycleController;
