//! The Kubernetes API client that all of Skiff's components use.
//!
//! Components such as the controllers, the scheduler and the agent share their state through the
//! API server. Each component has to read and write objects, and to notice when objects change.
//! This crate provides these operations on top of the `kube` crate.
//!
//! # Contents
//!
//! - [`Api`] reads and writes objects. It has the methods of [`kube::Api`] that Skiff uses, with
//!   the same names, parameters and errors.
//! - [`watch()`] delivers each change of some objects as an event. It works like `kube`'s
//!   `watcher`, but it also lists the objects again after the store was restored.
//! - [`Reflector`] handles the lists and the errors of a watch. It keeps a [`Cache`], or any other
//!   local copy of the objects, up to date.
//! - [`Recorder`] writes Events.
//! - [`machine_problems`] reports the problems of this machine as Events on its Node.
//! - [`chain`] formats an error together with its causes.
//! - [`connect`] creates a client that connects over the network and trusts the cluster's CA. Nodes
//!   use such a client, and so does the administrator on a master.
//! - [`on_lost_quorum`] reports that a server has lost its quorum.
//! - [`failover`] directs each connection to a healthy master.
//! - [`tunnel()`] copies bytes between two connections.
//!
//! # Differences from `kube`
//!
//! `kube` is generic from the socket to the object. Its JSON parser, lists, watches and events are
//! therefore compiled again for every kind and in every crate, which adds megabytes to the binary.
//! In this crate, all kinds share the same code, which works on JSON. Only the last step converts
//! an object to its Rust type. The cost is that each object is processed one more time. Only
//! watches of pods avoid this cost.
//!
//! The returned objects have no `metadata.managedFields`. No user of this crate reads that field,
//! and it often makes up half of an object. The API server keeps the field when a write omits it.
//!
//! This crate has no `Api` for objects whose kind is known only at run time, or for metadata alone.
//! Use `kube`'s `Api<DynamicObject>` and `PartialObjectMeta` in these cases, because they are
//! compiled only once.

mod api;
mod cache;
mod error;
mod events;
pub mod failover;
mod impersonation;
pub mod machine_problems;
mod object;
mod pod;
mod proxy;
mod quorum;
mod reflector;
mod remote;
mod target;
mod token;
mod tunnel;
mod watch;

pub use api::Api;
pub use cache::{Cache, Key};
pub use error::{chain, is_namespace_terminating};
pub use events::{Event, Recorder, RecorderOptions, Severity};
pub use quorum::on_lost_quorum;
pub use reflector::{Change, Delays, Reflector};
pub use remote::{Credentials, RemoteError, connect, connect_from_kubeconfig, connect_in_pod};
pub use tunnel::tunnel;
pub use watch::{watch, watch_any_version, watch_untyped};

#[cfg(test)]
mod tests;
