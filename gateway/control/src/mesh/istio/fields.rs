//! Parses the fields that several of Istio's kinds have in common, such as host names, durations
//! and `exportTo`. It also collects the warnings about an Istio object.

use std::time::Duration;

use serde_json::Value;
use skiff_api::mesh::ISTIO_ROOT_NAMESPACE;
use skiff_gateway_dataplane::table::Policy;
use skiff_gateway_dataplane::table::policy::translate;

use super::definitions::unknown_fields;
use crate::kind::{Kind, ObjectKey};
use crate::memo::Reader;
use crate::problem::Problem;
use crate::resources::WrongType;
use crate::resources::service::Service;

const MAX_DURATION: Duration = Duration::from_secs(365 * 24 * 3600);

/// Collects the warnings about one Istio object during its translation.
pub(super) struct WarningCollector {
    /// The object's fields that the mesh does not know. Each pair contains:
    ///
    /// - the path of the field, such as `spec.http[0].delegate`;
    /// - the `path` with which `report_unknown_fields` has reported the field, or `None` if it is
    ///   not reported yet.
    unknown: Vec<(String, Option<String>)>,
    problems: Vec<Problem>,
}

impl WarningCollector {
    pub(super) fn new(key: &ObjectKey, spec: &Value) -> Self {
        let unknown = unknown_fields(key.kind, spec).into_iter().map(|field| (field, None));
        Self { unknown: unknown.collect(), problems: Vec::new() }
    }

    /// Treats the fields that could not be decoded like unknown fields. In the security kinds, an
    /// unknown field makes its rule or the whole policy refuse requests.
    pub(super) fn count_as_unknown(&mut self, wrong_types: &[WrongType]) {
        self.unknown.extend(wrong_types.iter().map(|field| (field.to_unknown_field(), None)));
    }

    /// Adds a warning for each unknown field in the part of the object at `path`, such as
    /// `spec.http[0]`. Returns whether there are any such fields. A field is skipped if an earlier
    /// call with a different `path` has already reported it.
    pub(super) fn report_unknown_fields(&mut self, path: &str, consequence: &str) -> bool {
        let found = Vec::from_iter(self.unknown.iter_mut().filter_map(|(field, part)| {
            let belongs_to_path =
                field.starts_with(path) && part.get_or_insert_with(|| path.into()) == path;
            belongs_to_path.then(|| field.clone())
        }));
        found.iter().for_each(|field| self.add_unsupported_field(field, consequence));
        !found.is_empty()
    }

    /// Reports the unknown fields at and below `path` as ignored.
    pub(super) fn report_as_ignored(&mut self, path: &str) {
        self.report_unknown_fields(path, "it is ignored");
    }

    pub(super) fn add_unsupported_field(&mut self, field: &str, consequence: &str) {
        self.add_warning("UnsupportedField", format!("{field} is not supported; {consequence}"));
    }

    pub(super) fn add_invalid_field(&mut self, field: &str, error: &str, consequence: &str) {
        self.add_warning("InvalidField", format!("{field}: {error}; {consequence}"));
    }

    pub(super) fn add_warning(&mut self, reason: &'static str, message: String) {
        let problem = Problem::new(reason, message);
        if !self.problems.contains(&problem) {
            self.problems.push(problem);
        }
    }

    /// Reports all remaining unknown fields as ignored, and returns the warnings.
    pub(super) fn into_warnings(mut self) -> Vec<Problem> {
        self.report_as_ignored("");
        self.problems
    }
}

/// The Services that a host name refers to. An empty namespace or name is a wildcard.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct HostPattern {
    pub(super) namespace: String,
    pub(super) name: String,
}

impl HostPattern {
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

    /// Parses a host name in an Istio object. If the host is not a Service with a cluster IP, this
    /// adds the warning `HostNotFound`. Wildcard hosts are not checked.
    pub(super) fn parse_and_warn_if_missing(
        reader: &Reader<'_>,
        field: &str,
        name: &str,
        report: &mut WarningCollector,
    ) -> Option<Self> {
        let host = Self::parse(name, &reader.subject.namespace);
        let has_address = |service: &Service| {
            service.spec.cluster_ip != "None" && !service.spec.is_external_name()
        };
        let is_served = |host: &Self| {
            host.wildcard_count() > 0 || host.matching_services(reader).iter().any(has_address)
        };
        if !host.as_ref().is_some_and(is_served) {
            let message = format!("{field}: {name:?} is not a Service with a cluster IP");
            report.add_warning(
                "HostNotFound",
                message + "; calls to this host are forwarded unchanged",
            );
        }
        host
    }

    pub(super) fn matches_service(&self, service: &ObjectKey) -> bool {
        service.has_kind_and_namespace(Kind::Service, &self.namespace)
            && (self.name.is_empty() || *self.name == *service.name)
    }

    /// Returns the number of wildcards in the host. If several hosts match a Service, the host with
    /// the fewest wildcards wins.
    pub(super) fn wildcard_count(&self) -> usize {
        [&self.namespace, &self.name].iter().filter(|part| part.is_empty()).count()
    }

    pub(super) fn matching_services(&self, reader: &Reader<'_>) -> Vec<Service> {
        if self.name.is_empty() {
            return reader.list(Kind::Service, &self.namespace);
        }
        let key = ObjectKey::new(Kind::Service, &self.namespace, &self.name);
        let service: Option<Service> = reader.get(&key);
        Vec::from_iter(service)
    }
}

/// The Istio object `key` affects some client pods when they call a Service in `namespace`. Returns
/// the namespaces of these clients. `None` means all namespaces.
///
/// If the object is in the Service's namespace or in `istio-system`, its `exportTo` decides.
/// Otherwise, it can affect only the clients in its own namespace.
pub(super) fn client_namespaces(
    key: &ObjectKey,
    export_to: &[String],
    namespace: &str,
) -> Option<Vec<String>> {
    let own_namespace = &*key.namespace;
    let names =
        export_to.iter().map(|name| if name == "." { own_namespace } else { name.as_str() });
    let names = Vec::from_iter(names.map(str::to_owned));
    let is_public = names.is_empty() || names.iter().any(|name| name == "*");
    if own_namespace == namespace || own_namespace == ISTIO_ROOT_NAMESPACE {
        return (!is_public).then_some(names);
    }
    // The Istio object is not in the Service's namespace, so it may affect only the client pods in
    // the object's own namespace.
    let is_exported_to_self = is_public || names.iter().any(|name| name == own_namespace);
    Some(Vec::from_iter(is_exported_to_self.then(|| own_namespace.into())))
}

/// Returns `number` unless it is zero. In Istio's API, zero means that the default applies.
pub(super) fn positive_number(number: u32) -> Option<u32> {
    (number > 0).then_some(number)
}

/// Parses a duration such as `0.5s` or `1m30s`. Returns `None` for a duration of zero.
pub(super) fn parse_duration(text: &str) -> Option<Duration> {
    let nanos = skiff_text::duration::go_nanos(text).filter(|nanos| *nanos > 0)?;
    let time = u64::try_from(nanos).map_or(MAX_DURATION, Duration::from_nanos);
    Some(time.clamp(Duration::from_millis(1), MAX_DURATION))
}

/// Converts one of Istio's durations into the form that a TrafficPolicy uses, such as `500ms`.
pub(super) fn duration_as_millis_text(text: &str) -> Option<String> {
    parse_duration(text).map(|time| format!("{}ms", time.as_millis()))
}

/// Compiles the spec of a TrafficPolicy into a `Policy`. Fields that are `null` are removed first.
pub(super) fn compile_policy_spec(name: String, mut spec: Value) -> Policy {
    drop_nulls(&mut spec);
    Policy { name, ..translate("", "", &spec, &|_, _| None) }
}

fn drop_nulls(value: &mut Value) {
    if let Value::Object(fields) = value {
        fields.retain(|_, field| !field.is_null());
        fields.values_mut().for_each(drop_nulls);
    }
}
