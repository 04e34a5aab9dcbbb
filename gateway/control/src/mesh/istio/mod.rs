//! Translates five of Istio's kinds into the mesh's routes and policies. This module does no I/O.
//!
//! VirtualServices and DestinationRules apply on the client's side. The three security kinds apply
//! on the server's side. Each part of an object that the mesh does not support causes a warning.

mod definitions;
mod fields;

mod actions;
mod destination_rule;
mod matches;
mod virtual_service;

mod authentication;
mod authorization;
mod targets;
mod tokens;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use skiff_gateway_dataplane::table::Policy;
use skiff_mesh_identity::directory::Workload;

pub use self::definitions::{companions, definitions, is_own};
use self::destination_rule::{DestinationRule, ServiceDestinationRules};
use self::fields::WarningCollector;
use self::targets::AccessPolicyForSelectedPods;
use self::virtual_service::{ServiceRoutes, VirtualServiceTranslator};
use crate::isolation::NamespaceIsolation;
use crate::kind::{Kind, ObjectKey};
use crate::memo::{ConfigUpdate, PerObjectConfigCache, Reader};
use crate::mesh::attachment::RouteAttachment;
use crate::mesh::endpoints::EndpointLists;
use crate::policies::Policies;
use crate::problem::Problem;
use crate::resources::istio::destination_rule::DestinationRuleSpec;
use crate::resources::istio::security::{
    AuthorizationPolicySpec, PeerAuthenticationSpec, RequestAuthenticationSpec,
};
use crate::resources::istio::virtual_service::VirtualServiceSpec;
use crate::resources::{Decode, Object};

/// The translations of all Istio objects, with one cache for each kind.
#[derive(Default)]
pub(crate) struct TranslatedIstioObjects {
    rules: PerObjectConfigCache<ConfigWithWarnings<DestinationRule>>,
    routes: PerObjectConfigCache<ConfigWithWarnings<Vec<ServiceRoutes>>>,
    modes: PerObjectConfigCache<ConfigWithWarnings<authentication::MutualTlsModes>>,
    guards: PerObjectConfigCache<ConfigWithWarnings<AccessPolicyForSelectedPods>>,
    tokens: PerObjectConfigCache<ConfigWithWarnings<AccessPolicyForSelectedPods>>,
}

/// A snapshot of the access rules from Istio's security kinds, which apply on the server's side.
/// Each kind is sorted from oldest to newest.
#[derive(Clone, Default)]
pub(crate) struct IstioAccessRules {
    modes: Vec<Arc<authentication::MutualTlsModes>>,
    guards: Vec<Arc<AccessPolicyForSelectedPods>>,
}

struct ConfigWithWarnings<T> {
    /// The mesh configuration that was computed from the Istio object, or `None` if the object has
    /// no effect.
    result: Option<Arc<T>>,
    warnings: Vec<Problem>,
}

type TranslateFn<'a, Spec, T> =
    &'a dyn Fn(&Reader<'_>, Object<Spec>, &mut WarningCollector) -> Option<T>;

impl TranslatedIstioObjects {
    pub(crate) fn update(
        &mut self,
        pass: &mut ConfigUpdate<'_>,
        lists: &EndpointLists,
        policies: &Policies,
        isolation: &NamespaceIsolation,
    ) {
        self.rules.update_config_for_istio_kind::<DestinationRuleSpec>(
            pass,
            Kind::DestinationRule,
            &|reader, object, report| {
                destination_rule::plan_destination_rule(reader, object, report)
            },
        );
        let rules = &self.rules;
        self.routes.update_config_for_istio_kind::<VirtualServiceSpec>(
            pass,
            Kind::VirtualService,
            &|reader, object, report| {
                VirtualServiceTranslator {
                    reader,
                    lists,
                    policies,
                    rules,
                    spec: &object.spec,
                    wrong_type: object.check_types().err(),
                    report,
                }
                .plan_routes()
            },
        );
        self.modes.update_config_for_istio_kind::<PeerAuthenticationSpec>(
            pass,
            Kind::PeerAuthentication,
            &|reader, object, report| {
                Some(authentication::plan_peer_authentication(reader.subject, &object, report))
            },
        );
        self.guards.update_config_for_istio_kind::<AuthorizationPolicySpec>(
            pass,
            Kind::AuthorizationPolicy,
            &|reader, object, report| {
                authorization::plan_authorization_policy(
                    reader,
                    &policies.last_selections,
                    &object,
                    report,
                )
            },
        );
        self.tokens.update_config_for_istio_kind::<RequestAuthenticationSpec>(
            pass,
            Kind::RequestAuthentication,
            &|reader, object, report| {
                Some(tokens::plan_request_authentication(
                    reader,
                    &policies.last_selections,
                    isolation,
                    &object,
                    report,
                ))
            },
        );
    }

    /// Returns the routes that the VirtualServices define for each port of each Service.
    ///
    /// If several VirtualServices of a namespace match one Service, only one of them is used. The
    /// VirtualService with the most specific host wins, and then the oldest.
    pub(crate) fn attachments(&self) -> impl Iterator<Item = &Arc<RouteAttachment>> {
        let mut winners = BTreeMap::new();
        for (key, claims) in self.routes.results_oldest_first() {
            for claim in claims.iter() {
                let winner = winners.entry((&key.namespace, &claim.service)).or_insert(claim);
                if claim.wildcard_count < winner.wildcard_count {
                    *winner = claim;
                }
            }
        }
        winners.into_values().flat_map(|claim| &claim.attachments)
    }

    pub(crate) fn destination_rules_for(
        &self,
        reader: &Reader<'_>,
        service: &ObjectKey,
    ) -> ServiceDestinationRules<'_> {
        ServiceDestinationRules::find_for_service(&self.rules, reader, service)
    }

    pub(crate) fn access_rules(&self) -> IstioAccessRules {
        let guards = self.tokens.results_oldest_first().chain(self.guards.results_oldest_first());
        IstioAccessRules {
            modes: self.modes.results_oldest_first().map(|(_, modes)| modes.clone()).collect(),
            guards: guards.map(|(_, guard)| guard.clone()).collect(),
        }
    }

    /// Returns the warnings about an Istio object. One of them may say that a field is ignored,
    /// because an older object in the same namespace configures the same Service or pods.
    pub(crate) fn warnings(&self, key: &ObjectKey) -> Vec<Problem> {
        match key.kind {
            Kind::VirtualService => {
                self.routes.warnings_including_override_by_older_object(key, |newer, older| {
                    let same = |a: &ServiceRoutes, b: &ServiceRoutes| {
                        (&a.service, a.wildcard_count) == (&b.service, b.wildcard_count)
                    };
                    let lost = newer.iter().find(|a| older.iter().any(|b| same(a, b)))?;
                    Some(format!("spec.hosts {}", lost.service.name))
                })
            }
            Kind::DestinationRule => {
                self.rules.warnings_including_override_by_older_object(key, |newer, older| {
                    let both_have_policy =
                        [newer, older].iter().all(|rule| rule.spec.traffic_policy.is_some());
                    (both_have_policy && newer.host == older.host)
                        .then(|| "spec.trafficPolicy".into())
                })
            }
            Kind::PeerAuthentication => {
                self.modes.warnings_including_override_by_older_object(key, |newer, older| {
                    (newer.selector == older.selector).then(|| "spec".into())
                })
            }
            Kind::RequestAuthentication => {
                self.tokens.warnings_including_override_by_older_object(key, |_, _| None)
            }
            _ => self.guards.warnings_including_override_by_older_object(key, |_, _| None),
        }
    }
}

impl IstioAccessRules {
    /// Iterates over the ports that have their own mutual TLS mode in a PeerAuthentication.
    pub(crate) fn ports_with_separate_mutual_tls_mode(&self) -> impl Iterator<Item = u16> {
        self.modes.iter().flat_map(|mode| mode.ports.keys().copied())
    }

    /// Returns the policies from Istio's security objects that apply to one port of a pod. If the
    /// port requires mutual TLS, the result includes a policy that enforces this. The permissive
    /// mode adds no policy.
    pub(crate) fn policies_for_port(&self, pod: &Workload, port: u16) -> Vec<Arc<Policy>> {
        let strict = authentication::strict_policy_for_port(&self.modes, pod, port);
        let covering = self.guards.iter().filter_map(|guard| guard.policy_for_pod(pod));
        tokens::merge_token_issuers(strict.into_iter().chain(covering).collect())
    }
}

impl<T: Send + Sync + 'static> PerObjectConfigCache<ConfigWithWarnings<T>> {
    fn update_config_for_istio_kind<Spec: Decode>(
        &mut self,
        pass: &mut ConfigUpdate<'_>,
        kind: Kind,
        translate: TranslateFn<'_, Spec, T>,
    ) {
        self.update(pass, &[kind], &|reader, key, stored| {
            let object = stored.decode::<Spec>();
            let mut report = WarningCollector::new(key, &object.raw_spec);
            let result = translate(reader, object, &mut report).map(Arc::new);
            Some(ConfigWithWarnings { result, warnings: report.into_warnings() })
        });
    }

    fn results_oldest_first(&self) -> impl Iterator<Item = (&ObjectKey, &Arc<T>)> {
        self.oldest_first().into_iter().filter_map(|(key, plan)| Some((key, plan.result.as_ref()?)))
    }

    /// Returns the warnings about an Istio object. It adds one more warning if an older object in
    /// the same namespace takes precedence.
    ///
    /// To find such an object, the function calls `overridden_field(object, older_object)` for each
    /// older object. That callback returns the name of the ignored field, or `None` if the two
    /// objects do not conflict.
    fn warnings_including_override_by_older_object(
        &self,
        key: &ObjectKey,
        overridden_field: fn(&T, &T) -> Option<String>,
    ) -> Vec<Problem> {
        let Some(plan) = self.get(key) else { return Vec::new() };
        let older = self.results_oldest_first().take_while(|(other, _)| *other != key);
        let mut rivals = older.filter(|(other, _)| other.namespace == key.namespace);
        let conflict = rivals.find_map(|(other, other_result)| {
            let field = overridden_field(plan.result.as_ref()?, other_result)?;
            let message = format!("{field} is ignored: the older {other} has the same target");
            Some(Problem::new("Conflicted", message + "; merge the two objects"))
        });
        plan.warnings.iter().cloned().chain(conflict).collect()
    }
}
