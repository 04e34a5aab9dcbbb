//! Makes a systemd service wait until the disks with its data are mounted.
//!
//! The unit file lists only the default data directory. A systemd drop-in file adds any other data
//! directory. It also adds the targets of symbolic links, because systemd does not follow links.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use skiff_util::files::Access;

use super::files::write_or_remove_service_file;
use super::service::Service;
use crate::skiff::args::DATA_DIR;

/// Writes the drop-in file that makes a service wait for the mounts of `data_dir`. Removes the file
/// if it is not needed, or if `data_dir` is `None`. Returns whether the file has changed.
pub(super) fn ensure_drop_in(service: Service, data_dir: Option<&Path>) -> anyhow::Result<bool> {
    let dir = Path::new("/etc/systemd/system").join(format!("{}.d", service.unit_name()));
    let path = dir.join("skiff-mounts.conf");
    let desired = data_dir.and_then(drop_in_text);
    if fs::read_to_string(&path).ok() == desired {
        return Ok(false);
    }
    write_or_remove_service_file(&path, desired.as_deref(), Access::Public)?;
    Ok(true)
}

fn drop_in_text(data_dir: &Path) -> Option<String> {
    let mut paths = BTreeSet::new();
    for path in [data_dir.to_owned(), data_dir.join("store"), data_dir.join("volumes")] {
        // `path` may be a symbolic link to another disk, so add the link's target, too.
        // `canonicalize` fails while that disk is not mounted. In that case, read the target from
        // the link itself.
        paths.extend(path.canonicalize().or_else(|_| path.read_link()));
        paths.insert(path);
    }
    paths.retain(|path| path.is_absolute() && !path.starts_with(DATA_DIR));
    let lines = String::from_iter(paths.iter().map(|path| {
        let path = path.display().to_string();
        let quoted = path.replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%");
        format!("RequiresMountsFor=\"{quoted}\"\n")
    }));
    (!lines.is_empty()).then(|| format!("# Written by `skiff install`.\n[Unit]\n{lines}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_targets_of_links_are_required_too() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/mnt/100% full", dir.path().join("volumes")).unwrap();
        let text = drop_in_text(dir.path()).unwrap();
        for path in [Path::new("/mnt/100%% full"), dir.path(), &dir.path().join("volumes")] {
            assert!(text.contains(&format!("\nRequiresMountsFor={path:?}\n")), "{text}");
        }
    }
}
