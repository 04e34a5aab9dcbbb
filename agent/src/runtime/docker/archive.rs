//! Extracts one file from the tar archive in which Docker sends a container's file. This module
//! does no I/O.

use std::io::Read;

use tar::{Archive, EntryType};

/// What a tar archive contains for the requested path.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ArchiveEntry {
    /// A regular file, with its content.
    File(Vec<u8>),
    /// A symbolic link, with the path of its target.
    Link(String),
    /// Anything else, such as a directory or an unreadable archive.
    Other,
}

/// Reads the first entry of `tar`, which is the archive that Docker sent for `path`.
pub(super) fn read_first_entry(tar: &[u8], path: &str) -> ArchiveEntry {
    let mut archive = Archive::new(tar);
    let Some(Ok(mut entry)) = archive.entries().ok().and_then(|mut entries| entries.next()) else {
        return ArchiveEntry::Other;
    };
    match entry.header().entry_type() {
        EntryType::Regular => {
            let mut bytes = Vec::new();
            entry.read_to_end(&mut bytes).map_or(ArchiveEntry::Other, |_| ArchiveEntry::File(bytes))
        }
        EntryType::Symlink => match entry.link_name() {
            Ok(Some(target)) => {
                ArchiveEntry::Link(absolute_link_target(path, &target.to_string_lossy()))
            }
            _ => ArchiveEntry::Other,
        },
        _ => ArchiveEntry::Other,
    }
}

/// Returns the absolute path of `target`, the target of a symbolic link at `path`. Any `..` is left
/// in the path, because Docker resolves it without leaving the container.
fn absolute_link_target(path: &str, target: &str) -> String {
    let parent = path.rsplit_once('/').map_or("", |(parent, _)| parent);
    if target.starts_with('/') { target.to_owned() } else { format!("{parent}/{target}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn archive_with_entry(kind: EntryType, content: &str) -> Vec<u8> {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        let mut builder = tar::Builder::new(Vec::new());
        if kind == EntryType::Symlink {
            header.set_size(0);
            builder.append_link(&mut header, "passwd", content).unwrap();
        } else {
            header.set_size(content.len() as u64);
            builder.append_data(&mut header, "passwd", content.as_bytes()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    #[test]
    fn files_and_links_are_distinguished() {
        let link = |target: &str| ArchiveEntry::Link(target.into());
        let cases = [
            (
                "a file",
                archive_with_entry(EntryType::Regular, "root:x:0:0"),
                ArchiveEntry::File(b"root:x:0:0".to_vec()),
            ),
            (
                "a link",
                archive_with_entry(EntryType::Symlink, "../run/passwd"),
                link("/etc/../run/passwd"),
            ),
            (
                "a link from the root",
                archive_with_entry(EntryType::Symlink, "/run/passwd"),
                link("/run/passwd"),
            ),
            ("a directory", archive_with_entry(EntryType::Directory, ""), ArchiveEntry::Other),
            ("nothing", Vec::new(), ArchiveEntry::Other),
            ("no archive", vec![7; 512], ArchiveEntry::Other),
        ];
        for (name, tar, expected) in cases {
            assert_eq!(read_first_entry(&tar, "/etc/passwd"), expected, "{name}");
        }
    }
}
