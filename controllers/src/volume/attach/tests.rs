//! Tests of the attach/detach controller: the plans and warnings for a volume on the nodes `a` and
//! `b`, and the behaviour with stale caches.

use serde_json::Value;

use super::AttachStep::{Attach, Detach, Report, Withdraw};
use super::plan::DetachReason::{Lost, NotAllowedToMount, Released};
use super::*;
use crate::podgc::OUT_OF_SERVICE;
use crate::testing::{at, context, fake_server, typed};

const NAME: &str = "kubernetes.io/csi/d^h";

fn attachment_json(node: &str, facts: &str) -> Value {
    let has = |fact: &str| facts.contains(fact);
    let handle = if has("foreign") { "other" } else { "h" };
    json!({
        "metadata": {
            "name": skiff_api::csi::attachment_name("d", handle, node),
            "creationTimestamp": meta::time(at(0)),
            "deletionTimestamp": has("deleting").then(|| meta::time(at(0))),
        },
        "spec": {"attacher": "d", "nodeName": node, "source": {"persistentVolumeName": "v"}},
        "status": {"attached": has("attached"), "attachError": {"message": has("error").then_some("no disk")}},
    })
}

fn node_json(name: &str, facts: &str) -> Value {
    let has = |fact: &str| facts.contains(fact);
    let taints = json!([{"key": OUT_OF_SERVICE}]);
    let listed = json!([{"name": NAME}]);
    let ready = if has("down") { "Unknown" } else { "True" };
    json!({
        "metadata": {"name": name}, "spec": {"taints": has("tainted").then_some(taints)},
        "status": {
            "conditions": [{"type": "Ready", "status": ready}],
            "volumesAttached": has("listed").then_some(listed),
            "volumesInUse": has("used").then_some([NAME]),
        },
    })
}

/// Returns a context whose caches contain a bound volume. `facts` contains keywords that describe
/// the state of the nodes `a` and `b`.
fn context_with_volume(client: kube::Client, modes: &str, facts: [&str; 2]) -> Context {
    let context = context(client);
    let caches = &context.caches;
    let claim = json!({"namespace": "n", "name": "c", "uid": "c"});
    caches.claims.apply(typed(json!({"metadata": claim, "spec": {"volumeName": "v"}})));
    caches.volumes.apply(typed(json!({"metadata": {"name": "v"}, "spec": {
        "accessModes": Vec::from_iter(modes.split(' ')), "claimRef": claim,
        "csi": {"driver": "d", "volumeHandle": "h"},
    }})));
    for (name, facts) in ["a", "b"].into_iter().zip(facts) {
        if facts.contains("pod") {
            caches.pods.apply(typed(json!({
                "metadata": {"namespace": "n", "name": name},
                "spec": {"nodeName": name, "volumes": [{"persistentVolumeClaim": {"claimName": "c"}}]},
            })));
        }
        if facts.contains("attach") {
            caches.attachments.apply(typed(attachment_json(name, facts)));
        }
        if !facts.contains("missing") {
            caches.nodes.apply(typed(node_json(name, facts)));
        }
    }
    context
}

fn observed_volume(modes: &str, facts: [&str; 2]) -> CsiVolume {
    observe::collect_csi_volume_state(
        &context_with_volume(fake_server([500]).0, modes, facts).caches,
        NAME,
        None,
    )
}

#[tokio::test]
async fn an_exclusive_volume_has_one_node_and_the_other_pod_learns_why() {
    #[rustfmt::skip]
    let cases = [
        (["pod", "pod"], Some(Attach("a")), ""),
        (["pod missing", "pod"], Some(Attach("b")), ""),
        (["", "pod attaching"], None, "no external-attacher"),
        (["", "pod attaching error"], None, "no disk"),
        (["", "pod attached"], Some(Report("b")), ""),
        (["", "pod attached listed deleting"], Some(Withdraw("b")), ""),
        (["listed", "pod attached listed"], Some(Withdraw("a")), ""),
        (["pod attached listed", "pod"], None, "used by pod(s) a. Stop those pods"),
        (["pod attached listed used down tainted", "pod"], None, "not ready"),
        (["attached listed used", "pod"], None, "has to unmount"),
        (["attached listed", "pod"], Some(Detach("a", Released)), "exclusively"),
        (["attached deleting", "pod"], None, "being detached"),
        (["attached listed used down", "pod"], None, "kubectl taint node a"),
        (["attached listed used down tainted", "pod"], Some(Detach("a", Released)), "Multi"),
        (["attached missing", "pod"], None, "delete volumeattachment"),
        (["attached foreign", "pod"], None, "delete volumeattachment"),
        (["pod attached used", "pod attached used"], Some(Detach("b", NotAllowedToMount)), "Multi"),
        (["pod attached used", "pod attached listed"], Some(Detach("a", NotAllowedToMount)), ""),
    ];
    for (facts, step, part) in cases {
        let volume = observed_volume("ReadWriteOnce", facts);
        assert_eq!(plan_attach_steps(&volume, &[]), step.as_slice(), "{facts:?}");
        let warning =
            obstacle::attach_warning(&volume, volume.pods_using_volume_on("b")[0], at(10))
                .unwrap_or_default();
        assert!(
            warning.contains(part) && warning.is_empty() == part.is_empty(),
            "{facts:?}: {warning}"
        );
    }
    for (modes, nodes) in
        [("ReadWriteMany", 2), ("ReadOnlyMany", 2), ("ReadOnlyMany ReadWriteOnce", 1)]
    {
        assert_eq!(
            plan_attach_steps(&observed_volume(modes, ["pod"; 2]), &[]).len(),
            nodes,
            "{modes}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_lost_node_is_forced_after_six_minutes() {
    let (attacher, _) = AttachDetachController::new(&context(fake_server([500]).0));
    let volume =
        observed_volume("ReadWriteMany", ["attached listed used down", "attached listed used"]);
    let begun = Instant::now();
    while let Some(wait) = attacher.advance_detach_countdowns(&volume).1 {
        tokio::time::advance(wait).await;
    }
    assert_eq!(begun.elapsed().as_secs(), 360);
    assert_eq!(
        plan_attach_steps(&volume, &attacher.advance_detach_countdowns(&volume).0),
        [Detach("a", Lost)]
    );
}

#[tokio::test]
async fn a_cache_that_lags_causes_no_write() {
    for (cached, is_ok) in [(["used", "pod"], true), (["attached listed", "pod"], false)] {
        let service = tower::service_fn(|request: http::Request<kube::client::Body>| {
            assert_eq!(request.method(), "GET");
            let body = match request.uri().path() {
                "/api/v1/nodes/a" => node_json("a", "listed used"),
                _ => json!({"items": [attachment_json("a", "attached")]}),
            };
            let body = kube::client::Body::from(body.to_string().into_bytes());
            std::future::ready(http::Response::builder().body(body))
        });
        let context =
            context_with_volume(kube::Client::new(service, "default"), "ReadWriteOnce", cached);
        let outcome = AttachDetachController::new(&context).0.pass(&NAME.to_owned()).await;
        assert!(
            matches!((&outcome, is_ok), (Ok(_), true) | (Err(Error::Unfinished(_)), false)),
            "{outcome:?}"
        );
    }
}

#[tokio::test]
async fn a_creation_that_timed_out_is_repeated_even_without_its_pod() {
    for (code, requests) in [(504, 3), (403, 1)] {
        let (client, received) = fake_server([code, 504, 201]);
        let (attacher, _queue) =
            AttachDetachController::new(&context_with_volume(client, "ReadWriteOnce", ["", ""]));
        attacher
            .create_attachment(&observed_volume("ReadWriteOnce", ["", ""]), "a")
            .await
            .unwrap_err();
        for fails in [code == 504, false, false] {
            assert_eq!(attacher.pass(&NAME.to_owned()).await.is_err(), fails);
        }
        assert_eq!(received.lock().len(), requests);
    }
}
