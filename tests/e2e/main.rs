//! End-to-end tests, which run Skiff's optimized binaries together with the real `kubectl` and
//! Docker.
//!
//! `scripts/run-tests e2e` runs each module in a separate process, and runs several modules in
//! parallel.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod address_change;
mod api_only;
mod apply;
mod backup;
mod bystanders;
mod check;
mod cluster_id;
mod connectivity;
mod csi;
mod docker;
mod etcd;
mod examples;
mod extensions;
mod failover;
mod faults;
mod gateway;
mod home_lab;
mod images;
mod install;
mod kubectl;
mod kubectl_api;
mod kubectl_kinds;
mod kubectl_streams;
mod lab;
mod lab_changes;
mod lab_down;
mod lab_guests;
mod lab_outside;
mod laptop;
mod lessons;
mod libraries;
mod manual;
mod mesh;
mod mesh_example;
mod mistakes;
mod network_repair;
mod node_pressure;
mod observe;
mod panics;
mod pod_errors;
mod pods;
mod repairs;
mod restored_claims;
mod revocation;
mod scheduled_backups;
mod single_node;
mod skiffctl;
mod slow_motion;
mod small_kernels;
mod soak;
mod statefulsets;
mod storage_examples;
mod strategies;
mod swap;
mod traffic;
mod upgrade;
mod users;
mod volume_moves;
mod volumes;
mod week;
