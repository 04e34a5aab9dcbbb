//! Remembers the data directory that `skiff uninstall` has kept, so that a later
//! `skiff uninstall --purge` can find it.
//!
//! The record of a service is `/etc/skiff/COMMAND.kept`, in the format of the service's settings
//! file. It contains only the data directory and Docker's socket.

use std::path::{Path, PathBuf};

use anyhow::Context;
use skiff_files::{Access, is_same_place};

use super::service::Service;
use super::{files, settings};
use crate::skiff::args::{DATA_DIR, DOCKER_SOCKET};

const SOCKET_VARIABLE: &str = "SKIFF_DOCKER_SOCKET";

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
    pub(super) fn record_as_kept(&self, service: Service) -> anyhow::Result<()> {
        let variables = [
            ("SKIFF_DATA_DIR".to_owned(), self.data_dir.clone()),
            (SOCKET_VARIABLE.to_owned(), self.docker_socket.clone()),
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

fn record_path(service: Service) -> PathBuf {
    service.settings_path().with_extension("kept")
}
