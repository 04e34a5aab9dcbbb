//! Builds the routing table that this release's gateway will have, and finds the requests that the
//! table no longer serves. The gateway records no warning about these requests.
//!
//! The gateway's own code translates the objects. It needs the Secrets, because a listener without
//! its certificate serves nothing.

mod backends;
mod certificates;
mod listeners;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use kube::Client;
use kube::api::ListParams;
use skiff_api::gateway::{self, MANAGED_BY, NAME, NAMESPACE, POD_LABEL, SECRET_SELECTOR};
use skiff_api::untyped::Place as _;
use skiff_api::{account, mesh, meta};
use skiff_client::{Api, Change};
use skiff_gateway_control::check::Name;
use skiff_gateway_control::{
    FrontendPortGroup, GatewayModel, Kind, ObjectKey, WatchedObjects, key_of_exposing_service,
};

use crate::skiff::commands::check::finding::Finding;

pub(super) async fn findings(client: &Client) -> kube::Result<Vec<Finding>> {
    let gateway_pods = ListParams::default().labels(&format!("{POD_LABEL}={NAME}"));
    let secrets = ListParams::default().fields(SECRET_SELECTOR);
    let mut objects = WatchedObjects::default();
    for &kind in Kind::ALL {
        let listed = match kind {
            Kind::Pod => kind.api_client(client, NAMESPACE).list(&gateway_pods).await?,
            Kind::Secret => kind.api_client(client, "").list(&secrets).await?,
            _ => Api::list_any_version(kind.api_clients_for_all_versions(client, "")).await?,
        };
        for object in listed {
            objects.apply_event(kind, Change::Put(object));
        }
    }
    Ok(check_objects(objects).await)
}

async fn check_objects(mut objects: WatchedObjects) -> Vec<Finding> {
    let frontends = translate(&objects);
    let mut findings =
        Vec::from_iter(frontends.iter().filter_map(|frontend| check_service(&objects, frontend)));
    findings.extend(frontends.iter().flat_map(|frontend| check_mesh_ports(&objects, frontend)));

    let mut accounts = BTreeSet::new();
    for key in objects.keys(Kind::Namespace) {
        let namespace = objects.value(&key);
        if meta::label(&namespace, account::LABEL).is_some() {
            accounts.insert(meta::name(&namespace).to_owned());
        }
    }
    if accounts.is_empty() {
        return findings;
    }
    findings.extend(backends::refused_addresses(&frontends, &accounts).await);
    findings.extend(backends::aliases_of_gateways(&objects, &accounts));
    findings.extend(certificates::public_hosts(&objects, &frontends, &accounts));

    // With this setting, accounts share hosts as they do in 0.1.6.
    let mut settings = objects.value(&ObjectKey::new(Kind::ConfigMap, NAMESPACE, NAME));
    settings.put(&["metadata", "namespace"], NAMESPACE);
    settings.put(&["metadata", "name"], NAME);
    settings.put(&["data", "exclusive-hosts"], "false");
    objects.apply_event(Kind::ConfigMap, Change::Put(settings));
    findings.extend(listeners::reserved_hosts(&translate(&objects), &frontends));
    findings
}

/// Returns the ports of each Gateway, and the ports of all Ingresses.
fn translate(objects: &WatchedObjects) -> Vec<FrontendPortGroup> {
    let mut model = GatewayModel::default();
    model.update(objects, &objects.changes, jiff::Timestamp::now().as_second());
    model.frontends
}

/// Reports a Gateway, or the IngressClass, that loses the nodes' ports and has no Service. If it
/// has a Service, the gateway's own warning covers it.
fn check_service(objects: &WatchedObjects, frontend: &FrontendPortGroup) -> Option<Finding> {
    let object = objects.value(&frontend.key);
    let service_type = gateway::service_type(&object);
    let has_host_ports = frontend.addresses.is_empty() && service_type != "LoadBalancer";
    let service = objects.value(&key_of_exposing_service(&frontend.key));
    let has_service = meta::label(&service, MANAGED_BY) == Some(NAME);
    if !has_host_ports || frontend.wants_host_ports(objects) || has_service {
        return None;
    }
    let fix = match service_type {
        "NodePort" => "source ranges need the annotation skiff.dev/service-type=LoadBalancer",
        _ => "to admit other machines, set the annotation skiff.dev/service-type=NodePort",
    };
    let problem =
        "has no Service, and stops listening on the nodes' ports, because it is restricted";
    Some(Finding::warning(Name::from(&frontend.key).to_string(), problem, fix))
}

/// Reports each port of the nodes that a Gateway loses, because the port is reserved for the mesh.
fn check_mesh_ports(objects: &WatchedObjects, frontend: &FrontendPortGroup) -> Vec<Finding> {
    let mut findings = Vec::new();
    for port in &frontend.ports {
        let number = port.number;
        if matches!(number, mesh::ADMIN_PORT | mesh::METRICS_PORT)
            && frontend.wants_host_ports(objects)
        {
            findings.push(Finding::warning(
                Name::from(&frontend.key).to_string(),
                format!("stops listening on the nodes' port {number}, which belongs to the mesh"),
                "choose another port for the listener",
            ));
        }
    }
    findings
}
