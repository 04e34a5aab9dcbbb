//! Repairs a master's data directory, so that its next ordinary start works.
//!
//! Each repair runs up to twice. While the master runs, it only checks, so that a refusal stops
//! nothing. With the directory locked, it checks again and acts. It can be interrupted and repeated.

mod addresses;
mod leave;
mod recover;
mod rejoin;
mod restore;

use std::path::{Path, PathBuf};

use anyhow::ensure;

use crate::decision::Recorded;
use crate::survey::{MasterSurvey, is_local_address};
pub use addresses::{own_id, set_addresses};
pub use leave::{leave, undo_join};
pub use recover::recover;
pub use rejoin::Rejoin;
pub use restore::{ETCD_FLAGS, KeySource, Restore};

/// The master under repair.
#[derive(Debug, Clone, Copy)]
pub struct Master<'a> {
    /// Its data directory.
    pub data_dir: &'a Path,
    /// Whether it runs. Otherwise the caller has locked the directory.
    pub is_running: bool,
}

/// The result of a repair that is not refused.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The master has to stop for it.
    NeedsStop,
    /// The repair is done or needless. The lines tell the user so.
    Done(Vec<String>),
}

/// Advice for the masters that a new group leaves behind.
const REJOIN_OTHERS_ADVICE: &str =
    "if the cluster has other masters, run `skiff member rejoin` on each once this one serves";

/// Refuses a directory that has never had a master.
pub fn need_master(data_dir: &Path) -> anyhow::Result<()> {
    let facts = MasterSurvey::from_files(data_dir, false).facts;
    ensure!(
        facts.recorded != Recorded::Nothing || facts.has_keys,
        "{} holds no master; run this on a master, or give its --data-dir. A new machine becomes \
         one with `skiff install up --join URL --token TOKEN`",
        data_dir.display()
    );
    Ok(())
}

fn set_aside_message(former: Option<PathBuf>) -> Option<String> {
    former.map(|dir| {
        let kept = if crate::disk::has_store(&dir) { "state is" } else { "keys are" };
        format!("the former {kept} set aside in {}", dir.display())
    })
}
