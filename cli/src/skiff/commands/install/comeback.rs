//! Brings a master back into its Raft group when it is installed again after `skiff uninstall`.
//!
//! The master has kept its store, but has left the group. Such a store cannot start: it is no
//! longer a member, and it must not become a second cluster. So the master rejoins, as with `skiff
//! member rejoin`.

use anyhow::Context;
use skiff_lifecycle::disk;
use skiff_lifecycle::repair::{self, Master, Outcome, Rejoin};
use skiff_util::ip::Ips;

use super::service::Service;
use super::{InstalledService, installed_data_dir};
use crate::skiff::preflight::{self, LockedDataDir};

/// Lets the master of `service` rejoin if it has left its Raft group. The service's settings must
/// be written, and the service must not be running.
pub(super) async fn rejoin_if_master_has_left(service: Service) -> anyhow::Result<()> {
    let installed = InstalledService(service);
    let Some(data_dir) = installed_data_dir(service) else { return Ok(()) };
    if !installed.is_master() || !repair::must_rejoin(&data_dir) {
        return Ok(());
    }

    let ip_setting = installed.flag_value("node-ip").or(installed.flag_value("bind-address"));
    let ips = ip_setting.and_then(|text| text.parse::<Ips>().ok());
    let ip = ips.map(|ips| ips.get(disk::family(&data_dir)).unwrap_or(ips.primary()));
    let rejoin = Rejoin {
        urls: installed.flag_value("join"),
        token: installed.flag_value("token"),
        name: installed.flag_value("master-name").map_or_else(preflight::host_name, Ok)?,
        ip: ip.filter(|ip| !ip.is_unspecified()),
        port: installed.flag_value("api-port").and_then(|port| port.parse().ok()),
    };

    let _locked = LockedDataDir::create_and_lock(&data_dir)?;
    let outcome = rejoin.run(Master { data_dir: &data_dir, is_running: false }).await;
    let outcome = outcome.with_context(|| {
        format!(
            "the master of {} left its cluster when it was uninstalled, and can come back only \
             while the other masters run",
            data_dir.display()
        )
    })?;
    if let Outcome::Done(lines) = outcome {
        for line in lines {
            println!("skiff: {line}");
        }
    }
    Ok(())
}
