//! Built-in kinds, one directory per API group and one file per kind.
//!
//! A kind's file holds its catalogue entry, defaults, validation, columns and
//! tests. To add a kind, write its file and list its `ENTRY` in the group.
//!
//! `default` fills in fields that are missing, or that have the empty value that
//! Kubernetes treats as missing. It is idempotent, as it runs on creates and
//! updates. Values that depend on other objects or on the cluster, such as the
//! address of a Service, are set elsewhere.
//!
//! A kind's [`Validate`](crate::catalogue::Validate) runs after `default` and reports
//! all broken rules. It uses [`crate::validation`] for the rules that kinds share.

pub(crate) mod admissionregistration;
pub(crate) mod apiextensions;
pub(crate) mod apiregistration;
pub(crate) mod apps;
pub(crate) mod authentication;
pub(crate) mod authorization;
pub(crate) mod autoscaling;
pub(crate) mod batch;
pub(crate) mod certificates;
pub(crate) mod coordination;
pub(crate) mod core;
pub(crate) mod discovery;
pub(crate) mod events;
pub(crate) mod flowcontrol;
pub(crate) mod networking;
pub(crate) mod node;
pub(crate) mod policy;
pub(crate) mod rbac;
pub(crate) mod resource;
pub(crate) mod scheduling;
pub(crate) mod storage;

pub(crate) mod disabled;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

use crate::catalogue::Resource;

/// The entries of every group, in the order in which discovery shows the groups.
pub(crate) const ALL: &[&[Resource]] = &[
    core::ENTRIES,
    apiregistration::ENTRIES,
    apps::ENTRIES,
    events::ENTRIES,
    authentication::ENTRIES,
    authorization::ENTRIES,
    autoscaling::ENTRIES,
    batch::ENTRIES,
    certificates::ENTRIES,
    networking::ENTRIES,
    policy::ENTRIES,
    rbac::ENTRIES,
    storage::ENTRIES,
    admissionregistration::ENTRIES,
    apiextensions::ENTRIES,
    scheduling::ENTRIES,
    coordination::ENTRIES,
    node::ENTRIES,
    discovery::ENTRIES,
    flowcontrol::ENTRIES,
    resource::ENTRIES,
];
