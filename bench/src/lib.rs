//! Code that the benchmarks share. It reads process statistics, starts plain Docker containers as a
//! baseline, creates pods with `kubectl`, and prints result tables.
//!
//! Each benchmark is a binary in `bin/`. The results are recorded in `bench/README.md`.

pub mod docker;
pub mod envoy;
pub mod pods;
pub mod process;
pub mod report;

/// The image that the benchmarks run in pods, in plain Docker containers and in Swarm tasks.
pub const IMAGE: &str = "skiff-example/busybox:latest";

/// The command of the benchmarks' containers. It sleeps, and exits immediately on SIGTERM.
pub const WAIT: [&str; 3] = ["sh", "-c", "trap 'exit 0' TERM; sleep 3600 & wait"];
