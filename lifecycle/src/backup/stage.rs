//! Verifies a backup, and prepares (*stages*) its volumes for a cluster restore.
//!
//! The nodes cannot receive files until the restored cluster runs. So the saved files of each
//! volume are first put into `store/volumes.new` in the master's data directory. The master later
//! sends them from there to the volume's node. Each volume has one of these files:
//!
//! | file | meaning |
//! |---|---|
//! | `NAME.tar.gz` | A copy of the volume's archive from the backup. |
//! | `NAME.link` | A symbolic link to the backup file. It is used if the disk has no room for copies. |
//! | `NAME.damaged` | An empty file, which says that the volume's archive is damaged. The volume must be restored from another backup, unless it still has files on its node. |

use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use skiff_util::files::progress::{Progress, size};
use skiff_util::files::room::Thresholds;

use crate::backup::archive::{Archive, SUFFIX, TarMember, has_volumes, proc_fd_path};
use crate::backup::catalog::Catalog;

const LINK_SUFFIX: &str = ".link";
const DAMAGED_SUFFIX: &str = ".damaged";
const SUFFIXES: [&str; 3] = [SUFFIX, LINK_SUFFIX, DAMAGED_SUFFIX];

/// A backup, with or without volumes, whose checksums have been checked. Its API objects are
/// intact, but the archives of its volumes may be damaged.
pub(crate) struct Verified {
    file: PathBuf,
    objects: PathBuf,
    /// Keeps the file with the backup's API objects open, so that the path in `objects` stays
    /// valid.
    _catalog: Catalog,
    /// The name and the archive of each volume. The archive is `None` if it is damaged.
    volumes: Vec<(String, Option<TarMember>)>,
    unpacked_bytes: u64,
    warnings: Vec<String>,
}

impl Verified {
    /// Reads and verifies the whole backup file. This changes nothing on disk.
    pub(crate) fn open(file: &Path) -> anyhow::Result<Self> {
        let file = file.canonicalize()?;
        let catalog = Catalog::open(&file)?;
        let progress = Progress::on_terminal(
            catalog.archive.volumes.values().map(|member| member.length).sum(),
        );
        let mut volumes = Vec::new();
        let mut warnings = Vec::new();
        let mut without_files = Vec::new();
        let mut bytes_read = 0;
        let mut unpacked_bytes = 0;

        // Ignore the volumes that are not stored on a node, because Skiff does not back up their
        // files.
        let mut rows = catalog.rows();
        rows.retain(|row| row.node.is_some());
        if !has_volumes(&file) {
            let claims: Vec<String> = rows.drain(..).map(|row| row.name).collect();
            warnings.extend(warning_about_plain_backup(&claims));
        }
        for row in rows {
            let name = row.name;
            let volume = row.volume.unwrap_or_default();
            let member = catalog.archive.volumes.get(&volume);
            let show_progress = |bytes| progress.show(bytes_read + bytes);
            let size = member.and_then(|member| member.verify_checksum(&show_progress).ok());
            bytes_read += row.bytes.unwrap_or(0);
            unpacked_bytes += size.unwrap_or(0);

            let intact = member.filter(|_| size.is_some());
            let is_saved = member.is_some() || catalog.archive.has_gap;
            match intact {
                Some(member) if member.has_files()? => {}
                Some(_) => without_files.push(name),
                None => {
                    let state = if is_saved { "damaged" } else { "not" };
                    warnings.push(format!(
                        "the files of {name} are {state} in this backup; if the volume's node \
                         has lost them, use another backup: \
                         `skiff restore BACKUP --volume {name}`"
                    ));
                }
            }
            if is_saved {
                volumes.push((volume, intact.cloned()));
            }
        }
        if !without_files.is_empty() {
            warnings.push(format!(
                "this backup brings no files for {}, because the saved copies are empty; if you \
                 expected files, take an older backup: `skiff restore BACKUP --volume \
                 NAMESPACE/CLAIM`",
                without_files.join(", ")
            ));
        }
        let objects = proc_fd_path(&catalog.objects);
        Ok(Self { file, objects, _catalog: catalog, volumes, unpacked_bytes, warnings })
    }

    /// Returns the path of a file that contains only the backup's API objects, without volumes. The
    /// path is valid only in this process, and only while `self` exists.
    pub(crate) fn objects(&self) -> &Path {
        &self.objects
    }

    /// Checks that the disk has room for the restored store. The volumes are not counted. If there
    /// is no room to copy them, their files can be read directly from the backup file.
    pub(crate) fn check_room(
        &self,
        data_dir: &Path,
        thresholds: &Thresholds,
    ) -> anyhow::Result<()> {
        let dir = data_dir.join("store");
        let bytes = self.objects.metadata()?.len();
        let fits = thresholds.room_for_objects(&dir)?.check(bytes);
        fits.with_context(|| {
            format!("cannot restore the store: make room for {} in {}", size(bytes), dir.display())
        })
    }

    /// Puts the volumes into the data directory, from where the master will send them to their
    /// nodes. Returns the lines to show to the user.
    ///
    /// Call this before the store is restored. Otherwise the restored cluster could start pods on
    /// empty volumes.
    pub(crate) fn stage(
        &self,
        data_dir: &Path,
        thresholds: &Thresholds,
    ) -> anyhow::Result<Vec<String>> {
        remove_staged_volumes(data_dir)?;
        let [dir, _] = staging_dirs(data_dir);
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        let intact = || self.volumes.iter().filter_map(|(_, member)| member.as_ref());
        let packed: u64 = intact().map(|member| member.length).sum();
        // Compute the disk space that the restore needs. Include the unpacked size of the volumes,
        // because a node on this machine may unpack all archives onto the same disk.
        let needed = packed + self.unpacked_bytes + 3 * self.objects.metadata()?.len();
        let fits = packed == 0 || thresholds.room(&dir)?.check(needed).is_ok();
        let progress = Progress::on_terminal(packed);
        let mut copied = 0;
        let mut copy = |member: &TarMember, path: PathBuf| {
            let mut from = member.open()?;
            let mut to = File::create(path)?;
            while let count @ 1.. = io::copy(&mut (&mut from).take(8 << 20), &mut to)? {
                copied += count;
                progress.show(copied);
            }
            to.sync_all()
        };
        for (name, member) in &self.volumes {
            let path = |suffix| dir.join(format!("{name}{suffix}"));
            let staged = match member {
                Some(member) if fits => copy(member, path(SUFFIX)),
                Some(_) => symlink(&self.file, path(LINK_SUFFIX)),
                None => File::create(path(DAMAGED_SUFFIX)).map(drop),
            };
            staged.with_context(|| format!("cannot write volume {name} to {}", dir.display()))?;
        }
        File::open(&dir)?.sync_all().and_then(|()| skiff_util::files::sync_parent(&dir))?;

        let mut lines = self.warnings.clone();
        if let count @ 1.. = intact().count() {
            let volumes_go_back = match count {
                1 => "1 volume goes back to its node".to_owned(),
                _ => format!("{count} volumes go back to their nodes"),
            };
            lines.push(format!(
                "{volumes_go_back} once the cluster runs; a volume that still has files keeps \
                 them. `skiffctl volume ls -A` shows which volumes are still waiting"
            ));
        }
        if !fits {
            let file = self.file.display();
            lines.push(format!(
                "keep {file} in place until the volumes are restored: this disk has no room \
                 for a copy"
            ));
        }
        Ok(lines)
    }
}

/// Returns a warning for a backup without volumes: it restores no files for these claims. Returns
/// `None` if there are no claims.
fn warning_about_plain_backup(claims: &[String]) -> Option<String> {
    if claims.is_empty() {
        return None;
    }
    Some(format!(
        "this backup has only objects, so it brings no files for the volumes of {}. These \
         volumes keep the files that their nodes still have. If files are lost, use a \
         scheduled .volumes.tar, or a backup that includes the volumes: `skiff restore BACKUP \
         --volume NAMESPACE/CLAIM`",
        claims.join(", ")
    ))
}

/// Removes the volume archives that an earlier restore has left in the data directory. That restore
/// has not sent them to their nodes.
fn remove_staged_volumes(data_dir: &Path) -> io::Result<()> {
    staging_dirs(data_dir).iter().try_for_each(|dir| skiff_util::files::remove_tree(dir))
}

/// Returns the two directories in which a restore keeps volume archives until they are sent to
/// their nodes. The archives start in the first directory. When the master has blocked pods from
/// using these volumes, it renames the first directory to the second.
pub(crate) fn staging_dirs(data_dir: &Path) -> [PathBuf; 2] {
    ["store/volumes.new", "store/volumes"].map(|name| data_dir.join(name))
}

/// Returns the names of the volumes that have a file in `dir`. A restore has put these files there,
/// to be sent to their nodes later.
pub(crate) fn staged_volume_names(dir: &Path) -> io::Result<Vec<String>> {
    let files = std::fs::read_dir(dir)?.collect::<Result<Vec<_>, _>>()?;
    let name = |file: &std::fs::DirEntry| {
        let name = file.file_name().into_string().ok()?;
        SUFFIXES.iter().find_map(|suffix| name.strip_suffix(suffix)).map(str::to_owned)
    };
    Ok(files.iter().filter_map(name).collect())
}

/// Finds the archive of the volume `name` in `dir`. A restore keeps the archives there until they
/// are sent to their nodes. `dir` contains either a copy of the archive, or a symbolic link to the
/// backup file with the archive.
pub(crate) fn find_staged_archive(dir: &Path, name: &str) -> anyhow::Result<TarMember> {
    let [path, link, damaged] = SUFFIXES.map(|suffix| dir.join(format!("{name}{suffix}")));
    ensure!(!damaged.exists(), "the volume's files are damaged in the backup");
    let Ok(file) = link.read_link() else {
        return Ok(TarMember { start: 0, length: path.metadata()?.len(), path });
    };
    let member = Archive::open(&file)
        .and_then(|mut archive| archive.volumes.remove(name).ok_or(ErrorKind::NotFound.into()));
    member.with_context(|| format!("cannot read the volume's files in {}", file.display()))
}

/// Deletes whatever a restore has put into `dir` for the volume `name`: its archive, its link to
/// the backup file, or its marker for a damaged archive.
pub(crate) fn remove_staged_volume(dir: &Path, name: &str) -> io::Result<()> {
    SUFFIXES
        .iter()
        .try_for_each(|suffix| skiff_util::files::remove_tree(&dir.join(format!("{name}{suffix}"))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::testing::TestBackup;

    /// The unpacked size of each test archive. It has seven tar blocks: one header, a file of four
    /// blocks, and two blocks that end the tar.
    const UNPACKED_BYTES: u64 = 7 * 512;

    /// Returns the bytes of a backup that contains the volumes `a` and `b`.
    async fn backup_with_two_volumes() -> Vec<u8> {
        let file = tempfile::NamedTempFile::new().unwrap();
        TestBackup::default()
            .with_volume("a", 2048)
            .with_volume("b", 2048)
            .write(file.path())
            .await;
        std::fs::read(file.path()).unwrap()
    }

    #[tokio::test]
    async fn a_restore_that_brings_no_files_says_so() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("backup");
        let generation =
            TestBackup::default().with_volume("full", 10).with_raw_volume("inbox", b"");

        generation.write(&file).await;
        let warnings = Verified::open(&file).unwrap().warnings;
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].contains("no files for pv/inbox, because"), "{warnings:?}");

        std::fs::write(&file, generation.plain_backup().await).unwrap();
        let warnings = Verified::open(&file).unwrap().warnings;
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].contains("no files for the volumes of pv/full, pv/inbox"));

        std::fs::write(&file, TestBackup::default().plain_backup().await).unwrap();
        assert!(Verified::open(&file).unwrap().warnings.is_empty(), "there are no volumes");
    }

    #[tokio::test]
    async fn a_damaged_volume_is_named_and_blocks_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("backup");
        let [staged, _] = staging_dirs(dir.path());
        for (part, offset) in [("header", 130), ("content", 1000)] {
            let mut bytes = backup_with_two_volumes().await;
            bytes[offset] ^= 1;
            std::fs::write(&file, &bytes).unwrap();
            let backup = Verified::open(&file).unwrap();
            let lines = backup.stage(dir.path(), &Thresholds::default()).unwrap();
            assert!(lines[0].contains("pv/a are damaged"), "{part}: {lines:?}");
            std::fs::write(&file, &bytes[..4000]).unwrap();
            assert!(Verified::open(&file).is_err(), "truncated");
            assert_eq!(skiff_store::inspect(backup.objects()).unwrap().keys, 2);
            assert_eq!(staged_volume_names(&staged).unwrap().len(), 2, "both are held");
            assert!(find_staged_archive(&staged, "a").is_err());
            assert_eq!(
                find_staged_archive(&staged, "b").unwrap().verify_checksum(&|_| {}).unwrap(),
                UNPACKED_BYTES
            );
        }
    }

    #[tokio::test]
    async fn volumes_without_room_stay_in_the_backup() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("backup");
        let [staged, _] = staging_dirs(dir.path());
        std::fs::write(&file, backup_with_two_volumes().await).unwrap();
        let backup = Verified { unpacked_bytes: 1 << 60, ..Verified::open(&file).unwrap() };
        let lines = backup.stage(dir.path(), &Thresholds::default()).unwrap();
        assert!(lines[1].contains("in place"), "{lines:?}");
        let archive = find_staged_archive(&staged, "b").unwrap();
        assert_eq!(
            (archive.verify_checksum(&|_| {}).unwrap(), &archive.path),
            (UNPACKED_BYTES, &backup.file)
        );
        remove_staged_volume(&staged, "b").unwrap();
        assert!(file.exists() && staged_volume_names(&staged).unwrap() == ["a"]);
    }
}
