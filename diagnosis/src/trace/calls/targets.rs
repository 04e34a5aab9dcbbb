//! Finds the object that a host name or an IP address leads to.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::cluster::Cluster;
use crate::dns_names::{Meaning, meanings_of};
use crate::kind::Kind;
use crate::object::Object;
use crate::trace::network::is_live;

/// The maximum number of ExternalName Services that are followed in one chain.
const MAX_ALIASES: usize = 5;

/// The object that a call leads to.
#[derive(Clone)]
pub(super) enum Target<'a> {
    /// A Service. `member` is set if the name selects one of its pods, as `db-0.db` does.
    Service { service: &'a Object, member: Option<String> },
    /// A pod that is called by its address.
    Pod(&'a Object),
    /// A name in a namespace that the trace cannot look into.
    Hidden { namespace: String },
    /// A name that belongs to no Service. It is either a mistake or a host outside the cluster.
    UnknownName,
    /// An address that belongs to no known Service or pod.
    UnknownAddress,
}

/// The namespaces that a trace can look into.
pub(super) struct Namespaces<'a> {
    /// The objects of the traced namespace. They include the list of all Namespaces, if the user may
    /// read that list.
    home: &'a Cluster,
    loaded: BTreeMap<&'a str, &'a Cluster>,
    /// The other namespaces that the calls may lead to.
    pub(super) wanted: BTreeSet<String>,
}

impl<'a> Namespaces<'a> {
    pub(super) fn new(home: &'a Cluster, loaded: BTreeMap<&'a str, &'a Cluster>) -> Self {
        Self { home, loaded, wanted: BTreeSet::new() }
    }

    /// Returns the objects of a namespace, or `None` if the trace cannot look into it.
    pub(super) fn get(&self, namespace: &str) -> Option<&'a Cluster> {
        self.loaded.get(namespace).copied()
    }

    /// Returns whether a namespace exists, or `None` if the user may not list the namespaces.
    pub(super) fn exists(&self, namespace: &str) -> Option<bool> {
        let exists = self.home.get_by_kind_and_name(Kind::Namespace, "", namespace).is_some();
        self.home.may_read(Kind::Namespace).then_some(exists)
    }

    pub(super) fn find_service(&self, namespace: &str, name: &str) -> Option<&'a Object> {
        self.get(namespace)?.get_by_kind_and_name(Kind::Service, namespace, name)
    }

    /// Resolves the name `host` as cluster DNS does for a client in `client_namespace`.
    /// `is_cluster_name` is true if it is certain that the name does not mean an outside host.
    pub(super) fn resolve_name(
        &mut self,
        host: &str,
        client_namespace: &str,
        uses_search_domains: bool,
        is_cluster_name: bool,
    ) -> Target<'a> {
        let mut target = self.resolve_without_aliases(
            host,
            client_namespace,
            uses_search_domains,
            is_cluster_name,
        );

        // An ExternalName Service is an alias. Follow it if it leads to another Service. Otherwise
        // the alias remains the target, and its own trace says what is wrong with it.
        // The name in an alias is complete, and is taken for a name in the cluster.
        let uses_search_domains = false;
        let is_cluster_name = true;
        for _ in 0..MAX_ALIASES {
            let Target::Service { service: alias, .. } = target else { break };
            let alias_for = alias.spec.external_name.trim_end_matches('.');
            let resolved = self.resolve_without_aliases(
                alias_for,
                client_namespace,
                uses_search_domains,
                is_cluster_name,
            );
            match resolved {
                Target::UnknownName => break,
                next => target = next,
            }
        }
        target
    }

    fn resolve_without_aliases(
        &mut self,
        host: &str,
        client_namespace: &str,
        uses_search_domains: bool,
        is_cluster_name: bool,
    ) -> Target<'a> {
        let labels = Vec::from_iter(host.split('.'));
        let meanings = meanings_of(&labels, client_namespace, uses_search_domains);
        let mut target = Target::UnknownName;
        for Meaning { member, service, namespace } in meanings {
            if self.exists(namespace) != Some(false) {
                self.wanted.insert(namespace.to_owned());
            }
            if let Some(service) = self.find_service(namespace, service) {
                return Target::Service { service, member: member.map(str::to_owned) };
            }
            // A name such as `example.com` could mean a Service in the namespace `com`. Believe
            // this only if the name is certainly in the cluster, or if the namespace exists.
            let is_plausible = match self.exists(namespace) {
                Some(exists) => exists && (is_cluster_name || labels.len() == 2),
                None => is_cluster_name,
            };
            if is_plausible && self.get(namespace).is_none() {
                target = Target::Hidden { namespace: namespace.to_owned() };
            }
        }
        target
    }

    /// Finds the Service or the pod that has the address `ip`.
    pub(super) fn resolve_address(&mut self, ip: IpAddr) -> Target<'a> {
        let ip = ip.to_string();
        let loaded = &self.loaded;
        let list = |kind| loaded.iter().flat_map(move |(name, cluster)| cluster.list(kind, name));
        let service = list(Kind::Service).find(|service| service.spec.cluster_ips.contains(&ip));
        if let Some(service) = service {
            self.wanted.insert(service.metadata.namespace.clone());
            return Target::Service { service, member: None };
        }
        let has_address = |pod: &&Object| {
            let mut addresses = pod.status.pod_ips.iter();
            is_live(pod) && !pod.spec.host_network && addresses.any(|entry| entry.ip == ip)
        };
        list(Kind::Pod).find(has_address).map_or(Target::UnknownAddress, Target::Pod)
    }
}
