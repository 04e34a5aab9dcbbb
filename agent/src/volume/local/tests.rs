//! Tests of the volumes that Skiff provisions on a node. They use real loop devices.

use std::os::unix::fs::{MetadataExt, symlink};
use std::process::Command;

use super::*;

const MIB: u64 = 1 << 20;

/// A temporary data directory, and one volume in it that does not exist yet.
struct TestNode {
    dir: tempfile::TempDir,
    volume: StoredVolume,
}

impl TestNode {
    fn new() -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let name = "pvc-01234567-89ab-cdef-0123-456789abcdef";
        let volume = StoredVolume::from_name(name, &dir.path().join("volumes")).unwrap();
        (!skiff_test_needs::skipped(skiff_test_needs::ROOT)).then_some(Self { dir, volume })
    }

    fn volumes_dir(&self) -> PathBuf {
        self.dir.path().join("volumes")
    }

    fn write_big_file(&self, mib: usize) -> Result<(), ErrorKind> {
        fs::write(self.volume.path().join("big"), vec![1_u8; mib << 20])
            .map_err(|error| error.kind())
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        unmount_all(&self.volumes_dir());
    }
}

fn entry_names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

#[test]
fn a_limit_holds_and_grows() {
    let Some(node) = TestNode::new() else { return };
    let path = node.volume.open_or_create(Some(16 * MIB)).unwrap();
    assert_eq!(
        (entry_names(&path).len(), path.metadata().unwrap().mode() & 0o777),
        (0, NEW_VOLUME_MODE)
    );
    assert_eq!(node.write_big_file(17), Err(ErrorKind::StorageFull));
    assert_eq!(node.volume.create_or_expand(1 << 60).unwrap_err().kind(), ErrorKind::StorageFull);

    // A volume that is in use grows only if the kernel permits that. Otherwise it grows when the
    // next pod opens it.
    let markers = node.dir.path().join("pods/u/set-up");
    fs::create_dir_all(&markers).unwrap();
    symlink(&path, markers.join("data")).unwrap();
    if let Err(error) = node.volume.create_or_expand(32 * MIB) {
        assert_eq!(error.kind(), ErrorKind::ResourceBusy, "{error}");
        fs::remove_file(markers.join("data")).unwrap();
        node.volume.open_or_create(Some(32 * MIB)).unwrap();
    }
    assert_eq!(
        (node.write_big_file(33), node.write_big_file(17)),
        (Err(ErrorKind::StorageFull), Ok(()))
    );
    node.volume.create_or_expand(16 * MIB).unwrap();
    assert_eq!(node.volume.loop_file().size().unwrap(), Some(32 * MIB), "never shrinks");
    assert_eq!(entry_names(&path), ["big"]);
}

#[test]
fn content_is_replaced_whole_or_not_at_all() {
    for limit in [None, Some(16 * MIB)] {
        let Some(node) = TestNode::new() else { return };
        assert_eq!(node.volume.find_and_mount().unwrap(), None);
        for (file, commits, expected) in [("a", true, "a"), ("b", false, "a"), ("c", true, "c")] {
            let staged = node.volume.stage_new_content(limit).unwrap();
            fs::write(staged.path().join(file), "").unwrap();
            assert!(node.volume.stage_new_content(limit).is_err() && node.volume.remove().is_err());
            if commits {
                staged.commit().unwrap();
            }
            assert_eq!(entry_names(node.volume.path()), [expected], "{limit:?}");
        }
        node.volume.remove().unwrap();
        assert_eq!(entry_names(&node.volumes_dir()), [""; 0]);
    }
}

#[test]
fn a_restart_mounts_again_and_never_shows_an_empty_volume() {
    let Some(node) = TestNode::new() else { return };
    let path = node.volume.open_or_create(Some(16 * MIB)).unwrap();
    node.write_big_file(1).unwrap();
    node.volume.loop_file_for_new_content().create(16 * MIB, NEW_VOLUME_MODE).unwrap();
    assert!(Command::new("umount").arg(&path).status().unwrap().success());
    recover_after_restart(&node.volumes_dir());
    assert_eq!(entry_names(&path), ["big"]);
    assert_eq!(unmount_all(&node.volumes_dir()), [""; 0]);
    assert_eq!(entry_names(&node.volumes_dir()).len(), 1, "only the file stays");

    skiff_util::files::replace(
        &node.volume.loop_file().file,
        b"damaged",
        skiff_util::files::Access::Private,
    )
    .unwrap();
    fs::create_dir(&path).unwrap();
    assert!(node.volume.open_or_create(None).is_err() && !path.exists());
}

#[test]
fn a_volume_that_has_left_is_not_created_again() {
    for limit in [None, Some(16 * MIB)] {
        let Some(node) = TestNode::new() else { return };
        node.volume.open_or_create(limit).unwrap();
        node.volume.remove_volume_moved_to("b").unwrap();
        recover_after_restart(&node.volumes_dir());
        assert!(
            node.volume.open_or_create(limit).unwrap_err().to_string().contains("--to b --adopt")
        );
        node.volume.stage_new_content(limit).unwrap().commit().unwrap();
        node.volume.open_or_create(limit).unwrap();
        assert!(!node.volume.path_of_moved_away_marker().exists());
    }
}

#[test]
fn a_limit_hides_no_files() {
    let Some(node) = TestNode::new() else { return };
    node.volume.open_or_create(None).unwrap();
    node.write_big_file(1).unwrap();
    assert!(node.volume.open_or_create(Some(16 * MIB)).is_err());
    assert_eq!(entry_names(node.volume.path()), ["big"]);
}

#[test]
fn a_lost_volume_is_neither_created_again_nor_empty() {
    for (limit, expected) in [
        (None, ExpectedVolumeStorage::Directory),
        (Some(16 * MIB), ExpectedVolumeStorage::LoopFile),
    ] {
        let Some(node) = TestNode::new() else { return };
        assert_eq!(node.volume.content_dir().unwrap(), None, "never used");
        let lost = StoredVolume { expected, ..node.volume.clone() };
        if limit.is_some() {
            fs::create_dir_all(lost.path()).unwrap();
        }
        for error in [
            lost.content_dir().err(),
            lost.open_or_create(limit).err(),
            lost.create_or_expand(32 * MIB).err(),
        ] {
            assert!(error.unwrap().to_string().contains("volume import"));
        }
        assert_eq!(list_volume_names(&node.volumes_dir()).unwrap().len(), 0);
        lost.remove().unwrap();
        lost.stage_new_content(limit).unwrap().commit().unwrap();
        lost.open_or_create(limit).unwrap();
        assert_eq!(Vec::from_iter(list_volume_names(&node.volumes_dir()).unwrap()), [lost.name()]);
    }
}

#[test]
fn a_volume_without_free_inodes_grows() {
    for is_marked_faulty in [false, true] {
        let Some(node) = TestNode::new() else { return };
        let path = node.volume.open_or_create(Some(16 * MIB)).unwrap();
        let disk = node.volume.loop_file();
        assert!((0..9000).any(|count| File::create(path.join(count.to_string())).is_err()));
        if is_marked_faulty {
            disk.unmount().unwrap();
            let forced = Command::new("/sbin/e2fsck").arg("-fp").arg(&disk.file).output().unwrap();
            assert_eq!(forced.status.code(), Some(4));
        }
        node.volume.create_or_expand(200 * MIB).unwrap();
        assert_eq!(node.write_big_file(1), Ok(()), "{is_marked_faulty}");
    }
}

#[test]
fn a_mount_reserves_trimmed_space_again() {
    let Some(node) = TestNode::new() else { return };
    let path = node.volume.open_or_create(Some(16 * MIB)).unwrap();
    let disk = node.volume.loop_file();
    assert!(Command::new("/sbin/fstrim").arg(&path).status().unwrap().success());
    disk.unmount().unwrap();
    disk.mount().unwrap();
    assert!(disk.file.metadata().unwrap().blocks() * 512 >= 16 * MIB);
}

#[test]
fn new_content_of_a_linked_volume_stays_on_its_disk() {
    let [data, disk] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let volume = StoredVolume::from_name("v", data.path()).unwrap();
    let target = disk.path().join("photos");
    fs::create_dir_all(target.join("old")).unwrap();
    std::os::unix::fs::symlink(&target, volume.path()).unwrap();
    let staged = volume.stage_new_content(None).unwrap();
    fs::write(staged.path().join("new"), "").unwrap();
    staged.commit().unwrap();
    assert!(volume.path().is_symlink());
    assert_eq!([entry_names(disk.path()), entry_names(&target)], [["photos"], ["new"]]);
}
