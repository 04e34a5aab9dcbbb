//! Sample Services, pods and slices, and the words with which a report describes them.

use std::net::Ipv4Addr;

use dinghy::objects::{ContainerPort, Endpoint, EndpointPort, EndpointSlice, Labels, NumberOrText};
use dinghy::objects::{Pod, Protocol, SERVICE_NAME_LABEL, Service, ServicePort};

use crate::sim::models::{self, metadata};

/// Returns a Service with the cluster IP 10.96.0.`number`. Its name is the `app` of its pods.
pub fn service(name: &str, number: u8, ports: &[ServicePort]) -> Service {
    let mut service = Service { metadata: metadata(name), ..Service::default() };
    service.spec.selector = labels(&[("app", &service.metadata.name)]);
    service.spec.cluster_ip = Some(cluster_ip(number).to_string());
    service.spec.ports = ports.to_vec();
    service
}

pub fn headless(mut service: Service) -> Service {
    service.spec.cluster_ip = Some("None".to_owned());
    service
}

/// Returns a TCP port. The target is a number or a name, or it is empty if there is none.
pub fn port(name: &str, port: u16, target: &str) -> ServicePort {
    let by_name = |_| NumberOrText::Text(target.to_owned());
    let target_port = target.parse().map_or_else(by_name, NumberOrText::Number);
    let target_port = (!target.is_empty()).then_some(target_port);
    ServicePort { name: name.to_owned(), port, target_port, ..ServicePort::default() }
}

pub fn udp(port: ServicePort) -> ServicePort {
    ServicePort { protocol: Protocol::Udp, ..port }
}

/// Returns a ready pod at 10.244.1.`number`, whose port named `main` has the number 5000.
pub fn pod(name: &str, app: &str, number: u8) -> Pod {
    let mut pod = models::pod(name);
    pod.metadata.labels = labels(&[("app", app), ("team", "blue")]);
    pod.spec.node_name = Some("node-1".to_owned());
    pod.status.pod_ip = Some(pod_address(number).to_string());
    models::set_ready(&mut pod, true);
    with_main_port(pod, Some(5000))
}

pub fn with_main_port(mut pod: Pod, number: Option<u16>) -> Pod {
    let port = number.map(|container_port| ContainerPort {
        name: Some("main".to_owned()),
        container_port,
        ..ContainerPort::default()
    });
    pod.spec.containers[0].ports = port.into_iter().collect();
    pod
}

/// Returns a slice as a user would write it, with no owner and no manager.
pub fn slice(
    name: &str,
    service_name: &str,
    ports: &[(&ServicePort, u16)],
    endpoints: &[Endpoint],
) -> EndpointSlice {
    let mut metadata = metadata(name);
    metadata.labels = labels(&[(SERVICE_NAME_LABEL, service_name)]);
    let ports = ports.iter().map(|(service_port, port)| EndpointPort {
        name: service_port.name.clone(),
        protocol: service_port.protocol,
        port: *port,
    });
    let address_type = "IPv4".to_owned();
    EndpointSlice { metadata, address_type, ports: ports.collect(), endpoints: endpoints.to_vec() }
}

pub fn ready(number: u8) -> Endpoint {
    Endpoint::new(pod_address(number), true)
}

pub fn unready(number: u8) -> Endpoint {
    Endpoint::new(pod_address(number), false)
}

pub fn labels(pairs: &[(&str, &str)]) -> Labels {
    pairs.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect()
}

pub fn cluster_ip(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 96, 0, number)
}

pub fn pod_address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 244, 1, number)
}

/// Returns a text such as `ports ["http" 5000/TCP], endpoints [10.244.1.2 (not ready)]`.
pub fn describe_slice(slice: &EndpointSlice) -> String {
    let ports = slice.ports.iter().map(describe_port);
    let endpoints = slice.endpoints.iter().map(|endpoint| {
        let address = endpoint.addresses.first().map_or("no address", String::as_str);
        match endpoint.conditions.ready {
            Some(true) => address.to_owned(),
            Some(false) => format!("{address} (not ready)"),
            None => format!("{address} (no condition)"),
        }
    });
    format!("ports {}, endpoints {}", list(ports), list(endpoints))
}

pub fn describe_port(port: &EndpointPort) -> String {
    format!("{:?} {}", port.name, port_text(port.port, port.protocol))
}

/// Returns a text such as "80/TCP".
pub fn port_text(port: u16, protocol: Protocol) -> String {
    format!("{port}/{protocol:?}").to_uppercase()
}

pub fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    let texts: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    format!("[{}]", texts.join(", "))
}
