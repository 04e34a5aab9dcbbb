//! Commands that repair a master: `skiff member rejoin`, `recover` and `set-address`.
//!
//! This file also has the steps that all repairs share. A repair runs its checks, stops the
//! master's service, changes the locked data directory, and starts the service again.

use std::net::{IpAddr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Subcommand;
use skiff_lifecycle::repair::{self, ETCD_FLAGS, Master, Outcome, Rejoin};
use skiff_util::ip::{Family, Ips};

use super::install::{InstalledService, START_TIMEOUT};
use crate::skiff::{access, preflight};

/// The log filter for commands that repair a master, such as `skiff member recover`. It hides the
/// store's log messages, because these commands describe the store's state themselves.
pub(crate) const LOG_FILTER: &str = "warn,skiff_store=off,raft_engine=off";

/// How long to wait for a master to start after `skiff member set-address`. The wait is short,
/// because the master may get no quorum until the same command has run on the other masters, too.
const SHORT_START_TIMEOUT: Duration = Duration::from_secs(15);

/// The commands of `skiff member` that repair the master on this machine.
#[derive(Debug, Subcommand)]
pub(crate) enum RepairCommand {
    /// Set this master's data aside, and copy the data of the other masters
    Rejoin {
        /// A master to join, as https://HOST:PORT [default: the masters that this one knows]
        #[arg(value_name = "URL")]
        urls: Option<String>,
        /// Token from `skiff token create --master`, if this master lacks the cluster's keys
        #[arg(long, value_name = "TOKEN", requires = "urls")]
        token: Option<String>,
        /// Address of this machine [default: the address in its settings, or of its last start]
        ///
        /// By default, Skiff takes --node-ip or --bind-address from the master's installed service.
        /// If neither is set, it takes the address that the master used when it last started.
        #[arg(long, value_name = "IP")]
        node_ip: Option<Ips>,
    },
    /// Continue with this master alone, after most masters are lost for good
    Recover,
    /// Tell this master the new addresses, after most masters have changed address at once
    SetAddress {
        /// Id and new address of a master; add the port if it has changed too
        #[arg(value_name = "ID=ADDRESS", required = true, value_parser = parse_member_address)]
        addresses: Vec<(u64, IpAddr, Option<u16>)>,
    },
}

pub(crate) async fn run(command: RepairCommand, data_dir: &Path) -> anyhow::Result<()> {
    let dir = &reach_master_data_dir(data_dir)?;
    repair::need_master(dir)?;
    let installed = InstalledService::find_service_by_data_dir(dir)?;
    let flag = |name| installed.and_then(|service| service.flag_value(name));
    let mut changes = Vec::new();
    let mut timeout = START_TIMEOUT;
    let has_stopped = match command {
        RepairCommand::Rejoin { urls, token, node_ip } => {
            let ip_setting = flag("node-ip").or(flag("bind-address"));
            let configured_ips = ip_setting.and_then(|text| text.parse::<Ips>().ok());
            let ip = node_ip.or(configured_ips).map(|ips| {
                let family = skiff_lifecycle::disk::family(dir);
                ips.get(family).unwrap_or(ips.primary())
            });
            let rejoin = Rejoin {
                urls,
                token,
                name: flag("master-name").map_or_else(preflight::host_name, Ok)?,
                ip: ip.filter(|ip| !ip.is_unspecified()),
                port: flag("api-port").and_then(|port| port.parse().ok()),
            };
            changes.extend(InstalledService::REMOVE_JOIN_FLAGS);
            // A master that has rejoined always uses the built-in store.
            changes.extend(ETCD_FLAGS.map(|name| (name, None)));
            changes.extend(node_ip.map(|ips| ("node-ip", Some(ips.to_string()))));
            apply_master_repair(dir, installed, async |master| rejoin.run(master).await).await?
        }
        RepairCommand::Recover => apply_master_repair(dir, installed, repair::recover).await?,
        RepairCommand::SetAddress { addresses } => {
            timeout = SHORT_START_TIMEOUT;
            changes.push(("peer", None));
            let this_master = addresses.iter().find(|(id, ..)| Some(*id) == repair::own_id(dir));
            for name in ["node-ip", "bind-address"] {
                let new =
                    this_master.and_then(|(_, ip, _)| replace_address_in_flag(&flag(name)?, *ip));
                changes.extend(new.map(|new| (name, Some(new))));
            }
            if let Some((_, _, Some(port))) = this_master {
                changes.push(("api-port", Some(port.to_string())));
            }
            apply_master_repair(dir, installed, async |master| {
                repair::set_addresses(master, &addresses).await
            })
            .await?
        }
    };
    match installed {
        _ if !has_stopped => {}
        Some(service) => service.change_master_flags(&changes)?.start(timeout).await?,
        None => println!("skiff: start this master as usual"),
    }
    Ok(())
}

/// Returns the absolute path of the data directory to repair.
///
/// If the directory belongs to a master of a lab, this function does not return. It runs the
/// command again on that simulated machine, because the other masters are reachable only from
/// there.
pub(super) fn reach_master_data_dir(data_dir: &Path) -> anyhow::Result<PathBuf> {
    let dir = std::path::absolute(data_dir)?;
    // Check the permissions first. Without them, every file would look damaged.
    dir.join("pki").try_exists().with_context(|| format!("cannot read {}", dir.display()))?;
    let Some(lab) = access::find_lab(&dir)? else { return Ok(dir) };
    let master = lab
        .plan
        .masters()
        .find(|machine| skiff_util::files::is_same_place(&dir, &lab.plan.data_dir(machine)));
    let master = master.with_context(|| {
        format!(
            "{0} is a lab; name one of its masters, as with --data-dir {0}/master-1",
            dir.display()
        )
    })?;
    // Do not use `skiff lab exec`, because it reads the master's keys, which may be damaged.
    preflight::require_root("skiff lab")?;
    let mut rerun = lab.command(master, &std::env::current_exe()?)?;
    Err(rerun.args(std::env::args_os().skip(1)).exec().into())
}

/// Runs the function `repair`, which repairs the master in `data_dir`. The master is stopped first
/// if the function requires that. Returns whether the master is stopped now. If the function fails,
/// a systemd service that was stopped for it is started again.
pub(super) async fn apply_master_repair(
    data_dir: &Path,
    installed: Option<InstalledService>,
    repair: impl AsyncFn(Master<'_>) -> anyhow::Result<Outcome>,
) -> anyhow::Result<bool> {
    if preflight::find_lock_holder(data_dir).is_some()
        && print_repair_messages_if_done(repair(Master { data_dir, is_running: true }).await?)
    {
        return Ok(false);
    }
    let stopped = match installed {
        Some(service) => service.stop_but_keep_enabled().await?.then_some(service),
        None => None,
    };
    let repaired = async {
        ensure!(
            preflight::find_lock_holder(data_dir).is_none(),
            "{} is in use by a running skiff; stop that process, and repeat this command",
            data_dir.display()
        );
        let _locked = preflight::LockedDataDir::create_and_lock(data_dir)?;
        repair(Master { data_dir, is_running: false }).await
    };
    let outcome = repaired.await;
    if let Some(service) = stopped.filter(|_| outcome.is_err()) {
        // Ignore an error of the restart, because the repair's error is more useful to the user.
        let _ = service.resume().await;
    }
    outcome.map(print_repair_messages_if_done)
}

/// If `outcome` says that the repair of a master is finished, prints the repair's messages and
/// returns true. Otherwise returns false.
fn print_repair_messages_if_done(outcome: Outcome) -> bool {
    let Outcome::Done(lines) = outcome else { return false };
    lines.iter().for_each(|line| println!("skiff: {}", skiff_util::advice::complete(line)));
    true
}

/// Returns the value of an address flag, in which `new` replaces the address of the same IP family.
/// Returns `None` if the flag has no specific address, such as with `0.0.0.0`.
fn replace_address_in_flag(flag: &str, new: IpAddr) -> Option<String> {
    let old = flag.parse::<Ips>().ok().filter(|old| !old.primary().is_unspecified())?;
    let others =
        old.iter().filter(|ip| old.secondary().is_some() && Family::of(*ip) != Family::of(new));
    Some(Ips::from(new).with(others).to_string())
}

fn parse_member_address(text: &str) -> anyhow::Result<(u64, IpAddr, Option<u16>)> {
    let parse = || {
        let (id, address) = text.split_once('=')?;
        let id = id.parse().ok()?;
        let address = address.trim_start_matches("https://");
        Some(match address.parse::<SocketAddr>() {
            Ok(address) => (id, address.ip(), Some(address.port())),
            Err(_) => (id, address.trim_matches(['[', ']']).parse().ok()?, None),
        })
    };
    parse()
        .context("expected an id from `skiff member list` and an IP address, as in 2=192.168.8.11")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_and_replace_those_of_their_family() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        assert_eq!(parse_member_address("2=10.0.0.2").unwrap(), (2, ip("10.0.0.2"), None));
        assert_eq!(
            parse_member_address("3=[fd00::3]:7443").unwrap(),
            (3, ip("fd00::3"), Some(7443))
        );
        assert!(
            parse_member_address("two=10.0.0.2").is_err() && parse_member_address("2=").is_err()
        );
        assert_eq!(
            replace_address_in_flag("10.0.0.1,fd00::1", ip("10.1.0.1")).unwrap(),
            "10.1.0.1,fd00::1"
        );
        assert_eq!(replace_address_in_flag("0.0.0.0", ip("10.1.0.1")), None);
    }
}
