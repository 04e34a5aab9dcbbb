//! Tests of the volume preparer: size limits, clones and expansion.

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::*;
use crate::testing::{self, typed};

fn patched<T: DeserializeOwned>(mut object: Value, patch: &Value) -> T {
    skiff_api::patch::apply_merge(&mut object, patch);
    typed(object)
}

fn patched_claim(patch: &Value) -> PersistentVolumeClaim {
    let claim = json!({
        "metadata": {"name": "c", "namespace": "a", "uid": "u"},
        "spec": {"volumeName": "v", "resources": {"requests": {"storage": "2Gi"}}},
        "status": {"phase": "Bound", "capacity": {"storage": "1Gi"}},
    });
    patched(claim, patch)
}

fn patched_volume(patch: &Value) -> PersistentVolume {
    let host = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["n"]});
    let volume = json!({
        "metadata": {"name": "v", "annotations": {PROVISIONED_BY: LOCAL_PROVISIONER}},
        "spec": {
            "capacity": {"storage": "1Gi"}, "local": {"path": "/v"},
            "claimRef": {"name": "c", "namespace": "a", "uid": "u"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [host]}]}},
        },
    });
    patched(volume, patch)
}

#[test]
fn only_the_known_parameter_sets_a_limit() {
    for (parameters, expected) in [
        (json!({"type": "ssd"}), Some(None)),
        (json!({"enforceSize": "false"}), Some(None)),
        (json!({"enforceSize": "true"}), Some(Some(1 << 30))),
        (json!({"enforceSize": ""}), None),
    ] {
        let mut new = patched_volume(&json!({}));
        let class = typed(json!({"parameters": parameters}));
        let done = plan::annotate_pending_work(&mut new, &patched_claim(&json!({})), &class, None);
        assert_eq!(done.ok().map(|()| size_limit(&new)), expected, "{parameters}");
        assert_eq!(plan::is_unfinished(&new), size_limit(&new).is_some());
        assert_eq!(
            plan::unknown_parameters_warning(&class).is_some(),
            parameters.get("type").is_some()
        );
    }
}

#[test]
fn a_clone_needs_a_bound_source_that_fits() {
    let clone = patched_claim(
        &json!({"spec": {"dataSource": {"kind": "PersistentVolumeClaim", "name": "c"}}}),
    );
    let deleted = json!({"metadata": {"deletionTimestamp": meta::time(testing::at(1))}});
    for (of_claim, of_volume, expected) in [
        (json!({}), json!({}), "is being cloned from v"),
        (json!({"status": {"phase": "Pending"}}), json!({}), "not bound"),
        (json!({"metadata": {"uid": "other"}}), json!({}), "not bound"),
        (deleted, json!({}), "being deleted"),
        (json!({}), json!({"metadata": {"annotations": null}}), "did not provision"),
        (json!({}), json!({"spec": {"capacity": {"storage": "3Gi"}}}), "at least 3Gi"),
    ] {
        let mut new = patched_volume(&json!({}));
        let source = (&patched_claim(&of_claim), &patched_volume(&of_volume));
        let done = plan::annotate_pending_work(&mut new, &clone, &Default::default(), Some(source));
        let message = done.err().map(|why| why.to_string()).or_else(|| blocked(&new)).unwrap();
        assert!(message.contains(expected), "{message}");
    }
}

#[tokio::test]
async fn a_claim_shows_its_new_size_only_after_the_node_has_it() {
    for (limit, code, expected) in [
        (None, 200, (2, Some("2Gi"), None)),
        (Some("true"), 200, (3, Some("2Gi"), None)),
        (Some("true"), 409, (3, None, Some(RESIZE_PENDING))),
        (Some("true"), 500, (1, None, None)),
    ] {
        let (client, requests) = testing::fake_server([code, 200]);
        let context = testing::context(client);
        let (preparer, _queue) = VolumePreparationController::new(&context);
        let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        context
            .caches
            .nodes
            .apply(typed::<Node>(json!({"metadata": {"name": "n"}, "status": ready})));
        context.caches.claims.apply(patched_claim(&json!({})));
        let patch = json!({"metadata": {"annotations": {SIZE_ENFORCED: limit}}});
        context.caches.volumes.apply(patched_volume(&patch));
        assert_eq!(preparer.pass(&Key::new("a", "c")).await.is_err(), code == 500);
        let requests = requests.lock();
        let status = &requests.last().unwrap().1["status"];
        let size = &status["capacity"]["storage"];
        let condition = &status["conditions"][0]["type"];
        assert_eq!(
            (requests.len(), size.as_str(), condition.as_str()),
            expected,
            "{limit:?} {code}"
        );
    }
}

#[tokio::test]
async fn a_clone_that_must_wait_announces_no_copy() {
    let volume = patched_volume(&json!({}));
    let source = serde_json::to_vec(&volume).unwrap();
    let serve_source = tower::service_fn(move |_: http::Request<kube::client::Body>| {
        let response = http::Response::new(kube::client::Body::from(source.clone()));
        std::future::ready(Ok::<_, std::convert::Infallible>(response))
    });
    let mut context = testing::context(kube::Client::new(serve_source, "default"));
    let (event_client, requests) = testing::fake_server([201]);
    let (recorder, write_events) = skiff_client::Recorder::new(event_client, Default::default());
    context.events = recorder;
    let (preparer, _queue) = VolumePreparationController::new(&context);

    let claim = patched_claim(&json!({}));
    let error = preparer.copy_from_source(&claim, "v", &volume).await.unwrap_err();
    assert!(error.to_string().contains("is not ready"), "{error}");

    // Events are written in order, so this Event is the first unless the clone has recorded one.
    preparer.record_event(&claim, Normal, "Later", "later".to_owned());
    let first_request = async {
        while requests.lock().is_empty() {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        () = write_events => {}
        () = first_request => {}
    }
    assert_eq!(requests.lock()[0].1["reason"], "Later");
}
