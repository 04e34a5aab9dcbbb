//! Builds the trace steps of special Services: ExternalName Services, Services without a selector,
//! LoadBalancer Services, and Services with the traffic policy `Local`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use skiff_api::load_balancer::CONDITION;

use super::{Answers, Scope, Stage, Step, is_live, join_sorted, list_in_namespace};
use crate::facts::Reach;
use crate::kind::Kind;
use crate::object::{Object, array_items};
use crate::trace::correction::Correction;

/// Checks the field `externalName` of an ExternalName Service for common mistakes, and returns the
/// result as an entry for the `skiffctl trace` report.
pub(super) fn diagnose_external_name_service(scope: &Scope<'_>, service: &Object) -> Step {
    let step = Step::new(Stage::Endpoint, service, "");
    let name = service.spec.external_name.trim_end_matches('.');
    let service_namespace = &service.metadata.namespace;
    let exists =
        |name| scope.cluster.get_by_kind_and_name(Kind::Service, service_namespace, name).is_some();
    let incomplete_message =
        format!("The externalName {name} is incomplete, because DNS adds no search domain to it");
    match Vec::from_iter(name.split('.'))[..] {
        _ if name.parse::<IpAddr>().is_ok() => step.failed(
            &format!("The externalName {name} is an address, but DNS treats it as a host name"),
            "Use a Service without a selector, and an EndpointSlice with the address.",
        ),
        ["localhost"] => step.failed(
            "The externalName localhost leads each client to its own pod",
            "Set externalName to a host name at which pods can reach the server.",
        ),
        [target, namespace, "svc", _, ..] if namespace == service_namespace && !exists(target) => {
            let names = list_in_namespace(scope, Kind::Service).map(Object::name);
            let other_names = names.filter(|other| *other != service.name());
            let create = format!("create Service {target}.");
            let advice = match Correction::find(target, other_names) {
                Some(correction) => correction.advise_or("the first part of externalName", &create),
                None => format!("Correct externalName, or {create}"),
            };
            step.failed(
                &format!("The Service is an alias of Service {target}, which does not exist"),
                &advice,
            )
        }
        [target, namespace, "svc", "cluster", "local"]
            if namespace == service_namespace && target == service.name() =>
        {
            step.failed(
                "The Service is an alias of itself",
                "Specify the server's namespace in externalName.",
            )
        }
        [_, namespace, "svc", "cluster", "local"]
            if namespace != service_namespace
                && scope.cluster.may_read(Kind::Namespace)
                && scope.cluster.get_by_kind_and_name(Kind::Namespace, "", namespace).is_none() =>
        {
            let namespaces = scope.cluster.list(Kind::Namespace, "").map(Object::name);
            let advice = match Correction::find_similar(namespace, namespaces) {
                Some(correction) => correction.advise("the namespace in externalName") + ".",
                None => "Set externalName to SERVICE.NAMESPACE.svc.cluster.local.".to_owned(),
            };
            step.failed(
                &format!(
                    "The Service is an alias of a Service in namespace {namespace}, which does \
                     not exist"
                ),
                &advice,
            )
        }
        [target, namespace, "svc", "cluster", "local"] => step.mark_as_unchecked(&format!(
            "The Service is an alias in DNS. Not checked whether {name} responds: `skiffctl -n \
             {namespace} trace service/{target}`"
        )),
        [target, namespace, "svc", _, ..] | [target, namespace, "cluster", "local"]
            if namespace == service_namespace
                || scope.cluster.get_by_kind_and_name(Kind::Namespace, "", namespace).is_some() =>
        {
            let message = format!("The externalName {name} does not end in svc.cluster.local");
            step.warning(&message, &advice_to_use_full_service_dns_name(target, namespace))
        }
        [target] if exists(target) && target != service.name() => step.warning(
            &incomplete_message,
            &advice_to_use_full_service_dns_name(target, service_namespace),
        ),
        [target, namespace] | [target, namespace, "svc"]
            if namespace == service_namespace
                || scope.cluster.get_by_kind_and_name(Kind::Namespace, "", namespace).is_some() =>
        {
            step.warning(
                &incomplete_message,
                &advice_to_use_full_service_dns_name(target, namespace),
            )
        }
        _ => step.mark_as_unchecked(&format!(
            "The Service is an alias in DNS. Not checked whether {name} responds"
        )),
    }
}

fn advice_to_use_full_service_dns_name(service: &str, namespace: &str) -> String {
    format!("Set externalName to the full name, such as {service}.{namespace}.svc.cluster.local.")
}

/// Checks a Service without a selector, whose endpoints the user manages by hand. Returns the
/// result as an entry for the `skiffctl trace` report.
pub(super) fn manual_endpoints_step(
    scope: &Scope<'_>,
    service: &Object,
    slices: &[&Object],
    endpoint_count: usize,
    answers: &Answers,
) -> Step {
    let step = Step::new(Stage::Endpoint, service, "");
    if endpoint_count == 0 {
        let advice = format!(
            "Add spec.selector, or an EndpointSlice with the label kubernetes.io/service-name={}.",
            service.name()
        );
        return step.failed("The Service has no selector and no endpoints", &advice);
    }
    if let Some((message, advice)) = find_endpoint_not_listening(scope, service, answers) {
        return step.failed(&message, advice);
    }
    let endpoint_ports = || slices.iter().flat_map(|slice| slice.ports.iter().flatten());
    let mut ports = service.spec.ports.iter().filter(|_| service.cluster_ip().is_some());
    match ports.find(|port| !endpoint_ports().any(|endpoint_port| endpoint_port.name == port.name))
    {
        Some(port) => step.failed(
            &format!(
                "The Service's endpoints have no port with the name {:?}, which is the name of \
                 the Service's port {}",
                port.name, port.port
            ),
            &format!(
                "Give the port the same name in the Service and in its EndpointSlice or \
                 Endpoints. The Service has {:?}, and its endpoints have {}.",
                port.name,
                join_sorted(endpoint_ports().map(|other| format!("{:?}", other.name)))
            ),
        ),
        None => step.mark_as_unchecked(
            "The Service has no selector. Not checked whether its endpoints listen",
        ),
    }
}

/// For a Service without a selector, finds the pods in its namespace whose addresses are ready
/// endpoints. Each item contains the EndpointSlice and the pod.
pub(super) fn pods_in_manual_endpoints<'a>(
    scope: &Scope<'a>,
    service: &'a Object,
) -> impl Iterator<Item = (&'a Object, &'a Object)> {
    let slices = service
        .selector_labels()
        .next()
        .is_none()
        .then(|| scope.cluster.endpoint_slices_of(service));
    slices.into_iter().flatten().flat_map(move |slice| {
        let addresses =
            BTreeSet::from_iter(slice.ready_endpoints().flat_map(|endpoint| &endpoint.addresses));
        let pods = list_in_namespace(scope, Kind::Pod)
            .filter(|pod| is_live(pod) && !pod.spec.host_network);
        pods.filter(move |pod| addresses.contains(&pod.status.pod_ip)).map(move |pod| (slice, pod))
    })
}

/// For a Service without a selector, finds an endpoint whose pod does not listen on the endpoint's
/// port. Returns the message and the advice.
fn find_endpoint_not_listening(
    scope: &Scope<'_>,
    service: &Object,
    answers: &Answers,
) -> Option<(String, &'static str)> {
    service.cluster_ip()?;
    pods_in_manual_endpoints(scope, service).find_map(|(slice, pod)| {
        let sockets = answers.facts.current_sockets_of(pod).ok()?;
        let mut used_ports = slice.ports.iter().flatten().filter(|port| {
            port.protocol() != "SCTP"
                && service.spec.ports.iter().any(|service_port| service_port.name == port.name)
        });
        used_ports.find_map(|port| {
            let reach = sockets.reach(port.protocol(), port.port, &pod.status.pod_ip);
            (reach != Reach::Open).then(|| {
                let finding = sockets.describe(port.protocol(), port.port, reach);
                let advice = "Put the address and port on which the program listens into the \
                     EndpointSlice or Endpoints.";
                (
                    format!("The Service's endpoint, pod {}, {finding}", pod.name()),
                    reach.remedy().unwrap_or(advice),
                )
            })
        })
    })
}

/// Returns an entry for the `skiffctl trace` report that shows the external address of a
/// LoadBalancer Service, or explains why it has no address. Returns `None` for other types of
/// Service.
pub(super) fn diagnose_load_balancer_address(service: &Object) -> Option<Step> {
    if service.spec.r#type != "LoadBalancer" {
        return None;
    }
    let step = Step::new(Stage::Route, service, "balancer");
    let entries = array_items(&service.status.load_balancer["ingress"]);
    let addresses = join_sorted(
        entries.filter_map(|entry| entry["ip"].as_str().or(entry["hostname"].as_str())),
    );
    Some(match (service.condition(CONDITION), &*service.spec.load_balancer_class) {
        _ if !addresses.is_empty() => step
            .done_with_message(&format!("The Service's load balancer has the address {addresses}")),
        (Some(condition), _) => step.warning(
            &format!(
                "The Service's external address is pending ({}): {}",
                condition.reason, condition.message
            ),
            "",
        ),
        (None, "") => step.mark_as_waiting("The Service has no external address yet"),
        (None, class) => step.warning(
            &format!("No load balancer of class {class} has given the Service an address"),
            "Create the Service again without loadBalancerClass, or install that load balancer.",
        ),
    })
}

/// Warns if a Service has the traffic policy `Local`, and some nodes have no ready pod of the
/// Service. These nodes drop the Service's connections.
pub(super) fn local_traffic_policy_warning(
    scope: &Scope<'_>,
    service: &Object,
    pods: &[&Object],
) -> Option<Step> {
    let spec = &service.spec;
    // A LoadBalancer Service needs no warning about `externalTrafficPolicy`, because its load
    // balancer avoids the nodes without a pod.
    let (field, clients) = if spec.internal_traffic_policy == "Local" {
        ("internalTrafficPolicy", "from pods on")
    } else if spec.external_traffic_policy == "Local" && spec.r#type == "NodePort" {
        ("externalTrafficPolicy", "to the node port of")
    } else {
        return None;
    };
    let ready = pods.iter().filter(|pod| pod.has_true_condition("Ready"));
    let nodes_with_pod = BTreeSet::from_iter(ready.map(|pod| pod.spec.node_name.as_str()));
    let nodes_without_pod =
        join_sorted(scope.cluster.agents().filter(|node| !nodes_with_pod.contains(node)));
    (!nodes_with_pod.is_empty() && !nodes_without_pod.is_empty()).then(|| {
        Step::new(Stage::Rule, service, "local").warning(
            &format!("{field} is Local, so connections {clients} {nodes_without_pod} find no pod"),
            &format!(
                "Set {field} to Cluster, or use a node that runs one of the pods: {}.",
                join_sorted(nodes_with_pod)
            ),
        )
    })
}
