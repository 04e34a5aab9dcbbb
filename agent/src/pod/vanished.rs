//! Orderly end of pods that vanish from the API without a deletion, as in a restore.
//!
//! Such a pod ends like a deleted one. No controller waits for that, so its successor on this
//! node does. `DATA/pods/UID/stop.json` keeps the parts of the spec that a later agent needs for
//! both. It is not synced, because no container outlives a power failure.

use std::fs;
use std::path::Path;

use k8s_openapi::api::core::v1::{self as v1, Pod, PodIP, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use skiff_api::placement::HostPorts;
use skiff_api::pod::{is_static, spec, uid};
use skiff_api::volume::claim_name;

use super::context::Context;
use super::fields::{name, namespace};
use super::plan::spec_grace;
use super::static_pods::has_same_name;
use crate::runtime::{Container, labels};
use crate::volume;

const NOTE: &str = "stop.json";

/// Writes the pod's note once. A running pod must be adopted on a full disk too.
pub(super) async fn note(pod: &Pod, pod_dir: &Path) {
    let file = pod_dir.join(NOTE);
    if is_static(pod) || file.exists() {
        return;
    }
    let pod = essentials(pod);
    drop(crate::blocking::spawn(move || write(&pod, &file)).await);
}

fn write(pod: &Pod, file: &Path) {
    let text = serde_json::json!(pod).to_string();
    let part = file.with_extension("new");
    if let Err(error) = fs::write(&part, text).and_then(|()| fs::rename(part, file)) {
        tracing::warn!(%error, "the pod's hooks and claims are not noted");
    }
}

/// The pod that an earlier agent has left with these containers.
pub(super) fn recall(ctx: &Context, uid: &str, found: &[Container]) -> Pod {
    let read = || -> Option<Pod> {
        let text = fs::read(ctx.config.pod_dir(uid).join(NOTE)).ok()?;
        skiff_codec::decode(&serde_json::from_slice(&text).ok()?).ok()
    };
    if let Some(mut pod) = read() {
        let ips = ctx.pods.network.get().and_then(|network| network.addresses(uid));
        pod.status.get_or_insert_default().pod_ips =
            ips.map(|ips| ips.iter().map(|ip| PodIP { ip: ip.to_string() }).collect());
        let left = |due: &Time| (due.0.as_second() - skiff_clock::now().as_second()).max(1);
        pod.metadata.deletion_grace_period_seconds =
            pod.metadata.deletion_timestamp.as_ref().map(left);
        return pod;
    }
    let label = |key| Some(found.first().map_or("", |first| first.label(key)).to_owned());
    let mut pod = Pod::default();
    pod.metadata.uid = Some(uid.to_owned());
    pod.metadata.namespace = label(labels::POD_NAMESPACE);
    pod.metadata.name = label(labels::POD_NAME);
    pod.spec.get_or_insert_default().termination_grace_period_seconds =
        found.iter().filter_map(|one| one.label(labels::STOP_TIMEOUT).parse().ok()).max();
    pod
}

/// The pod as an ordinary deletion would leave it. Notes the deadline for a later agent.
pub(super) fn delete(ctx: &Context, mut pod: Pod) -> Pod {
    let grace = spec_grace(&pod).as_secs().cast_signed();
    let due = skiff_clock::later(skiff_clock::now(), jiff::SignedDuration::from_secs(grace));
    pod.metadata.deletion_grace_period_seconds.get_or_insert(grace);
    pod.metadata.deletion_timestamp.get_or_insert(Time(due));
    write(&essentials(&pod), &ctx.config.pod_dir(uid(&pod)).join(NOTE));
    pod
}

/// The reason why `pod` has to wait for a vanished one.
pub(super) fn obstacle(ctx: &Context, pod: &Pod) -> Option<String> {
    ctx.pods.vanished().iter().find_map(|old| {
        // Without a note, its claims may be any of the namespace.
        let has_unknown_claims =
            spec(old).containers.is_empty() && volume::has_drivers(&ctx.config.pod_dir(uid(old)));
        let held = contested(pod, old, has_unknown_claims)?;
        Some(format!(
            "pod {}/{} is gone from the API, as after a restore, and still has {held}; this pod \
             starts when that one has stopped, within {} s",
            namespace(old),
            name(old),
            spec_grace(old).as_secs()
        ))
    })
}

/// Something that both pods use, and that may not bear two users.
fn contested(pod: &Pod, old: &Pod, has_unknown_claims: bool) -> Option<String> {
    let held = || spec(old).volumes.iter().flatten();
    for volume in spec(pod).volumes.iter().flatten() {
        if let Some(claim) = claim_name(name(pod), volume)
            && namespace(pod) == namespace(old)
            && (has_unknown_claims
                || held().any(|other| claim_name(name(old), other).as_ref() == Some(&claim)))
        {
            return Some(format!("the claim {claim}"));
        }
        if let Some(host) = &volume.host_path
            && may_write(pod, &volume.name)
            && held().flat_map(|other| &other.host_path).any(|other| other.path == host.path)
        {
            return Some(format!("the path {}", host.path));
        }
    }
    if HostPorts::of(spec(pod)).clash_with(spec(old)) {
        return Some("a host port".to_owned());
    }
    has_same_name(pod, old).then(|| "this name".to_owned())
}

fn may_write(pod: &Pod, volume: &str) -> bool {
    let containers = spec(pod).init_containers.iter().flatten().chain(&spec(pod).containers);
    let mut mounts = containers.flat_map(|one| one.volume_mounts.iter().flatten());
    mounts.any(|mount| mount.name == volume && mount.read_only != Some(true))
}

/// Leaves out variables and arguments, which may be secret.
fn essentials(pod: &Pod) -> Pod {
    let container = |whole: &v1::Container| v1::Container {
        name: whole.name.clone(),
        lifecycle: whole.lifecycle.clone(),
        ports: whole.ports.clone(),
        restart_policy: whole.restart_policy.clone(),
        ..Default::default()
    };
    let meta = &pod.metadata;
    let whole = spec(pod);
    let mut metadata = ObjectMeta { managed_fields: None, ..meta.clone() };
    if let Some(annotations) = &mut metadata.annotations {
        annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
    }
    let spec = PodSpec {
        containers: whole.containers.iter().map(container).collect(),
        init_containers: Some(whole.init_containers.iter().flatten().map(container).collect()),
        host_network: whole.host_network,
        service_account_name: whole.service_account_name.clone(),
        termination_grace_period_seconds: whole.termination_grace_period_seconds,
        volumes: whole.volumes.clone(),
        ..PodSpec::default()
    };
    Pod { metadata, spec: Some(spec), status: None }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::pod::testing::named_pod;

    #[test]
    fn only_a_rival_waits() {
        let pod = |name: &str, claim: &str, path: &str, port: u16| {
            let ports = json!([{"containerPort": 80, "hostPort": port}]);
            let mounts = json!([{"name": "b", "mountPath": "/b", "readOnly": name == "reader"}]);
            let container = json!({"name": "a", "ports": ports, "volumeMounts": mounts});
            let volumes: Value = json!([
                {"name": "a", "persistentVolumeClaim": {"claimName": claim}},
                {"name": "b", "hostPath": {"path": path}},
            ]);
            named_pod(name, json!({"containers": [container], "volumes": volumes}))
        };
        let old = essentials(&pod("old", "c", "/p", 1));
        for (new, has_unknown_claims, expected) in [
            (pod("new", "d", "/q", 2), false, None),
            (pod("new", "d", "/q", 2), true, Some("the claim d")),
            (pod("new", "c", "/q", 2), false, Some("the claim c")),
            (pod("new", "d", "/p", 2), false, Some("the path /p")),
            (pod("reader", "d", "/p", 2), false, None),
            (pod("new", "d", "/q", 1), false, Some("a host port")),
            (pod("old", "d", "/q", 2), false, Some("this name")),
        ] {
            assert_eq!(contested(&new, &old, has_unknown_claims).as_deref(), expected);
        }
    }
}
