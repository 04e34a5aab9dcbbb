//! Resolves the `backendRefs` of a route to the backends that receive its requests.

use skiff_gateway_dataplane::table::{Backend, ConfigError, ConfigResult, Upstream, Within as _};

use super::gateway::Gateway;
use super::route::RouteRules;
use crate::foreign;
use crate::kind::{Kind, ObjectKey};
use crate::problem::Problem;
use crate::references::{resolve_permitted_reference, resolve_supported_reference};
use crate::resources::Reference;
use crate::resources::route::{BackendRef, RuleSpec};
use crate::resources::service::PortRef;
use crate::translation::TranslationContext;

/// The component that opens the connections to a route's backends: a Gateway or a mesh member.
#[derive(Clone, Copy)]
pub(crate) enum BackendClient<'a> {
    Gateway(&'a Gateway),
    /// The client is a pod in the service mesh.
    ///
    /// Such a pod connects with its own address and identity. A reference to another namespace
    /// gives it no additional access, and therefore needs no ReferenceGrant.
    Member {
        /// Finds the upstream for a Service and a port.
        resolve: &'a dyn Fn(&ObjectKey, &PortRef) -> ConfigResult<Upstream>,
        /// The backend for the rules that have none.
        default_backend: Option<&'a BackendRef>,
    },
}

/// Collects the translated rules of one route, for one Gateway or for the mesh.
pub(super) struct RulesBuilder<'a> {
    pub(super) scope: TranslationContext<'a>,
    pub(super) caller: BackendClient<'a>,
    pub(super) rules: RouteRules,
}

impl RulesBuilder<'_> {
    pub(super) fn resolve_backends(&mut self, rule: &RuleSpec) -> Vec<Backend> {
        let default = match self.caller {
            BackendClient::Gateway(_) => None,
            BackendClient::Member { default_backend, .. } => default_backend,
        };
        let default = default.filter(|_| rule.backend_refs.is_empty());
        let backend = |reference: &BackendRef| Backend {
            weight: reference.weight.unwrap_or(1),
            upstream: self.resolve_upstream(&reference.to_reference()),
            filters: self.translate_filters(&reference.filters),
        };
        rule.backend_refs.iter().chain(default).map(backend).collect()
    }

    /// Resolves a backend reference to an upstream. If a BackendTLSPolicy applies to the backend,
    /// the upstream gets that policy's TLS settings.
    pub(super) fn resolve_upstream(&mut self, reference: &Reference) -> ConfigResult<Upstream> {
        let TranslationContext { key, reader, services, policies, .. } = self.scope;
        let service_port = PortRef::from(reference.port);
        let gateway = match self.caller {
            BackendClient::Gateway(gateway) => gateway,
            BackendClient::Member { resolve, .. } => {
                let service =
                    resolve_supported_reference(key, reference, &[Kind::Service], "InvalidKind")
                        .map_err(|problem| self.record_unresolved_ref(problem))?;
                return resolve(&service, &service_port).map_err(|error| {
                    self.record_unresolved_ref(Problem::new("BackendNotFound", error))
                });
            }
        };
        let service =
            resolve_permitted_reference(reader, key, reference, &[Kind::Service], "InvalidKind")
                .map_err(|problem| self.record_unresolved_ref(problem))?;
        let enforced_rules = foreign::EnforcedAccessRules::default()
            .with_rules_of(&policies.traffic_policies_for(reader, key, ""));
        for annotated in [key, &service] {
            foreign::check_object_annotations(
                &reader.metadata(annotated).unwrap_or_default(),
                enforced_rules,
            )
            .within(annotated)
            .map_err(|error| self.record_unresolved_ref(Problem::new("UnsupportedValue", error)))?;
        }
        let protocol = if key.kind == Kind::UdpRoute { "UDP" } else { "TCP" };
        let resolved = services.resolve(reader, &service, &service_port, protocol);
        let (mut upstream, port) = resolved
            .map_err(|error| self.record_unresolved_ref(Problem::new("BackendNotFound", error)))?;
        upstream.http2 |= key.kind == Kind::GrpcRoute;
        if matches!(key.kind, Kind::HttpRoute | Kind::GrpcRoute) {
            let tls_policies = policies.backend_tls_policies_for(reader, &service, &port);
            self.rules.tls_policies.extend(tls_policies.iter().map(|(key, _)| (*key).clone()));
            if let Some((name, policy)) = tls_policies.first() {
                let client =
                    gateway.client_certificate.clone().map_err(|problem| problem.message)?;
                upstream.tls = Some(policy.build_client_tls(client).within(name)?);
            }
        }
        Ok(upstream)
    }

    /// Records an invalid reference for the condition `ResolvedRefs`, and returns the problem as an
    /// error. Only the route's first invalid reference is kept.
    pub(super) fn record_unresolved_ref(&mut self, problem: Problem) -> ConfigError {
        self.rules.unresolved.get_or_insert_with(|| problem.clone());
        problem.message.into()
    }

    /// Records the route's first invalid rule. The Gateway API requires the message to begin with
    /// "Dropped Rule".
    pub(super) fn record_invalid_rule(&mut self, error: &str) {
        self.rules.invalid.get_or_insert_with(|| {
            Problem::new("UnsupportedValue", format!("Dropped Rule: {error}"))
        });
    }
}
