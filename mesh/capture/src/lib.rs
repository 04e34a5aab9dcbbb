//! Captures the TCP connections of mesh members, which means redirecting them to the mesh proxy.
//!
//! In each member's network namespace, this crate owns three things. They are the nftables table
//! `inet skiff-mesh`, the routing rule and routing table 117, and three listeners for each IP
//! family. The crate owns nothing in the node's network namespace, so everything is removed
//! together with the pod's sandbox.
//!
//! Read the modules in this order:
//!
//! - `rules` plans the nftables table, and `kernel` loads it.
//! - `sockets` binds the listeners, and `namespace` creates sockets that the rules do not capture.
//! - `link` passes the listeners and the namespace from the agent to the mesh proxy.
//! - `member` takes one pod into the mesh and out again.
//!
//! This crate does not use the Kubernetes API. The agent decides which pods should be members, and
//! the mesh proxy decides which destination addresses are captured.

mod model;
mod rules;

mod kernel;
mod ports;

mod sockets;

mod namespace;

mod link;
mod member;

pub use link::{DIRECTORY, Hub, Link, Pod, Pods};
pub use member::{Desired, Member, Phase};
pub use model::{Guarded, PodInfo, Report, Role, Scope};
pub use namespace::Namespace;
pub use sockets::{LISTENER_PORTS, Listener, Sockets};
