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
//! - `guests` runs the user's own programs on a machine, and `vacancy` makes room for them.
//! - `private` closes the lab's files to other accounts.
//! - `removal` removes a lab or one machine.
//! - [`saved`] saves and restores the machines' data.
//! - [`learn`] implements `skiff learn`, whose lessons run in a lab.
//!
//! Left out: any knowledge of Kubernetes. This crate only starts processes with command lines. The
//! caller asks the API server whether a node is Ready.

// The printing macros of this crate replace the standard macros in all modules.
#[macro_use]
extern crate skiff_util;

mod plan;

pub mod netns;
pub mod process;
pub mod switch;

mod copy;
mod front;
mod guests;
pub mod lab;
mod outside;
mod private;
mod removal;
pub mod saved;
mod vacancy;

pub mod learn;

pub use lab::{Lab, LabError};
pub use plan::{Machine, Plan, Role, Size};

/// The environment variable that tells a process in a lab the name of its machine.
const MACHINE_VARIABLE: &str = "SKIFF_LAB_MACHINE";
/// The environment variable in which `skiff lab exec` passes the path of a kubeconfig that works on
/// the machine.
pub const KUBECONFIG_VARIABLE: &str = "SKIFF_LAB_KUBECONFIG";
const ADDRESS_VARIABLE: &str = "SKIFF_LAB_ADDRESS";
const LABEL_VARIABLE: &str = "SKIFF_LAB_CONTAINER_LABEL";
const DOCKER_SOCKET_VARIABLE: &str = "SKIFF_LAB_DOCKER_SOCKET";
/// The environment variables that `skiff lab exec` sets, but that a lab's own master or agent does
/// not get.
const GUEST_VARIABLES: [&str; 4] =
    [ADDRESS_VARIABLE, KUBECONFIG_VARIABLE, LABEL_VARIABLE, DOCKER_SOCKET_VARIABLE];

/// Returns true if `skiff lab` started this process as a master or an agent of a lab. A lab is a
/// test cluster on one computer.
pub fn is_machine() -> bool {
    // A program that `skiff lab exec` has started also gets the machine's name. But only such a
    // program gets the machine's address too.
    let is_guest = std::env::var_os(ADDRESS_VARIABLE).is_some();
    std::env::var_os(MACHINE_VARIABLE).is_some() && !is_guest
}
