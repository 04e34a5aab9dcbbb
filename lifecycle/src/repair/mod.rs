//! Repairs a master's data directory, so that the master's next ordinary start works.
//!
//! Each repair runs up to twice. While the master is running, the repair only makes its checks, so
//! that a refused repair does not stop the master. When the master is stopped and the directory is
//! locked, the repair checks again and then acts.
//!
//! A repair can be interrupted and repeated.

mod addresses;
mod leave;
mod recover;
mod rejoin;
mod restore;

use std::path::{Path, PathBuf};

use anyhow::ensure;

use crate::decision::Recorded;
use crate::disk::record::Backend;
use crate::survey::{ObservedMasterState, is_local_address};
pub use addresses::{own_id, set_addresses};
pub use leave::{leave, must_rejoin, undo_join};
pub use recover::recover;
pub use rejoin::Rejoin;
pub use restore::{ETCD_FLAGS, KeySource, LabLayout, Restore, RestoredKeys};

/// The master that is being repaired.
#[derive(Debug, Clone, Copy)]
pub struct Master<'a> {
    /// The master's data directory.
    pub data_dir: &'a Path,
    /// Whether the master is running. If it is not, the caller has locked the data directory.
    pub is_running: bool,
}

/// The result of a command that repairs a master, such as `skiff member rejoin`, if the command was
/// not refused.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The master must be stopped before the repair can continue.
    NeedsStop,
    /// The repair is done, or was not necessary. The strings are the lines to show to the user.
    Done(Vec<String>),
}

/// The advice for the other masters, which are not members of the new Raft group after a recovery
/// or a restore.
const REJOIN_OTHERS_ADVICE: &str = "if the cluster has other masters, run `skiff member rejoin` on each of them once this \
     master is running";

/// Fails if no master has ever used this data directory.
pub fn need_master(data_dir: &Path) -> anyhow::Result<()> {
    let facts = ObservedMasterState::from_files(data_dir, Backend::BuiltIn).facts;
    ensure!(
        facts.recorded != Recorded::Nothing || facts.has_keys,
        "{} holds no master; run this command on a master, or give its --data-dir. A new \
         machine becomes a master with `skiff install up --join URL --token TOKEN`",
        data_dir.display()
    );
    Ok(())
}

/// Returns the line that tells the user where a repair has kept the master's old store or old keys.
fn old_data_location_message(former: Option<PathBuf>) -> Option<String> {
    former.map(|dir| {
        let kept = if crate::disk::has_store(&dir) { "state is" } else { "keys are" };
        format!("the former {kept} set aside in {}", dir.display())
    })
}
