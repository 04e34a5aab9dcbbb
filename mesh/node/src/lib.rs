//! The mesh's process on a node: serves the connections of its member pods.
//!
//! ```text
//!  agent ── pods, listeners ─▶ members ─▶ outbound, inbound ◀─ asked by the gateway's proxy
//!  API ──── routes, guards, pods, ranges ─▶ cluster ─┘
//! ```
//!
//! `run` joins the parts and `members` follows the agent's pods. For each connection the proxy
//! asks `outbound` or `inbound` for the destination and for a socket to it.
//!
//! Everything is in memory. A running process serves on without its agent and without masters;
//! a new one needs both, and connections wait in the listeners' queues until then.

mod run;

mod members;

mod outbound;

mod inbound;

mod cluster;
mod pod;
mod ranges;

pub use run::{Config, run};
