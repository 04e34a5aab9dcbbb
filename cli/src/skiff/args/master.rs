//! The flags that concern a master's place among the other masters, and the flags that a backup
//! saves for a restored master.

use anyhow::anyhow;
use clap::{ArgMatches, Args, Command, CommandFactory as _};
use skiff_apiserver::recovery;

use super::{Cli, ClusterArgs};
use crate::skiff::commands::install::settings;

/// A backup includes the master's flags, except for the flags in this list, whose values would be
/// wrong for a restored master. `--config` is in the list because the backup includes each setting
/// from the config file separately.
const FLAGS_NOT_RESTORED: [&str; 7] =
    ["config", "data-dir", "join", "token", "peer", "node-ip", "bind-address"];

/// The flags with which a master joins an existing cluster.
#[derive(Debug, Args)]
pub(crate) struct JoinArgs {
    /// Join an existing cluster through the master at this URL (https://HOST:PORT)
    ///
    /// This machine becomes an additional master of that cluster. Its first start also needs
    /// --token.
    #[arg(long, value_name = "URL", env = "SKIFF_JOIN")]
    pub(crate) join: Option<String>,
    /// Join token from `skiff token create --master`; it is needed only for the first start
    #[arg(long, value_name = "TOKEN", env = "SKIFF_TOKEN", hide_env_values = true)]
    pub(crate) token: Option<String>,
}

/// The flags that repair the Raft group of the masters.
#[derive(Debug, Args)]
pub(crate) struct RaftGroupArgs {
    /// New address of another master, given as ID=HOST:PORT
    ///
    /// If the address of another master has changed, use this flag to tell this master where to
    /// reach it. The flag has the same purpose as `skiff member set-address`.
    #[arg(long, value_name = "PEER", env = "SKIFF_PEER", value_delimiter = ',',
          value_parser = parse_peer)]
    pub(crate) peer: Vec<(u64, String)>,
    /// Continue with this master alone, like `skiff member recover`
    ///
    /// The flag takes effect only once. Later starts ignore it, unless you first start the master
    /// once without it.
    #[arg(long)]
    pub(crate) force_new_group: bool,
}

/// Collects the master's settings that are included in a backup, so that a restored master can
/// start in the same way. These are the subcommand's name, the audit policy, and the flags that can
/// be set for a systemd service. The names of the master and its node are filled in later.
pub(crate) fn recovery_settings(skiff: &ArgMatches, cluster: &ClusterArgs) -> recovery::Settings {
    let (name, given) = skiff.subcommand().unwrap_or(("", skiff));
    let all = Cli::command();
    let flags = all.find_subcommand(name).into_iter().flat_map(Command::get_arguments);
    let flags =
        flags.filter(|flag| !FLAGS_NOT_RESTORED.contains(&flag.get_long().unwrap_or_default()));
    let variable = |flag| {
        settings::user_flags_as_env_variables(&Command::new("").arg(flag), given)
            .unwrap_or_default()
    };
    let policy = cluster.audit_policy_file.as_deref().filter(|file| file.is_file());
    recovery::Settings {
        command: name.to_owned(),
        variables: flags.flat_map(variable).collect(),
        audit_policy: policy
            .and_then(|file| skiff_text::yaml::decode(&std::fs::read(file).ok()?).ok()),
        ..Default::default()
    }
}

/// Parses a master's id and address, such as `3=10.0.0.3:6443`.
fn parse_peer(text: &str) -> anyhow::Result<(u64, String)> {
    let wrong = || anyhow!("{text:?} is not ID=HOST:PORT, such as 3=10.0.0.3:6443");
    let (id, address) = text.split_once('=').ok_or_else(wrong)?;
    let (host, port) = address.rsplit_once(':').ok_or_else(wrong)?;
    let id = id.parse().map_err(|_| wrong())?;
    if host.is_empty() || port.parse::<u16>().is_err() {
        return Err(wrong());
    }
    Ok((id, address.to_owned()))
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;
    use crate::skiff::args;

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
        let typed = args::config_file::expand(typed.split(' ').map(Into::into).collect());
        let matches = Cli::command().try_get_matches_from(typed.unwrap()).unwrap();
        let command = Cli::from_arg_matches(&matches).unwrap().command;
        let args::Command::Up(up) = command else { panic!("{command:?}") };
        let saved = recovery_settings(&matches, &up.cluster);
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
