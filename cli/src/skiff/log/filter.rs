//! Parses the filter of `--log`. A filter selects log lines by the path of their Rust module.
//! Modules move between releases. So if a filter has a module's old path, this file makes it select
//! the new path too.

use tracing::Level;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::{ParseError, Targets};

/// Rust modules whose path has changed since an earlier release. Each pair has the old path and the
/// current path. Only modules that write log lines are listed.
const MOVED_MODULES: &[(&str, &str)] = &[
    ("skiff_agent::network", "skiff_pod_network"),
    ("skiff_agent::pod::worker::mesh", "skiff_agent::mesh::companion"),
    ("skiff_apiserver::objects", "skiff_apiserver::stored"),
    ("skiff_apiserver::observe", "skiff_apiserver::additions::observability"),
    ("skiff_apiserver::request_handler", "skiff_apiserver::server::handler"),
    ("skiff_apiserver::definitions", "skiff_apiserver::extensions::crds"),
    ("skiff_apiserver::registry::object", "skiff_apiserver::stored::object"),
    ("skiff_cli::skiff::loadbalancer", "skiff_client::failover"),
    ("skiff_cli::skiff::api_failover", "skiff_client::failover"),
    ("skiff_cli::skiff::api_failover", "skiff_cli::skiff::node::master_health"),
    ("skiff_cli::skiff::cluster_info", "skiff_agent::cluster_settings"),
    ("skiff_cli::skiff::leader", "skiff_apiserver::masters::cluster_settings"),
    ("skiff_cli::skiff::scheduled_backups", "skiff_apiserver::additions::scheduled_backups"),
    ("skiff_cli::skiff::volume_restore", "skiff_lifecycle::backup::deliver"),
    ("skiff_cli::skiff::master::volume_restore", "skiff_lifecycle::backup::deliver"),
    ("skiff_gateway_dataplane::policy", "skiff_gateway_dataplane::filters"),
    ("skiff_gateway_dataplane::proxy", "skiff_gateway_dataplane::server"),
    ("skiff_proxy::dns::forward", "skiff_proxy::dns::upstream"),
];

/// Rust modules that were moved into a new parent module, so that `a::x` became `a::parent::x`.
/// Each pair has the new parent's path, and the names of the moved modules. Only modules that write
/// log lines are listed.
const REGROUPED_MODULES: &[(&str, &str)] = &[
    ("skiff_apiserver::additions", "key_rotation mesh_certificates observability scheduling"),
    ("skiff_apiserver::extensions", "aggregation conversion_webhook resource_metrics"),
    ("skiff_apiserver::monitoring", "audit"),
    ("skiff_apiserver::registry::verbs", "delete"),
    ("skiff_cli::skiff::commands", "agent up"),
    ("skiff_cli::skiff::node", "ready"),
    ("skiff_cli::skiff::preflight", "overlaps"),
    ("skiff_controllers::framework", "cache runner"),
    ("skiff_controllers::workloads", "claim"),
];

/// The modules of a master that have moved to `skiff_lifecycle`. Each pair has the old name in
/// `skiff_cli::skiff` or `skiff_cli::skiff::master`, and the new path.
const MOVED_TO_LIFECYCLE: &[(&str, &str)] = &[
    ("advertised", "advertised"),
    ("join", "start"),
    ("stale_store", "start"),
    ("control_plane", "start::settings"),
    ("leader", "leader"),
    ("store_marker", "disk::record"),
];

/// The modules that log on behalf of many components. They get the most verbose level that the
/// filter gives to any of Skiff's components.
const SHARED_MODULES: &[&str] = &[
    "skiff_client::reflector",
    "skiff_client::events",
    "skiff_http",
    "skiff_metrics",
    "skiff_panics",
];

/// Parses a log filter such as `info,skiff_proxy=debug`, and adds two kinds of entries to it:
///
/// - If the filter names the old path of a Rust module, the module's current path is added.
/// - Helper modules that log for many components get the most verbose level of any component.
pub(crate) fn parse_log_filter(filter: &str) -> Result<Targets, ParseError> {
    let given: Targets = filter.parse()?;
    let mut extended = given.clone();
    for (old, new) in old_and_new_module_paths() {
        if given.iter().any(|(target, _)| target == new) {
            continue;
        }
        // The Rust module `old` is now called `new`. If the filter sets a log level for the old
        // path, set the same level for the new path. The loop below does the same for its
        // submodules.
        if given.iter().any(|(target, _)| old.starts_with(target) && !new.starts_with(target)) {
            extended = extended.with_target(&new, most_verbose_enabled_level(&given, &old));
        }
        for (target, level) in &given {
            if let Some(part) = target.strip_prefix(&old) {
                extended = extended.with_target(format!("{new}{part}"), level);
            }
        }
    }
    let components = given.iter().filter(|(target, _)| target.starts_with("skiff_"));
    let most_verbose = components.map(|(_, level)| level).max().unwrap_or(LevelFilter::OFF);
    // A filter matches module paths by prefix, so an entry for the crate `skiff_cli` would also
    // match the crate `skiff_client` by accident. Leave that entry out when computing the levels of
    // the shared modules.
    let others: Targets =
        given.clone().into_iter().filter(|(name, _)| name != "skiff_cli").collect();
    let others = others.with_default(given.default_level().unwrap_or(LevelFilter::OFF));
    for shared in SHARED_MODULES {
        let package = shared.split("::").next().unwrap_or(shared);
        if !given.iter().any(|(name, _)| name.starts_with(package) && shared.starts_with(name)) {
            extended = extended.with_target(
                *shared,
                most_verbose.max(most_verbose_enabled_level(&others, shared)),
            );
        }
    }
    Ok(extended)
}

/// The old and the new path of each module that has moved.
fn old_and_new_module_paths() -> Vec<(String, String)> {
    let mut moves =
        Vec::from_iter(MOVED_MODULES.iter().map(|&(old, new)| (old.into(), new.into())));
    for parent in ["skiff_cli::skiff", "skiff_cli::skiff::master"] {
        let paths = |(old, new): &(&str, &str)| {
            (format!("{parent}::{old}"), format!("skiff_lifecycle::{new}"))
        };
        moves.extend(MOVED_TO_LIFECYCLE.iter().map(paths));
    }
    for (group, names) in REGROUPED_MODULES {
        let parent = group.rsplit_once("::").map_or("", |(parent, _)| parent);
        let paths = |name| (format!("{parent}::{name}"), format!("{group}::{name}"));
        moves.extend(names.split(' ').map(paths));
    }
    moves
}

fn most_verbose_enabled_level(filter: &Targets, target: &str) -> LevelFilter {
    let levels = [Level::TRACE, Level::DEBUG, Level::INFO, Level::WARN, Level::ERROR];
    levels.into_iter().find(|level| filter.would_enable(target, level)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_move_ends_at_a_module() {
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        for (_, new) in old_and_new_module_paths() {
            let (package, module) = new.split_once("::").unwrap_or((&new, "lib"));
            let directory = match package.strip_prefix("skiff_").unwrap() {
                "backup" => "lifecycle/src/backup/",
                "client" => "api/client",
                "gateway" => "gateway/dataplane",
                "gateway_control" => "gateway/control",
                "pod_network" => "network/pods",
                name => name,
            };
            let path = root.join(directory).join("src").join(module.replace("::", "/"));
            assert!(path.is_dir() || path.with_extension("rs").exists(), "{new}");
        }
    }

    #[test]
    fn moved_and_shared_modules_follow_their_old_and_their_new_names() {
        let veth = "skiff_network_pods::veth";
        let watches = "skiff_client::reflector";
        let otlp = "skiff_apiserver::additions::observability::otlp";
        let runner = "skiff_controllers::framework::runner";
        let cases = [
            ("info", veth, "info"),
            ("info,skiff_agent=debug", veth, "debug"),
            ("info,skiff_agent=off", veth, "off"),
            ("info,skiff_agent=debug,skiff_agent::network=warn", veth, "warn"),
            ("info,skiff_agent::network::veth=debug", veth, "debug"),
            ("info,skiff_agent::network::routes=debug", veth, "info"),
            ("info,skiff_agent=debug,skiff_pod_network=error", veth, "error"),
            (
                "info,skiff_gateway_dataplane::proxy=debug",
                "skiff_gateway_dataplane::server::listen",
                "debug",
            ),
            (
                "info,skiff_gateway_dataplane::policy=off",
                "skiff_gateway_dataplane::filters::jwt",
                "off",
            ),
            ("info,skiff_apiserver::observe=off", otlp, "off"),
            ("info,skiff_apiserver::observability=off", otlp, "off"),
            ("info,skiff_controllers::runner=debug", runner, "debug"),
            ("info,skiff_controllers=debug,skiff_controllers::runner=off", runner, "off"),
            ("info,skiff_controllers=debug,skiff_controllers::framework=off", runner, "off"),
            ("info,skiff_apiserver::registry=debug", "skiff_apiserver::stored::object", "debug"),
            ("info,skiff_proxy=debug", watches, "debug"),
            ("warn,skiff=info,skiff_proxy=debug", watches, "debug"),
            ("info,skiff_cli=off", watches, "info"),
            ("info,skiff_proxy=off", watches, "info"),
            ("info,skiff_proxy=debug,skiff_client=warn", watches, "warn"),
        ];
        for (filter, target, expected) in cases {
            assert_eq!(
                most_verbose_enabled_level(&parse_log_filter(filter).unwrap(), target).to_string(),
                expected,
                "{filter}"
            );
        }
    }
}
