//! The kinds of object that the gateway and the mesh watch, and the keys that identify objects.

use std::fmt;
use std::sync::Arc;

use kube::Client;
use kube::runtime::watcher::Config;
use serde_json::Value;
use skiff_api::gateway::{
    GROUP, NAME, NAMESPACE, POD_LABEL, POLICY_GROUP, SECRET_SELECTOR, grant, versions,
};
use skiff_api::{messages, meta};
use skiff_client::Api;
use skiff_gateway_dataplane::table::Source;

use crate::resources::{Metadata, Reference};

macro_rules! kinds {
    ($($kind:ident: $name:literal, $group:expr, $version:literal, $plural:literal;)+) => {
        /// A kind of Kubernetes object that the gateway or the mesh watches.
        ///
        /// The order of the variants matters. The gateway writes a status only for `Gateway` and
        /// the kinds after it, and it writes the statuses in this order.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Kind { $(#[doc = $name] $kind),+ }

        impl Kind {
            /// All kinds that the gateway watches. The list omits the kinds that only the mesh
            /// watches.
            pub const ALL: &[Self] = [$(Self::$kind),+].split_at(Self::Definition as usize).0;

            /// Returns the kind's name, API group, preferred version and plural resource name.
            pub(crate) fn names(self) -> [&'static str; 4] {
                match self { $(Self::$kind => [$name, $group, $version, $plural]),+ }
            }
        }
    };
}

kinds! {
    Namespace: "Namespace", "", "v1", "namespaces";
    Node: "Node", "", "v1", "nodes";
    Pod: "Pod", "", "v1", "pods";
    Service: "Service", "", "v1", "services";
    Secret: "Secret", "", "v1", "secrets";
    ConfigMap: "ConfigMap", "", "v1", "configmaps";
    EndpointSlice: "EndpointSlice", "discovery.k8s.io", "v1", "endpointslices";
    IngressClass: "IngressClass", "networking.k8s.io", "v1", "ingressclasses";
    GatewayClass: "GatewayClass", GROUP, "v1", "gatewayclasses";
    Gateway: "Gateway", GROUP, "v1", "gateways";
    ListenerSet: "ListenerSet", GROUP, "v1", "listenersets";
    Ingress: "Ingress", "networking.k8s.io", "v1", "ingresses";
    HttpRoute: "HTTPRoute", GROUP, "v1", "httproutes";
    GrpcRoute: "GRPCRoute", GROUP, "v1", "grpcroutes";
    TlsRoute: "TLSRoute", GROUP, "v1", "tlsroutes";
    TcpRoute: "TCPRoute", GROUP, "v1", "tcproutes";
    UdpRoute: "UDPRoute", GROUP, "v1", "udproutes";
    ReferenceGrant: "ReferenceGrant", GROUP, "v1beta1", "referencegrants";
    BackendTlsPolicy: "BackendTLSPolicy", GROUP, "v1", "backendtlspolicies";
    TrafficPolicy: "TrafficPolicy", POLICY_GROUP, "v1alpha1", "trafficpolicies";
    // Only the mesh watches the following kinds.
    Definition: "CustomResourceDefinition", "apiextensions.k8s.io", "v1", "customresourcedefinitions";
    VirtualService: "VirtualService", "networking.istio.io", "v1", "virtualservices";
    DestinationRule: "DestinationRule", "networking.istio.io", "v1", "destinationrules";
    PeerAuthentication: "PeerAuthentication", "security.istio.io", "v1", "peerauthentications";
    AuthorizationPolicy: "AuthorizationPolicy", "security.istio.io", "v1", "authorizationpolicies";
    RequestAuthentication: "RequestAuthentication", "security.istio.io", "v1", "requestauthentications";
}

impl Kind {
    pub(crate) const ROUTES: &[Self] =
        &[Self::HttpRoute, Self::GrpcRoute, Self::TlsRoute, Self::TcpRoute, Self::UdpRoute];
    /// The kinds of route that may have a Service as their parent, and so apply in the mesh.
    pub(crate) const MESH_ROUTES: &[Self] = &[Self::HttpRoute, Self::GrpcRoute, Self::TcpRoute];
    pub(crate) const ISTIO: &[Self] = &[
        Self::VirtualService,
        Self::DestinationRule,
        Self::PeerAuthentication,
        Self::AuthorizationPolicy,
        Self::RequestAuthentication,
    ];

    pub(crate) fn name(self) -> &'static str {
        self.names()[0]
    }

    pub(crate) fn group(self) -> &'static str {
        self.names()[1]
    }

    pub(crate) fn api_version(self) -> String {
        let [_, group, version, _] = self.names();
        if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") }
    }

    /// Returns a client for the preferred API version of this kind.
    pub fn api_client(self, client: &Client, namespace: &str) -> Api<Value> {
        let [_, group, version, plural] = self.names();
        Api::of_resource(client.clone(), group, version, plural, namespace)
    }

    /// Returns a client for each API version that the kind's CRD may serve. The preferred version
    /// comes first.
    pub fn api_clients_for_all_versions(self, client: &Client, namespace: &str) -> Vec<Api<Value>> {
        let [_, group, preferred, plural] = self.names();
        let api = |version| Api::of_resource(client.clone(), group, version, plural, namespace);
        // The CRDs of older Istio releases do not serve `v1`. Without a fallback to `v1beta1`,
        // their policies would seem not to exist.
        let older = Self::ISTIO.contains(&self).then_some("v1beta1");
        versions(group, preferred).into_iter().chain(older).map(api).collect()
    }

    /// Returns the namespace and the selectors for watching this kind.
    ///
    /// The API server lets the gateway watch pods, Secrets and ConfigMaps only with exactly this
    /// namespace and these selectors. It sends only the Secrets and ConfigMaps that
    /// [`skiff_api::gateway::references`] finds.
    pub(crate) fn watch_namespace_and_selectors(self) -> (&'static str, Config) {
        // List in small pages, because a parsed page needs twenty times as much memory as its text.
        let config = Config::default().page_size(100);
        match self {
            Self::Pod => (NAMESPACE, config.labels(&format!("{POD_LABEL}={NAME}"))),
            Self::Secret => ("", config.fields(SECRET_SELECTOR)),
            // Watch only the CRDs that Skiff has installed. The CRDs of a real Istio lack this
            // label.
            Self::Definition => ("", config.labels("skiff.dev/istio=translated")),
            _ => ("", config),
        }
    }
}

/// Identifies an object by its kind, namespace and name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectKey {
    pub(crate) kind: Kind,
    pub(crate) namespace: Arc<str>,
    pub(crate) name: Arc<str>,
}

impl ObjectKey {
    /// Creates a key. The namespace of a cluster-wide object is empty.
    pub fn new(kind: Kind, namespace: &str, name: &str) -> Self {
        Self { kind, namespace: namespace.into(), name: name.into() }
    }

    pub(crate) fn from_object(kind: Kind, object: &Value) -> Self {
        Self::new(kind, meta::namespace(object), meta::name(object))
    }

    pub(crate) fn from_metadata(kind: Kind, metadata: &Metadata) -> Self {
        Self::new(kind, &metadata.namespace, &metadata.name)
    }

    /// Returns the key of the object that `reference` points to. Returns `None` if the object's
    /// kind is not in `kinds`.
    ///
    /// If the reference omits the kind, the first of `kinds` is used. If it omits the namespace,
    /// the namespace of `self` is used.
    pub(crate) fn resolve_reference(&self, reference: &Reference, kinds: &[Kind]) -> Option<Self> {
        let kind = kinds.iter().find(|kind| {
            reference.kind.as_deref().is_none_or(|name| name == kind.name())
                && reference.group.as_deref().is_none_or(|group| group == kind.group())
        })?;
        let namespace = reference.namespace.as_deref().unwrap_or(&self.namespace);
        Some(Self::new(*kind, namespace, &reference.name))
    }

    /// Returns whether the object is of `kind` and in `namespace`. An empty `namespace` matches all
    /// namespaces.
    pub(crate) fn has_kind_and_namespace(&self, kind: Kind, namespace: &str) -> bool {
        self.kind == kind && (namespace.is_empty() || *self.namespace == *namespace)
    }

    /// Returns this object's API group, kind, namespace and name, as the type that the check of
    /// ReferenceGrants expects.
    pub(crate) fn to_reference_object(&self) -> grant::Object {
        let namespace = self.namespace.to_string();
        let name = self.name.to_string();
        grant::Object { group: self.kind.group(), kind: self.kind.name(), namespace, name }
    }

    /// Returns this object's kind, namespace and name as a `Source`. The routing table uses a
    /// `Source` to record which object has defined a route.
    pub(crate) fn to_route_source(&self) -> Source {
        Source {
            kind: self.kind.name(),
            namespace: self.namespace.clone(),
            name: self.name.clone(),
        }
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&messages::object(self.kind.name(), &self.namespace, &self.name))
    }
}
