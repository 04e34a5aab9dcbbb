//! The kind EndpointSlice, which lists the addresses and ports of the pods behind a Service.

use std::collections::HashSet;
use std::net::IpAddr;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::Value;

use super::networking::canonical_ip_errors;
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path, json, list, set_default_if_none, text};
use crate::table::{self, AGE, Column, NAME, Printer, UNSET};
use crate::untyped::items;
use crate::validation::lists::{reject_duplicate_keys, validate_bounded_list};
use crate::validation::meta::label_key;
use crate::validation::names;
use crate::warnings;

const MAX_ENDPOINTS: usize = 1000;

const MAX_PORTS: usize = 20_000;

const MAX_ADDRESSES: usize = 100;

const MAX_HINTS: usize = 8;

pub(crate) const ENTRIES: &[Resource] = &[ENTRY];

const ENTRY: Resource = Resource {
    group: "discovery.k8s.io",
    kind: "EndpointSlice",
    plural: "endpointslices",
    singular: "endpointslice",
    warn: Some(warnings::endpoint_slice),
    behaviour: &Typed::<EndpointSlice> {
        default: Some(set_defaults),
        rules: Rules::GENERATION,
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..Resource::BASE
};

fn set_defaults(slice: &mut EndpointSlice) {
    for port in slice.ports.iter_mut().flatten() {
        set_default_if_none(&mut port.name, String::new());
        set_default_if_none(&mut port.protocol, "TCP".to_owned());
    }
}

impl Validate for EndpointSlice {
    fn validate(errors: &mut Errors, slice: &Self) {
        let address_type = slice.address_type.as_str();
        errors.required_one_of(
            &Path::root("addressType"),
            Some(address_type),
            &["FQDN", "IPv4", "IPv6"],
        );
        validate_endpoints(errors, slice, address_type);
        validate_ports(errors, slice);
    }

    /// Validates an update of an EndpointSlice. The field `addressType` is immutable.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        Self::validate(errors, new);
        errors.immutable(&Path::root("addressType"), &new.address_type, &old.address_type);
    }
}

fn validate_endpoints(errors: &mut Errors, slice: &EndpointSlice, address_type: &str) {
    let path = Path::root("endpoints");
    if slice.endpoints.len() > MAX_ENDPOINTS {
        errors.too_many(&path, slice.endpoints.len(), MAX_ENDPOINTS);
        return;
    }
    for (index, endpoint) in slice.endpoints.iter().enumerate() {
        let path = path.index(index);
        let addresses = path.child("addresses");
        match endpoint.addresses.len() {
            0 => errors.required(&addresses, "must contain at least 1 address"),
            count if count > MAX_ADDRESSES => errors.too_many(&addresses, count, MAX_ADDRESSES),
            _ => {}
        }
        for (index, address) in endpoint.addresses.iter().enumerate() {
            validate_endpoint_address(errors, address, address_type, &addresses.index(index));
        }
        if let Some(node) = &endpoint.node_name {
            errors.check_format(&path.child("nodeName"), node, names::dns1123_subdomain);
        }
        let topology = path.child("deprecatedTopology");
        for (key, value) in endpoint.deprecated_topology.iter().flatten() {
            label_key(errors, key, &topology);
            errors.check_format(&topology, value, names::label_value);
        }
        if let Some(hostname) = &endpoint.hostname {
            errors.check_format(&path.child("hostname"), hostname, names::dns1123_label);
        }
        if let Some(endpoint_hints) = &endpoint.hints {
            let zones: Vec<_> =
                list(&endpoint_hints.for_zones).iter().map(|zone| &zone.name).collect();
            validate_topology_hints(
                errors,
                &zones,
                &path.child("hints.forZones"),
                names::label_value,
            );
            let nodes: Vec<_> =
                list(&endpoint_hints.for_nodes).iter().map(|node| &node.name).collect();
            validate_topology_hints(
                errors,
                &nodes,
                &path.child("hints.forNodes"),
                names::dns1123_subdomain,
            );
        }
    }
}

fn validate_topology_hints(
    errors: &mut Errors,
    hints: &[&String],
    path: &Path<'_>,
    format: fn(&str) -> Vec<String>,
) {
    validate_bounded_list(errors, MAX_HINTS, hints, path, |errors, name, path| {
        errors.check_format(&path.child("name"), name, format);
    });
    reject_duplicate_keys(errors, hints, path, Some("name"));
}

fn validate_endpoint_address(
    errors: &mut Errors,
    value: &str,
    address_type: &str,
    path: &Path<'_>,
) {
    match (address_type, value.parse::<IpAddr>()) {
        ("IPv4", Ok(IpAddr::V4(_))) => validate_endpoint_ip(errors, value, path),
        ("IPv6", Ok(IpAddr::V6(_))) => {
            errors.check_format(path, value, canonical_ip_errors);
            validate_endpoint_ip(errors, value, path);
        }
        ("IPv4", Ok(_)) => errors.invalid(path, value, "must be an IPv4 address"),
        ("IPv6", Ok(_)) => errors.invalid(path, value, "must be an IPv6 address"),
        ("IPv4" | "IPv6", Err(_)) => errors.check_format(path, value, names::ip),
        ("FQDN", _) => {
            let domain = value.strip_suffix('.').unwrap_or(value);
            errors.invalid_each(path, value, names::dns1123_subdomain(domain));
            if !domain.contains('.') {
                errors.invalid(
                    path,
                    value,
                    "should be a domain with at least two segments separated by dots",
                );
            }
        }
        _ => {}
    }
}

fn validate_ports(errors: &mut Errors, slice: &EndpointSlice) {
    let ports = list(&slice.ports);
    let path = Path::root("ports");
    if ports.len() > MAX_PORTS {
        errors.too_many(&path, ports.len(), MAX_PORTS);
        return;
    }
    let mut seen = HashSet::new();
    for (index, port) in ports.iter().enumerate() {
        let path = path.index(index);
        let name = text(&port.name);
        errors.check_format_unless_empty(&path.child("name"), name, names::dns1123_label);
        if !seen.insert(name) {
            errors.duplicate(&path.child("name"), json(&port.name));
        }

        let protocol = port.protocol.as_deref();
        errors.one_of(&path.child("protocol"), protocol, &["SCTP", "TCP", "UDP"]);
        if let Some(name) = port.app_protocol.as_deref() {
            errors.check_format(&path.child("appProtocol"), name, names::qualified_name);
        }
    }
}

/// Rejects endpoint addresses that can never lead to another machine, such as loopback and
/// link-local addresses. With such an address, the author of an endpoint could reach the node's
/// local ports.
pub(crate) fn validate_endpoint_ip(errors: &mut Errors, value: &str, path: &Path<'_>) {
    let Ok(address) = value.parse::<IpAddr>() else {
        errors.check_format(path, value, names::ip);
        return;
    };
    if address.is_unspecified() {
        errors.invalid(path, value, format!("may not be unspecified ({value})"));
    }
    if address.is_loopback() {
        let detail = "may not be in the loopback range (127.0.0.0/8, ::1/128)";
        errors.invalid(path, value, detail);
    }
    let link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    let local_multicast = match address {
        IpAddr::V4(address) => address.octets()[..3] == [224, 0, 0],
        IpAddr::V6(address) => address.segments()[0] & 0xff0f == 0xff02,
    };
    if link_local {
        let detail = "may not be in the link-local range (169.254.0.0/16, fe80::/10)";
        errors.invalid(path, value, detail);
    }
    if local_multicast {
        let detail = "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)";
        errors.invalid(path, value, detail);
    }
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("AddressType", "IPv4, IPv6 or FQDN."),
        Column::text("Ports", "Ports of the endpoints."),
        Column::text("Endpoints", "Addresses."),
        AGE,
    ],
    row: |object, now| {
        let port = |port: &Value| {
            port["port"].as_i64().map_or_else(|| "*".to_owned(), |port| port.to_string())
        };
        let ports: Vec<String> = items(&object["ports"]).iter().map(port).collect();
        let endpoints = items(&object["endpoints"]).iter();
        let addresses: Vec<String> = endpoints
            .flat_map(|endpoint| items(&endpoint["addresses"]))
            .map(|address| table::text_or(address, "").to_owned())
            .collect();
        vec![
            table::name(object),
            object["addressType"].clone(),
            table::join_at_most(&ports, 3, UNSET).into(),
            table::join_at_most(&addresses, 3, UNSET).into(),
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
        let kind = Kind::<EndpointSlice> {
            minimal: json!({
                "metadata": {"name": "web-1", "namespace": "dev"},
                "addressType": "IPv4",
                "endpoints": [{"addresses": ["10.244.0.5"]}],
                "ports": [{"port": 80}],
            }),
            default: set_defaults,
        };
        kind.assert_create_cases(&[
            ("/addressType", json!(null), &["addressType: Required"]),
            (
                "/addressType",
                json!("IPv6"),
                &["endpoints[0].addresses[0]: Invalid: must be an IPv6 address"],
            ),
            (
                "/endpoints/0/addresses",
                json!([]),
                &["endpoints[0].addresses: Required: must contain at least 1 address"],
            ),
            ("/endpoints/0/hostname", json!("A"), &["endpoints[0].hostname: Invalid"]),
            ("/ports", json!([{"port": 1}, {"port": 2}]), &["ports[1].name: Duplicate"]),
            ("/ports/0/protocol", json!("x"), &["ports[0].protocol: NotSupported"]),
        ]);
        kind.assert_update_cases(
            Part::Main,
            &[("/addressType", json!("FQDN"), &["addressType: Invalid: field is immutable"])],
        );
    }

    #[test]
    fn prints_columns() {
        let object = json!({"addressType": "IPv4", "ports": [{"port": 80}], "endpoints": [{"addresses": ["10.0.0.1"]}]});
        assert_eq!(row(&ENTRY, object), "x | IPv4 | 80 | 10.0.0.1 | 5m");
    }
}
