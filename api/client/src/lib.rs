//! Kubernetes API client of all components. Callers get typed objects; inside, all
//! kinds share one path over JSON.
//!
//! `kube` compiles everything between the socket and the object (JSON parser,
//! lists, watches, events) for every kind and every crate, which adds megabytes
//! to the binary. Here only the last step converts an object to its type. The
//! price is one more pass over each object, which only watches of pods avoid.
//!
//! - [`Api`] has the calls of [`kube::Api`] that we use, with the same names,
//!   parameters and errors; [`watch()`] is `kube`'s `watcher`, and also lists again after
//!   a restore.
//! - [`Reflector`] follows a watch through its lists and errors, and feeds a [`Cache`] or
//!   another projection of the objects.
//! - [`Recorder`] writes Events.
//! - [`chain`] formats errors.
//! - [`connect`] makes a client over the network, given the cluster's CA, for
//!   nodes and for the administrator on a control-plane node. [`on_lost_quorum`]
//!   reports a server that lost its quorum.
//! - [`failover`] leads each connection to a healthy master.
//! - [`tunnel()`] copies bytes between two connections.
//!
//! Objects have no `metadata.managedFields`: nothing here reads them, they are
//! often half of an object, and the API server keeps them when a write omits them.
//!
//! Left out: objects whose kind is known only at run time, and metadata alone.
//! `Api<DynamicObject>` and `PartialObjectMeta` of `kube` do that and are compiled
//! only once.

mod api;
mod cache;
mod compat;
mod error;
mod events;
pub mod failover;
mod object;
mod pod;
mod proxy;
mod quorum;
mod reflector;
mod remote;
mod target;
mod tunnel;
mod watch;

pub use api::Api;
pub use cache::{Cache, Key};
pub use compat::{any_certificate, any_verifier};
pub use error::{chain, is_namespace_terminating};
pub use events::{Event, Recorder, RecorderOptions, Severity};
pub use quorum::on_lost_quorum;
pub use reflector::{Change, Delays, Reflector};
pub use remote::{
    Credentials, RemoteError, connect, connect_as, connect_in_pod, connect_through, connect_with,
};
pub use tunnel::tunnel;
pub use watch::{watch, watch_any_version, watch_optional, watch_untyped, watch_with};

#[cfg(test)]
mod tests;
