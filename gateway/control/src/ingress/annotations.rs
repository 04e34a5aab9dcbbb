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

use super::defaults::AnnotationDefaults;
use crate::foreign::{self, EnforcedAccessRules};
use crate::json::Json as _;
use crate::problem::{Effect, Problem};
use crate::settings::{Dialect, means_no, parse_flag};
use crate::translation::Scope;

const NGINX_PREFIX: &str = "nginx.ingress.kubernetes.io/";
/// The prefix before ingress-nginx 0.9.
const OLD_PREFIX: &str = "ingress.kubernetes.io/";
/// Values are copied into every route of their Ingress.
const MAX_VALUE_BYTES: usize = 4096;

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
    defaults: AnnotationDefaults<'a>,
    pub(super) dialect: Dialect,
    pub(super) variables: Rc<Variables>,
    pub(super) warnings: Vec<Problem>,
}

impl<'a> Annotations<'a> {
    /// Missing annotations fall back to the settings and to the dialect.
    pub(super) fn from_ingress(scope: Scope<'a>, ingress: &'a Value, dialect: Dialect) -> Self {
        let all_annotations = ingress["metadata"]["annotations"].entries();
        let for_controllers =
            all_annotations.filter(|(name, _)| foreign::is_controller_annotation(name));
        let unread =
            for_controllers.map(|(name, value)| (name.as_str(), value.text().trim())).collect();
        let has = |name| lookup_annotation(&unread, name).is_some();
        let has_flag =
            |name, value| lookup_annotation(&unread, name).and_then(parse_flag) == Some(value);
        let global_auth = lookup_annotation(&unread, "enable-global-auth");
        let has_global_auth = scope.settings.text("global-auth-url").is_some() && !has("auth-url");
        let defaults = AnnotationDefaults {
            settings: scope.settings,
            has_allowlist: has("allowlist-source-range") || has("whitelist-source-range"),
            uses_global_auth: has_global_auth
                && !global_auth.is_some_and(|value| FALSE_IN_GO.contains(&value)),
            passes_tls: has_flag("ssl-passthrough", true),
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
            && parse_flag(value) != Some(true)
        {
            let error = invalid!(
                "annotation enable-global-auth: {value:?} does not turn global authentication off; \
                 use \"false\""
            );
            annotations.warn_invalid(Effect::Ignored, error);
        }
        annotations
    }

    /// Whether the value is a part of global authentication.
    pub(super) fn is_set_by_global_auth(&self, name: &str) -> bool {
        self.defaults.is_set_by_global_auth(name)
    }

    /// An upper bound of the bytes that each route copies.
    pub(super) fn copied_bytes_per_route(&self) -> usize {
        self.unread.values().map(|value| value.len().min(MAX_VALUE_BYTES)).sum()
    }

    /// Whether the annotation is set with the old prefix only.
    pub(super) fn has_only_old_prefix(&self, name: &str) -> bool {
        let has = |prefix| self.unread.contains_key(&*format!("{prefix}{name}"));
        has(OLD_PREFIX) && !has(NGINX_PREFIX)
    }

    pub(super) fn text(&mut self, name: &str) -> Option<&'a str> {
        let Some(text) = self.peek(name).filter(|_| !self.is_set_by_global_auth(name)) else {
            return self.defaults.default_value(name, self.dialect);
        };
        for prefix in [NGINX_PREFIX, OLD_PREFIX] {
            self.unread.remove(&*format!("{prefix}{name}"));
        }
        Some(text)
    }

    /// The Ingress's own value, which stays unread.
    pub(super) fn peek(&self, name: &str) -> Option<&'a str> {
        lookup_annotation(&self.unread, name)
    }

    /// Converts a value. The error names the annotation.
    pub(super) fn checked<T>(
        &mut self,
        name: &str,
        convert: impl FnOnce(&'a str) -> ConfigResult<T>,
    ) -> ConfigResult<Option<T>> {
        match self.text(name) {
            Some(text) if text.len() > MAX_VALUE_BYTES => {
                Err(invalid!("annotation {name}: longer than {MAX_VALUE_BYTES} bytes"))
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
            self.ignore_invalid_value(error);
            self.checked(name, convert).ok()?
        })
    }

    pub(super) fn parsed<T: FromStr<Err: Display>>(&mut self, name: &str) -> Option<T> {
        self.with(name, parse_annotation_value)
    }

    pub(super) fn flag(&mut self, name: &str) -> Option<bool> {
        let mistake = |text| invalid!("{text:?} is neither true nor false");
        self.with(name, |text| parse_flag(text).ok_or_else(|| mistake(text)))
    }

    pub(super) fn warn_invalid(&mut self, effect: Effect, error: ConfigError) {
        self.warnings.push(Problem { effect, ..Problem::new(reasons::INVALID_ANNOTATION, error) });
    }

    pub(super) fn ignore_invalid_value(&mut self, error: ConfigError) {
        self.warn_invalid(Effect::Ignored, error.followed_by("it is ignored"));
    }

    pub(super) fn warn_no_effect(&mut self, message: String) {
        self.warnings.push(Problem::for_ignored_part(reasons::ANNOTATION_IGNORED, message));
    }

    /// Whether the annotation is there without a value, as a template leaves it.
    pub(super) fn is_blank(&self, name: &str) -> bool {
        let has = |prefix: &&str| self.unread.contains_key(&*format!("{prefix}{name}"));
        self.peek(name).is_none() && [NGINX_PREFIX, OLD_PREFIX].iter().any(has)
    }

    /// The address lists and logins among the unread annotations.
    pub(super) fn configured_access_rules(&self) -> EnforcedAccessRules {
        let defaults = self.defaults;
        let has = |name| self.peek(name).is_some();
        let has_default = |name| defaults.default_value(name, self.dialect).is_some();
        let has_login = has("auth-type") || has("auth-url");
        // With `satisfy: any`, a default admits clients past the Ingress's own guards.
        let satisfies_any = self.peek("satisfy") == Some("any");
        let lists_are_enforced = !(satisfies_any && has_default("auth-url"));
        let bypassing_defaults = ["allowlist-source-range", "whitelist-source-range", "auth-url"];
        EnforcedAccessRules {
            allow_list: lists_are_enforced && defaults.has_allowlist,
            deny_list: lists_are_enforced && has("denylist-source-range"),
            login: has_login && !(satisfies_any && bypassing_defaults.into_iter().any(has_default)),
            certificate: false,
        }
    }

    /// Returns an error for each guard that nothing has read and that `enforced_rules` does not replace.
    pub(super) fn take_unenforced_access_rules(
        &mut self,
        enforced_rules: EnforcedAccessRules,
    ) -> Vec<ConfigError> {
        let mut errors = Vec::new();
        self.unread.retain(|name, value| {
            let is_on = !value.is_empty() && !means_no(value);
            let checked = if is_on && is_listed_annotation(name, GUARDS) {
                Err(invalid!("Skiff cannot enforce {name}; replace or remove it"))
            } else if name.starts_with(NGINX_PREFIX) {
                Ok(())
            } else {
                foreign::check_annotation(name, value, enforced_rules)
            };
            checked.map_err(|error| errors.push(error)).is_ok()
        });
        errors
    }

    /// All warnings, with one for each annotation that nothing has read.
    pub(super) fn into_warnings(mut self, is_canary: bool) -> Vec<Problem> {
        let unread = std::mem::take(&mut self.unread);
        for (name, value) in
            unread.iter().filter(|(name, value)| !is_harmless_to_ignore(name, value))
        {
            let reason = if is_canary {
                "a canary has the settings of its main Ingress"
            } else if value.is_empty() {
                "it is empty, so it keeps nobody out; fill it in or remove it"
            } else {
                "it is not supported, or needs another annotation; see docs/reference/annotations.md"
            };
            self.warn_no_effect(format!("{name} has no effect: {reason}"));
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

    pub(super) fn parse_text(&self, text: &str) -> ConfigResult<Text> {
        Ok(self.compiler.value(text)?)
    }

    pub(super) fn parse_template(&self, text: &str) -> ConfigResult<Template> {
        let with_snippet =
            |_| self.compiler.template(text).inspect(|_| self.needs_snippet.set(true));
        Ok(Template::parse(text).or_else(with_snippet)?)
    }

    /// Adds an empty snippet if a template needs one for its values.
    pub(super) fn add_snippet_if_needed(&self, route: &mut Route) {
        if self.needs_snippet.get() {
            let mut policy = Policy { name: "variables".to_owned(), ..Policy::default() };
            policy.traffic_mut().edits.snippets.push(Arc::default());
            route.policies.push(Arc::new(policy));
        }
    }
}

fn lookup_annotation<'a>(annotations: &BTreeMap<&'a str, &'a str>, name: &str) -> Option<&'a str> {
    if annotations.is_empty() {
        return None;
    }
    let get = |prefix| annotations.get(&*format!("{prefix}{name}")).copied();
    get(NGINX_PREFIX).or_else(|| get(OLD_PREFIX)).filter(|text| !text.is_empty())
}

/// Whether an annotation has one of ingress-nginx's prefixes and one of these names.
fn is_listed_annotation(name: &str, names: &str) -> bool {
    let short_name = name.strip_prefix(NGINX_PREFIX).or(name.strip_prefix(OLD_PREFIX));
    short_name.is_some_and(|short_name| names.split(' ').any(|listed| listed == short_name))
}

fn is_harmless_to_ignore(name: &str, value: &str) -> bool {
    if value.is_empty() {
        return !is_listed_annotation(name, OFF_IF_EMPTY);
    }
    let is_listed_with = |value: &str| is_listed_annotation(&format!("{name}={value}"), HARMLESS);
    is_listed_annotation(name, HARMLESS)
        || is_listed_with(&value.to_lowercase())
        || (parse_flag(value) == Some(true) && is_listed_with("true"))
        || (means_no(value) && is_listed_with("false"))
}

pub(super) fn parse_annotation_value<T: FromStr<Err: Display>>(text: &str) -> ConfigResult<T> {
    text.parse().map_err(|error| invalid!("{text:?}: {error}"))
}
