//! The flag `--without`, with which a master or a lab leaves out the scheduler or controllers.

use clap::{Arg, ArgAction, ArgMatches};
use skiff_controllers::Without;
use skiff_lab::Lab;

const WITHOUT_FLAG: &str = "without";

/// Defines the flag `--without`. It is not a field of the commands' argument structs, because other
/// crates build those structs with literals.
pub(crate) fn flag() -> Arg {
    let flag = Arg::new(WITHOUT_FLAG).long(WITHOUT_FLAG).value_name("PARTS").env("SKIFF_WITHOUT");
    flag.action(ArgAction::Append)
        .value_parser(str::parse::<Without>)
        .help("Components to leave out: scheduler, controllers, a single controller, or none")
        .long_help(
            "Components to leave out: scheduler, controllers, a single controller, or none\n\n\
             Use this flag to let other programs take the place of these components. Separate \
             several names with commas, as in replicaset,job.",
        )
}

/// Returns the components that `--without` lists in the subcommand of `parent`, or `None` if the
/// flag is not given. Repeated flags add up, and `none` discards the earlier values.
pub(crate) fn read_omitted_components(parent: &ArgMatches) -> Option<Without> {
    let sets = parent.subcommand()?.1.get_many::<Without>(WITHOUT_FLAG)?;
    Some(sets.rev().take_while(|set| **set != Without::default()).cloned().collect())
}

/// Returns the components that a lab leaves out.
pub(crate) fn omitted_in_lab(lab: &Lab) -> anyhow::Result<Without> {
    lab.without()?.parse().map_err(anyhow::Error::msg)
}

/// Saves the value of `lab up --without` in the lab. If the value has changed, the masters are
/// stopped, so that they start again with the new value.
pub(crate) fn save_omitted_components_in_lab(
    lab: &Lab,
    matches: &ArgMatches,
) -> anyhow::Result<()> {
    if let Some(given) = read_omitted_components(matches)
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
