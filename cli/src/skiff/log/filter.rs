//! Parses the filter of `--log`. A filter selects log lines by the path of their Rust module.
//!
//! Users think in components, and some of a component's work happens in other crates. This module
//! extends a filter to those crates.

use tracing::Level;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::{ParseError, Targets};

const AGENT: &str = "skiff_agent";
/// The crate with which the agent sets up the pod network. It follows the agent's log level.
const POD_NETWORK: &str = "skiff_network_pods";
/// This module of the pod network runs beside the agent, so it does not follow the agent's level.
const ANNOUNCER: &str = "skiff_network_pods::announcer";

/// The modules that log on behalf of many components. They get the most verbose level that the
/// filter gives to any of Skiff's components.
const SHARED_MODULES: &[&str] = &[
    "skiff_client::reflector",
    "skiff_client::events",
    "skiff_http",
    "skiff_util::metrics",
    "skiff_util::panics",
];

/// Parses a log filter such as `info,skiff_proxy=debug`, and adds two kinds of entries to it:
///
/// - The pod network gets the level of the agent, unless the filter names the pod network.
/// - Helper modules that log for many components get the most verbose level of any component.
pub(crate) fn parse_log_filter(filter: &str) -> Result<Targets, ParseError> {
    let given: Targets = filter.parse()?;
    let mut extended = given.clone();
    let agent_level = given.iter().find(|(target, _)| *target == AGENT).map(|(_, level)| level);
    if let Some(level) = agent_level
        && !sets_level_within_crate(&given, POD_NETWORK)
    {
        extended = extended
            .with_target(POD_NETWORK, level)
            .with_target(ANNOUNCER, most_verbose_enabled_level(&given, ANNOUNCER));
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
        if !sets_level_within_crate(&given, shared) {
            extended = extended.with_target(
                *shared,
                most_verbose.max(most_verbose_enabled_level(&others, shared)),
            );
        }
    }
    Ok(extended)
}

/// Whether `filter` names the crate of `module`, or a module of that crate that contains `module`.
fn sets_level_within_crate(filter: &Targets, module: &str) -> bool {
    let package = module.split("::").next().unwrap_or(module);
    filter.iter().any(|(target, _)| target.starts_with(package) && module.starts_with(target))
}

fn most_verbose_enabled_level(filter: &Targets, target: &str) -> LevelFilter {
    let levels = [Level::TRACE, Level::DEBUG, Level::INFO, Level::WARN, Level::ERROR];
    levels.into_iter().find(|level| filter.would_enable(target, level)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_modules_that_filters_name_exist() {
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let in_the_manual = [AGENT, "skiff_agent::server", "skiff_apiserver::server::handler"];
        for target in in_the_manual.iter().chain(&[POD_NETWORK, ANNOUNCER]).chain(SHARED_MODULES) {
            let (package, module) = target.split_once("::").unwrap_or((*target, "lib"));
            let directory = match package.strip_prefix("skiff_").unwrap() {
                "client" => "api/client",
                "http" => "lib/http",
                "network_pods" => "network/pods",
                "util" => "lib/util",
                name => name,
            };
            let path = root.join(directory).join("src").join(module.replace("::", "/"));
            assert!(path.is_dir() || path.with_extension("rs").exists(), "{target}");
        }
    }

    #[test]
    fn the_pod_network_and_shared_modules_follow_their_components() {
        let veth = "skiff_network_pods::veth";
        let watches = "skiff_client::reflector";
        let cases = [
            ("info", veth, "info"),
            ("info,skiff_agent=debug", veth, "debug"),
            ("info,skiff_agent=off", veth, "off"),
            ("info,skiff_agent::server=debug", veth, "info"),
            ("info,skiff_agent=debug,skiff_network_pods=error", veth, "error"),
            ("info,skiff_agent=debug,skiff_network_pods::veth=warn", veth, "warn"),
            ("info,skiff_agent=debug", ANNOUNCER, "info"),
            ("info,skiff_agent=off,skiff_network_pods::announcer=debug", ANNOUNCER, "debug"),
            ("info,skiff_proxy=debug", "skiff_util::panics::guard", "debug"),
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
