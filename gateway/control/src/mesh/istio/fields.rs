//! Reads the values that Istio's kinds share, and collects an object's warnings.

use std::time::Duration;

use serde_json::Value;
use skiff_gateway::table::Policy;
use skiff_gateway::table::traffic::translate;

use super::definitions::unknown_fields;
use crate::json::Json as _;
use crate::kind::{Key, Kind};
use crate::memo::Reader;
use crate::problem::Problem;

/// The objects of this namespace apply to the whole mesh.
pub(super) const ROOT_NAMESPACE: &str = "istio-system";

const MAX_DURATION: Duration = Duration::from_secs(365 * 24 * 3600);

/// The warnings of one object.
pub(super) struct Report {
    /// Unknown fields, each with the path of the part that has stated its consequence.
    unknown: Vec<(String, Option<String>)>,
    problems: Vec<Problem>,
}

impl Report {
    pub(super) fn new(key: &Key, object: &Value) -> Self {
        let unknown = unknown_fields(key.kind, object).into_iter().map(|field| (field, None));
        Self { unknown: unknown.collect(), problems: Vec::new() }
    }

    /// Reports the unknown fields at and below `path`, less those of the parts that have asked
    /// before. Returns whether there are any.
    pub(super) fn has_unknown(&mut self, path: &str, consequence: &str) -> bool {
        let found = Vec::from_iter(self.unknown.iter_mut().filter_map(|(field, part)| {
            let is_own = field.starts_with(path) && part.get_or_insert_with(|| path.into()) == path;
            is_own.then(|| field.clone())
        }));
        found.iter().for_each(|field| self.unsupported(field, consequence));
        !found.is_empty()
    }

    pub(super) fn ignore(&mut self, path: &str) {
        self.has_unknown(path, "it is ignored");
    }

    pub(super) fn unsupported(&mut self, field: &str, consequence: &str) {
        self.add("UnsupportedField", format!("{field} is not supported; {consequence}"));
    }

    pub(super) fn invalid(&mut self, field: &str, error: &str, consequence: &str) {
        self.add("InvalidField", format!("{field}: {error}; {consequence}"));
    }

    pub(super) fn add(&mut self, reason: &'static str, message: String) {
        let problem = Problem::new(reason, message);
        if !self.problems.contains(&problem) {
            self.problems.push(problem);
        }
    }

    pub(super) fn finish(mut self) -> Vec<Problem> {
        self.ignore("");
        self.problems
    }
}

/// The Services that a host name stands for. An empty part stands for all.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Host {
    pub(super) namespace: String,
    pub(super) name: String,
}

impl Host {
    /// Parses `reviews`, `reviews.shop`, `reviews.shop.svc.cluster.local` or a wildcard.
    pub(super) fn parse(host: &str, own_namespace: &str) -> Option<Self> {
        let (name, namespace) = match Vec::from_iter(host.trim_end_matches('.').split('.'))[..] {
            ["", ..] | [_, "", ..] => return None,
            ["*"] | ["*", "local"] | ["*", "cluster", "local"] | ["*", "svc", ..] => ("*", ""),
            [name] => (name, own_namespace),
            [name, namespace] | [name, namespace, "svc", ..] => (name, namespace),
            _ => return None,
        };
        Some(Self { namespace: namespace.into(), name: if name == "*" { "" } else { name }.into() })
    }

    /// Parses a host of the reader's object, and warns unless it has a cluster IP.
    pub(super) fn existing(
        reader: &Reader<'_>,
        field: &str,
        name: &str,
        report: &mut Report,
    ) -> Option<Self> {
        let host = Self::parse(name, &reader.subject.namespace);
        let has_address = |service: &Value| {
            service["spec"]["clusterIP"] != "None" && service["spec"]["type"] != "ExternalName"
        };
        let is_served =
            |host: &Self| host.width() > 0 || host.services(reader).iter().any(has_address);
        if !host.as_ref().is_some_and(is_served) {
            let message = format!("{field}: {name:?} is no Service with a cluster IP");
            report.add("HostNotFound", message + "; calls to it pass unchanged");
        }
        host
    }

    pub(super) fn covers(&self, service: &Key) -> bool {
        service.is_in(Kind::Service, &self.namespace)
            && (self.name.is_empty() || *self.name == *service.name)
    }

    /// The number of wildcards. The narrowest host wins.
    pub(super) fn width(&self) -> usize {
        [&self.namespace, &self.name].iter().filter(|part| part.is_empty()).count()
    }

    pub(super) fn services(&self, reader: &Reader<'_>) -> Vec<Value> {
        if self.name.is_empty() {
            return reader.list(Kind::Service, &self.namespace);
        }
        Vec::from_iter(reader.get(&Key::new(Kind::Service, &self.namespace, &self.name)))
    }
}

/// The namespaces whose clients obey an object about the Services of `namespace`; `None` for all.
/// No namespace decides over the calls between two others.
pub(super) fn audience(key: &Key, spec: &Value, namespace: &str) -> Option<Vec<String>> {
    let own = &*key.namespace;
    let names = spec["exportTo"].list().iter().map(|it| if it == "." { own } else { it.text() });
    let names = Vec::from_iter(names.map(str::to_owned));
    let is_public = names.is_empty() || names.iter().any(|name| name == "*");
    if own == namespace || own == ROOT_NAMESPACE {
        return (!is_public).then_some(names);
    }
    Some(Vec::from_iter((is_public || names.iter().any(|name| name == own)).then(|| own.into())))
}

/// A number that is set. In Istio's API, zero stands for the default.
pub(super) fn positive(value: &Value) -> Option<u32> {
    value.number().filter(|number| *number > 0)
}

/// Parses a duration such as `0.5s` or `1m30s`. Zero means none.
pub(super) fn duration(value: &Value) -> Option<Duration> {
    let nanos = skiff_duration::go_nanos(value.as_str()?).filter(|nanos| *nanos > 0)?;
    let time = u64::try_from(nanos).map_or(MAX_DURATION, Duration::from_nanos);
    Some(time.clamp(Duration::from_millis(1), MAX_DURATION))
}

/// A duration as a TrafficPolicy writes it.
pub(super) fn millis(value: &Value) -> Option<String> {
    duration(value).map(|time| format!("{}ms", time.as_millis()))
}

/// Compiles the spec of a TrafficPolicy, without its null fields.
pub(super) fn native(name: String, mut spec: Value) -> Policy {
    drop_nulls(&mut spec);
    Policy { name, ..translate("", "", &spec, &|_, _| None) }
}

fn drop_nulls(value: &mut Value) {
    if let Value::Object(fields) = value {
        fields.retain(|_, field| !field.is_null());
        fields.values_mut().for_each(drop_nulls);
    }
}
