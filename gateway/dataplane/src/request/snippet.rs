//! Runs nginx directives such as `rewrite` and `return` while a request is routed. The directives
//! come from *snippets*, which are pieces of nginx configuration that users supply.
//!
//! As in nginx, the directives of the `server` block run before those of the `location` block. A
//! rewritten path is routed again, so that the access rules of its new route apply.

use std::sync::Arc;

use http::StatusCode;
use http::header::CONTENT_TYPE;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use super::variables::NginxVariables;
use super::{Request, path};
use crate::message::RequestRefusal;
use crate::table::snippet::{
    AllowOrDeny, IfCondition, LocationMatch, NginxBlockSettings, RewriteDirective, RewriteFlag,
    RoutingStep, Snippet, Text,
};
use crate::table::{Filter, Found, Listener, PathMatch};

const MAX_ROUTES: usize = 10;

pub(super) const URL: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');
pub(super) const PATH: &AsciiSet = &URL.add(b'%').add(b'?').add(b'#').add(b'\\');
const PARAMETER: &AsciiSet = &PATH.add(b'&').add(b'+').add(b';');

/// The state that builds up while the user's nginx directives (snippets) run for one request.
#[derive(Clone)]
pub(crate) struct NginxSnippetState {
    pub(crate) variables: NginxVariables,
    /// The settings of each nginx configuration block that applies to the request, such as header
    /// edits and lists of allowed addresses. Directives that run during routing, such as `rewrite`,
    /// are not included.
    pub(crate) lines: Vec<Arc<NginxBlockSettings>>,
    /// Whether a snippet has run nginx's `break`. After `break`, nothing else rewrites the path.
    pub(crate) is_final: bool,
    /// The IDs of the pieces of nginx configuration at `server` level that have already run. Each
    /// runs only once for a request, even if the request is routed again.
    finished_servers: Vec<u128>,
    response: Option<RequestRefusal>,
}

impl Request {
    /// Finds the request's route, and runs the nginx directives that are configured for that route.
    ///
    /// If a directive such as `return` produces a response, this function only stores it in the
    /// request, and still returns the route. The response is sent later, so that it appears in the
    /// metrics of this route.
    pub(crate) fn find_route_and_run_nginx_snippets<'a>(
        &mut self,
        listener: &'a Listener,
    ) -> Result<Found<'a>, RequestRefusal> {
        let found = self.find_route(listener)?;
        if snippets_of_route(&found).next().is_none() && !found.route.auth_needs_snippet_variables()
        {
            self.snippets = None;
            return Ok(found);
        }
        let sent_target = self.sent_target.clone();
        let found = self.run_snippets(listener, found);
        self.sent_target = sent_target;
        found
    }

    /// An nginx directive such as `return` may have produced a response during routing. If so, this
    /// returns that response as `Err`, so that it is sent instead of calling the backend.
    pub(crate) fn stop_if_nginx_snippet_responded(&self) -> Result<(), RequestRefusal> {
        match self.snippets.as_ref().and_then(|run| run.response.clone()) {
            Some(response) => Err(response),
            None => Ok(()),
        }
    }

    fn run_snippets<'a>(
        &mut self,
        listener: &'a Listener,
        mut found: Found<'a>,
    ) -> Result<Found<'a>, RequestRefusal> {
        let variables = NginxVariables::new(self, found.route.clone());
        let mut run = NginxSnippetState {
            variables,
            lines: Vec::new(),
            is_final: false,
            finished_servers: Vec::new(),
            response: None,
        };
        for _ in 0..MAX_ROUTES {
            let path = run.variables.path.clone();
            let query = run.variables.query.clone();
            let outcome = run.run_snippets_and_reject_ambiguous_path(self, &found);
            let has_path_changed = run.variables.path != path;
            if outcome.is_ok() && (has_path_changed || run.variables.query != query) {
                self.apply_rewritten_target(&mut run.variables)?;
            }
            if outcome.is_err() || !has_path_changed || run.is_final {
                self.snippets =
                    Some(Box::new(NginxSnippetState { response: outcome.err(), ..run }));
                return Ok(found);
            }
            self.captures.clear();
            found = self.find_route(listener)?;
            if found.route.source.namespace != run.variables.route.source.namespace {
                return Err(RequestRefusal::new(
                    StatusCode::NOT_FOUND,
                    "a snippet's rewrite leads to a route in another namespace; an nginx \
                     rewrite directive may only lead to routes of its own namespace",
                ));
            }
            run.variables.route = found.route.clone();
        }
        Err(RequestRefusal::internal(format!(
            "the rewrites of {} form a cycle",
            found.route.source
        )))
    }

    fn apply_rewritten_target(
        &mut self,
        variables: &mut NginxVariables,
    ) -> Result<(), RequestRefusal> {
        let path =
            format!("/{}", utf8_percent_encode(variables.path.trim_start_matches('/'), PATH));
        let normalized = path::normalize(&path).ok().filter(|_| !path::has_dot_dot_segment(&path));
        let to_uri = |path: &str| with_query(path, &variables.query).parse::<http::Uri>().ok();
        let targets = to_uri(&path).zip(normalized.as_deref().and_then(to_uri));
        let Some((sent_target, target)) = targets else {
            return Err(RequestRefusal::bad_request("the rewritten path is invalid"));
        };
        self.sent_target = sent_target;
        self.target = target;
        self.head.uri = self.sent_target.clone();
        // Set nginx's `$uri` to the normalized path, so that `location` blocks and routes match
        // against the same path.
        variables.path = percent_decoded(self.target.path());
        Ok(())
    }
}

impl NginxSnippetState {
    /// Runs the route's nginx directives for the request's path.
    ///
    /// A backend may interpret an unusual path as a different path. So the directives are also
    /// tried on each such path. If they would block one of these paths, the request is rejected.
    /// For example, `/metrics;x` must not reach a backend if the directives block `/metrics`.
    fn run_snippets_and_reject_ambiguous_path(
        &mut self,
        request: &Request,
        found: &Found<'_>,
    ) -> Result<(), RequestRefusal> {
        let is_bypass = request.possible_backend_paths().iter().skip(1).any(|reading| {
            let mut other = self.clone();
            other.variables.path = percent_decoded(reading);
            other.run_nginx_directives_of_route(request, found).is_err()
        });
        self.run_nginx_directives_of_route(request, found)?;
        if is_bypass {
            Err(RequestRefusal::bad_request(
                "the path is ambiguous, so it could bypass a snippet: the backend may interpret \
                 it as a path that the route's nginx directives block",
            ))
        } else {
            Ok(())
        }
    }

    /// Runs the pieces of nginx configuration (snippets) that belong to one route. Returns early if
    /// a directive at `server` level rewrites the path, because the new path must be routed again.
    fn run_nginx_directives_of_route(
        &mut self,
        request: &Request,
        found: &Found<'_>,
    ) -> Result<(), RequestRefusal> {
        let path = self.variables.path.clone();
        let servers =
            || snippets_of_route(found).filter(|snippet| snippet.is_outside_location_block());
        self.lines = servers().map(|server| server.lines.clone()).collect();
        self.lines.sort_by_key(|lines| lines.depth);
        let server_block_count = self.lines.len();
        for server in servers() {
            if !server.id.is_some_and(|id| self.finished_servers.contains(&id)) {
                self.finished_servers.extend(server.id);
                self.run_steps(request, server)?;
            }
        }
        let access = |lines: &Arc<NginxBlockSettings>| lines.access_for_client(request.client);
        if self.lines[server_block_count..]
            .iter()
            .any(|branch| access(branch) == Some(AllowOrDeny::Deny))
        {
            return Err(denied_address_refusal());
        }
        self.is_final = false;
        if self.variables.path != path {
            return Ok(());
        }
        let mut is_denied = false;
        for (position, snippet) in snippets_of_route(found).enumerate() {
            self.use_route_capture_groups(request);
            let start = self.lines.len();
            if !snippet.is_outside_location_block()
                && let Err(response) = self.enter_nginx_config_block(request, snippet)
            {
                // A directive has produced a response. In nginx, all of the route's snippets below
                // `server` level form one `location` block. So the header directives of the
                // remaining snippets also apply to this response.
                let later = snippets_of_route(found)
                    .skip(position + 1)
                    .filter(|snippet| !snippet.is_outside_location_block());
                self.lines.extend(later.map(|snippet| snippet.lines.clone()));
                return Err(response);
            }
            if let Some(location) = self.choose_location(snippet, &path, &found.matched.path)? {
                self.enter_nginx_config_block(request, location)?;
            }
            // The `allow` and `deny` list of an inner block replaces the list of the block around
            // it.
            let is_replaced = snippet.is_outside_location_block()
                && is_acme_challenge_with_allow_list(found, &path);
            let outer_block = (!is_replaced).then_some(&snippet.lines);
            let mut blocks = self.lines[start..].iter().rev().chain(outer_block);
            is_denied |= blocks.find_map(access) == Some(AllowOrDeny::Deny);
        }
        // Each regular expression that matches overwrites the variables `$1` to `$9`. nginx matches
        // the route's expression for `rewrite-target` last, so restore the capture groups of that
        // expression.
        if found.route.filters.iter().any(|filter| matches!(filter, Filter::RewritePath(_))) {
            self.use_route_capture_groups(request);
        }
        if is_denied { Err(denied_address_refusal()) } else { Ok(()) }
    }

    fn use_route_capture_groups(&mut self, request: &Request) {
        if !request.captures.is_empty() {
            self.variables.groups =
                request.captures.iter().map(|group| percent_decoded(group)).collect();
        }
    }

    /// Chooses the `location` block that matches `path` from a piece of nginx configuration, with
    /// nginx's order of precedence.
    ///
    /// `rival` is the path of the route itself. If the configuration is at `server` level, that
    /// path counts as one more `location`. Returns `None` if no block matches, or if `rival` takes
    /// precedence.
    fn choose_location<'a>(
        &mut self,
        snippet: &'a Snippet,
        path: &str,
        rival: &PathMatch,
    ) -> Result<Option<&'a Snippet>, RequestRefusal> {
        let rival = snippet.is_outside_location_block().then_some(rival);
        let min_length =
            rival.map_or(0, |rival| rival.required_prefix().trim_end_matches('/').len());
        // In nginx, a `^~` prefix takes precedence over a regular expression of any length.
        let min_final_length =
            if rival.is_some_and(PathMatch::is_regex_in_nginx) { 0 } else { min_length };
        let mut longest = None;
        let mut longest_length = 0;
        let mut is_decided = false;
        for (location, content) in &snippet.locations {
            match location {
                LocationMatch::Exact(exact) if exact == path => return Ok(Some(content)),
                LocationMatch::Prefix { start, is_final }
                    if start.len()
                        >= longest_length.max(if *is_final {
                            min_final_length
                        } else {
                            min_length
                        })
                        && path.starts_with(start) =>
                {
                    longest = Some(content);
                    longest_length = start.len();
                    is_decided = *is_final;
                }
                _ => {}
            }
        }
        is_decided |= matches!(rival, Some(PathMatch::Exact(_)));
        for (location, content) in snippet.locations.iter().filter(|_| !is_decided) {
            if let LocationMatch::Regex(expression) = location
                && self.variables.match_and_capture(expression, path)?
            {
                return Ok(Some(content));
            }
        }
        Ok(longest)
    }

    fn enter_nginx_config_block(
        &mut self,
        request: &Request,
        block: &Snippet,
    ) -> Result<bool, RequestRefusal> {
        self.lines.push(block.lines.clone());
        self.run_steps(request, block)
    }

    /// Runs directives such as `set`, `if`, `rewrite` and `return` of one nginx configuration
    /// block, in order. Returns `true` if the directives after this block should run too.
    fn run_steps(&mut self, request: &Request, block: &Snippet) -> Result<bool, RequestRefusal> {
        let has_dead_end = matches!(block.steps.last(), Some(RoutingStep::DeadEnd(_)));
        let first_path = has_dead_end.then(|| self.variables.path.clone());
        for step in &block.steps {
            let continues = match step {
                RoutingStep::Set(name, text) => {
                    let value = self.variables.render(request, text, None);
                    self.variables.set(name, value);
                    true
                }
                RoutingStep::If { value, test, negated, then } => {
                    let is_met = self.test_condition(request, value, test)? != *negated;
                    if is_met { self.enter_nginx_config_block(request, then)? } else { true }
                }
                RoutingStep::Rewrite(rewrite) => self.apply_rewrite(request, rewrite)?,
                RoutingStep::Break => {
                    self.is_final = true;
                    false
                }
                RoutingStep::Return(status, text) => {
                    return Err(self.response_for_return_directive(
                        request,
                        *status,
                        text.as_ref(),
                    ));
                }
                RoutingStep::DeadEnd(_) if first_path.as_ref() != Some(&self.variables.path) => {
                    false
                }
                RoutingStep::DeadEnd(status) => {
                    return Err(self.response_for_return_directive(request, *status, None));
                }
                RoutingStep::FailClosed(cause) => {
                    return Err(RequestRefusal::unavailable(format!("snippet: {cause}")));
                }
            };
            self.variables.check_size()?;
            if !continues {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn test_condition(
        &mut self,
        request: &Request,
        value: &Text,
        test: &IfCondition,
    ) -> Result<bool, RequestRefusal> {
        let value = self.variables.render(request, value, None);
        Ok(match test {
            IfCondition::IsSet => !matches!(&*value, "" | "0"),
            IfCondition::Equals(other) => value == self.variables.render(request, other, None),
            IfCondition::IsAmong(values) => values.contains(&value),
            IfCondition::Matches(expression) => {
                self.variables.match_and_capture(expression, &value)?
            }
        })
    }

    /// Applies a `rewrite` directive. Returns `true` if the following steps should run too.
    fn apply_rewrite(
        &mut self,
        request: &Request,
        rewrite: &RewriteDirective,
    ) -> Result<bool, RequestRefusal> {
        let path = self.variables.path.clone();
        let variables = &mut self.variables;
        if !variables.match_and_capture(&rewrite.from, &path)? {
            return Ok(true);
        }
        let mut query = variables.render_url(request, &rewrite.query, PARAMETER);
        if rewrite.keeps_query && !variables.query.is_empty() {
            query.extend([if query.is_empty() { "" } else { "&" }, &variables.query]);
        }
        if let Some(RewriteFlag::Redirect(status)) = rewrite.flag {
            let url = variables.render_url(request, &rewrite.path, PATH);
            return Err(redirect_response(request, status, &with_query(&url, &query)));
        }
        variables.path = variables.render(request, &rewrite.path, None);
        variables.query = query;
        self.is_final = rewrite.flag == Some(RewriteFlag::Break);
        Ok(rewrite.flag.is_none())
    }

    fn response_for_return_directive(
        &mut self,
        request: &Request,
        status: StatusCode,
        text: Option<&Text>,
    ) -> RequestRefusal {
        let plain = RequestRefusal::new(status, "an nginx snippet produced the response");
        match (status.as_u16(), text.map(|text| self.variables.render(request, text, None))) {
            (301 | 302 | 303 | 307 | 308, Some(url)) => redirect_response(request, status, &url),
            (204 | 304, _) | (_, None) => plain,
            (_, Some(body)) => {
                let content_type =
                    self.lines.iter().rev().find_map(|lines| lines.content_type.as_deref());
                RequestRefusal { body: Some(body.into()), ..plain }
                    .with_header(CONTENT_TYPE, content_type.unwrap_or("text/html").to_owned())
            }
        }
    }
}

fn snippets_of_route<'a>(found: &Found<'a>) -> impl Iterator<Item = &'a Arc<Snippet>> {
    found.route.edits_from_policies().flat_map(|edits| &edits.snippets)
}

/// Returns whether the request is an ACME challenge on a route with its own list of allowed
/// addresses. An example is the route of cert-manager's solver.
///
/// nginx directives at `server` level can restrict the client addresses for a whole host. For such
/// a challenge, the route's own list replaces that restriction. Otherwise a host that allows only
/// the home network could not renew its certificate.
fn is_acme_challenge_with_allow_list(found: &Found<'_>, path: &str) -> bool {
    const CHALLENGES: &str = "/.well-known/acme-challenge/";
    path.starts_with(CHALLENGES)
        && found.matched.path.required_prefix().starts_with(CHALLENGES.trim_end_matches('/'))
        && found.route.policies.iter().any(|policy| !policy.allow.is_empty())
}

fn denied_address_refusal() -> RequestRefusal {
    RequestRefusal::new(
        StatusCode::FORBIDDEN,
        "an nginx snippet denies access from the client's address",
    )
}

/// Builds a redirect to `url`. If `url` starts with a slash, the request's scheme and host are put
/// before it, so that `//other.test` cannot lead to another host.
fn redirect_response(request: &Request, status: StatusCode, url: &str) -> RequestRefusal {
    let host = request.forwarded_host.as_ref().unwrap_or(&request.authority);
    let origin = [request.scheme(), "://", host.to_str().unwrap_or_default()].concat();
    let origin = if url.starts_with('/') { origin.as_str() } else { "" };
    RequestRefusal::redirect(status, format!("{origin}{}", utf8_percent_encode(url, URL)))
}

pub(super) fn percent_decoded(path: &str) -> String {
    percent_decode_str(path).decode_utf8_lossy().into()
}

fn with_query(path: &str, query: &str) -> String {
    format!("{path}{}{}", if query.is_empty() { "" } else { "?" }, utf8_percent_encode(query, URL))
}
