//! Translates a Gateway with its ListenerSets.

use std::net::IpAddr;

use serde_json::Value;
use skiff_api::gateway::CONTROLLER;
use skiff_gateway::table::Certificate;

use super::listener::{self, Listener, Namespaces};
use crate::json::Json as _;
use crate::kind::{Key, Kind};
use crate::problem::Problem;
use crate::references::referenced_certificate;
use crate::translation::Scope;

pub(crate) struct Gateway {
    pub(crate) refused: Option<Problem>,
    /// The addresses in its spec.
    pub(crate) addresses: Result<Vec<IpAddr>, Problem>,
    /// Its own listeners, then those of the allowed ListenerSets by age.
    pub(crate) listeners: Vec<Listener>,
    /// The certificate for connections to backends.
    pub(crate) client: Result<Option<Certificate>, Problem>,
}

/// Translates a Gateway, unless it belongs to another controller.
pub(super) fn plan(scope: Scope<'_>, object: &Value) -> Option<Gateway> {
    let Scope { key, reader, .. } = scope;
    let spec = &object["spec"];
    let class = reader.get(&Key::new(Kind::GatewayClass, "", spec["gatewayClassName"].text()))?;
    if class["spec"]["controllerName"] != CONTROLLER {
        return None;
    }
    let mut listeners = Vec::new();
    listener::add_all(scope, spec, key, &spec["listeners"], &mut listeners);
    let allowed = Namespaces::of(&spec["allowedListeners"]["namespaces"], "None");
    if !matches!(allowed, Namespaces::None) {
        for set in reader.list(Kind::ListenerSet, "") {
            let owner = Key::of(Kind::ListenerSet, &set);
            if parent_of(&owner, &set).as_ref() == Some(key) && allowed.admits(reader, key, &owner)
            {
                listener::add_all(scope, spec, &owner, &set["spec"]["listeners"], &mut listeners);
            }
        }
    }
    let addresses = spec["addresses"].list();
    let refused = if class["spec"]["parametersRef"].is_object()
        || spec["infrastructure"]["parametersRef"].is_object()
    {
        Some(Problem::new(
            "InvalidParameters",
            "Skiff takes no parameters; remove parametersRef from the Gateway and its class",
        ))
    } else if addresses
        .iter()
        .any(|address| address["type"].as_str().is_some_and(|of| of != "IPAddress"))
    {
        Some(Problem::new("UnsupportedAddress", "only addresses of type IPAddress are supported"))
    } else if listeners.iter().all(|listener| listener.problem().is_some()) {
        Some(Problem::new("ListenersNotValid", "no listener is valid; see their conditions"))
    } else {
        None
    };
    let client = spec["tls"]["backend"].get("clientCertificateRef");
    let client = client.map(|reference| {
        referenced_certificate(reader, key, reference, "InvalidClientCertificateRef")
    });
    let addresses =
        addresses.iter().map(|address| address["value"].text()).filter(|text| !text.is_empty());
    Some(Gateway {
        refused,
        addresses: addresses.map(usable).collect(),
        listeners,
        client: client.transpose(),
    })
}

/// The Gateway of a ListenerSet.
pub(crate) fn parent_of(key: &Key, set: &Value) -> Option<Key> {
    key.target(&set["spec"]["parentRef"], &[Kind::Gateway])
}

fn usable(text: &str) -> Result<IpAddr, Problem> {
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
