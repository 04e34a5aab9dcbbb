//! The machinery that verbs share, in the order in which a command uses it.
//!
//! `kubeconfig` finds the cluster, `connect` reaches it, and `request` guards each request.
//! `discover` finds the resource types; `select`, `target` and `manifest` find the objects.
//! `write` sends changes, `output` prints results, and `errors` words failures.
//! `origin` adds the line of the file to them.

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
pub(crate) mod write;
