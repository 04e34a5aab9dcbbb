//! The driver for NFS volumes. The host's `mount.nfs` mounts a volume separately for each pod.
//!
//! As in the kubelet, `fsGroup` is not applied, because the server controls who owns the files.

use std::io::{self, ErrorKind};
use std::net::Ipv6Addr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use async_trait::async_trait;
use k8s_openapi::api::core::v1::NFSVolumeSource;

use super::driver::{Driver, MountedVolume, SetUpRequest, VolumeSource};
use super::{hanging, mounts};

/// The timeout for one mount attempt. Without it, the kernel would wait three minutes for a server
/// that does not respond.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(30);

const MISSING_CLIENT_ADVICE: &str =
    "install the NFS client on this node: nfs-common (Debian, Ubuntu) or nfs-utils (others)";
const UNREACHABLE_SERVER_ADVICE: &str =
    "check that the server is running, and that this node can reach the server's port 2049";

/// Maps phrases in the error output of `mount` or `mount.nfs` to advice for each error.
const ADVICE_BY_ERROR_PHRASE: [(&str, &str); 9] = [
    ("helper program", MISSING_CLIENT_ADVICE),
    ("didn't pass remote address", MISSING_CLIENT_ADVICE),
    ("unknown filesystem type", MISSING_CLIENT_ADVICE),
    ("No such device", "this node's kernel has no NFS client; install the kernel module nfs"),
    (
        "resolve",
        "the node looks up the server's name without the cluster's DNS; to use a Service, \
         specify its IP address",
    ),
    ("access denied", "on the NFS server, export the path to this node's address"),
    (
        "No such file",
        "check that the path exists on the server, and that it is exported to this node's address",
    ),
    (
        "not supported",
        "set an NFS version that the server supports in mountOptions, such as nfsvers=3",
    ),
    ("mount option", "correct the mountOptions of the PersistentVolume"),
];

/// The driver of `nfs` volumes.
pub(super) struct NfsDriver;

#[async_trait]
impl Driver for NfsDriver {
    fn plugin_name(&self) -> &'static str {
        "kubernetes.io~nfs"
    }

    fn handles(&self, source: VolumeSource<'_>) -> bool {
        nfs_source_of(source).is_some()
    }

    async fn set_up(&self, request: &SetUpRequest<'_>) -> anyhow::Result<MountedVolume> {
        let export = nfs_source_of(request.source).filter(|_| !request.source.is_block());
        let export =
            export.context("NFS cannot provide block devices; use volumeMode Filesystem")?;
        let read_only = request.read_only || export.read_only == Some(true);
        let mut options = request.source.mount_options();
        options.extend(read_only.then(|| "ro".to_owned()));
        mount_export(&export.server, &export.path, &options, &request.place.dir).await?;
        Ok(MountedVolume { path: request.place.dir.clone(), read_only, ..MountedVolume::default() })
    }
}

/// Mounts an NFS export at `target`, unless the export is already mounted there. A stale mount is
/// replaced. The error contains advice for the user.
pub(crate) async fn mount_export(
    server: &str,
    path: &str,
    options: &[String],
    target: &Path,
) -> anyhow::Result<()> {
    let source = format_mount_source(server, path);
    ensure_nfs_mount(&source, &mount_helper_options(options), target).await.map_err(|error| {
        let message = error.to_string();
        let known_error =
            ADVICE_BY_ERROR_PHRASE.iter().find(|(phrase, _)| message.contains(phrase));
        let advice = known_error.map_or(UNREACHABLE_SERVER_ADVICE, |&(_, advice)| advice);
        anyhow!("cannot mount {source}: {message}; {advice}")
    })
}

async fn ensure_nfs_mount(source: &str, options: &str, target: &Path) -> io::Result<()> {
    if mounts::is_mounted(target).await? {
        match hanging::check_mount_responds(target).await {
            Err(error) if error.kind() != ErrorKind::TimedOut => {
                hanging::detach_and_remove_tree(target).await?;
            }
            // Do not mount again if the existing mount works, or if its server merely does not
            // respond. Such a mount recovers when the server responds again.
            other => return other,
        }
    }
    mounts::run_mount_command("nfs", source, options, target, MOUNT_TIMEOUT).await
}

fn nfs_source_of(source: VolumeSource<'_>) -> Option<&NFSVolumeSource> {
    match source {
        VolumeSource::Inline(volume) => volume.nfs.as_ref(),
        VolumeSource::Persistent(_) => source.spec()?.nfs.as_ref(),
    }
}

fn format_mount_source(server: &str, path: &str) -> String {
    let address = server.split_once('%').map_or(server, |(address, _zone)| address);
    match address.parse::<Ipv6Addr>() {
        Ok(_) => format!("[{server}]:{path}"),
        Err(_) => format!("{server}:{path}"),
    }
}

/// Builds the option list for `mount.nfs`. The helper's retries are turned off, because the agent
/// retries the mount and reports each failure. The option `bg` is removed, because the helper would
/// then report success before the mount exists.
fn mount_helper_options(option_lists: &[String]) -> String {
    let requested = option_lists.iter().flat_map(|list| list.split(',')).map(str::trim);
    let allowed =
        requested.filter(|option| !matches!(*option, "" | "bg") && !option.starts_with("retry="));
    allowed.chain(["retry=0"]).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_suit_the_helper() {
        for (server, source) in [
            ("nas", "nas:/a b"),
            ("192.0.2.1", "192.0.2.1:/a b"),
            ("fd00::1", "[fd00::1]:/a b"),
            ("[fd00::1]", "[fd00::1]:/a b"),
            ("fe80::1%eth0", "[fe80::1%eth0]:/a b"),
        ] {
            assert_eq!(format_mount_source(server, "/a b"), source);
        }
        let requested = ["hard, bg", "", "retry=9", "nfsvers=4.1", "ro"].map(String::from);
        assert_eq!(mount_helper_options(&requested), "hard,nfsvers=4.1,ro,retry=0");
    }
}
