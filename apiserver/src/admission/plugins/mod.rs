//! The built-in admission plug-ins. The list `PLUGINS` in the parent module defines the order in
//! which they run.

pub(crate) mod affinity_keys;
pub(crate) mod certificates;
pub(crate) mod device_admin_access;
pub(crate) mod dns_settings;
pub(crate) mod endpoint_topology;
pub(crate) mod external_ips;
pub(crate) mod gateway;
pub(crate) mod lab_host_paths;
pub(crate) mod limit_ranger;
pub(crate) mod mesh_policies;
pub(crate) mod namespace_lifecycle;
pub(crate) mod node_restriction;
pub(crate) mod pem_fields;
pub(crate) mod pod_cidrs;
pub(crate) mod pod_defaults;
pub(crate) mod pod_security;
pub(crate) mod pod_topology;
pub(crate) mod priority;
pub(crate) mod rbac_escalation;
pub(crate) mod resource_quota;
pub(crate) mod runtime_class;
pub(crate) mod service_account;
pub(crate) mod storage;
pub(crate) mod warnings;
