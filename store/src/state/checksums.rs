//! Records and verifies checksums for the files of the store's `sled` database, while that database
//! is not open.
//!
//! `sled` panics on many kinds of damage, and such a panic stops the process. So when the database
//! is closed, the SHA-256 of each file is written to a list next to the database. The database is
//! loaded only if all files still match the list. The list has the format that `sha256sum -c`
//! reads.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use ring::digest::{Context, SHA256};

use crate::log::engine::write_durably;

/// Writes the checksums of all files under `dir` durably to the file `list`, unless that file is
/// already up to date.
pub(super) fn record_checksums(dir: &Path, list: &Path) -> std::io::Result<()> {
    let observed = compute_checksum_list(dir)?;
    match std::fs::read(list) {
        Ok(recorded) if recorded == observed.as_bytes() => return Ok(()),
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    for file in list_files_recursively(dir)? {
        File::open(file)?.sync_all()?;
    }
    File::open(dir)?.sync_all()?;
    write_durably(list, observed.as_bytes())
}

/// Whether the files under `dir` match the checksums in `list`.
pub(super) fn verify_checksums(dir: &Path, list: &Path) -> std::io::Result<bool> {
    let recorded = match std::fs::read(list) {
        Ok(recorded) => recorded,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(error),
    };
    Ok(recorded == compute_checksum_list(dir)?.as_bytes())
}

/// Returns the text of the checksum list for `dir`. It has one line for each file, sorted by path.
fn compute_checksum_list(dir: &Path) -> std::io::Result<String> {
    let mut text = String::new();
    let mut buffer = vec![0; 64 << 10];
    for path in list_files_recursively(dir)? {
        let mut context = Context::new(&SHA256);
        let mut file = File::open(&path)?;
        loop {
            match file.read(&mut buffer)? {
                0 => break,
                len => context.update(&buffer[..len]),
            }
        }
        for byte in context.finish().as_ref() {
            text.push_str(&format!("{byte:02x}"));
        }
        let name = path.strip_prefix(dir).unwrap_or(&path);
        text.push_str(&format!("  {}\n", name.display()));
    }
    Ok(text)
}

/// Returns the sorted paths of all files in `dir` and its subdirectories.
pub(super) fn list_files_recursively(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for file in std::fs::read_dir(dir)? {
        let file = file?;
        if file.file_type()?.is_dir() {
            paths.extend(list_files_recursively(&file.path())?);
        } else {
            paths.push(file.path());
        }
    }
    paths.sort();
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_every_change() {
        type Change = fn(&Path);
        let cases: [(&str, Change, bool); 6] = [
            ("nothing", |_| {}, true),
            ("a bit", |dir| std::fs::write(dir.join("db"), b"contenu").unwrap(), false),
            ("the length", |dir| std::fs::write(dir.join("db"), b"content.").unwrap(), false),
            ("a file more", |dir| std::fs::write(dir.join("blobs/2"), b"").unwrap(), false),
            ("a file less", |dir| std::fs::remove_file(dir.join("blobs/1")).unwrap(), false),
            ("the list", |dir| std::fs::remove_file(dir.with_extension("sums")).unwrap(), false),
        ];
        for (name, change, still_matches) in cases {
            let temporary = tempfile::tempdir().unwrap();
            let dir = temporary.path().join("state");
            let list = dir.with_extension("sums");
            std::fs::create_dir_all(dir.join("blobs")).unwrap();
            std::fs::write(dir.join("db"), b"content").unwrap();
            std::fs::write(dir.join("blobs/1"), b"large").unwrap();
            record_checksums(&dir, &list).unwrap();
            change(&dir);
            assert_eq!(verify_checksums(&dir, &list).unwrap(), still_matches, "{name}");
            record_checksums(&dir, &list).unwrap();
            assert!(verify_checksums(&dir, &list).unwrap(), "{name}, recorded again");
        }
    }
}
