//! Finds the Services that lose clients in this release, because their source ranges apply at more
//! ports, or because a cloud's annotation takes effect.

use k8s_openapi::api::core::v1::Service;
use kube::api::ListParams;
use kube::{Client, ResourceExt as _};
use skiff_api::load_balancer::has_foreign_controller;
use skiff_api::source_ranges;
use skiff_client::Api;

use crate::skiff::commands::check::finding::Finding;

pub(super) async fn findings(client: &Client) -> anyhow::Result<Vec<Finding>> {
    let services = Api::<Service>::all(client.clone()).list(&ListParams::default()).await?;
    Ok(services.iter().filter_map(check_service).collect())
}

fn check_service(service: &Service) -> Option<Finding> {
    let ranges = source_ranges::of(service)?;
    let spec = service.spec.as_ref()?;
    let is_load_balancer = spec.type_.as_deref() == Some("LoadBalancer");
    let mut places = Vec::new();

    // Skiff 0.1.6 reads only the field and one annotation.
    let listed = spec.load_balancer_source_ranges.iter().flatten().map(String::as_str);
    let annotated = service.annotations().get(source_ranges::ANNOTATION).map(String::as_str);
    let previous_ranges = source_ranges::from_fields(listed, |name| {
        annotated.filter(|_| name == source_ranges::ANNOTATION)
    });
    if is_load_balancer && previous_ranges.as_ref() != Some(&ranges) {
        places.push("the load balancer".to_owned());
    }

    if !has_foreign_controller(service) {
        let node_ports = spec.ports.iter().flatten().filter_map(|port| port.node_port);
        places.extend(node_ports.map(|port| format!("node port {port}")));
    }

    // Ranges that cover all addresses of the Service's IP families reject nobody.
    let all_addresses = |family: &String| if family == "IPv6" { "::/0" } else { "0.0.0.0/0" };
    let is_open = spec.ip_families.as_ref().is_some_and(|families| {
        families.iter().map(all_addresses).all(|range| ranges.contains(&range))
    });
    if places.is_empty() || is_open {
        return None;
    }

    let subject = format!("service {}/{}", service.namespace()?, service.name_any());
    let message = format!(
        "machines outside the cluster can use {} only from {}",
        places.join(" and "),
        ranges.join(", ")
    );
    let fix = if is_load_balancer {
        "if other machines need the Service, list all allowed clients in loadBalancerSourceRanges"
    } else {
        "if other machines need the Service, remove the annotation that limits its clients"
    };
    Some(Finding::warning(subject, message, fix))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_service_is_listed_with_the_places_that_lose_clients() {
        let internal = json!({"networking.gke.io/load-balancer-type": "Internal"});
        let plain = json!({});
        let foreign = Some("example.com/other");
        let cases = [
            ("LoadBalancer", &plain, None, None, None),
            ("LoadBalancer", &plain, Some("0.0.0.0/0"), None, None),
            ("LoadBalancer", &plain, Some("192.0.2.0/24"), None, Some("use node port 30080 only")),
            ("LoadBalancer", &plain, Some("192.0.2.0/24"), foreign, None),
            ("LoadBalancer", &internal, None, None, Some("balancer and node port 30080 only")),
            ("LoadBalancer", &internal, Some("0.0.0.0/0"), foreign, Some("balancer only from 10.")),
            ("NodePort", &internal, None, None, Some("use node port 30080 only")),
            ("ClusterIP", &internal, None, None, None),
        ];
        for (service_type, annotations, range, class, expected) in cases {
            let node_port = (service_type != "ClusterIP").then_some(30080);
            let service = json!({
                "metadata": {"namespace": "a", "name": "web", "annotations": annotations},
                "spec": {
                    "type": service_type, "loadBalancerClass": class, "ipFamilies": ["IPv4"],
                    "loadBalancerSourceRanges": Vec::from_iter(range),
                    "ports": [{"port": 80, "nodePort": node_port}],
                },
            });
            let finding = check_service(&serde_json::from_value(service.clone()).unwrap());
            assert_eq!(finding.is_some(), expected.is_some(), "{service}");
            if let Some((finding, expected)) = finding.zip(expected) {
                assert!(finding.message.contains(expected), "{}", finding.message);
            }
        }
    }
}
