//! The flag `--without` of masters and labs.

use clap::{Arg, ArgAction, ArgMatches};
use skiff_controllers::Without;
use skiff_lab::Lab;

const WITHOUT_FLAG: &str = "without";

/// The flag. It is no field of the commands' structs, which other crates build by literal.
pub(crate) fn flag() -> Arg {
    let flag = Arg::new(WITHOUT_FLAG).long(WITHOUT_FLAG).value_name("PARTS").env("SKIFF_WITHOUT");
    flag.action(ArgAction::Append).value_parser(str::parse::<Without>).help(
        "Parts to leave out, so that other programs can take their place: scheduler, controllers, \
         single ones such as replicaset,job, or none",
    )
}

/// The parts that the subcommand of `parent` names. Repeated flags add up, after the last `none`.
pub(crate) fn read_omitted_components(parent: &ArgMatches) -> Option<Without> {
    let sets = parent.subcommand()?.1.get_many::<Without>(WITHOUT_FLAG)?;
    Some(sets.rev().take_while(|set| **set != Without::default()).cloned().collect())
}

/// The parts that a lab leaves out.
pub(crate) fn omitted_in_lab(lab: &Lab) -> anyhow::Result<Without> {
    lab.without()?.parse().map_err(anyhow::Error::msg)
}

/// Notes the flag of `lab up`. After a change the masters are stopped, to start with it.
pub(crate) fn apply_to_lab(lab: &Lab, matches: &ArgMatches) -> anyhow::Result<()> {
    if let Some(given) = read_omitted_components(matches)
        && omitted_in_lab(lab).ok().as_ref() != Some(&given)
    {
        // First, so that no master runs with another value than the noted one.
        lab.plan.masters().try_for_each(|master| lab.stop(master))?;
        lab.set_without(&given.to_string())?;
    }
    let without = omitted_in_lab(lab)?;
    if without != Without::default() {
        eprintln!("skiff: this lab runs without {without}; `--without none` brings all parts back");
    }
    Ok(())
}
