//! Shared code of the benchmarks: process statistics, the plain Docker baseline,
//! pods through `kubectl`, and result tables.
//!
//! Each benchmark is a binary under `bin/`; results are recorded in
//! `bench/README.md`.

pub mod docker;
pub mod envoy;
pub mod pods;
pub mod process;
pub mod report;

/// The image of pods, plain containers and Swarm tasks.
pub const IMAGE: &str = "skiff-example/busybox:latest";

/// Its command: sleeps, and exits at once on SIGTERM.
pub const WAIT: [&str; 3] = ["sh", "-c", "trap 'exit 0' TERM; sleep 3600 & wait"];
