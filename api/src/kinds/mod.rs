//! The built-in kinds, with one directory for each API group and one file for each kind.
//!
//! A kind's file contains the kind's catalogue entry, defaults, validation, table columns and
//! tests. To add a kind, write its file, and list its `ENTRY` in the `ENTRIES` of its group.
//!
//! The function in the entry's field `default` fills in the fields that are missing. It also fills
//! in fields with an empty value that Kubernetes treats as missing. The function must be
//! idempotent, because it runs on both creates and updates. It does not set values that depend on
//! other objects or on the cluster, such as the address of a Service.
//!
//! A kind's [`Validate`](crate::catalogue::Validate) implementation runs after the defaults are
//! set, and reports all rules that the object breaks. The rules that several kinds share are in
//! [`crate::validation`].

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

/// The catalogue entries of every API group. The groups have the same order as in API discovery.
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
