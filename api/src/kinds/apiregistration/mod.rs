//! The kind APIService, which specifies the server that serves one version of an API group.
//!
//! The API server keeps an APIService for each group version that it serves itself. If an
//! APIService refers to a Service, another server in the cluster serves that group version. The API
//! server checks that other server, and writes the result into the condition `Available`.

use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::{
    APIService, APIServiceCondition, APIServiceSpec,
};
use serde_json::Value;

use crate::catalogue::subresources::status_subresource;
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path, SPEC, STATUS, list, or_default, text};
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::validation::lists::validate_each;
use crate::validation::{MetaRules, condition, names};
use crate::warnings;

const GROUP: &str = "apiregistration.k8s.io";

pub(crate) const ENTRIES: &[Resource] = &[ENTRY];

const ENTRY: Resource = Resource {
    group: GROUP,
    kind: "APIService",
    plural: "apiservices",
    singular: "apiservice",
    warn: Some(warnings::api_service),
    categories: &["api-extensions"],
    namespaced: false,
    subresources: &[status_subresource("APIService", GROUP, "v1")],
    behaviour: &Typed::<APIService> {
        default: Some(set_defaults),
        prepare: Some(mark_available_if_local),
        rules: Rules::STATUS,
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..Resource::BASE
};

/// Sets the port of the Service that an APIService refers to. The default is 443.
fn set_defaults(service: &mut APIService) {
    if let Some(service) = service.spec.as_mut().and_then(|spec| spec.service.as_mut()) {
        service.port.get_or_insert(443);
    }
}

/// Sets the condition `Available` to true if the APIService is local, which means that it refers to
/// no Service. Other APIServices get this condition after the API server has checked their Service.
fn mark_available_if_local(service: &mut APIService) {
    if service.spec.as_ref().is_some_and(|spec| spec.service.is_some()) {
        return;
    }
    service.status.get_or_insert_default().conditions = Some(vec![APIServiceCondition {
        type_: "Available".to_owned(),
        status: "True".to_owned(),
        reason: Some("Local".to_owned()),
        message: Some("Local APIServices are always available".to_owned()),
        last_transition_time: service.metadata.creation_timestamp.clone(),
    }]);
}

impl Validate for APIService {
    /// Names only have to be valid path segments. The reason is the core group's APIService: its
    /// name `v1.` is not a valid domain name.
    const META: MetaRules = MetaRules::cluster(names::path_segment_name);

    fn validate(errors: &mut Errors, service: &Self) {
        let spec = or_default(&service.spec);
        let group = text(&spec.group);
        let version = text(&spec.version);
        let name = text(&service.metadata.name);
        let expected_name = format!("{version}.{group}");
        if name != expected_name {
            let detail = format!("must be `spec.version+\".\"+spec.group`: {expected_name:?}");
            errors.invalid(&Path::root("metadata.name"), name, detail);
        }
        if !group.is_empty() {
            errors.check_format(&SPEC.child("group"), group, names::dns1123_subdomain);
        } else if version != "v1" {
            errors.required(&SPEC.child("group"), "only v1 may have an empty group");
        }
        errors.check_format(&SPEC.child("version"), version, names::dns1035_label);
        let priorities = [
            ("groupPriorityMinimum", spec.group_priority_minimum, 20_000),
            ("versionPriority", spec.version_priority, 1000),
        ];
        for (field, value, maximum) in priorities {
            if !(1..=maximum).contains(&value) {
                let detail = format!("must be positive and less than {maximum}");
                errors.invalid(&SPEC.child(field), value, detail);
            }
        }
        validate_service_and_tls(errors, &spec);
    }

    fn validate_update(errors: &mut Errors, new: &Self, _: &Self, part: Part) {
        if part != Part::Status {
            return Self::validate(errors, new);
        }
        let status = or_default(&new.status);
        validate_each(
            errors,
            list(&status.conditions),
            &STATUS.child("conditions"),
            |errors, condition, path| {
                errors.one_of(&path.child("status"), Some(&condition.status), condition::STATUSES);
            },
        );
    }
}

fn validate_service_and_tls(errors: &mut Errors, spec: &APIServiceSpec) {
    let skips_tls_verification = spec.insecure_skip_tls_verify.unwrap_or(false);
    let has_ca = spec.ca_bundle.as_ref().is_some_and(|bundle| !bundle.0.is_empty());
    let Some(service) = &spec.service else {
        if skips_tls_verification {
            let detail = "local APIServices may not have a insecureSkipTLSVerify";
            errors.invalid(&SPEC.child("insecureSkipTLSVerify"), true, detail);
        }
        if has_ca {
            errors.invalid(
                &SPEC.child("caBundle"),
                Value::Null,
                "local APIServices may not have a caBundle",
            );
        }
        return;
    };
    let path = SPEC.child("service");
    for (field, value) in [("namespace", &service.namespace), ("name", &service.name)] {
        errors.check_not_empty(text(value), &path.child(field));
    }
    if let Some(port) = service.port.filter(|port| !(1..=65_535).contains(port)) {
        errors.invalid(
            &path.child("port"),
            port,
            "port is not valid: must be between 1 and 65535, inclusive",
        );
    }
    if skips_tls_verification && has_ca {
        let detail = "may not be true if caBundle is present";
        errors.invalid(&SPEC.child("insecureSkipTLSVerify"), true, detail);
    }
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Service", "Service that requests are handed on to."),
        Column::text("Available", "Whether it is served."),
        AGE,
    ],
    row: |object, now| {
        let service = &object["spec"]["service"];
        let service_name = match (service["namespace"].as_str(), service["name"].as_str()) {
            (Some(namespace), Some(name)) => format!("{namespace}/{name}"),
            _ => "Local".to_owned(),
        };
        let available = match table::condition(object, "Available") {
            None => "Unknown".to_owned(),
            Some(condition) => {
                let status = table::text_or(&condition["status"], "Unknown");
                match condition["reason"].as_str() {
                    Some(reason) if status != "True" => format!("{status} ({reason})"),
                    _ => status.to_owned(),
                }
            }
        };
        vec![table::name(object), service_name.into(), available.into(), table::age(object, now)]
    },
};

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::catalogue::Part;

    fn api_service_with_spec(change: Value) -> APIService {
        let mut object = json!({
            "metadata": {"name": "v1.a.example", "uid": "u", "resourceVersion": "1"},
            "spec": {
                "group": "a.example",
                "version": "v1",
                "groupPriorityMinimum": 100,
                "versionPriority": 10,
                "service": {"namespace": "n", "name": "s", "port": 443},
            },
        });
        for (key, value) in change.as_object().unwrap() {
            object["spec"][key] = value.clone();
        }
        serde_json::from_value(object).unwrap()
    }

    #[test]
    fn validation() {
        let cases = [
            (json!({}), vec![]),
            (json!({"service": null}), vec![]),
            (json!({"version": "v2"}), vec!["metadata.name"]),
            (json!({"version": "2"}), vec!["metadata.name", "spec.version"]),
            (json!({"groupPriorityMinimum": 0}), vec!["spec.groupPriorityMinimum"]),
            (json!({"versionPriority": 1001}), vec!["spec.versionPriority"]),
            (json!({"service": {"name": "s"}}), vec!["spec.service.namespace"]),
            (
                json!({"service": {"namespace": "n", "name": "s", "port": 0}}),
                vec!["spec.service.port"],
            ),
            (
                json!({"service": null, "caBundle": "eA==", "insecureSkipTLSVerify": true}),
                vec!["spec.insecureSkipTLSVerify", "spec.caBundle"],
            ),
            (
                json!({"caBundle": "eA==", "insecureSkipTLSVerify": true}),
                vec!["spec.insecureSkipTLSVerify"],
            ),
        ];
        for (change, expected) in cases {
            let errors = api_service_with_spec(change.clone()).errors_of_create();
            let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
            assert_eq!(fields, expected, "{change}");
        }
    }

    /// This update must be allowed, because the manifest of metrics-server sets a Service for a
    /// group version that Skiff's API server serves itself.
    #[test]
    fn a_local_group_version_may_name_a_service() {
        let local = api_service_with_spec(json!({"service": null}));
        let elsewhere = api_service_with_spec(json!({}));
        for (new, old) in [(&elsewhere, &local), (&local, &elsewhere)] {
            assert_eq!(new.errors_of_update(old, Part::Main), []);
        }
    }

    #[test]
    fn only_local_group_versions_are_available_at_once() {
        let behaviour = ENTRY.behaviour;
        let cases = [
            (json!({"group": "apps", "version": "v1"}), "True", "Local", json!(null)),
            (
                json!({"group": "a.example", "version": "v1", "service": {"namespace": "n", "name": "s"}}),
                "Unknown",
                "n/s",
                json!(443),
            ),
        ];
        for (spec, available, shown, port) in cases {
            let mut object = json!({
                "metadata": {"name": "x", "creationTimestamp": "2026-01-01T00:00:00Z"},
                "spec": spec,
                "status": {"conditions": [{"type": "Available", "status": "Unknown"}]},
            });
            object["spec"]["groupPriorityMinimum"] = json!(1);
            object["spec"]["versionPriority"] = json!(1);
            behaviour.normalize(&mut object).unwrap();
            behaviour.default(&mut object);
            behaviour.prepare_create(&mut object);
            let condition = &object["status"]["conditions"][0]["status"];
            assert_eq!(condition.as_str().unwrap_or("Unknown"), available);
            assert_eq!(object["spec"]["service"]["port"], port);
            let row = behaviour.row(&object, jiff::Timestamp::UNIX_EPOCH);
            assert_eq!(row[1], shown);
            let cell = row[2].as_str().unwrap();
            assert_eq!(cell, available);
        }
    }
}
