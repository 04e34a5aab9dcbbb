//! Runs the steps of snippets while a request is routed, in the order of nginx: those of the
//! server, then those of the location. A rewritten path is routed again, so it meets the
//! guards of its new route.

use std::sync::Arc;

use http::StatusCode;
use http::header::CONTENT_TYPE;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use super::variables::Variables;
use super::{Request, path};
use crate::message::Refusal;
use crate::table::snippet::{Access, Flag, Lines, Location, Rewrite, Snippet, Step, Test, Text};
use crate::table::{Filter, Found, Listener, PathMatch};

const MAX_ROUTES: usize = 10;

pub(super) const URL: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');
pub(super) const PATH: &AsciiSet = &URL.add(b'%').add(b'?').add(b'#').add(b'\\');
const PARAMETER: &AsciiSet = &PATH.add(b'&').add(b'+').add(b';');

/// The state of a request's snippets.
#[derive(Clone)]
pub(crate) struct Run {
    pub(crate) variables: Variables,
    /// The lines of the blocks that the request has entered.
    pub(crate) lines: Vec<Arc<Lines>>,
    /// After `break`, nothing else rewrites the path.
    pub(crate) is_final: bool,
    /// The steps of a server run once.
    servers: Vec<u128>,
    answer: Option<Refusal>,
}

impl Request {
    /// Finds the route and runs its snippets. Their answer waits for `check_answer`, so that it
    /// counts for that route.
    pub(crate) fn route<'a>(&mut self, listener: &'a Listener) -> Result<Found<'a>, Refusal> {
        let found = self.find_route(listener)?;
        if snippets(&found).next().is_none() && !found.route.asks_with_variables() {
            self.snippets = None;
            return Ok(found);
        }
        let sent = self.sent.clone();
        let found = self.run_snippets(listener, found);
        self.sent = sent;
        found
    }

    /// Fails with the answer of a snippet.
    pub(crate) fn check_answer(&self) -> Result<(), Refusal> {
        self.snippets.as_ref().and_then(|run| run.answer.clone()).map_or(Ok(()), Err)
    }

    fn run_snippets<'a>(
        &mut self,
        listener: &'a Listener,
        mut found: Found<'a>,
    ) -> Result<Found<'a>, Refusal> {
        let variables = Variables::new(self, found.route.clone());
        let mut run = Run {
            variables,
            lines: Vec::new(),
            is_final: false,
            servers: Vec::new(),
            answer: None,
        };
        for _ in 0..MAX_ROUTES {
            let path = run.variables.path.clone();
            let query = run.variables.query.clone();
            let outcome = run.enter_with_all_readings(self, &found);
            let moved = run.variables.path != path;
            if outcome.is_ok() && (moved || run.variables.query != query) {
                self.retarget(&mut run.variables)?;
            }
            if outcome.is_err() || !moved || run.is_final {
                self.snippets = Some(Box::new(Run { answer: outcome.err(), ..run }));
                return Ok(found);
            }
            self.captures.clear();
            found = self.find_route(listener)?;
            if found.route.source.namespace != run.variables.route.source.namespace {
                return Err(Refusal::new(
                    StatusCode::NOT_FOUND,
                    "a rewrite leads to another namespace",
                ));
            }
            run.variables.route = found.route.clone();
        }
        Err(Refusal::internal(format!("the rewrites of {} form a cycle", found.route.source)))
    }

    fn retarget(&mut self, variables: &mut Variables) -> Result<(), Refusal> {
        let path =
            format!("/{}", utf8_percent_encode(variables.path.trim_start_matches('/'), PATH));
        let normal = path::normalize(&path).ok().filter(|_| !path::climbs(&path));
        let uri = |path: &str| with_query(path, &variables.query).parse::<http::Uri>().ok();
        let both = uri(&path).zip(normal.as_deref().and_then(uri));
        (self.sent, self.target) =
            both.ok_or_else(|| Refusal::bad_request("the resulting path is invalid"))?;
        self.head.uri = self.sent.clone();
        // Locations see the path that routes see.
        variables.path = decoded(self.target.path());
        Ok(())
    }
}

impl Run {
    /// `/metrics;x` must not reach a backend if a snippet keeps `/metrics` from it.
    fn enter_with_all_readings(
        &mut self,
        request: &Request,
        found: &Found<'_>,
    ) -> Result<(), Refusal> {
        let is_bypass = request.readings().iter().skip(1).any(|reading| {
            let mut other = self.clone();
            other.variables.path = decoded(reading);
            other.enter(request, found).is_err()
        });
        self.enter(request, found)?;
        if is_bypass { Err(Refusal::bad_request("the path is ambiguous")) } else { Ok(()) }
    }

    /// Runs the snippets of one route, until one gives the request another path to route.
    fn enter(&mut self, request: &Request, found: &Found<'_>) -> Result<(), Refusal> {
        let path = self.variables.path.clone();
        let servers = || snippets(found).filter(|snippet| snippet.is_server());
        self.lines = servers().map(|server| server.lines.clone()).collect();
        self.lines.sort_by_key(|lines| lines.depth);
        let outer = self.lines.len();
        for server in servers() {
            if !server.id.is_some_and(|id| self.servers.contains(&id)) {
                self.servers.extend(server.id);
                self.steps(request, server)?;
            }
        }
        let access = |lines: &Arc<Lines>| lines.access_of(request.client);
        if self.lines[outer..].iter().any(|branch| access(branch) == Some(Access::Deny)) {
            return Err(denial());
        }
        self.is_final = false;
        if self.variables.path != path {
            return Ok(());
        }
        let mut is_denied = false;
        for (position, snippet) in snippets(found).enumerate() {
            self.use_route_groups(request);
            let start = self.lines.len();
            if !snippet.is_server()
                && let Err(answer) = self.block(request, snippet)
            {
                // In nginx they are one location, whose headers all apply to an answer.
                let later = snippets(found).skip(position + 1).filter(|one| !one.is_server());
                self.lines.extend(later.map(|one| one.lines.clone()));
                return Err(answer);
            }
            if let Some(location) = self.locate(snippet, &path, &found.matched.path)? {
                self.block(request, location)?;
            }
            // The address list of a block replaces that of the block around it.
            let is_replaced = snippet.is_server() && is_open_challenge(found, &path);
            let own = (!is_replaced).then_some(&snippet.lines);
            let mut blocks = self.lines[start..].iter().rev().chain(own);
            is_denied |= blocks.find_map(access) == Some(Access::Deny);
        }
        // `rewrite-target` is the last expression that nginx matches.
        if found.route.filters.iter().any(|filter| matches!(filter, Filter::RewritePath(_))) {
            self.use_route_groups(request);
        }
        if is_denied { Err(denial()) } else { Ok(()) }
    }

    fn use_route_groups(&mut self, request: &Request) {
        if !request.captures.is_empty() {
            self.variables.groups = request.captures.iter().map(|group| decoded(group)).collect();
        }
    }

    /// Chooses among the locations of a snippet; those of a server compete with the route's path.
    fn locate<'a>(
        &mut self,
        snippet: &'a Snippet,
        path: &str,
        rival: &PathMatch,
    ) -> Result<Option<&'a Snippet>, Refusal> {
        let rival = Some(rival).filter(|_| snippet.is_server());
        let least = rival.map_or(0, |rival| rival.stem().trim_end_matches('/').len());
        // `^~` goes before an expression of any length.
        let least_final = if rival.is_some_and(PathMatch::is_expression) { 0 } else { least };
        let mut longest = None;
        let mut length = 0;
        let mut is_decided = false;
        for (location, content) in &snippet.locations {
            match location {
                Location::Exact(exact) if exact == path => return Ok(Some(content)),
                Location::Prefix { start, is_final }
                    if start.len() >= length.max(if *is_final { least_final } else { least })
                        && path.starts_with(start) =>
                {
                    (longest, length, is_decided) = (Some(content), start.len(), *is_final);
                }
                _ => {}
            }
        }
        is_decided |= matches!(rival, Some(PathMatch::Exact(_)));
        for (location, content) in snippet.locations.iter().filter(|_| !is_decided) {
            if let Location::Regex(expression) = location
                && self.variables.capture(expression, path)?
            {
                return Ok(Some(content));
            }
        }
        Ok(longest)
    }

    fn block(&mut self, request: &Request, block: &Snippet) -> Result<bool, Refusal> {
        self.lines.push(block.lines.clone());
        self.steps(request, block)
    }

    /// Returns whether the steps after the block are to run.
    fn steps(&mut self, request: &Request, block: &Snippet) -> Result<bool, Refusal> {
        let has_dead_end = matches!(block.steps.last(), Some(Step::DeadEnd(_)));
        let first_path = has_dead_end.then(|| self.variables.path.clone());
        for step in &block.steps {
            let goes_on = match step {
                Step::Set(name, text) => {
                    let value = self.variables.render(request, text, None);
                    self.variables.set(name, value);
                    true
                }
                Step::If { value, test, negated, then } => {
                    self.test(request, value, test)? == *negated || self.block(request, then)?
                }
                Step::Rewrite(rewrite) => self.rewrite(request, rewrite)?,
                Step::Break => {
                    self.is_final = true;
                    false
                }
                Step::Return(status, text) => {
                    return Err(self.answer(request, *status, text.as_ref()));
                }
                Step::DeadEnd(_) if first_path.as_ref() != Some(&self.variables.path) => false,
                Step::DeadEnd(status) => return Err(self.answer(request, *status, None)),
                Step::Close(cause) => {
                    return Err(Refusal::unavailable(format!("snippet: {cause}")));
                }
            };
            self.variables.check_size()?;
            if !goes_on {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn test(&mut self, request: &Request, value: &Text, test: &Test) -> Result<bool, Refusal> {
        let value = self.variables.render(request, value, None);
        Ok(match test {
            Test::IsSet => !matches!(&*value, "" | "0"),
            Test::Equals(other) => value == self.variables.render(request, other, None),
            Test::IsAmong(values) => values.contains(&value),
            Test::Matches(expression) => self.variables.capture(expression, &value)?,
        })
    }

    fn rewrite(&mut self, request: &Request, rewrite: &Rewrite) -> Result<bool, Refusal> {
        let path = self.variables.path.clone();
        let variables = &mut self.variables;
        if !variables.capture(&rewrite.from, &path)? {
            return Ok(true);
        }
        let mut query = variables.render_url(request, &rewrite.query, PARAMETER);
        if rewrite.keeps_query && !variables.query.is_empty() {
            query.extend([if query.is_empty() { "" } else { "&" }, &variables.query]);
        }
        if let Some(Flag::Redirect(status)) = rewrite.flag {
            let url = variables.render_url(request, &rewrite.path, PATH);
            return Err(redirect(request, status, &with_query(&url, &query)));
        }
        (variables.path, variables.query) = (variables.render(request, &rewrite.path, None), query);
        self.is_final = rewrite.flag == Some(Flag::Break);
        Ok(rewrite.flag.is_none())
    }

    fn answer(&mut self, request: &Request, status: StatusCode, text: Option<&Text>) -> Refusal {
        let plain = Refusal::new(status, "a snippet answers");
        match (status.as_u16(), text.map(|text| self.variables.render(request, text, None))) {
            (301 | 302 | 303 | 307 | 308, Some(url)) => redirect(request, status, &url),
            (204 | 304, _) | (_, None) => plain,
            (_, Some(body)) => {
                let media = self.lines.iter().rev().find_map(|lines| lines.content_type.as_deref());
                Refusal { body: Some(body.into()), ..plain }
                    .with(CONTENT_TYPE, media.unwrap_or("text/html").to_owned())
            }
        }
    }
}

fn snippets<'a>(found: &Found<'a>) -> impl Iterator<Item = &'a Arc<Snippet>> {
    found.route.edits().flat_map(|edits| &edits.snippets)
}

/// Tests for a rule like that of cert-manager's solver, whose own address list replaces that of
/// the server. Otherwise a host for the home network would lose its certificate.
fn is_open_challenge(found: &Found<'_>, path: &str) -> bool {
    const CHALLENGES: &str = "/.well-known/acme-challenge/";
    path.starts_with(CHALLENGES)
        && found.matched.path.stem().starts_with(CHALLENGES.trim_end_matches('/'))
        && found.route.policies.iter().any(|policy| !policy.allow.is_empty())
}

fn denial() -> Refusal {
    Refusal::new(StatusCode::FORBIDDEN, "a snippet excludes the client's address")
}

/// A path gets the request's host, so that `//other.test` leads nowhere else.
fn redirect(request: &Request, status: StatusCode, url: &str) -> Refusal {
    let host = request.forwarded_host.as_ref().unwrap_or(&request.authority);
    let origin = [request.scheme(), "://", host.to_str().unwrap_or_default()].concat();
    let origin = if url.starts_with('/') { origin.as_str() } else { "" };
    Refusal::redirect(status, format!("{origin}{}", utf8_percent_encode(url, URL)))
}

pub(super) fn decoded(path: &str) -> String {
    percent_decode_str(path).decode_utf8_lossy().into()
}

fn with_query(path: &str, query: &str) -> String {
    format!("{path}{}{}", if query.is_empty() { "" } else { "?" }, utf8_percent_encode(query, URL))
}
