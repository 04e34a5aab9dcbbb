//! Code that the commands of `skiffctl` share. A command uses the modules in this order:
//!
//! 1. `kubeconfig` finds the cluster, and `connect` sends requests to it. `request` checks each
//!    request before it is sent.
//! 2. `discover` finds the resource types. `select`, `target` and `manifest` find the objects,
//!    and `typed` decodes them.
//! 3. `write` sends changes, `output` prints results, and `errors` formats failures.
//! 4. `origin` adds the line of the manifest file to an error.

pub(crate) mod backlog;
pub(crate) mod connect;
pub(crate) mod discover;
pub(crate) mod duration;
pub(crate) mod errors;
pub(crate) mod go_template;
pub(crate) mod kubeconfig;
pub(crate) mod manifest;
pub(crate) mod origin;
pub(crate) mod output;
pub(crate) mod overwrite;
pub(crate) mod pod_port;
pub(crate) mod process;
pub(crate) mod recreate;
pub(crate) mod request;
pub(crate) mod select;
pub(crate) mod streams;
pub(crate) mod tabs;
pub(crate) mod target;
pub(crate) mod typed;
pub(crate) mod write;
