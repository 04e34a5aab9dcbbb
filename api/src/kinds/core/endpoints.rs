//! Defaults, validation and table columns of the Endpoints kind, which lists the addresses of the
//! pods behind a Service.

use k8s_openapi::api::core::v1::{EndpointAddress, EndpointPort, EndpointSubset, Endpoints};

use crate::catalogue::{Resource, Typed, Validate};
use crate::field::{Errors, Path, fill_text, list, text};
use crate::kinds::discovery::validate_endpoint_ip;
use crate::table::{self, AGE, Column, NAME, NONE, Printer};
use crate::untyped::items;
use crate::validation::lists::validate_each;
use crate::validation::names;
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "Endpoints",
    plural: "endpoints",
    singular: "endpoints",
    created_by_update: true,
    warn: Some(warnings::endpoints),
    deprecated: Some("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice"),
    short_names: &["ep"],
    behaviour: &Typed::<Endpoints> {
        default: Some(set_defaults),
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..Resource::BASE
};

fn set_defaults(endpoints: &mut Endpoints) {
    for subset in endpoints.subsets.iter_mut().flatten() {
        for port in subset.ports.iter_mut().flatten() {
            fill_text(&mut port.protocol, "TCP");
        }
    }
}

impl Validate for Endpoints {
    fn validate(errors: &mut Errors, endpoints: &Self) {
        validate_endpoint_subsets(errors, list(&endpoints.subsets));
    }
}

fn validate_endpoint_subsets(errors: &mut Errors, subsets: &[EndpointSubset]) {
    let path = Path::root("subsets");
    for (index, subset) in subsets.iter().enumerate() {
        let path = path.index(index);
        let ready = list(&subset.addresses);
        let not_ready = list(&subset.not_ready_addresses);
        if ready.is_empty() && not_ready.is_empty() {
            errors.required(&path, "must specify `addresses` or `notReadyAddresses`");
        }
        for (field, addresses) in [("addresses", ready), ("notReadyAddresses", not_ready)] {
            validate_each(errors, addresses, &path.child(field), validate_endpoint_address);
        }
        let ports = list(&subset.ports);
        let path = path.child("ports");
        for (index, port) in ports.iter().enumerate() {
            validate_endpoint_port(errors, port, ports.len() > 1, &path.index(index));
        }
    }
}

fn validate_endpoint_address(errors: &mut Errors, address: &EndpointAddress, path: &Path<'_>) {
    validate_endpoint_ip(errors, &address.ip, &path.child("ip"));
    let hostname = text(&address.hostname);
    errors.check_format_unless_empty(&path.child("hostname"), hostname, names::dns1123_label);
    if let Some(node) = &address.node_name {
        errors.check_format(&path.child("nodeName"), node, names::dns1123_subdomain);
    }
}

fn validate_endpoint_port(
    errors: &mut Errors,
    port: &EndpointPort,
    needs_name: bool,
    path: &Path<'_>,
) {
    let name = text(&port.name);
    if !name.is_empty() {
        errors.check_format(&path.child("name"), name, names::dns1123_label);
    } else if needs_name {
        errors.required(&path.child("name"), "");
    }
    errors.in_range(&path.child("port"), port.port, 1, 65535);
    let protocol = port.protocol.as_deref();
    errors.required_one_of(&path.child("protocol"), protocol, &["SCTP", "TCP", "UDP"]);
    if let Some(name) = port.app_protocol.as_deref() {
        errors.check_format(&path.child("appProtocol"), name, names::qualified_name);
    }
}

static PRINTER: Printer = Printer {
    columns: &[NAME, Column::text("Endpoints", "Addresses and ports."), AGE],
    row: |object, now| {
        let mut endpoints = Vec::new();
        for subset in items(&object["subsets"]) {
            let addresses = || {
                items(&subset["addresses"]).iter().map(|address| table::text_or(&address["ip"], ""))
            };
            for port in items(&subset["ports"]) {
                endpoints.extend(
                    addresses()
                        .map(|ip| join_ip_and_port(ip, table::integer_or_zero(&port["port"]))),
                );
            }
            if items(&subset["ports"]).is_empty() {
                endpoints.extend(addresses().map(str::to_owned));
            }
        }
        vec![
            table::name(object),
            table::join_at_most(&endpoints, 3, NONE).into(),
            table::age(object, now),
        ]
    },
};

/// Formats an IP address and a port as `ip:port`. An IPv6 address gets square brackets.
fn join_ip_and_port(ip: &str, port: i64) -> String {
    if ip.contains(':') { format!("[{ip}]:{port}") } else { format!("{ip}:{port}") }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::catalogue::Part;
    use crate::kinds::testing::{Kind, row};

    #[test]
    fn endpoints() {
        let kind = Kind::<Endpoints> {
            minimal: json!({
                "metadata": {"name": "web", "namespace": "dev"},
                "subsets": [{"addresses": [{"ip": "10.244.0.5"}], "ports": [{"port": 80}]}],
            }),
            default: set_defaults,
        };
        kind.assert_create_cases(&[
            (
                "/subsets/0/addresses",
                json!([]),
                &["subsets[0]: Required: must specify `addresses` or `notReadyAddresses`"],
            ),
            (
                "/subsets/0/addresses",
                json!([{"ip": "127.0.0.1"}, {"ip": "169.254.1.1"}, {"ip": "x"}, {"ip": "0.0.0.0"}]),
                &[
                    "subsets[0].addresses[0].ip: Invalid: may not be in the loopback range \
                     (127.0.0.0/8, ::1/128)",
                    "subsets[0].addresses[1].ip: Invalid: may not be in the link-local range",
                    "subsets[0].addresses[2].ip: Invalid: must be a valid IP address",
                    "subsets[0].addresses[3].ip: Invalid: may not be unspecified",
                ],
            ),
            (
                "/subsets/0/ports",
                json!([{"port": 1}, {"port": 0, "name": "a"}]),
                &["subsets[0].ports[0].name: Required", "subsets[0].ports[1].port: Invalid"],
            ),
        ]);
        kind.assert_update_cases(Part::Main, &[("/subsets", json!([]), &[])]);
    }

    #[test]
    fn prints_columns() {
        let object = json!({"subsets": [{"addresses": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}], "ports": [{"port": 80}, {"port": 81}]}]});
        assert_eq!(row(&ENTRY, object), "x | 10.0.0.1:80,10.0.0.2:80,10.0.0.1:81 + 1 more... | 5m");
    }
}
