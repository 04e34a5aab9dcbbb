//! Writes and removes the files of an installation: binaries, systemd units, man pages and shell
//! completions.
//!
//! The file `PREFIX/share/skiff/installed` lists the installed files, and the directories that did
//! not exist before. Skiff writes this list first, so that even an interrupted installation can be
//! removed.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io::{ErrorKind, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::CommandFactory;
use clap_complete::Shell;
use flate2::Compression;
use flate2::write::GzEncoder;
use skiff_util::files::Access;

use super::service::Service;
use crate::skiff::files::none_if_not_found;
use crate::{manual, skiff, skiffctl};

/// The file in which `skiff install` lists all paths that it has installed. The path is relative to
/// the installation directory, such as `/usr/local`.
const RECORD_FILE: &str = "share/skiff/installed";

/// The shells that get completions. Each entry has the shell, the directory of its completion
/// files, and the texts before and after the command's name in the file name.
const SHELL_COMPLETIONS: [(Shell, &str, &str, &str); 3] = [
    (Shell::Bash, "share/bash-completion/completions/", "", ""),
    (Shell::Zsh, "share/zsh/site-functions/", "_", ""),
    (Shell::Fish, "share/fish/vendor_completions.d/", "", ".fish"),
];

/// One file of an installation, with the content that it should have.
pub(super) struct InstalledFile {
    /// The file's path, relative to the installation prefix.
    pub(super) path: PathBuf,
    content: FileContent,
}

enum FileContent {
    /// A copy of the binary at this path.
    Program(PathBuf),
    /// A symbolic link to this target.
    Link(&'static str),
    Data(Vec<u8>),
}

/// Lists all files of an installation below `prefix`. `program` is the path of the running binary.
pub(super) fn plan_files(prefix: &Path, program: &Path) -> anyhow::Result<Vec<InstalledFile>> {
    let mut files = Vec::new();
    let mut add = |path: String, content| files.push(InstalledFile { path: path.into(), content });
    add("bin/skiff".to_owned(), FileContent::Program(program.to_owned()));
    // The `skiff` binary acts as `skiffctl` if it is started under that name, so a link replaces a
    // second binary.
    add("bin/skiffctl".to_owned(), FileContent::Link("skiff"));
    for service in Service::ALL {
        let text = service.unit_text(&prefix.join("bin/skiff"));
        add(
            format!("lib/systemd/system/{}", service.unit_name()),
            FileContent::Data(text.into_bytes()),
        );
    }
    for program in [skiff::args::Cli::command(), skiffctl::args::Cli::command()] {
        let name = program.get_name().to_owned();
        for (shell, dir, before, after) in SHELL_COMPLETIONS {
            // The completions of `skiffctl` call `skiffctl` itself, because it can look up names in
            // the cluster.
            let text =
                match skiffctl::settings::completion::script_for_shell_name(&shell.to_string()) {
                    Some(script) if name == "skiffctl" => script.as_bytes().to_vec(),
                    _ => manual::completion_script(program.clone(), shell),
                };
            add(format!("{dir}{before}{name}{after}"), FileContent::Data(text));
        }
        for (page, text) in manual::man_pages(program)? {
            add(format!("share/man/man1/{page}.gz"), FileContent::Data(gzip_reproducibly(&text)?));
        }
    }
    Ok(files)
}

/// Compresses `text` with gzip. The result has no timestamp, so equal man pages give identical
/// files.
fn gzip_reproducibly(text: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(text)?;
    encoder.finish()
}

impl InstalledFile {
    /// Returns whether the file at `path` already has the desired content.
    fn is_up_to_date_at(&self, path: &Path) -> bool {
        match &self.content {
            FileContent::Data(data) => fs::read(path).is_ok_and(|present| present == *data),
            FileContent::Link(to) => {
                fs::read_link(path).is_ok_and(|present| present == Path::new(to))
            }
            // An installed binary gets the modification time of its original, so comparing size and
            // time is enough.
            FileContent::Program(program) => {
                let size_and_time = |path: &Path| {
                    let file = fs::metadata(path).ok()?;
                    Some((file.len(), file.modified().ok()?))
                };
                size_and_time(path).is_some_and(|present| Some(present) == size_and_time(program))
            }
        }
    }

    /// Writes the file to `path` atomically, because the old binary at that path may be running.
    fn write(&self, path: &Path) -> std::io::Result<()> {
        // Lock the directory, because two concurrent installations would use the same temporary
        // file.
        let dir = fs::File::open(path.parent().unwrap_or(path))?;
        dir.lock()?;
        let temporary = path.with_extension("new");
        let program = match &self.content {
            FileContent::Data(data) => {
                return skiff_util::files::replace(path, data, Access::Public);
            }
            FileContent::Link(to) => {
                // An interrupted installation may have left the temporary file behind.
                let _ = fs::remove_file(&temporary);
                std::os::unix::fs::symlink(to, &temporary)?;
                return skiff_util::files::rename(&temporary, path);
            }
            FileContent::Program(program) => program,
        };
        fs::copy(program, &temporary)?;
        fs::set_permissions(&temporary, Permissions::from_mode(0o755))?;
        let copy = fs::File::options().write(true).open(&temporary)?;
        copy.set_modified(fs::metadata(program)?.modified()?)?;
        copy.sync_all()?;
        skiff_util::files::rename(&temporary, path)
    }
}

/// What happens to the list of installed files, which [`remove_files`] reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileList {
    Update,
    Leave,
}

/// Writes the files that are missing or different below `dir`, and returns their paths.
pub(super) fn ensure_skiff_files_installed(
    files: &[InstalledFile],
    dir: &Path,
    list: FileList,
) -> anyhow::Result<Vec<PathBuf>> {
    let changed: Vec<_> =
        files.iter().filter(|file| !file.is_up_to_date_at(&dir.join(&file.path))).collect();
    if changed.is_empty() {
        return Ok(Vec::new());
    }
    if list == FileList::Update {
        write_list_of_installed_paths(files, dir)?;
    }
    for file in &changed {
        let path = dir.join(&file.path);
        let write = || {
            fs::create_dir_all(path.parent().unwrap_or(dir))?;
            file.write(&path)
        };
        write().with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(changed.iter().map(|file| dir.join(&file.path)).collect())
}

/// The old versions of the files that `skiff install` is about to replace. They are kept so that a
/// failed installation can be rolled back.
pub(super) struct FilesBeforeInstall {
    prefix: PathBuf,
    files: Vec<InstalledFile>,
    /// The old `skiff` binaries, which are kept open for a rollback. An open file stays readable
    /// after it is replaced on disk. So no backup copy is needed, and an interrupted installation
    /// leaves no extra file behind.
    programs: Vec<fs::File>,
}

impl FilesBeforeInstall {
    /// Remembers the existing files that the `planned` files will replace.
    pub(super) fn read(planned: &[InstalledFile], prefix: &Path) -> anyhow::Result<Self> {
        let mut former =
            Self { prefix: prefix.to_owned(), files: Vec::new(), programs: Vec::new() };
        for file in planned.iter().filter(|file| prefix.join(&file.path).exists()) {
            let path = prefix.join(&file.path);
            let failed = || format!("cannot read {}", path.display());
            let content = match file.content {
                FileContent::Link(to) => FileContent::Link(to),
                FileContent::Data(_) => FileContent::Data(fs::read(&path).with_context(failed)?),
                FileContent::Program(_) => {
                    let program = fs::File::open(&path).with_context(failed)?;
                    let fd_path = format!("/proc/self/fd/{}", program.as_raw_fd());
                    former.programs.push(program);
                    FileContent::Program(fd_path.into())
                }
            };
            former.files.push(InstalledFile { path: file.path.clone(), content });
        }
        Ok(former)
    }

    /// Rolls back an installation, by writing the old versions of the files again. If there were no
    /// old versions, the new files are removed instead. Otherwise systemd would prefer the new unit
    /// files to the unit files of a Skiff package.
    pub(super) fn restore(&self) -> anyhow::Result<()> {
        match self.files.is_empty() {
            true => remove_files(&self.prefix).map(drop),
            false => {
                ensure_skiff_files_installed(&self.files, &self.prefix, FileList::Leave).map(drop)
            }
        }
    }
}

/// Adds the paths of `files` to the record of installed paths, together with their parent
/// directories that do not exist yet.
fn write_list_of_installed_paths(files: &[InstalledFile], dir: &Path) -> anyhow::Result<()> {
    let record = dir.join(RECORD_FILE);
    let mut paths = read_list_of_installed_paths(dir)?;
    paths.insert(record.clone());
    paths.extend(files.iter().map(|file| dir.join(&file.path)));
    let missing: Vec<PathBuf> = (paths.iter())
        .flat_map(|path| path.ancestors().skip(1).take_while(|parent| !parent.exists()))
        .map(Path::to_owned)
        .collect();
    paths.extend(missing);
    let text: String = paths.iter().map(|path| format!("{}\n", path.display())).collect();
    let write = || {
        fs::create_dir_all(record.parent().unwrap_or(dir))?;
        skiff_util::files::replace(&record, text.as_bytes(), Access::Public)
    };
    write().with_context(|| format!("cannot write {}", record.display()))
}

fn read_list_of_installed_paths(prefix: &Path) -> anyhow::Result<BTreeSet<PathBuf>> {
    let record = prefix.join(RECORD_FILE);
    let text = none_if_not_found(&record, fs::read_to_string(&record))?.unwrap_or_default();
    Ok(text.lines().map(PathBuf::from).collect())
}

/// Returns whether [`ensure_skiff_files_installed`] has written a record of installed paths below `prefix`.
pub(super) fn has_list_of_installed_paths(prefix: &Path) -> bool {
    prefix.join(RECORD_FILE).exists()
}

/// Removes the files that [`ensure_skiff_files_installed`] wrote below `prefix`. Then removes the directories that
/// it created, if they are empty. Returns the number of removed files.
pub(super) fn remove_files(prefix: &Path) -> anyhow::Result<usize> {
    let paths = read_list_of_installed_paths(prefix)?;
    // Remove the list of installed paths and the `skiff` binary last. Both files are needed to
    // repeat an interrupted removal.
    let last = [prefix.join(RECORD_FILE), prefix.join("bin/skiff")];
    let (dirs, files): (Vec<_>, Vec<_>) = paths.into_iter().partition(|path| path.is_dir());
    let files = files.iter().filter(|path| !last.contains(path)).chain(&last);
    let mut removed = 0;
    for path in files {
        match fs::remove_file(path) {
            Ok(()) => removed += 1,
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => {
                return Err(error).with_context(|| format!("cannot remove {}", path.display()));
            }
        }
    }
    // The reverse order removes subdirectories before their parents. Errors are ignored, because
    // other software may have put files into a directory.
    for dir in dirs.iter().rev() {
        let _ = fs::remove_dir(dir);
    }
    Ok(removed)
}

/// Writes `text` to a file of a service. If `text` is `None`, removes the file, and also its
/// directory if that is then empty.
pub(super) fn write_or_remove_service_file(
    path: &Path,
    text: Option<&str>,
    access: Access,
) -> anyhow::Result<()> {
    let dir = path.parent().unwrap_or(Path::new("/"));
    let changed = match text {
        Some(text) => fs::create_dir_all(dir)
            .and_then(|()| skiff_util::files::ensure(path, text.as_bytes(), access)),
        None if !path.exists() => Ok(()),
        None => {
            fs::remove_file(path).and_then(|()| skiff_util::files::data_dir::remove_if_empty(dir))
        }
    };
    changed.with_context(|| format!("cannot change {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list_tree(dir: &Path) -> Vec<PathBuf> {
        let mut found = Vec::new();
        let mut dirs = vec![dir.to_owned()];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(dir).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    dirs.push(path.clone());
                }
                found.push(path);
            }
        }
        found.sort();
        found
    }

    #[test]
    fn a_removal_leaves_what_was_there_before() {
        let programs = tempfile::tempdir().unwrap();
        let prefix = tempfile::tempdir().unwrap();
        let program = programs.path().join("skiff");
        fs::write(&program, "program").unwrap();
        let prefix = prefix.path();
        // Before the installation, there is an empty directory, and a directory with a file of
        // other software.
        fs::create_dir_all(prefix.join("share/man")).unwrap();
        fs::create_dir_all(prefix.join("bin")).unwrap();
        fs::write(prefix.join("bin/other"), "").unwrap();
        let before = list_tree(prefix);

        let files = plan_files(prefix, &program).unwrap();
        let install = || ensure_skiff_files_installed(&files, prefix, FileList::Update).unwrap();
        assert_eq!(install().len(), files.len());
        assert_eq!(install().len(), 0, "nothing to change");
        let program = fs::metadata(prefix.join("bin/skiff")).unwrap();
        assert_eq!(program.permissions().mode() & 0o777, 0o755);
        fs::remove_file(prefix.join("lib/systemd/system/skiff.service")).unwrap();
        assert_eq!(install().len(), 1);

        assert_eq!(remove_files(prefix).unwrap(), files.len() + 1);
        assert_eq!(list_tree(prefix), before);
        assert_eq!(remove_files(prefix).unwrap(), 0, "a repetition");
    }

    #[test]
    fn an_upgrade_and_a_first_installation_can_be_undone() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("skiff");
        let prefix = dir.path().join("prefix");
        let files = plan_files(&prefix, &program).unwrap();
        let [first, upgrade] = ["old", "newer"].map(|version| {
            fs::write(&program, version).unwrap();
            let former = FilesBeforeInstall::read(&files, &prefix).unwrap();
            ensure_skiff_files_installed(&files, &prefix, FileList::Update).unwrap();
            former
        });
        upgrade.restore().unwrap();
        assert_eq!(fs::read_to_string(prefix.join("bin/skiff")).unwrap(), "old");
        first.restore().unwrap();
        assert!(!prefix.exists());
    }

    #[test]
    fn an_interrupted_installation_can_be_removed() {
        let prefix = tempfile::tempdir().unwrap();
        let files = plan_files(prefix.path(), Path::new("/bin/sh")).unwrap();
        write_list_of_installed_paths(&files, prefix.path()).unwrap();
        ensure_skiff_files_installed(&files[..3], prefix.path(), FileList::Leave).unwrap();
        remove_files(prefix.path()).unwrap();
        assert_eq!(list_tree(prefix.path()), Vec::<PathBuf>::new());
    }
}
