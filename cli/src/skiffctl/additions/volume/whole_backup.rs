//! Tells the backup of a cluster from the archive of a volume; both are tars.

use std::io::{Cursor, Read};

use anyhow::{Context, ensure};
use flate2::read::MultiGzDecoder;
use tokio::io::{AsyncRead, AsyncReadExt};

pub(super) type Archive = Box<dyn AsyncRead + Unpin>;

/// Bytes that hold a tar's first header and the start of its member, even if compressed.
const START: u64 = 4096;

/// Passes an archive on unless it is a backup. `flags` are those of the restore to advise.
pub(super) async fn refuse(mut archive: Archive, flags: &str) -> anyhow::Result<Archive> {
    let mut start = Vec::new();
    (&mut archive).take(START).read_to_end(&mut start).await.context("cannot read the archive")?;
    let mut unzipped = Vec::new();
    // It fails for a plain tar, and may at the cut.
    let _ = MultiGzDecoder::new(start.as_slice()).take(START).read_to_end(&mut unzipped);
    ensure!(
        !is_backup(&start) && !is_backup(&unzipped),
        "this is the backup of a whole cluster, not the archive of one volume; {}run \
         `skiff restore BACKUP --volume {flags}` on a master",
        if unzipped.is_empty() { "" } else { "decompress it, and " }
    );
    Ok(Box::new(AsyncReadExt::chain(Cursor::new(start), archive)))
}

/// A user's own `objects` or `volumes/` is none.
fn is_backup(start: &[u8]) -> bool {
    let has_objects =
        |at: usize| start.get(at..).is_some_and(|it| it.starts_with(b"skiff-backup 1\n"));
    let name = start.split(|byte| *byte == 0).next().unwrap_or_default();
    has_objects(0)
        || (name == b"objects" && has_objects(512))
        || (name.starts_with(b"volumes/pvc-") && name.ends_with(b".tar.gz"))
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::read::GzEncoder;

    use super::*;

    #[tokio::test]
    async fn only_backups_are_refused() {
        for (name, content, is_refused) in [
            ("volumes/pvc-1.tar.gz", "", true),
            ("objects", "skiff-backup 1\n", true),
            ("skiff-backup 1\n", "", true),
            ("objects", "of a user", false),
            ("volumes/", "", false),
            ("./monday", "skiff-backup 1\n", false),
        ] {
            let (plain, mut zipped) = (format!("{name:\0<512}{content:\0<9000}"), Vec::new());
            GzEncoder::new(plain.as_bytes(), Compression::none()).read_to_end(&mut zipped).unwrap();
            for sent in [plain.into_bytes(), zipped] {
                let mut passed = Vec::new();
                if let Ok(mut archive) = refuse(Box::new(Cursor::new(sent.clone())), "").await {
                    archive.read_to_end(&mut passed).await.unwrap();
                }
                assert!(passed == if is_refused { Vec::new() } else { sent }, "{name}");
            }
        }
    }
}
