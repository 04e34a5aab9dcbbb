//! Build script that hashes the sources of this crate. The hash goes into the ETags of the OpenAPI
//! documents.
//!
//! The documents depend only on the code, the types and the catalogue, so a hash of the sources
//! shows whether the documents have changed. Generating all documents just to hash their bytes
//! would delay the first `kubectl apply` after each start by a second.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;

fn main() -> std::io::Result<()> {
    let mut hasher = DefaultHasher::new();
    hash_files_recursively(Path::new("src"), &mut hasher)?;
    // The descriptions of the API types come from a dependency, so hash the lock file too.
    let lock = Path::new("../Cargo.lock");
    if lock.exists() {
        hash_files_recursively(lock, &mut hasher)?;
    }
    println!("cargo::rustc-env=SKIFF_API_SOURCES={:016x}", hasher.finish());
    Ok(())
}

fn hash_files_recursively(path: &Path, hasher: &mut DefaultHasher) -> std::io::Result<()> {
    println!("cargo::rerun-if-changed={}", path.display());
    if !path.is_dir() {
        std::fs::read(path)?.hash(hasher);
        return Ok(());
    }
    let entries = std::fs::read_dir(path)?.map(|entry| entry.map(|entry| entry.path()));
    let mut entries = entries.collect::<Result<Vec<_>, _>>()?;
    entries.sort();
    entries.iter().try_for_each(|entry| hash_files_recursively(entry, hasher))
}
