//! The service of a data directory, for the commands that repair or erase it.

use std::path::Path;
use std::time::Duration;

use skiff_files::Access;

use super::service::Service;
use super::{files, installed_data_dir, read_settings, settings, systemd};
use crate::skiff::args::config_file;

/// A flag's name without dashes, and its new value or `None` to drop it.
pub(crate) type FlagChange = (&'static str, Option<String>);

/// An installed service.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InstalledService(pub(super) Service);

impl InstalledService {
    /// Drops the flags that belong to a former group.
    pub(crate) const REMOVE_JOIN_FLAGS: [FlagChange; 3] =
        [("join", None), ("token", None), ("peer", None)];

    /// The services that use a directory, masters first.
    pub(crate) fn all_using_dir(dir: &Path) -> impl Iterator<Item = Self> {
        let is_same = move |service_dir: &Path| {
            service_dir == dir || skiff_files::is_same_place(service_dir, dir)
        };
        let uses_dir = move |service: &Service| {
            systemd::is_running()
                && installed_data_dir(*service).is_some_and(|service_dir| is_same(&service_dir))
        };
        Service::ALL.into_iter().filter(uses_dir).map(Self)
    }

    /// The first of them. Fails if its settings cannot be read.
    pub(crate) fn first_using_dir(dir: &Path) -> anyhow::Result<Option<Self>> {
        let Some(installed) = Self::all_using_dir(dir).next() else { return Ok(None) };
        read_settings(installed.0)?;
        Ok(Some(installed))
    }

    /// The command of `skiff` that it runs.
    pub(crate) fn command(self) -> &'static str {
        self.0.command()
    }

    pub(crate) fn is_master(self) -> bool {
        self.0 != Service::Agent
    }

    /// The value of a flag, from the settings or their config file.
    pub(crate) fn flag_value(self, name: &str) -> Option<String> {
        let text = read_settings(self.0).ok()??;
        let value = |name| settings::variable_value(&text, &settings::variable_for_flag(name));
        if let Some(setting) = value(name) {
            return Some(setting);
        }
        let config = value("config")?;
        config_file::read_flag_value(Path::new(&config), name).ok()?
    }

    /// Changes the settings of a master.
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
            files::write_or_remove(&self.0.settings_path(), Some(&text), Access::Private)?;
        }
        for (name, _) in
            changes.iter().filter(|(name, new)| new.is_none() && self.flag_value(name).is_some())
        {
            let file = self.flag_value("config").unwrap_or_default();
            eprintln!("skiff: warning: the entry {name} in {file} is obsolete; delete it");
        }
        Ok(self)
    }

    /// Stops it until its next start or boot. Returns whether it was active.
    pub(crate) async fn pause(self) -> anyhow::Result<bool> {
        let was_active = systemd::read_unit_state(self.0).await?.active;
        systemd::pause(self.0).await?;
        Ok(was_active)
    }

    /// Ends a pause, without waiting.
    pub(crate) async fn resume(self) -> anyhow::Result<()> {
        systemd::resume(self.0).await
    }

    /// Starts it, also at boot, and waits at most `limit` for its ready line.
    pub(crate) async fn start(self, limit: Duration) -> anyhow::Result<()> {
        for step in systemd::plan_steps(true, false, systemd::read_unit_state(self.0).await?) {
            let done = systemd::apply_step(self.0, step, limit).await?;
            println!("skiff: {}", skiff_advice::complete(&done));
        }
        Ok(())
    }

    /// Its unit, if that starts at boot.
    pub(crate) async fn enabled_unit(self) -> anyhow::Result<Option<&'static str>> {
        Ok(systemd::read_unit_state(self.0).await?.enabled.then(|| self.0.unit_name()))
    }

    /// Stops it, also at boot.
    pub(crate) async fn disable(self) -> anyhow::Result<()> {
        if systemd::read_unit_state(self.0).await? != systemd::UnitState::default() {
            systemd::stop_and_disable(self.0).await?;
        }
        Ok(())
    }
}
