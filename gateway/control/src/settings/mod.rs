//! The gateway's settings: the ConfigMap `kube-system/skiff-gateway`, with the keys of
//! ingress-nginx. Pure.
//!
//! This module checks the form of each value; the code that obeys a key gives it its meaning
//! and its default. A change translates every object again.

mod edge;
mod keys;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use std::str::FromStr;

use ipnet::IpNet;
use serde_json::Value;
use skiff_api::gateway::{NAME, NAMESPACE, NGINX_DEFAULTS};
use skiff_api::meta;
use skiff_gateway::table::parse_range;

use self::keys::Form;
use crate::json::Json as _;
use crate::kind::{Key, Kind};
use crate::problem::{Effect, Problem};

/// The defaults of an Ingress, where those of Skiff and of ingress-nginx differ.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Dialect {
    #[default]
    Skiff,
    Nginx,
}

/// The valid settings, and the problems of the others.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Settings {
    values: BTreeMap<String, String>,
    /// Whether the cluster was created with ingress-nginx's defaults for the class `nginx`.
    has_nginx_defaults_annotation: bool,
    rejection_reason: Option<String>,
    pub(crate) warnings: Vec<Problem>,
}

impl Settings {
    /// The key of the ConfigMap.
    pub(crate) fn key() -> Key {
        Key::new(Kind::ConfigMap, NAMESPACE, NAME)
    }

    /// Reads the ConfigMap and its namespace; a missing one is `null`.
    pub(crate) fn new(config_map: &Value, namespace: &Value) -> Self {
        let has_nginx_defaults_annotation =
            meta::annotation(namespace, NGINX_DEFAULTS) == Some("true");
        let mut settings = Self { has_nginx_defaults_annotation, ..Self::default() };
        for (name, value) in config_map["data"].entries() {
            settings.add_or_warn(name, value.text().trim());
        }
        let (edge, problem) = settings.front_proxy_settings();
        // Address lists would judge the proxy instead of the client.
        if edge.forwarded_address && edge.trusted.is_empty() && settings.rejection_reason.is_none()
        {
            settings.rejection_reason =
                problem.as_ref().map(|why| format!("{}: {why}", Self::key()));
        }
        settings.warnings.extend(problem.map(|message| Problem::new("InvalidSetting", message)));
        settings
    }

    /// The dialect of an Ingress of `class`.
    pub(crate) fn defaults_for_class(&self, class: Option<&str>) -> Dialect {
        let default = self.has_nginx_defaults_annotation && class == Some("nginx");
        match self.flag("ingress-nginx-defaults").unwrap_or(default) {
            true => Dialect::Nginx,
            false => Dialect::Skiff,
        }
    }

    /// The reason for which all Ingresses answer 503: a guard that cannot be enforced.
    pub(crate) fn rejection_reason(&self) -> Option<&str> {
        self.rejection_reason.as_deref()
    }

    /// A trimmed value; `None` if it is unset, empty, invalid, or its key is not in `keys`.
    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        self.text_or_empty(name).filter(|text| !text.is_empty())
    }

    /// As [`Self::text`], for a key whose empty value turns a default off.
    pub(crate) fn text_or_empty(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }

    pub(crate) fn flag(&self, name: &str) -> Option<bool> {
        parse_flag(self.text(name)?)
    }

    pub(crate) fn parsed<T: FromStr>(&self, name: &str) -> Option<T> {
        self.text(name)?.parse().ok()
    }

    /// The addresses and ranges of a list with commas.
    pub(crate) fn ip_ranges(&self, name: &str) -> Option<Vec<IpNet>> {
        parse_ip_ranges(self.text(name)?)
    }

    /// The Secret or ConfigMap that a value names as `NAMESPACE/NAME`, or `NAME` in kube-system.
    pub(crate) fn referenced_object(&self, name: &str, kind: Kind) -> Option<Key> {
        let text = self.text(name)?;
        let (namespace, name) = text.split_once('/').unwrap_or((NAMESPACE, text));
        Some(Key::new(kind, namespace, name))
    }

    fn add_or_warn(&mut self, name: &str, value: &str) {
        let (reason, problem) =
            match Form::for_setting(name, value).map(|form| form.expected_if_invalid(value)) {
                Some(None) => {
                    self.values.insert(name.to_owned(), value.to_owned());
                    return;
                }
                Some(Some(expected)) => ("InvalidSetting", format!("{value:?} is not {expected}")),
                None => ("SettingIgnored", "it is not supported".to_owned()),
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

/// The items of a list with commas.
pub(crate) fn comma_separated_items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Reads a Boolean. ingress-nginx takes `on` and `off` for some keys, and the spellings of Go's
/// `ParseBool` for the others. Skiff takes both for every key, in any case.
pub(crate) fn parse_flag(text: &str) -> Option<bool> {
    match &*text.to_lowercase() {
        "true" | "t" | "on" | "1" => Some(true),
        "false" | "f" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// Whether a value clearly means no. This is for keys that are off by default in ingress-nginx,
/// and that Skiff turns on for an unknown value so that a typing error removes no check.
pub(crate) fn means_no(text: &str) -> bool {
    parse_flag(text) == Some(false)
        || matches!(&*text.to_lowercase(), "no" | "n" | "none" | "disabled")
}

fn parse_ip_ranges(text: &str) -> Option<Vec<IpNet>> {
    comma_separated_items(text).map(|item| parse_range(item).ok()).collect()
}
