//! Lists the files that Skiff creates in a data directory, and removes them.
//!
//! A data directory may be a disk that also contains the user's files, even inside the directories
//! `volumes`, `pki` and `backups`. A purge therefore removes only files with known names, and keeps
//! everything else.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use crate::files::remove::{mount_id, remove_tree};

/// The name of the file that a process locks while it uses the data directory.
pub const LOCK_FILE: &str = "skiff.lock";

/// The subdirectory for a master's scheduled backups, unless `--backup-dir` names another place.
pub const BACKUPS_DIR: &str = "backups";

/// The subdirectories of the data directory that contain the paths in [`ENTRIES`].
pub(crate) const DIRECTORIES: [&str; 7] =
    ["pods", "volumes", "network", "agent", "store", "pki", BACKUPS_DIR];

/// The files and directory trees that Skiff creates in a data directory. A `?` matches one
/// hexadecimal digit, and a `*` matches any text inside a file's name. The Debian package's
/// `postrm` script runs without the Skiff binary, so the script contains a copy of this list.
const ENTRIES: &str = "
pods/????????-????-????-????-???????????? pods/????????????????????????????????
pods/.????????-????-????-????-???????????? pods/.????????????????????????????????
volumes/pvc-????????-????-????-????-???????????? volumes/.pvc-????????-????-????-????-????????????
volumes/pvc-????????-????-????-????-????????????.img
volumes/pvc-????????-????-????-????-????????????.grow
network/agent-former-settings network/agent-former-settings-ipv6 network/proxy-former-settings
agent/pki agent/serving agent/images.json agent/node-name agent/pod-cidr agent/instance.json
agent/kubelet agent/log agent/devices.json agent/shared agent/last-node-name network/dns.json
agent/host
backups/skiff-????????-*-????????T??????Z.backup backups/.skiff-*.part
backups/skiff-????????-*-????????T??????Z.volumes.tar
backups/skiff-????????-*-????????T??????Z.volumes.tar.incomplete
store/log store/snapshot store/state store/state.sums store/state.busy store/state.tmp store/LOCK
store/FORMAT store/MEMBER store/FORCED store/REPLACED store/RESTORING store/volumes
store/LEFT store.restoring pki.restoring
pki/ca.crt pki/ca.key pki/sa.key pki/sealing.key pki/sealing.history
pki/admin.crt pki/admin.key pki/peer.crt pki/peer.key
pki/apiserver.crt pki/apiserver.key pki/apiserver-agent.crt pki/apiserver-agent.key
pki/front-proxy-client.crt pki/front-proxy-client.key
api-url recovery.key recovery.paths former store/former audit-policy.yaml.restored
revoked-???????????????? recovery-take-away.key recovery.retired
admin.kubeconfig cluster.json master.json master.new primary-ipv6 store.json store.new store.known
backup.paths
";

/// The files and directories that a master needs in order to start with its existing store.
const NEEDED_BY_STORE: [&str; 11] = [
    "pki",
    "store.json",
    "store.known",
    "cluster.json",
    "master.json",
    "primary-ipv6",
    "recovery.key",
    "recovery.paths",
    "recovery-take-away.key",
    "recovery.retired",
    "former",
];

/// Returns true if Skiff creates a file or directory at `path`, which is relative to the data
/// directory. This includes the temporary files `NAME.new`, `NAME.PID.new` and `NAME.tmp`.
pub fn is_ours(path: &str) -> bool {
    let without_new = path.strip_suffix(".new");
    let without_pid = without_new.and_then(|rest| {
        let (name, pid) = rest.rsplit_once('.')?;
        pid.parse::<u32>().is_ok().then_some(name)
    });
    let names = [Some(path), path.strip_suffix(".tmp"), without_new, without_pid];
    names.into_iter().flatten().any(|name| {
        ENTRIES.split_whitespace().any(|entry| matches_pattern(entry.as_bytes(), name.as_bytes()))
    })
}

/// Whether `path` matches `pattern`, which is one of [`ENTRIES`].
fn matches_pattern(pattern: &[u8], path: &[u8]) -> bool {
    match (pattern, path) {
        ([], []) => true,
        ([b'*', later @ ..], [first, rest @ ..]) => {
            matches_pattern(later, path) || (*first != b'/' && matches_pattern(pattern, rest))
        }
        ([b'?', later @ ..], [first, rest @ ..]) => {
            matches!(first, b'0'..=b'9' | b'a'..=b'f') && matches_pattern(later, rest)
        }
        ([expected, later @ ..], [first, rest @ ..]) => {
            expected == first && matches_pattern(later, rest)
        }
        _ => false,
    }
}

/// Lists Skiff's files and directory trees in `data_dir`, except for the lock file. The search
/// follows no symbolic links and enters no mounts below `data_dir`.
pub fn entries(data_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mount_of = |dir: &Path| mount_id(File::open(dir)?.as_fd());
    let mut paths = Vec::new();
    for name in DIRECTORIES.into_iter().chain([""]) {
        let dir = data_dir.join(name);
        if !dir.is_dir() || dir.is_symlink() || mount_of(&dir)? != mount_of(data_dir)? {
            continue;
        }
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            if Path::new(name).join(entry.file_name()).to_str().is_some_and(is_ours) {
                paths.push(entry.path());
            }
        }
    }
    Ok(paths)
}

/// Removes Skiff's files from `data_dir`. Then removes `data_dir` itself if it is empty and is
/// neither a symbolic link nor a mount point.
///
/// The lock file is deleted last, so that a data directory can still be recognized after an
/// interrupted purge.
///
/// If the store is behind a symbolic link or a mount, the store and the lock file are kept. A
/// master needs further files to start with this store, such as its private keys and
/// `cluster.json`. These files are kept too.
pub fn purge(data_dir: &Path) -> io::Result<()> {
    let (needed_by_store, others): (Vec<_>, Vec<_>) =
        entries(data_dir)?.into_iter().partition(|entry| {
            NEEDED_BY_STORE.iter().any(|name| entry.starts_with(data_dir.join(name)))
        });
    others.iter().try_for_each(|entry| remove_tree(entry))?;
    if holds_store(data_dir) {
        return Ok(());
    }
    needed_by_store.iter().try_for_each(|entry| remove_tree(entry))?;
    DIRECTORIES.iter().try_for_each(|name| remove_if_empty(&data_dir.join(name)))?;
    remove_tree(&data_dir.join(LOCK_FILE))?;
    remove_if_empty(data_dir)
}

/// Returns true if `data_dir` contains a store, even if the store is behind a symbolic link or a
/// mount.
pub fn holds_store(data_dir: &Path) -> bool {
    data_dir.join("store/FORMAT").exists()
}

/// Removes a directory if it is empty. Does nothing if it is missing, has content, or is a symbolic
/// link or a mount point.
pub fn remove_if_empty(dir: &Path) -> io::Result<()> {
    use ErrorKind::{DirectoryNotEmpty, NotADirectory, NotFound, ResourceBusy};
    let ignored_errors = [NotFound, DirectoryNotEmpty, NotADirectory, ResourceBusy];
    match fs::remove_dir(dir) {
        Err(error) if ignored_errors.contains(&error.kind()) => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::process::Command;

    use super::*;
    use crate::files::remove::tests::{bind_mount, touch};

    const POSTRM: &str = include_str!("../../../../packaging/deb/postrm");
    const POD: &str = "pods/8b0ad6a4-6c3e-4d5c-9a43-3d0c4c6a6f3b/subpaths/a";

    fn purge_with_postrm(data_dir: &Path) {
        let script = POSTRM.replace("/run/systemd/system", "/nonexistent");
        let script = script.replace("/etc/skiff", "/nonexistent");
        let script = script.replace("/var/cache", "/nonexistent");
        let script = script.replace("/var/lib/skiff", data_dir.to_str().unwrap());
        let output = Command::new("sh").args(["-c", &script, "postrm", "purge"]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    const PURGE_IMPLEMENTATIONS: [fn(&Path); 2] = [|dir| drop(purge(dir)), purge_with_postrm];

    #[test]
    fn the_package_has_the_same_list() {
        assert!(POSTRM.contains(&format!("'{ENTRIES}'")));
        assert!(POSTRM.contains(&DIRECTORIES.join(" ")));
    }

    #[test]
    fn the_package_keeps_the_recovery_key_that_the_user_has_not_taken_away() {
        let dir = tempfile::tempdir().unwrap();
        for name in [LOCK_FILE, "recovery.key", "recovery-take-away.key"] {
            fs::write(dir.path().join(name), name).unwrap();
        }
        purge_with_postrm(dir.path());
        let left = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
        let contents = Vec::from_iter(left.map(|file| fs::read_to_string(file).unwrap()));
        assert_eq!(contents, ["recovery-take-away.key"]);
        assert!(entries(dir.path()).unwrap().is_empty());
    }

    #[test]
    fn only_skiffs_files_are_removed() {
        let skiff_files =
            [LOCK_FILE, POD, "pki/ca.key", "pki/ca.key.17.new", "agent/pki/identity.json"];
        let user_files =
            ["photos/a", "pods/show/a", "volumes/a", "pki/ca.key.old", "seccomp/a", "store/log/a"];
        for (implementation, purge) in PURGE_IMPLEMENTATIONS.iter().enumerate() {
            let dir = tempfile::tempdir().unwrap();
            let [data, disk, other] = ["data", "disk", "other"].map(|name| dir.path().join(name));
            for (target, link) in [(&disk, &data), (&other, &disk.join("store"))] {
                fs::create_dir(target).unwrap();
                symlink(target, link).unwrap();
            }
            skiff_files.iter().chain(&user_files).for_each(|file| touch(&data.join(file)));
            for _ in 0..2 {
                purge(&data);
                let left = skiff_files
                    .into_iter()
                    .chain(user_files)
                    .filter(|file| disk.join(file).exists());
                assert_eq!(left.collect::<Vec<_>>(), user_files, "{implementation}");
            }
        }
    }

    #[test]
    fn a_purge_tells_scheduled_backups_from_the_users_backups() {
        let scheduled = [
            "skiff-aa82eabd-master-1-20270105T030000Z.backup",
            "skiff-aa82eabd-pi.home-20270105T030000Z.volumes.tar",
            "skiff-aa82eabd-a-20270105T030000Z.volumes.tar.incomplete",
            ".skiff-Xy12zA.part",
        ];
        let by_user =
            ["photos.tar", "skiff.backup", "skiff-aa82eabd-a-20270105T030000Z.backup.gpg"];
        for (implementation, purge) in PURGE_IMPLEMENTATIONS.iter().enumerate() {
            let dir = tempfile::tempdir().unwrap();
            let backups = dir.path().join(BACKUPS_DIR);
            touch(&dir.path().join(LOCK_FILE));
            scheduled.iter().chain(&by_user).for_each(|file| touch(&backups.join(file)));
            purge(dir.path());
            let all = scheduled.into_iter().chain(by_user);
            let left = Vec::from_iter(all.filter(|file| backups.join(file).exists()));
            assert_eq!(left, by_user, "{implementation}");
        }
    }

    #[test]
    fn a_purge_stops_at_a_mount_and_can_be_repeated() {
        if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
            return;
        }
        for (implementation, purge) in PURGE_IMPLEMENTATIONS.iter().enumerate() {
            let dir = tempfile::tempdir().unwrap();
            let [data, host] = ["data", "host"].map(|name| dir.path().join(name));
            let kept = [data.join(LOCK_FILE), data.join(POD).join("photo"), host.join("photo")];
            kept.iter().for_each(|file| touch(file));
            let bound = bind_mount(&host, &data.join(POD));
            purge(&data);
            assert!(kept.iter().all(|file| file.exists()), "{implementation}");
            drop(bound);

            // The data directory itself may be a mount point.
            let bound = bind_mount(&data, &data);
            purge(&data);
            assert_eq!(fs::read_dir(&data).unwrap().count(), 0, "{implementation}");
            drop(bound);
            touch(&kept[0]);
            purge(&data);
            assert!(!data.exists(), "{implementation}");
        }
    }

    #[test]
    fn a_store_that_stays_keeps_its_keys() {
        for (implementation, purge) in PURGE_IMPLEMENTATIONS.iter().enumerate() {
            let dir = tempfile::tempdir().unwrap();
            let [data, disk] = ["data", "disk"].map(|name| dir.path().join(name));
            let kept = [LOCK_FILE, "pki/sealing.key", "store.json"].map(|name| data.join(name));
            kept.iter().for_each(|file| touch(file));
            touch(&disk.join("FORMAT"));
            symlink(&disk, data.join("store")).unwrap();
            purge(&data);
            assert!(kept.iter().all(|file| file.exists()), "{implementation}");
            fs::remove_file(disk.join("FORMAT")).unwrap();
            purge(&data);
            assert!(!kept.iter().any(|file| file.exists()), "{implementation}");
        }
    }
}
