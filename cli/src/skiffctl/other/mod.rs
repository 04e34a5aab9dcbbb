//! Groups the verbs that `kubectl --help` lists as other commands. They cover the kubeconfig, the
//! versions and the server's resource types.

pub(crate) mod api_resources;
pub(crate) mod config;
pub(crate) mod options;
pub(crate) mod version;
