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

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::parser::ValueSource;
use clap::{ArgMatches, FromArgMatches, Subcommand};
use skiff_lab::{Lab, Machine, Role};

use crate::skiff::args::lab::{API_PORT, AdditionalLabCommand, MASTER_NODES, OUTSIDE, SHARE};
use crate::skiff::args::{DownArgs, LabArgs, LabCommand, Machines};
use crate::skiff::{preflight, run_with_text_log};
use faults::ShutdownKind;

/// The subcommands that take the lab's lock, so that only one of them runs at a time.
const EXCLUSIVE_COMMANDS: [&str; 9] =
    ["up", "start", "vacate", "add", "remove", "save", "reset", "thaw", "down"];

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<ExitCode> {
    preflight::require_root("skiff lab")?;
    let dir = matches.get_one::<PathBuf>("dir").context("--dir is missing")?;
    let program =
        std::env::current_exe().context("cannot find the path of the running skiff binary")?;
    let (command, flags) = matches.subcommand().context("no command given")?;
    if command == "up" {
        skiff_util::files::trusted::create_dir(dir)
            .with_context(|| format!("cannot use the directory {}", dir.display()))?;
    }
    let is_exclusive = EXCLUSIVE_COMMANDS.contains(&command) && dir.is_dir();
    let lock = is_exclusive.then(|| power::lock_lab(dir, &program)).transpose()?;
    if AdditionalLabCommand::has_subcommand(command) {
        let lab = Lab::open(&std::path::absolute(dir)?, &program)?;
        // Hide the store's warnings. `skiff lab reset` opens stores that were copied while their
        // masters were running. The Raft log of such a store looks as it does after a crash, which
        // would cause warnings.
        let log = "warn,raft_engine=error,skiff_store=error";
        run_with_text_log(
            log,
            run_more_command(lab, AdditionalLabCommand::from_arg_matches(matches)?, lock),
        )?;
        return Ok(ExitCode::SUCCESS);
    }
    let args = LabArgs::from_arg_matches(matches)?;
    if let LabCommand::Up { masters, nodes, hollow, docker_socket, ranges, .. } = args.command {
        preflight::require_nft()?;
        let given = |flag, value| {
            (flags.value_source(flag) != Some(ValueSource::DefaultValue)).then_some(value)
        };
        let size = up::grow_to_requested_size(
            dir,
            &program,
            given("masters", masters),
            nodes,
            given("hollow", hollow),
        )?;
        let mut lab = Lab::create(&args.dir, size, docker_socket.as_deref(), &program)?;
        crate::skiff::args::without::save_omitted_components_in_lab(&lab, matches)?;
        backups::save_backup_flags(&mut lab, flags)?;
        if let Some(paths) = flags.get_many::<PathBuf>(SHARE) {
            lab.share(&Vec::from_iter(paths.cloned()))?;
        }
        let outside = flags.get_one::<bool>(OUTSIDE).copied();
        let api_port = flags.get_one::<u16>(API_PORT).copied();
        run_with_text_log(
            "warn",
            up::run(lab, ranges, outside, api_port, flags.get_flag(MASTER_NODES)),
        )?;
        return Ok(ExitCode::SUCCESS);
    }
    if matches!(args.command, LabCommand::Down) && !args.dir.join("lab.json").exists() {
        eprintln!("skiff: there was no lab in {}", dir.display());
        return Ok(ExitCode::SUCCESS);
    }
    let lab = Lab::open(&std::path::absolute(&args.dir)?, &program)?;
    let find_machines = |machines: &Machines| look_up_machines(&lab, machines);
    match args.command {
        LabCommand::Up { .. } => {}
        LabCommand::Status { output } => {
            run_with_text_log("warn", status::print_machine_status(&lab, output.is_some()))?
        }
        LabCommand::Exec { name, command } => {
            return guests::exec_on_machine(&lab, &name, &command);
        }
        LabCommand::Kill(machines) => {
            let way =
                if flags.get_flag("power") { ShutdownKind::Power } else { ShutdownKind::Kill };
            faults::take_down_machines(&lab, &find_machines(&machines)?, way)?
        }
        LabCommand::Stop(machines) => {
            faults::take_down_machines(&lab, &find_machines(&machines)?, ShutdownKind::Stop)?
        }
        LabCommand::Start(machines) => faults::start(&lab, &find_machines(&machines)?)?,
        LabCommand::Partition(machines) => faults::partition(&lab, &find_machines(&machines)?)?,
        LabCommand::Heal => faults::reconnect_partitioned_machines(&lab)?,
        LabCommand::Export { folder, .. } => {
            run_with_text_log("warn", export::export(&lab, &folder))?
        }
        LabCommand::Down => {
            super::down::keep_kubeconfig_of_other_clusters(&lab.plan.dir)?;
            for master in lab.plan.masters() {
                super::down::announce_erasure_of_backups(&lab.plan.data_dir(master));
            }
            lab.remove()?;
            eprintln!(
                "skiff: removed the lab in {} with its volumes; run `unset KUBECONFIG` in shells \
                 that used it",
                lab.plan.dir.display()
            );
            for master in lab.plan.masters() {
                super::down::warn_if_store_survived_purge(&lab.plan.data_dir(master));
            }
        }
        LabCommand::Front => front::run(&lab)?,
        LabCommand::Hollow => run_with_text_log("info", hollow::run(lab))?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn run_more_command(
    lab: Lab,
    command: AdditionalLabCommand,
    lock: Option<File>,
) -> anyhow::Result<()> {
    let lock = lock.as_ref().context(
        "this command needs the lock that keeps other commands from changing the lab, but the \
         lab is not locked",
    );
    let dir = &lab.plan.dir;
    match command {
        AdditionalLabCommand::Pause { parts } => {
            slow::pause_or_resume(&lab, "pause", &parts).await?;
            let advice = "go on with `skiff lab step` or `skiff lab resume`";
            crate::console::report_if_piped(&format!(
                "paused the lab in {}; {advice}",
                dir.display()
            ));
            Ok(())
        }
        AdditionalLabCommand::Step { count, output, full } => {
            slow::run_next_paused_actions(&lab, count, output.is_some(), full).await
        }
        AdditionalLabCommand::Resume { parts } => {
            slow::pause_or_resume(&lab, "resume", &parts).await?;
            let parts = if parts.is_empty() { "all parts".to_owned() } else { parts.join(", ") };
            eprintln!("skiff: resumed {parts} of the lab in {}", dir.display());
            Ok(())
        }
        AdditionalLabCommand::Open(args) => open::open(&lab, &args).await,
        AdditionalLabCommand::Close => {
            open::close(&lab).await?;
            eprintln!(
                "skiff: closed the dashboard and the opened ports of the lab in {}",
                dir.display()
            );
            Ok(())
        }
        AdditionalLabCommand::Add { role, count } => {
            resize::add_machines_to_lab(
                lab,
                if role == "master" { Role::Master } else { Role::Node },
                count,
            )
            .await
        }
        AdditionalLabCommand::Remove { machines, force } => {
            let machines = look_up_machines(&lab, &machines)?;
            resize::remove(lab, &machines, force).await
        }
        AdditionalLabCommand::Save(args) => states::save(&lab, lock?, &args).await,
        AdditionalLabCommand::Reset(state) => {
            eprintln!(
                "skiff: resetting the lab in {} with its volumes and accounts",
                dir.display()
            );
            states::reset(&lab, lock?, &state.name).await
        }
        AdditionalLabCommand::Vacate(machines) => {
            guests::vacate(&lab, &look_up_machines(&lab, &machines)?)
        }
        // `skiff lab thaw` resumes the machines that an interrupted `skiff lab save` has left
        // paused. `power::lock_lab` has already done that, so nothing is left to do here.
        AdditionalLabCommand::Thaw => Ok(()),
        AdditionalLabCommand::Clean { node } => tear_down_node(&lab, lab.machine(&node)?).await,
        AdditionalLabCommand::CleanGuests { machine } => {
            guests::remove_containers(&lab, lab.machine(&machine)?).await
        }
    }
}

async fn tear_down_node(lab: &Lab, node: &Machine) -> anyhow::Result<()> {
    let node_namespace = skiff_lab::netns::path(&node.namespace);
    let is_inside =
        skiff_util::files::is_same_place(&node_namespace, Path::new("/proc/self/ns/net"));
    anyhow::ensure!(is_inside, "this command must run in {}'s own network namespace", node.name);
    let data_dir = lab.plan.data_dir(node);
    let docker_socket = lab.plan.docker_socket(node);
    super::down::run_without_summary(DownArgs { data_dir, docker_socket, purge: false }, true).await
}

/// Looks up the machines that are listed on the command line. Repeated names are ignored.
fn look_up_machines(lab: &Lab, machines: &Machines) -> anyhow::Result<Vec<Machine>> {
    let mut seen = std::collections::BTreeSet::new();
    let names = machines.names.iter().filter(|name| seen.insert(*name));
    names.map(|name| Ok(lab.machine(name)?.clone())).collect()
}
