//! The admission plug-ins for Ingresses, Gateway API routes and the policies that apply to them.

pub(crate) mod ingress_class;
pub(crate) mod restriction;
pub(crate) mod route_policies;
pub(crate) mod route_warnings;
