//! Stores the learner's progress in a file. The file also marks its directory as a directory of
//! `skiff learn`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use skiff_util::files::{Access, trusted};

pub(crate) const PROGRESS_FILE: &str = "skiff-learn.json";

/// Records which lesson is running, and which lessons the learner has finished.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Progress {
    pub running: Option<Attempt>,
    /// The best outcome of each finished lesson, by the lesson's id.
    pub finished: BTreeMap<String, Outcome>,
}

/// The state of the lesson that the learner is working on.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Attempt {
    pub id: String,
    /// The kernel's boot id at the end of the set-up, or `None` if the set-up has not finished. A
    /// lesson's lab does not survive a reboot.
    pub boot: Option<String>,
    pub hints: usize,
    pub is_solution_applied: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Outcome {
    /// The learner did not solve the lesson alone. The lesson's check passed only after
    /// `skiff learn solution --apply` had shown and run the provided solution.
    Shown,
    Solved,
}

impl Progress {
    pub(crate) fn read(dir: &Path) -> anyhow::Result<Self> {
        let path = dir.join(PROGRESS_FILE);
        let shown = path.display();
        match fs::read(&path) {
            Ok(text) if text.trim_ascii().is_empty() => Ok(Self::default()),
            Ok(text) => serde_json::from_slice(&text)
                .with_context(|| format!("{shown} is damaged; empty the file to begin anew")),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(error).with_context(|| format!("cannot read {shown}")),
        }
    }

    pub(crate) fn save(&self, dir: &Path) -> anyhow::Result<()> {
        let path = dir.join(PROGRESS_FILE);
        skiff_util::files::replace(&path, &serde_json::to_vec_pretty(self)?, Access::Public)
            .with_context(|| format!("cannot write {}", path.display()))
    }

    pub(crate) fn require_running_lesson(&mut self) -> anyhow::Result<&mut Attempt> {
        self.running
            .as_mut()
            .context("no lesson is running; `skiff learn start` begins the next lesson")
    }

    /// Records that the check of the running lesson has passed.
    pub(crate) fn mark_running_lesson_finished(&mut self) {
        let Some(attempt) = &self.running else { return };
        let outcome = if attempt.is_solution_applied { Outcome::Shown } else { Outcome::Solved };
        let best = self.finished.entry(attempt.id.clone()).or_insert(outcome);
        *best = outcome.max(*best);
    }
}

pub(crate) fn current_boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// Marks a new or empty directory as a directory of `skiff learn`, by creating the progress file.
/// Refuses an unmarked directory that has files, because a `lab` in it may be the user's own lab.
pub(crate) fn claim_dir(dir: &Path) -> anyhow::Result<()> {
    let shown = dir.display();
    trusted::create_dir(dir).with_context(|| format!("cannot use the directory {shown}"))?;
    if !dir.join(PROGRESS_FILE).exists() {
        ensure!(
            fs::read_dir(dir)?.next().is_none(),
            "{shown} has files that Skiff did not make; give --dir a new or empty directory"
        );
        File::options().create(true).append(true).open(dir.join(PROGRESS_FILE))?;
    }
    Ok(())
}

/// Locks the directory against other commands that make changes, until the returned file is
/// dropped. Returns `None` if `skiff learn` has never used the directory.
pub(crate) fn lock_dir(dir: &Path) -> anyhow::Result<Option<File>> {
    if !dir.join(PROGRESS_FILE).exists() {
        return Ok(None);
    }
    let file = File::open(dir)?;
    let shown = dir.display();
    ensure!(
        file.try_lock().is_ok(),
        "another command is at work on the lesson in {shown}; wait until it has finished"
    );
    Ok(Some(file))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_empty_directory_is_claimed() {
        let dir = tempfile::tempdir().unwrap();
        let new = dir.path().join("lab");
        claim_dir(&new).unwrap();
        claim_dir(&new).unwrap();
        assert!(Progress::read(&new).unwrap().running.is_none());
        assert!(claim_dir(dir.path()).is_err());
        let _held = lock_dir(&new).unwrap();
        assert!(lock_dir(&new).is_err());
    }

    #[test]
    fn the_best_outcome_stays() {
        let mut progress = Progress::default();
        for (is_solution_applied, best) in
            [(true, Outcome::Shown), (false, Outcome::Solved), (true, Outcome::Solved)]
        {
            progress.running = Some(Attempt { is_solution_applied, ..Attempt::default() });
            progress.mark_running_lesson_finished();
            assert_eq!(progress.finished[""], best);
        }
    }
}
