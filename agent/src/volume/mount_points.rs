//! Finds mount points.
//!
//! The kernel's mount table grows with every container, and no process can mount anything while the
//! table is being read. So single paths are checked with `statx`. The table is read only to check
//! many paths, or on kernels older than Linux 5.8. On those kernels, `statx` does not report mount
//! points.

use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Statx, StatxAttributes, StatxFlags, statx};

/// The maximum number of directory entries that are checked individually with `statx`. For more
/// entries, it is faster to read the kernel's mount table.
const MAX_STATX_ENTRIES: usize = 500;

/// One row of the kernel's mount table: the mount point and the options of that mount.
pub(super) type MountTableRow = (PathBuf, String);

/// An NFS mount as the kernel reports it. The server's host name and the symbolic links on the
/// server are already resolved.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NfsMount {
    pub(super) point: PathBuf,
    pub(super) server: Option<IpAddr>,
    /// The mounted path on the server. The kernel reports the real path only for NFS 4.
    pub(super) path: Option<PathBuf>,
}

/// Returns whether `path` is a mount point. Returns false if the path does not exist.
pub(super) fn is_mount_point(path: &Path) -> io::Result<bool> {
    let Some(stat_result) = statx_if_exists(path).transpose() else { return Ok(false) };
    // `statx` fails for a stale or broken mount. In that case, search the mount table.
    match stat_result.ok().as_ref().and_then(is_mount_root) {
        Some(mounted) => Ok(mounted),
        None => {
            let resolved_path = resolve_parent_links(path)?;
            Ok(read_mount_table()?.iter().any(|(point, _)| *point == resolved_path))
        }
    }
}

/// Returns the outermost mount points at and below `dir`. A mount point inside another one is left
/// out.
pub(super) fn outermost_mount_points(dir: &Path) -> io::Result<Vec<PathBuf>> {
    // If the search with `statx` gives no result, read the mount table. The search also fails if a
    // container has created a path that is too long.
    if let Ok(Some(points)) = find_mount_points_with_statx(dir, MAX_STATX_ENTRIES) {
        return Ok(points);
    }
    Ok(keep_outermost_mount_points(
        mounts_below(dir)?.into_iter().map(|(point, _)| point).collect(),
    ))
}

/// Returns the outermost of these mount points, by dropping each mount point that is inside
/// another.
fn keep_outermost_mount_points(mut points: Vec<PathBuf>) -> Vec<PathBuf> {
    points.sort();
    points.dedup_by(|inner, outer| inner.starts_with(outer));
    points
}

/// Returns all mounts at and below `dir`, in the order in which they were mounted.
pub(super) fn mounts_below(dir: &Path) -> io::Result<Vec<MountTableRow>> {
    let dir = match resolve_parent_links(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        dir => dir?,
    };
    Ok(read_mount_table()?.into_iter().filter(|(point, _)| point.starts_with(&dir)).collect())
}

/// Returns whether the mount that contains `path` is shared, which means that it propagates new
/// mounts. `path` must not contain symbolic links.
pub(super) fn is_on_shared_mount(path: &Path) -> io::Result<bool> {
    let table = fs::read("/proc/thread-self/mountinfo")?;
    let table = String::from_utf8_lossy(&table);
    let rows =
        table.lines().filter_map(|line| Some((unescape_mount_path(line.split(' ').nth(4)?), line)));
    let enclosing_mounts = rows.filter(|(point, _)| path.starts_with(point));
    let innermost_mount = enclosing_mounts.max_by_key(|(point, _)| point.as_os_str().len());
    Ok(innermost_mount.is_some_and(|(_, line)| line.contains(" shared:")))
}

/// The NFS mounts at and below `dir`.
pub(super) fn nfs_mounts_below(dir: &Path) -> io::Result<Vec<NfsMount>> {
    let dir = resolve_parent_links(dir)?;
    let table = fs::read("/proc/thread-self/mounts")?;
    let table = String::from_utf8_lossy(&table);
    Ok(table
        .lines()
        .filter_map(parse_nfs_mount)
        .filter(|mount| mount.point.starts_with(&dir))
        .collect())
}

fn parse_nfs_mount(line: &str) -> Option<NfsMount> {
    let fields: Vec<&str> = line.split(' ').collect();
    let [source, point, kind @ ("nfs" | "nfs4"), options, ..] = fields[..] else { return None };
    let server = options.split(',').find_map(|option| option.strip_prefix("addr="));
    let path = source.split_once(":/").filter(|_| kind == "nfs4");
    Some(NfsMount {
        point: unescape_mount_path(point),
        server: server.and_then(|server| server.split('%').next()?.parse().ok()),
        path: path.map(|(_, path)| Path::new("/").join(unescape_mount_path(path))),
    })
}

/// Returns the path as the mount table spells it, with the symbolic links in its parent directories
/// resolved. If the last component is a link, it is not followed.
fn resolve_parent_links(path: &Path) -> io::Result<PathBuf> {
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => Ok(parent.canonicalize()?.join(name)),
        _ => path.canonicalize(),
    }
}

/// Finds the outermost mount points at and below `dir` by calling `statx` for each entry. Returns
/// `None` if the kernel's `statx` does not report mount points, or if there are more than
/// `max_entries` entries.
fn find_mount_points_with_statx(
    dir: &Path,
    max_entries: usize,
) -> io::Result<Option<Vec<PathBuf>>> {
    let mut points = Vec::new();
    let mut entry_count = 0;
    let mut pending = vec![dir.to_owned()];
    while let Some(path) = pending.pop() {
        let Some(stat) = statx_if_exists(&path)? else { continue };
        match is_mount_root(&stat) {
            None => return Ok(None),
            Some(true) => points.push(path),
            Some(false) if FileType::from_raw_mode(stat.stx_mode.into()).is_dir() => {
                for entry in fs::read_dir(&path)? {
                    pending.push(entry?.path());
                    entry_count += 1;
                    if entry_count > max_entries {
                        return Ok(None);
                    }
                }
            }
            Some(false) => {}
        }
    }
    Ok(Some(points))
}

/// Calls `statx` for a path, and returns `None` if the path does not exist. The call sends no
/// request to the server of a network mount.
fn statx_if_exists(path: &Path) -> io::Result<Option<Statx>> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
    match statx(CWD, path, flags, StatxFlags::TYPE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => Ok(Some(other?)),
    }
}

/// Returns whether the file is the root of a mount, or `None` if the kernel's `statx` does not
/// report that.
fn is_mount_root(stat: &Statx) -> Option<bool> {
    let is_supported = stat.stx_attributes_mask.contains(StatxAttributes::MOUNT_ROOT);
    is_supported.then(|| stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// Returns the mounts in the calling thread's mount namespace, in the order in which they were
/// mounted.
fn read_mount_table() -> io::Result<Vec<MountTableRow>> {
    Ok(parse_mount_table(&fs::read("/proc/thread-self/mountinfo")?))
}

/// Parses the content of `mountinfo`. Invalid UTF-8 is tolerated, because other processes may use
/// any bytes in their mount points.
fn parse_mount_table(table: &[u8]) -> Vec<MountTableRow> {
    let row = |line: &str| {
        let mut fields = line.split(' ').skip(4);
        Some((unescape_mount_path(fields.next()?), fields.next()?.to_owned()))
    };
    String::from_utf8_lossy(table).lines().filter_map(row).collect()
}

/// Decodes a path from the mount table, in which the kernel escapes special characters as octal
/// numbers.
fn unescape_mount_path(field: &str) -> PathBuf {
    if !field.contains('\\') {
        return PathBuf::from(field);
    }
    let escapes = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
    PathBuf::from(
        escapes.iter().fold(field.to_owned(), |text, (escape, plain)| text.replace(escape, plain)),
    )
}

#[cfg(test)]
mod tests {
    use nix::mount::{MntFlags, MsFlags, mount, umount2};

    use super::super::mounts::in_host_namespace;
    use super::*;

    #[test]
    fn an_nfs_mount_shows_its_server_and_path() {
        for (line, server, path) in [
            ("nas:/a\\040b /p nfs4 rw,clientaddr=::2,addr=fe80::1%2 0 0", "fe80::1", Some("/a b")),
            ("[::1]:/ /p nfs4 rw,addr=::1 0 0", "::1", Some("/")),
            ("nas:/a /p nfs rw,mountaddr=192.0.2.2,addr=192.0.2.1 0 0", "192.0.2.1", None),
        ] {
            let server = server.parse().ok();
            let path = path.map(PathBuf::from);
            assert_eq!(parse_nfs_mount(line), Some(NfsMount { point: "/p".into(), server, path }));
        }
        assert_eq!(parse_nfs_mount("nfsd /proc/fs/nfsd nfsd rw 0 0"), None);
    }

    #[test]
    fn mount_points_are_unescaped() {
        assert_eq!(unescape_mount_path("/a\\040b\\134c"), Path::new("/a b\\c"));
        assert_eq!(unescape_mount_path("/plain"), Path::new("/plain"));
    }

    #[test]
    fn a_name_in_another_encoding_does_not_hide_the_table() {
        let rows = parse_mount_table(b"2 1 8:1 / /media/\xe9 rw\n3 1 0:9 / /pod ro\n");
        assert_eq!(rows.last(), Some(&(PathBuf::from("/pod"), "ro".to_owned())));
    }

    #[test]
    fn statx_and_the_table_agree() {
        if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
            return;
        }
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().canonicalize().unwrap().join("a pod");
        let [outer, plain] = ["outer", "plain/deep"].map(|name| dir.join(name));
        let inner = outer.join("inner");
        let file = dir.join("file");
        let bound = dir.join("bound");
        fs::create_dir_all(&outer).unwrap();
        fs::create_dir_all(&plain).unwrap();
        fs::write(&file, "text").unwrap();
        fs::write(&bound, "").unwrap();
        std::os::unix::fs::symlink(&outer, dir.join("link")).unwrap();
        in_host_namespace(|| {
            let none = None::<&str>;
            mount(Some("tmpfs"), &outer, Some("tmpfs"), MsFlags::empty(), none)?;
            fs::create_dir(&inner)?;
            mount(Some("tmpfs"), &inner, Some("tmpfs"), MsFlags::empty(), none)?;
            mount(Some(&file), &bound, none, MsFlags::MS_BIND, none)?;

            assert!([&outer, &inner, &bound].iter().all(|path| is_mount_point(path).unwrap()));
            let others = [&dir, &plain, &file, &dir.join("link"), &dir.join("none")];
            assert!(!others.iter().any(|path| is_mount_point(path).unwrap()));
            let mut rows: Vec<_> =
                mounts_below(&dir)?.into_iter().map(|(point, _)| point).collect();
            rows.sort();
            assert_eq!(rows, [bound.clone(), outer.clone(), inner.clone()]);
            let mut found = find_mount_points_with_statx(&dir, MAX_STATX_ENTRIES)?.unwrap();
            found.sort();
            assert_eq!(found, [bound.clone(), outer.clone()]);
            // With a limit of three entries, the search with `statx` gives up.
            assert_eq!(find_mount_points_with_statx(&dir, 3)?, None);
            let of_table = keep_outermost_mount_points(rows);
            assert_eq!(of_table, found);

            for path in [&bound, &outer] {
                umount2(path, MntFlags::MNT_DETACH)?;
            }
            assert_eq!(outermost_mount_points(&dir)?, [] as [PathBuf; 0]);
            assert_eq!(outermost_mount_points(&dir.join("none"))?, [] as [PathBuf; 0]);
            Ok(())
        })
        .unwrap();
    }
}
