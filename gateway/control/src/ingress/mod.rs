//! Translates Ingresses into the routes and certificates of ports 80 and 443.
//!
//! Each Ingress is first translated separately. Then the module `sites` groups the Ingresses by
//! host, and finds the namespace that owns each host. The module `join` builds the routes of each
//! host, and `certificates` chooses the host's certificate.

mod translate;

mod certificates;
mod join;
mod paths;
mod sites;
#[cfg(test)]
pub(crate) mod tests;

mod access;
#[cfg(test)]
mod access_tests;
mod annotations;
mod authentication;
mod canary;
mod cors;
mod defaults;
mod delivery;
mod edits;
mod external_auth;
mod mutual_tls;
mod options;

use std::collections::HashMap;
use std::sync::Arc;

use skiff_gateway_dataplane::table::{Listener, Port, Protocol, Serves};

use self::certificates::IngressTls;
use self::sites::Conflicts;
use self::translate::IngressPlan;
use crate::kind::{Kind, ObjectKey};
use crate::memo::{ConfigUpdate, PerObjectConfigCache};
use crate::policies::Policies;
use crate::ports::PortAndHostAssignments;
use crate::problem::Problem;
use crate::services::Services;
use crate::translation::{
    FrontendPortGroup, HostOwners, HostRequest, RefusedHosts, Subdomains, TranslationContext,
};

/// All Ingresses that Skiff serves.
#[derive(Default)]
pub(super) struct Ingresses {
    plans: PerObjectConfigCache<IngressPlan>,
    pub(super) conflicts: Conflicts,
    /// The Ingresses that have moved from Skiff to another controller, each with its
    /// `resourceVersion` at the time of the move.
    pub(super) released: HashMap<ObjectKey, Box<str>>,
    tls: IngressTls,
    /// Whether some Gateways share the IP address of the Ingresses. If they do, the Ingresses'
    /// ports and Service must exist even if there is no Ingress.
    is_address_shared: bool,
}

impl Ingresses {
    pub(super) fn translate_changes(
        &mut self,
        pass: &mut ConfigUpdate<'_>,
        services: &Services,
        policies: &Policies,
        now: i64,
    ) {
        let previously_served =
            Vec::from_iter(pass.edited.iter().filter(|key| self.plans.get(key).is_some()));
        self.plans.update(pass, &[Kind::Ingress], &|reader, _, ingress| {
            translate::plan_ingress(
                TranslationContext::new(reader, services, policies),
                &ingress.decode(),
                now,
            )
        });
        self.tls.reload_default_and_issued_certificates(pass);
        self.is_address_shared = crate::ports::is_ingress_address_shared(pass.objects);
        let revision = |key: &ObjectKey| Some(&pass.objects.get(key)?.revision);
        self.released.retain(|key, released_revision| revision(key) == Some(released_revision));
        let released = previously_served.into_iter().filter(|key| self.plans.get(key).is_none());
        self.released
            .extend(released.filter_map(|key| Some((key.clone(), revision(key)?.clone()))));
    }

    /// Returns the warnings of an Ingress, or `None` if Skiff does not serve the Ingress.
    pub(super) fn warnings(&self, key: &ObjectKey) -> Option<Vec<Problem>> {
        let conflicts = self.conflicts.get(key).into_iter().flatten();
        Some(self.plans.get(key)?.warnings.iter().chain(conflicts).cloned().collect())
    }

    /// Lists the hosts and aliases of all Ingresses. `frontend` is the key that stands for all
    /// Ingresses.
    pub(super) fn host_requests<'a>(&'a self, frontend: &'a ObjectKey) -> Vec<HostRequest<'a>> {
        let mut requests = Vec::new();
        for (object, plan) in self.plans.oldest_first() {
            let names = plan.hosts.iter().flat_map(|host| host.aliases.iter().chain([&host.name]));
            requests.extend(names.map(|name| HostRequest {
                frontend,
                object,
                host: name.clone(),
                subdomains: Subdomains::OneLabel,
                is_canary: plan.canary.is_some(),
            }));
        }
        requests
    }

    /// Combines the routes and certificates of all Ingresses into the configuration of the ports 80
    /// and 443. Returns `None` if there is no Ingress and no Gateway shares the Ingresses' address.
    pub(super) fn assemble_http_and_https_ports(
        &mut self,
        owners: &HostOwners,
        refused: &RefusedHosts,
        holders: &mut PortAndHostAssignments,
    ) -> Option<FrontendPortGroup> {
        self.conflicts.clear();
        let plans = self.plans.oldest_first();
        let oldest = plans.first().map(|plan| plan.0.clone());
        let oldest =
            oldest.or_else(|| self.is_address_shared.then(FrontendPortGroup::ingress_key))?;
        let sites = sites::group_by_host(&plans, refused, holders, &mut self.conflicts);
        let routes = Arc::new(join::build_routes(&sites, owners, &mut self.conflicts));
        let passthrough_listeners = Vec::from_iter(sites.iter().filter_map(|(host, site)| {
            join::passthrough_listener(host, site, &mut self.conflicts)
        }));
        let listeners = |tls| {
            let serves = Serves::Http(routes.clone());
            vec![Listener {
                name: "Ingresses".to_owned(),
                hostname: String::new(),
                tls,
                serves,
                policies: Vec::new(),
            }]
        };
        let port = |number, protocol| Arc::new(Port::new(number, protocol));
        let mut ports = vec![port(80, Protocol::Http(listeners(None)))];
        if let Some(tls) = self.tls.assemble_server_tls(&plans, &sites, owners, &mut self.conflicts)
        {
            ports.push(port(
                443,
                Protocol::Tls([listeners(Some(tls)), passthrough_listeners].concat()),
            ));
        }
        Some(FrontendPortGroup {
            key: FrontendPortGroup::ingress_key(),
            oldest,
            ports,
            addresses: Vec::new(),
        })
    }
}
