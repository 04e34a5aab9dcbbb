//! Translates a VirtualService into routes for each port of its Services.

use std::collections::BTreeMap;
use std::sync::Arc;

use http::StatusCode;
use skiff_api::mesh::ISTIO_ROOT_NAMESPACE;
use skiff_gateway_dataplane::table::{
    AppProtocol, Backend, ConfigError, ConfigResult, Filter, Match, Policy, Route, StreamRoute,
    Timeouts, Upstream, invalid,
};

use super::destination_rule::{DestinationRule, ServiceDestinationRules};
use super::fields::{
    HostPattern, WarningCollector, client_namespaces, parse_duration, positive_number,
};
use super::{ConfigWithWarnings, actions, matches};
use crate::kind::{Kind, ObjectKey};
use crate::memo::{PerObjectConfigCache, Reader};
use crate::mesh::attachment::RouteAttachment;
use crate::mesh::endpoints::EndpointLists;
use crate::mesh::service::app_protocol;
use crate::policies::Policies;
use crate::resources::istio::virtual_service::{
    Destination, RequestMatch, RoutingRule, StringMatch, VirtualServiceSpec,
};
use crate::resources::service::{PortRef, ServiceSpec};

/// One of a VirtualService's two lists of rules.
#[derive(Clone, Copy)]
struct RuleSection<'a> {
    name: &'static str,
    rules: &'a [RoutingRule],
    /// The rules skip the ports with this protocol.
    excluded_protocol: AppProtocol,
}

/// The routes that a VirtualService defines for one Service.
pub(super) struct ServiceRoutes {
    pub(super) service: ObjectKey,
    /// The number of wildcards in the entry of `spec.hosts` that matches the Service most exactly.
    /// If several VirtualServices match the Service, those with the fewest wildcards take
    /// precedence.
    pub(super) wildcard_count: usize,
    pub(super) attachments: Vec<Arc<RouteAttachment>>,
}

/// The inputs of one VirtualService's translation.
pub(super) struct VirtualServiceTranslator<'a> {
    pub(super) reader: &'a Reader<'a>,
    pub(super) lists: &'a EndpointLists,
    pub(super) policies: &'a Policies,
    pub(super) rules: &'a PerObjectConfigCache<ConfigWithWarnings<DestinationRule>>,
    pub(super) spec: &'a VirtualServiceSpec,
    /// The error for a field that could not be decoded. It makes all rules reject their requests.
    pub(super) wrong_type: Option<ConfigError>,
    pub(super) report: &'a mut WarningCollector,
}

impl VirtualServiceTranslator<'_> {
    /// Returns the routes for each Service, or `None` if the VirtualService does not apply to the
    /// mesh.
    pub(super) fn plan_routes(mut self) -> Option<Vec<ServiceRoutes>> {
        let spec = self.spec;
        if let Some(error) = &self.wrong_type {
            self.report.add_warning("InvalidField", format!("{error}; all rules respond with 500"));
        }
        let entries = spec.http.iter().chain(&spec.tcp).flat_map(|rule| &rule.matches);
        let gateways = entries.flat_map(|entry| &entry.gateways).chain(&spec.gateways);
        let gateways = Vec::from_iter(gateways.cloned());
        for name in gateways.iter().filter(|name| *name != "mesh") {
            let advice =
                "route the requests from outside the cluster with an HTTPRoute or an Ingress";
            self.report.add_unsupported_field(&format!("spec.gateways {name}"), advice);
        }
        if !self.is_for_mesh(&spec.gateways) && gateways.iter().all(|name| name != "mesh") {
            return None;
        }
        if spec.hosts.is_empty() {
            self.report.add_invalid_field(
                "spec.hosts",
                "the list is empty",
                "the routes apply to nothing",
            );
        }
        let sections = [
            RuleSection { name: "http", rules: &spec.http, excluded_protocol: AppProtocol::Opaque },
            RuleSection { name: "tcp", rules: &spec.tcp, excluded_protocol: AppProtocol::Http },
        ];
        let claims = self.find_services_matching_hosts().into_iter().map(
            |(service, (wildcard_count, object))| {
                let attachments =
                    sections.map(|section| self.plan_rule_section(&service, &object, section));
                ServiceRoutes { service, wildcard_count, attachments: attachments.concat() }
            },
        );
        Some(claims.collect())
    }

    /// Returns the Services that match the entries of the VirtualService's `spec.hosts`. Each value
    /// of the map contains a wildcard count and the Service's spec. If several entries match a
    /// Service, the lowest wildcard count is used.
    fn find_services_matching_hosts(&mut self) -> BTreeMap<ObjectKey, (usize, ServiceSpec)> {
        let reader = self.reader;
        let own_namespace = &self.reader.subject.namespace;
        let mut services = BTreeMap::new();
        for name in self.spec.hosts.iter().map(String::as_str) {
            if name == "*" {
                self.report.add_unsupported_field("spec.hosts *", "list the Services by name");
                continue;
            }
            let Some(host) =
                HostPattern::parse_and_warn_if_missing(reader, "spec.hosts", name, self.report)
            else {
                continue;
            };
            let [granted, wanted] = [&*host.namespace, own_namespace].map(|namespace| {
                client_namespaces(reader.subject, &self.spec.export_to, namespace)
            });
            if granted != wanted {
                let field = format!("spec.exportTo for the host {name} of another namespace");
                let advice = format!(
                    "only clients in {own_namespace} use the routes; set exportTo to [\".\"]"
                );
                self.report.add_unsupported_field(&field, &advice);
            }
            for service in host.matching_services(reader) {
                let entry =
                    services.entry(ObjectKey::from_metadata(Kind::Service, &service.metadata));
                let (wildcard_count, _) = entry.or_insert((host.wildcard_count(), service.spec));
                *wildcard_count = host.wildcard_count().min(*wildcard_count);
            }
        }
        services
    }

    /// Translates a VirtualService's `http` or `tcp` rules into routes for one Service. Each
    /// returned item contains one route, with its port and its clients. There is one item for each
    /// port and each entry of a rule's `match` list. The items are in the order of the rules.
    fn plan_rule_section(
        &mut self,
        service: &ObjectKey,
        object: &ServiceSpec,
        RuleSection { name: section, rules, excluded_protocol }: RuleSection<'_>,
    ) -> Vec<Arc<RouteAttachment>> {
        let ports = object.tcp_ports().filter(|port| app_protocol(port) != excluded_protocol);
        let ports = Vec::from_iter(ports.map(|port| port.port));
        if ports.is_empty() && !rules.is_empty() {
            let error = format!("no port of {service} has this protocol");
            let advice = "the rules are ignored; check the ports' names and appProtocol";
            self.report.add_invalid_field(&format!("spec.{section}"), &error, advice);
        }
        let mut attachments = Vec::new();
        let match_all = [RequestMatch::default()];
        for port in ports {
            for (index, rule) in rules.iter().enumerate() {
                let path = format!("spec.{section}[{index}]");
                let specs =
                    if rule.matches.is_empty() { &match_all[..] } else { &rule.matches[..] };
                for (nth, spec) in specs.iter().enumerate() {
                    let Some(mut attachment) = self.select_clients_for_route(spec, service, port)
                    else {
                        continue;
                    };
                    let match_path = format!("{path}.match[{nth}]");
                    let Some(matches) = self.plan_request_match_conditions(
                        rule,
                        spec,
                        &match_path,
                        attachments.len(),
                    ) else {
                        continue;
                    };
                    let name = rule.name.clone().unwrap_or_else(|| index.to_string());
                    let route = Route {
                        rule: name,
                        matches,
                        ..self.plan_rule_actions(rule, spec, &path, port)
                    };
                    if section == "http" {
                        attachment.http.push(Arc::new(route));
                    } else {
                        let Route { source, backends, policies, .. } = route;
                        attachment.stream =
                            Some(Arc::new(StreamRoute { source, backends, policies: Vec::new() }));
                        attachment.policies = policies;
                    }
                    attachments.push(Arc::new(attachment));
                }
            }
        }
        attachments
    }

    /// Finds the clients that one entry of a rule's `match` list selects on a port of the Service.
    /// Returns a [`RouteAttachment`] that describes these clients, but has no routes yet. Returns
    /// `None` if the entry cannot select any client.
    fn select_clients_for_route(
        &self,
        matched: &RequestMatch,
        service: &ObjectKey,
        port: u16,
    ) -> Option<RouteAttachment> {
        let key = self.reader.subject;
        let mut namespaces = client_namespaces(key, &self.spec.export_to, &service.namespace);
        let only = &matched.source_namespace;
        if !only.is_empty() {
            namespaces.get_or_insert_with(|| vec![only.clone()]).retain(|name| name == only);
        }
        let applies = self.is_for_mesh(&matched.gateways)
            && (matched.port == 0 || matched.port == port)
            && !namespaces.as_ref().is_some_and(Vec::is_empty);
        // If routes of several objects apply to a client, the routes with the lowest rank are used.
        // Routes of the Gateway API have the ranks 0 and 1. VirtualServices follow in this order:
        // those in the client's namespace, in the Service's namespace, and in Istio's namespace for
        // mesh-wide configuration.
        let rank = match &*key.namespace {
            namespace if *namespace == *service.namespace => 3,
            ISTIO_ROOT_NAMESPACE => 4,
            _ => 2,
        };
        let attachment = RouteAttachment::new(service, port, rank, namespaces.unwrap_or_default());
        applies.then(|| RouteAttachment { labels: matched.source_labels.clone(), ..attachment })
    }

    /// Returns whether an entry of a rule's `match` list applies to traffic inside the mesh. That
    /// is the case if its `gateways` list contains `mesh`. An entry without such a list uses the
    /// list of the VirtualService. If neither has a list, the entry applies to the mesh.
    fn is_for_mesh(&self, gateways: &[String]) -> bool {
        let gateways = if gateways.is_empty() { self.spec.gateways.as_slice() } else { gateways };
        gateways.is_empty() || gateways.iter().any(|name| name == "mesh")
    }

    /// Translates one entry of a rule's `match` list into the conditions that a request must meet.
    ///
    /// The entry may be invalid, or contain a condition that the mesh cannot check. Usually the
    /// result is then `None`, so the entry selects no request. But if the rule rejects requests,
    /// the entry selects all requests instead, because the rule may exist to protect the Service.
    fn plan_request_match_conditions(
        &mut self,
        rule: &RoutingRule,
        spec: &RequestMatch,
        path: &str,
        position: usize,
    ) -> Option<Vec<Match>> {
        let refuses = rule.direct_response.as_ref().is_some_and(|reply| reply.status >= Some(400))
            || rule.fault.as_ref().is_some_and(|fault| fault.abort.is_some())
            || self.wrong_type.is_some();
        let consequence = if refuses {
            "the match is treated as always true"
        } else {
            "the match is treated as never true"
        };
        self.report.report_as_ignored(&format!("{path}.statPrefix"));
        // A rewrite replaces the matched prefix of the path, so it needs a prefix.
        let root = StringMatch { prefix: Some("/".to_owned()), ..StringMatch::default() };
        let uri = spec.uri.as_ref().or(rule.rewrite.uri.is_some().then_some(&root));
        match matches::plan_http_match(spec, uri, position) {
            _ if self.report.report_unknown_fields(path, consequence) => {}
            Ok(matches) => return Some(matches),
            Err(error) => self.report.add_invalid_field(path, &error.message, consequence),
        }
        matches::plan_http_match(&RequestMatch::default(), None, position).ok().filter(|_| refuses)
    }

    /// Translates the actions of a rule into a route. If an action is invalid, the route rejects
    /// its requests with status 500.
    fn plan_rule_actions(
        &mut self,
        rule: &RoutingRule,
        matched: &RequestMatch,
        path: &str,
        port: u16,
    ) -> Route {
        let planned = match self.wrong_type.clone() {
            Some(error) => Err(error),
            None => self.try_plan_rule_actions(rule, matched, path, port).inspect_err(|error| {
                self.report.add_invalid_field(path, &error.message, "the rule responds with 500");
            }),
        };
        let route = planned.unwrap_or_else(|error| {
            let filters = vec![Filter::Refuse(StatusCode::INTERNAL_SERVER_ERROR, error.message)];
            Route { filters, ..Route::default() }
        });
        Route { source: self.reader.subject.to_route_source(), ..route }
    }

    fn try_plan_rule_actions(
        &mut self,
        rule: &RoutingRule,
        matched: &RequestMatch,
        path: &str,
        port: u16,
    ) -> ConfigResult<Route> {
        actions::report_envoy_variables(rule, path, self.report);
        let rule_policy =
            actions::plan_fault_and_direct_response_policy(self.reader.subject.to_string(), rule)?;
        let retries = rule.retries.as_ref();
        let per_try_timeout = retries.and_then(|spec| spec.per_try_timeout.as_deref());
        let mut route = Route {
            filters: actions::plan_rule_filters(rule, matched.uri.as_ref())?,
            policies: rule_policy.into_iter().map(Arc::new).collect(),
            retry: retries.and_then(|spec| actions::plan_retries(spec, path, self.report)),
            timeouts: Timeouts {
                request: parse_duration(&rule.timeout),
                backend_request: per_try_timeout.and_then(parse_duration),
                ..Timeouts::default()
            },
            ..Route::default()
        };
        for (destination, percent) in actions::mirror_destinations(rule) {
            match self.resolve_destination(destination, port) {
                Ok((upstream, _)) => route.filters.push(Filter::Mirror(upstream, percent / 100.)),
                Err(error) => self.report.add_invalid_field(
                    path,
                    &error.message,
                    "this destination gets no mirrored requests",
                ),
            }
        }
        let specs = &rule.route;
        for spec in specs {
            let mut filters = actions::plan_header_filters(&spec.headers)?;
            let found = self.resolve_destination(&spec.destination, port);
            let (upstream, policies) = found.unwrap_or_else(|error| {
                self.report.add_invalid_field(
                    path,
                    &error.message,
                    "this destination's share of the calls fails with 503",
                );
                filters.push(Filter::Refuse(StatusCode::SERVICE_UNAVAILABLE, error.message));
                Default::default()
            });
            let weight = positive_number(spec.weight).unwrap_or((specs.len() == 1).into());
            route.backends.push(Backend { weight, upstream: Ok(upstream), filters });
            route.policies.extend(policies);
        }
        let responds_directly = rule.redirect.is_some() || rule.direct_response.is_some();
        if !responds_directly && route.backends.iter().all(|backend| backend.weight == 0) {
            return Err(
                "the rule has no destination with a weight, no redirect and no directResponse"
                    .into(),
            );
        }
        Ok(route)
    }

    /// Finds the endpoints of the Service that a route's `destination` specifies, and the policy
    /// for calls to them.
    ///
    /// If the destination specifies no port and the Service has exactly one port, that port is
    /// used. If the Service has several ports, `dialled` is used. This is the port that the client
    /// connected to.
    fn resolve_destination(
        &self,
        spec: &Destination,
        dialled: u16,
    ) -> ConfigResult<(Upstream, Option<Arc<Policy>>)> {
        let reader = self.reader;
        let name = spec.host.as_str();
        let subset = spec.subset.as_str();
        let host = HostPattern::parse(name, &reader.subject.namespace)
            .filter(|host| host.wildcard_count() == 0);
        let service = host.and_then(|host| host.matching_services(reader).pop());
        let service =
            service.ok_or_else(|| invalid!("the destination {name:?} is not a Service"))?;
        let ports = Vec::from_iter(service.spec.tcp_ports());
        let port = match (spec.port.number, &ports[..]) {
            (Some(port), _) => port,
            (None, [only]) => only.port,
            (None, _) => dialled,
        };
        let key = ObjectKey::from_metadata(Kind::Service, &service.metadata);
        let rules = ServiceDestinationRules::find_for_service(self.rules, reader, &key);
        let selector = rules.subset_selector(subset);
        let selector =
            selector.ok_or_else(|| invalid!("no DestinationRule gives {key} a subset {subset}"))?;
        let mut upstream =
            self.lists.resolve_upstream(reader, &key, &PortRef::Number(port), &selector)?;
        if !subset.is_empty() {
            upstream.name = format!("{}/{}:{port}/{subset}", key.namespace, key.name);
        }
        let entry = ports.iter().find(|entry| entry.port == port);
        let native = self.policies.outbound_policies_for(
            reader,
            &key,
            entry.map_or("", |entry| entry.name.as_str()),
        );
        let policy = rules.policy_for_upstream(&upstream, port, subset, native)?;
        Ok((upstream, policy))
    }
}
