//! The mesh proxy: the process on each node that forwards the connections of the node's mesh
//! members.
//!
//! ```text
//!  agent ── pods, listeners ─▶ members ─▶ outbound, inbound ◀─ called by the gateway's proxy code
//!  API ──── routes, policies, pods, ranges ─▶ cluster ─┘
//! ```
//!
//! `run` connects the parts, and `members` tracks the pods that the agent sends. The forwarding
//! code is shared with the gateway. For each connection, that code calls `outbound` or `inbound` to
//! get the destination and a socket to the destination.
//!
//! All state is in memory. A running mesh proxy keeps serving even if its agent and the masters are
//! down. A new mesh proxy needs both the agent and a master. Until it has reached them, connections
//! wait in the listeners' queues.

mod run;

mod members;

mod outbound;

mod inbound;

mod cluster;
mod pod;
mod ranges;

mod telemetry;

pub use run::{Config, run};
