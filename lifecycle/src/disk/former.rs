//! Keeps a master's old data in `DATA/former/TIME` when a repair replaces it. This *former state*
//! consists of the store, the keys, and files such as `store.json`.
//!
//! The data is moved in three steps:
//!
//! 1. The keys and the other small files are copied.
//! 2. The marker file `RESTORING` is created, which keeps the master from starting.
//! 3. The store's files are moved. During this step, the marker file contains the name of the
//!    target directory, so that the next repair can finish an interrupted move.
//!
//! A store that is on a separate disk stays on that disk, in `DATA/store/former/TIME`. A symbolic
//! link leads to it.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::Context;
use skiff_apiserver::recovery;
use skiff_util::files::room::Thresholds;

use super::{PRIMARY_IPV6, RESTORING, membership, record, store_dir};

const FORMER_DIR: &str = "former";

/// The files and directories that are needed to open a store.
const ESSENTIAL_FILES: [&str; 4] = ["FORMAT", "MEMBER", "log", "snapshot"];
/// The names of a store's files and directories that are not needed to open the store, separated by
/// spaces.
const OTHER_FILES: &str =
    "state state.sums state.busy state.tmp volumes volumes.new FORCED REPLACED LEFT API-ONLY";

/// When a repair replaces a master's store or keys, it keeps the old data in a directory below
/// `former`. This function returns these directories, oldest first.
pub fn list(data_dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(data_dir.join(FORMER_DIR)).into_iter().flatten().flatten();
    let complete = entries.map(|entry| entry.path()).filter(|path| path.extension().is_none());
    Vec::from_iter(std::collections::BTreeSet::from_iter(complete))
}

/// Returns a short description, for the user, of the old store or keys that a repair has kept in
/// `dir`.
pub fn describe(dir: &Path) -> String {
    match record::Record::read(dir).filter(|_| super::has_store(dir)) {
        None => "keys only".into(),
        Some(record) if record.is_restored_but_never_started() => {
            "a restore that was never started".into()
        }
        Some(record) => format!("master {}, revision {} or later", record.member, record.revision),
    }
}

/// Moves the master's current store into a new subdirectory of `DATA/former`, together with a copy
/// of its keys. Leaves the marker file `RESTORING`, which keeps the master from starting.
///
/// Returns the new subdirectory. Returns `None` if there was no store and `replaces_keys` is false,
/// because nothing had to be kept.
pub(crate) fn move_store_to_former_dir(
    data_dir: &Path,
    replaces_keys: bool,
) -> anyhow::Result<Option<PathBuf>> {
    let store = store_dir(data_dir);
    let marker = data_dir.join(RESTORING);
    if let Some(former) = finish_store_move(data_dir)? {
        return Ok(Some(former));
    }
    // If the file `RESTORING` already exists, the store's files come from an interrupted restore,
    // and need not be kept.
    let has_store =
        !marker.exists() && ESSENTIAL_FILES.iter().any(|name| super::may_exist(&store.join(name)));
    let former = (has_store || replaces_keys)
        .then(|| save_copy_of_master_files(data_dir, Copied::KeysOnly))
        .transpose()?;
    create_private_dir(&store).with_context(|| format!("cannot create {}", store.display()))?;
    let name = former.as_ref().filter(|_| has_store).and_then(|dir| dir.file_name());
    super::write_atomically(&marker, name.unwrap_or_default().as_encoded_bytes())?;
    finish_store_move(data_dir)?;
    store_files().try_for_each(|name| super::remove_durably(&store.join(name)))?;
    Ok(former)
}

/// Saves a copy of the master's `pki` directory and of files such as `store.json`, before a command
/// changes them. Returns the directory that contains the copy.
pub fn keep_keys(data_dir: &Path) -> anyhow::Result<PathBuf> {
    save_copy_of_master_files(data_dir, Copied::KeysOnly)
}

/// Saves a copy of the master's `pki` directory and of files such as `store.json`. The closed store
/// is copied too if the disk has room for it. Returns the directory that contains the copy.
pub(crate) fn save_copy_of_keys_and_database(data_dir: &Path) -> anyhow::Result<PathBuf> {
    let files = ESSENTIAL_FILES
        .iter()
        .flat_map(|name| fs::read_dir(store_dir(data_dir).join(name)))
        .flatten();
    let bytes = files.flat_map(|file| file?.metadata()).map(|file| file.len()).sum();
    let room = Thresholds::around(data_dir).room_for_objects(data_dir)?;
    let has_room_for_store = room.check(bytes).is_ok();
    let copied = if has_room_for_store { Copied::KeysAndStore } else { Copied::KeysOnly };
    save_copy_of_master_files(data_dir, copied)
}

/// A repair keeps the old store by moving its files to a subdirectory of `DATA/former`. If such a
/// move has begun, this function finishes it and returns the subdirectory. Otherwise it returns
/// `None`.
pub(crate) fn finish_store_move(data_dir: &Path) -> anyhow::Result<Option<PathBuf>> {
    let marker = data_dir.join(RESTORING);
    let Some(name) = super::read_trimmed(&marker)?.filter(|name| !name.is_empty()) else {
        return Ok(None);
    };
    let store = store_dir(data_dir);
    let former = data_dir.join(FORMER_DIR).join(&name);
    move_store(&store, &store_dir(&former), &name)
        .with_context(|| format!("cannot move {} to {}", store.display(), former.display()))?;
    super::write_atomically(&marker, b"")?;
    Ok(Some(former))
}

/// Returns the path for a temporary copy of a store. [`list`] ignores this directory, and a purge
/// of the data directory removes it.
pub(crate) fn scratch_dir(data_dir: &Path) -> PathBuf {
    data_dir.join(FORMER_DIR).join("copy.part")
}

/// Copies the files that are needed to open a store. The store must be closed.
pub(crate) fn copy_essential_store_files(from: &Path, to: &Path) -> io::Result<()> {
    copy_files(from, to, &ESSENTIAL_FILES)
}

/// What a copy of a master's files contains, besides small files such as `store.json`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Copied {
    KeysOnly,
    KeysAndStore,
}

fn save_copy_of_master_files(data_dir: &Path, copied: Copied) -> anyhow::Result<PathBuf> {
    let parent_dir = data_dir.join(FORMER_DIR);
    let now = skiff_util::clock::now().strftime("%Y%m%dT%H%M%SZ");
    let names = std::iter::once(now.to_string()).chain((2..).map(|count| format!("{now}-{count}")));
    let former =
        names.map(|name| parent_dir.join(name)).find(|dir| !dir.exists()).unwrap_or_default();
    let fill = || {
        let part = parent_dir.join("next.part");
        skiff_util::files::remove_tree(&part)?;
        create_private_dir(&parent_dir)?;
        let files = [
            "pki",
            record::FILE,
            membership::FILE,
            PRIMARY_IPV6,
            recovery::KEY_FILE,
            recovery::TAKE_AWAY_FILE,
        ];
        copy_files(data_dir, &part, &files)?;
        if copied == Copied::KeysAndStore {
            copy_essential_store_files(&store_dir(data_dir), &store_dir(&part))?;
        }
        skiff_util::files::rename(&part, &former)
    };
    fill().with_context(|| {
        format!("cannot save a copy of the present state in {}", former.display())
    })?;
    Ok(former)
}

fn store_files() -> impl Iterator<Item = &'static str> {
    ESSENTIAL_FILES.into_iter().chain(OTHER_FILES.split(' '))
}

fn move_store(from: &Path, to: &Path, time: &str) -> io::Result<()> {
    create_private_dir(to)?;
    for name in store_files().filter(|name| from.join(name).symlink_metadata().is_ok()) {
        let rename = || skiff_util::files::rename(&from.join(name), &to.join(name));
        match rename() {
            Err(error) if error.kind() == ErrorKind::CrossesDevices => {
                create_private_dir(&from.join(FORMER_DIR).join(time))?;
                fs::remove_dir(to)?;
                symlink(Path::new("../../store").join(FORMER_DIR).join(time), to)?;
                skiff_util::files::sync_parent(to)?;
                rename()?;
            }
            renamed => renamed?,
        }
    }
    Ok(())
}

/// Copies the files and directories in `names`, and skips the names that do not exist.
/// Subdirectories of a directory are not copied. The copies keep their file modes, and are synced
/// to disk.
fn copy_files(from: &Path, to: &Path, names: &[impl AsRef<Path>]) -> io::Result<()> {
    create_private_dir(to)?;
    for name in names {
        let from = from.join(name);
        let to = to.join(name);
        if from.is_dir() {
            let entries = fs::read_dir(&from)?.collect::<io::Result<Vec<_>>>()?;
            let files = entries.iter().filter(|entry| !entry.path().is_dir());
            copy_files(&from, &to, &Vec::from_iter(files.map(fs::DirEntry::file_name)))?;
        } else if from.try_exists()? {
            fs::copy(&from, &to)?;
            File::open(to)?.sync_all()?;
        }
    }
    File::open(to)?.sync_all()
}

fn create_private_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    skiff_util::files::sync_parent(dir)
}
