//! The programs `skiff` and `skiffctl`.
//!
//! [`skiffctl`] is only a client. [`skiff`] combines the components: it parses
//! flags, checks the machine, starts the components and waits. Cluster logic
//! belongs to the components.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

// First, so that its macros apply in all other modules.
#[macro_use]
mod console;

mod advice;
mod help;
mod manual;
mod ports;
mod published;
#[cfg(test)]
mod reference;
pub mod skiff;
pub mod skiffctl;

use skiff_backup::volumes;
