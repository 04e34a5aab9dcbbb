//! Additional flags of masters and nodes. They are not fields of the commands' argument structs,
//! because other crates build those structs with literals.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use clap::{Arg, ArgMatches, Args as _, Command, CommandFactory as _, value_parser};
use skiff_apiserver::config::Limits;
use skiff_apiserver::recovery;
use skiff_controllers::Without;
use skiff_util::ip::Family;

use super::{Cli, ClusterArgs, CommonArgs, ServerArgs, parse_duration};
use super::{api_only, limits, without};
use crate::skiff::commands::install::settings;

const BIND_ADDRESS: &str = "bind-address";
const ELECTION_TIMEOUT: &str = "election-timeout";

/// A backup includes the master's flags, except for the flags in this list, whose values would be
/// wrong for a restored master. `--config` is in the list because the backup includes each setting
/// from the config file separately.
const FLAGS_NOT_RESTORED: [&str; 7] =
    ["config", "data-dir", "join", "token", "peer", "node-ip", BIND_ADDRESS];

/// The settings of a master that are not part of [`ServerArgs`].
pub(crate) struct MasterOptions {
    pub(crate) limits: Limits,
    pub(crate) without: Without,
    pub(crate) election_timeout: Duration,
    pub(crate) bind: Option<IpAddr>,
    pub(crate) is_api_only: bool,
    /// The settings that are saved in backups. The names of the master and its node are filled in
    /// later.
    pub(crate) recovery: recovery::Settings,
}

impl MasterOptions {
    /// Reads the options from the command line of `skiff up` or `skiff server`. Also sets
    /// `common.node_ip` if another flag implies its default.
    pub(crate) fn read(skiff: &ArgMatches, common: &mut CommonArgs) -> Self {
        let given = skiff.subcommand().map_or(skiff, |(_, given)| given);
        let is_api_only = api_only::has_api_only_flag(given);
        let mut bind = read_bind_address(skiff, common);
        if is_api_only {
            let node_ip = common.node_ip.get_or_insert(IpAddr::from([127, 0, 0, 1]).into());
            bind.get_or_insert(node_ip.primary());
        }
        Self {
            limits: limits::read_limits(skiff),
            without: without::read_omitted_components(skiff).unwrap_or_default(),
            election_timeout: given.get_one(ELECTION_TIMEOUT).copied().unwrap_or_default(),
            bind,
            is_api_only,
            recovery: recovery_settings(skiff),
        }
    }
}

/// Collects the master's settings that are included in a backup, so that a restored master can
/// start in the same way. These are the subcommand's name, the audit policy, and the flags that can
/// be set for a systemd service.
fn recovery_settings(skiff: &ArgMatches) -> recovery::Settings {
    let (name, given) = skiff.subcommand().unwrap_or(("", skiff));
    let all = Cli::command();
    let flags = all.find_subcommand(name).into_iter().flat_map(Command::get_arguments);
    let flags =
        flags.filter(|flag| !FLAGS_NOT_RESTORED.contains(&flag.get_long().unwrap_or_default()));
    let variable = |flag| {
        settings::user_flags_as_env_variables(&Command::new("").arg(flag), given)
            .unwrap_or_default()
    };
    let policy = given.get_one::<PathBuf>("audit_policy_file").filter(|file| file.is_file());
    recovery::Settings {
        command: name.to_owned(),
        variables: flags.flat_map(variable).collect(),
        audit_policy: policy
            .and_then(|file| skiff_text::yaml::decode(&std::fs::read(file).ok()?).ok()),
        ..Default::default()
    }
}

/// Defines the flag `--bind-address`, which every daemon has.
pub(crate) fn bind_flag() -> Arg {
    let flag = Arg::new(BIND_ADDRESS).long(BIND_ADDRESS).value_name("IP").env("SKIFF_BIND_ADDRESS");
    flag.value_parser(value_parser!(IpAddr)).help(
        "IP address on which the API server and the agent listen; it is also the default of \
         --node-ip [default: all addresses]",
    )
}

/// Returns the value of `--bind-address`. Unless that address is a wildcard, it also becomes the
/// default of `--node-ip` in `common`.
pub(crate) fn read_bind_address(skiff: &ArgMatches, common: &mut CommonArgs) -> Option<IpAddr> {
    let bind: IpAddr = *skiff.subcommand()?.1.get_one(BIND_ADDRESS)?;
    if !bind.is_unspecified() {
        common.node_ip.get_or_insert(bind.into());
    }
    Some(bind)
}

/// Warns if this machine advertises an address to other machines, but does not listen on that
/// address.
pub(crate) fn warn_if_not_listening_on(bind: Option<IpAddr>, advertised: IpAddr) {
    let reachable_binds =
        [advertised, Family::of(advertised).unspecified(), Family::V6.unspecified()];
    if let Some(bind) = bind.filter(|bind| !reachable_binds.contains(bind)) {
        tracing::warn!(
            "pods and other machines will try to reach this machine at {advertised}, but it \
             listens only on {bind}; give --node-ip and --bind-address the same address"
        );
    }
}

/// Defines the flag `--election-timeout` of masters.
pub(crate) fn election_flag() -> Arg {
    let flag = Arg::new(ELECTION_TIMEOUT).long(ELECTION_TIMEOUT).value_name("DURATION");
    flag.env("SKIFF_ELECTION_TIMEOUT")
        .value_parser(parse_election_timeout)
        .help("Time without a leader after which the masters elect a new leader [default: 1s]")
        .long_help(
            "Time without a leader after which the masters elect a new leader [default: 1s]\n\n\
             Skiff increases this time automatically if the disks or the network are slow.",
        )
}

fn parse_election_timeout(text: &str) -> anyhow::Result<Duration> {
    let timeout = parse_duration(text).ok().filter(|time| (1..=30).contains(&time.as_secs()));
    timeout.context("expected whole seconds from 1s to 30s")
}

/// Returns the flags of `skiff server` that concern the Raft group of masters, so that `skiff up`
/// can have them too.
pub(crate) fn raft_group_flags() -> Vec<Arg> {
    let of_group = ["join", "token", "peer", "force_new_group"];
    let server = ServerArgs::augment_args(Command::new("server"));
    let flags = server.get_arguments().filter(|flag| of_group.contains(&flag.get_id().as_str()));
    flags.cloned().collect()
}

/// Builds the arguments for the master that `skiff up` runs. `master_name` is `None`, because this
/// master uses the name of its node.
pub(crate) fn server_args_from_up_command(
    skiff: &ArgMatches,
    common: CommonArgs,
    cluster: ClusterArgs,
) -> ServerArgs {
    let given = skiff.subcommand().map_or(skiff, |(_, given)| given);
    ServerArgs {
        common,
        cluster,
        join: given.get_one("join").cloned().filter(|urls: &String| !urls.is_empty()),
        token: given.get_one("token").cloned(),
        master_name: None,
        peer: given.get_many("peer").into_iter().flatten().cloned().collect(),
        force_new_group: given.get_flag("force_new_group"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_carry_the_flags_that_suit_another_machine() {
        let dir = tempfile::tempdir().unwrap();
        let [config, policy] =
            ["config", "policy"].map(|name| format!("{}/{name}", dir.path().display()));
        std::fs::write(&config, "api-port: 7443\nnode-labels: [a=b]\ndata-dir: /x\n").unwrap();
        std::fs::write(&policy, "rules").unwrap();
        let typed = format!(
            "skiff up --config {config} --node-labels c=d --node-ip 10.0.0.1 --force-new-group \
             --deny-service-external-ips --backup-dir b --audit-policy-file {policy} --audit-log-path -"
        );
        let typed = super::super::config_file::expand(typed.split(' ').map(Into::into).collect());
        let saved =
            recovery_settings(&Cli::command().try_get_matches_from(typed.unwrap()).unwrap());
        assert_eq!((&*saved.command, saved.audit_policy.as_deref()), ("up", Some("rules")));
        let mut lines =
            Vec::from_iter(saved.variables.iter().map(|(name, value)| format!("{name}={value}")));
        lines.sort();
        let expected = [
            "SKIFF_API_PORT=7443",
            "SKIFF_AUDIT_LOG_PATH=-",
            &format!("SKIFF_AUDIT_POLICY_FILE={policy}"),
            &format!("SKIFF_BACKUP_DIR={}", std::path::absolute("b").unwrap().display()),
            "SKIFF_DENY_SERVICE_EXTERNAL_IPS=true",
            "SKIFF_NODE_LABELS=a=b,c=d",
        ];
        assert_eq!(lines, expected);
    }
}
