//! Reads a file from a container, and measures the container's files on the disk.

use std::path::Path;

use bollard::query_parameters as query;
use futures::StreamExt;

use super::archive::{self, ArchiveEntry};
use super::errors::to_runtime_error;
use crate::runtime::{DiskUse, Result, RuntimeError};
use crate::tree_size::TreeSize;

/// The maximum number of bytes to read for one file. The limit is needed because an image can
/// contain files of any size.
const MAX_FILE_BYTES: usize = 1 << 20;
/// The maximum number of symbolic links that are followed to reach a file.
const MAX_SYMLINKS: usize = 8;

pub(super) async fn read_container_file(
    client: bollard::Docker,
    id: &str,
    path: &str,
) -> Result<Option<Vec<u8>>> {
    let mut path = path.to_owned();
    for _ in 0..MAX_SYMLINKS {
        let options = query::DownloadFromContainerOptionsBuilder::new().path(&path).build();
        let mut pieces = Box::pin(client.download_from_container(id, Some(options)));
        let mut tar = Vec::new();
        while let Some(piece) = pieces.next().await {
            match piece.map_err(to_runtime_error) {
                Ok(piece) => tar.extend_from_slice(&piece),
                Err(RuntimeError::NotFound(_)) => return Ok(None),
                Err(error) => return Err(error),
            }
            if tar.len() > MAX_FILE_BYTES {
                return Err(RuntimeError::Refused(format!(
                    "the file {path} in the image is too large"
                )));
            }
        }
        match archive::read_first_entry(&tar, &path) {
            ArchiveEntry::File(bytes) => return Ok(Some(bytes)),
            ArchiveEntry::Link(target) => path = target,
            ArchiveEntry::Other => return Ok(None),
        }
    }
    Ok(None)
}

pub(super) async fn measure_disk_use(client: bollard::Docker, id: &str) -> Result<DiskUse> {
    let options = query::InspectContainerOptionsBuilder::new().size(true).build();
    let response = client.inspect_container(id, Some(options)).await;
    let response = response.map_err(to_runtime_error)?;
    let log = response.log_path.unwrap_or_default();
    // Measure the container's log files. A missing or unreadable log counts as 0 bytes.
    let log_bytes =
        tokio::task::spawn_blocking(move || log_files_size(Path::new(&log)).map(|size| size.bytes));
    // Measure the container's writable layer in two ways: count the disk blocks of its directory,
    // and read the size that Docker reports as `SizeRw`.
    //
    // `SizeRw` does not include volumes, and is -1 after an error. Its meaning depends on Docker's
    // storage. The containerd image store counts disk blocks. `overlay2` adds up file lengths,
    // which include the holes in sparse files.
    let upper_dir = response.graph_driver.and_then(|mut driver| driver.data.remove("UpperDir"));
    let blocks = tokio::task::spawn_blocking(move || {
        Some(TreeSize::measure(Path::new(&upper_dir?)).ok()?.bytes)
    });
    let blocks = blocks.await.ok().flatten();
    let size_from_docker = response.size_rw.and_then(|bytes| u64::try_from(bytes).ok());
    Ok(DiskUse {
        // The counted disk blocks and Docker's `SizeRw` can differ. Use the lower value, so that no
        // pod is evicted only because of how its files were measured.
        layer_bytes: blocks.into_iter().chain(size_from_docker).min().unwrap_or_default(),
        log_bytes: log_bytes.await.ok().and_then(std::io::Result::ok).unwrap_or_default(),
    })
}

/// Returns the path of a container's log file, relative to Docker's directory for containers.
pub(crate) fn log_file_of(id: &str) -> String {
    format!("{id}/{id}-json.log")
}

/// Returns the total size of a log file and its rotated files, whose names are the log's name plus
/// a suffix.
pub(crate) fn log_files_size(log: &Path) -> std::io::Result<TreeSize> {
    let mut size = TreeSize::default();
    let Some(dir) = log.parent() else { return Ok(size) };
    let Some(name) = log.file_name() else { return Ok(size) };
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().as_encoded_bytes().starts_with(name.as_encoded_bytes()) {
            size.bytes += entry.metadata()?.len();
            size.files += 1;
        }
    }
    Ok(size)
}
