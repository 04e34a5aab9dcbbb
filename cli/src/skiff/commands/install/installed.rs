//! Finds and controls the systemd service that uses a data directory. The commands that repair or
//! erase a data directory need this.

use std::path::Path;
use std::time::Duration;

use skiff_util::files::Access;

use super::service::Service;
use super::{files, installed_data_dir, read_settings, settings, systemd};
use crate::skiff::args::config_file;

/// A change to a service's flags: the flag's name without dashes, and its new value. A value of
/// `None` removes the flag.
pub(crate) type FlagChange = (&'static str, Option<String>);

/// A systemd service that `skiff install` has set up on this machine.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InstalledService(pub(super) Service);

impl InstalledService {
    /// Pass this list to `change_master_flags` to remove `--join`, `--token` and `--peer` from a
    /// master's service. These flags refer to the Raft group that the master joined earlier.
    pub(crate) const REMOVE_JOIN_FLAGS: [FlagChange; 3] =
        [("join", None), ("token", None), ("peer", None)];

    /// Returns the installed services whose data directory is `dir`. The services of masters come
    /// first.
    pub(crate) fn all_services_with_data_dir(dir: &Path) -> impl Iterator<Item = Self> {
        let is_same = move |service_dir: &Path| {
            service_dir == dir || skiff_util::files::is_same_place(service_dir, dir)
        };
        let uses_dir = move |service: &Service| {
            systemd::is_running()
                && installed_data_dir(*service).is_some_and(|service_dir| is_same(&service_dir))
        };
        Service::ALL.into_iter().filter(uses_dir).map(Self)
    }

    /// Returns the first installed service whose data directory is `dir`. Fails if that service's
    /// settings cannot be read.
    pub(crate) fn find_service_by_data_dir(dir: &Path) -> anyhow::Result<Option<Self>> {
        let Some(installed) = Self::all_services_with_data_dir(dir).next() else { return Ok(None) };
        read_settings(installed.0)?;
        Ok(Some(installed))
    }

    /// Returns the subcommand of `skiff` that this service runs.
    pub(crate) fn command(self) -> &'static str {
        self.0.command()
    }

    pub(crate) fn is_master(self) -> bool {
        self.0 != Service::Agent
    }

    /// Returns the value of a flag. The value comes from the service's settings, or from the config
    /// file that they refer to.
    pub(crate) fn flag_value(self, name: &str) -> Option<String> {
        let text = read_settings(self.0).ok()??;
        let value = |name| settings::variable_value(&text, &settings::variable_for_flag(name));
        if let Some(setting) = value(name) {
            return Some(setting);
        }
        let config = value("config")?;
        config_file::read_flag_value(Path::new(&config), name).ok()?
    }

    /// Applies `changes` to the settings of a master's service. Does nothing for an agent's
    /// service.
    pub(crate) fn change_master_flags(self, changes: &[FlagChange]) -> anyhow::Result<Self> {
        let Some(mut text) = read_settings(self.0)?.filter(|_| self.is_master()) else {
            return Ok(self);
        };
        let before = text.clone();
        for (name, value) in changes {
            let variable = settings::variable_for_flag(name);
            text = match value {
                Some(value) => settings::merge_variables(Some(&text), &[(variable, value.clone())]),
                None => settings::without_variable(&text, &variable),
            };
        }
        if text != before {
            files::write_or_remove_service_file(
                &self.0.settings_path(),
                Some(&text),
                Access::Private,
            )?;
        }
        for (name, _) in
            changes.iter().filter(|(name, new)| new.is_none() && self.flag_value(name).is_some())
        {
            let file = self.flag_value("config").unwrap_or_default();
            eprintln!("skiff: warning: the entry {name} in {file} is obsolete; delete it");
        }
        Ok(self)
    }

    /// Stops this systemd service, but leaves it enabled, so that it starts again at the next boot.
    /// Returns whether the service was active.
    pub(crate) async fn stop_but_keep_enabled(self) -> anyhow::Result<bool> {
        let was_active = systemd::read_unit_state(self.0).await?.active;
        systemd::stop_service(self.0).await?;
        Ok(was_active)
    }

    /// Starts this systemd service again after it was stopped, without waiting until it is ready.
    pub(crate) async fn resume(self) -> anyhow::Result<()> {
        systemd::start_service_without_waiting(self.0).await
    }

    /// Starts the service and enables it at boot. Waits at most `limit` for the service to become
    /// ready.
    pub(crate) async fn start(self, limit: Duration) -> anyhow::Result<()> {
        let change = systemd::ServiceChange { wanted: true, changed: false };
        for step in systemd::plan_steps(change, systemd::read_unit_state(self.0).await?) {
            let done = systemd::apply_step(self.0, step, limit).await?;
            println!("skiff: {}", skiff_util::advice::complete(&done));
        }
        Ok(())
    }

    /// Returns the systemd unit name of this Skiff service, such as `skiff-agent.service`. Returns
    /// `None` unless the unit is enabled to start at boot.
    pub(crate) async fn enabled_unit(self) -> anyhow::Result<Option<&'static str>> {
        Ok(systemd::read_unit_state(self.0).await?.enabled.then(|| self.0.unit_name()))
    }

    /// Stops the service, and disables its start at boot.
    pub(crate) async fn disable(self) -> anyhow::Result<()> {
        if systemd::read_unit_state(self.0).await? != systemd::SystemdUnitState::default() {
            systemd::stop_and_disable(self.0).await?;
        }
        Ok(())
    }
}
