//! Runs labs. A lab is a test cluster of many masters and nodes on one computer. The user can
//! inject faults into it.
//!
//! Every machine of a lab is a network namespace with one interface, an address, no default route,
//! and one Skiff process. The machines are connected by a bridge in a separate namespace, which is
//! called the switch. The host's interfaces, routes and firewall rules are not changed. All
//! machines share the host's Docker.
//!
//! Read the modules in this order:
//!
//! - [`plan`] computes names and addresses.
//! - [`netns`] and [`switch`] create the network.
//! - [`process`] starts and stops processes.
//! - [`front`] forwards a loopback port of the host to the masters.
//! - [`lab`] combines these modules for the command line.
//! - `outside` adds a router to other networks, if the user asks for it.
//! - `removal` removes a lab or one machine.
//! - [`saved`] saves and restores the machines' data.
//!
//! Left out: any knowledge of Kubernetes. This crate only starts processes with command lines. The
//! caller asks the API server whether a node is Ready.

pub mod plan;

pub mod netns;
pub mod process;
pub mod switch;

mod copy;
pub mod front;
pub mod lab;
mod outside;
mod removal;
pub mod saved;

pub use lab::{Lab, LabError};
pub use plan::{Machine, Plan, Role, Size};

/// The environment variable that tells a lab's master or agent the name of its machine.
const MACHINE_VARIABLE: &str = "SKIFF_LAB_MACHINE";

/// Returns true if `skiff lab` started this process as a master or an agent of a lab. A lab is a
/// test cluster on one computer.
pub fn is_machine() -> bool {
    std::env::var_os(MACHINE_VARIABLE).is_some()
}
