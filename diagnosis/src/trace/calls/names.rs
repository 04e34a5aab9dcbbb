//! Explains why a host name does not resolve, and finds the name that the user probably meant.
//!
//! Healthy programs also look up names in vain. For example, they look for an optional service, or
//! for updates in a lab that has no connection to the internet. So a failed lookup is reported only
//! if something else suggests a mistake.

use super::collect::Call;
use super::observations::LookupResult;
use super::targets::{Namespaces, Target};
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::names::nearest;
use crate::object::Object;
use crate::trace::Answers;
use crate::trace::advice::Finding;
use crate::trace::references::ReferenceLookup;

/// A program keeps looking up a name if its lookups have failed for at least this many seconds.
const REPEATED_SECONDS: i64 = 5;
/// A program that keeps looking up a name has made its last attempt within this many seconds.
const CURRENT_SECONDS: i64 = 60;
/// If a program has not looked up a wrong name for this many seconds, and uses the right name, then
/// the mistake has been corrected.
const CORRECTED_SECONDS: i64 = 30;

pub(super) fn first_label(host: &str) -> &str {
    host.split('.').next().unwrap_or_default()
}

/// Returns whether `host` looks like an attempt to name a Service, and not like a name on the
/// internet.
pub(super) fn may_mean_service(host: &str, namespaces: &Namespaces<'_>) -> bool {
    match Vec::from_iter(host.split('.'))[..] {
        [_] => true,
        // The last part of a name on the internet is usually short, as in `example.com`.
        [_, last] => last.len() > 3 || namespaces.exists(last) == Some(true),
        ref labels => labels.iter().any(|label| matches!(*label, "svc" | "cluster" | "local")),
    }
}

/// Checks a call whose host belongs to no Service.
pub(super) struct NameCheck<'a> {
    pub(super) call: &'a Call<'a>,
    /// All calls of the same application.
    pub(super) other_calls: &'a [Call<'a>],
    /// The objects and the answers for the namespace of the calling pod.
    pub(super) cluster: &'a Cluster,
    pub(super) answers: &'a Answers,
    pub(super) namespaces: &'a Namespaces<'a>,
}

impl NameCheck<'_> {
    /// Returns the cause and the remedy if the name is probably a mistake.
    pub(super) fn find_mistake(&self) -> Option<Finding> {
        let call = self.call;
        // With `hostAliases`, a name can work although DNS does not know it.
        if !call.pod.spec.host_aliases.is_empty() || self.is_corrected() {
            return None;
        }
        let labels = Vec::from_iter(call.host.split('.'));
        if let Some(finding) = self.explain_name_of_member(&labels) {
            return Some(finding);
        }
        let is_full_name = matches!(labels[..], [_, _, "svc"] | [_, _, "svc", "cluster", "local"]);
        let is_certainly_in_cluster = labels.len() == 1 || is_full_name;
        let Some(lookup) = &call.lookup else {
            // Only the configuration has the name. It can be judged only if nothing else can
            // resolve it.
            let has_own_resolver = call.pod.spec.dns_config.is_some() || call.pod.spec.host_network;
            return (is_certainly_in_cluster && !has_own_resolver).then(|| self.explain().0);
        };
        let LookupResult::FailingFor(failing_seconds) = lookup.result else { return None };

        if !may_mean_service(&call.host, self.namespaces) {
            let remedy = "Check the name, and check that the node itself can resolve it. A lab \
                          needs `--outside` for names outside the cluster.";
            let is_needed = call.is_pod_in_trouble && call.place.is_some();
            return is_needed.then(|| Finding::new("the name does not resolve", remedy));
        }
        let (finding, has_suggestion) = self.explain();
        let keeps_trying =
            failing_seconds >= REPEATED_SECONDS && lookup.age_seconds <= CURRENT_SECONDS;
        let is_in_cluster = is_certainly_in_cluster || self.named_namespace().is_some();
        let is_needed = keeps_trying || call.is_pod_in_trouble || call.place.is_some();
        if has_suggestion || is_in_cluster && is_needed {
            return Some(finding);
        }
        // In a name such as `postgres.database`, the second part may be meant as a namespace.
        let [_, namespace] = labels[..] else { return None };
        (call.is_pod_in_trouble && call.place.is_some())
            .then(|| self.explain_name_in_unknown_namespace(namespace))
    }

    /// Explains the name of a single pod, such as `db-0.db`, if the Service in that name is missing.
    fn explain_name_of_member(&self, labels: &[&str]) -> Option<Finding> {
        let caller = self.call.pod;
        let (member, service, namespace) = match *labels {
            [member, service] => (member, service, caller.metadata.namespace.as_str()),
            [member, service, namespace] | [member, service, namespace, "svc", ..] => {
                (member, service, namespace)
            }
            _ => return None,
        };
        let cluster = self.namespaces.get(namespace)?;
        let pod = cluster.get_by_kind_and_name(Kind::Pod, namespace, member)?;
        // Only a pod with a subdomain has such a name. Some programs look up their own name, but
        // work without it.
        let subdomain = pod.spec.subdomain.as_str();
        let is_own_name = std::ptr::eq(pod, caller) && self.call.place.is_none();
        if subdomain.is_empty()
            || is_own_name
            || self.namespaces.find_service(namespace, service).is_some()
        {
            return None;
        }

        let mut services = cluster.list(Kind::Service, namespace);
        let selecting = services.find(|candidate| candidate.selects_pod(pod)).map(Object::name);
        let remedy = match selecting {
            _ if subdomain != service => {
                format!("Replace {service} with {subdomain}, which is the serviceName of the pod.")
            }
            Some(other) => format!(
                "Create a headless Service named {service}. Service {other} selects the pod, but \
                 the pod's name in DNS comes from the StatefulSet's serviceName."
            ),
            None => format!("Create a headless Service named {service} that selects the pod."),
        };
        Some(Finding::new(format!("namespace {namespace} has no Service {service}"), remedy))
    }

    /// Returns whether the pod has since found the Service that it meant. Some programs try several
    /// forms of a name, and others read a corrected configuration without a restart.
    fn is_corrected(&self) -> bool {
        let Some(failed) = &self.call.lookup else { return false };
        let name = first_label(&self.call.host);
        self.other_calls.iter().any(|other| {
            let (Target::Service { service, .. }, Some(found)) = (&other.target, &other.lookup)
            else {
                return false;
            };
            let seconds_later = failed.age_seconds - found.age_seconds;
            found.result == LookupResult::FoundInCluster
                && (service.name() == name && seconds_later >= -1
                    || nearest(name, [service.name()]).is_some()
                        && seconds_later >= CORRECTED_SECONDS)
        })
    }

    /// Returns the cause and the remedy. The `bool` says whether an object exists that the user
    /// probably meant.
    fn explain(&self) -> (Finding, bool) {
        let name = first_label(&self.call.host);
        let own_namespace = self.call.pod.metadata.namespace.as_str();
        let has_searched =
            self.call.lookup.as_ref().is_none_or(|lookup| lookup.used_search_domains);
        let is_short_name = name == self.call.host;
        let named_namespace = self.named_namespace();

        // A Service with this name exists, so the rest of the host name is wrong.
        if let Some(home) = self.namespace_with_service(name)
            && !(is_short_name && has_searched)
        {
            let full_name = format!("{name}.{home}.svc.cluster.local");
            let cause = match named_namespace {
                _ if !has_searched && !self.call.host.ends_with(".local") => {
                    "the program's resolver does not add the pod's search domains".to_owned()
                }
                Some(namespace) if namespace != home => {
                    format!("Service {name} is in namespace {home}, not in {namespace}")
                }
                _ => format!("this is not a valid name for Service {name} in namespace {home}"),
            };
            return (Finding::new(cause, format!("Use the name {full_name}.")), true);
        }

        let namespace = named_namespace.unwrap_or(own_namespace);
        let Some(cluster) = self.namespaces.get(namespace) else {
            return (self.explain_name_in_unknown_namespace(namespace), false);
        };
        let similar = nearest(name, cluster.list(Kind::Service, namespace).map(Object::name));
        let cause = format!("namespace {namespace} has no Service {name}");
        if namespace != own_namespace {
            let remedy = match similar {
                Some(similar) => format!("Did you mean {similar}.{namespace}? Correct the name."),
                None => {
                    format!("Correct the name, or create Service {name} in namespace {namespace}.")
                }
            };
            return (Finding::new(cause, remedy), similar.is_some());
        }

        // The user may also have expected a name for a workload, or a Service of another namespace.
        let exists = |kind| cluster.get_by_kind_and_name(kind, namespace, name).is_some();
        let has_suggestion = similar.is_some()
            || exists(Kind::Deployment)
            || exists(Kind::Pod)
            || self.namespace_with_service(name).is_some();
        let lookup = ReferenceLookup { cluster, answers: self.answers, referrer: self.call.pod };
        let remedy = lookup.missing_object_remedy(Kind::Service, name);
        let is_in_cluster = is_short_name || named_namespace.is_some();
        (Finding::new(cause, remedy), has_suggestion && is_in_cluster)
    }

    /// Explains a name in a namespace that does not exist, or that the user may not read.
    fn explain_name_in_unknown_namespace(&self, namespace: &str) -> Finding {
        if self.namespaces.exists(namespace) != Some(false) {
            let remedy = "Check the name of the Service and the name of its namespace.";
            return Finding::new("the name does not resolve", remedy);
        }
        let existing = self.cluster.list(Kind::Namespace, "").map(Object::name);
        let remedy = match nearest(namespace, existing) {
            Some(similar) => format!("Did you mean namespace {similar}? Correct the name."),
            None => "Write the name as SERVICE.NAMESPACE.svc.cluster.local.".to_owned(),
        };
        Finding::new(format!("namespace {namespace} does not exist"), remedy)
    }

    /// Returns the second part of the host name, if that part stands for a namespace.
    fn named_namespace(&self) -> Option<&str> {
        match Vec::from_iter(self.call.host.split('.'))[..] {
            [_, namespace, "svc", ..] => Some(namespace),
            [_, namespace] if self.namespaces.get(namespace).is_some() => Some(namespace),
            [_, namespace] if matches!(self.call.target, Target::Hidden { .. }) => Some(namespace),
            _ => None,
        }
    }

    /// Returns a namespace that has a Service with this name, and that the user may read. It prefers
    /// a namespace that the host name mentions, and then the pod's own namespace.
    fn namespace_with_service(&self, name: &str) -> Option<&str> {
        let own_namespace = self.call.pod.metadata.namespace.as_str();
        let own = self.namespaces.find_service(own_namespace, name).map(|_| own_namespace);
        let others = self.answers.elsewhere.get(&(Kind::Service, name.to_owned()));
        let candidates = own.into_iter().chain(others.into_iter().flatten().map(String::as_str));
        candidates
            .min_by_key(|namespace| !self.call.host.split('.').any(|label| label == *namespace))
    }
}
