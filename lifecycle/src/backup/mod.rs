//! Backs up a cluster, and restores the files of its volumes.
//!
//! [`Backup`] writes one backup file. [`Generations`] writes backup files on a master's schedule.
//!
//! To restore a whole cluster, [`Verified`] checks the backup file. It then *stages* the volumes:
//! it puts their saved files into the master's data directory, where they wait until the cluster
//! runs. The new master then uses [`deliver`] to send the files to their nodes. The module
//! [`claim`] restores single claims into a running cluster.
//!
//! This module reaches the nodes only through the API server, and never opens a store. It returns
//! `anyhow` errors, because its callers only show them to users.

mod archive;
mod catalog;

mod generations;
mod prune;
mod retention;
mod selection;
mod take;
mod trim;
mod writer;

pub mod claim;
pub mod copies;
pub mod deliver;
mod stage;

pub mod volumes;

#[cfg(test)]
mod testing;

pub use archive::has_volumes;
pub use catalog::{Catalog, Row};
pub use generations::Generations;
pub(crate) use stage::Verified;
pub use take::{Backup, Written, thresholds};

/// The callbacks that a long operation, such as a backup, uses to print messages for the user.
#[derive(Clone, Copy)]
pub struct Messages {
    /// Prints a message that reports a finished step.
    pub say: fn(&str),
    /// Prints a warning. For example, a backup or a restore may lack some data that the user
    /// expects.
    pub warn: fn(&str),
    /// Whether a user is watching at a terminal. If so, the progress of transfers is shown.
    pub shows_progress: bool,
}
