//! `skiff uninstall`: removes Skiff's systemd services, their containers, and the installed files.
//!
//! | Flag | The data directory | A master among several |
//! |---|---|---|
//! | none | is kept | leaves its Raft group |
//! | `--keep-data` | is kept | stays a member, because it is expected back |
//! | `--purge` | is erased | leaves its Raft group |
//!
//! A machine may have two installations of Skiff, such as one from `make install` and one from a
//! package. The user may remove only one of them. The services are then kept if they can run the
//! other installation.

use std::path::Path;

use clap::CommandFactory;
use skiff_util::files::{Access, is_same_place};

use super::super::down::{self, AfterTeardown};
use super::kept::{self, ServiceData};
use super::service::Service;
use super::{
    InstalledService, PACKAGE_PREFIX, choose_installation_prefix, current_binary, files,
    flags_to_arguments, mounts, read_settings, settings, systemd,
};
use crate::skiff::args::{Cli, DATA_DIR, DownArgs, UninstallArgs};
use crate::skiff::preflight;

/// Removes the services and the installed files. If the removal is interrupted, it can be repeated.
pub(crate) async fn run(args: UninstallArgs) -> anyhow::Result<()> {
    let prefix = choose_installation_prefix(args.prefix.clone(), &current_binary()?);
    // Do not remove files below `/usr`, because they belong to a package. The exception is files
    // that `skiff install` has put there. In that case, it has also left a list of the installed
    // paths.
    let prefix = prefix.filter(|dir| {
        !is_same_place(dir, Path::new(PACKAGE_PREFIX)) || files::has_list_of_installed_paths(dir)
    });
    let is_copy_selected = args.prefix.is_some() || prefix.is_none();
    let removed_prefix = prefix.clone().unwrap_or_else(|| PACKAGE_PREFIX.into());
    let mut has_removed = false;
    let mut handed_over = Vec::new();
    let mut kept_dirs = Vec::new();
    let services =
        Vec::from_iter(Service::ALL.into_iter().filter(|service| service.settings_path().exists()));
    if !services.is_empty() {
        preflight::require_root("skiff uninstall")?;
        // The user has installed a service since the last uninstallation. If that service has
        // another data directory, a purge must not also erase the cluster that the user has kept.
        kept::forget_all()?;
    }
    for service in services {
        let has_unit =
            |dir: &Path| dir.join("lib/systemd/system").join(service.unit_name()).exists();
        let service_prefix = systemd::binary_prefix_of(service).await;
        let is_ours = service_prefix.map_or_else(
            || has_unit(&removed_prefix),
            |service_prefix| is_same_place(&service_prefix, &removed_prefix),
        );
        let package = Path::new(PACKAGE_PREFIX);
        if is_copy_selected && !is_ours {
            println!(
                "skiff: {} does not run the copy in {}, so the service is kept",
                service.unit_name(),
                removed_prefix.display()
            );
        } else if is_copy_selected && !is_same_place(&removed_prefix, package) && has_unit(package)
        {
            if systemd::is_running() {
                handed_over.push((service, systemd::read_unit_state(service).await?));
            }
        } else {
            kept_dirs.extend(remove_service(service, &args).await?);
            has_removed = true;
        }
    }
    if args.purge {
        // Read all records first, because a purge removes every record of its directory.
        let records = Vec::from_iter(kept::records().iter().map(|path| ServiceData::read(path)));
        for data in records {
            purge(&data?).await?;
            has_removed = true;
        }
    }
    match prefix {
        Some(prefix) => {
            let removed = files::remove_files(&prefix)?;
            if removed > 0 {
                println!("skiff: removed {removed} files below {}", prefix.display());
                has_removed = true;
            }
        }
        None => {
            let remove = skiff_util::advice::complete("`apt remove skiff`");
            println!(
                "skiff: the programs belong to a package; remove it with a command such as \
                 {remove}"
            );
        }
    }
    if systemd::is_running() {
        systemd::reload_units().await?;
    }
    for (service, state) in handed_over {
        println!("skiff: {} keeps its cluster, and now runs the package", service.unit_name());
        if state.enabled {
            systemd::reenable(service).await?;
        }
        systemd::restore_state(service, state).await?;
    }
    if !has_removed {
        println!("skiff: nothing to remove");
    }
    // The default directory may also have the cluster of a Skiff that ran in a terminal.
    let has_service = Service::ALL.iter().any(|service| service.settings_path().exists());
    let has_other_data =
        !has_service && kept_dirs.is_empty() && preflight::is_data_dir(Path::new(DATA_DIR));
    if has_other_data {
        let start_command = match kept::has_only_node(Path::new(DATA_DIR)) {
            true => "agent --server URL".to_owned(),
            false => "up".to_owned(),
        };
        kept_dirs.push(KeptDir { data_dir: DATA_DIR.to_owned(), start_command });
    }
    let has_program = current_binary()?.exists();
    for kept_dir in &kept_dirs {
        kept_dir.print_advice(has_program);
    }
    Ok(())
}

/// A data directory that remains after the uninstallation.
struct KeptDir {
    data_dir: String,
    /// The arguments of `skiff` that start Skiff with this directory again, without `--data-dir`.
    start_command: String,
}

impl KeptDir {
    /// Tells the user how to use the data again, and how to erase it.
    fn print_advice(&self, has_program: bool) {
        let Self { data_dir, start_command } = self;
        let first = if has_program { "" } else { "with another copy of Skiff, " };
        let skiff = crate::advice::command_to_run_skiff_as_root();
        let flag = skiff_util::advice::DATA_DIR.with(Path::new(data_dir));
        println!(
            "skiff: {data_dir} remains; {first}`{skiff} {start_command}{flag}` uses it again, and \
             `{skiff} down --purge{flag}` erases it, with its volumes and backups"
        );
    }
}

/// Removes a service and its containers. Returns its data directory if the data is kept.
async fn remove_service(service: Service, args: &UninstallArgs) -> anyhow::Result<Option<KeptDir>> {
    let path = service.settings_path();
    let data = ServiceData::read(&path)?;
    let data_dir = Path::new(&data.data_dir);
    let start_command = install_command(service, &read_settings(service)?.unwrap_or_default());

    if args.purge {
        purge(&data).await?;
    } else {
        if !args.keep_data {
            down::leave_group_and_disable_services(data_dir).await?;
        } else if systemd::is_running() {
            systemd::stop_and_disable(service).await?;
        }
        down::run_without_summary(down_args(&data), AfterTeardown::StaysDown).await?;
    }
    systemd::reset_failed_state(service).await;
    mounts::ensure_drop_in(service, None)?;

    let is_kept = !args.purge && preflight::is_data_dir(data_dir);
    // Only warn, because a user must be able to uninstall Skiff from a full disk.
    if is_kept && let Err(error) = data.record_as_kept(service, args) {
        eprintln!("skiff: warning: {error:#}");
    }
    // Remove the settings file last, because a repeated `skiff uninstall` recognizes the service by
    // this file.
    files::write_or_remove_service_file(&path, None, Access::Private)?;
    println!("skiff: removed {}", service.unit_name());
    Ok(is_kept.then_some(KeptDir { data_dir: data.data_dir, start_command }))
}

/// Returns the arguments of `skiff` that install `service` again with the settings `text`, without
/// `--data-dir`. The flags for joining are left out, because the machine has its own credentials.
///
/// With fewer flags, the cluster could lose its etcd or its backups, or listen on more addresses.
fn install_command(service: Service, text: &str) -> String {
    let skiff = Cli::command();
    let subcommand = skiff.find_subcommand(service.command());
    let mut flags = Vec::new();
    for flag in subcommand.into_iter().flat_map(clap::Command::get_arguments) {
        let Some(name) = flag.get_long() else { continue };
        let Some(variable) = flag.get_env() else { continue };
        let Some(value) = settings::variable_value(text, &variable.to_string_lossy()) else {
            continue;
        };
        let is_for_joining =
            InstalledService::REMOVE_JOIN_FLAGS.iter().any(|(join_flag, _)| *join_flag == name);
        if name != "data-dir" && !is_for_joining {
            flags.push((name.to_owned(), value));
        }
    }

    let mut words = vec!["install".to_owned(), service.command().to_owned()];
    let arguments = flags_to_arguments(service.command(), &flags);
    words.extend(arguments.iter().map(skiff_util::advice::quote));
    words.join(" ")
}

/// Erases a data directory, as `skiff down --purge` does.
async fn purge(data: &ServiceData) -> anyhow::Result<()> {
    let data_dir = Path::new(&data.data_dir);
    let had_data = preflight::is_data_dir(data_dir);
    let args = DownArgs { purge: true, ..down_args(data) };
    down::run_without_summary(args, AfterTeardown::StaysDown).await?;
    if had_data && !skiff_util::files::data_dir::holds_store(data_dir) {
        println!("skiff: erased {}, with the cluster's data, volumes and backups", data.data_dir);
    }
    Ok(())
}

fn down_args(data: &ServiceData) -> DownArgs {
    DownArgs {
        data_dir: data.data_dir.clone().into(),
        docker_socket: data.docker_socket.clone().into(),
        purge: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_has_the_settings_but_no_token() {
        let text = "SKIFF_DATA_DIR=/d\nSKIFF_TOKEN=secret\nSKIFF_BACKUP_DIR=\"/my disk\"\n";
        assert_eq!(install_command(Service::Up, text), "install up '--backup-dir=/my disk'");
    }
}
