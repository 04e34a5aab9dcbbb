//! The entry point of the fuzz target `routes`. This code is not part of the product.

use serde_json::Value;
use skiff_client::Change;
use skiff_gateway_dataplane::telemetry::{Question, explain};

use crate::kind::Kind;
use crate::model::GatewayModel;
use crate::objects::WatchedObjects;
use crate::publish::address::Reachability;
use crate::publish::{WritePlanner, ready_pods};

/// Builds a routing table from a list of Kubernetes objects, computes the status of each object,
/// and looks up one GET request in the table. Returns texts that describe what would happen to the
/// request.
///
/// The first line of `data` is the URL of the request, and the rest is the list of objects as JSON.
pub fn routes(data: &[u8]) -> Option<Vec<String>> {
    let (url, list) = std::str::from_utf8(data).ok()?.split_once('\n')?;
    let mut objects = WatchedObjects::default();
    let mut model = GatewayModel::default();
    for object in serde_json::from_str::<Vec<Value>>(list).ok()? {
        let kind = Kind::ALL.iter().find(|kind| object["kind"] == kind.name())?;
        objects.apply_event(*kind, Change::Put(object));
    }
    let changes = std::mem::take(&mut objects.changes);
    model.update(&objects, &changes, 0);
    let (table, _) = model.plan_table(&objects, &[[192, 0, 2, 1].into()], &[].into());
    let pods = &ready_pods(&objects);
    let objects = &objects;
    let model = &model;
    if let Some(own_pod) = pods.first() {
        let ingress_reach = &Reachability::default();
        let now = String::new();
        let view = WritePlanner { objects, model, pods, own_pod, bound: &[], ingress_reach, now };
        changes.touched.iter().for_each(|key| drop(view.plan_api_writes_for_object(key)));
    }
    let question = Question { method: "GET".into(), url: url.into(), headers: Vec::new() };
    Some(
        explain(&table, &question)
            .ok()?
            .into_iter()
            .map(|explanation| explanation.outcome)
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_input_reaches_the_table() {
        let ingress = r#"{"kind": "Ingress", "metadata": {"name": "a", "namespace": "n",
            "annotations": {"nginx.ingress.kubernetes.io/permanent-redirect": "https://b.test"}},
            "spec": {"defaultBackend": {"service": {"name": "a", "port": {"number": 80}}}}}"#;
        let outcomes = super::routes(format!("http://a.test/\n[{ingress}]").as_bytes()).unwrap();
        assert!(outcomes[0].contains("https://b.test"), "{outcomes:?}");
    }
}
