//! Implements `options`, which lists the global flags that every verb accepts.

use clap::{Args, Command};

use crate::skiffctl::args::GlobalArgs;
use crate::skiffctl::shared::connect::Session;

/// The arguments of `skiffctl options`, which has no flags.
#[derive(Debug, Args)]
pub(crate) struct ListGlobalFlagsArgs {}

pub(crate) async fn run(_: &Session, _: ListGlobalFlagsArgs) -> anyhow::Result<()> {
    let flags = Command::new("options").disable_help_flag(true).help_template("{all-args}");
    Ok(GlobalArgs::augment_args(flags).mut_args(|flag| flag.hide_short_help(false)).print_help()?)
}
