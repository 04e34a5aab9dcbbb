//! Reads the annotations of ingress-nginx. Each one that is not read becomes a warning, so
//! none is ignored in silence.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use serde_json::Value;

use crate::json::Json as _;
use crate::references::Problem;

const PREFIX: &str = "nginx.ingress.kubernetes.io/";
/// The prefix before ingress-nginx 0.9.
const OLD_PREFIX: &str = "ingress.kubernetes.io/";
/// Prefixes of other controllers' annotations.
const FOREIGN: [&str; 4] = [".ingress.kubernetes.io/", "nginx.org/", "haproxy.org/", "konghq.com/"];
/// Values are copied into every route of their Ingress.
const MAX_BYTES: usize = 4096;

pub(super) struct Annotations<'a> {
    /// Values by full name.
    unread: BTreeMap<&'a str, &'a str>,
    warnings: Vec<Problem>,
}

impl<'a> Annotations<'a> {
    pub(super) fn of(ingress: &'a Value) -> Self {
        let all = ingress["metadata"]["annotations"].as_object().into_iter().flatten();
        let meant = all.filter(|(name, _)| {
            name.starts_with(OLD_PREFIX) || FOREIGN.iter().any(|part| name.contains(part))
        });
        Self {
            unread: meant.map(|(name, value)| (name.as_str(), value.text().trim())).collect(),
            warnings: Vec::new(),
        }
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
        if self.unread.is_empty() {
            return None;
        }
        let [new, old] =
            [PREFIX, OLD_PREFIX].map(|prefix| self.unread.remove(&*format!("{prefix}{name}")));
        new.or(old).filter(|text| !text.is_empty())
    }

    /// Converts a value. The error names the annotation.
    pub(super) fn checked<T>(
        &mut self,
        name: &str,
        convert: impl FnOnce(&'a str) -> Result<T, String>,
    ) -> Result<Option<T>, String> {
        match self.text(name) {
            Some(text) if text.len() > MAX_BYTES => {
                Err(format!("annotation {name}: longer than {MAX_BYTES} bytes"))
            }
            text => {
                text.map(convert).transpose().map_err(|error| format!("annotation {name}: {error}"))
            }
        }
    }

    /// Converts a value; an invalid one is a warning.
    pub(super) fn with<T>(
        &mut self,
        name: &str,
        convert: impl FnOnce(&'a str) -> Result<T, String>,
    ) -> Option<T> {
        self.checked(name, convert).unwrap_or_else(|error| {
            self.warn(format!("{error}; it is ignored"));
            None
        })
    }

    pub(super) fn parsed<T: FromStr<Err: Display>>(&mut self, name: &str) -> Option<T> {
        self.with(name, parse)
    }

    pub(super) fn flag(&mut self, name: &str) -> Option<bool> {
        self.with(name, |text| match &*text.to_lowercase() {
            "true" | "on" | "1" => Ok(true),
            "false" | "off" | "0" => Ok(false),
            _ => Err(format!("{text:?} is neither true nor false")),
        })
    }

    /// Whether the annotation is set to its only supported value.
    pub(super) fn only(&mut self, name: &str, value: &str) -> bool {
        self.with(name, |text| {
            if text == value { Ok(()) } else { Err(format!("only {value:?} is supported")) }
        })
        .is_some()
    }

    pub(super) fn warn(&mut self, message: String) {
        self.warnings.push(Problem::new("InvalidAnnotation", message));
    }

    /// All warnings, with one for each annotation that nothing has read.
    pub(super) fn finish(mut self, is_canary: bool) -> Vec<Problem> {
        for name in self.unread.keys() {
            let why = if name.ends_with("-snippet") {
                "Skiff runs no nginx configuration; use an HTTPRoute or a TrafficPolicy"
            } else if is_canary {
                "a canary has the settings of its main Ingress"
            } else {
                "it is not supported, or needs another annotation; see docs/ingress.md"
            };
            self.warnings
                .push(Problem::new("AnnotationIgnored", format!("{name} has no effect: {why}")));
        }
        self.warnings
    }
}

pub(super) fn parse<T: FromStr<Err: Display>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error| format!("{text:?}: {error}"))
}

/// The items of a list with commas.
pub(super) fn items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}
