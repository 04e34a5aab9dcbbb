//! `skiff uninstall`: removes services, what they made, and installed files.

use std::path::Path;

use anyhow::Context;

use super::super::args::{DATA_DIR, DOCKER_SOCKET, DownArgs, UninstallArgs};
use super::super::{down, preflight};
use super::service::Service;
use super::{files, own_program, prefix, settings, systemd};

/// Removes everything. An interrupted removal can be repeated.
pub(in super::super) async fn run(args: UninstallArgs) -> anyhow::Result<()> {
    let mut found = false;
    for service in Service::ALL.into_iter().filter(|service| service.settings().exists()) {
        preflight::need_root("skiff uninstall")?;
        remove_service(service, args.keep_data).await?;
        found = true;
    }
    match prefix(args.prefix, &own_program()?) {
        Some(prefix) => {
            let removed = files::remove_files(&prefix)?;
            if removed > 0 {
                println!("skiff: removed {removed} files below {}", prefix.display());
                found = true;
            }
        }
        None => println!("skiff: the programs belong to a package, such as `apt remove skiff`"),
    }
    if systemd::is_running() {
        systemd::reload().await?;
    }
    if !found {
        println!("skiff: nothing to remove");
    }
    // Only clusters of services are removed without being named.
    if !args.keep_data && preflight::is_data_dir(Path::new(DATA_DIR)) {
        println!("skiff: {DATA_DIR} remains; `skiff down --purge` removes it");
    }
    Ok(())
}

async fn remove_service(service: Service, keep_data: bool) -> anyhow::Result<()> {
    let path = service.settings();
    let text = std::fs::read_to_string(&path)
        .with_context(|| format!("cannot read {}", path.display()))?;
    let data_dir = settings::data_dir(&text, DATA_DIR)?;
    let socket = settings::value_in(&text, "SKIFF_DOCKER_SOCKET");
    if systemd::is_running() {
        systemd::stop(service).await?;
    }
    let down = DownArgs {
        data_dir: data_dir.clone().into(),
        docker_socket: socket.unwrap_or_else(|| DOCKER_SOCKET.to_owned()).into(),
        purge: !keep_data,
    };
    down::run(down).await?;
    // Last, because this file tells that there is something to remove.
    std::fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
    if let Some(dir) = path.parent() {
        // Others may have files there.
        let _ = std::fs::remove_dir(dir);
    }
    let is_kept = keep_data || skiff_files::data_dir::holds_store(Path::new(&data_dir));
    let what = if is_kept { "is kept" } else { "is removed" };
    println!("skiff: removed {}; its data in {data_dir} {what}", service.unit());
    Ok(())
}
