//! Tests the store through its public functions, with real files and processes.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod backup;
mod group;
mod keys;
mod peers;
mod reopen;
mod snapshots;
