//! Resolves the `backendRefs` of a route.

use serde_json::Value;
use skiff_gateway::table::{Backend, ConfigError, ConfigResult, Upstream, Within as _};

use super::gateway::Gateway;
use super::route::Rules;
use crate::foreign;
use crate::json::Json as _;
use crate::kind::{Key, Kind};
use crate::problem::Problem;
use crate::references::{permitted, supported};
use crate::translation::Scope;

/// The origin of the connections to a route's backends.
#[derive(Clone, Copy)]
pub(crate) enum Caller<'a> {
    Gateway(&'a Gateway),
    /// A member of the mesh, with the resolver of a Service and port. It connects under its own
    /// address and identity, so other namespaces need no ReferenceGrant to protect them.
    Member(&'a dyn Fn(&Key, &Value) -> ConfigResult<Upstream>),
}

/// Collects the rules of one route for one caller.
pub(super) struct Builder<'a> {
    pub(super) scope: Scope<'a>,
    pub(super) caller: Caller<'a>,
    pub(super) rules: Rules,
}

impl Builder<'_> {
    pub(super) fn backends(&mut self, rule: &Value) -> Vec<Backend> {
        let backend = |reference: &Value| Backend {
            weight: reference["weight"].number().unwrap_or(1),
            upstream: self.upstream(reference).map_err(String::from),
            filters: self.filters(&reference["filters"]),
        };
        rule["backendRefs"].list().iter().map(backend).collect()
    }

    /// Resolves a reference, with the TLS settings of its BackendTLSPolicy.
    pub(super) fn upstream(&mut self, reference: &Value) -> ConfigResult<Upstream> {
        let Scope { key, reader, services, policies, .. } = self.scope;
        let gateway = match self.caller {
            Caller::Gateway(gateway) => gateway,
            Caller::Member(resolve) => {
                let service = supported(key, reference, &[Kind::Service], "InvalidKind")
                    .map_err(|problem| self.unresolved(problem))?;
                return resolve(&service, &reference["port"])
                    .map_err(|error| self.unresolved(Problem::new("BackendNotFound", error)));
            }
        };
        let service = permitted(reader, key, reference, &[Kind::Service], "InvalidKind")
            .map_err(|problem| self.unresolved(problem))?;
        let own = foreign::OwnGuards::default().with(&policies.traffic_of(reader, key, ""));
        for annotated in [key, &service] {
            foreign::check_object(&reader.get(annotated).unwrap_or_default(), own)
                .within(annotated)
                .map_err(|error| self.unresolved(Problem::new("UnsupportedValue", error)))?;
        }
        let protocol = if key.kind == Kind::UdpRoute { "UDP" } else { "TCP" };
        let resolved = services.resolve(reader, &service, &reference["port"], protocol);
        let (mut upstream, port) =
            resolved.map_err(|error| self.unresolved(Problem::new("BackendNotFound", error)))?;
        upstream.http2 |= key.kind == Kind::GrpcRoute;
        if matches!(key.kind, Kind::HttpRoute | Kind::GrpcRoute) {
            let found = policies.backend_tls_of(reader, &service, &port);
            self.rules.tls_policies.extend(found.iter().map(|(key, _)| (*key).clone()));
            if let Some((name, policy)) = found.first() {
                let client = gateway.client.clone().map_err(|problem| problem.message)?;
                upstream.tls = Some(policy.client(client).within(name)?);
            }
        }
        Ok(upstream)
    }

    /// Records an invalid reference, and returns it as an error.
    pub(super) fn unresolved(&mut self, problem: Problem) -> ConfigError {
        self.rules.unresolved.get_or_insert_with(|| problem.clone());
        problem.message.into()
    }

    /// Records an invalid rule. The API prescribes the message's first words.
    pub(super) fn invalid(&mut self, error: &str) {
        self.rules.invalid.get_or_insert_with(|| {
            Problem::new("UnsupportedValue", format!("Dropped Rule: {error}"))
        });
    }
}
