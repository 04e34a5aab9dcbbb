//! Reads the ingress-nginx annotations of an Ingress, and keeps track of which ones were read.
//!
//! An annotation that no code has read causes a warning, unless ignoring it makes no difference. If
//! an unread annotation may be an access rule, the Ingress rejects all requests.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::rc::Rc;
use std::str::FromStr;
use std::sync::Arc;

use skiff_api::reasons;
use skiff_gateway_dataplane::table::snippet::{Compiler, Text};
use skiff_gateway_dataplane::table::{
    ConfigError, ConfigResult, Policy, Route, Template, Within as _, invalid,
};

use super::defaults::AnnotationDefaults;
use crate::foreign::{self, EnforcedAccessRules};
use crate::problem::{Effect, Problem};
use crate::resources::ingress::Ingress;
use crate::settings::{IngressDefaults, can_reject_requests, means_no, parse_flag};
use crate::translation::TranslationContext;

const NGINX_PREFIX: &str = "nginx.ingress.kubernetes.io/";
/// The annotation prefix that ingress-nginx used before version 0.9.
const OLD_PREFIX: &str = "ingress.kubernetes.io/";
/// The maximum length of an annotation's value. It is limited because the value is copied into
/// every route of the Ingress.
const MAX_VALUE_BYTES: usize = 4096;

/// The spellings of false that Go's `ParseBool` accepts. In ingress-nginx, only these values of the
/// annotation `enable-global-auth` disable the global authentication. The value `off` is not one of
/// them.
const FALSE_IN_GO: [&str; 6] = ["false", "False", "FALSE", "f", "F", "0"];

/// The annotations that Skiff ignores without a warning. Some of them only tune nginx. An entry
/// `NAME=VALUE` is harmless only with that value, which requests what the gateway does anyway.
const HARMLESS: &str = "service-upstream client-body-buffer-size proxy-buffering proxy-buffer-size \
    proxy-buffers-number proxy-busy-buffers-size proxy-max-temp-file-size proxy-http-version=1.1 \
    http2-push-preload enable-rewrite-log enable-access-log=true enable-opentelemetry=false \
    enable-opentracing=false preserve-trailing-slash=true use-port-in-redirects=false \
    connection-proxy-header=keep-alive connection-proxy-header=upgrade \
    ssl-prefer-server-ciphers session-cookie-hash session-cookie-change-on-failure=true \
    session-cookie-conditional-samesite-none=false affinity-canary-behavior=sticky \
    enable-modsecurity=false enable-owasp-core-rules=false enable-global-auth limit-rate=0";

/// Annotations that restrict access to an Ingress. Such an annotation may be turned on although
/// Skiff has not applied it. The Ingress then rejects all requests, so that it is not left
/// unprotected.
const GUARDS: &str = "enable-modsecurity whitelist-source-range allow-list deny-list whitelist \
    blacklist basic-auth-secret auth-type auth-url enable-owasp-core-rules modsecurity-snippet";

/// An unknown annotation whose name contains one of these words is probably a misspelled or newer
/// access rule, so it is treated like the annotations in [`GUARDS`].
const GUARD_WORDS: &str = "auth allowlist allow-list whitelist white-list denylist deny-list \
    blacklist blocklist source-range";

/// The prefixes of the known annotations that contain one of the [`GUARD_WORDS`], but only adjust
/// the access rule of another annotation.
const GUARD_OPTIONS: &str = "auth-realm auth-secret-type auth-method auth-signin auth-snippet \
    auth-response-headers auth-request-redirect auth-proxy-set-headers auth-cache- auth-keepalive \
    auth-always-set-cookie auth-tls-verify-depth auth-tls-error-page auth-tls-pass-certificate \
    enable-global-auth limit-";

/// Each pair has an access annotation and the annotation that turns it on. If the second annotation
/// is present but empty, the user has turned the whole rule off.
const SWITCHES: [(&str, &str); 3] = [
    ("auth-secret", "auth-type"),
    ("auth-tls-verify-client", "auth-tls-secret"),
    ("auth-tls-match-cn", "auth-tls-secret"),
];

/// Annotations that restrict who may use an Ingress. They have no effect if their value is empty,
/// and Skiff warns about such a value.
const OFF_IF_EMPTY: &str =
    "whitelist-source-range denylist-source-range auth-type auth-url auth-tls-secret";

/// The annotations of one Ingress, and the warnings from reading them.
pub(super) struct Annotations<'a> {
    pub(super) scope: TranslationContext<'a>,
    /// The annotations that Skiff has not handled yet, as a map from the full name to the value.
    /// The method `text` removes an annotation from this map.
    unread: BTreeMap<&'a str, &'a str>,
    defaults: AnnotationDefaults<'a>,
    pub(super) dialect: IngressDefaults,
    pub(super) variables: Rc<Variables>,
    pub(super) warnings: Vec<Problem>,
}

impl<'a> Annotations<'a> {
    /// Collects the annotations of an Ingress. For a missing annotation, the default comes from the
    /// gateway's settings. If the settings have no value either, `dialect` chooses between Skiff's
    /// defaults and those of ingress-nginx.
    pub(super) fn from_ingress(
        scope: TranslationContext<'a>,
        ingress: &'a Ingress,
        dialect: IngressDefaults,
    ) -> Self {
        let all_annotations = ingress.metadata.annotations.iter();
        let for_controllers =
            all_annotations.filter(|(name, _)| foreign::is_controller_annotation(name));
        let unread = for_controllers.map(|(name, value)| (name.as_str(), value.trim())).collect();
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

    /// Returns whether the settings for global authentication override the annotation `name`.
    pub(super) fn is_set_by_global_auth(&self, name: &str) -> bool {
        self.defaults.is_set_by_global_auth(name)
    }

    /// Annotation values are copied into each route. Returns an upper bound for their size in
    /// bytes.
    pub(super) fn copied_bytes_per_route(&self) -> usize {
        self.unread.values().map(|value| value.len().min(MAX_VALUE_BYTES)).sum()
    }

    /// Returns whether the annotation is set with the old prefix `ingress.kubernetes.io/`, and not
    /// with `nginx.ingress.kubernetes.io/`.
    pub(super) fn is_set_only_without_nginx_prefix(&self, name: &str) -> bool {
        let has = |prefix| self.unread.contains_key(&*format!("{prefix}{name}"));
        has(OLD_PREFIX) && !has(NGINX_PREFIX)
    }

    /// Returns the annotation's value, and marks the annotation as handled, so that it causes no
    /// warning.
    ///
    /// The method returns the default instead in these cases: the annotation is missing or empty,
    /// an earlier call has already returned it, or the cluster-wide `global-auth-*` settings
    /// override it.
    pub(super) fn text(&mut self, name: &str) -> Option<&'a str> {
        let Some(text) = self.peek(name).filter(|_| !self.is_set_by_global_auth(name)) else {
            return self.defaults.default_value(name, self.dialect);
        };
        for prefix in [NGINX_PREFIX, OLD_PREFIX] {
            self.unread.remove(&*format!("{prefix}{name}"));
        }
        Some(text)
    }

    /// Returns the annotation's value, without using a default. Unlike `text`, this does not mark
    /// the annotation as handled, so Skiff may still warn that it has no effect.
    pub(super) fn peek(&self, name: &str) -> Option<&'a str> {
        lookup_annotation(&self.unread, name)
    }

    /// Reads the annotation `name`, and converts its value with `convert`. Returns `None` if there
    /// is no value. An invalid value is an error that mentions the annotation's name.
    pub(super) fn checked<T>(
        &mut self,
        name: &str,
        convert: impl FnOnce(&'a str) -> ConfigResult<T>,
    ) -> ConfigResult<Option<T>> {
        match self.text(name) {
            Some(text) if text.len() > MAX_VALUE_BYTES => {
                Err(invalid!("annotation {name}: the value is longer than {MAX_VALUE_BYTES} bytes"))
            }
            text => text.map(convert).transpose().within(format_args!("annotation {name}")),
        }
    }

    /// Reads the annotation `name`, and converts its value with `convert`. If the value is invalid,
    /// this records a warning and uses the default instead.
    pub(super) fn with<T>(
        &mut self,
        name: &str,
        mut convert: impl FnMut(&'a str) -> ConfigResult<T>,
    ) -> Option<T> {
        self.checked(name, &mut convert).unwrap_or_else(|error| {
            self.ignore_invalid_value(error);
            // Fall back to the default. The first call of `checked` has consumed the invalid value,
            // so calling it again converts the annotation's default.
            self.checked(name, convert).ok()?
        })
    }

    /// Reads the annotation `name` with `FromStr`. An invalid value causes a warning, and the
    /// default is used.
    pub(super) fn parsed<T: FromStr<Err: Display>>(&mut self, name: &str) -> Option<T> {
        self.with(name, parse_annotation_value)
    }

    /// Reads the annotation `name` as a boolean. An invalid value causes a warning, and the default
    /// is used.
    pub(super) fn flag(&mut self, name: &str) -> Option<bool> {
        let mistake = |text| invalid!("{text:?} is neither true nor false");
        self.with(name, |text| parse_flag(text).ok_or_else(|| mistake(text)))
    }

    pub(super) fn warn_invalid(&mut self, effect: Effect, error: ConfigError) {
        self.warnings.push(Problem { effect, ..Problem::new(reasons::INVALID_ANNOTATION, error) });
    }

    pub(super) fn ignore_invalid_value(&mut self, error: ConfigError) {
        self.warn_invalid(Effect::Ignored, error.followed_by("this value is ignored"));
    }

    pub(super) fn warn_no_effect(&mut self, message: String) {
        self.warnings.push(Problem::for_ignored_part(reasons::ANNOTATION_IGNORED, message));
    }

    /// Returns whether the annotation `name` is present but has an empty value. This happens, for
    /// example, when a Helm template has no value to fill in.
    pub(super) fn is_blank(&self, name: &str) -> bool {
        let has = |prefix: &&str| self.unread.contains_key(&*format!("{prefix}{name}"));
        self.peek(name).is_none() && [NGINX_PREFIX, OLD_PREFIX].iter().any(has)
    }

    /// Returns which address lists and authentication methods the Ingress's own annotations
    /// configure. It does not see annotations that the method `text` has already consumed.
    pub(super) fn configured_access_rules(&self) -> EnforcedAccessRules {
        let defaults = self.defaults;
        let has = |name| self.peek(name).is_some();
        let has_default = |name| defaults.default_value(name, self.dialect).is_some();
        let has_login = has("auth-type") || has("auth-url");
        // With `satisfy: any`, a client has to pass only one access check. So a client that passes
        // a cluster-wide default check can skip the Ingress's own checks. In that case, report the
        // Ingress's own checks as not enforced.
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

    /// Returns the annotations that restrict access, each with its value. It does not see
    /// annotations that the method `text` has already consumed.
    pub(super) fn access_annotations(&self) -> Vec<(String, String)> {
        let restricting = self.unread.iter().filter(|(name, value)| {
            let is_snippet = is_listed_annotation(name, "configuration-snippet server-snippet");
            is_access_annotation(name, value)
                || (is_snippet && can_reject_requests(value))
                || (!name.starts_with(NGINX_PREFIX)
                    && foreign::check_annotation(name, value, EnforcedAccessRules::default())
                        .is_err())
        });
        restricting.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    /// Returns an error for each access annotation that Skiff has not applied. An access annotation
    /// is one that restricts access. These annotations are removed from `unread`, so that they get
    /// no second warning.
    ///
    /// An annotation of another ingress controller is not an error if Skiff enforces the same kind
    /// of restriction, according to `enforced_rules`.
    pub(super) fn take_errors_for_unenforced_annotations(
        &mut self,
        enforced_rules: EnforcedAccessRules,
    ) -> Vec<ConfigError> {
        let mut errors = Vec::new();
        let switched_off =
            Vec::from_iter(SWITCHES.iter().filter(|(_, switch)| self.is_blank(switch)));
        self.unread.retain(|name, value| {
            let is_rule = |(rule, _): &(&str, &str)| is_listed_annotation(name, rule);
            let checked = if switched_off.iter().copied().any(is_rule) {
                Ok(())
            } else if let Some((_, switch)) = SWITCHES.into_iter().find(is_rule)
                && is_access_annotation(name, value)
            {
                Err(invalid!(
                    "Skiff cannot enforce {name} without a valid annotation {switch}; add that \
                     annotation, or remove this one"
                ))
            } else if is_access_annotation(name, value) {
                Err(invalid!("Skiff cannot enforce {name}; replace or remove this annotation"))
            } else if name.starts_with(NGINX_PREFIX) {
                Ok(())
            } else {
                foreign::check_annotation(name, value, enforced_rules)
            };
            checked.map_err(|error| errors.push(error)).is_ok()
        });
        errors
    }

    /// Returns all warnings. Adds a warning for each annotation that no code has read, unless the
    /// annotation is harmless.
    pub(super) fn into_warnings(mut self, is_canary: bool) -> Vec<Problem> {
        let unread = std::mem::take(&mut self.unread);
        for (name, value) in
            unread.iter().filter(|(name, value)| !is_harmless_to_ignore(name, value))
        {
            let reason = if is_canary {
                "a canary has the settings of its main Ingress, and does not use its own"
            } else if value.is_empty() {
                "the value is empty, so no client is rejected; set a value or remove the \
                 annotation"
            } else {
                "Skiff does not support this annotation, or it needs another annotation to \
                 work; see docs/reference/annotations.md"
            };
            self.warn_no_effect(format!("{name} has no effect: {reason}"));
        }
        self.warnings
    }
}

/// The variables that annotation values can use: nginx's built-in variables, and the variables that
/// the Ingress's snippets set.
#[derive(Default)]
pub(super) struct Variables {
    compiler: Compiler,
    needs_snippet: Cell<bool>,
}

impl Variables {
    /// Creates the set of nginx variables that annotation values can use. `compiler` must already
    /// have compiled the Ingress's nginx configuration snippets, so that it knows the variables
    /// that they set.
    pub(super) fn new(compiler: Compiler) -> Self {
        Self { compiler, needs_snippet: Cell::new(false) }
    }

    pub(super) fn parse_text(&self, text: &str) -> ConfigResult<Text> {
        self.compiler.value(text)
    }

    pub(super) fn parse_template(&self, text: &str) -> ConfigResult<Template> {
        let with_snippet =
            |_| self.compiler.template(text).inspect(|_| self.needs_snippet.set(true));
        Template::parse(text).or_else(with_snippet)
    }

    /// The proxy computes some nginx variables only for routes that have an nginx configuration
    /// snippet. If an annotation uses such a variable, this method adds an empty snippet to
    /// `route`. The variable then gets a value.
    pub(super) fn add_empty_nginx_snippet_if_needed(&self, route: &mut Route) {
        if self.needs_snippet.get() {
            let mut policy = Policy { name: "variables".to_owned(), ..Policy::default() };
            policy.edits.snippets.push(Arc::default());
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

/// Returns whether the annotation `name` is one of `names` with a prefix of ingress-nginx. The
/// entries of `names` are separated by spaces.
fn is_listed_annotation(name: &str, names: &str) -> bool {
    let short_name = name.strip_prefix(NGINX_PREFIX).or(name.strip_prefix(OLD_PREFIX));
    short_name.is_some_and(|short_name| names.split(' ').any(|listed| listed == short_name))
}

/// Returns whether an annotation of ingress-nginx is turned on, and restricts access or looks as if
/// it did.
fn is_access_annotation(name: &str, value: &str) -> bool {
    // Other controllers use the old prefix too. The module `foreign` checks their annotations.
    let old_name = name
        .strip_prefix(OLD_PREFIX)
        .filter(|_| foreign::check_annotation(name, value, EnforcedAccessRules::default()).is_ok());
    let looks_like_guard = name.strip_prefix(NGINX_PREFIX).or(old_name).is_some_and(|short_name| {
        let short_name = short_name.to_ascii_lowercase().replace('_', "-");
        GUARD_WORDS.split(' ').any(|word| short_name.contains(word))
            && !GUARD_OPTIONS.split(' ').any(|option| short_name.starts_with(option))
    });
    let is_on = !value.is_empty() && !means_no(value);
    is_on && (looks_like_guard || is_listed_annotation(name, GUARDS))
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
