//! The kinds of the Kubernetes API, as data and pure functions.
//!
//! This crate contains defaults, validation, patches, selectors, the tables of `kubectl get` and
//! the OpenAPI documents. It does no I/O, speaks no HTTP and reads no clock.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

pub mod account;
pub mod catalogue;
pub mod cluster_settings;
pub mod conditions;
pub mod csi;
pub mod custom;
pub mod dns;
pub mod expressions;
pub mod field;
pub mod gateway;
pub mod indexes;
pub mod job;
pub mod jsonpath;
mod kinds;
pub mod kubeconfig;
pub mod load_balancer;
pub mod managed;
pub mod mesh;
pub mod messages;
pub mod meta;
pub mod mount_options;
pub mod namespace;
pub mod node;
pub mod openapi;
pub mod patch;
pub mod placement;
pub mod pod;
pub mod pod_security;
pub mod quantity;
pub mod quota;
pub mod reasons;
pub mod restore;
pub mod scheduling;
pub mod selector;
pub mod shape;
pub mod shared_volume;
pub mod source_ranges;
pub mod table;
pub mod untyped;
pub mod upgrade;
pub mod validation;
mod versions;
pub mod volume;
pub mod volume_snapshot;
pub mod volume_transfer;
pub mod warnings;

/// A JSON object, as clients send it and as the store keeps it.
pub type Object = serde_json::Map<String, serde_json::Value>;
