//! Finds mount points.
//!
//! The kernel's mount table grows with every container, and no one can mount while it
//! is read. So single paths are checked with `statx`; the table is read only before
//! Linux 5.8, which lacks that flag, or for many paths.

use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Statx, StatxAttributes, StatxFlags, statx};

/// Maximum number of entries in a directory to check one by one. Above it, reading the
/// table is faster.
const MAX_STATX_ENTRIES: usize = 500;

/// A mount point with its own options.
pub(super) type MountTableRow = (PathBuf, String);

/// An NFS mount as the kernel has made it, after the lookup of the name and the server's links.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NfsMount {
    pub(super) point: PathBuf,
    pub(super) server: Option<IpAddr>,
    /// The path on the server. Only NFS 4 tells it.
    pub(super) path: Option<PathBuf>,
}

/// Whether `path` is a mount point; false for a missing path.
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

/// Mount points at and below `dir` that are not inside another one.
pub(super) fn outermost_mount_points(dir: &Path) -> io::Result<Vec<PathBuf>> {
    // The search also fails on paths that a container made too long.
    if let Ok(Some(points)) = find_mount_points_with_statx(dir, MAX_STATX_ENTRIES) {
        return Ok(points);
    }
    Ok(remove_nested_points(mounts_below(dir)?.into_iter().map(|(point, _)| point).collect()))
}

/// The `points` that are not inside another one.
fn remove_nested_points(mut points: Vec<PathBuf>) -> Vec<PathBuf> {
    points.sort();
    points.dedup_by(|inner, outer| inner.starts_with(outer));
    points
}

/// All mounts at and below `dir`, in the order of mounting.
pub(super) fn mounts_below(dir: &Path) -> io::Result<Vec<MountTableRow>> {
    let dir = match resolve_parent_links(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        dir => dir?,
    };
    Ok(read_mount_table()?.into_iter().filter(|(point, _)| point.starts_with(&dir)).collect())
}

/// Whether the mount that holds `path`, which has no links, propagates new mounts.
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

/// A path as the mount table spells it. A link at its end is not followed.
fn resolve_parent_links(path: &Path) -> io::Result<PathBuf> {
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => Ok(parent.canonicalize()?.join(name)),
        _ => path.canonicalize(),
    }
}

/// Checks the entries of `dir`. `None` if the kernel does not support this or there are
/// more than `max_entries`.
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

/// `statx` of a path; `None` if it is missing. Does not ask the server of a network mount.
fn statx_if_exists(path: &Path) -> io::Result<Option<Statx>> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
    match statx(CWD, path, flags, StatxFlags::TYPE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => Ok(Some(other?)),
    }
}

/// Whether it is the root of a mount. `None` if the kernel does not support this.
fn is_mount_root(stat: &Statx) -> Option<bool> {
    let is_supported = stat.stx_attributes_mask.contains(StatxAttributes::MOUNT_ROOT);
    is_supported.then(|| stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// The mounts of the calling thread's namespace, in the order of mounting.
fn read_mount_table() -> io::Result<Vec<MountTableRow>> {
    Ok(parse_mount_table(&fs::read("/proc/thread-self/mountinfo")?))
}

/// Parses the table. Other programs' mount points need not be UTF-8.
fn parse_mount_table(table: &[u8]) -> Vec<MountTableRow> {
    let row = |line: &str| {
        let mut fields = line.split(' ').skip(4);
        Some((unescape_mount_path(fields.next()?), fields.next()?.to_owned()))
    };
    String::from_utf8_lossy(table).lines().filter_map(row).collect()
}

/// The kernel escapes special characters in paths as octal numbers.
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
            // Too many entries: the table is needed.
            assert_eq!(find_mount_points_with_statx(&dir, 3)?, None);
            let of_table = remove_nested_points(rows);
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
