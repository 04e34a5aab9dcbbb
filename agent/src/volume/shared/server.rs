//! Controls the host's NFS server: starts the server, and adds and removes Skiff's exports. An
//! export is a directory that the server offers to certain clients.
//!
//! Skiff registers each export in two ways:
//! - It writes the export to a file, which the server reads when it starts. So clients get no error
//!   after a reboot.
//! - It tells the running server about each single change. Reloading the whole file with
//!   `exportfs -r` would drop the exports that the user has added with a command.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use sha2::{Digest, Sha256};
use skiff_api::shared_volume::EXPORTS_FILE;
use tracing::debug;

use super::state::Export;
use crate::volume::mount_points::is_mount_point;
use crate::volume::mounts::{ensure_dir, in_host_namespace, run_on_host};
use crate::volume::run_blocking;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(45);
/// The commands that start the NFS server with systemd, with Debian's init scripts and with OpenRC.
const START_COMMANDS: [(&str, [&str; 2]); 3] = [
    ("systemctl", ["start", "nfs-server.service"]),
    ("service", ["nfs-kernel-server", "start"]),
    ("rc-service", ["nfs", "start"]),
];
/// The phrase that `exportfs -u` prints if the export does not exist. The exit code does not
/// distinguish this case from other errors.
const NOT_EXPORTED: &str = "Could not find";
/// The name of a transient systemd unit that only sets the shutdown order and has no process. See
/// [`ensure_nfs_server_stops_last`].
const SHUTDOWN_ORDER_UNIT: &str = "nfs-server-for-skiff.service";

/// Returns why this machine cannot export volumes until the user fixes something. Returns `None` if
/// there is no such reason.
pub(super) async fn reason_export_is_impossible() -> Option<&'static str> {
    match run_on_host("exportfs", &["-s"], COMMAND_TIMEOUT).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Some(
            "the node has no NFS server; install nfs-kernel-server (Debian, Ubuntu) or \
             nfs-utils there",
        ),
        Ok(exports) if exports.split(['(', ',', ')']).any(|option| option == "fsid=0") => Some(
            "the node has an export with fsid=0, which hides all paths outside it; remove that \
             option, or use a StorageClass whose parameters server and path refer to that export",
        ),
        _ => None,
    }
}

/// Starts the NFS server unless it is already running.
pub(super) async fn ensure_running() -> io::Result<()> {
    let mut failure = None;
    for (program, args) in START_COMMANDS {
        if is_running().await {
            return Ok(());
        }
        let error = run_on_host(program, &args, COMMAND_TIMEOUT).await.err();
        failure = failure.or(error.filter(|error| error.kind() != ErrorKind::NotFound));
    }
    if is_running().await {
        return Ok(());
    }
    let cause = failure.map(|error| format!(" ({error})")).unwrap_or_default();
    let advice = "see `systemctl status nfs-server` there";
    Err(io::Error::other(format!("the node's NFS server does not start{cause}; {advice}")))
}

async fn is_running() -> bool {
    let read = || in_host_namespace(|| std::fs::read_to_string("/proc/fs/nfsd/threads"));
    run_blocking(read).await.is_ok_and(|threads| threads.trim() != "0")
}

/// Makes systemd stop the NFS server only after the containers and NFS mounts. Otherwise, this
/// machine's containers and mounts would wait for the stopped server. That would delay a reboot by
/// minutes.
pub(super) async fn ensure_nfs_server_stops_last() {
    let args = [
        "--unit",
        SHUTDOWN_ORDER_UNIT,
        "--no-block",
        "--remain-after-exit",
        "--property=DefaultDependencies=no",
        "--property=Conflicts=shutdown.target",
        "--property=After=nfs-server.service",
        "--property=Wants=remote-fs-pre.target",
        "--property=Before=remote-fs-pre.target docker.service shutdown.target",
        "true",
    ];
    if let Err(error) = run_on_host("systemd-run", &args, COMMAND_TIMEOUT).await {
        debug!(
            %error,
            "cannot create the shutdown-order unit; it exists already, or there is no systemd"
        );
    }
}

/// Removes the systemd unit that [`ensure_nfs_server_stops_last`] has created.
pub(super) async fn remove_nfs_stop_order_unit() {
    if let Err(error) =
        run_on_host("systemctl", &["stop", SHUTDOWN_ORDER_UNIT], COMMAND_TIMEOUT).await
    {
        debug!(
            %error,
            "cannot stop the shutdown-order unit; it is gone already, or there is no systemd"
        );
    }
}

/// Writes the exports to the file that the NFS server reads at its next start. Removes the file if
/// there are no exports.
pub(super) async fn write_exports_file(exports: &BTreeMap<String, Export>) -> io::Result<()> {
    let text: String =
        exports.iter().map(|(name, export)| exports_file_line(name, export)).collect();
    let write = move || {
        let file = Path::new(EXPORTS_FILE);
        if text.is_empty() {
            return skiff_util::files::remove_tree(file);
        }
        file.parent().map_or(Ok(()), |dir| ensure_dir(dir, 0o755))?;
        skiff_util::files::ensure(file, text.as_bytes(), skiff_util::files::Access::Public)
    };
    let written = run_blocking(move || in_host_namespace(write)).await;
    written.map_err(|error| io::Error::other(format!("cannot write {EXPORTS_FILE}: {error}")))
}

/// Tells the running NFS server to export the volume to its clients.
pub(super) async fn add_export(name: &str, export: &Export) -> io::Result<()> {
    let mut args = vec!["-i".to_owned(), "-o".to_owned(), export_options(name, export)];
    args.extend(
        export.client_addresses().into_iter().map(|client| exportfs_argument(client, export)),
    );
    run_on_host("exportfs", &args, COMMAND_TIMEOUT).await.map(drop)
}

/// Tells the running NFS server to remove each export and client that is in `observed` but not in
/// `desired`.
pub(super) async fn revoke_nfs_exports(
    observed: &BTreeMap<String, Export>,
    desired: &BTreeMap<String, Export>,
) -> io::Result<()> {
    for (name, export) in observed {
        let remaining_clients = desired.get(name).map(Export::client_addresses).unwrap_or_default();
        for &client in export.client_addresses().difference(&remaining_clients) {
            let args = ["-u".to_owned(), exportfs_argument(client, export)];
            if let Err(error) = run_on_host("exportfs", &args, COMMAND_TIMEOUT).await
                && error.kind() != ErrorKind::NotFound
                && !error.to_string().contains(NOT_EXPORTED)
            {
                return Err(error);
            }
        }
        if remaining_clients.is_empty() && export.is_file_system {
            close_files_open_in_nfs_server(export.path.clone()).await;
        }
    }
    Ok(())
}

/// Makes the NFS server close its open files in the file system at `path`. The open files of a
/// client that has died would keep the file system busy for a day. Older kernels close only the
/// files of NFS 3.
async fn close_files_open_in_nfs_server(path: String) {
    let close = move || {
        // `unlock_filesystem` makes the NFS server close all its files in one file system. Use it
        // only if the volume is a file system of its own. For a plain directory, it would affect
        // the node's whole disk.
        if !is_mount_point(Path::new(&path))? {
            return Ok(());
        }
        std::fs::write(
            "/proc/fs/nfsd/unlock_filesystem",
            format!("{}\n", escape_export_path(&path)),
        )
    };
    // Check first that the NFS server is running. Some kernels crash if `unlock_filesystem` is
    // written while that server is stopped.
    if is_running().await
        && let Err(error) = run_blocking(move || in_host_namespace(close)).await
    {
        debug!(%error, "cannot make the NFS server close the volume's files");
    }
}

fn exportfs_argument(client: IpAddr, export: &Export) -> String {
    match client {
        IpAddr::V4(_) => format!("{client}:{}", export.path),
        IpAddr::V6(_) => format!("[{client}]:{}", export.path),
    }
}

/// Returns the NFS options for a volume's export.
///
/// - `fsid` keeps file handles valid when device numbers change.
/// - `subtree_check` keeps a client from guessing the handles of other files on the node's disk. A
///   volume with a size limit is a separate file system, so it needs no such check.
/// - `mountpoint` makes clients wait until such a file system is mounted.
fn export_options(name: &str, export: &Export) -> String {
    let id: Vec<_> =
        Sha256::digest(name).iter().take(16).map(|byte| format!("{byte:02x}")).collect();
    let scope_options =
        if export.is_file_system { "mountpoint,no_subtree_check" } else { "subtree_check" };
    format!("rw,sync,secure,no_root_squash,{scope_options},fsid={}", id.join(":"))
}

/// Escapes the special characters in a path, so that the exports file and the kernel read the path
/// as one word.
fn escape_export_path(path: &str) -> String {
    let escape = |byte: u8| match byte.is_ascii_alphanumeric() || b"/-_.".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("\\{byte:03o}"),
    };
    path.bytes().map(escape).collect()
}

/// Formats the export as one line of the exports file, in the syntax of exports(5).
fn exports_file_line(name: &str, export: &Export) -> String {
    let options = export_options(name, export);
    let clients =
        export.client_addresses().into_iter().map(|client| format!(" {client}({options})"));
    format!("{}{}\n", escape_export_path(&export.path), clients.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_export_names_each_client_and_keeps_its_id() {
        let client = "fd00::2".parse().unwrap();
        let clients = [("n2".into(), client)].into();
        let export = Export { path: "/a #b/abc".into(), is_file_system: false, clients };
        let options = "rw,sync,secure,no_root_squash,subtree_check,\
                       fsid=ba:78:16:bf:8f:01:cf:ea:41:41:40:de:5d:ae:22:23";
        let expected = format!("/a\\040\\043b/abc 127.0.0.1({options}) fd00::2({options})\n");
        assert_eq!(exports_file_line("abc", &export), expected);
        assert_eq!(exportfs_argument(client, &export), "[fd00::2]:/a #b/abc");
    }
}
