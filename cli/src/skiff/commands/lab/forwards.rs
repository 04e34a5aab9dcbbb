//! Plans which addresses of Services, Ingresses and Gateways get a loopback port on the host.

use serde_json::Value;
use skiff_api::gateway::{INGRESS_SERVICE, NAMESPACE, service_name};
use skiff_api::untyped::{items, text};

use crate::ports::{Site, Target, guess_url_scheme};

/// One address of a Service, Ingress or Gateway. A loopback port of the host is forwarded to this
/// address.
#[derive(Debug, PartialEq)]
pub(super) struct PortForward {
    /// The address inside the lab, for display: a port, or a host name with a port.
    pub(super) label: String,
    pub(super) scheme: &'static str,
    pub(super) target: Target,
}

pub(super) fn plan_port_forwards_for_service(service: &Value) -> Vec<PortForward> {
    let forward = |port| {
        let target = Target::for_service_port(service, port)?;
        Some(PortForward { label: target.port.to_string(), scheme: guess_url_scheme(port), target })
    };
    items(&service["spec"]["ports"]).iter().filter_map(forward).collect()
}

pub(super) fn plan_port_forwards_for_ingress(ingress: &Value) -> Vec<PortForward> {
    let spec = &ingress["spec"];
    let forced = "nginx.ingress.kubernetes.io/force-ssl-redirect";
    let is_forced = ingress["metadata"]["annotations"][forced] == "true";
    let forward = |host: &str| {
        let mut secured = items(&spec["tls"]).iter().flat_map(|tls| items(&tls["hosts"]));
        let tls = is_forced || secured.any(|pattern| matches_host_pattern(text(pattern), host));
        http_forward(NAMESPACE, INGRESS_SERVICE, if tls { 443 } else { 80 }, host, tls)
    };
    let hosts = items(&spec["rules"]).iter().map(|rule| text(&rule["host"]));
    unique_hosts_or_fallback(hosts, "").into_iter().map(forward).collect()
}

/// Lists the addresses of a Gateway's listeners that should each get a forwarded loopback port of
/// the host. `routes` are the HTTPRoutes of all namespaces.
pub(super) fn plan_port_forwards_for_gateway(
    gateway: &Value,
    routes: &[Value],
) -> Vec<PortForward> {
    let [namespace, name] = ["namespace", "name"].map(|field| text(&gateway["metadata"][field]));
    let service = service_name(name);
    let mut forwards = Vec::new();
    for listener in items(&gateway["spec"]["listeners"]) {
        let Some(Ok(port)) = listener["port"].as_u64().map(u16::try_from) else { continue };
        let is_attached = |route: &&Value| {
            items(&route["spec"]["parentRefs"]).iter().any(|parent| {
                let route_namespace = text(&route["metadata"]["namespace"]);
                parent["name"] == name
                    && parent["namespace"].as_str().unwrap_or(route_namespace) == namespace
                    && parent.get("sectionName").is_none_or(|section| *section == listener["name"])
            })
        };
        match text(&listener["protocol"]) {
            protocol @ ("HTTP" | "HTTPS") => {
                let listener_host = text(&listener["hostname"]);
                let hosts = (routes.iter().filter(is_attached))
                    .flat_map(|route| {
                        unique_hosts_or_fallback(
                            items(&route["spec"]["hostnames"]).iter().map(text),
                            listener_host,
                        )
                    })
                    .filter(|host| {
                        listener_host.is_empty() || matches_host_pattern(listener_host, host)
                    });
                for host in unique_hosts_or_fallback(hosts, listener_host) {
                    forwards.push(http_forward(
                        namespace,
                        &service,
                        port,
                        host,
                        protocol == "HTTPS",
                    ));
                }
            }
            "UDP" => {}
            _ => forwards.push(PortForward {
                scheme: "",
                ..http_forward(namespace, &service, port, "", false)
            }),
        }
    }
    forwards
}

/// Describes the port forwarding from the host's loopback address to one HTTP or HTTPS host name of
/// an Ingress or Gateway. An empty `host` means all host names. A wildcard `*` in the name is
/// replaced by the word `any`.
fn http_forward(namespace: &str, service: &str, port: u16, host: &str, tls: bool) -> PortForward {
    let site = (!host.is_empty()).then(|| Site { host: host.replace('*', "any"), tls });
    PortForward {
        label: format!("{}:{port}", site.as_ref().map_or("*", |site| &site.host)),
        scheme: if tls && site.is_none() { "https://" } else { "http://" },
        target: Target {
            namespace: namespace.into(),
            service: service.into(),
            port,
            site,
            uid: None,
        },
    }
}

fn matches_host_pattern(pattern: &str, host: &str) -> bool {
    pattern == host || pattern.strip_prefix('*').is_some_and(|end| host.ends_with(end))
}

fn unique_hosts_or_fallback<'a>(
    hosts: impl Iterator<Item = &'a str>,
    fallback: &'a str,
) -> Vec<&'a str> {
    let mut seen = std::collections::BTreeSet::new();
    let hosts = Vec::from_iter(hosts.filter(|host| seen.insert(*host)));
    if hosts.is_empty() { vec![fallback] } else { hosts }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn yaml(text: &str) -> Value {
        skiff_text::yaml::read(text).unwrap()
    }

    fn urls_of(forwards: &[PortForward]) -> String {
        Vec::from_iter(
            forwards.iter().map(|forward| format!("{}{}", forward.scheme, forward.label)),
        )
        .join(" ")
    }

    #[test]
    fn an_ingress_has_one_for_each_host() {
        let spec =
            "spec: {tls: [{hosts: ['*.s']}], rules: [{host: a}, {host: b.s}, {host: a}, {}]}";
        assert_eq!(
            urls_of(&plan_port_forwards_for_ingress(&yaml(spec))),
            "http://a:80 http://b.s:443 http://*:80"
        );
        assert_eq!(
            urls_of(&plan_port_forwards_for_ingress(&yaml("spec: {defaultBackend: {}}"))),
            "http://*:80"
        );
    }

    #[test]
    fn a_gateway_has_the_hosts_of_its_routes() {
        let gateway = yaml(
            "{metadata: {namespace: x, name: g}, spec: {listeners: [{port: 80, protocol: HTTP},
              {port: 443, protocol: HTTPS, hostname: '*.s'}, {port: 5, protocol: TCP}, {port: 6, protocol: UDP}]}}",
        );
        let routes = [
            "{metadata: {namespace: x}, spec: {parentRefs: [{name: g}], hostnames: [a]}}",
            "{metadata: {namespace: z}, spec: {parentRefs: [{name: g}], hostnames: [b]}}",
        ];
        assert_eq!(
            urls_of(&plan_port_forwards_for_gateway(&gateway, &routes.map(yaml))),
            "http://a:80 http://any.s:443 *:5"
        );
    }
}
