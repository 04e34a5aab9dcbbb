//! `cp`: copies files to and from containers. It runs the `tar` command in the container.
//!
//! With `--retries`, a broken download restarts from the beginning. This differs from kubectl.

use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, bail};
use clap::Args;
use k8s_openapi::api::core::v1::Pod;
use tokio::fs::File;
use tokio::io::{AsyncWrite, empty, sink};

use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::process::{ConnectionBroken, ContainerProcess};
use crate::skiffctl::shared::streams::{self, Input, Notes};
use crate::skiffctl::shared::typed::decode;

/// The arguments of `skiffctl cp`.
#[derive(Debug, Args)]
pub(crate) struct CpArgs {
    /// The file or directory to copy: a local path, or [NAMESPACE/]POD:PATH
    source: String,
    /// The path to copy to: a local path, or [NAMESPACE/]POD:PATH if the source is local
    destination: String,
    /// Name of the container to copy from or to
    #[arg(short, long)]
    container: Option<String>,
    /// Make the container's user the owner of uploaded files, instead of keeping the local owner
    #[arg(long)]
    no_preserve: bool,
    /// How often to retry a download if its connection breaks; a negative number means no limit
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    retries: i64,
}

#[derive(Debug, thiserror::Error)]
#[error("tar in the container failed: {stderr}")]
struct TarFailed {
    /// The command's standard error, or the server's message if the command has written none.
    stderr: String,
}

/// The path of a file or directory in a pod's container. The user writes it as
/// `[NAMESPACE/]POD:PATH`.
#[derive(Debug, PartialEq)]
struct RemotePath {
    namespace: Option<String>,
    pod: String,
    path: String,
}

pub(crate) async fn run(session: &Session, args: CpArgs) -> anyhow::Result<()> {
    let source = parse_remote_path(&args.source)?;
    let destination = parse_remote_path(&args.destination)?;
    match (source, destination) {
        (Some(from), None) => {
            let mut retries_left = args.retries;
            loop {
                match download(session, &args, &from, Path::new(&args.destination)).await {
                    Err(error) if retries_left != 0 && error.is::<ConnectionBroken>() => {
                        retries_left -= 1
                    }
                    done => return done,
                }
            }
        }
        (None, Some(to)) => upload(session, &args, Path::new(&args.source), &to).await,
        _ => bail!("one of src or dest must be a local file specification, the other POD:PATH"),
    }
}

/// Parses `[NAMESPACE/]POD:PATH`. Returns `None` if `text` is a local path.
fn parse_remote_path(text: &str) -> anyhow::Result<Option<RemotePath>> {
    if text.is_empty() {
        bail!("a path may not be empty; use `.` for the working directory");
    }
    let Some((pod, path)) = text.split_once(':') else { return Ok(None) };
    // A path that begins with `.` or `/` is local, even if it contains a colon.
    if pod.starts_with(['.', '/']) {
        return Ok(None);
    }
    let (namespace, pod) = match pod.split_once('/') {
        Some((namespace, pod)) => (Some(namespace.to_owned()), pod),
        None => (None, pod),
    };
    if pod.is_empty() || path.is_empty() || pod.contains('/') {
        bail!("{text:?} must have the form [NAMESPACE/]POD:PATH");
    }
    Ok(Some(RemotePath { namespace, pod: pod.to_owned(), path: path.to_owned() }))
}

/// Runs a command in the container.
async fn run_in_container(
    session: &Session,
    args: &CpArgs,
    remote: &RemotePath,
    words: &[&str],
    stdin: Option<File>,
    stdout: impl AsyncWrite + Unpin,
) -> anyhow::Result<()> {
    let namespace = remote.namespace.as_deref().unwrap_or(&session.namespace);
    let pods = session.kinds().await?.find("pods")?;
    let pod: Pod = decode(&session.get(&pods.object_path(namespace, &remote.pod)).await?)?;
    let container = streams::choose_container(&pod, args.container.as_deref(), Notes::Shown)?;
    let input = if stdin.is_some() { Input::Pipe } else { Input::None };
    let params = streams::attach_params(&container, input);
    let process = ContainerProcess::open(session, namespace, &remote.pod, words, &params).await?;
    let sizes = futures::stream::empty();
    let mut stderr = Vec::new();
    let status = match stdin {
        Some(stdin) => process.run(None, stdin, sizes, stdout, &mut stderr).await?,
        None => process.run(None, empty(), sizes, stdout, &mut stderr).await?,
    };
    if status.is_success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&stderr);
    let stderr = stderr.trim();
    let stderr = if stderr.is_empty() { status.message.as_str() } else { stderr };
    bail!(TarFailed { stderr: stderr.to_owned() })
}

fn pipe_end_as_async_file(end: impl Into<OwnedFd>) -> File {
    File::from_std(std::fs::File::from(end.into()))
}

async fn download(
    session: &Session,
    args: &CpArgs,
    from: &RemotePath,
    to: &Path,
) -> anyhow::Result<()> {
    let path = from.path.trim_end_matches('/');
    let path = if path.is_empty() { "/" } else { path };
    let (reader, writer) = std::io::pipe()?;
    // If a path contains `..`, `tar` stores only the part after the last `..` in the archive.
    let stored = path.rsplit("/../").next().unwrap_or(path);
    let prefix = normalize_archive_path(stored);
    let to = to.to_owned();
    let unpacking = tokio::task::spawn_blocking(move || unpack_archive(reader, &prefix, &to));
    let words = ["tar", "cf", "-", "--", path];
    let sent =
        run_in_container(session, args, from, &words, None, pipe_end_as_async_file(writer)).await;
    match (sent, unpacking.await?) {
        // An I/O error means that writing to the pipe failed because unpacking stopped. The error
        // from unpacking is the real cause.
        (Err(error), Err(cause)) if error.is::<std::io::Error>() => Err(cause),
        (Err(error), _) | (_, Err(error)) => Err(error),
        (Ok(()), Ok(false)) => bail!("pod {} has no file {path}", from.pod),
        (Ok(()), Ok(true)) => Ok(()),
    }
}

/// Converts a path to the form that `tar` stores: a relative path without `.` and `..` components.
fn normalize_archive_path(path: &str) -> PathBuf {
    let parts = Path::new(path).components();
    parts.filter(|part| matches!(part, Component::Normal(_))).collect()
}

/// Unpacks the archive's entries under `prefix` into the destination `to`. Returns `false` if the
/// archive is empty.
///
/// A hostile container can send any paths and links. The function therefore creates only
/// directories and regular files, and only inside the destination.
fn unpack_archive(reader: impl Read, prefix: &Path, to: &Path) -> anyhow::Result<bool> {
    let mut archive = tar::Archive::new(reader);
    let mut has_entries = false;
    for entry in archive.entries()? {
        let mut entry =
            entry.context("the output of tar in the container is not a valid archive")?;
        let path = normalize_archive_path(&entry.path()?.to_string_lossy());
        let Ok(relative_path) = path.strip_prefix(prefix) else { bail!("tar contents corrupted") };
        let mut target = to.to_owned();
        if relative_path.as_os_str().is_empty() {
            // A single file that is copied into an existing directory keeps its name.
            if entry.header().entry_type().is_file() && to.is_dir() {
                target.extend(prefix.file_name().map(Path::new));
            }
        } else {
            target.push(relative_path);
        }
        has_entries = true;
        let kind = entry.header().entry_type();
        if kind.is_dir() {
            std::fs::create_dir_all(&target)
                .with_context(|| format!("cannot create {}", target.display()))?;
        } else if kind.is_file() {
            if let Some(parent) = target.parent() {
                std::fs::create_dir_all(parent)?;
            }
            let mut file = std::fs::File::create(&target)
                .with_context(|| format!("cannot create {}", target.display()))?;
            std::io::copy(&mut entry, &mut file)?;
        } else if kind.is_hard_link() {
            let first =
                normalize_archive_path(&entry.link_name()?.unwrap_or_default().to_string_lossy());
            let first = to.join(first.strip_prefix(prefix).context("tar contents corrupted")?);
            std::fs::copy(first, &target)
                .with_context(|| format!("cannot create {}", target.display()))?;
        } else {
            eprintln!("warning: skipping {}, which is not a regular file", path.display());
        }
    }
    // Padding follows the last entry of the archive. Read it, so that the sender can finish
    // writing.
    std::io::copy(&mut archive.into_inner(), &mut std::io::sink())?;
    Ok(has_entries)
}

async fn upload(
    session: &Session,
    args: &CpArgs,
    from: &Path,
    to: &RemotePath,
) -> anyhow::Result<()> {
    if !from.exists() {
        bail!("{} doesn't exist in local filesystem", from.display());
    }
    let mut path = to.path.trim_end_matches('/').to_owned();
    let is_directory = path.is_empty()
        || match run_in_container(session, args, to, &["test", "-d", &path], None, sink()).await {
            Err(error) if !error.is::<TarFailed>() => return Err(error),
            tested => tested.is_ok(),
        };
    if is_directory {
        // Use the last component of the source exactly as the user wrote it. Then `site/.` copies
        // the directory's contents, and a symbolic link keeps its own name.
        let from = if from.ends_with("..") { from.canonicalize()? } else { from.to_owned() };
        let from = from.to_string_lossy();
        let name = from
            .split('/')
            .rfind(|part| !part.is_empty())
            .context("cannot copy into a directory, because the source path has no file name")?;
        path = format!("{path}/{name}");
    }
    let (directory, name) = match path.rsplit_once('/') {
        Some(("", name)) => ("/", name),
        Some((directory, name)) => (directory, name),
        None => (".", path.as_str()),
    };
    let mut words = vec!["tar", "-xmf", "-", "-C", directory];
    if args.no_preserve {
        words.extend(["--no-same-permissions", "--no-same-owner"]);
    }
    let (reader, writer) = std::io::pipe()?;
    let from = from.to_owned();
    let name = name.to_owned();
    let packing = tokio::task::spawn_blocking(move || pack_archive(writer, &from, &name));
    run_in_container(session, args, to, &words, Some(pipe_end_as_async_file(reader)), sink())
        .await?;
    packing.await?
}

/// Writes a tar archive of the file or directory `from`. Inside the archive, the file or directory
/// is called `name`.
fn pack_archive(writer: impl Write, from: &Path, name: &str) -> anyhow::Result<()> {
    let mut archive = tar::Builder::new(writer);
    archive.follow_symlinks(false);
    // The `tar` of BusyBox does not support sparse files.
    archive.sparse(false);
    let packed = append_tree(&mut archive, &from.canonicalize()?, Path::new(name));
    packed.with_context(|| format!("cannot read {}", from.display()))?;
    Ok(archive.into_inner()?.flush()?)
}

/// Adds a file or a directory tree to a tar archive.
///
/// Only files, links and empty directories get their own entries in the archive. Other directories
/// get none, because they may already exist in the container. When `tar` unpacks a directory's
/// entry, it overwrites the owner and the permissions of the existing directory.
fn append_tree(
    archive: &mut tar::Builder<impl Write>,
    from: &Path,
    name: &Path,
) -> std::io::Result<()> {
    let mut entries = Vec::new();
    if from.symlink_metadata()?.is_dir() {
        entries = from.read_dir()?.collect::<Result<Vec<_>, _>>()?;
    }
    if entries.is_empty() && name != Path::new(".") {
        return archive.append_path_with_name(from, name);
    }
    entries
        .iter()
        .try_for_each(|entry| append_tree(archive, &entry.path(), &name.join(entry.file_name())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_paths_are_recognized() {
        let some = |namespace: Option<&str>, pod: &str, path: &str| {
            Some(RemotePath {
                namespace: namespace.map(str::to_owned),
                pod: pod.into(),
                path: path.into(),
            })
        };
        let cases = [
            ("a.txt", None),
            ("./a:b", None),
            ("/x/a:b", None),
            ("web:/tmp", some(None, "web", "/tmp")),
            ("prod/web:/tmp/a:b", some(Some("prod"), "web", "/tmp/a:b")),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_remote_path(text).unwrap(), expected, "{text}");
        }
        assert!(parse_remote_path("web:").is_err() && parse_remote_path("a/b/c:/x").is_err());
    }

    fn build_archive(entries: &[(&str, tar::EntryType)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (path, kind) in entries {
            let mut header = tar::Header::new_gnu();
            // Write the path directly into the header, because `set_path` rejects the paths that a
            // hostile container may send.
            header.as_mut_bytes()[..path.len()].copy_from_slice(path.as_bytes());
            header.set_entry_type(*kind);
            header.set_mode(0o644);
            header.set_size(0);
            if *kind == tar::EntryType::Symlink {
                header.set_link_name("/etc").unwrap();
            } else if kind.is_hard_link() {
                header.set_link_name("srv/log/a").unwrap();
            }
            header.set_cksum();
            builder.append(&header, std::io::empty()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    #[test]
    fn archives_stay_below_the_destination() {
        use tar::EntryType::{Directory, Regular, Symlink};
        let root = tempfile::tempdir().unwrap();
        let to = root.path().join("to");
        let sent = build_archive(&[
            ("srv/log/", Directory),
            ("srv/log/a", Regular),
            ("srv/log/hard", tar::EntryType::Link),
            ("srv/log/../../../b", Regular),
            ("srv/log/link", Symlink),
        ]);
        assert!(unpack_archive(sent.as_slice(), &normalize_archive_path("/srv/log"), &to).unwrap());
        assert!(to.join("a").exists() && to.join("hard").exists() && !to.join("link").exists());
        assert!(to.join("b").exists() && !root.path().join("b").exists());
        assert!(
            !unpack_archive(build_archive(&[]).as_slice(), &normalize_archive_path("/x"), &to)
                .unwrap()
        );
        let file = build_archive(&[("tmp/one", Regular)]);
        assert!(unpack_archive(file.as_slice(), &normalize_archive_path("/tmp/one"), &to).unwrap());
        assert!(to.join("one").exists(), "a file into a directory keeps its name");
    }

    #[test]
    fn what_is_packed_unpacks() {
        let root = tempfile::tempdir().unwrap();
        let from = root.path().join("from");
        std::fs::create_dir_all(from.join("sub")).unwrap();
        std::fs::write(from.join("sub/a"), "text").unwrap();
        let mut packed = Vec::new();
        pack_archive(&mut packed, &from, "site").unwrap();
        let entries = tar::Archive::new(packed.as_slice()).entries().unwrap().count();
        assert_eq!(entries, 1, "directories keep their owner and mode");
        let to = root.path().join("to");
        assert!(unpack_archive(packed.as_slice(), Path::new("site"), &to).unwrap());
        assert_eq!(std::fs::read_to_string(to.join("sub/a")).unwrap(), "text");
    }
}
