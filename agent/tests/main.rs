//! The agent beside a real API server.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod images;
mod joining;
