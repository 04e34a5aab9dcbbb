//! `skiff uninstall`: removes Skiff's systemd services, everything that they created, and the
//! installed files.
//!
//! A machine may have two installations of Skiff, such as one from `make install` and one from a
//! package. The user may remove only one of them. The services are then kept if they can run the
//! other installation.

use std::path::Path;

use anyhow::Context;
use skiff_files::{Access, is_same_place};

use super::super::down;
use super::service::Service;
use super::{
    PACKAGE_PREFIX, choose_installation_prefix, current_binary, files, mounts, settings, systemd,
};
use crate::skiff::args::{DATA_DIR, DOCKER_SOCKET, DownArgs, UninstallArgs};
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
    for service in Service::ALL.into_iter().filter(|service| service.settings_path().exists()) {
        preflight::require_root("skiff uninstall")?;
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
            remove_service(service, args.keep_data).await?;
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
            let remove = skiff_advice::complete("`apt remove skiff`");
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
    // Only the data of installed services is erased automatically. If other data remains in the
    // default directory, tell the user how to erase it.
    let has_service = Service::ALL.iter().any(|service| service.settings_path().exists());
    if !args.keep_data && !has_service && preflight::is_data_dir(Path::new(DATA_DIR)) {
        let first = if current_binary()?.exists() { "" } else { "with another copy of Skiff, " };
        let skiff = crate::advice::command_to_run_skiff_as_root();
        let flag = skiff_advice::DATA_DIR.with(Path::new(DATA_DIR));
        println!(
            "skiff: {DATA_DIR} remains; {first}`{skiff} down --purge{flag}` erases it, with its \
             volumes"
        );
    }
    Ok(())
}

async fn remove_service(service: Service, keep_data: bool) -> anyhow::Result<()> {
    let path = service.settings_path();
    let text = std::fs::read_to_string(&path)
        .with_context(|| format!("cannot read {}", path.display()))?;
    let data_dir = settings::data_dir(&text, DATA_DIR)?;
    let socket = settings::variable_value(&text, "SKIFF_DOCKER_SOCKET");
    // With `--keep-data`, stop the systemd service now. Otherwise leave it running, so that a
    // master can first leave its Raft group. The purge below then stops the service.
    if systemd::is_running() && keep_data {
        systemd::stop_and_disable(service).await?;
    }
    let down = DownArgs {
        data_dir: data_dir.clone().into(),
        docker_socket: socket.unwrap_or_else(|| DOCKER_SOCKET.to_owned()).into(),
        purge: !keep_data,
    };
    down::run_without_summary(down, false).await?;
    systemd::reset_failed_state(service).await;
    mounts::ensure_drop_in(service, None)?;
    // Remove the settings file last, because a repeated `skiff uninstall` recognizes the service by
    // this file.
    files::write_or_remove_service_file(&path, None, Access::Private)?;
    let is_kept = keep_data || skiff_files::data_dir::holds_store(Path::new(&data_dir));
    let what = if is_kept { "is kept" } else { "is removed" };
    println!("skiff: removed {}; its data in {data_dir} {what}", service.unit_name());
    Ok(())
}
