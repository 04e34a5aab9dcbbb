//! Backs up a cluster, and restores the files of its volumes.
//!
//! [`Backup`] writes a file, and [`Generations`] does so on a master's schedule. A restore of the
//! cluster has the file [`Verified`] and staged, and the new master runs [`deliver`]. [`claim`]
//! restores one claim into a running cluster.
//!
//! Errors are for people, and no caller tells them apart. So they are `anyhow`'s.

mod archive;
mod catalog;

mod backup;
mod generations;
mod prune;
mod selection;
mod trim;
mod writer;

pub mod claim;
pub mod deliver;
mod stage;

pub mod volumes;

#[cfg(test)]
mod testing;

pub use archive::has_volumes;
pub use backup::{Backup, Written, thresholds};
pub use catalog::{Catalog, Row};
pub use generations::Generations;
pub use stage::Verified;

/// Receives the messages of a long operation.
#[derive(Clone, Copy)]
pub struct Messages {
    /// A step is done.
    pub say: fn(&str),
    /// The result is less than the user may expect.
    pub warn: fn(&str),
    /// Whether a user watches at a terminal, which then shows the progress of transfers.
    pub shows_progress: bool,
}
