//! Inputs and results that the translations of Ingresses and of the Gateway API share.

mod hosts;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use skiff_api::gateway::{CLASS, INGRESS_SERVICE, NAMESPACE, service_name, service_type};
use skiff_gateway_dataplane::table::Port;

pub(crate) use self::hosts::{HostOwners, HostRequest, RefusedHosts, Subdomains};
use crate::isolation::audience::{Audience, allowed_source_ranges, source_ranges_of_frontend};
use crate::kind::{Kind, ObjectKey};
use crate::memo::Reader;
use crate::objects::WatchedObjects;
use crate::policies::Policies;
use crate::problem::Problem;
use crate::resources::gateway::Frontend;
use crate::resources::service::Service;
use crate::services::Services;
use crate::settings::Settings;

/// Everything that is needed to translate one Ingress or Gateway API object into proxy
/// configuration.
#[derive(Clone, Copy)]
pub(crate) struct TranslationContext<'a> {
    pub(crate) key: &'a ObjectKey,
    pub(crate) reader: &'a Reader<'a>,
    pub(crate) services: &'a Services,
    pub(crate) policies: &'a Policies,
    pub(crate) settings: &'a Settings,
}

impl<'a> TranslationContext<'a> {
    pub(crate) fn new(
        reader: &'a Reader<'a>,
        services: &'a Services,
        policies: &'a Policies,
    ) -> Self {
        Self { key: reader.subject, reader, services, policies, settings: reader.settings() }
    }
}

/// The prefix of annotations on the gateway's EndpointSlices. A port name such as `tcp-80` follows
/// the prefix. The annotation's value says why the gateway does not listen on that port of the
/// node.
pub(crate) const UNAVAILABLE: &str = "unavailable.skiff.dev/";

/// For each object, the problems that result from conflicts with other objects. Each problem
/// becomes an Event.
pub(crate) type Warnings = BTreeMap<ObjectKey, Vec<Problem>>;

/// A group of ports that share one address. A frontend contains either the ports of one Gateway, or
/// the ports of all Ingresses.
pub struct FrontendPortGroup {
    /// The key of the Gateway that these ports belong to. For the ports of the Ingresses, it is the
    /// key from `ingress_key`.
    pub key: ObjectKey,
    /// The creation time of this object counts as the age of this group of ports. If several groups
    /// want the same free port of the nodes, the oldest group gets it.
    pub(crate) oldest: ObjectKey,
    /// The ports, with their listeners and routes.
    pub ports: Vec<Arc<Port>>,
    /// The IP addresses that the user has requested for this group of ports.
    pub addresses: Vec<IpAddr>,
}

impl FrontendPortGroup {
    /// Returns the key of the Ingresses' shared group of ports. It is the key of Skiff's
    /// IngressClass.
    pub(crate) fn ingress_key() -> ObjectKey {
        ObjectKey::new(Kind::IngressClass, "", CLASS)
    }

    pub(crate) fn service_type(&self, objects: &WatchedObjects) -> String {
        service_type(&objects.value(&self.key)).to_owned()
    }

    /// Returns whether these ports should be opened directly on the nodes, where every client can
    /// reach them. That is not the case if the user has requested IP addresses, or has limited the
    /// clients. Nor is it the case for a LoadBalancer Service, because a load balancer without an
    /// address pool needs the nodes' ports for itself.
    pub fn wants_host_ports(&self, objects: &WatchedObjects) -> bool {
        self.is_published_on_nodes(objects) && self.audience(objects) == Audience::Everyone
    }

    /// Returns whether clients from outside the cluster are meant to use the nodes' addresses.
    pub(crate) fn is_published_on_nodes(&self, objects: &WatchedObjects) -> bool {
        self.addresses.is_empty() && self.service_type(objects) == "NodePort"
    }

    /// Returns the clients that the type and the source ranges of the Service allow.
    pub(crate) fn audience(&self, objects: &WatchedObjects) -> Audience {
        // A Gateway passes its annotations on to its Service. Read them at their origin too,
        // because the Service may not exist yet, or the API server may have refused them.
        let frontend: Frontend = objects.decode(&self.key);
        let service: Service = objects.decode(&key_of_exposing_service(&self.key));
        let ranges =
            allowed_source_ranges(&service).or_else(|| source_ranges_of_frontend(&frontend));
        let is_published = self.service_type(objects) != "ClusterIP" || !self.addresses.is_empty();
        match ranges {
            _ if !is_published => Audience::ClusterAnd(Vec::new()),
            Some(ranges) => Audience::ClusterAnd(ranges),
            None => Audience::Everyone,
        }
    }
}

/// Clients reach a Gateway or the Ingresses through a Service. Returns the key of this Service.
/// `frontend` is the key of the Gateway, or of Skiff's IngressClass.
pub fn key_of_exposing_service(frontend: &ObjectKey) -> ObjectKey {
    match frontend.kind {
        Kind::Gateway => {
            ObjectKey::new(Kind::Service, &frontend.namespace, &service_name(&frontend.name))
        }
        _ => ObjectKey::new(Kind::Service, NAMESPACE, INGRESS_SERVICE),
    }
}

/// Formats a host pattern for messages. A wildcard pattern may be passed with or without its `*`.
pub(crate) fn describe_host(pattern: &str) -> String {
    match pattern {
        "" => "all hosts that are not listed by name".to_owned(),
        domain if domain.starts_with('.') => format!("*{domain}"),
        host => host.to_owned(),
    }
}
