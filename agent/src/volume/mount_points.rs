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
const PLACES: usize = 500;

/// A mount point with its own options.
pub(super) type Row = (PathBuf, String);

/// An NFS mount as the kernel has made it, after the lookup of the name and the server's links.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NfsMount {
    pub(super) point: PathBuf,
    pub(super) server: Option<IpAddr>,
    /// The path on the server. Only NFS 4 tells it.
    pub(super) path: Option<PathBuf>,
}

/// Whether `place` is a mount point; false for a missing path.
pub(super) fn is_mount_point(place: &Path) -> io::Result<bool> {
    let Some(look) = look(place).transpose() else { return Ok(false) };
    // A stale or broken mount answers with an error.
    match look.ok().as_ref().and_then(is_mounted) {
        Some(mounted) => Ok(mounted),
        None => {
            let place = resolved(place)?;
            Ok(table()?.iter().any(|(point, _)| *point == place))
        }
    }
}

/// Mount points at and below `dir` that are not inside another one.
pub(super) fn outermost(dir: &Path) -> io::Result<Vec<PathBuf>> {
    // The search also fails on paths that a container made too long.
    if let Ok(Some(found)) = looked_through(dir, PLACES) {
        return Ok(found);
    }
    Ok(outermost_of(below(dir)?.into_iter().map(|(point, _)| point).collect()))
}

/// The `points` that are not inside another one.
fn outermost_of(mut points: Vec<PathBuf>) -> Vec<PathBuf> {
    points.sort();
    points.dedup_by(|inner, outer| inner.starts_with(outer));
    points
}

/// All mounts at and below `dir`, in the order of mounting.
pub(super) fn below(dir: &Path) -> io::Result<Vec<Row>> {
    let dir = match resolved(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        dir => dir?,
    };
    Ok(table()?.into_iter().filter(|(point, _)| point.starts_with(&dir)).collect())
}

/// Whether the mount that holds `path`, which has no links, propagates new mounts.
pub(super) fn is_shared(path: &Path) -> io::Result<bool> {
    let table = fs::read("/proc/thread-self/mountinfo")?;
    let table = String::from_utf8_lossy(&table);
    let rows = table.lines().filter_map(|line| Some((unescaped(line.split(' ').nth(4)?), line)));
    let above = rows.filter(|(point, _)| path.starts_with(point));
    let holder = above.max_by_key(|(point, _)| point.as_os_str().len());
    Ok(holder.is_some_and(|(_, line)| line.contains(" shared:")))
}

/// The NFS mounts at and below `dir`.
pub(super) fn nfs_below(dir: &Path) -> io::Result<Vec<NfsMount>> {
    let dir = resolved(dir)?;
    let table = fs::read("/proc/thread-self/mounts")?;
    let table = String::from_utf8_lossy(&table);
    Ok(table.lines().filter_map(nfs_of).filter(|mount| mount.point.starts_with(&dir)).collect())
}

fn nfs_of(line: &str) -> Option<NfsMount> {
    let fields: Vec<&str> = line.split(' ').collect();
    let [source, point, kind @ ("nfs" | "nfs4"), options, ..] = fields[..] else { return None };
    let server = options.split(',').find_map(|option| option.strip_prefix("addr="));
    let path = source.split_once(":/").filter(|_| kind == "nfs4");
    Some(NfsMount {
        point: unescaped(point),
        server: server.and_then(|server| server.split('%').next()?.parse().ok()),
        path: path.map(|(_, path)| Path::new("/").join(unescaped(path))),
    })
}

/// A path as the mount table spells it. A link at its end is not followed.
fn resolved(place: &Path) -> io::Result<PathBuf> {
    match (place.parent(), place.file_name()) {
        (Some(parent), Some(name)) => Ok(parent.canonicalize()?.join(name)),
        _ => place.canonicalize(),
    }
}

/// Checks the entries of `dir`. `None` if the kernel does not support this or there are
/// more than `places`.
fn looked_through(dir: &Path, places: usize) -> io::Result<Option<Vec<PathBuf>>> {
    let mut found = Vec::new();
    let mut seen = 0;
    let mut open = vec![dir.to_owned()];
    while let Some(place) = open.pop() {
        let Some(look) = look(&place)? else { continue };
        match is_mounted(&look) {
            None => return Ok(None),
            Some(true) => found.push(place),
            Some(false) if FileType::from_raw_mode(look.stx_mode.into()).is_dir() => {
                for entry in fs::read_dir(&place)? {
                    open.push(entry?.path());
                    seen += 1;
                    if seen > places {
                        return Ok(None);
                    }
                }
            }
            Some(false) => {}
        }
    }
    Ok(Some(found))
}

/// `statx` of a path; `None` if it is missing. Does not ask the server of a network mount.
fn look(place: &Path) -> io::Result<Option<Statx>> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
    match statx(CWD, place, flags, StatxFlags::TYPE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => Ok(Some(other?)),
    }
}

/// Whether it is the root of a mount. `None` if the kernel does not support this.
fn is_mounted(look: &Statx) -> Option<bool> {
    let is_supported = look.stx_attributes_mask.contains(StatxAttributes::MOUNT_ROOT);
    is_supported.then(|| look.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// The mounts of the calling thread's namespace, in the order of mounting.
fn table() -> io::Result<Vec<Row>> {
    Ok(rows_of(&fs::read("/proc/thread-self/mountinfo")?))
}

/// Parses the table. Other programs' mount points need not be UTF-8.
fn rows_of(table: &[u8]) -> Vec<Row> {
    let row = |line: &str| {
        let mut fields = line.split(' ').skip(4);
        Some((unescaped(fields.next()?), fields.next()?.to_owned()))
    };
    String::from_utf8_lossy(table).lines().filter_map(row).collect()
}

/// The kernel escapes special characters in paths as octal numbers.
fn unescaped(field: &str) -> PathBuf {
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
            assert_eq!(nfs_of(line), Some(NfsMount { point: "/p".into(), server, path }));
        }
        assert_eq!(nfs_of("nfsd /proc/fs/nfsd nfsd rw 0 0"), None);
    }

    #[test]
    fn mount_points_are_unescaped() {
        assert_eq!(unescaped("/a\\040b\\134c"), Path::new("/a b\\c"));
        assert_eq!(unescaped("/plain"), Path::new("/plain"));
    }

    #[test]
    fn a_name_in_another_encoding_does_not_hide_the_table() {
        let rows = rows_of(b"2 1 8:1 / /media/\xe9 rw\n3 1 0:9 / /pod ro\n");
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

            assert!([&outer, &inner, &bound].iter().all(|at| is_mount_point(at).unwrap()));
            let others = [&dir, &plain, &file, &dir.join("link"), &dir.join("none")];
            assert!(!others.iter().any(|at| is_mount_point(at).unwrap()));
            let mut rows: Vec<_> = below(&dir)?.into_iter().map(|(point, _)| point).collect();
            rows.sort();
            assert_eq!(rows, [bound.clone(), outer.clone(), inner.clone()]);
            let mut found = looked_through(&dir, PLACES)?.unwrap();
            found.sort();
            assert_eq!(found, [bound.clone(), outer.clone()]);
            // Too many entries: the table is needed.
            assert_eq!(looked_through(&dir, 3)?, None);
            let of_table = outermost_of(rows);
            assert_eq!(of_table, found);

            for at in [&bound, &outer] {
                umount2(at, MntFlags::MNT_DETACH)?;
            }
            assert_eq!(outermost(&dir)?, [] as [PathBuf; 0]);
            assert_eq!(outermost(&dir.join("none"))?, [] as [PathBuf; 0]);
            Ok(())
        })
        .unwrap();
    }
}
