//! Services that become masters: a node's service hands over, and a failed join is undone.

use std::path::Path;

use skiff_apiserver::pki::kubeconfig;
use skiff_files::Access;

use super::service::Service;
use super::{FormerService, TOKEN, ensure_mounts, files, read_settings, settings, systemd};
use crate::skiff::commands::down;
use crate::skiff::preflight::DataDir;

/// The agent's service, if `wanted` takes its place.
pub(super) async fn predecessor(wanted: Service) -> anyhow::Result<Option<FormerService>> {
    let service = Service::Agent;
    match read_settings(service)?.filter(|_| wanted == Service::Up) {
        None => Ok(None),
        settings => {
            Ok(Some(FormerService { service, settings, state: systemd::state(service).await? }))
        }
    }
}

/// Stops the agent, and gives its settings to `skiff up`. Its pods keep running.
pub(super) async fn begin(
    agent: &FormerService,
    given: &[settings::Variable],
) -> anyhow::Result<()> {
    if let Some(text) = agent.settings.as_ref().filter(|_| !Service::Up.settings().exists()) {
        let text = settings::without(&settings::without(text, "SKIFF_SERVER"), TOKEN);
        files::put(
            &Service::Up.settings(),
            Some(&settings::merge(Some(&text), given)),
            Access::Private,
        )?;
    }
    systemd::stop(Service::Agent).await
}

/// Removes the agent's service, once `skiff up` has started.
pub(super) async fn finish() -> anyhow::Result<()> {
    files::put(&Service::Agent.settings(), None, Access::Private)?;
    println!("skiff: {} has replaced {}", Service::Up.unit(), Service::Agent.unit());
    ensure_mounts(Service::Agent).await
}

/// Takes a master that has joined and does not start out of its group.
pub(super) async fn undo_join(service: Service, data_dir: &Path) -> anyhow::Result<()> {
    systemd::pause(service).await?;
    let _locked = DataDir::take(data_dir)?;
    skiff_lifecycle::repair::undo_join(data_dir).await?;
    println!("skiff: the join is undone");
    let admin = data_dir.join(kubeconfig::FILE);
    if admin.exists() {
        down::keep_other_clusters(data_dir)?;
    }
    Ok(skiff_files::remove_tree(&admin)?)
}
