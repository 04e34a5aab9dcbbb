//! Makes a service wait for the disks of its data.
//!
//! The unit names the default data directory. A drop-in names any other, and the targets of
//! links, which systemd does not follow.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use skiff_files::Access;

use super::files::write_or_remove;
use super::service::Service;
use crate::skiff::args::DATA_DIR;

/// Writes or removes the drop-in of a service with this data directory, or with none. Returns
/// whether it has changed.
pub(super) fn ensure_drop_in(service: Service, data_dir: Option<&Path>) -> anyhow::Result<bool> {
    let dir = Path::new("/etc/systemd/system").join(format!("{}.d", service.unit_name()));
    let path = dir.join("skiff-mounts.conf");
    let desired = data_dir.and_then(drop_in_text);
    if fs::read_to_string(&path).ok() == desired {
        return Ok(false);
    }
    write_or_remove(&path, desired.as_deref(), Access::Public)?;
    Ok(true)
}

fn drop_in_text(data_dir: &Path) -> Option<String> {
    let mut paths = BTreeSet::new();
    for path in [data_dir.to_owned(), data_dir.join("store"), data_dir.join("volumes")] {
        // A link leads nowhere while its disk is not mounted.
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
