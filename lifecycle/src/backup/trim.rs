//! Makes an old backup smaller. An old backup is kept if it has the only remaining copy of some
//! volume. This module removes all other volumes from such a backup.
//!
//! The result is an ordinary backup that lacks some volumes, so its name ends with `.incomplete`.
//! The backup keeps its API objects, because `skiff restore --volume` needs them to create a
//! deleted claim again. After a crash at any step, the file still has the objects and the needed
//! volumes.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate};
use skiff_apiserver::scheduled_backups::INCOMPLETE;
use skiff_util::files::output::{Output, readable};
use skiff_util::files::room::Thresholds;

use crate::backup::archive::{
    Archive, BLOCK_SIZE, OBJECTS_MEMBER, REMOVED_MEMBER, TarMember, volume_member_name,
};
use crate::backup::writer::is_out_of_room;

/// Removes all volumes except those in `kept` from the backup at `path`. The file's name gets the
/// suffix `.incomplete`, and `path` is updated to the new name.
pub(crate) fn trim_backup(
    path: &mut PathBuf,
    kept: &BTreeSet<String>,
    thresholds: &Thresholds,
) -> io::Result<()> {
    // Stop if the backup has nothing left to remove. An earlier run may have had no room to copy
    // the file. It then only erased the data of the unneeded volumes, and left their tar entries.
    // Such a file is processed again, so that it becomes compact as soon as there is room.
    let archive = Archive::open(path)?;
    let has_only_kept_volumes = archive.volumes.keys().all(|volume| kept.contains(volume));
    if has_only_kept_volumes && archive.removed.is_empty() {
        return Ok(());
    }

    // Rename the file before any volume is removed, so that an incomplete backup never has the name
    // of a complete backup.
    if !path.to_string_lossy().ends_with(INCOMPLETE) {
        let mut new_path = path.clone();
        new_path.as_mut_os_string().push(INCOMPLETE);
        skiff_util::files::rename(path, &new_path)?;
        *path = new_path;
    }

    let archive = Archive::open(path)?;
    match replace_backup_with_smaller_copy(path, &archive, kept, thresholds) {
        // The disk may have no room for a smaller copy of the backup, because the needed volume is
        // often very large. In that case, free the space of the other volumes inside the existing
        // file.
        Err(error) if is_out_of_room(&error) => {
            erase_unneeded_volumes_without_copying(path, &archive, kept)
        }
        result => result,
    }
}

/// Copies the volumes that `kept` lists, and the API objects, into a new file. Then replaces the
/// old backup with that file.
fn replace_backup_with_smaller_copy(
    path: &Path,
    archive: &Archive,
    kept: &BTreeSet<String>,
    thresholds: &Thresholds,
) -> io::Result<()> {
    let mut members: Vec<(String, &TarMember)> = Vec::new();
    for (volume, member) in &archive.volumes {
        if kept.contains(volume) {
            members.push((volume_member_name(volume), member));
        }
    }
    members.extend(archive.objects_member().map(|member| (OBJECTS_MEMBER.to_owned(), member)));
    let room = thresholds.room(path)?;
    room.check(members.iter().map(|(_, member)| member.length).sum())?;

    let original = path.metadata()?;
    let output = Output::open(path)?;
    let part = output.part()?;
    let mut tar = tar::Builder::new(room.guard(part.as_file()));
    for (name, member) in members {
        let mut header = tar::Header::new_gnu();
        header.set_metadata(&original);
        header.set_size(member.length);
        tar.append_data(&mut header, name, member.open()?)?;
    }
    tar.into_inner()?.flush()?;

    // Give the new file the modification time of the old backup. The code that deletes old backups
    // needs this time to detect whether the cluster was restored between two backups.
    part.as_file().set_modified(original.modified()?)?;
    part.as_file().sync_all()?;
    for member in Archive::open(readable(&part))?.volumes.values() {
        member.verify_checksum(&|_| {})?;
    }
    output.publish(part)
}

/// Frees the disk space of all volumes that are not in `kept`, without copying the backup. The file
/// keeps its length, but becomes a sparse file. Some file systems, such as FAT, do not support
/// sparse files.
fn erase_unneeded_volumes_without_copying(
    path: &Path,
    archive: &Archive,
    kept: &BTreeSet<String>,
) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let original = file.metadata()?;
    if original.nlink() > 1 {
        return Err(io::Error::other(
            "the backup has another hard link, and the disk has no room for a copy; removing \
             volumes from the file itself would also remove them under its other name",
        ));
    }

    let free_members = || {
        // Test whether the file system can free the disk space of a range inside a file ("punch a
        // hole"). The test uses a range after the end of the file, so it changes no data.
        punch_hole(&file, original.len(), BLOCK_SIZE)?;
        for (volume, member) in &archive.volumes {
            if !kept.contains(volume) {
                mark_tar_entry_as_removed(&file, volume, member)?;
            }
        }
        // The tar entries of the unneeded volumes have just been renamed. Sync these changes to
        // disk before erasing the entries' data. Otherwise, a restore after a crash could read
        // erased data as a volume.
        file.sync_data()?;
        let removed = Archive::open(path)?.removed;
        removed.iter().try_for_each(|member| punch_hole(&file, member.start, member.length))
    };
    let freed = free_members();
    file.set_modified(original.modified()?)?;
    freed
}

/// Renames the tar entry that contains `volume` in the backup file to [`REMOVED_MEMBER`], so that
/// restores ignore the entry.
fn mark_tar_entry_as_removed(file: &File, volume: &str, member: &TarMember) -> io::Result<()> {
    let header_start = member.start - BLOCK_SIZE;
    let mut header = tar::Header::new_gnu();
    file.read_exact_at(header.as_mut_bytes(), header_start)?;
    // This function renames a tar entry by overwriting its header. But tar stores a very long name
    // outside the header, so leave an entry with such a name as it is.
    if *header.path_bytes() != *volume_member_name(volume).as_bytes() {
        return Ok(());
    }

    header.as_old_mut().name.fill(0);
    header.set_path(REMOVED_MEMBER)?;
    header.set_cksum();
    file.write_all_at(header.as_bytes(), header_start)
}

/// Frees the disk space of a range of bytes in the file. Reading the range then returns zeros.
fn punch_hole(file: &File, start: u64, length: u64) -> io::Result<()> {
    if length > 0 {
        fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, start, length)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;
    use crate::backup::testing::{TestBackup, volume_names};

    const MIB: usize = 1 << 20;

    #[tokio::test]
    async fn only_the_last_copies_stay_even_without_room_for_a_second_file() {
        let dir = tempfile::tempdir().unwrap();
        let full_disk = Thresholds::default().with(dir.path(), u64::MAX / 2);
        let written = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let kept = BTreeSet::from(["films".to_owned()]);

        for (name, thresholds) in [("roomy", Thresholds::default()), ("full", full_disk)] {
            let mut path = dir.path().join(name);
            let generation =
                TestBackup::default().with_volume("db", 4 * MIB).with_volume("films", 2 * MIB);
            generation.write(&path).await;
            File::open(&path).unwrap().set_modified(written).unwrap();

            // Trim twice. The second call must leave the same result.
            for _ in 0..2 {
                trim_backup(&mut path, &kept, &thresholds).unwrap();
                assert_eq!(path, dir.path().join(format!("{name}.incomplete")));
                assert_eq!(volume_names(&path), ["films"], "{name}");
                let catalog = crate::backup::Catalog::open(&path).unwrap();
                catalog.archive.volumes["films"].verify_checksum(&|_| {}).unwrap();
                assert!(!catalog.archive.has_gap, "{name}");

                let metadata = path.metadata().unwrap();
                assert_eq!(metadata.modified().unwrap(), written, "{name}");
                assert!(metadata.blocks() * 512 < 3 * MIB as u64, "{name}");
            }

            trim_backup(&mut path, &kept, &Thresholds::default()).unwrap();
            assert!(path.metadata().unwrap().len() < 3 * MIB as u64, "{name}: there is room now");
        }
        assert_eq!(dir.path().read_dir().unwrap().count(), 2);
    }
}
