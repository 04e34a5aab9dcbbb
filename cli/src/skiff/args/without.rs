//! The flag `--without`, with which a master or a lab leaves out the scheduler or controllers.

use clap::Args;
use skiff_controllers::Without;
use skiff_lab::Lab;

/// The flag that leaves out the scheduler or controllers.
#[derive(Debug, Clone, Args)]
pub(crate) struct WithoutArgs {
    /// Components to leave out: scheduler, controllers, a single controller, or none
    ///
    /// Use this flag to let other programs take the place of these components. Separate several
    /// names with commas, as in replicaset,job.
    #[arg(long, value_name = "PARTS", env = "SKIFF_WITHOUT")]
    without: Vec<Without>,
}

impl WithoutArgs {
    /// Returns the components that `--without` lists, or `None` if the flag is not given. Repeated
    /// flags add up, and `none` discards the earlier values.
    pub(crate) fn omitted_components(&self) -> Option<Without> {
        if self.without.is_empty() {
            return None;
        }
        let after_none = self.without.iter().rev().take_while(|set| **set != Without::default());
        Some(after_none.cloned().collect())
    }
}

/// Returns the components that a lab leaves out.
pub(crate) fn omitted_in_lab(lab: &Lab) -> anyhow::Result<Without> {
    Ok(lab.without()?.parse::<Without>()?)
}

/// Saves the value of `lab up --without` in the lab. If the value has changed, the masters are
/// stopped, so that they start again with the new value.
pub(crate) fn save_omitted_components_in_lab(lab: &Lab, args: &WithoutArgs) -> anyhow::Result<()> {
    if let Some(given) = args.omitted_components()
        && omitted_in_lab(lab).ok().as_ref() != Some(&given)
    {
        // Stop the masters before saving the new value of `--without`. This way, a running master
        // always uses the value that is saved in the lab's directory.
        lab.plan.masters().try_for_each(|master| lab.stop(master))?;
        lab.set_without(&given.to_string())?;
    }
    let without = omitted_in_lab(lab)?;
    if without != Without::default() {
        eprintln!(
            "skiff: this lab runs without {without}; `--without none` brings all components back"
        );
    }
    Ok(())
}
