//! Reads the annotations of ingress-nginx. Each one that is not read becomes a warning, unless
//! it makes no difference; one that may be a guard closes its Ingress.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::rc::Rc;
use std::str::FromStr;
use std::sync::Arc;

use serde_json::Value;
use skiff_api::reasons;
use skiff_gateway::table::snippet::{Compiler, Text};
use skiff_gateway::table::{
    ConfigError, ConfigResult, Policy, Route, Template, Within as _, invalid,
};

use super::defaults::Defaults;
use crate::foreign::{self, OwnGuards};
use crate::json::Json as _;
use crate::problem::{Effect, Problem};
use crate::settings::{Dialect, flag, means_no};
use crate::translation::Scope;

const PREFIX: &str = "nginx.ingress.kubernetes.io/";
/// The prefix before ingress-nginx 0.9.
const OLD_PREFIX: &str = "ingress.kubernetes.io/";
/// Values are copied into every route of their Ingress.
const MAX_BYTES: usize = 4096;

/// The spellings of false that Go's `ParseBool` accepts. For any other value of
/// `enable-global-auth`, even `off`, ingress-nginx keeps the authentication on.
const FALSE_IN_GO: [&str; 6] = ["false", "False", "FALSE", "f", "F", "0"];

/// Annotations that tune nginx, or with the value after `=` ask for what the gateway does anyway.
const HARMLESS: &str = "service-upstream client-body-buffer-size proxy-buffering proxy-buffer-size \
    proxy-buffers-number proxy-busy-buffers-size proxy-max-temp-file-size proxy-http-version=1.1 \
    http2-push-preload enable-rewrite-log enable-access-log=true enable-opentelemetry=false \
    enable-opentracing=false preserve-trailing-slash=true use-port-in-redirects=false \
    connection-proxy-header=keep-alive connection-proxy-header=upgrade \
    ssl-prefer-server-ciphers session-cookie-hash session-cookie-change-on-failure=true \
    session-cookie-conditional-samesite-none=false affinity-canary-behavior=sticky \
    enable-modsecurity=false enable-owasp-core-rules=false enable-global-auth limit-rate=0";

/// Guards that close their Ingress if nothing has read them.
const GUARDS: &str = "enable-modsecurity whitelist-source-range allow-list deny-list whitelist \
    blacklist basic-auth-secret auth-type auth-url";

/// Guards that an empty value turns off, with a warning.
const OFF_IF_EMPTY: &str =
    "whitelist-source-range denylist-source-range auth-type auth-url auth-tls-secret";

pub(super) struct Annotations<'a> {
    pub(super) scope: Scope<'a>,
    /// Values by full name.
    unread: BTreeMap<&'a str, &'a str>,
    defaults: Defaults<'a>,
    pub(super) dialect: Dialect,
    pub(super) variables: Rc<Variables>,
    pub(super) warnings: Vec<Problem>,
}

impl<'a> Annotations<'a> {
    /// Missing annotations fall back to the settings and to the dialect.
    pub(super) fn of(scope: Scope<'a>, ingress: &'a Value, dialect: Dialect) -> Self {
        let all = ingress["metadata"]["annotations"].entries();
        let meant = all.filter(|(name, _)| foreign::is_for_controller(name));
        let unread = meant.map(|(name, value)| (name.as_str(), value.text().trim())).collect();
        let has = |name| peek(&unread, name).is_some();
        let is = |name, value| peek(&unread, name).and_then(flag) == Some(value);
        let global_auth = peek(&unread, "enable-global-auth");
        let has_global_auth = scope.settings.text("global-auth-url").is_some() && !has("auth-url");
        let defaults = Defaults {
            settings: scope.settings,
            has_allowlist: has("allowlist-source-range") || has("whitelist-source-range"),
            uses_global_auth: has_global_auth
                && !global_auth.is_some_and(|value| FALSE_IN_GO.contains(&value)),
            passes_tls: is("ssl-passthrough", true),
        };
        let mut annotations = Self {
            scope,
            unread,
            defaults,
            dialect,
            variables: Rc::default(),
            warnings: Vec::new(),
        };
        if let Some(value) = global_auth
            && defaults.uses_global_auth
            && flag(value) != Some(true)
        {
            let error = invalid!(
                "annotation enable-global-auth: {value:?} does not turn global authentication off; \
                 use \"false\""
            );
            annotations.warn(Effect::Ignored, error);
        }
        annotations
    }

    /// Whether the value is a part of global authentication.
    pub(super) fn is_global(&self, name: &str) -> bool {
        self.defaults.overrides(name)
    }

    /// An upper bound of the bytes that each route copies.
    pub(super) fn size_bytes(&self) -> usize {
        self.unread.values().map(|value| value.len().min(MAX_BYTES)).sum()
    }

    /// Whether the annotation is set with the old prefix only.
    pub(super) fn is_old(&self, name: &str) -> bool {
        let has = |prefix| self.unread.contains_key(&*format!("{prefix}{name}"));
        has(OLD_PREFIX) && !has(PREFIX)
    }

    pub(super) fn text(&mut self, name: &str) -> Option<&'a str> {
        let Some(text) = self.peek(name).filter(|_| !self.is_global(name)) else {
            return self.defaults.get(name, self.dialect);
        };
        for prefix in [PREFIX, OLD_PREFIX] {
            self.unread.remove(&*format!("{prefix}{name}"));
        }
        Some(text)
    }

    /// The Ingress's own value, which stays unread.
    pub(super) fn peek(&self, name: &str) -> Option<&'a str> {
        peek(&self.unread, name)
    }

    /// Converts a value. The error names the annotation.
    pub(super) fn checked<T>(
        &mut self,
        name: &str,
        convert: impl FnOnce(&'a str) -> ConfigResult<T>,
    ) -> ConfigResult<Option<T>> {
        match self.text(name) {
            Some(text) if text.len() > MAX_BYTES => {
                Err(invalid!("annotation {name}: longer than {MAX_BYTES} bytes"))
            }
            text => text.map(convert).transpose().within(format_args!("annotation {name}")),
        }
    }

    /// Converts a value; an invalid one is a warning, and leaves the default.
    pub(super) fn with<T>(
        &mut self,
        name: &str,
        mut convert: impl FnMut(&'a str) -> ConfigResult<T>,
    ) -> Option<T> {
        self.checked(name, &mut convert).unwrap_or_else(|error| {
            self.ignore_invalid(error);
            self.checked(name, convert).ok()?
        })
    }

    pub(super) fn parsed<T: FromStr<Err: Display>>(&mut self, name: &str) -> Option<T> {
        self.with(name, parse)
    }

    pub(super) fn flag(&mut self, name: &str) -> Option<bool> {
        let mistake = |text| invalid!("{text:?} is neither true nor false");
        self.with(name, |text| flag(text).ok_or_else(|| mistake(text)))
    }

    pub(super) fn warn(&mut self, effect: Effect, error: ConfigError) {
        self.warnings.push(Problem { effect, ..Problem::new(reasons::INVALID_ANNOTATION, error) });
    }

    pub(super) fn ignore_invalid(&mut self, error: ConfigError) {
        self.warn(Effect::Ignored, error.followed_by("it is ignored"));
    }

    pub(super) fn ignore(&mut self, message: String) {
        self.warnings.push(Problem::ignored(reasons::ANNOTATION_IGNORED, message));
    }

    /// Whether the annotation is there without a value, as a template leaves it.
    pub(super) fn is_blank(&self, name: &str) -> bool {
        let has = |prefix: &&str| self.unread.contains_key(&*format!("{prefix}{name}"));
        self.peek(name).is_none() && [PREFIX, OLD_PREFIX].iter().any(has)
    }

    /// The address lists and logins among the unread annotations.
    pub(super) fn own_guards(&self) -> OwnGuards {
        let defaults = self.defaults;
        let has = |name| self.peek(name).is_some();
        let has_default = |name| defaults.get(name, self.dialect).is_some();
        let has_login = has("auth-type") || has("auth-url");
        // With `satisfy: any`, a default admits clients past the Ingress's own guards.
        let is_any = self.peek("satisfy") == Some("any");
        let lists_hold = !(is_any && has_default("auth-url"));
        let openers = ["allowlist-source-range", "whitelist-source-range", "auth-url"];
        OwnGuards {
            allow_list: lists_hold && defaults.has_allowlist,
            deny_list: lists_hold && has("denylist-source-range"),
            login: has_login && !(is_any && openers.into_iter().any(has_default)),
            certificate: false,
        }
    }

    /// Returns an error for each guard that nothing has read and that `own` does not replace.
    pub(super) fn unenforced_guards(&mut self, own: OwnGuards) -> Vec<ConfigError> {
        let mut errors = Vec::new();
        self.unread.retain(|name, value| {
            let is_on = !value.is_empty() && !means_no(value);
            let checked = if is_on && is_among(name, GUARDS) {
                Err(invalid!("Skiff cannot enforce {name}; replace or remove it"))
            } else if name.starts_with(PREFIX) {
                Ok(())
            } else {
                foreign::check(name, value, own)
            };
            checked.map_err(|error| errors.push(error)).is_ok()
        });
        errors
    }

    /// All warnings, with one for each annotation that nothing has read.
    pub(super) fn finish(mut self, is_canary: bool) -> Vec<Problem> {
        let unread = std::mem::take(&mut self.unread);
        for (name, value) in unread.iter().filter(|(name, value)| !is_harmless(name, value)) {
            let why = if is_canary {
                "a canary has the settings of its main Ingress"
            } else if value.is_empty() {
                "it is empty, so it keeps nobody out; fill it in or remove it"
            } else {
                "it is not supported, or needs another annotation; see docs/reference/annotations.md"
            };
            self.ignore(format!("{name} has no effect: {why}"));
        }
        self.warnings
    }
}

/// The variables in annotations: nginx's own, and those that the Ingress's snippets set.
#[derive(Default)]
pub(super) struct Variables {
    compiler: Compiler,
    needs_snippet: Cell<bool>,
}

impl Variables {
    /// Takes the compiler that has read the snippets.
    pub(super) fn new(compiler: Compiler) -> Self {
        Self { compiler, needs_snippet: Cell::new(false) }
    }

    pub(super) fn text(&self, text: &str) -> ConfigResult<Text> {
        Ok(self.compiler.value(text)?)
    }

    pub(super) fn template(&self, text: &str) -> ConfigResult<Template> {
        let with_snippet =
            |_| self.compiler.template(text).inspect(|_| self.needs_snippet.set(true));
        Ok(Template::parse(text).or_else(with_snippet)?)
    }

    /// Adds an empty snippet if a template needs one for its values.
    pub(super) fn provide(&self, route: &mut Route) {
        if self.needs_snippet.get() {
            let mut policy = Policy { name: "variables".to_owned(), ..Policy::default() };
            policy.traffic_mut().edits.snippets.push(Arc::default());
            route.policies.push(Arc::new(policy));
        }
    }
}

fn peek<'a>(all: &BTreeMap<&'a str, &'a str>, name: &str) -> Option<&'a str> {
    if all.is_empty() {
        return None;
    }
    let get = |prefix| all.get(&*format!("{prefix}{name}")).copied();
    get(PREFIX).or_else(|| get(OLD_PREFIX)).filter(|text| !text.is_empty())
}

/// Whether an annotation has one of ingress-nginx's prefixes and one of these names.
fn is_among(name: &str, names: &str) -> bool {
    let own = name.strip_prefix(PREFIX).or(name.strip_prefix(OLD_PREFIX));
    own.is_some_and(|own| names.split(' ').any(|one| one == own))
}

fn is_harmless(name: &str, value: &str) -> bool {
    if value.is_empty() {
        return !is_among(name, OFF_IF_EMPTY);
    }
    let is_listed_with = |value: &str| is_among(&format!("{name}={value}"), HARMLESS);
    is_among(name, HARMLESS)
        || is_listed_with(&value.to_lowercase())
        || (flag(value) == Some(true) && is_listed_with("true"))
        || (means_no(value) && is_listed_with("false"))
}

pub(super) fn parse<T: FromStr<Err: Display>>(text: &str) -> ConfigResult<T> {
    text.parse().map_err(|error| invalid!("{text:?}: {error}"))
}
