//! Kubernetes' controllers. Each controller makes the cluster match the `spec` of one kind of
//! object.
//!
//! A controller compares the state that objects request (`desired`) with the state that exists
//! (`observed`), and writes the changes that remove the difference. No controller polls. A pass
//! runs because an object changed, or because a timer that an earlier pass set has expired.
//!
//! Begin reading with `workloads::replicaset`. `framework` has the caches, the work queue
//! and the loop around passes. [`snapshot`] is no controller: backups, exports and clones use it to
//! copy volumes.
//!
//! # Adding a controller
//!
//! 1. Write one file or directory with a pure `plan_*` function and a type that
//!    implements `framework::runner::Controller`. Its `pass` reads the caches, plans and
//!    applies the plan.
//! 2. In the type's `new`, declare which changes queue a pass, for example
//!    `queue.reconciles(&caches.jobs)` and `queue.owns::<Job>(&caches.pods)`.
//! 3. Add the controller to the list in `supervisor::all_controllers`, and add its name to the
//!    module `without`.
//!
//! A kind that no other controller reads also needs a line in `caches!` in
//! `context`. The permissions of all controllers are in
//! `apiserver/src/authz/bootstrap/controllers.rs`.

// Many delays come from API objects and can be huge, so plain arithmetic could overflow. Add such a
// delay to a time with `skiff_util::clock::after` or `skiff_util::clock::later`.
#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

mod workloads;

mod endpoints;
mod expiry;
mod gc;
mod namespace;
mod node;
mod podgc;
mod resource_quota;
mod token_secrets;
mod volume;

mod additions;
pub mod snapshot;

mod election;
mod framework;
mod supervisor;
#[cfg(test)]
mod testing;
mod without;

use std::time::Duration;

use ipnet::IpNet;
use kube::Client;
use skiff_util::ip::Cidrs;

pub use self::additions::gateway::authority::public_names::can_be_public;
pub use self::additions::gateway::users::{certificate_hosts, strip_to_class_and_hosts};
pub use self::election::{Election, Holder};
pub use self::endpoints::MasterDns;
pub use self::framework::countdown::Watched;
pub use self::framework::current_pass::current_pass;
pub use self::supervisor::run;
pub use self::token_secrets::IssueToken;
pub use self::without::{UnknownComponent, Without};

/// Configuration of the controllers.
#[derive(Clone)]
pub struct Config {
    /// CIDR of the pod network. Default `10.244.0.0/16`.
    pub cluster_cidr: Cidrs,
    /// Prefix length of each node's IPv4 pod CIDR. Default 24.
    pub node_cidr_mask: u8,
    /// The cluster's CA certificate in PEM format. It is published in every namespace as the
    /// ConfigMap `kube-root-ca.crt`. If it is empty (the default), nothing is published.
    pub ca_pem: String,
    /// The number of terminated pods that are kept so that their logs can be read. If there are
    /// more, the oldest are deleted. Default 12,500.
    pub terminated_pods_kept: usize,
    /// Time without a heartbeat after which a node counts as unreachable.
    /// Default 40 s.
    pub node_monitor_grace: Duration,
    /// The controllers that are disabled with `--without`. Default: none.
    pub without: Without,
    /// The function that signs the tokens for ServiceAccount token Secrets. If it is `None` (the
    /// default), these Secrets are not changed.
    pub issue_token: Option<IssueToken>,
    /// The DNS server for the pods that run on nodes with Kubernetes' kubelet. If it is `None` (the
    /// default), the Service `kube-dns` gets no endpoint.
    pub dns: Option<MasterDns>,
    /// Records how long this master has been watching each object, also before it became the
    /// leader. When this master becomes the leader, the timeouts for lost nodes can therefore
    /// continue instead of starting again. By default, they start again.
    pub watched: Watched,
    /// A client whose requests bypass admission webhooks. After a restore from a backup, pods
    /// cannot use a volume until a controller has unblocked it. That controller uses this client,
    /// because a webhook's own pod may be waiting for such a volume. By default, it uses the same
    /// client as the other controllers.
    pub unreviewed_client: Option<Client>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            cluster_cidr: IpNet::new_assert([10, 244, 0, 0].into(), 16).into(),
            node_cidr_mask: 24,
            ca_pem: String::new(),
            terminated_pods_kept: 12_500,
            node_monitor_grace: Duration::from_secs(40),
            without: Without::default(),
            issue_token: None,
            dns: None,
            watched: Watched::default(),
            unreviewed_client: None,
        }
    }
}
