//! The plug-ins for Ingresses, routes and their policies.

pub(crate) mod ingress_class;
pub(crate) mod restriction;
pub(crate) mod route_warnings;
