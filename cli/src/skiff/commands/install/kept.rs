//! Remembers the data directory that `skiff uninstall` has kept, so that a later
//! `skiff uninstall --purge` can find it, and `skiff install up` does not take a node's directory
//! for a new cluster.
//!
//! The record of a service is `/etc/skiff/COMMAND.kept`, in the format of the service's settings
//! file. It contains only the data directory, Docker's socket and the flag `--keep-data`.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use skiff_lifecycle::disk;
use skiff_util::files::{Access, is_same_place};

use super::service::Service;
use super::{files, settings};
use crate::skiff::args::{DATA_DIR, DOCKER_SOCKET, UninstallArgs};

const SOCKET_VARIABLE: &str = "SKIFF_DOCKER_SOCKET";
const KEEP_DATA_VARIABLE: &str = "SKIFF_KEEP_DATA";

/// The places where a service has its data and its containers.
pub(super) struct ServiceData {
    pub(super) data_dir: String,
    pub(super) docker_socket: String,
}

impl ServiceData {
    /// Reads the places from a settings file, or from the record of kept data.
    pub(super) fn read(path: &Path) -> anyhow::Result<Self> {
        let text = std::fs::read_to_string(path)
            .with_context(|| format!("cannot read {}", path.display()))?;
        let data_dir = settings::data_dir(&text, DATA_DIR)?;
        let socket = settings::variable_value(&text, SOCKET_VARIABLE);
        Ok(Self { data_dir, docker_socket: socket.unwrap_or_else(|| DOCKER_SOCKET.to_owned()) })
    }

    /// Records that the data of `service` is kept in these places.
    pub(super) fn record_as_kept(
        &self,
        service: Service,
        args: &UninstallArgs,
    ) -> anyhow::Result<()> {
        let variables = [
            ("SKIFF_DATA_DIR".to_owned(), self.data_dir.clone()),
            (SOCKET_VARIABLE.to_owned(), self.docker_socket.clone()),
            (KEEP_DATA_VARIABLE.to_owned(), args.keep_data.to_string()),
        ];
        let text = settings::merge_variables(None, &variables);
        files::write_or_remove_service_file(&record_path(service), Some(&text), Access::Private)
    }
}

/// Returns the paths of the existing records.
pub(super) fn records() -> Vec<PathBuf> {
    Service::ALL.into_iter().map(record_path).filter(|path| path.exists()).collect()
}

/// Removes all records, but none of the data.
pub(super) fn forget_all() -> anyhow::Result<()> {
    for path in records() {
        files::write_or_remove_service_file(&path, None, Access::Private)?;
    }
    Ok(())
}

/// Removes the records of a data directory that has been erased.
pub(crate) fn forget_kept_data(data_dir: &Path) -> anyhow::Result<()> {
    for path in records() {
        let Ok(kept) = ServiceData::read(&path) else { continue };
        let kept_dir = Path::new(&kept.data_dir);
        if kept_dir == data_dir || is_same_place(kept_dir, data_dir) {
            files::write_or_remove_service_file(&path, None, Access::Private)?;
        }
    }
    Ok(())
}

/// Fails if `skiff install up` would create a cluster in `data_dir`, although a plain
/// `skiff uninstall` has kept the volumes of another cluster's node there.
///
/// A user who has passed `--keep-data` knows of these volumes, and may want them in a new cluster.
pub(super) fn check_new_cluster(data_dir: &Path) -> anyhow::Result<()> {
    match std::fs::read_to_string(record_path(Service::Agent)) {
        Ok(record) => check_new_cluster_against(&record, data_dir),
        Err(_) => Ok(()),
    }
}

/// Whether a node has used `data_dir`, but no master has.
pub(super) fn has_only_node(data_dir: &Path) -> bool {
    let has_master = disk::has_cluster(data_dir) || data_dir.join("pki").exists();
    data_dir.join("agent/pki").exists() && !has_master
}

fn check_new_cluster_against(record: &str, data_dir: &Path) -> anyhow::Result<()> {
    let kept_dir = settings::data_dir(record, DATA_DIR)?;
    let is_kept_node = is_same_place(Path::new(&kept_dir), data_dir) && has_only_node(data_dir);
    let keep_data = settings::variable_value(record, KEEP_DATA_VARIABLE);
    if !is_kept_node || keep_data.as_deref() == Some("true") {
        return Ok(());
    }
    let claims = skiff_agent::volume::claims::on_disk(data_dir);
    let flag = skiff_util::advice::DATA_DIR.with(data_dir);
    ensure!(
        claims.is_empty(),
        "{kept_dir} belongs to a node of an existing cluster, and has the volumes of {}, which a \
         new cluster would not know. `skiff install agent --server URL{flag}` brings the node \
         back. To make this machine a master of that cluster, add --join URL --token TOKEN; for a \
         new cluster, give another --data-dir",
        claims.join(", ")
    );
    Ok(())
}

fn record_path(service: Service) -> PathBuf {
    service.settings_path().with_extension("kept")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_cluster_does_not_take_the_volumes_of_an_uninstalled_node() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let plain = format!("SKIFF_DATA_DIR={}\n", dir.display());
        let is_allowed = |record: &str| check_new_cluster_against(record, dir).is_ok();
        std::fs::create_dir_all(dir.join("agent/pki")).unwrap();
        assert!(is_allowed(&plain), "the node has no volume");

        let volume = dir.join("volumes/pvc-00000000-0000-0000-0000-000000000000");
        std::fs::create_dir_all(volume).unwrap();
        assert!(!is_allowed(&plain));
        assert!(is_allowed(&format!("{plain}{KEEP_DATA_VARIABLE}=true\n")));
        assert!(is_allowed("SKIFF_DATA_DIR=/elsewhere\n"));

        std::fs::write(dir.join("store.json"), "{}").unwrap();
        assert!(is_allowed(&plain), "a restore has made the node a master");
    }
}
