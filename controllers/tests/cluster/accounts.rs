//! Tests that an account learns why its stored Service gets no connections at its external IPs.

use k8s_openapi::api::core::v1::{Event, Namespace, Service};
use kube::Api;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use serde_json::json;

use crate::{Cluster, eventually, typed};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stored_service_with_external_ips_gets_an_event() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    // An account cannot create such a Service, so the namespace becomes an account afterwards.
    let service: Service = typed(json!({
        "metadata": {"name": "web"},
        "spec": {"externalIPs": ["192.0.2.7"], "ports": [{"port": 80}]},
    }));
    let services = Api::namespaced(client.clone(), "default");
    services.create(&PostParams::default(), &service).await.unwrap();
    let label = Patch::Merge(json!({"metadata": {"labels": {skiff_api::account::LABEL: "ann"}}}));
    let namespaces = Api::<Namespace>::all(client.clone());
    namespaces.patch("default", &PatchParams::default(), &label).await.unwrap();

    let events = Api::<Event>::namespaced(client.clone(), "default");
    let only_warning = ListParams::default().fields("reason=ExternalIPsIgnored");
    let event =
        eventually("the Event", || async { events.list(&only_warning).await.unwrap().items.pop() })
            .await;
    assert_eq!(event.involved_object.name.as_deref(), Some("web"));
    cluster.stop().await;
}
