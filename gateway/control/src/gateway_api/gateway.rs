//! Translates a Gateway object into the listeners, addresses and certificates that the proxy needs.
//! This includes the listeners that ListenerSets add to the Gateway.

use std::net::IpAddr;

use skiff_api::gateway::CONTROLLER;
use skiff_gateway_dataplane::table::Certificate;

use super::listener::{self, AllowedNamespaces, Listener};
use crate::kind::{Kind, ObjectKey};
use crate::problem::Problem;
use crate::references::referenced_certificate;
use crate::resources::Object;
use crate::resources::gateway::{GatewayAddress, GatewayClassSpec, GatewaySpec, ListenerSetSpec};
use crate::shapes::UnknownFields;
use crate::translation::TranslationContext;

/// The checked configuration of one Gateway object: its listeners, addresses and client
/// certificate.
pub(crate) struct Gateway {
    /// The reason why the Gateway is not accepted, or `None` if it is accepted.
    pub(crate) refused: Option<Problem>,
    /// The IP addresses in the Gateway's `spec.addresses`, or the reason why one of them is
    /// unusable.
    pub(crate) addresses: Result<Vec<IpAddr>, Problem>,
    /// The Gateway's own listeners, followed by the listeners of the allowed ListenerSets. Older
    /// ListenerSets come first.
    pub(crate) listeners: Vec<Listener>,
    /// The client certificate that the Gateway presents when it connects to backends.
    pub(crate) client_certificate: Result<Option<Certificate>, Problem>,
}

/// Translates a Gateway. Returns `None` if its GatewayClass does not exist or belongs to another
/// controller.
pub(super) fn plan_gateway(
    scope: TranslationContext<'_>,
    object: &Object<GatewaySpec>,
) -> Option<Gateway> {
    let TranslationContext { key, reader, .. } = scope;
    let spec = &object.spec;
    let class_key = ObjectKey::new(Kind::GatewayClass, "", &spec.gateway_class_name);
    let class = reader.get::<GatewayClassSpec>(&class_key)?;
    if class.spec.controller_name != CONTROLLER {
        return None;
    }
    let mut listeners = Vec::new();
    listener::add_listeners(scope, spec, (key, object), &spec.listeners, &mut listeners);
    let allowed = AllowedNamespaces::from_spec(&spec.allowed_listeners.namespaces, "None");
    if !matches!(allowed, AllowedNamespaces::None) {
        for set in reader.list::<ListenerSetSpec>(Kind::ListenerSet, "") {
            let owner = ObjectKey::from_metadata(Kind::ListenerSet, &set.metadata);
            if parent_gateway_of(&owner, &set.spec).as_ref() == Some(key)
                && allowed.allows_attachment(reader, key, &owner)
            {
                let specs = &set.spec.listeners;
                listener::add_listeners(scope, spec, (&owner, &set), specs, &mut listeners);
            }
        }
    }
    let addresses = &spec.addresses;
    let has_parameters =
        class.spec.parameters_ref.is_some() || spec.infrastructure.parameters_ref.is_some();
    let has_unsupported_type = |address: &GatewayAddress| {
        address.type_.as_deref().is_some_and(|address_type| address_type != "IPAddress")
    };
    let in_class = UnknownFields::in_object(Kind::GatewayClass, &class).anywhere();
    let in_class = in_class.map(|problem| Problem {
        message: format!("in the GatewayClass, {}", problem.message),
        ..problem
    });
    let unknown_field =
        UnknownFields::in_object(Kind::Gateway, object).outside("listeners").or(in_class);
    let refused = if unknown_field.is_some() {
        unknown_field
    } else if has_parameters {
        Some(Problem::new(
            "InvalidParameters",
            "Skiff takes no parameters for Gateways; remove parametersRef from the Gateway and \
             its GatewayClass",
        ))
    } else if addresses.iter().any(has_unsupported_type) {
        Some(Problem::new("UnsupportedAddress", "only addresses of type IPAddress are supported"))
    } else if listeners.iter().all(|listener| listener.blocking_problem().is_some()) {
        Some(Problem::new(
            "ListenersNotValid",
            "no listener is valid; the conditions in status.listeners show why",
        ))
    } else {
        None
    };
    let client = spec.tls.backend.client_certificate_ref.as_ref();
    let client = client.map(|reference| {
        referenced_certificate(reader, key, reference, "InvalidClientCertificateRef")
    });
    let addresses =
        addresses.iter().map(|address| address.value.as_str()).filter(|text| !text.is_empty());
    Some(Gateway {
        refused,
        addresses: addresses.map(parse_routable_address).collect(),
        listeners,
        client_certificate: client.transpose(),
    })
}

/// Returns the key of a ListenerSet's parent Gateway.
pub(crate) fn parent_gateway_of(
    key: &ObjectKey,
    listener_set: &ListenerSetSpec,
) -> Option<ObjectKey> {
    key.resolve_reference(&listener_set.parent_ref, &[Kind::Gateway])
}

fn parse_routable_address(text: &str) -> Result<IpAddr, Problem> {
    let is_special = |ip: &IpAddr| {
        let is_local = match ip {
            IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
            IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.to_ipv4_mapped().is_some(),
        };
        is_local || ip.is_unspecified() || ip.is_loopback() || ip.is_multicast()
    };
    let address = text.parse().ok().filter(|ip| !is_special(ip));
    address.ok_or_else(|| {
        Problem::new("AddressNotUsable", format!("{text} is not a routable IP address"))
    })
}
