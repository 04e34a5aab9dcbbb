//! The kind Ingress, which routes HTTP requests from outside the cluster to Services.

use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressSpec};

use super::{NETWORKING, validate_typed_reference};
use crate::catalogue::subresources::status_subresource;
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path, SPEC, STATUS, json, list, or_default, text};
use crate::table::{self, AGE, Column, NAME, NONE, Printer};
use crate::untyped::items;
use crate::validation::lists::validate_each;
use crate::validation::names;
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "Ingress",
    plural: "ingresses",
    singular: "ingress",
    warn: Some(warnings::ingress),
    short_names: &["ing"],
    subresources: &[status_subresource("Ingress", "networking.k8s.io", "v1")],
    behaviour: &Typed::<Ingress> {
        rules: Rules::FULL,
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..NETWORKING
};

impl Validate for Ingress {
    fn validate(errors: &mut Errors, ingress: &Self) {
        let spec = or_default(&ingress.spec);
        validate_spec(errors, &spec);
        let annotation = "kubernetes.io/ingress.class";
        let annotated_class = ingress
            .metadata
            .annotations
            .as_ref()
            .and_then(|annotations| annotations.get(annotation));
        if let Some(value) = annotated_class
            && let Some(class) = &spec.ingress_class_name
            && value != class
        {
            let path = Path::root("annotations");
            let detail = "must match `ingressClassName` when both are specified";
            errors.invalid(&path.child(annotation), value.as_str(), detail);
        }
    }

    fn validate_update(errors: &mut Errors, new: &Self, _: &Self, part: Part) {
        if part != Part::Status {
            return validate_spec(errors, &or_default(&new.spec));
        }
        let status = or_default(&new.status);
        let balancer = or_default(&status.load_balancer);
        let path = STATUS.child("loadBalancer.ingress");
        validate_each(errors, list(&balancer.ingress), &path, |errors, address, path| {
            let ip = text(&address.ip);
            let host = text(&address.hostname);
            errors.check_format_unless_empty(&path.child("ip"), ip, names::ip);
            let path = path.child("hostname");
            if names::ip(host).is_empty() {
                errors.invalid(&path, host, "must be a DNS name, not an IP address");
            } else {
                errors.check_format_unless_empty(&path, host, names::dns1123_subdomain);
            }
        });
    }
}

fn validate_spec(errors: &mut Errors, spec: &IngressSpec) {
    let rules = list(&spec.rules);
    if rules.is_empty() && spec.default_backend.is_none() {
        let detail = "either `defaultBackend` or `rules` must be specified";
        errors.invalid(&SPEC, json(rules), detail);
    }
    if let Some(backend) = &spec.default_backend {
        validate_backend(errors, backend, &SPEC.child("defaultBackend"));
    }
    let path = SPEC.child("rules");
    for (index, rule) in rules.iter().enumerate() {
        let path = path.index(index);
        let host = text(&rule.host);
        if !host.is_empty() {
            validate_rule_host(errors, host, &path.child("host"));
        }
        let Some(http) = &rule.http else { continue };
        let path = path.child("http.paths");
        if http.paths.is_empty() {
            errors.required(&path, "");
        }
        validate_each(errors, &http.paths, &path, validate_http_path);
    }
    let path = SPEC.child("tls");
    for (index, tls) in list(&spec.tls).iter().enumerate() {
        let path = path.index(index);
        let hosts = path.child("hosts");
        for (index, host) in list(&tls.hosts).iter().enumerate() {
            let messages = if host.contains('*') {
                names::wildcard_subdomain(host)
            } else {
                names::dns1123_subdomain(host)
            };
            errors.invalid_each(&hosts.index(index), host, messages);
        }
        let secret = text(&tls.secret_name);
        errors.check_format_unless_empty(
            &path.child("secretName"),
            secret,
            names::dns1123_subdomain,
        );
    }
    if let Some(class) = &spec.ingress_class_name {
        errors.check_format(&SPEC.child("ingressClassName"), class, names::dns1123_subdomain);
    }
}

fn validate_rule_host(errors: &mut Errors, host: &str, path: &Path<'_>) {
    if host.parse::<std::net::IpAddr>().is_ok() {
        errors.invalid(path, host, "must be a DNS name, not an IP address");
    } else if host.contains('*') {
        errors.check_format(path, host, names::wildcard_subdomain);
    } else {
        errors.check_format(path, host, names::dns1123_subdomain);
    }
}

fn validate_http_path(errors: &mut Errors, http: &HTTPIngressPath, path: &Path<'_>) {
    let value = text(&http.path);
    let value_path = path.child("path");
    match http.path_type.as_str() {
        "" => return errors.required(&path.child("pathType"), "pathType must be specified"),
        "Exact" | "Prefix" => {
            if !value.starts_with('/') {
                errors.invalid(&value_path, value, "must be an absolute path");
            }
            for sequence in ["//", "/./", "/../", "%2f", "%2F"] {
                if value.contains(sequence) {
                    let detail = format!("must not contain '{sequence}'");
                    errors.invalid(&value_path, value, detail);
                }
            }
            for suffix in ["/..", "/."] {
                if value.ends_with(suffix) {
                    errors.invalid(&value_path, value, format!("cannot end with '{suffix}'"));
                }
            }
        }
        "ImplementationSpecific" => {
            if !value.is_empty() && !value.starts_with('/') {
                errors.invalid(&value_path, value, "must be an absolute path");
            }
        }
        other => errors.not_supported(
            &path.child("pathType"),
            other,
            &["Exact", "ImplementationSpecific", "Prefix"],
        ),
    }
    validate_backend(errors, &http.backend, &path.child("backend"));
}

fn validate_backend(errors: &mut Errors, backend: &IngressBackend, path: &Path<'_>) {
    match (&backend.resource, &backend.service) {
        (Some(_), Some(_)) => {
            let detail = "cannot set both resource and service backends";
            errors.invalid(path, "", detail);
        }
        (None, None) => errors.invalid(path, "", "resource or service backend is required"),
        (Some(resource), None) => {
            validate_typed_reference(
                errors,
                resource.api_group.as_deref(),
                &resource.kind,
                &resource.name,
                &path.child("resource"),
            );
        }
        (None, Some(service)) => {
            errors.check_required_format(
                &path.child("service.name"),
                &service.name,
                names::dns1035_label,
            );
            let port = or_default(&service.port);
            let name = text(&port.name);
            let number = port.number.unwrap_or_default();

            if !name.is_empty() && number != 0 {
                errors.invalid(path, "", "cannot set both port name & port number");
            } else if !name.is_empty() {
                errors.check_format(&path.child("service.port.name"), name, names::port_name);
            } else if number != 0 {
                errors.in_range(&path.child("service.port.number"), number, 1, 65535);
            } else {
                errors.required(path, "port name or number is required");
            }
        }
    }
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Class", "Class of controllers that serve it."),
        Column::text("Hosts", "Host names it answers to."),
        Column::text("Address", "Where it is reached."),
        Column::text("Ports", "Ports it listens on."),
        AGE,
    ],
    row: |object, now| {
        let spec = &object["spec"];
        let annotation = crate::meta::annotation(object, "kubernetes.io/ingress.class");
        let hosts: Vec<String> = items(&spec["rules"])
            .iter()
            .filter_map(|rule| rule["host"].as_str().filter(|host| !host.is_empty()))
            .map(str::to_owned)
            .collect();
        let ports = if items(&spec["tls"]).is_empty() { "80" } else { "80, 443" };
        vec![
            table::name(object),
            table::text_or(&spec["ingressClassName"], annotation.unwrap_or(NONE)).into(),
            table::join_at_most(&hosts, 3, "*").into(),
            table::load_balancer_addresses(object).unwrap_or_default().into(),
            ports.into(),
            table::age(object, now),
        ]
    },
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::{Kind, row};

    #[test]
    fn validation() {
        let kind = Kind::<Ingress> {
            minimal: json!({
                "metadata": {"name": "web", "namespace": "dev"},
                "spec": {"rules": [{"host": "a.example.com", "http": {"paths": [
                    {"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}},
                ]}}]},
            }),
            default: |_| {},
        };
        let paths = "/spec/rules/0/http/paths/0";
        kind.assert_create_cases(&[
            ("/spec", json!({}), &["spec: Invalid: either `defaultBackend` or `rules` must be specified"]),
            ("/spec/rules/0/host", json!("1.2.3.4"), &["spec.rules[0].host: Invalid: must be a DNS name, not an IP address"]),
            ("/spec/rules/0/host", json!("*.example.com"), &[]),
            ("/spec/rules/0/host", json!("a.*.com"), &["spec.rules[0].host: Invalid: a wildcard DNS-1123 subdomain must"]),
            ("/spec/rules/0/http/paths", json!([]), &["spec.rules[0].http.paths: Required"]),
            (&format!("{paths}/pathType"), json!(null), &["spec.rules[0].http.paths[0].pathType: Required: pathType must be specified"]),
            (&format!("{paths}/path"), json!("a"), &["spec.rules[0].http.paths[0].path: Invalid: must be an absolute path"]),
            (&format!("{paths}/path"), json!("/a//b"), &["spec.rules[0].http.paths[0].path: Invalid: must not contain '//'"]),
            (&format!("{paths}/backend"), json!({}), &["spec.rules[0].http.paths[0].backend: Invalid: resource or service backend is required"]),
            (&format!("{paths}/backend/service/port"), json!({}), &["spec.rules[0].http.paths[0].backend: Required: port name or number is required"]),
            (&format!("{paths}/backend/service/name"), json!("1"), &["spec.rules[0].http.paths[0].backend.service.name: Invalid: a DNS-1035 label"]),
            ("/spec/ingressClassName", json!("A"), &["spec.ingressClassName: Invalid"]),
            ("/spec/tls", json!([{"hosts": ["A"], "secretName": "B"}]), &["spec.tls[0].hosts[0]: Invalid", "spec.tls[0].secretName: Invalid"]),
        ]);
        kind.assert_update_cases(Part::Main, &[("/spec", json!({}), &["spec: Invalid"])]);
    }

    #[test]
    fn prints_columns() {
        let object = json!({"spec": {"ingressClassName": "c", "tls": [{}], "rules": [{"host": "a"}, {"host": "b"}, {"host": "c"}, {"host": "d"}]}, "status": {"loadBalancer": {"ingress": [{"ip": "1.2.3.4"}]}}});
        assert_eq!(row(&ENTRY, object), "x | c | a,b,c + 1 more... | 1.2.3.4 | 80, 443 | 5m");
    }
}
