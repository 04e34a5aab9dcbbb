//! Steps of special Services: aliases, own endpoints, load balancers and node-local traffic.

use std::collections::BTreeSet;
use std::net::IpAddr;

use skiff_api::load_balancer::CONDITION;

use super::{Answers, Scope, Stage, Step, all, is_live, listed};
use crate::facts::Reach;
use crate::kind::Kind;
use crate::object::{Object, items};

/// The step of an ExternalName Service.
pub(super) fn alias(scope: &Scope<'_>, service: &Object) -> Step {
    let step = Step::new(Stage::Endpoint, service, "");
    let name = service.spec.external_name.trim_end_matches('.');
    let own = &service.metadata.namespace;
    let exists = |name| scope.cluster.find(Kind::Service, own, name).is_some();
    let partial = format!("Its externalName {name} is incomplete: DNS adds no search domain to it");
    match Vec::from_iter(name.split('.'))[..] {
        _ if name.parse::<IpAddr>().is_ok() => step.failed(
            &format!("Its externalName {name} is an address, which DNS takes for a host name"),
            "Use a Service without a selector, and an EndpointSlice with the address.",
        ),
        ["localhost"] => step.failed(
            "Its externalName localhost is each client's own pod",
            "Name the server by a host name that pods can reach.",
        ),
        [to, namespace, "svc", _, ..] if namespace == own && !exists(to) => step.failed(
            &format!("It is an alias of Service {to}, which does not exist"),
            "Correct externalName, or create that Service.",
        ),
        [to, namespace, "svc", "cluster", "local"] if namespace == own && to == service.name() => {
            step.failed("It is an alias of itself", "Name the server's namespace in externalName.")
        }
        [_, namespace, "svc", "cluster", "local"]
            if namespace != own
                && scope.cluster.may_read(Kind::Namespace)
                && scope.cluster.find(Kind::Namespace, "", namespace).is_none() =>
        {
            step.failed(
                &format!("It is an alias into namespace {namespace}, which does not exist"),
                "Set externalName to SERVICE.NAMESPACE.svc.cluster.local.",
            )
        }
        [to, namespace, "svc", "cluster", "local"] => step.unchecked(&format!(
            "It is an alias in DNS. Not checked whether {name} answers: \
             `skiffctl -n {namespace} trace service/{to}`"
        )),
        [to, namespace, "svc", _, ..] | [to, namespace, "cluster", "local"]
            if namespace == own || scope.cluster.find(Kind::Namespace, "", namespace).is_some() =>
        {
            let message = format!("Its externalName {name} does not end in svc.cluster.local");
            step.warning(&message, &complete(to, namespace))
        }
        [to] if exists(to) && to != service.name() => step.warning(&partial, &complete(to, own)),
        [to, namespace] | [to, namespace, "svc"]
            if namespace == own || scope.cluster.find(Kind::Namespace, "", namespace).is_some() =>
        {
            step.warning(&partial, &complete(to, namespace))
        }
        _ => step.unchecked(&format!("It is an alias in DNS. Not checked whether {name} answers")),
    }
}

fn complete(service: &str, namespace: &str) -> String {
    format!("Set externalName to the full name, such as {service}.{namespace}.svc.cluster.local.")
}

/// The step of a Service without a selector.
pub(super) fn own_endpoints(
    scope: &Scope<'_>,
    service: &Object,
    slices: &[&Object],
    addresses: usize,
    answers: &Answers,
) -> Step {
    let step = Step::new(Stage::Endpoint, service, "");
    if addresses == 0 {
        let advice = format!(
            "Add spec.selector, or an EndpointSlice with the label kubernetes.io/service-name={}.",
            service.name()
        );
        return step.failed("It has no selector and no endpoints", &advice);
    }
    if let Some((message, advice)) = dead_end(scope, service, answers) {
        return step.failed(&message, advice);
    }
    let offered = || slices.iter().flat_map(|slice| slice.ports.iter().flatten());
    let mut ports = service.spec.ports.iter().filter(|_| service.cluster_ip().is_some());
    match ports.find(|port| !offered().any(|it| it.name == port.name)) {
        Some(port) => step.failed(
            &format!(
                "Its endpoints have no port with the name {:?} of port {}",
                port.name, port.port
            ),
            "Give the port the same name in the Service and in its EndpointSlice or Endpoints.",
        ),
        None => step.unchecked("It has no selector. Not checked whether its endpoints listen"),
    }
}

/// The pods of its namespace that a Service without a selector lists, each with its slice.
pub(super) fn listed_pods<'a>(
    scope: &Scope<'a>,
    service: &'a Object,
) -> impl Iterator<Item = (&'a Object, &'a Object)> {
    let slices = service.selector().next().is_none().then(|| scope.cluster.slices(service));
    slices.into_iter().flatten().flat_map(move |slice| {
        let addresses = BTreeSet::from_iter(slice.ready_endpoints().flat_map(|it| &it.addresses));
        let pods = all(scope, Kind::Pod).filter(|pod| is_live(pod) && !pod.spec.host_network);
        pods.filter(move |pod| addresses.contains(&pod.status.pod_ip)).map(move |pod| (slice, pod))
    })
}

/// A listed pod that refuses connections, with advice.
fn dead_end(
    scope: &Scope<'_>,
    service: &Object,
    answers: &Answers,
) -> Option<(String, &'static str)> {
    service.cluster_ip()?;
    listed_pods(scope, service).find_map(|(slice, pod)| {
        let sockets = answers.facts.sockets(pod).ok()?;
        let mut used = slice.ports.iter().flatten().filter(|port| {
            port.protocol() != "SCTP" && service.spec.ports.iter().any(|it| it.name == port.name)
        });
        used.find_map(|port| {
            let reach = sockets.reach(port.protocol(), port.port, &pod.status.pod_ip);
            (reach != Reach::Open).then(|| {
                let finding = sockets.describe(port.protocol(), port.port, reach);
                let advice =
                    "Put the program's address and port in the EndpointSlice or Endpoints.";
                (
                    format!("Its endpoint, pod {}, {finding}", pod.name()),
                    reach.remedy().unwrap_or(advice),
                )
            })
        })
    })
}

/// The address of a LoadBalancer Service, or the reason why it has none.
pub(super) fn balancer(service: &Object) -> Option<Step> {
    if service.spec.r#type != "LoadBalancer" {
        return None;
    }
    let step = Step::new(Stage::Route, service, "balancer");
    let entries = items(&service.status.load_balancer["ingress"]);
    let addresses = listed(entries.filter_map(|it| it["ip"].as_str().or(it["hostname"].as_str())));
    Some(match (service.condition(CONDITION), &*service.spec.load_balancer_class) {
        _ if !addresses.is_empty() => step.done(&format!("Its load balancer has {addresses}")),
        (Some(why), _) => step.warning(
            &format!("Its external address is pending ({}): {}", why.reason, why.message),
            "",
        ),
        (None, "") => step.waiting("It has no external address yet"),
        (None, class) => step.warning(
            &format!("No load balancer of class {class} has given it an address"),
            "Create the Service again without loadBalancerClass, or install that load balancer.",
        ),
    })
}

/// Warns of nodes that drop connections because they may use only their own pods.
pub(super) fn local_only(scope: &Scope<'_>, service: &Object, pods: &[&Object]) -> Option<Step> {
    let spec = &service.spec;
    // A load balancer avoids such nodes by itself.
    let (field, clients) = if spec.internal_traffic_policy == "Local" {
        ("internalTrafficPolicy", "from pods on")
    } else if spec.external_traffic_policy == "Local" && spec.r#type == "NodePort" {
        ("externalTrafficPolicy", "to the node port of")
    } else {
        return None;
    };
    let ready = pods.iter().filter(|pod| pod.is("Ready"));
    let hosts = BTreeSet::from_iter(ready.map(|pod| pod.spec.node_name.as_str()));
    let others = listed(scope.cluster.agents().filter(|node| !hosts.contains(node)));
    (!hosts.is_empty() && !others.is_empty()).then(|| {
        Step::new(Stage::Rule, service, "local").warning(
            &format!("{field} is Local, so connections {clients} {others} find no pod"),
            &format!("Set {field} to Cluster, or use a node with a pod: {}.", listed(hosts)),
        )
    })
}
