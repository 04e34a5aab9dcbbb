//! Finds the Ingresses and routes whose backends the gateway cannot reach, because a NetworkPolicy
//! lacks a rule for the gateway.
//!
//! The gateway's controller reports the result as Events, and `skiff check` lists it. The decision
//! comes from the crate `skiff_network_policy`, which also enforces the policies on the nodes.
//!
//! Left out: Services without a selector, and Services that have no pod at the moment, unless
//! `scaleToZero` has removed their pods.

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Node, Pod, PodStatus, Service, ServicePort};
use k8s_openapi::api::networking::v1::{IngressClass, IngressServiceBackend};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;
use serde_json::{Value, json};
use skiff_api::gateway::{self, GROUP, NAME, NAMESPACE, POD_LABEL, POLICY_GROUP};
use skiff_api::meta;
use skiff_api::untyped::items;
use skiff_network_policy::{Connection, Direction, Kind, Protocol, Verdict, View};

/// The reason of the Event about a [`BlockedRoute`].
pub const REASON: &str = "BlockedByNetworkPolicy";

/// The API group, the preferred version and the resource of each kind that can make the gateway
/// connect to a Service.
pub const ROUTE_RESOURCES: [(&str, &str, &str); 7] = [
    ("networking.k8s.io", "v1", "ingresses"),
    (GROUP, "v1", "httproutes"),
    (GROUP, "v1", "grpcroutes"),
    (GROUP, "v1", "tlsroutes"),
    (GROUP, "v1", "tcproutes"),
    (GROUP, "v1", "udproutes"),
    (POLICY_GROUP, "v1alpha1", "trafficpolicies"),
];

/// The endings of the Ingress annotations whose value is a URL that the gateway calls.
const URL_ANNOTATIONS: [&str; 2] = ["/auth-url", "/mirror-target"];

/// The objects that decide whether the gateway may connect to its backends.
pub struct Objects<'a> {
    /// The objects of the kinds in [`ROUTE_RESOURCES`], each with its `kind`.
    pub routes: &'a [Value],
    /// All IngressClasses.
    pub ingress_classes: &'a [IngressClass],
    /// All Services.
    pub services: &'a [&'a Service],
    /// The pods of the namespaces to check.
    pub pods: &'a [&'a Pod],
    /// The Deployments of the namespaces to check.
    pub deployments: &'a [&'a Deployment],
    /// All Nodes.
    pub nodes: &'a [&'a Node],
    /// The NetworkPolicies of the namespaces to check.
    pub policies: &'a [Value],
    /// The Namespace object of the gateway's pods.
    pub gateway_namespace: &'a Value,
    /// The ConfigMap with the gateway's settings, or `null`.
    pub settings: &'a Value,
}

/// An Ingress, route or TrafficPolicy, with a port of a backend that the gateway may not reach.
#[derive(Debug)]
pub struct BlockedRoute<'a> {
    /// The Ingress, route or TrafficPolicy. For the server of the setting `global-auth-url`, it is
    /// the ConfigMap with the settings.
    pub route: &'a Value,
    /// Says which policies keep the gateway from which pods.
    pub problem: String,
    /// Says which rule the user must add.
    pub advice: String,
}

/// A port of a Service to which the gateway connects.
#[derive(Debug)]
struct Backend {
    namespace: String,
    service: String,
    port: IntOrString,
}

/// A `backendRef` of the Gateway API.
#[derive(Deserialize)]
struct BackendRef {
    namespace: Option<String>,
    name: String,
    port: i32,
}

/// Returns the ingress rule that admits the gateway to one port of a pod, as YAML on one line.
pub(crate) fn rule_for_gateway(protocol: &str, port: impl std::fmt::Display) -> String {
    format!(
        "{{from: [{{namespaceSelector: {{matchLabels: {{kubernetes.io/metadata.name: \
         {NAMESPACE}}}}}, podSelector: {{matchLabels: {{{POD_LABEL}: {NAME}}}}}}}], ports: \
         [{{protocol: {protocol}, port: {port}}}]}}"
    )
}

/// Returns one entry for each route, Service and port that a NetworkPolicy closes to the gateway.
pub fn find<'a>(objects: &Objects<'a>) -> Vec<BlockedRoute<'a>> {
    let mut view = View::default();
    view.put(Kind::Namespace, objects.gateway_namespace);
    objects.policies.iter().for_each(|policy| view.put(Kind::Policy, policy));

    let sleeping_pods =
        Vec::from_iter(objects.routes.iter().filter_map(|route| objects.sleeping_pod(route)));
    let mut pods = objects.pods.to_vec();
    pods.extend(&sleeping_pods);
    let explain = |backend: &Backend, protocol: &str| {
        let (service, port) = objects.resolve(backend, protocol)?;
        let mut selected = pods.iter().filter(|pod| selects(service, pod));
        selected.find_map(|pod| explain_denial(&view, service, port, pod))
    };

    let mut blocked = Vec::new();
    for route in objects.routes.iter().filter(|route| objects.is_served_by_gateway(route)) {
        let protocol = if text_at(route, "/kind") == "UDPRoute" { "UDP" } else { "TCP" };
        let mut backends = backends_of(route);
        backends.extend(objects.annotated_default_backend(route));
        let messages =
            BTreeSet::from_iter(backends.iter().filter_map(|backend| explain(backend, protocol)));
        let entries = messages.into_iter();
        blocked.extend(entries.map(|(problem, advice)| BlockedRoute { route, problem, advice }));
    }
    if let Some(backend) = backend_of_url(text_at(objects.settings, "/data/global-auth-url"))
        && let Some((problem, advice)) = explain(&backend, "TCP")
    {
        let problem = format!("global-auth-url: {problem}");
        blocked.push(BlockedRoute { route: objects.settings, problem, advice });
    }
    blocked
}

impl<'a> Objects<'a> {
    fn is_served_by_gateway(&self, route: &Value) -> bool {
        let list = |path| items(route.pointer(path).unwrap_or(&Value::Null)).iter();
        match text_at(route, "/kind") {
            "Ingress" => {
                let field = route.pointer("/spec/ingressClassName").and_then(Value::as_str);
                let class = meta::annotation(route, gateway::CLASS_ANNOTATION).or(field);
                let classes = Vec::from_iter(self.ingress_classes.iter().map(summarize_class));
                gateway::serves_ingress(class, &classes)
            }
            // The mesh enforces the other policies, and connects from inside a pod.
            "TrafficPolicy" => list("/spec/targetRefs")
                .any(|target| !matches!(text_at(target, "/kind"), "Service" | "Namespace")),
            _ => list("/status/parents")
                .any(|parent| text_at(parent, "/controllerName") == gateway::CONTROLLER),
        }
    }

    /// Finds the Service and its port for a backend. Follows an ExternalName Service that points to
    /// another Service.
    fn resolve(&self, backend: &Backend, protocol: &str) -> Option<(&'a Service, &'a ServicePort)> {
        let mut service = self.find_service(&backend.namespace, &backend.service)?;
        if let Some(host) = &service.spec.as_ref()?.external_name {
            let (namespace, name) = service_of_host(host)?;
            service = self.find_service(namespace, name)?;
        }
        let ports = service.spec.as_ref()?.ports.iter().flatten();
        let mut ports = ports.filter(|port| port.protocol.as_deref().unwrap_or("TCP") == protocol);
        let named = ports.clone().find(|port| match &backend.port {
            IntOrString::Int(number) => port.port == *number,
            IntOrString::String(name) => port.name.as_ref() == Some(name),
        });
        // An Ingress may also specify the `targetPort`.
        let port =
            named.or_else(|| ports.find(|port| port.target_port.as_ref() == Some(&backend.port)));
        Some((service, port?))
    }

    fn find_service(&self, namespace: &str, name: &str) -> Option<&'a Service> {
        let mut services = self.services.iter().copied();
        services.find(|service| names_of(&service.metadata) == (namespace, name))
    }

    /// Returns the backend of an Ingress's annotation `default-backend`. The gateway uses the first
    /// port of that Service.
    fn annotated_default_backend(&self, ingress: &Value) -> Option<Backend> {
        let name = meta::annotation(ingress, "nginx.ingress.kubernetes.io/default-backend")
            .or_else(|| meta::annotation(ingress, "ingress.kubernetes.io/default-backend"))?
            .trim();
        let namespace = meta::namespace(ingress);
        let ports = self.find_service(namespace, name)?.spec.as_ref()?.ports.as_ref()?;
        let port = IntOrString::Int(ports.first()?.port);
        Some(Backend { namespace: namespace.to_owned(), service: name.to_owned(), port })
    }

    /// If `policy` has `scaleToZero`, returns the pod that the Deployment creates when it wakes up.
    fn sleeping_pod(&self, policy: &Value) -> Option<Pod> {
        let name = policy.pointer("/spec/scaleToZero/deployment")?.as_str()?;
        let namespace = meta::namespace(policy);
        let mut deployments = self.deployments.iter();
        let deployment =
            deployments.find(|deployment| names_of(&deployment.metadata) == (namespace, name))?;
        let template = deployment.spec.as_ref()?.template.clone();
        let mut metadata = template.metadata.unwrap_or_default();
        metadata.namespace = Some(namespace.to_owned());
        // A NetworkPolicy may admit the gateway by the nodes' addresses, so the pod needs a node.
        let host_ip = self.nodes.iter().find_map(|node| internal_ip(node));
        let status = PodStatus { host_ip, ..PodStatus::default() };
        Some(Pod { metadata, spec: template.spec, status: Some(status) })
    }
}

/// Returns the problem and the advice if the gateway may not connect to `pod` through this port of
/// the Service.
fn explain_denial(
    view: &View,
    service: &Service,
    port: &ServicePort,
    pod: &Pod,
) -> Option<(String, String)> {
    let number = target_port(port, pod)?;
    let protocol = port.protocol.as_deref().unwrap_or("TCP");
    let connection = Connection {
        pod: &skiff_network_policy::Pod::read(&json!(pod))?,
        direction: Direction::Ingress,
        peer_address: pod.status.as_ref()?.host_ip.as_ref()?.parse().ok()?,
        peer: Some(&skiff_network_policy::Pod::imaginary_gateway_pod()),
        protocol: Protocol::parse(protocol)?,
        port: number.try_into().ok()?,
    };
    let Verdict::Denied(policies) = view.decide(&connection) else { return None };
    let (namespace, name) = names_of(&service.metadata);
    let problem = format!(
        "the gateway cannot reach the pods of Service {namespace}/{name}, because no \
         NetworkPolicy admits it to port {number}"
    );
    let advice = format!(
        "add this rule to spec.ingress of NetworkPolicy {}: {}",
        policies.first()?,
        rule_for_gateway(protocol, number)
    );
    Some((problem, advice))
}

fn backends_of(route: &Value) -> Vec<Backend> {
    let mut backends = Vec::new();
    let spec = route.get("spec").unwrap_or(&Value::Null);
    collect_backends("spec", spec, meta::namespace(route), &mut backends);
    let annotations = route.pointer("/metadata/annotations").and_then(Value::as_object);
    for (name, value) in annotations.into_iter().flatten() {
        if URL_ANNOTATIONS.iter().any(|ending| name.ends_with(ending)) {
            backends.extend(value.as_str().and_then(backend_of_url));
        }
    }
    backends
}

/// Searches the field `field` and everything inside it for references to Services. A search is
/// simpler than a list of all places, because filters and policies have backends too.
fn collect_backends(field: &str, value: &Value, namespace: &str, found: &mut Vec<Backend>) {
    match value {
        Value::String(url) if matches!(field, "url" | "jwksURL") => {
            found.extend(backend_of_url(url));
        }
        Value::Array(list) => {
            list.iter().for_each(|item| collect_backends(field, item, namespace, found));
        }
        Value::Object(fields) => {
            found.extend(backend_of_reference(field, value, namespace));
            fields.iter().for_each(|(name, value)| collect_backends(name, value, namespace, found));
        }
        _ => {}
    }
}

fn backend_of_reference(field: &str, value: &Value, namespace: &str) -> Option<Backend> {
    match field {
        "service" => {
            let IngressServiceBackend { name, port } = Deserialize::deserialize(value).ok()?;
            let port = port?;
            let port = port.number.map(IntOrString::Int).or(port.name.map(IntOrString::String))?;
            Some(Backend { namespace: namespace.to_owned(), service: name, port })
        }
        "backendRef" | "backendRefs" => {
            let reference = BackendRef::deserialize(value).ok()?;
            Some(Backend {
                namespace: reference.namespace.unwrap_or_else(|| namespace.to_owned()),
                service: reference.name,
                port: IntOrString::Int(reference.port),
            })
        }
        _ => None,
    }
}

/// Returns the backend for a URL such as `http://login.shop.svc:8080/check`.
fn backend_of_url(url: &str) -> Option<Backend> {
    let (scheme, rest) = url.trim().split_once("://")?;
    let authority = rest.split(['/', '?', '$']).next()?;
    let (host, port) = match authority.split_once(':') {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (authority, if scheme == "https" { 443 } else { 80 }),
    };
    let (namespace, service) = service_of_host(host)?;
    let port = IntOrString::Int(port);
    Some(Backend { namespace: namespace.to_owned(), service: service.to_owned(), port })
}

/// Returns the namespace and the name of the Service for a host such as `db.shop.svc`.
fn service_of_host(host: &str) -> Option<(&str, &str)> {
    let mut labels = host.split('.');
    let (name, namespace) = (labels.next()?, labels.next()?);
    labels.next().is_none_or(|label| label == "svc").then_some((namespace, name))
}

fn selects(service: &Service, pod: &Pod) -> bool {
    let Some(selector) = service.spec.as_ref().and_then(|spec| spec.selector.as_ref()) else {
        return false;
    };
    let label = |key| pod.metadata.labels.as_ref()?.get(key);
    pod.metadata.namespace == service.metadata.namespace
        && !selector.is_empty()
        && selector.iter().all(|(key, value)| label(key) == Some(value))
}

fn target_port(port: &ServicePort, pod: &Pod) -> Option<i32> {
    match &port.target_port {
        None => Some(port.port),
        Some(IntOrString::Int(number)) => Some(*number),
        Some(IntOrString::String(name)) => {
            let containers = pod.spec.as_ref()?.containers.iter();
            let mut ports = containers.flat_map(|container| container.ports.iter().flatten());
            Some(ports.find(|port| port.name.as_ref() == Some(name))?.container_port)
        }
    }
}

fn internal_ip(node: &Node) -> Option<String> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    let internal = addresses.iter().find(|address| address.type_ == "InternalIP")?;
    Some(internal.address.clone())
}

fn summarize_class(class: &IngressClass) -> gateway::IngressClass<'_> {
    let annotations = class.metadata.annotations.as_ref();
    let default_mark = annotations.and_then(|all| all.get(gateway::DEFAULT_CLASS_ANNOTATION));
    gateway::IngressClass {
        name: names_of(&class.metadata).1,
        controller: class.spec.as_ref().and_then(|spec| spec.controller.as_deref()).unwrap_or(""),
        is_default: default_mark.is_some_and(|mark| mark == "true"),
    }
}

/// Returns an object's namespace and name.
fn names_of(metadata: &ObjectMeta) -> (&str, &str) {
    (metadata.namespace.as_deref().unwrap_or(""), metadata.name.as_deref().unwrap_or(""))
}

fn text_at<'a>(object: &'a Value, path: &str) -> &'a str {
    object.pointer(path).and_then(Value::as_str).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const INGRESS: &str =
        "kind: Ingress, spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}";

    fn object<T: serde::de::DeserializeOwned>(fields: &str) -> T {
        let mut object: Value = skiff_text::yaml::read(&format!("{{{fields}}}")).unwrap();
        let metadata = object["metadata"].take();
        object["metadata"] = json!({"namespace": "a", "name": "web"});
        for (field, value) in metadata.as_object().into_iter().flatten() {
            object["metadata"][field] = value.clone();
        }
        serde_json::from_value(object).unwrap()
    }

    fn gateway_namespace() -> Value {
        let labels = json!({"kubernetes.io/metadata.name": NAMESPACE});
        json!({"metadata": {"name": NAMESPACE, "labels": labels}})
    }

    /// Returns the advice for `route` if the pod's only policy has these ingress rules.
    fn advice(route: &str, rules: &str) -> Vec<String> {
        let service =
            object("spec: {selector: {app: web}, ports: [{name: p, port: 80, targetPort: http}]}");
        let alias =
            object("metadata: {name: alias}, spec: {externalName: web.a.svc.cluster.local}");
        let pod = object(
            "metadata: {labels: {app: web}}, status: {hostIP: 192.0.2.1}, \
             spec: {containers: [{name: c, ports: [{name: http, containerPort: 8080}]}]}",
        );
        let policy = object(&format!("spec: {{policyTypes: [Ingress], ingress: [{rules}]}}"));
        let routes = [object(route)];
        let objects = Objects {
            routes: &routes,
            ingress_classes: &[],
            services: &[&service, &alias],
            pods: &[&pod],
            deployments: &[],
            nodes: &[],
            policies: &[policy],
            gateway_namespace: &gateway_namespace(),
            settings: &Value::Null,
        };
        find(&objects).into_iter().map(|blocked| blocked.advice).collect()
    }

    #[test]
    fn the_advised_rule_admits_the_gateway() {
        let advised = advice(INGRESS, "").remove(0);
        let rule = advised.strip_prefix("add this rule to spec.ingress of NetworkPolicy a/web: ");
        for (rules, is_blocked) in [
            (rule.unwrap(), false),
            (&rule_for_gateway("TCP", 80), true),
            ("{from: [{podSelector: {}}]}", true),
            ("{from: [{ipBlock: {cidr: 192.0.2.0/24}}]}", false),
            ("{ports: [{port: http}]}", false),
        ] {
            assert_eq!(advice(INGRESS, rules).len(), usize::from(is_blocked), "{rules}");
        }
    }

    #[test]
    fn every_way_to_name_a_backend_is_found() {
        let reference = "{namespace: a, name: web, port: 80}";
        let served = "status: {parents: [{controllerName: skiff.dev/gateway}]}";
        let http_route = |rule: &str, status: &str| {
            format!(
                "kind: HTTPRoute, metadata: {{namespace: b}}, spec: {{rules: [{rule}]}}, {status}"
            )
        };
        let policy = |target: &str| {
            format!(
                "kind: TrafficPolicy, spec: {{targetRefs: [{{kind: {target}}}], externalAuth: {{url: 'http://web.a.svc/'}}}}"
            )
        };
        for (route, is_blocked) in [
            (INGRESS.replace("number: 80", "name: p"), true),
            (INGRESS.replace("web", "alias"), true),
            (INGRESS.replace("spec: {", "spec: {ingressClassName: other, "), false),
            ("kind: Ingress, metadata: {annotations: {nginx.ingress.kubernetes.io/auth-url: 'http://web.a.svc:80/x'}}".into(), true),
            ("kind: Ingress, metadata: {annotations: {nginx.ingress.kubernetes.io/default-backend: web}}".into(), true),
            (http_route(&format!("{{backendRefs: [{reference}]}}"), served), true),
            (http_route(&format!("{{backendRefs: [{reference}]}}"), "status: {}"), false),
            (http_route(&format!("{{filters: [{{requestMirror: {{backendRef: {reference}}}}}]}}"), served), true),
            (policy("Ingress"), true),
            (policy("Service"), false),
        ] {
            assert_eq!(advice(&route, "").len(), usize::from(is_blocked), "{route}");
        }
    }

    #[test]
    fn a_sleeping_backend_and_the_global_login_server_are_checked() {
        let service = object("spec: {selector: {app: web}, ports: [{port: 80}]}");
        let deployment = object("spec: {selector: {}, template: {metadata: {labels: {app: web}}}}");
        let node = object("status: {addresses: [{type: InternalIP, address: 192.0.2.1}]}");
        let settings = object("kind: ConfigMap, data: {global-auth-url: 'http://web.a.svc/'}");
        let sleeps = "scaleToZero: {deployment: web}";
        for (traffic_spec, rules, expected) in [
            (sleeps, "", "Ingress ConfigMap"),
            (sleeps, "{from: [{ipBlock: {cidr: 192.0.2.0/24}}]}", ""),
            ("", "", ""),
        ] {
            let traffic_policy = object(&format!("kind: TrafficPolicy, spec: {{{traffic_spec}}}"));
            let policy = object(&format!("spec: {{policyTypes: [Ingress], ingress: [{rules}]}}"));
            let objects = Objects {
                routes: &[object(INGRESS), traffic_policy],
                ingress_classes: &[],
                services: &[&service],
                pods: &[],
                deployments: &[&deployment],
                nodes: &[&node],
                policies: &[policy],
                gateway_namespace: &gateway_namespace(),
                settings: &settings,
            };
            let blocked = find(&objects);
            let kinds = Vec::from_iter(blocked.iter().map(|entry| text_at(entry.route, "/kind")));
            assert_eq!(kinds.join(" "), expected, "{traffic_spec} {rules}");
        }
    }
}
