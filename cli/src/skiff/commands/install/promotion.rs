//! Turns an installed node into a master: the service of `skiff up` replaces the agent's service.
//! This module also undoes the join of a new master that fails to start.

use std::path::Path;

use skiff_apiserver::pki::kubeconfig;
use skiff_util::files::Access;

use super::service::Service;
use super::{
    ServiceBeforeInstall, TOKEN_VARIABLE, ensure_mounts, files, read_settings, settings, systemd,
};
use crate::skiff::commands::down;
use crate::skiff::preflight::LockedDataDir;

/// Returns the installed agent's current settings and state, if there is such an agent and `wanted`
/// is the service for `skiff up`. When a node becomes a master, the systemd service for `skiff up`
/// replaces the service for `skiff agent`.
pub(super) async fn agent_to_replace(
    wanted: Service,
) -> anyhow::Result<Option<ServiceBeforeInstall>> {
    let service = Service::Agent;
    match read_settings(service)?.filter(|_| wanted == Service::Up) {
        None => Ok(None),
        settings => Ok(Some(ServiceBeforeInstall {
            service,
            settings,
            state: systemd::read_unit_state(service).await?,
        })),
    }
}

/// Prepares a node to become a master. Copies the settings of the systemd service for `skiff agent`
/// to the service for `skiff up`. Then stops and disables the agent's service. The node's pods keep
/// running.
pub(super) async fn copy_agent_settings_and_stop_agent(
    agent: &ServiceBeforeInstall,
    given: &[settings::Variable],
) -> anyhow::Result<()> {
    if let Some(text) = agent.settings.as_ref().filter(|_| !Service::Up.settings_path().exists()) {
        let text = settings::without_variable(
            &settings::without_variable(text, "SKIFF_SERVER"),
            TOKEN_VARIABLE,
        );
        files::write_or_remove_service_file(
            &Service::Up.settings_path(),
            Some(&settings::merge_variables(Some(&text), given)),
            Access::Private,
        )?;
    }
    systemd::stop_and_disable(Service::Agent).await
}

/// Removes the systemd service for `skiff agent` from a node that has become a master. Call this
/// after the service for `skiff up` has started, because that service now runs the node.
pub(super) async fn remove_replaced_agent() -> anyhow::Result<()> {
    files::write_or_remove_service_file(&Service::Agent.settings_path(), None, Access::Private)?;
    println!("skiff: {} has replaced {}", Service::Up.unit_name(), Service::Agent.unit_name());
    ensure_mounts(Service::Agent).await
}

/// Removes a master from its Raft group again, if it has joined but then failed to start.
pub(super) async fn undo_join(service: Service, data_dir: &Path) -> anyhow::Result<()> {
    systemd::stop_service(service).await?;
    let _locked = LockedDataDir::create_and_lock(data_dir)?;
    skiff_lifecycle::repair::undo_join(data_dir).await?;
    println!("skiff: the join is undone");
    let admin = data_dir.join(kubeconfig::FILE);
    if admin.exists() {
        down::keep_kubeconfig_of_other_clusters(data_dir)?;
    }
    Ok(skiff_util::files::remove_tree(&admin)?)
}
