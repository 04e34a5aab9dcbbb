//! Inputs and results that the translations of Ingresses and of the Gateway API share.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use skiff_api::gateway::{CLASS, INGRESS_SERVICE, NAMESPACE, service_name, service_type};
use skiff_gateway::table::Port;

use crate::kind::{Key, Kind};
use crate::memo::Reader;
use crate::objects::Objects;
use crate::policies::Policies;
use crate::problem::Problem;
use crate::services::Services;
use crate::settings::Settings;

/// The inputs of one object's translation.
#[derive(Clone, Copy)]
pub(crate) struct Scope<'a> {
    pub(crate) key: &'a Key,
    pub(crate) reader: &'a Reader<'a>,
    pub(crate) services: &'a Services,
    pub(crate) policies: &'a Policies,
    pub(crate) settings: &'a Settings,
}

impl<'a> Scope<'a> {
    pub(crate) fn new(
        reader: &'a Reader<'a>,
        services: &'a Services,
        policies: &'a Policies,
    ) -> Self {
        Self { key: reader.subject, reader, services, policies, settings: reader.settings() }
    }
}

/// Prefix of annotations on the gateway's EndpointSlices, followed by a port such as `tcp-80`. The
/// value says why the gateway does not listen on that port of the node.
pub(crate) const UNAVAILABLE: &str = "unavailable.skiff.dev/";

/// Problems that arise between objects. Each becomes an Event.
pub(crate) type Warnings = BTreeMap<Key, Vec<Problem>>;

/// The ports behind one address: those of a Gateway, or those of all Ingresses.
pub(crate) struct Frontend {
    /// The Gateway, or `Frontend::ingress_key`.
    pub(crate) key: Key,
    /// The object whose age decides on the nodes' free ports.
    pub(crate) oldest: Key,
    pub(crate) ports: Vec<Arc<Port>>,
    /// Addresses that the user has asked for.
    pub(crate) addresses: Vec<IpAddr>,
}

impl Frontend {
    pub(crate) fn ingress_key() -> Key {
        Key::new(Kind::IngressClass, "", CLASS)
    }

    pub(crate) fn service_type(&self, objects: &Objects) -> String {
        service_type(&objects.value(&self.key)).to_owned()
    }

    /// Whether it listens on the nodes' ports. A load balancer without a pool needs them itself.
    pub(crate) fn wants_node_ports(&self, objects: &Objects) -> bool {
        self.addresses.is_empty() && self.service_type(objects) != "LoadBalancer"
    }
}

/// The Service of a frontend.
pub(crate) fn frontend_service_key(frontend: &Key) -> Key {
    match frontend.kind {
        Kind::Gateway => {
            Key::new(Kind::Service, &frontend.namespace, &service_name(&frontend.name))
        }
        _ => Key::new(Kind::Service, NAMESPACE, INGRESS_SERVICE),
    }
}

/// A host pattern, with or without its `*`, for messages.
pub(crate) fn describe_host(pattern: &str) -> String {
    match pattern {
        "" => "all unnamed hosts".to_owned(),
        domain if domain.starts_with('.') => format!("*{domain}"),
        host => host.to_owned(),
    }
}
