//! Translates the listeners of a Gateway: their route kinds, TLS settings and conflicts.

use std::sync::Arc;

use serde_json::json;
use skiff_api::gateway::authority::{self, HOSTS_OPTION};
use skiff_api::reasons;
use skiff_api::selector::LabelSelector;
use skiff_gateway_dataplane::table::{ClientValidation, ConfigResult, Policy, ServerTls, invalid};

use crate::kind::{Kind, ObjectKey};
use crate::memo::Reader;
use crate::policies::TrafficPolicyPlan;
use crate::problem::Problem;
use crate::references::{load_ca_bundle, referenced_certificate};
use crate::resources::gateway::{
    FrontendTls, GatewaySpec, ListenerSpec, NamespaceChoice, RawListeners,
};
use crate::resources::{Object, Reference, decode};
use crate::shapes::UnknownFields;
use crate::translation::TranslationContext;

pub(crate) struct Listener {
    /// The Gateway or ListenerSet that defines the listener.
    pub(crate) owner: ObjectKey,
    pub(crate) name: String,
    pub(crate) kinds: Vec<Kind>,
    /// The reason why the listener is not accepted, other than a conflict.
    pub(crate) refused: Option<Problem>,
    pub(crate) conflict: Option<Problem>,
    /// The reason why the listener's condition `ResolvedRefs` is false.
    pub(crate) unresolved: Option<Problem>,
    /// Whether the listener requests client certificates, but also accepts clients that have no
    /// valid certificate.
    pub(crate) is_insecure: bool,
    /// Whether the listener cannot serve requests because of an invalid reference, for example to a
    /// missing certificate. The field `unresolved` describes that reference.
    is_broken: bool,
    pub(super) port: u16,
    pub(super) hostname: String,
    /// The family of the listener's protocol, or `None` if the protocol is unknown.
    pub(super) family: Option<ProtocolFamily>,
    pub(super) namespaces: AllowedNamespaces,
    pub(super) tls: Option<Arc<ServerTls>>,
    pub(super) policies: Vec<Arc<Policy>>,
}

/// A group of listener protocols that are served in the same way on a port. For example, HTTPS and
/// TLS are both in the family `Tls`, so they can share a port.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum ProtocolFamily {
    Http,
    Tls,
    Tcp,
    Udp,
}

/// The namespaces whose routes or ListenerSets may attach.
pub(super) enum AllowedNamespaces {
    None,
    Same,
    All,
    Selected(LabelSelector),
}

/// Translates `specs`, and appends the results to `listeners`. `specs` are the listeners of
/// `owner`, which is the Gateway itself or one of its ListenerSets.
///
/// If listeners of two owners conflict, the listener that was added first wins. If two listeners of
/// the same owner conflict, neither wins.
pub(super) fn add_listeners<Spec>(
    scope: TranslationContext<'_>,
    gateway: &GatewaySpec,
    (owner, object): (&ObjectKey, &Object<Spec>),
    specs: &[ListenerSpec],
    listeners: &mut Vec<Listener>,
) {
    let earlier_count = listeners.len();
    let mut conflict_free_indexes = Vec::new();
    let unknown_fields = UnknownFields::in_object(owner.kind, object);
    let raw: RawListeners = decode(&object.raw_spec);
    for (index, spec) in specs.iter().enumerate() {
        let ingress_ca_hosts = raw.listeners.get(index).and_then(authority::listener_hosts);
        let mut new = Listener::new(scope, gateway, owner, spec, ingress_ca_hosts);
        new.refused = unknown_fields.affecting("listeners", index).or(new.refused);
        // Check for conflicts with the listeners that the Gateway and other ListenerSets have added
        // earlier. Such a listener keeps its host name reserved, even if it has a conflict itself.
        let mut earlier = listeners[..earlier_count]
            .iter()
            .filter(|other| other.conflict.is_none() || other.family == new.family);
        new.conflict = earlier.find_map(|other| new.conflict_with(other));
        if new.conflict.is_none() {
            conflict_free_indexes.push(listeners.len());
        }
        listeners.push(new);
    }
    for &index in &conflict_free_indexes {
        let mut others = conflict_free_indexes.iter().filter(|other| **other != index);
        listeners[index].conflict =
            others.find_map(|other| listeners[index].conflict_with(&listeners[*other]));
    }
}

impl Listener {
    /// Returns the reason why the listener does not serve requests, or `None` if it serves them.
    pub(crate) fn blocking_problem(&self) -> Option<&Problem> {
        self.conflict
            .as_ref()
            .or(self.refused.as_ref())
            .or(self.unresolved.as_ref().filter(|_| self.is_broken))
    }

    /// `ingress_ca_hosts` is set if the listener requests certificates from the ingress CA.
    fn new(
        scope: TranslationContext<'_>,
        gateway: &GatewaySpec,
        owner: &ObjectKey,
        spec: &ListenerSpec,
        ingress_ca_hosts: Option<Vec<&str>>,
    ) -> Self {
        let name = spec.name.as_str();
        let protocol = spec.protocol.as_str();
        let (family, kinds): (_, &[Kind]) = match protocol {
            "HTTP" => (Some(ProtocolFamily::Http), &[Kind::HttpRoute, Kind::GrpcRoute]),
            "HTTPS" => (Some(ProtocolFamily::Tls), &[Kind::HttpRoute, Kind::GrpcRoute]),
            "TLS" => (Some(ProtocolFamily::Tls), &[Kind::TlsRoute]),
            "TCP" => (Some(ProtocolFamily::Tcp), &[Kind::TcpRoute]),
            "UDP" => (Some(ProtocolFamily::Udp), &[Kind::UdpRoute]),
            _ => (None, &[]),
        };
        let unsupported_protocol = || {
            let message = format!("protocol {protocol} is not HTTP, HTTPS, TLS, TCP or UDP");
            Problem::new("UnsupportedProtocol", message)
        };
        let section = if owner == scope.key { name } else { "" };
        let mut policies = scope.policies.traffic_plans_for(scope.reader, scope.key, section);
        let unenforceable =
            unenforceable_policy(name, &policies).filter(|_| is_stream_protocol(protocol));
        // An invalid TrafficPolicy makes a listener reject all traffic. So a TCP or UDP listener
        // keeps only the policies that allow or deny IP addresses. Otherwise, a mistake in a field
        // such as `cache` would also block unrelated ports, for example the port of a database.
        policies.retain(|plan| plan.lists_addresses || !matches!(protocol, "TCP" | "UDP"));
        let mut listener = Self {
            owner: owner.clone(),
            name: name.to_owned(),
            kinds: kinds.to_vec(),
            refused: family.is_none().then(unsupported_protocol).or(unenforceable),
            conflict: None,
            unresolved: None,
            is_insecure: false,
            is_broken: false,
            port: spec.port,
            hostname: spec.hostname.clone(),
            family,
            namespaces: AllowedNamespaces::from_spec(&spec.allowed_routes.namespaces, "Same"),
            tls: None,
            policies: policies.iter().map(|plan| plan.policy.clone()).collect(),
        };
        listener.restrict_route_kinds(&spec.allowed_routes.kinds);
        if protocol == "HTTPS" || (protocol == "TLS" && spec.tls.mode != "Passthrough") {
            let validation = listener.read_client_validation(scope, &gateway.tls.frontend);
            let references = &spec.tls.certificate_refs;
            let tls = match ingress_ca_hosts {
                Some(hosts) if references.is_empty() => {
                    tls_from_ingress_ca(scope.reader, &hosts, validation)
                }
                _ => listener.build_server_tls(scope.reader, references, validation),
            };
            match tls {
                Ok(tls) => listener.tls = Some(tls),
                Err(error) => {
                    listener
                        .unresolved
                        .get_or_insert(Problem::new(reasons::INVALID_CERTIFICATE_REF, error));
                    listener.is_broken = true;
                }
            }
        }
        listener
    }

    fn restrict_route_kinds(&mut self, allowed: &[Reference]) {
        let kind_of = |entry| Some(self.owner.resolve_reference(entry, &self.kinds)?.kind);
        if let Some(unfit) = allowed.iter().find(|entry| kind_of(entry).is_none()) {
            let message = format!(
                "the route kind {} in allowedRoutes does not match the listener's protocol",
                json!(unfit.kind)
            );
            self.unresolved = Some(Problem::new("InvalidRouteKinds", message));
        }
        if !allowed.is_empty() {
            self.kinds = allowed.iter().filter_map(kind_of).collect();
            self.is_broken = self.kinds.is_empty();
        }
    }

    fn read_client_validation(
        &mut self,
        scope: TranslationContext<'_>,
        frontend: &FrontendTls,
    ) -> Option<ClientValidation> {
        let validation = frontend.validation_at(self.port)?;
        let (ca_pem, problem) = load_ca_bundle(
            scope.reader,
            scope.key,
            &validation.ca_certificate_refs,
            "InvalidCACertificateKind",
        );
        self.unresolved = problem.or(self.unresolved.take());
        self.is_insecure = validation.mode == "AllowInsecureFallback";
        if ca_pem.is_empty() {
            let message = "there is no valid CA certificate to verify client certificates; the condition \
                 ResolvedRefs shows why";
            self.refused.get_or_insert_with(|| Problem::new("NoValidCACertificate", message));
        }
        Some(ClientValidation { ca_pem, optional: self.is_insecure })
    }

    /// Builds the TLS settings from the valid certificates in `certificateRefs`. An invalid
    /// reference is recorded in `unresolved`, but is an error only if no certificate is valid.
    fn build_server_tls(
        &mut self,
        reader: &Reader<'_>,
        references: &[Reference],
        validation: Option<ClientValidation>,
    ) -> ConfigResult<Arc<ServerTls>> {
        let mut certificates = Vec::new();
        for reference in references {
            match referenced_certificate(
                reader,
                &self.owner,
                reference,
                reasons::INVALID_CERTIFICATE_REF,
            ) {
                Ok(certificate) => certificates.push((String::new(), certificate)),
                Err(problem) => _ = self.unresolved.get_or_insert(problem),
            }
        }
        if certificates.is_empty() {
            return Err("the listener has no certificate; set tls.certificateRefs".into());
        }
        ServerTls::new(certificates, validation)
    }

    fn conflict_with(&self, other: &Self) -> Option<Problem> {
        let family = self.family?;
        let other_family = other.family?;
        if self.port != other.port
            || (family == ProtocolFamily::Udp) != (other_family == ProtocolFamily::Udp)
        {
            return None;
        }
        let (reason, detail) = match family {
            _ if family != other_family => ("ProtocolConflict", " with another protocol"),
            ProtocolFamily::Tcp | ProtocolFamily::Udp => ("ProtocolConflict", ""),
            _ if self.hostname == other.hostname => {
                ("HostnameConflict", " with the same host name")
            }
            _ => return None,
        };
        Some(Problem::new(
            reason,
            format!(
                "this listener conflicts with listener {} of {}, which also uses port {}{detail}",
                other.name, other.owner, self.port
            ),
        ))
    }
}

/// Returns whether a listener with this protocol forwards traffic without reading HTTP.
pub(crate) fn is_stream_protocol(protocol: &str) -> bool {
    matches!(protocol, "TCP" | "TLS" | "UDP")
}

/// Returns a problem if a TrafficPolicy asks for a login on the listener `name`, which does not
/// read HTTP and so cannot check a login.
fn unenforceable_policy(name: &str, policies: &[&TrafficPolicyPlan]) -> Option<Problem> {
    let plan = policies.iter().find(|plan| plan.has_http_access_rule)?;
    let message = format!(
        "listener {name} cannot enforce the access rules of {} without HTTP, so it rejects all \
         clients; name only the HTTP and HTTPS listeners in the policy's sectionName, and protect \
         this listener with another policy that has only allow and deny",
        plan.policy.name
    );
    Some(Problem::causing_rejected_requests("UnsupportedValue", message))
}

/// Builds TLS settings that use certificates from the ingress CA.
fn tls_from_ingress_ca(
    reader: &Reader<'_>,
    hosts: &[&str],
    validation: Option<ClientValidation>,
) -> ConfigResult<Arc<ServerTls>> {
    if hosts.is_empty() {
        return Err(invalid!(
            "the ingress CA needs a host name for the certificate; set the listener's hostname, \
             or the TLS option {HOSTS_OPTION}"
        ));
    }
    ServerTls::new(
        vec![(String::new(), reader.issued_certificates().listener_certificate()?)],
        validation,
    )
}

impl AllowedNamespaces {
    pub(super) fn from_spec(spec: &NamespaceChoice, default: &str) -> Self {
        match spec.from.as_deref().unwrap_or(default) {
            "Same" => Self::Same,
            "All" => Self::All,
            "Selector" if spec.selector.is_object() => {
                LabelSelector::from_value(&spec.selector).map_or(Self::None, Self::Selected)
            }
            _ => Self::None,
        }
    }

    /// Returns whether `child`, which is a route or a ListenerSet, may attach to `parent`.
    pub(super) fn allows_attachment(
        &self,
        reader: &Reader<'_>,
        parent: &ObjectKey,
        child: &ObjectKey,
    ) -> bool {
        match self {
            Self::None => false,
            Self::Same => parent.namespace == child.namespace,
            Self::All => true,
            Self::Selected(selector) => {
                let namespace =
                    reader.metadata(&ObjectKey::new(Kind::Namespace, "", &child.namespace));
                namespace.is_some_and(|namespace| selector.matches_labels(Some(&namespace.labels)))
            }
        }
    }
}
