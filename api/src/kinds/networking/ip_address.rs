//! The kind IPAddress, which records that an IP address is in use, usually by a Service.

use k8s_openapi::api::networking::v1::IPAddress;

use super::NETWORKING;
use crate::catalogue::{Part, Resource, Typed, Validate};
use crate::field::{Errors, SPEC, or_default, text};
use crate::table::{self, Column, NAME, NONE, Printer};
use crate::validation::{MetaRules, names};

pub(crate) const ENTRY: Resource = Resource {
    kind: "IPAddress",
    plural: "ipaddresses",
    singular: "ipaddress",
    inert: true,
    short_names: &["ip"],
    namespaced: false,
    behaviour: &Typed::<IPAddress> {
        printer: &PRINTER,
        selectable: &["spec.parentRef.group", "spec.parentRef.resource"],
        ..Typed::with_validation()
    },
    ..NETWORKING
};

impl Validate for IPAddress {
    const META: MetaRules = MetaRules::cluster(|name, _| super::canonical_ip_errors(name));

    /// Validates a new IPAddress. The object's name is the IP address itself.
    fn validate(errors: &mut Errors, address: &Self) {
        let path = SPEC.child("parentRef");
        let spec = or_default(&address.spec);
        let parent = &spec.parent_ref;
        let group = text(&parent.group);
        let namespace = text(&parent.namespace);
        errors.check_format_unless_empty(&path.child("group"), group, names::dns1123_subdomain);
        errors.check_required_format(
            &path.child("resource"),
            &parent.resource,
            names::path_segment,
        );
        errors.check_required_format(&path.child("name"), &parent.name, names::path_segment);
        errors.check_format(&path.child("namespace"), namespace, names::path_segment);
    }

    /// Validates an update of an IPAddress. The field `spec.parentRef`, which refers to the object
    /// that uses the address, is immutable.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        Self::validate(errors, new);
        let new = or_default(&new.spec);
        let old = or_default(&old.spec);
        errors.immutable(&SPEC.child("parentRef"), &new.parent_ref, &old.parent_ref);
    }
}

static PRINTER: Printer = Printer {
    columns: &[NAME, Column::text("ParentRef", "Object that has the address.")],
    row: |object, _| {
        let parent = &object["spec"]["parentRef"];
        let parts = ["group", "resource", "namespace", "name"]
            .map(|part| table::text_or(&parent[part], ""));
        let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        vec![
            table::name(object),
            if parts.is_empty() { NONE.into() } else { parts.join("/").into() },
        ]
    },
};
