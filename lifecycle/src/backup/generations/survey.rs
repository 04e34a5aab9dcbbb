//! Finds the newest good copy of each volume in a master's generations.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::ResourceExt;
use skiff_api::volume::LOCAL_VOLUMES_DIR;
use skiff_apiserver::scheduled_backups::INCOMPLETE;
use skiff_util::files::room::is_same_disk;

use crate::backup::archive::{Archive, TarMember};
use crate::backup::take::is_on_this_machine;
use crate::backup::volumes::home_among;

/// The content of a master's generations.
#[derive(Default)]
pub(super) struct Copies {
    /// The newest good copy of each volume, by the name of the PersistentVolume.
    pub(super) newest: BTreeMap<String, TarMember>,
    /// The volumes that have had no files since their copy in `newest`, each with the newest
    /// generation that has saved the empty volume.
    pub(super) emptied: BTreeMap<String, PathBuf>,
    /// The generations that contain none of the copies in `newest`.
    pub(super) spare: Vec<PathBuf>,
}

impl Copies {
    /// Reads the generations in `files`, which is sorted newest first. An empty archive counts only
    /// if no generation has files of the volume.
    ///
    /// Each generation was verified when it was written, and reading all data again takes long. So
    /// checksums are checked only in the files for which `needs_check` returns true.
    pub(super) fn find(files: &[PathBuf], needs_check: impl Fn(&Path) -> bool) -> Self {
        let mut with_files = BTreeMap::new();
        let mut empty = BTreeMap::new();
        let mut spare = Vec::new();
        for file in files {
            // No command can restore from a backup without objects.
            let Ok(archive) = Archive::open(file) else { continue };
            if archive.objects_member().is_none() {
                continue;
            }
            for (volume, member) in &archive.volumes {
                if with_files.contains_key(volume)
                    || (needs_check(file) && member.verify_checksum(&|_| {}).is_err())
                {
                    continue;
                }
                let has_files = archive.non_empty_archive_of(volume).is_some();
                let copies = if has_files { &mut with_files } else { &mut empty };
                copies.entry(volume.clone()).or_insert_with(|| member.clone());
            }
            // A generation that was trimmed to its objects is the only record of the volumes that a
            // restore has dropped.
            let is_record =
                archive.volumes.is_empty() && file.to_string_lossy().ends_with(INCOMPLETE);
            if !is_record {
                spare.push(file.clone());
            }
        }
        let mut newest: BTreeMap<String, TarMember> = empty;
        let mut emptied = BTreeMap::new();
        for (volume, member) in with_files {
            if let Some(empty_member) = newest.insert(volume.clone(), member) {
                emptied.insert(volume, empty_member.path);
            }
        }
        spare.retain(|file| newest.values().all(|member| member.path != *file));
        Self { newest, emptied, spare }
    }
}

/// Whether the path `backup` is on another disk than the files of `volume`.
pub(super) fn is_on_other_disk(backup: &Path, volume: &PersistentVolume, nodes: &[Node]) -> bool {
    let Ok(node) = home_among(volume, nodes) else { return true };
    let Some(dir) = node.annotations().get(LOCAL_VOLUMES_DIR).map(Path::new) else {
        return !is_on_this_machine(node);
    };
    // Just after a reboot, the Node of this machine still has the former boot ID.
    let is_here = is_on_this_machine(node) || dir.join(volume.name_any()).exists();
    !is_here || !is_same_disk(backup, dir)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skiff_api::volume::{HOME, PROVISIONED_BY, SHARED_PROVISIONER};

    use super::*;
    use crate::backup::testing::TestBackup;

    #[tokio::test]
    async fn an_empty_or_damaged_archive_does_not_displace_an_older_copy() {
        let dir = tempfile::tempdir().unwrap();
        let files = ["friday.incomplete", "thursday", "wednesday"].map(|day| dir.path().join(day));
        let with_db = || TestBackup::default().with_volume("db", 10);
        let friday = with_db().with_raw_volume("inbox", b"").with_raw_volume("new", b"");
        friday.write(&files[0]).await;
        with_db().with_raw_volume("inbox", b"no gzip").write(&files[1]).await;
        with_db().with_volume("inbox", 10).write(&files[2]).await;

        let copies = Copies::find(&files, |_| true);

        assert_eq!(copies.newest["db"].path, files[0]);
        assert_eq!(copies.newest["new"].path, files[0]);
        assert_eq!(copies.newest["inbox"].path, files[2]);
        assert_eq!(copies.emptied, BTreeMap::from([("inbox".to_owned(), files[0].clone())]));
        assert_eq!(copies.spare, files[1..2]);
    }

    #[test]
    fn a_node_with_a_stale_boot_id_is_recognized_by_its_volume() {
        let dir = tempfile::tempdir().unwrap();
        let annotations = json!({PROVISIONED_BY: SHARED_PROVISIONER, HOME: "node"});
        let volume = json!({"metadata": {"name": "db", "annotations": annotations}});
        let volume: PersistentVolume = serde_json::from_value(volume).unwrap();
        let annotations = json!({LOCAL_VOLUMES_DIR: dir.path()});
        let node = json!({"metadata": {"name": "node", "annotations": annotations}});
        let nodes: [Node; 1] = [serde_json::from_value(node).unwrap()];
        let backup = dir.path().join("backup");

        assert!(is_on_other_disk(&backup, &volume, &nodes), "another machine");
        std::fs::create_dir(dir.path().join("db")).unwrap();
        assert!(!is_on_other_disk(&backup, &volume, &nodes));
        assert!(is_on_other_disk(Path::new("/proc/backup"), &volume, &nodes));
    }
}
