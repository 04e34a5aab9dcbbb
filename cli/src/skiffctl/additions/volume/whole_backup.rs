//! Detects when the user passes the backup of a whole cluster to `volume import`.
//!
//! This mistake is easy to make, because a backup and the archive of one volume are both tar files.

use anyhow::ensure;

use super::preview::ArchivePreview;

/// Fails if the archive is the backup of a whole cluster. The error suggests
/// `skiff restore BACKUP --volume`, followed by `flags`.
pub(super) fn reject_cluster_backup(preview: &ArchivePreview, flags: &str) -> anyhow::Result<()> {
    ensure!(
        !is_start_of_cluster_backup(&preview.first_blocks()),
        "this is the backup of a whole cluster, not the archive of one volume; {}run \
         `skiff restore BACKUP --volume {flags}` on a master",
        if preview.is_compressed() { "decompress it, and " } else { "" }
    );
    Ok(())
}

/// Whether the first blocks of an archive belong to a cluster backup. A user's archive that merely
/// starts with a member called `objects` or `volumes/` does not count.
fn is_start_of_cluster_backup(start: &[u8]) -> bool {
    let has_backup_header_at = |offset: usize| {
        start.get(offset..).is_some_and(|bytes| bytes.starts_with(b"skiff-backup 1\n"))
    };
    let name = start.split(|byte| *byte == 0).next().unwrap_or_default();
    has_backup_header_at(0)
        || (name == b"objects" && has_backup_header_at(512))
        || name == b"volumes/removed"
        || (name.starts_with(b"volumes/pvc-") && name.ends_with(b".tar.gz"))
}

#[cfg(test)]
mod tests {
    use std::io::{Cursor, Read};

    use flate2::Compression;
    use flate2::read::GzEncoder;

    use super::super::preview::Archive;
    use super::*;

    #[tokio::test]
    async fn only_backups_are_refused() {
        for (name, content, is_refused) in [
            ("volumes/pvc-1.tar.gz", "", true),
            ("volumes/removed", "", true),
            ("objects", "skiff-backup 1\n", true),
            ("skiff-backup 1\n", "", true),
            ("objects", "of a user", false),
            ("volumes/", "", false),
            ("./monday", "skiff-backup 1\n", false),
        ] {
            let plain = format!("{name:\0<512}{content:\0<9000}");
            let mut zipped = Vec::new();
            GzEncoder::new(plain.as_bytes(), Compression::none()).read_to_end(&mut zipped).unwrap();
            for sent in [plain.into_bytes(), zipped] {
                let mut archive: Archive = Box::new(Cursor::new(sent));
                let preview = ArchivePreview::read(&mut archive).await.unwrap();
                assert_eq!(reject_cluster_backup(&preview, "").is_err(), is_refused, "{name}");
            }
        }
    }
}
