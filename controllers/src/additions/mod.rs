//! Controllers that Kubernetes does not have.

pub(crate) mod daemon;
pub(crate) mod gateway;
pub(crate) mod istio;
pub(crate) mod load_balancer;
pub(crate) mod mesh;
pub(crate) mod mesh_policies;
pub(crate) mod routing;
