//! Entry point of the fuzz target `routes`; no part of the product.

use serde_json::Value;
use skiff_client::Change;
use skiff_gateway::telemetry::{Question, explain};

use crate::kind::Kind;
use crate::model::Model;
use crate::objects::Objects;
use crate::publish::address::Reach;
use crate::publish::{View, ready_pods};

/// Translates a JSON list of objects, plans their statuses, and routes a request. The first
/// line of `data` is its URL. Returns the outcomes.
pub fn routes(data: &[u8]) -> Option<Vec<String>> {
    let (url, list) = std::str::from_utf8(data).ok()?.split_once('\n')?;
    let mut objects = Objects::default();
    let mut model = Model::default();
    for object in serde_json::from_str::<Vec<Value>>(list).ok()? {
        let kind = Kind::ALL.iter().find(|kind| object["kind"] == kind.name())?;
        objects.apply(*kind, Change::Put(object));
    }
    let changes = std::mem::take(&mut objects.changes);
    model.update(&objects, &changes, 0);
    let (table, _) = model.plan_table(&objects, &[[192, 0, 2, 1].into()], &[].into());
    let (objects, model, pods) = (&objects, &model, &ready_pods(&objects));
    if let Some(own) = pods.first() {
        let ingress_reach = &Reach::default();
        let now = String::new();
        let view = View { objects, model, pods, own, bound: &[], ingress_reach, now };
        changes.touched.iter().for_each(|key| drop(view.plan_writes(key)));
    }
    let question = Question { method: "GET".into(), url: url.into(), headers: Vec::new() };
    Some(explain(&table, &question).ok()?.into_iter().map(|one| one.outcome).collect())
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
