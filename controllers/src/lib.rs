//! Kubernetes' controllers: each keeps one kind of object true to its spec.
//!
//! A controller compares what objects ask for (`desired`) with what exists
//! (`observed`) and writes the difference. Nothing polls: a pass runs because
//! something changed, or because the time for which it asked has come.
//!
//! Shared parts: one watch and cache per kind (`context`, `cache`), the changes
//! that queue a pass (`triggers`, `queue`), the loop around passes (`runner`), and
//! protection against acting twice on an outdated cache (`expectations`).
//!
//! Begin reading with `replicaset`.
//!
//! # Adding a controller
//!
//! 1. Write one file or directory with a pure `plan_*` function and a type that
//!    implements `runner::Controller`. Its `pass` reads the caches, plans and
//!    applies the plan.
//! 2. In its `new`, name what queues a pass, for example
//!    `queue.reconciles(&caches.jobs)` and `queue.owns::<Job>(&caches.pods)`.
//! 3. Add it to the list in `supervisor::controllers`, and its name to `without`.
//!
//! A kind that no other controller reads also needs a line in `caches!` in
//! `context`. The permissions of all controllers are in
//! `apiserver/src/authz/bootstrap/controllers.rs`.

// Delays come from objects: `skiff_clock::after` and `skiff_clock::later` add them to a time.
#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

mod replicaset;

mod deployment;

mod daemonset;

mod statefulset;

mod job;

mod cronjob;

mod autoscaler;

mod endpoints;

mod load_balancer;

mod daemon;
mod gateway;
mod mesh;

mod namespace;

mod token_secrets;

mod gc;

mod node;

mod podgc;

mod disruption;

mod volume;

mod expiry;

mod resource_quota;

mod any_key;
mod backoff;
mod cache;
mod claim;
mod context;
mod countdown;
mod current_pass;
mod discovery;
mod election;
mod error;
mod events;
mod expectations;
mod indexes;
mod meta;
mod metrics;
mod pace;
mod pod_control;
mod pods;
mod queue;
mod revisions;
mod runner;
mod scale;
mod supervisor;
mod triggers;
mod without;

#[cfg(test)]
mod testing;

use std::time::Duration;

use ipnet::IpNet;
use skiff_ip::Cidrs;

pub use self::countdown::Watched;
pub use self::current_pass::current_pass;
pub use self::election::{Election, Holder};
pub use self::endpoints::MasterDns;
pub use self::supervisor::{Options, run, run_with, run_with_tokens};
pub use self::token_secrets::IssueToken;
pub use self::without::Without;

/// Configuration of the controllers.
#[derive(Debug, Clone)]
pub struct Config {
    /// CIDR of the pod network. Default `10.244.0.0/16`.
    pub cluster_cidr: Cidrs,
    /// Prefix length of each node's IPv4 pod CIDR. Default 24.
    pub node_cidr_mask: u8,
    /// The cluster's CA in PEM, published in every namespace as the ConfigMap
    /// `kube-root-ca.crt`. Empty (the default) publishes nothing.
    pub ca_pem: String,
    /// Number of ended pods to keep for their logs; beyond it the oldest are
    /// deleted. Default 12,500.
    pub terminated_pods_kept: usize,
    /// Time without a heartbeat after which a node counts as unreachable.
    /// Default 40 s.
    pub node_monitor_grace: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            cluster_cidr: IpNet::new_assert([10, 244, 0, 0].into(), 16).into(),
            node_cidr_mask: 24,
            ca_pem: String::new(),
            terminated_pods_kept: 12_500,
            node_monitor_grace: Duration::from_secs(40),
        }
    }
}
