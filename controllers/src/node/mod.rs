//! Nodes: pod CIDRs (`ipam`), health (`lifecycle`, which plans with `taints` and
//! `zones`), and eviction of pods from tainted nodes (`eviction`).

mod eviction;
mod ipam;
mod lifecycle;
mod taints;
mod zones;

pub(crate) use self::eviction::TaintEvictionController;

pub(crate) use self::ipam::NodeIpamController;
pub(crate) use self::lifecycle::NodeLifecycleController;
