//! Starts, repairs and removes masters.
//!
//! Every start and repair takes three steps. `survey` gathers facts from the [`disk`] and from the
//! [`peers`]. The pure [`decision`] turns them into a plan or a refusal with advice. [`start`] or
//! [`repair`] then acts. The caller locks the data directory, prints, and drives systemd.

pub mod decision;

mod caller;
pub mod disk;
pub mod peers;
mod survey;

pub mod join;
pub mod repair;
pub mod start;

pub mod access;
pub mod advertised;
pub mod leader;
pub mod ranges;
