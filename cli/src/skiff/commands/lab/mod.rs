//! `skiff lab`: runs a test cluster of many simulated machines on this computer.
//!
//! - `up` starts the machines, and `resize` adds and removes machines. `backups` remembers the
//!   masters' backup flags.
//! - `faults` stops, kills and partitions machines. `power` cuts their power or freezes them.
//! - `guests` vacates machines, and runs the user's own programs on them.
//! - `states` saves the lab, and resets it to a saved state.
//! - `open` makes Services reachable on loopback ports. `forwards` plans these ports, the `front`
//!   process serves them, and `conflicts` finds Ingresses that compete for a path.
//!
//! The crate `skiff_lab` manages the network namespaces, processes and files.

pub(super) mod up;

mod backups;
mod faults;
mod guests;
mod power;
mod resize;
mod states;

mod conflicts;
mod forwards;
mod front;
mod open;

mod export;
mod hollow;
mod masters;
mod slow;
mod status;
mod step_diff;
mod step_text;

use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use clap::ArgMatches;
use clap::parser::ValueSource;
use skiff_lab::{Lab, Machine, Role};

use super::down::AfterTeardown;
use crate::skiff::args::lab::{LabArgs, LabCommand, LabUpArgs, Machines};
use crate::skiff::args::{DownArgs, without};
use crate::skiff::{preflight, run_with_text_log};
use faults::ShutdownKind;

/// The log filter of the commands that act on an existing lab. It hides the store's warnings,
/// because `skiff lab reset` opens stores that were copied while their masters were running. The
/// Raft log of such a store looks as it does after a crash.
const LOG_FILTER: &str = "warn,raft_engine=error,skiff_store=error";

/// Runs a command of `skiff lab`. `matches` tells which flags the user has set.
pub(crate) fn run(args: LabArgs, matches: &ArgMatches) -> anyhow::Result<ExitCode> {
    preflight::require_root("skiff lab")?;
    let LabArgs { command, dir } = args;
    let program =
        std::env::current_exe().context("cannot find the path of the running skiff binary")?;
    if matches!(command, LabCommand::Up(_)) {
        skiff_util::files::trusted::create_dir(&dir)
            .with_context(|| format!("cannot use the directory {}", dir.display()))?;
    }
    let needs_lock = is_exclusive(&command) && dir.is_dir();
    let lock = needs_lock.then(|| power::lock_lab(&dir, &program)).transpose()?;
    let lock = lock.as_ref().context(
        "this command needs the lock that keeps other commands from changing the lab, but the \
         lab is not locked",
    );

    let lab = match &command {
        LabCommand::Up(args) => {
            let (_, flags) = matches.subcommand().context("no command given")?;
            create_or_update_lab(&dir, &program, args, flags)?
        }
        LabCommand::Down if !dir.join("lab.json").exists() => {
            eprintln!("skiff: there was no lab in {}", dir.display());
            return Ok(ExitCode::SUCCESS);
        }
        _ => Lab::open(&std::path::absolute(&dir)?, &program)?,
    };
    let find_machines = |machines: &Machines| look_up_machines(&lab, machines);
    match command {
        LabCommand::Up(args) => run_with_text_log("warn", up::run(lab, &args)),
        LabCommand::Down => remove_lab(&lab),
        LabCommand::Status { output } => {
            run_to_end(status::print_machine_status(&lab, output.is_some()))
        }
        LabCommand::Exec { name, command } => {
            return guests::exec_on_machine(&lab, &name, &command);
        }
        LabCommand::Kill { machines, power } => {
            let kind = if power { ShutdownKind::Power } else { ShutdownKind::Kill };
            faults::take_down_machines(&lab, &find_machines(&machines)?, kind)
        }
        LabCommand::Stop(machines) => {
            faults::take_down_machines(&lab, &find_machines(&machines)?, ShutdownKind::Stop)
        }
        LabCommand::Start(machines) => faults::start(&lab, &find_machines(&machines)?),
        LabCommand::Partition(machines) => faults::partition(&lab, &find_machines(&machines)?),
        LabCommand::Heal => faults::reconnect_partitioned_machines(&lab),
        LabCommand::Export { folder, .. } => run_to_end(export::export(&lab, &folder)),
        LabCommand::Pause { parts } => run_to_end(pause(&lab, &parts)),
        LabCommand::Step { count, output, full } => {
            run_to_end(slow::run_next_paused_actions(&lab, count, output.is_some(), full))
        }
        LabCommand::Resume { parts } => run_to_end(resume(&lab, &parts)),
        LabCommand::Open(args) => run_to_end(open::open(&lab, &args)),
        LabCommand::Close => run_to_end(close(&lab)),
        LabCommand::Add { role, count } => {
            let role = if role == "master" { Role::Master } else { Role::Node };
            run_to_end(resize::add_machines_to_lab(lab, role, count))
        }
        LabCommand::Remove { machines, force } => {
            let machines = find_machines(&machines)?;
            run_to_end(resize::remove(lab, &machines, force))
        }
        LabCommand::Save(args) => run_to_end(states::save(&lab, lock?, &args)),
        LabCommand::Reset(state) => {
            let dir = lab.plan.dir.display();
            eprintln!("skiff: resetting the lab in {dir} with its volumes and accounts");
            run_to_end(states::reset(&lab, lock?, &state.name))
        }
        LabCommand::Vacate(machines) => {
            let machines = find_machines(&machines)?;
            run_to_end(async { guests::vacate(&lab, &machines) })
        }
        LabCommand::Front => front::run(&lab),
        LabCommand::Hollow => run_with_text_log("info", hollow::run(lab)),
        // `skiff lab thaw` resumes the machines that an interrupted `skiff lab save` has left
        // paused. `power::lock_lab` has already done that, so nothing is left to do here.
        LabCommand::Thaw => Ok(()),
        LabCommand::Clean { node } => run_to_end(tear_down_node(&lab, lab.machine(&node)?)),
        LabCommand::CleanGuests { machine } => {
            run_to_end(guests::remove_containers(&lab, lab.machine(&machine)?))
        }
    }?;
    Ok(ExitCode::SUCCESS)
}

/// Whether `command` takes the lab's lock, so that only one such command runs at a time.
fn is_exclusive(command: &LabCommand) -> bool {
    use LabCommand::{Add, Down, Remove, Reset, Save, Start, Thaw, Up, Vacate};
    matches!(
        command,
        Up(_)
            | Start(_)
            | Vacate(_)
            | Add { .. }
            | Remove { .. }
            | Save(_)
            | Reset(_)
            | Thaw
            | Down
    )
}

fn run_to_end(command: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    run_with_text_log(LOG_FILTER, command)
}

/// Creates the lab in `dir` unless it exists, and saves the settings of `skiff lab up` in it.
fn create_or_update_lab(
    dir: &Path,
    program: &Path,
    args: &LabUpArgs,
    flags: &ArgMatches,
) -> anyhow::Result<Lab> {
    preflight::require_nft()?;
    // The defaults of these flags apply only to a new lab.
    let is_given = |flag: &str| flags.value_source(flag) != Some(ValueSource::DefaultValue);
    let masters = is_given("masters").then_some(args.masters);
    let hollow = is_given("hollow").then_some(args.hollow);
    let size = up::grow_to_requested_size(dir, program, masters, args.nodes, hollow)?;

    let mut lab = Lab::create(dir, size, args.docker_socket.as_deref(), program)?;
    without::save_omitted_components_in_lab(&lab, &args.without)?;
    backups::save_backup_flags(&mut lab, flags)?;
    if !args.share.is_empty() {
        lab.share(&args.share)?;
    }
    Ok(lab)
}

fn remove_lab(lab: &Lab) -> anyhow::Result<()> {
    super::down::keep_kubeconfig_of_other_clusters(&lab.plan.dir)?;
    for master in lab.plan.masters() {
        super::down::announce_erasure_of_backups(&lab.plan.data_dir(master));
    }
    lab.remove()?;
    eprintln!(
        "skiff: removed the lab in {} with its volumes; run `unset KUBECONFIG` in shells that used \
         it",
        lab.plan.dir.display()
    );
    for master in lab.plan.masters() {
        super::down::warn_if_store_survived_purge(&lab.plan.data_dir(master));
    }
    Ok(())
}

async fn pause(lab: &Lab, parts: &[String]) -> anyhow::Result<()> {
    slow::pause_or_resume(lab, "pause", parts).await?;
    let advice = "go on with `skiff lab step` or `skiff lab resume`";
    let dir = lab.plan.dir.display();
    skiff_util::console::report_if_piped(&format!("paused the lab in {dir}; {advice}"));
    Ok(())
}

async fn resume(lab: &Lab, parts: &[String]) -> anyhow::Result<()> {
    slow::pause_or_resume(lab, "resume", parts).await?;
    let parts = if parts.is_empty() { "all parts".to_owned() } else { parts.join(", ") };
    eprintln!("skiff: resumed {parts} of the lab in {}", lab.plan.dir.display());
    Ok(())
}

async fn close(lab: &Lab) -> anyhow::Result<()> {
    open::close(lab).await?;
    let dir = lab.plan.dir.display();
    eprintln!("skiff: closed the dashboard and the opened ports of the lab in {dir}");
    Ok(())
}

async fn tear_down_node(lab: &Lab, node: &Machine) -> anyhow::Result<()> {
    let node_namespace = skiff_lab::netns::path(&node.namespace);
    let is_inside =
        skiff_util::files::is_same_place(&node_namespace, Path::new("/proc/self/ns/net"));
    anyhow::ensure!(is_inside, "this command must run in {}'s own network namespace", node.name);
    let data_dir = lab.plan.data_dir(node);
    let docker_socket = lab.plan.docker_socket(node);
    let args = DownArgs { data_dir, docker_socket, purge: false };
    super::down::run_without_summary(args, AfterTeardown::StartsAgain).await
}

/// Looks up the machines that are listed on the command line. Repeated names are ignored.
fn look_up_machines(lab: &Lab, machines: &Machines) -> anyhow::Result<Vec<Machine>> {
    let mut seen = std::collections::BTreeSet::new();
    let names = machines.names.iter().filter(|name| seen.insert(*name));
    names.map(|name| Ok(lab.machine(name)?.clone())).collect()
}
