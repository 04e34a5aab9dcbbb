//! The filter of `--log`. Its targets are paths of modules, so a filter that was written
//! for a released version also selects the code that has moved since.

use tracing::Level;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::{ParseError, Targets};

/// Modules that log: their path in a released version, and their present one.
const MOVED: &[(&str, &str)] = &[
    ("skiff_agent::network", "skiff_pod_network"),
    ("skiff_apiserver::objects", "skiff_apiserver::stored"),
    ("skiff_apiserver::observe", "skiff_apiserver::observability"),
    ("skiff_apiserver::registry::object", "skiff_apiserver::stored::object"),
    ("skiff_cli::skiff::loadbalancer", "skiff_cli::skiff::api_failover"),
    ("skiff_gateway::policy", "skiff_gateway::filters"),
    ("skiff_gateway::proxy", "skiff_gateway::server"),
];

/// Reads a filter such as `info,skiff_proxy=debug`.
pub(super) fn parse(filter: &str) -> Result<Targets, ParseError> {
    let given: Targets = filter.parse()?;
    let mut all = given.clone();
    for (old, new) in MOVED {
        if given.iter().any(|(target, _)| target == *new) {
            continue;
        }
        // The module keeps the level that it has under its old name, and so do its parts.
        if given.iter().any(|(target, _)| old.starts_with(target) && !new.starts_with(target)) {
            all = all.with_target(*new, level_of(&given, old));
        }
        for (target, level) in &given {
            if let Some(part) = target.strip_prefix(old) {
                all = all.with_target(format!("{new}{part}"), level);
            }
        }
    }
    Ok(all)
}

fn level_of(filter: &Targets, target: &str) -> LevelFilter {
    let levels = [Level::TRACE, Level::DEBUG, Level::INFO, Level::WARN, Level::ERROR];
    levels.into_iter().find(|level| filter.would_enable(target, level)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_api_server_follows_its_old_names() {
        let filter = "info,skiff_apiserver::observe=debug,skiff_apiserver::registry=off";
        let filter = parse(filter).unwrap();
        assert_eq!(level_of(&filter, "skiff_apiserver::observability::mirror"), LevelFilter::DEBUG);
        assert_eq!(level_of(&filter, "skiff_apiserver::stored::object"), LevelFilter::OFF);
    }

    #[test]
    fn the_gateway_follows_its_old_names() {
        let filter = parse("info,skiff_gateway::proxy=debug,skiff_gateway::policy=off").unwrap();
        assert_eq!(level_of(&filter, "skiff_gateway::server::listen::stream"), LevelFilter::DEBUG);
        assert_eq!(level_of(&filter, "skiff_gateway::filters::jwt"), LevelFilter::OFF);
    }

    #[test]
    fn moved_modules_follow_their_old_and_their_new_names() {
        let cases = [
            ("info", LevelFilter::INFO),
            ("info,skiff_agent=debug", LevelFilter::DEBUG),
            ("info,skiff_agent=off", LevelFilter::OFF),
            ("info,skiff_agent=debug,skiff_agent::network=warn", LevelFilter::WARN),
            ("info,skiff_agent::network::veth=debug", LevelFilter::DEBUG),
            ("info,skiff_agent::network::routes=debug", LevelFilter::INFO),
            ("info,skiff_agent::pod=debug", LevelFilter::INFO),
            ("info,skiff_agent=debug,skiff_pod_network=error", LevelFilter::ERROR),
        ];
        for (filter, expected) in cases {
            assert_eq!(
                level_of(&parse(filter).unwrap(), "skiff_pod_network::veth"),
                expected,
                "{filter}"
            );
        }
    }
}
