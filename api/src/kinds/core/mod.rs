//! The kinds of the core API group, such as Pod, Service, Node and ConfigMap.

mod binding;
mod component_status;
mod config_map;
mod endpoints;
pub(crate) mod event;
mod limit_range;
mod namespace;
pub(crate) mod node;
pub(crate) mod persistent_volume;
pub(crate) mod persistent_volume_claim;
pub(crate) mod pod;
mod pod_template;
mod remote_volume;
mod replication_controller;
mod resource_quota;
mod secret;
pub(crate) mod service;
pub(crate) mod service_account;
#[cfg(test)]
mod tests;

use crate::catalogue::Resource;

pub(crate) const ENTRIES: &[Resource] = &[
    binding::ENTRY,
    component_status::ENTRY,
    config_map::ENTRY,
    endpoints::ENTRY,
    event::ENTRY,
    limit_range::ENTRY,
    namespace::ENTRY,
    node::ENTRY,
    persistent_volume_claim::ENTRY,
    persistent_volume::ENTRY,
    pod::ENTRY,
    pod_template::ENTRY,
    replication_controller::ENTRY,
    resource_quota::ENTRY,
    secret::ENTRY,
    service_account::ENTRY,
    service::ENTRY,
];
