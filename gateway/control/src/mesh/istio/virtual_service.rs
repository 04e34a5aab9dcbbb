//! Translates a VirtualService into routes for each port of its Services.

use std::collections::BTreeMap;
use std::sync::Arc;

use http::StatusCode;
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;
use skiff_gateway::table::{
    AppProtocol, Backend, ConfigResult, Filter, Match, Policy, Route, StreamRoute, Timeouts,
    Upstream, invalid,
};

use super::destination_rule::{DestinationRule, Rules};
use super::fields::{Host, ROOT_NAMESPACE, Report, audience, duration, positive};
use super::{Plan, actions, matches};
use crate::json::Json as _;
use crate::kind::{Key, Kind};
use crate::memo::{Memos, Reader};
use crate::mesh::attachment::{Attachment, selector};
use crate::mesh::endpoints::Lists;
use crate::mesh::service::app_protocol;
use crate::policies::Policies;
use crate::services::tcp_ports;

/// The lists of rules, each with the protocol whose ports it leaves alone.
const SECTIONS: [(&str, AppProtocol); 2] =
    [("http", AppProtocol::Opaque), ("tcp", AppProtocol::Http)];

/// The routes for one Service.
pub(super) struct Claim {
    pub(super) service: Key,
    /// See `Host::width`.
    pub(super) width: usize,
    pub(super) attachments: Vec<Arc<Attachment>>,
}

/// The inputs of one VirtualService's translation.
pub(super) struct Translator<'a> {
    pub(super) reader: &'a Reader<'a>,
    pub(super) lists: &'a Lists,
    pub(super) policies: &'a Policies,
    pub(super) rules: &'a Memos<Plan<DestinationRule>>,
    pub(super) spec: &'a Value,
    pub(super) report: &'a mut Report,
}

impl Translator<'_> {
    pub(super) fn plan(mut self) -> Option<Vec<Claim>> {
        let spec = self.spec;
        let rules = SECTIONS.into_iter().flat_map(|(section, _)| spec[section].list());
        let parts = rules.flat_map(|rule| rule["match"].list()).chain([spec]);
        let gateways = Vec::from_iter(parts.flat_map(|part| part["gateways"].texts()));
        for name in gateways.iter().filter(|name| *name != "mesh") {
            let advice = "route the requests from outside with an HTTPRoute or an Ingress";
            self.report.unsupported(&format!("spec.gateways {name}"), advice);
        }
        if !self.is_for_mesh(spec) && gateways.iter().all(|name| name != "mesh") {
            return None;
        }
        if spec["hosts"].list().is_empty() {
            self.report.invalid("spec.hosts", "it is empty", "the routes apply to nothing");
        }
        let claims = self.services().into_iter().map(|(service, (width, object))| {
            let attachments = SECTIONS.map(|section| self.section(&service, &object, section));
            Claim { service, width, attachments: attachments.concat() }
        });
        Some(claims.collect())
    }

    /// The Services of `hosts`, each with the width of its narrowest host.
    fn services(&mut self) -> BTreeMap<Key, (usize, Value)> {
        let reader = self.reader;
        let own = &self.reader.subject.namespace;
        let mut found = BTreeMap::new();
        for name in self.spec["hosts"].list().iter().map(Value::text) {
            if name == "*" {
                self.report.unsupported("spec.hosts *", "name the Services");
                continue;
            }
            let Some(host) = Host::existing(reader, "spec.hosts", name, self.report) else {
                continue;
            };
            let [granted, wanted] =
                [&*host.namespace, own].map(|of| audience(reader.subject, self.spec, of));
            if granted != wanted {
                let field = format!("spec.exportTo for the foreign host {name}");
                let advice = format!("only clients in {own} take the routes; set it to [\".\"]");
                self.report.unsupported(&field, &advice);
            }
            for service in host.services(reader) {
                let entry = found.entry(Key::of(Kind::Service, &service));
                let (width, _) = entry.or_insert((host.width(), service));
                *width = host.width().min(*width);
            }
        }
        found
    }

    /// One attachment for each port and match, in their order.
    fn section(
        &mut self,
        service: &Key,
        object: &Value,
        (section, other): (&str, AppProtocol),
    ) -> Vec<Arc<Attachment>> {
        let ports =
            Vec::from_iter(tcp_ports(&object["spec"]).filter(|(_, it)| app_protocol(it) != other));
        if ports.is_empty() && !self.spec[section].list().is_empty() {
            let error = format!("no port of {service} has this protocol");
            let advice = "the rules are ignored; check the ports' names and appProtocol";
            self.report.invalid(&format!("spec.{section}"), &error, advice);
        }
        let mut all = Vec::new();
        for (port, _) in ports {
            for (index, rule) in self.spec[section].list().iter().enumerate() {
                let path = format!("spec.{section}[{index}]");
                let specs = Some(rule["match"].list()).filter(|specs| !specs.is_empty());
                for (nth, spec) in specs.unwrap_or(&[Value::Null]).iter().enumerate() {
                    let Some(mut attachment) = self.clients(spec, service, port) else { continue };
                    let at = format!("{path}.match[{nth}]");
                    let Some(matches) = self.matches(rule, spec, &at, all.len()) else { continue };
                    let name = rule["name"].as_str().map_or(index.to_string(), str::to_owned);
                    let route =
                        Route { rule: name, matches, ..self.route(rule, spec, &path, port) };
                    if section == "http" {
                        attachment.http.push(Arc::new(route));
                    } else {
                        let Route { source, backends, policies, .. } = route;
                        attachment.stream = Some(Arc::new(StreamRoute { source, backends }));
                        attachment.policies = policies;
                    }
                    all.push(Arc::new(attachment));
                }
            }
        }
        all
    }

    /// An empty attachment for the clients of a port that a match selects, if there can be any.
    fn clients(&self, matched: &Value, service: &Key, port: u16) -> Option<Attachment> {
        let key = self.reader.subject;
        let mut namespaces = audience(key, self.spec, &service.namespace);
        if let Some(only) = matched["sourceNamespace"].as_str().filter(|it| !it.is_empty()) {
            namespaces.get_or_insert_with(|| vec![only.to_owned()]).retain(|name| name == only);
        }
        let applies = self.is_for_mesh(matched)
            && positive(&matched["port"]).is_none_or(|only| only == u32::from(port))
            && !namespaces.as_ref().is_some_and(Vec::is_empty);
        // After the Gateway API's routes: the client's namespace, the Service's, the root.
        let rank = match &*key.namespace {
            own if *own == *service.namespace => 3,
            ROOT_NAMESPACE => 4,
            _ => 2,
        };
        let attachment = Attachment::new(service, port, rank, namespaces.unwrap_or_default());
        applies.then(|| Attachment { labels: selector(&matched["sourceLabels"]), ..attachment })
    }

    fn is_for_mesh(&self, matched: &Value) -> bool {
        let lists = [matched, self.spec].map(|it| it["gateways"].list());
        lists.iter().find(|it| !it.is_empty()).is_none_or(|it| it.contains(&json!("mesh")))
    }

    /// A match that cannot be checked takes nothing. But if its rule refuses requests, it may
    /// guard them, and takes all.
    fn matches(
        &mut self,
        rule: &Value,
        spec: &Value,
        path: &str,
        position: usize,
    ) -> Option<Vec<Match>> {
        let refuses = rule["directResponse"]["status"].as_u64() >= Some(400)
            || rule["fault"]["abort"].is_object();
        let consequence = if refuses { "the match holds always" } else { "the match never holds" };
        self.report.ignore(&format!("{path}.statPrefix"));
        let mut spec = spec.clone();
        if spec["uri"].is_null() && rule["rewrite"]["uri"].is_string() {
            spec.put(&["uri", "prefix"], "/");
        }
        match matches::plan(&spec, position) {
            _ if self.report.has_unknown(path, consequence) => {}
            Ok(matches) => return Some(matches),
            Err(error) => self.report.invalid(path, &error.message, consequence),
        }
        matches::plan(&Value::Null, position).ok().filter(|_| refuses)
    }

    /// The actions of a rule. An invalid one refuses its requests.
    fn route(&mut self, rule: &Value, matched: &Value, path: &str, port: u16) -> Route {
        let route = self.try_route(rule, matched, path, port).unwrap_or_else(|error| {
            self.report.invalid(path, &error.message, "the rule answers 500");
            let filters = vec![Filter::Refuse(StatusCode::INTERNAL_SERVER_ERROR, error.message)];
            Route { filters, ..Route::default() }
        });
        Route { source: self.reader.subject.source(), ..route }
    }

    fn try_route(
        &mut self,
        rule: &Value,
        matched: &Value,
        path: &str,
        port: u16,
    ) -> ConfigResult<Route> {
        actions::report_variables(rule, path, self.report);
        let own = actions::policy(self.reader.subject.to_string(), rule)?;
        let mut route = Route {
            filters: actions::filters(rule, matched)?,
            policies: own.into_iter().map(Arc::new).collect(),
            retry: rule.get("retries").and_then(|spec| actions::retry(spec, path, self.report)),
            timeouts: Timeouts {
                request: duration(&rule["timeout"]),
                backend_request: duration(&rule["retries"]["perTryTimeout"]),
                ..Timeouts::default()
            },
            ..Route::default()
        };
        for (destination, percent) in actions::mirrors(rule) {
            match self.destination(destination, port) {
                Ok((upstream, _)) => route.filters.push(Filter::Mirror(upstream, percent / 100.)),
                Err(error) => {
                    self.report.invalid(path, &error.message, "it gets no mirrored requests")
                }
            }
        }
        let specs = rule["route"].list();
        for spec in specs {
            let mut filters = actions::header_edits(&spec["headers"])?;
            let found = self.destination(&spec["destination"], port);
            let (upstream, policies) = found.unwrap_or_else(|error| {
                self.report.invalid(path, &error.message, "its share of the calls fails with 503");
                filters.push(Filter::Refuse(StatusCode::SERVICE_UNAVAILABLE, error.message));
                Default::default()
            });
            let weight = positive(&spec["weight"]).unwrap_or((specs.len() == 1).into());
            route.backends.push(Backend { weight, upstream: Ok(upstream), filters });
            route.policies.extend(policies);
        }
        let answers = rule["redirect"].is_object() || rule["directResponse"].is_object();
        if !answers && route.backends.iter().all(|backend| backend.weight == 0) {
            return Err("it has no destination with a weight, redirect or directResponse".into());
        }
        Ok(route)
    }

    /// Without a port, a destination takes its Service's only one, or else the `dialled` one.
    fn destination(
        &self,
        spec: &Value,
        dialled: u16,
    ) -> ConfigResult<(Upstream, Option<Arc<Policy>>)> {
        let reader = self.reader;
        let name = spec["host"].text();
        let subset = spec["subset"].text();
        let host = Host::parse(name, &reader.subject.namespace).filter(|host| host.width() == 0);
        let service = host.and_then(|host| host.services(reader).pop());
        let service = service.ok_or_else(|| invalid!("the destination {name:?} is no Service"))?;
        let ports = Vec::from_iter(tcp_ports(&service["spec"]));
        let port = match (spec["port"]["number"].number(), &ports[..]) {
            (Some(port), _) | (None, &[(port, _)]) => port,
            _ => dialled,
        };
        let key = Key::of(Kind::Service, &service);
        let rules = Rules::of(self.rules, reader, &key);
        let selector = rules.selector(subset);
        let selector =
            selector.ok_or_else(|| invalid!("no DestinationRule gives {key} a subset {subset}"))?;
        let mut upstream = self.lists.resolve(reader, &key, &port.into(), &selector)?;
        if !subset.is_empty() {
            upstream.name = format!("{}/{}:{port}/{subset}", key.namespace, key.name);
        }
        let entry = ports.iter().find(|(number, _)| *number == port);
        let native =
            self.policies.at_clients(reader, &key, entry.map_or("", |it| it.1["name"].text()));
        let policy = rules.towards(&upstream, port, subset, native)?;
        Ok((upstream, policy))
    }
}
