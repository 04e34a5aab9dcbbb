//! Manages the kernel setting `route_localnet`, which allows packets with loopback addresses
//! (127.0.0.0/8) on interfaces other than `lo`. [`crate::rules::base`] explains why the proxy needs
//! this setting.
//!
//! The setting alone would let other machines reach the host's loopback addresses. The nftables
//! chain `loopback-guard` prevents this, but any process may flush that chain. The setting is
//! therefore enabled for all interfaces only while the proxy runs and can restore the chain.
//!
//! When the proxy stops, the setting remains enabled only for the pods' interfaces, which other
//! machines cannot reach.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use skiff_network_host::nft;
use skiff_network_host::setting::{Setting, SettingError, note_former, noted_former};

use crate::rules::TABLE;

/// The `sysctl` name of the `route_localnet` setting for all interfaces.
const ROUTE_LOCALNET: &str = "net.ipv4.conf.all.route_localnet";

/// Allows routing of 127.0.0.0/8 on interfaces other than `lo`. The nftables chain `loopback-guard`
/// must already be loaded, because otherwise other machines could reach the host's loopback
/// addresses.
pub fn open_loopback() -> Result<(), SettingError> {
    Setting::new(ROUTE_LOCALNET, "1").apply()?;
    set_route_localnet_for_pods("0");
    Ok(())
}

/// Reverts [`open_loopback`]. The proxy calls this function when it finds that the chain
/// `loopback-guard` was removed.
pub(crate) fn close_loopback() -> Result<(), SettingError> {
    Setting::new(ROUTE_LOCALNET, "0").apply().map(drop)
}

/// Restores the host's earlier `route_localnet` setting when the proxy stops.
///
/// If the setting is enabled now, it remains enabled on the interfaces of the existing pods. The
/// pods' ports can then still be reached on `localhost`.
pub(crate) async fn restore_settings_except_for_pods(data_dir: &Path) -> anyhow::Result<()> {
    let saved_settings = read_saved_settings(&former_settings_file(data_dir)).await?;
    for setting in saved_settings.unwrap_or_default() {
        if Setting::observe(ROUTE_LOCALNET)?.value == "1" {
            set_route_localnet_for_pods("1");
        }
        setting.apply()?;
    }
    Ok(())
}

/// Sets `route_localnet` to `value` on the host's end of each pod's veth pair. Errors are ignored.
fn set_route_localnet_for_pods(value: &str) {
    // The name of a pod's interface is `skiff`, followed by ten hexadecimal digits.
    let is_pod_suffix =
        |suffix: &str| suffix.len() == 10 && suffix.bytes().all(|byte| byte.is_ascii_hexdigit());

    let Ok(entries) = std::fs::read_dir("/proc/sys/net/ipv4/conf") else { return };
    for entry in entries.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.strip_prefix("skiff").is_some_and(is_pod_suffix) {
            // This may fail, because the pod and its interface can be deleted at any time.
            let _ = Setting::new(&format!("net.ipv4.conf.{name}.route_localnet"), value).apply();
        }
    }
}

/// Returns the values that the kernel settings had before the proxy changed them. If no previous
/// run has saved such values, these are the current values.
///
/// The values are also written to a file in the data directory. The proxy's nftables table contains
/// them too, but other processes can remove that table.
pub(crate) async fn former_settings(data_dir: &Path) -> anyhow::Result<Vec<String>> {
    let file = former_settings_file(data_dir);
    let former = match read_saved_settings(&file).await? {
        Some(saved) => saved,
        None => vec![Setting::observe(ROUTE_LOCALNET)?],
    };
    note_former(&file, &former).with_context(|| format!("cannot write {}", file.display()))?;
    Ok(former.iter().map(Setting::to_string).collect())
}

/// Restores the values that the kernel settings had before the proxy changed them. This function
/// must run before the chain `loopback-guard` is removed.
pub(crate) async fn restore_settings(data_dir: &Path) -> anyhow::Result<()> {
    let file = former_settings_file(data_dir);
    set_route_localnet_for_pods("0");
    for setting in read_saved_settings(&file).await?.unwrap_or_default() {
        setting.apply()?;
    }
    match std::fs::remove_file(&file) {
        Err(err) if err.kind() != io::ErrorKind::NotFound => {
            Err(err).with_context(|| format!("cannot remove {}", file.display()))
        }
        _ => Ok(()),
    }
}

/// Returns the saved earlier values of the kernel settings. They are read from the chain `saved` in
/// the proxy's nftables table. If that chain does not exist, they are read from `file`. Returns
/// `None` if no values were saved.
async fn read_saved_settings(file: &Path) -> anyhow::Result<Option<Vec<Setting>>> {
    let Some(listing) = nft::observe(&["list", "chain", "ip", TABLE, "saved"]).await? else {
        return Ok(noted_former(file));
    };
    Ok(Some(listing.comments_in("saved").filter_map(Setting::parse).collect()))
}

fn former_settings_file(data_dir: &Path) -> PathBuf {
    data_dir.join("network").join("proxy-former-settings")
}
