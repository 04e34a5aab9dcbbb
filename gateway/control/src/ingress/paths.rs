//! Decides which requests a path of an Ingress matches. The answer depends on whether the Ingress
//! uses Skiff's defaults or those of ingress-nginx.
//!
//! A path with restricted access is matched more widely, in case its author wanted to protect more
//! requests. Otherwise, those requests would go to an unprotected route on the same host. For
//! example, a protected `ImplementationSpecific` path `/admin` also matches `/admin.php`. If a
//! protected path looks like a regular expression, it is also matched as one, even without
//! `use-regex`.

use std::sync::{Arc, OnceLock};

use skiff_gateway_dataplane::table::{ConfigResult, Match, PathMatch, Pattern, Route};

use crate::settings::IngressDefaults;

/// A path of an Ingress on one host, together with its route.
pub(super) struct IngressPath {
    /// The path as written in the Ingress. It is empty for the route that matches all other paths.
    pub(super) text: String,
    pub(super) role: IngressPathKind,
    pub(super) route: Arc<Route>,
    /// Whether the setting `no-tls-redirect-locations` exempts the path from the redirect to HTTPS.
    pub(super) allows_plain_http: bool,
    regex_route: OnceLock<Arc<Route>>,
}

/// The kind of an `IngressPath`. The first four variants say how the requests for a path are
/// matched. The other variants are for catch-all routes, for paths that Skiff cannot serve, and for
/// paths that Skiff adds itself.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum IngressPathKind {
    Exact,
    Prefix,
    /// A path whose `pathType` is `ImplementationSpecific`.
    Specific,
    Regex,
    /// The route for all other paths: a default backend, or the redirect of `from-to-www-redirect`.
    Default,
    /// A protected path that Skiff cannot serve, for example because it is an invalid regular
    /// expression. All requests for the path are rejected.
    Closed,
    /// An unprotected path that Skiff cannot serve. It is normally left out. But if several
    /// namespaces share the host, its requests are rejected, so that they do not reach another
    /// namespace.
    Broken,
    /// A path that is not written in the Ingress. nginx would respond to it itself, for example
    /// with a 404. If an Ingress lists the same path, that path takes precedence.
    Implied,
}

impl IngressPath {
    pub(super) fn new(
        text: &str,
        role: IngressPathKind,
        route: Route,
        allows_plain_http: bool,
    ) -> Self {
        Self {
            text: text.to_owned(),
            role,
            route: Arc::new(route),
            allows_plain_http,
            regex_route: OnceLock::new(),
        }
    }

    /// Returns whether the path looks like a regular expression, but is matched as literal text.
    pub(super) fn is_regex_matched_literally(&self) -> bool {
        matches!(
            self.role,
            IngressPathKind::Exact | IngressPathKind::Prefix | IngressPathKind::Specific
        ) && looks_like_regex(&self.text)
    }

    /// In ingress-nginx, one Ingress with `use-regex` turns all paths of its host into regular
    /// expressions. This returns the path's route for such a host.
    ///
    /// An exact path without access restrictions stays exact, so that `/health` does not expose
    /// `/health-admin`.
    pub(super) fn route_for_regex_host(&self) -> &Arc<Route> {
        self.regex_route.get_or_init(|| {
            let text = self.text.clone();
            let expressions = match self.role {
                // If several regular expressions match a request, the longest wins. So also add the
                // prefix with a final slash. For example, `/api/` is as long as `/(.*)`, while
                // `/api` is shorter and would lose.
                IngressPathKind::Prefix if !text.ends_with('/') => vec![format!("{text}/"), text],
                IngressPathKind::Prefix | IngressPathKind::Specific => vec![text],
                IngressPathKind::Exact if self.route.is_guarded() || looks_like_regex(&text) => {
                    vec![text]
                }
                _ => return self.route.clone(),
            };
            let mut route = Route::clone(&self.route);
            let patterns = expressions.iter().filter_map(|text| Pattern::start(text).ok());
            route.matches.extend(patterns.map(PathMatch::Regex).map(match_by_path));
            Arc::new(route)
        })
    }
}

/// Converts a path of an Ingress into the matches of a route. Fails if the path is an invalid
/// regular expression.
pub(super) fn build_path_matches(
    text: &str,
    role: IngressPathKind,
    dialect: IngressDefaults,
    has_access_rule: bool,
) -> ConfigResult<Vec<Match>> {
    let is_nginx = dialect == IngressDefaults::Nginx;
    // Manifests for cloud load balancers write prefixes as `/shop/*`.
    let prefix = text.trim_end_matches('*');
    let by_segments = || PathMatch::Prefix(prefix.to_owned());
    let by_text = || PathMatch::Regex(Pattern::prefix(prefix));
    let mut paths = match role {
        IngressPathKind::Regex => {
            return Ok(vec![match_by_path(PathMatch::Regex(Pattern::start(text)?))]);
        }
        IngressPathKind::Exact => vec![PathMatch::Exact(text.to_owned())],
        IngressPathKind::Prefix => vec![PathMatch::Prefix(text.to_owned())],
        _ if is_nginx && strip_trailing_slash(text).is_some() => vec![by_text()],
        _ if (is_nginx || has_access_rule) && !prefix.ends_with('/') => {
            vec![by_segments(), by_text()]
        }
        _ => vec![by_segments()],
    };
    if (has_access_rule || is_nginx) && looks_like_regex(text) {
        // Always check that the path is a valid regular expression, although only a protected path
        // is matched as one here. Another Ingress on the same host can later turn all paths into
        // regular expressions.
        let pattern = Pattern::start(text)?;
        paths.extend(has_access_rule.then_some(PathMatch::Regex(pattern)));
    }
    Ok(paths.into_iter().map(match_by_path).collect())
}

pub(super) fn match_by_path(path: PathMatch) -> Match {
    Match { path, ..Match::default() }
}

/// If a path ends with a slash, returns the path without the slash, such as `/docs` for `/docs/`.
/// nginx redirects `/docs` to `/docs/`. Returns `None` for `/`.
pub(super) fn strip_trailing_slash(text: &str) -> Option<&str> {
    text.strip_suffix('/').filter(|bare| !bare.is_empty())
}

/// Returns whether `text` has characters that are typical of regular expressions and rare in paths.
/// For example, `/a.html`, `/c++` and `/$batch` count as ordinary paths.
pub(super) fn looks_like_regex(text: &str) -> bool {
    text.contains(['(', '[', '{', '|', '\\', '?'])
        || text.ends_with('$')
        || text.contains(".*")
        || text.contains(".+")
}

/// Formats a host and a path for use in messages.
pub(super) fn describe_host_and_path(host: &str, path: &str) -> String {
    let host = if host.is_empty() { "*" } else { host };
    if path.is_empty() { format!("{host} (default backend)") } else { format!("{host}{path}") }
}
