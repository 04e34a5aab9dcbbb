//! The kernel setting that routes 127.0.0.0/8 on other interfaces than `lo`.
//!
//! [`crate::rules::base`] has the reason and the guard rule. Any program may flush that rule, so
//! the setting holds for all interfaces only while the proxy runs and can restore it. A stopped
//! proxy leaves it to the pods' interfaces, which no other machine reaches.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use skiff_hostnet::nft;
use skiff_hostnet::setting::{Setting, SettingError, note_former, noted_former};

use crate::rules::TABLE;

/// The setting's name in `sysctl`.
const ROUTE_LOCALNET: &str = "net.ipv4.conf.all.route_localnet";

/// Allows routing of 127.0.0.0/8 on other interfaces than `lo`. Requires the guard
/// rules.
pub fn open_loopback() -> Result<(), SettingError> {
    Setting::new(ROUTE_LOCALNET, "1").apply()?;
    set_route_localnet_for_pods("0");
    Ok(())
}

/// Reverts [`open_loopback`] after the guard rules were removed.
pub fn close_loopback() -> Result<(), SettingError> {
    Setting::new(ROUTE_LOCALNET, "0").apply().map(drop)
}

/// Restores the earlier setting, except for the present pods, whose ports stay on `localhost`.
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

/// Earlier values of kernel settings, from a previous run or else the current ones.
/// Stored in the data directory, because other programs can remove the table that has
/// them too.
pub async fn former_settings(data_dir: &Path) -> anyhow::Result<Vec<String>> {
    let file = former_settings_file(data_dir);
    let former = match read_saved_settings(&file).await? {
        Some(saved) => saved,
        None => vec![Setting::observe(ROUTE_LOCALNET)?],
    };
    note_former(&file, &former).with_context(|| format!("cannot write {}", file.display()))?;
    Ok(former.iter().map(Setting::to_string).collect())
}

/// Restores the settings. Must run before the guard rules are removed.
pub async fn restore_settings(data_dir: &Path) -> anyhow::Result<()> {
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

/// The earlier values in the table or in the file.
async fn read_saved_settings(file: &Path) -> anyhow::Result<Option<Vec<Setting>>> {
    let Some(listing) = nft::observe(&["list", "chain", "ip", TABLE, "saved"]).await? else {
        return Ok(noted_former(file));
    };
    let comments = nft::objects(&listing).filter_map(|object| object["rule"]["comment"].as_str());
    Ok(Some(comments.filter_map(Setting::parse).collect()))
}

fn former_settings_file(data_dir: &Path) -> PathBuf {
    data_dir.join("network").join("proxy-former-settings")
}
