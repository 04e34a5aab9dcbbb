//! The service of a data directory, for the commands that repair or erase it.

use std::path::Path;
use std::time::Duration;

use skiff_files::Access;

use super::service::Service;
use super::{data_dir, files, read_settings, settings, systemd};
use crate::skiff::args::config_file;

/// A flag's name without dashes, and its new value or `None` to drop it.
pub(crate) type Change = (&'static str, Option<String>);

/// An installed service.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Installed(pub(super) Service);

impl Installed {
    /// Drops the flags that belong to a former group.
    pub(crate) const NO_JOIN: [Change; 3] = [("join", None), ("token", None), ("peer", None)];

    /// The services that use a directory, masters first.
    pub(crate) fn all(dir: &Path) -> impl Iterator<Item = Self> {
        let is_same = move |own: &Path| own == dir || skiff_files::is_same_place(own, dir);
        let uses_it = move |it: &Service| {
            systemd::is_running() && data_dir(*it).is_some_and(|own| is_same(&own))
        };
        Service::ALL.into_iter().filter(uses_it).map(Self)
    }

    /// The first of them. Fails if its settings cannot be read.
    pub(crate) fn at(dir: &Path) -> anyhow::Result<Option<Self>> {
        Self::all(dir).next().map(|found| read_settings(found.0).map(|_| found)).transpose()
    }

    /// The command of `skiff` that it runs.
    pub(crate) fn command(self) -> &'static str {
        self.0.command()
    }

    pub(crate) fn is_master(self) -> bool {
        self.0 != Service::Agent
    }

    /// The value of a flag, from the settings or their config file.
    pub(crate) fn flag(self, name: &str) -> Option<String> {
        let text = read_settings(self.0).ok()??;
        let value = |name| settings::value_in(&text, &settings::variable_of(name));
        value(name).or_else(|| config_file::value_of(Path::new(&value("config")?), name).ok()?)
    }

    /// Changes the settings of a master.
    pub(crate) fn set(self, changes: &[Change]) -> anyhow::Result<Self> {
        let Some(mut text) = read_settings(self.0)?.filter(|_| self.is_master()) else {
            return Ok(self);
        };
        let before = text.clone();
        for (name, value) in changes {
            let variable = settings::variable_of(name);
            text = match value {
                Some(value) => settings::merge(Some(&text), &[(variable, value.clone())]),
                None => settings::without(&text, &variable),
            };
        }
        if text != before {
            files::put(&self.0.settings(), Some(&text), Access::Private)?;
        }
        for (name, _) in
            changes.iter().filter(|(name, new)| new.is_none() && self.flag(name).is_some())
        {
            let file = self.flag("config").unwrap_or_default();
            eprintln!("skiff: warning: the entry {name} in {file} is obsolete; delete it");
        }
        Ok(self)
    }

    /// Stops it until its next start or boot. Returns whether it was active.
    pub(crate) async fn pause(self) -> anyhow::Result<bool> {
        let was_active = systemd::state(self.0).await?.active;
        systemd::pause(self.0).await?;
        Ok(was_active)
    }

    /// Ends a pause, without waiting.
    pub(crate) async fn resume(self) -> anyhow::Result<()> {
        systemd::resume(self.0).await
    }

    /// Starts it, also at boot, and waits at most `limit` for its ready line.
    pub(crate) async fn start(self, limit: Duration) -> anyhow::Result<()> {
        for step in systemd::plan_steps(true, false, systemd::state(self.0).await?) {
            let done = systemd::apply(self.0, step, limit).await?;
            println!("skiff: {}", skiff_advice::complete(&done));
        }
        Ok(())
    }

    /// Its unit, if that starts at boot.
    pub(crate) async fn enabled_unit(self) -> anyhow::Result<Option<&'static str>> {
        Ok(systemd::state(self.0).await?.enabled.then(|| self.0.unit()))
    }

    /// Stops it, also at boot.
    pub(crate) async fn disable(self) -> anyhow::Result<()> {
        if systemd::state(self.0).await? != systemd::State::default() {
            systemd::stop(self.0).await?;
        }
        Ok(())
    }
}
