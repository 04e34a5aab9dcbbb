//! Reads the gateway's settings from the ConfigMap `kube-system/skiff-gateway`, which has the same
//! keys as the ConfigMap of ingress-nginx. This module does no I/O.
//!
//! This module only checks the format of each value. The code that uses a key defines its meaning
//! and its default. When the settings change, every object is translated again.

mod edge;
mod keys;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use std::str::FromStr;

use ipnet::IpNet;
use serde_json::Value;
use skiff_api::gateway::{NAME, NAMESPACE, NGINX_DEFAULTS};
use skiff_gateway_dataplane::table::parse_range;

use self::keys::Form;
pub(crate) use self::keys::can_reject_requests;
use crate::kind::{Kind, ObjectKey};
use crate::problem::{Effect, Problem};
use crate::resources::{Entries, Metadata, decode_and_check, fail_on_wrong_type};

/// Selects whether an Ingress gets the defaults of Skiff or those of ingress-nginx, where the two
/// differ.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum IngressDefaults {
    #[default]
    Skiff,
    Nginx,
}

/// The gateway's valid settings, and the warnings about the invalid or unsupported settings.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Settings {
    values: BTreeMap<String, String>,
    /// Whether Ingresses with the IngressClass `nginx` get the default settings of ingress-nginx.
    /// This is read from an annotation on the gateway's namespace, which is set when the cluster is
    /// created.
    has_nginx_defaults_annotation: bool,
    rejection_reason: Option<String>,
    pub(crate) warnings: Vec<Problem>,
}

impl Settings {
    /// Returns the key of the ConfigMap that contains the settings.
    pub(crate) fn key() -> ObjectKey {
        ObjectKey::new(Kind::ConfigMap, NAMESPACE, NAME)
    }

    /// Reads the gateway's settings from the ConfigMap `kube-system/skiff-gateway` and from the
    /// Namespace object `kube-system`. Pass `null` for an object that does not exist.
    pub(crate) fn new(config_map: &Value, namespace: &Value) -> Self {
        let has_nginx_defaults_annotation =
            Metadata::of(namespace).annotation(NGINX_DEFAULTS) == Some("true");
        let mut settings = Self { has_nginx_defaults_annotation, ..Self::default() };
        let (entries, wrong_types) = decode_and_check::<Entries>(config_map, "");
        if let Err(error) = fail_on_wrong_type(&wrong_types) {
            settings.rejection_reason = Some(format!("{}: {error}", Self::key()));
            let error = error.followed_by("all Ingresses answer 503");
            settings.warnings.push(Problem::causing_rejected_requests("InvalidSetting", error));
        }
        for (name, value) in &entries.data {
            settings.add_or_warn(name, value.trim());
        }
        let (edge, problem) = settings.front_proxy_settings();
        // The settings may say that a proxy in front of the gateway sends the client's address in a
        // header. If no proxy is trusted, that header is ignored, and allow-lists and deny-lists
        // would check the proxy's address instead. So reject all requests in that case.
        if edge.forwarded_address && edge.trusted.is_empty() && settings.rejection_reason.is_none()
        {
            settings.rejection_reason =
                problem.as_ref().map(|why| format!("{}: {why}", Self::key()));
        }
        settings.warnings.extend(problem.map(|message| Problem::new("InvalidSetting", message)));
        settings
    }

    /// Returns which defaults apply to an Ingress of `class`.
    pub(crate) fn defaults_for_class(&self, class: Option<&str>) -> IngressDefaults {
        let default = self.has_nginx_defaults_annotation && class == Some("nginx");
        match self.flag("ingress-nginx-defaults").unwrap_or(default) {
            true => IngressDefaults::Nginx,
            false => IngressDefaults::Skiff,
        }
    }

    /// Returns the reason why all Ingresses respond with 503, if they do. They do so if the
    /// settings contain an access rule that cannot be enforced.
    pub(crate) fn rejection_reason(&self) -> Option<&str> {
        self.rejection_reason.as_deref()
    }

    /// Returns the trimmed value of a setting. Returns `None` if the setting is unset, empty,
    /// invalid or unsupported.
    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        self.text_or_empty(name).filter(|text| !text.is_empty())
    }

    /// Like [`Self::text`], but also returns an empty value. Use it for settings whose empty value
    /// turns a default off.
    pub(crate) fn text_or_empty(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }

    pub(crate) fn flag(&self, name: &str) -> Option<bool> {
        parse_flag(self.text(name)?)
    }

    pub(crate) fn parsed<T: FromStr>(&self, name: &str) -> Option<T> {
        self.text(name)?.parse().ok()
    }

    /// Parses a setting that is a comma-separated list of IP addresses and ranges.
    pub(crate) fn ip_ranges(&self, name: &str) -> Option<Vec<IpNet>> {
        parse_ip_ranges(self.text(name)?)
    }

    /// Returns the key of the Secret or ConfigMap that a setting refers to. The value has the form
    /// `NAMESPACE/NAME`, or `NAME` for an object in `kube-system`.
    pub(crate) fn referenced_object(&self, name: &str, kind: Kind) -> Option<ObjectKey> {
        let text = self.text(name)?;
        let (namespace, name) = text.split_once('/').unwrap_or((NAMESPACE, text));
        Some(ObjectKey::new(kind, namespace, name))
    }

    /// Stores a valid setting, or adds a warning about an invalid or unsupported setting.
    fn add_or_warn(&mut self, name: &str, value: &str) {
        let (reason, problem) = match Form::for_setting(name, value)
            .map(|form| form.describe_format_if_value_invalid(value))
        {
            Some(None) => {
                self.values.insert(name.to_owned(), value.to_owned());
                return;
            }
            Some(Some(expected)) => ("InvalidSetting", format!("{value:?} is not {expected}")),
            None => ("SettingIgnored", "Skiff does not support this setting".to_owned()),
        };
        let mut effect = Effect::Ignored;
        let mut outcome = "it has no effect";
        if keys::affects_access_control(name, value) {
            effect = Effect::Closed;
            outcome = "all Ingresses answer 503";
            self.rejection_reason
                .get_or_insert_with(|| format!("{name} of {}: {problem}", Self::key()));
        }
        let message =
            format!("{name}: {problem}; {outcome}; see docs/reference/ingress.md#settings");
        self.warnings.push(Problem { effect, ..Problem::new(reason, message) });
    }
}

/// Splits a comma-separated list into its trimmed items, and skips the empty items.
pub(crate) fn comma_separated_items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Parses a Boolean. ingress-nginx accepts `on` and `off` for some keys, and the spellings of Go's
/// `ParseBool` for the other keys. Skiff accepts both forms for every key, in upper or lower case.
pub(crate) fn parse_flag(text: &str) -> Option<bool> {
    match &*text.to_lowercase() {
        "true" | "t" | "on" | "1" => Some(true),
        "false" | "f" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// Returns whether the value of a setting or annotation clearly means "no", such as `false`, `off`
/// or `disabled`.
///
/// Use this for checks that ingress-nginx disables by default. Skiff enables such a check for every
/// other value, even an unknown one, so that a typing error does not disable the check.
pub(crate) fn means_no(text: &str) -> bool {
    parse_flag(text) == Some(false)
        || matches!(&*text.to_lowercase(), "no" | "n" | "none" | "disabled")
}

fn parse_ip_ranges(text: &str) -> Option<Vec<IpNet>> {
    comma_separated_items(text).map(|item| parse_range(item).ok()).collect()
}
