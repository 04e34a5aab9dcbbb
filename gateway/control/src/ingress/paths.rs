//! The meaning of an Ingress's path in each dialect.
//!
//! A guarded path also covers what its author may have meant, since the rest would go to
//! the open route beside it: `/admin.php` for an `ImplementationSpecific` `/admin`, and the
//! matches of an expression that lacks `use-regex`.

use std::sync::{Arc, OnceLock};

use skiff_gateway::table::{ConfigResult, Match, PathMatch, Pattern, Route};

use crate::settings::Dialect;

/// A route of one host.
pub(super) struct IngressPath {
    /// Empty for a route that takes all other paths.
    pub(super) text: String,
    pub(super) role: PathRole,
    pub(super) route: Arc<Route>,
    /// It is among `no-tls-redirect-locations`.
    pub(super) allows_plain_http: bool,
    regex_route: OnceLock<Arc<Route>>,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum PathRole {
    Exact,
    Prefix,
    /// `ImplementationSpecific`.
    Specific,
    Regex,
    /// A default backend, or the redirect of `from-to-www-redirect`.
    Default,
    /// Refuses in place of a guarded path that cannot be served.
    Closed,
    /// The same for an open path. It counts only where namespaces share the host.
    Broken,
    /// An answer that nginx gives by itself. Any rule for the path goes first.
    Implied,
}

impl IngressPath {
    pub(super) fn new(text: &str, role: PathRole, route: Route, allows_plain_http: bool) -> Self {
        Self {
            text: text.to_owned(),
            role,
            route: Arc::new(route),
            allows_plain_http,
            regex_route: OnceLock::new(),
        }
    }

    /// Whether the path looks like an expression, but is read as text.
    pub(super) fn is_regex_read_as_text(&self) -> bool {
        matches!(self.role, PathRole::Exact | PathRole::Prefix | PathRole::Specific)
            && looks_like_regex(&self.text)
    }

    /// The route on a host where ingress-nginx reads all paths as expressions. An open exact
    /// path stays exact: `/health` must not expose `/health-admin`.
    pub(super) fn route_for_regex_host(&self) -> &Arc<Route> {
        self.regex_route.get_or_init(|| {
            let text = self.text.clone();
            let expressions = match self.role {
                // With the slash, `/api` goes before `/(.*)`.
                PathRole::Prefix if !text.ends_with('/') => vec![format!("{text}/"), text],
                PathRole::Prefix | PathRole::Specific => vec![text],
                PathRole::Exact if self.route.is_guarded() || looks_like_regex(&text) => vec![text],
                _ => return self.route.clone(),
            };
            let mut route = Route::clone(&self.route);
            let patterns = expressions.iter().filter_map(|text| Pattern::start(text).ok());
            route.matches.extend(patterns.map(PathMatch::Regex).map(match_by_path));
            Arc::new(route)
        })
    }
}

/// The matches of a path, or the reason why its expression is invalid.
pub(super) fn build_path_matches(
    text: &str,
    role: PathRole,
    dialect: Dialect,
    has_access_rule: bool,
) -> ConfigResult<Vec<Match>> {
    let is_nginx = dialect == Dialect::Nginx;
    // Manifests for cloud load balancers write prefixes as `/shop/*`.
    let prefix = text.trim_end_matches('*');
    let by_segments = || PathMatch::Prefix(prefix.to_owned());
    let by_text = || PathMatch::Regex(Pattern::prefix(prefix));
    let mut paths = match role {
        PathRole::Regex => return Ok(vec![match_by_path(PathMatch::Regex(Pattern::start(text)?))]),
        PathRole::Exact => vec![PathMatch::Exact(text.to_owned())],
        PathRole::Prefix => vec![PathMatch::Prefix(text.to_owned())],
        _ if is_nginx && strip_trailing_slash(text).is_some() => vec![by_text()],
        _ if (is_nginx || has_access_rule) && !prefix.ends_with('/') => {
            vec![by_segments(), by_text()]
        }
        _ => vec![by_segments()],
    };
    if (has_access_rule || is_nginx) && looks_like_regex(text) {
        // An open path must compile, too, since a neighbour can make it an expression.
        let pattern = Pattern::start(text)?;
        paths.extend(has_access_rule.then_some(PathMatch::Regex(pattern)));
    }
    Ok(paths.into_iter().map(match_by_path).collect())
}

pub(super) fn match_by_path(path: PathMatch) -> Match {
    Match { path, ..Match::default() }
}

/// `/docs` for `/docs/`. nginx redirects the first to the second.
pub(super) fn strip_trailing_slash(text: &str) -> Option<&str> {
    text.strip_suffix('/').filter(|bare| !bare.is_empty())
}

/// Whether a text has signs that paths hardly have. `/a.html`, `/c++` and `/$batch` do not.
pub(super) fn looks_like_regex(text: &str) -> bool {
    text.contains(['(', '[', '{', '|', '\\', '?'])
        || text.ends_with('$')
        || text.contains(".*")
        || text.contains(".+")
}

/// Names a host and path in messages.
pub(super) fn describe_host_and_path(host: &str, path: &str) -> String {
    let host = if host.is_empty() { "*" } else { host };
    if path.is_empty() { format!("{host} (default backend)") } else { format!("{host}{path}") }
}
