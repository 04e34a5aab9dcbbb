//! The library behind the binaries `skiff` and `skiffctl`.
//!
//! [`skiffctl`] is only a client. [`skiff`] combines the components: it parses flags, checks the
//! machine, starts the components and waits. The logic of a cluster is in the components, and not
//! in this crate.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

// The printing macros of this crate replace the standard macros in all modules.
#[macro_use]
extern crate skiff_util;

mod advice;
mod claim_usage;
mod help;
mod manual;
mod ports;
mod published;
#[cfg(test)]
mod reference;
pub mod skiff;
pub mod skiffctl;
