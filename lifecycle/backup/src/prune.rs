//! Deletes old generations of backups, but no volume's last copy.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use kube::ResourceExt;
use skiff_api::restore::is_leap;
use skiff_apiserver::scheduled_backups::INCOMPLETE;
use tracing::{info, warn};

use crate::archive::{Archive, path_of};
use crate::catalog::Catalog;
use crate::volumes;

/// Keeps the first `keep` files, as many complete ones, and the newest copy of each volume or claim
/// that is `existing` or was dropped by a restore. Deletes the others.
pub(crate) fn prune(
    files: &mut Vec<PathBuf>,
    keep: u16,
    existing: &HashSet<String>,
    verified: Option<&Path>,
) {
    if files.len() <= keep.into() {
        return;
    }
    let (mut unsaved, mut all, mut complete) = (existing.clone(), 0..keep, 0..keep);
    // Without a new file, a restore may have followed the newest one.
    let mut later = if verified.is_some() { 0 } else { u64::MAX };
    let mut later_written = SystemTime::now();
    files.retain(|path| {
        let is_complete = !path.to_string_lossy().ends_with(INCOMPLETE);
        let is_recent = all.next().is_some() | (is_complete && complete.next().is_some());
        let (file, catalog, mut is_last) = (path.display(), Catalog::open(path).ok(), false);
        let contents =
            catalog.as_ref().and_then(|it| skiff_store::inspect(&path_of(&it.objects)).ok());
        let revision = contents.map_or(later, |contents| contents.revision.0);
        let written = path.metadata().and_then(|it| it.modified()).unwrap_or(later_written);
        let time = later_written.duration_since(written).unwrap_or_default();
        let precedes_restore = is_leap(later.saturating_sub(revision), time);
        (later, later_written) = (revision, written);
        // The files of a dropped volume may be in an older backup. This one stays to tell of it.
        for volume in catalog.iter().filter(|_| precedes_restore).flat_map(|it| &it.volumes) {
            if !existing.contains(&volume.name_any()) {
                unsaved.insert(volume.name_any());
                is_last = true;
            }
        }
        let pruned = Archive::open(path).and_then(|archive| {
            for (name, member) in
                archive.volumes.keys().filter_map(|it| Some((it, archive.files_of(it)?)))
            {
                let claim = catalog.as_ref().and_then(|it| it.volume(name)).map(volumes::argument);
                let names = [name, claim.as_ref().unwrap_or(name)];
                if names.iter().any(|it| unsaved.contains(*it))
                    && (verified == Some(path.as_path()) || member.verify(&|_| {}).is_ok())
                {
                    is_last = true;
                    // No command restores from a file with damaged objects.
                    unsaved.retain(|it| catalog.is_none() || !names.contains(&it));
                }
            }
            match (is_recent, is_last) {
                (true, _) => {}
                (_, true) => info!(%file, "an old backup stays: it has the last copy of a volume"),
                _ => std::fs::remove_file(path)?,
            }
            Ok(())
        });
        if let Err(error) = pruned {
            warn!(%error, %file, "cannot delete an old backup");
        }
        is_recent || is_last
    });
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    fn tar(members: &[(&str, &[u8])]) -> Vec<u8> {
        let mut tar = tar::Builder::new(Vec::new());
        for (name, content) in members {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            tar.append_data(&mut header, name, *content).unwrap();
        }
        tar.into_inner().unwrap()
    }

    #[tokio::test]
    async fn pruning_spares_the_last_intact_copy_of_an_existing_volume() {
        let (dir, store) =
            (tempfile::tempdir().unwrap(), skiff_store::Store::memory().await.unwrap());
        let objects = Vec::from_iter(store.backup().await.unwrap().flat_map(Result::unwrap));
        let (plain, mut files) = (tar(&[("table", b"orders")]), Vec::new());
        flate2::read::GzEncoder::new(&plain[..], flate2::Compression::fast())
            .read_to_end(&mut files)
            .unwrap();
        let generations: [(_, _, &[u8], &[u8], _); 9] = [
            ("new.incomplete", "healthy", &files, &objects, true),
            ("old.incomplete", "healthy", &files, &objects, false),
            ("complete", "healthy", &files, &objects, true),
            ("unwanted", "deleted", &files, &objects, false),
            ("empty", "lost", b"", &objects, false),
            ("decayed", "lost", b"no gzip", &objects, false),
            ("without objects", "lost", &files, b"", true),
            ("last", "lost", &files, &objects, true),
            ("older", "lost", &files, &objects, false),
        ];
        let paths = generations.map(|(name, volume, files, objects, _)| {
            let content =
                tar(&[(&format!("volumes/{volume}.tar.gz"), files), ("objects", objects)]);
            std::fs::write(dir.path().join(name), content).unwrap();
            dir.path().join(name)
        });
        prune(&mut paths.to_vec(), 1, &["healthy".into(), "lost".into()].into(), None);
        assert_eq!(paths.map(|path| path.exists()), generations.map(|one| one.4));
    }
}
