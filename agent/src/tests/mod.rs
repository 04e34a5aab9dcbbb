//! Integration tests that run the agent together with a real API server.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod images;
mod joining;
