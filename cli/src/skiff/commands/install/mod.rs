//! `skiff install` and `skiff uninstall`: add Skiff to a machine as a systemd service, and remove
//! it again.
//!
//! [`files`] writes the binaries, unit files, man pages and shell completions. A distribution
//! package contains the same files. A [`service`] runs `skiff up`, `server` or `agent` at every
//! boot, with the flags in its [`settings`]. [`systemd`] starts and stops the services.
//! [`uninstall`] removes all of this, and everything that the services created except their data.
//!
//! Both commands are safe to repeat, even after an interruption, and they print each change. If a
//! service does not start, the previous binary, settings and service states are restored.

mod comeback;
mod files;
mod installed;
mod kept;
mod mounts;
mod promotion;
mod service;
pub(crate) mod settings;
mod systemd;
pub(crate) mod uninstall;

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use clap::{ArgMatches, CommandFactory};
use skiff_lifecycle::{disk, join};
use skiff_util::files::Access;

use crate::skiff::args::backups::SWITCH_VARIABLE;
use crate::skiff::args::{Cli, DATA_DIR, InstallArgs, ServiceCommand};
use crate::skiff::commands::agent::server_addresses;
use crate::skiff::node::master_health;
use crate::skiff::preflight::{self, overlaps};
use files::FileList;
pub(crate) use installed::InstalledService;
pub(crate) use kept::forget_kept_data;
use service::Service;
pub(crate) use systemd::START_TIMEOUT;
use systemd::ServiceChange;

/// The installation prefix that a package manager uses.
const PACKAGE_PREFIX: &str = "/usr";
/// The default installation prefix if Skiff does not come from a package.
const LOCAL_PREFIX: &str = "/usr/local";
/// The environment variable that contains the join token.
const TOKEN_VARIABLE: &str = "SKIFF_TOKEN";

/// The service that the command line asks for.
#[derive(Clone, Copy)]
struct WantedService<'a> {
    service: Service,
    /// The flags that the service's settings file gets.
    flags: &'a ArgMatches,
    /// The names of the flags that the service's settings file loses.
    unset: &'a [String],
}

/// Installs Skiff's files, and starts a service if the command line specifies one. `matches` has
/// the service's flags as the user wrote them.
pub(crate) async fn install(args: InstallArgs, matches: &ArgMatches) -> anyhow::Result<()> {
    let program = current_binary()?;
    if let Some(root) = &args.root {
        // `--root` is used to build a package. The package manager keeps its own list of the files,
        // so Skiff does not record them.
        let prefix = args.prefix.as_deref().unwrap_or(Path::new(PACKAGE_PREFIX));
        let staged = root.join(prefix.strip_prefix("/").unwrap_or(prefix));
        let files = files::plan_files(prefix, &program)?;
        let changed = files::ensure_skiff_files_installed(&files, &staged, FileList::Leave)?;
        print_written_files(&changed);
        return Ok(());
    }
    let wanted = args.service.as_ref().zip(matches.subcommand());
    let wanted = wanted.map(|(command, (_, flags))| WantedService {
        service: Service::from(command),
        flags,
        unset: command.unset(),
    });
    if let Some(command) = &args.service {
        check_service_requirements(command).await?;
    }
    let prefix = choose_installation_prefix(args.prefix, &program);
    let mut replaced = None;
    if let Some(prefix) = &prefix {
        let files = files::plan_files(prefix, &program)?;
        let former = files::FilesBeforeInstall::read(&files, prefix)?;
        let changed = files::ensure_skiff_files_installed(&files, prefix, FileList::Update)?;
        print_written_files(&changed);
        replaced = (!changed.is_empty()).then_some(former);
    }
    let active_prefix = prefix.as_deref().unwrap_or(Path::new(PACKAGE_PREFIX));
    let services_changed =
        systemd::is_running() && ensure_services(wanted, active_prefix, replaced.as_ref()).await?;
    if replaced.is_none() && !services_changed {
        println!("skiff: nothing to change");
    }
    if wanted.is_none() {
        let skiff = skiff_util::advice::as_root(&active_prefix.join("bin/skiff"));
        let at_boot = format!(", or at every boot with `{skiff} install up`");
        let at_boot = if systemd::is_running() { at_boot.as_str() } else { "" };
        println!("skiff: start a cluster with `{skiff} up`{at_boot}");
    }
    Ok(())
}

/// Returns the data directory of the installed master service, if there is one.
pub(crate) fn master_dir() -> Option<PathBuf> {
    installed_data_dir(Service::Up).or_else(|| installed_data_dir(Service::Server))
}

/// Returns the value that the installed master service has for `flag`. The value comes from the
/// service's settings, or from the config file that they refer to.
pub(crate) fn master_setting(flag: &str) -> Option<String> {
    [Service::Up, Service::Server]
        .into_iter()
        .find_map(|service| InstalledService(service).flag_value(flag))
}

/// Returns the data directory of the installed service that runs a node, if there is one.
pub(crate) fn node_dir() -> Option<PathBuf> {
    installed_data_dir(Service::Agent).or_else(|| installed_data_dir(Service::Up))
}

/// Checks that a restored master can be installed as a service. This runs before the restore
/// changes anything.
pub(crate) fn check_service_for_restore(command: &str, data_dir: &Path) -> anyhow::Result<()> {
    let wanted = if command == "up" { Service::Up } else { Service::Server };
    let has_cluster = true;
    check_machine_allows_service(wanted, has_cluster)?;
    if let Some(other) = master_dir().filter(|installed_dir| {
        installed_dir != data_dir && !skiff_util::files::is_same_place(installed_dir, data_dir)
    }) {
        bail!(
            "this machine's service uses the data directory {}, but the restore would use a \
             different directory; leave --data-dir or --install out",
            other.display()
        );
    }
    if wanted == Service::Up { preflight::require_nft() } else { Ok(()) }
}

/// Converts pairs of flag name and value into command-line arguments for `skiff COMMAND`. Flags
/// that the command does not have are left out.
pub(crate) fn flags_to_arguments(command: &str, flags: &[(String, String)]) -> Vec<String> {
    let skiff = Cli::command();
    let argument = |(name, value): &(String, String)| {
        let subcommand = skiff.find_subcommand(command)?;
        let flag = subcommand.get_arguments().find(|flag| flag.get_long() == Some(name))?;
        match flag.get_action().takes_values() {
            true => Some(format!("--{name}={value}")),
            false => (value != "false").then(|| format!("--{name}")),
        }
    };
    flags.iter().filter_map(argument).collect()
}

/// Returns the data directory of a service, or `None` if the service is not installed. If its
/// settings cannot be read, returns the default directory.
fn installed_data_dir(service: Service) -> Option<PathBuf> {
    let text = read_settings(service).transpose()?.unwrap_or_default();
    Some(settings::data_dir(&text, DATA_DIR).unwrap_or_else(|_| DATA_DIR.to_owned()).into())
}

fn read_settings(service: Service) -> anyhow::Result<Option<String>> {
    let path = service.settings_path();
    let text = path.exists().then(|| std::fs::read_to_string(&path));
    text.transpose().with_context(|| format!("cannot read {}", path.display()))
}

/// Checks that the `wanted` service can be installed on this machine. For the meaning of
/// `has_cluster`, see [`Service::conflict_with_installed_services`].
fn check_machine_allows_service(wanted: Service, has_cluster: bool) -> anyhow::Result<()> {
    preflight::require_root("skiff install")?;
    if !systemd::is_running() {
        if let Some(name) = crate::published::container_name() {
            bail!(
                "cannot install a systemd service here, and Skiff's container needs no service; \
                 on its host, `docker update --restart always {name}` starts it at every boot"
            );
        }
        bail!(
            "cannot install a service, because systemd does not run this machine; configure its \
             init system to run `skiff {}`",
            wanted.command()
        );
    }
    let installed =
        Vec::from_iter(Service::ALL.into_iter().filter(|service| service.settings_path().exists()));
    if let Some(conflict) = wanted.conflict_with_installed_services(&installed, has_cluster) {
        bail!(conflict);
    }
    let custom_unit = Path::new("/etc/systemd/system").join(wanted.unit_name());
    if custom_unit.exists() {
        bail!(
            "{} is not Skiff's unit file, and systemd would use it instead; remove it first",
            custom_unit.display()
        );
    }
    Ok(())
}

/// Checks the requirements of a service, before the installation changes anything.
async fn check_service_requirements(command: &ServiceCommand) -> anyhow::Result<()> {
    let wanted = Service::from(command);
    let is_joining_up =
        matches!(command, ServiceCommand::Up(args) if args.daemon.joining.join.is_some());
    let has_cluster = is_joining_up || node_dir().is_some_and(|dir| disk::has_store(&dir));
    check_machine_allows_service(wanted, has_cluster)?;
    let node = match command {
        ServiceCommand::Up(args) => Some((&args.daemon.node, &args.daemon.common.data_dir)),
        ServiceCommand::Agent(args) => Some((&args.daemon.node, &args.daemon.common.data_dir)),
        ServiceCommand::Server(_) => None,
    };
    if let Some((node, given)) = node {
        preflight::require_nft()?;
        // If `--data-dir` is not given, the service keeps the data directory from its earlier
        // settings.
        let text = std::fs::read_to_string(wanted.settings_path()).unwrap_or_default();
        let earlier_dir =
            settings::data_dir(&text, DATA_DIR).ok().filter(|_| given == Path::new(DATA_DIR));
        preflight::require_docker(
            &node.docker_socket,
            earlier_dir.as_ref().map_or(given.as_path(), Path::new),
        )?;
    }
    let (common, cluster) = match command {
        ServiceCommand::Up(args) if !is_joining_up => (&args.daemon.common, &args.daemon.cluster),
        ServiceCommand::Server(args) if args.daemon.joining.join.is_none() => {
            (&args.daemon.common, &args.daemon.cluster)
        }
        // Skip the check for overlaps between this machine's networks and the cluster's pod and
        // Service IP ranges. A machine that joins an existing cluster learns those ranges only when
        // it joins.
        _ => return Ok(()),
    };
    // If the service is already installed, its settings file may specify a different data directory
    // than this command line. The check below could then examine the wrong cluster, so skip it. The
    // service checks the cluster's IP ranges itself when it starts.
    if wanted.settings_path().exists() {
        return Ok(());
    }
    if wanted == Service::Up {
        kept::check_new_cluster(&common.data_dir)?;
    }
    overlaps::check_new_cluster_ranges(&common.data_dir, cluster).await
}

/// Reads the service's flags from the command line. Returns the variables to set, and the names of
/// the variables that `--unset` removes.
fn settings_from_command_line(
    wanted: WantedService<'_>,
) -> anyhow::Result<(Vec<settings::Variable>, Vec<String>)> {
    let service = wanted.service;
    let mut skiff = Cli::command();
    skiff.build();
    let command = skiff
        .find_subcommand("install")
        .and_then(|install| install.find_subcommand(service.command()));
    let Some(command) = command else { return Ok(Default::default()) };
    let variables = settings::user_flags_as_env_variables(command, wanted.flags)?;
    // Warn here that the audit log is never rotated. The API server logs this warning too, but to
    // systemd's journal, which nobody reads during the installation.
    if variables.iter().any(|(name, path)| name == "SKIFF_AUDIT_LOG_PATH" && path != "-") {
        eprintln!(
            "warning: the audit log only grows, because Skiff does not rotate it; use logrotate \
             with copytruncate"
        );
    }
    let text = settings::merge_variables(read_settings(service)?.as_deref(), &variables);
    let unset = settings::variables_to_unset(command, wanted.unset, &text)?;
    let sets_backup_flag = variables.iter().any(|(name, _)| name.starts_with("SKIFF_BACKUP_"));
    let backups_stay_off = !unset.iter().any(|name| name == SWITCH_VARIABLE)
        && settings::variable_value(&text, SWITCH_VARIABLE).is_some_and(|value| value == "false");
    if sets_backup_flag && backups_stay_off {
        eprintln!(
            "warning: the service makes no backups, because it has --backups=false; \
             `skiff install {} --backups` turns them on",
            service.command()
        );
    }
    Ok((variables, unset))
}

/// Writes the flags to the service's settings file. Returns whether the service must restart to use
/// them.
async fn ensure_service_settings_file(
    service: Service,
    given: &[settings::Variable],
    unset: &[String],
) -> anyhow::Result<bool> {
    let path = service.settings_path();
    let present = read_settings(service)?;
    let merged = settings::merge_variables(present.as_deref(), given);
    let mut text = unset.iter().fold(merged, |text, name| settings::without_variable(&text, name));
    if has_unneeded_token(service, &text).await {
        text = settings::without_variable(&text, TOKEN_VARIABLE);
    }
    if present.as_ref() == Some(&text) {
        return Ok(false);
    }
    // The file is private, because the flags may include a join token.
    files::write_or_remove_service_file(&path, Some(&text), Access::Private)?;
    println!("skiff: wrote {}", path.display());
    // Do not restart a master only to remove its token, because the restart could cost the cluster
    // its quorum.
    let forgets_token =
        present.is_some_and(|old| settings::without_variable(&old, TOKEN_VARIABLE) == text);
    Ok(service == Service::Agent || !forgets_token)
}

/// Returns whether a service's settings contain a join token that the service no longer needs.
///
/// Such a token is a risk. A thief could use it to join as another node and read that node's
/// Secrets, or to join as a master and fetch the cluster's keys.
async fn has_unneeded_token(service: Service, text: &str) -> bool {
    let Some(token) = settings::variable_value(text, TOKEN_VARIABLE) else { return false };
    let Ok(data_dir) = settings::data_dir(text, DATA_DIR) else { return false };
    let data_dir = Path::new(&data_dir);
    if service != Service::Agent {
        return join::is_spent(data_dir, &token);
    }
    skiff_agent::has_joined(data_dir, &token) && !is_refused_despite_token(text).await
}

/// Whether the agent's settings contain a join token, and a master refuses the node's certificate.
/// The node then needs the token to join again.
async fn is_refused_despite_token(text: &str) -> bool {
    if settings::variable_value(text, TOKEN_VARIABLE).is_none() {
        return false;
    }
    let Ok(data_dir) = settings::data_dir(text, DATA_DIR) else { return false };
    let data_dir = Path::new(&data_dir);
    let urls = settings::variable_value(text, "SKIFF_SERVER");
    let mut masters = urls.and_then(|urls| server_addresses(&urls).ok()).unwrap_or_default();
    masters.extend(skiff_agent::cluster_settings::remembered_masters(data_dir));
    master_health::is_certificate_refused(&masters, data_dir).await
}

/// Fails if the agent has started with a join token, but has not got a working certificate.
async fn require_accepted_agent() -> anyhow::Result<()> {
    let text = read_settings(Service::Agent)?.unwrap_or_default();
    ensure!(
        !is_refused_despite_token(&text).await,
        "the master refuses this node's certificate, and the token did not get a new one; \
         `journalctl -u {}` shows why",
        Service::Agent.unit_name()
    );
    Ok(())
}

/// The settings and state that a service had before this installation, saved for a rollback.
#[derive(Clone)]
struct ServiceBeforeInstall {
    service: Service,
    settings: Option<String>,
    state: systemd::SystemdUnitState,
}

/// Starts the `wanted` service, and restarts the services whose files were replaced. If any service
/// fails to start, all of them are rolled back. Returns whether anything was changed.
async fn ensure_services(
    wanted: Option<WantedService<'_>>,
    active_prefix: &Path,
    replaced: Option<&files::FilesBeforeInstall>,
) -> anyhow::Result<bool> {
    let new_files = replaced.is_some();
    if new_files {
        systemd::reload_units().await?;
    }
    let had_service = Service::ALL.iter().any(|service| service.settings_path().exists());
    let mut has_changed = false;
    let mut touched = Vec::new();
    for service in Service::ALL {
        let wanted = wanted.filter(|wanted| wanted.service == service);
        let is_wanted = wanted.is_some();
        let unit = service.unit_name();
        if is_wanted || service.settings_path().exists() {
            warn_if_service_runs_other_binary(service, active_prefix).await;
        }
        if !is_wanted && !new_files {
            continue;
        }
        if is_wanted && systemd::unit_path(service).await?.is_empty() {
            bail!(
                "systemd does not find {unit}; run `skiff install --prefix {LOCAL_PREFIX}` first"
            );
        }
        let settings = read_settings(service)?;
        let state = systemd::read_unit_state(service).await?;
        let is_first = settings.is_none() && !state.active;
        let agent = if is_wanted { promotion::agent_to_replace(service).await? } else { None };
        let mut joining_dir = None;
        let attempt = async {
            let (given, unset) =
                wanted.map(settings_from_command_line).transpose()?.unwrap_or_default();
            if is_wanted || state.active {
                touched.push(ServiceBeforeInstall { service, settings: settings.clone(), state });
            }
            if let Some(agent) = &agent {
                touched.push(agent.clone());
                promotion::copy_agent_settings_and_stop_agent(agent, &given).await?;
            }
            let new_flags =
                is_wanted && ensure_service_settings_file(service, &given, &unset).await?;
            has_changed |= read_settings(service)? != settings;
            if is_wanted && !state.active {
                comeback::rejoin_if_master_has_left(service).await?;
            }
            // If the service joins a cluster and then fails to start, the join is undone by
            // deleting the master's files. Allow this only if the data directory has no cluster
            // yet. A master that had a cluster before would lose its files, and would then
            // bootstrap an empty cluster.
            joining_dir = installed_data_dir(service)
                .filter(|dir| !disk::has_cluster(dir) && !dir.join("pki").exists());
            let change = ServiceChange { wanted: is_wanted, changed: new_files || new_flags };
            let started = ensure_running(service, change).await?;
            joining_dir = None;
            if is_wanted && service == Service::Agent {
                require_accepted_agent().await?;
            }
            // After the join, the token is no longer needed. Remove it from the settings, and
            // restart the service so that the token also leaves the process's environment.
            if started && is_wanted && ensure_service_settings_file(service, &given, &unset).await?
            {
                ensure_running(service, ServiceChange { wanted: true, changed: true }).await?;
            }
            has_changed |= started;
            if agent.is_some() { promotion::remove_replaced_agent().await } else { Ok(()) }
        };
        let Err(mut error) = attempt.await else { continue };
        if let Some(dir) = joining_dir.filter(|dir| disk::has_joined(dir))
            && let Err(undo_error) = promotion::undo_join(service, &dir).await
        {
            error = anyhow::anyhow!("{error:#}; {undo_error:#}");
        }
        // The service has failed to start, so restore the files and services from before this
        // installation. But if the machine had no Skiff service before, keep the new binary, so
        // that the user can run `skiff check` to find the cause.
        match roll_back_installation(&touched, replaced.filter(|_| had_service || !is_first)).await
        {
            Ok(()) if is_first => bail!("{error:#}; the service is not installed"),
            Ok(()) => bail!(
                "{error:#}; the installation was rolled back, so the service is as it was \
                 before this command"
            ),
            Err(rollback_error) => bail!(
                "{error:#}; the rollback to the service's former state failed too: \
                 {rollback_error:#}"
            ),
        }
    }
    Ok(has_changed)
}

/// Restores the previous files and services. If one step fails, the other steps are still tried,
/// and the first error is returned.
async fn roll_back_installation(
    services: &[ServiceBeforeInstall],
    replaced: Option<&files::FilesBeforeInstall>,
) -> anyhow::Result<()> {
    let mut outcome = Ok(());
    if let Some(former) = replaced {
        println!("skiff: going back to the former program");
        outcome = former.restore();
        outcome = outcome.and(systemd::reload_units().await);
    }
    for ServiceBeforeInstall { service, settings, state } in services {
        outcome = outcome.and(files::write_or_remove_service_file(
            &service.settings_path(),
            settings.as_deref(),
            Access::Private,
        ));
        outcome = outcome.and(ensure_mounts(*service).await);
        outcome = outcome.and(systemd::restore_state(*service, *state).await);
    }
    outcome
}

/// Starts the service if it is wanted. Restarts a running service if its binary or flags have
/// changed. Returns whether any step was needed.
async fn ensure_running(service: Service, change: ServiceChange) -> anyhow::Result<bool> {
    ensure_mounts(service).await?;
    let steps = systemd::plan_steps(change, systemd::read_unit_state(service).await?);
    for step in &steps {
        println!(
            "skiff: {}",
            skiff_util::advice::complete(
                &systemd::apply_step(service, *step, START_TIMEOUT).await?
            )
        );
    }
    Ok(!steps.is_empty())
}

async fn ensure_mounts(service: Service) -> anyhow::Result<()> {
    if mounts::ensure_drop_in(service, installed_data_dir(service).as_deref())? {
        systemd::reload_units().await?;
    }
    Ok(())
}

/// Warns if a systemd service runs a `skiff` binary from a different installation than the one in
/// the directory `active_prefix`. This can happen because systemd prefers the unit files in
/// `/usr/local` to those of a package.
async fn warn_if_service_runs_other_binary(service: Service, active_prefix: &Path) {
    let Some(other) = systemd::binary_prefix_of(service).await else { return };
    if !skiff_util::files::is_same_place(&other, active_prefix) {
        let unit = service.unit_name();
        let quoted = skiff_util::advice::quote(&other);
        let other = other.display();
        let fix = match active_prefix == Path::new(PACKAGE_PREFIX) {
            true => format!(
                "`{} uninstall --prefix {quoted} --keep-data` hands the service over to the \
                 package",
                skiff_util::advice::as_root(&active_prefix.join("bin/skiff"))
            ),
            false => {
                format!("`skiff install --prefix {LOCAL_PREFIX}` makes the service run this copy")
            }
        };
        eprintln!("warning: {unit} runs {other}/bin/skiff, not this program; {fix}");
    }
}

fn print_written_files(changed: &[PathBuf]) {
    match changed {
        [] => {}
        [path] => println!("skiff: wrote {}", path.display()),
        [first, ..] => println!("skiff: wrote {} and {} more", first.display(), changed.len() - 1),
    }
}

/// Returns the path of the binary that is running now.
fn current_binary() -> anyhow::Result<PathBuf> {
    std::env::current_exe().context("cannot find the path of the running skiff binary")
}

/// Chooses the prefix below which the files are installed. Returns `None` if the running binary
/// belongs to a package, which already provides the files.
fn choose_installation_prefix(given: Option<PathBuf>, program: &Path) -> Option<PathBuf> {
    match given {
        Some(prefix) => Some(std::path::absolute(&prefix).unwrap_or(prefix)),
        None if program.parent() == Some(&Path::new(PACKAGE_PREFIX).join("bin")) => None,
        None => Some(LOCAL_PREFIX.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_a_package_are_left_to_it() {
        let chosen = |given: Option<&str>, program: &str| {
            choose_installation_prefix(given.map(PathBuf::from), Path::new(program))
        };
        assert_eq!(chosen(None, "/usr/bin/skiff"), None);
        assert_eq!(chosen(None, "/root/skiff-0.1.0/skiff"), Some(LOCAL_PREFIX.into()));
        assert_eq!(chosen(Some("/opt/skiff"), "/usr/bin/skiff"), Some("/opt/skiff".into()));
    }
}
