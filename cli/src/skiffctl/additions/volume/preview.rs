//! Inspects the start of an archive before `volume import` sends it.
//!
//! The archive may come from a pipe, which can be read only once. So the bytes that were read are
//! put back in front of the remaining bytes.

use std::io::{Cursor, Read};

use anyhow::Context;
use flate2::read::MultiGzDecoder;
use skiff_lifecycle::backup::volumes::replacement::tar_has_files;
use tokio::io::{AsyncRead, AsyncReadExt};

/// A stream with a tar archive, which may be compressed with gzip.
pub(super) type Archive = Box<dyn AsyncRead + Unpin>;

/// `volume import` inspects this many bytes at the start of an archive before it sends the archive.
/// A longer archive is always assumed to contain files.
const MAX_PREVIEW_BYTES: u64 = 256 << 10;
/// The size of each block in a tar archive. A member's header is one block.
const TAR_BLOCK_BYTES: usize = 512;
/// The first bytes of every file that gzip writes.
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// The first bytes of an archive.
pub(super) struct ArchivePreview(Vec<u8>);

impl ArchivePreview {
    /// Reads the start of the archive. Afterwards, `archive` still yields all its bytes.
    pub(super) async fn read(archive: &mut Archive) -> anyhow::Result<Self> {
        let mut start = Vec::new();
        let read = (&mut *archive).take(MAX_PREVIEW_BYTES).read_to_end(&mut start).await;
        read.context("cannot read the archive")?;

        let remaining = std::mem::replace(archive, Box::new(tokio::io::empty()));
        *archive = Box::new(AsyncReadExt::chain(Cursor::new(start.clone()), remaining));
        Ok(Self(start))
    }

    pub(super) fn is_compressed(&self) -> bool {
        self.0.starts_with(&GZIP_MAGIC)
    }

    /// Returns the first two blocks of the uncompressed archive: the header of its first member,
    /// and the block after that header.
    pub(super) fn first_blocks(&self) -> Vec<u8> {
        let mut blocks = Vec::new();
        // Ignore a read error, and return the bytes that were read before it. If the archive is
        // damaged, the node reports that later during the import.
        let _ = self.uncompressed().take(2 * TAR_BLOCK_BYTES as u64).read_to_end(&mut blocks);
        blocks
    }

    /// Whether the archive has any member (a file or a directory). An empty tar begins with the
    /// zero bytes that normally end an archive.
    pub(super) fn has_any_tar_entry(&self) -> bool {
        self.first_blocks().iter().take(TAR_BLOCK_BYTES).any(|byte| *byte != 0)
    }

    /// Whether the archive contains anything but directories.
    pub(super) fn has_files(&self) -> bool {
        let is_whole_archive = (self.0.len() as u64) < MAX_PREVIEW_BYTES;
        !is_whole_archive || tar_has_files(self.uncompressed())
    }

    fn uncompressed(&self) -> Box<dyn Read + '_> {
        let start = self.0.as_slice();
        if self.is_compressed() { Box::new(MultiGzDecoder::new(start)) } else { Box::new(start) }
    }
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::read::GzEncoder;

    use super::*;

    /// Builds a tar with one directory. If `file_size` is given, the directory contains a file of
    /// that size.
    fn tar_of_directory(file_size: Option<usize>) -> Vec<u8> {
        let dir = tempfile::tempdir().unwrap();
        if let Some(size) = file_size {
            std::fs::write(dir.path().join("file"), vec![7; size]).unwrap();
        }
        let mut tar = tar::Builder::new(Vec::new());
        tar.append_dir_all("data", dir.path()).unwrap();
        tar.into_inner().unwrap()
    }

    #[tokio::test]
    async fn a_preview_finds_an_empty_archive_and_consumes_nothing() {
        // Each case has a name, a tar, whether the tar has members, and whether it has files.
        let cases = [
            ("no members", vec![0; 10240], false, false),
            ("a directory", tar_of_directory(None), true, false),
            ("a small file", tar_of_directory(Some(1)), true, true),
            ("a large file", tar_of_directory(Some(1 << 20)), true, true),
        ];
        for (name, plain, has_members, has_files) in cases {
            let mut compressed = Vec::new();
            let mut encoder = GzEncoder::new(plain.as_slice(), Compression::none());
            encoder.read_to_end(&mut compressed).unwrap();

            for sent in [plain, compressed] {
                let mut archive: Archive = Box::new(Cursor::new(sent.clone()));
                let preview = ArchivePreview::read(&mut archive).await.unwrap();
                assert_eq!(preview.has_any_tar_entry(), has_members, "{name}");
                assert_eq!(preview.has_files(), has_files, "{name}");

                let mut passed = Vec::new();
                archive.read_to_end(&mut passed).await.unwrap();
                assert!(passed == sent, "{name}");
            }
        }
    }
}
