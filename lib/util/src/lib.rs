//! What all components need from their machine and their process. No module here knows a
//! Kubernetes kind, and you can read the modules in any order.

pub mod advice;
pub mod clock;
pub mod console;
pub mod files;
pub mod ip;
pub mod malloc;
pub mod metrics;
pub mod panics;
