//! Warns of a TrafficPolicy without its target, and of an Ingress for another namespace's host.
//!
//! The gateway reports both later, in a condition and an Event, which `apply` does not show.

use memchr::memmem::Finder;
use serde_json::Value;
use skiff_api::gateway::{GROUP, POLICY_GROUP};
use skiff_api::meta;
use skiff_api::untyped::{items, text};
use skiff_observability::names::nearest;

use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;
use crate::stored::object_keys;

const NETWORKING: &str = "networking.k8s.io";
/// The most targets of a policy. Each rule of an Ingress costs a search through all Ingresses.
const MAX_CHECKS: usize = 16;

pub(crate) struct RouteWarnings;

impl Plugin for RouteWarnings {
    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        let (list, check): (_, fn(&Attributes<'_>, &Value) -> Option<String>) = match request {
            _ if request.is(POLICY_GROUP, "trafficpolicies") => ("targetRefs", missing_target),
            _ if request.is(NETWORKING, "ingresses") => ("rules", shared_host),
            _ => return Ok(()),
        };
        if request.is_write() && request.old.is_none_or(|old| old["spec"] != object["spec"]) {
            let entries = items(&object["spec"][list]).iter().take(MAX_CHECKS);
            entries.filter_map(|it| check(request, it)).for_each(|it| request.recorder.warn(it));
        }
        Ok(())
    }
}

fn missing_target(request: &Attributes<'_>, target: &Value) -> Option<String> {
    let (namespace, kind, name) =
        (request.namespace(), text(&target["kind"]), text(&target["name"]));
    let (group, resource) = match kind {
        "Namespace" => {
            let advice = format!("name {namespace}, or create the policy in {name}");
            return (name != namespace)
                .then(|| format!("the policy does not apply to Namespace {name}; {advice}"));
        }
        "Ingress" => (NETWORKING, "ingresses".to_owned()),
        "Service" => ("", "services".to_owned()),
        _ => (GROUP, kind.to_lowercase() + "s"),
    };
    if request.objects.entry(group, &resource, namespace, name).is_some() {
        return None;
    }
    let may_list = request.may("list", group, &resource, namespace, "");
    let others = may_list.then(|| request.objects.list(group, &resource, namespace));
    let advice = nearest(name, others.iter().flatten().map(meta::name))
        .map_or("create it, or correct targetRefs".into(), |it| format!("did you mean {it}?"));
    Some(format!("{kind} {name} does not exist, so the policy protects nothing there; {advice}"))
}

fn shared_host(request: &Attributes<'_>, rule: &Value) -> Option<String> {
    let host = rule["host"].as_str().filter(|host| !host.is_empty())?;
    let (quoted, snapshot) = (rule["host"].to_string(), request.objects.store().snapshot());
    let all = object_keys::range(NETWORKING, "ingresses", "");
    let own = object_keys::prefix(NETWORKING, "ingresses", request.namespace());
    let finder = Finder::new(&quoted);
    let other = snapshot
        .range(&all)
        .filter(|entry| !entry.key.starts_with(&own) && finder.find(&entry.value).is_some())
        .filter_map(|entry| request.objects.share(entry))
        .find(|other| items(&other["spec"]["rules"]).iter().any(|rule| rule["host"] == host))?;
    Some(format!(
        "namespace {} also has an Ingress for {host}; the first namespace keeps its paths, and applications on one host get each other's cookies; choose another host unless you share it on purpose",
        meta::namespace(&other)
    ))
}
