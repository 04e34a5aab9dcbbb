//! Starts, repairs and removes masters, and backs up the cluster.
//!
//! Every start and every repair has three steps:
//!
//! 1. The module `survey` gathers facts from the [`disk`] and from the other masters, the
//!    [`peers`].
//! 2. The module [`decision`], which does no I/O, turns these facts into a plan, or into a refusal
//!    with advice.
//! 3. The module [`start`] or [`repair`] carries out the plan.
//!
//! The module [`backup`] writes backups, and restores the files of volumes.
//!
//! The caller of this crate locks the data directory, prints the messages, and controls systemd.

pub mod decision;

mod caller;
pub mod disk;
pub mod peers;
mod survey;

pub mod join;
pub mod repair;
pub mod start;

pub mod backup;

pub mod access;
pub mod advertised;
pub mod leader;
pub mod ranges;
