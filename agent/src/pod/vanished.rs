//! Gracefully stops pods that vanish from the API without being deleted. This happens when the
//! cluster is restored from a backup.
//!
//! Such a pod is stopped in the same way as a deleted pod. No controller waits until it has
//! stopped, so its replacement on this node has to wait instead.
//!
//! If the agent restarts, it needs parts of the pod's spec, both to stop the pod and to make the
//! replacement wait. These parts are saved in the pod's *stop file*, `DATA/pods/UID/stop.json`. The
//! file is not synced to the disk, because no container survives a power failure.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{self as v1, Pod, PodIP, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use skiff_api::placement::HostPorts;
use skiff_api::pod::{is_static, spec, uid};
use skiff_api::volume::claim_name;

use super::context::Context;
use super::inbox::Inbox;
use super::model::fields::{name, namespace};
use super::plan::spec_grace;
use super::static_pods::has_same_name;
use crate::runtime::{Container, labels};
use crate::volume;

const STOP_FILE: &str = "stop.json";

/// Saves parts of the pod's spec in `stop.json`. The agent needs them to stop the pod if it later
/// disappears from the API. Does nothing if the file exists, or if the pod is a static pod. A
/// failure is only logged, because the agent must take over a running pod even if the disk is full.
pub(super) async fn ensure_stop_file(pod: &Pod, pod_dir: &Path) {
    let file = pod_dir.join(STOP_FILE);
    if is_static(pod) || file.exists() {
        return;
    }
    let pod = copy_fields_needed_to_stop_pod(pod);
    drop(tokio::task::spawn_blocking(move || save_pod_spec_for_stopping(&pod, &file)).await);
}

/// Saves `pod` as JSON in `file`. Writes a temporary file first and then renames it, so that `file`
/// is never incomplete.
fn save_pod_spec_for_stopping(pod: &Pod, file: &Path) {
    let text = serde_json::json!(pod).to_string();
    let temp_file = file.with_extension("new");
    if let Err(error) = fs::write(&temp_file, text).and_then(|()| fs::rename(temp_file, file)) {
        tracing::warn!(
            %error,
            "cannot save the pod's hooks and claims, so its preStop hooks may not run if a \
             restore removes the pod"
        );
    }
}

/// Reconstructs a pod that an earlier run of the agent has left behind. The pod is read from its
/// stop file if possible, and is otherwise built from the labels of its `containers`.
pub(super) fn reconstruct_pod(ctx: &Context, uid: &str, containers: &[Container]) -> Pod {
    let read_stop_file = || -> Option<Pod> {
        let bytes = fs::read(ctx.config.pod_dir(uid).join(STOP_FILE)).ok()?;
        skiff_codec::decode(&serde_json::from_slice(&bytes).ok()?).ok()
    };
    if let Some(mut pod) = read_stop_file() {
        let ips = ctx.pods.network.get().and_then(|network| network.addresses(uid));
        pod.status.get_or_insert_default().pod_ips =
            ips.map(|ips| ips.iter().map(|ip| PodIP { ip: ip.to_string() }).collect());

        // If the pod is already stopping, it gets only the rest of its grace period.
        let seconds_until = |deadline: &Time| {
            (deadline.0.as_second() - skiff_util::clock::now().as_second()).max(1)
        };
        pod.metadata.deletion_grace_period_seconds =
            pod.metadata.deletion_timestamp.as_ref().map(seconds_until);
        return pod;
    }

    // No copy of the pod's spec was saved in `stop.json`, so build the pod from the labels of its
    // containers.
    let label_value = |key| containers.first().map_or("", |first| first.label(key)).to_owned();
    let stop_timeouts = containers
        .iter()
        .filter_map(|container| container.label(labels::STOP_TIMEOUT).parse().ok());
    let mut pod = Pod::default();
    pod.metadata.uid = Some(uid.to_owned());
    pod.metadata.namespace = Some(label_value(labels::POD_NAMESPACE));
    pod.metadata.name = Some(label_value(labels::POD_NAME));
    pod.spec.get_or_insert_default().termination_grace_period_seconds = stop_timeouts.max();
    pod
}

/// Makes the worker with this `inbox` stop its pod, which a restore has removed from the API. Call
/// this before [`Inbox::gone`], because afterwards this call has no effect.
pub(super) fn stop_pod_removed_by_restore(ctx: &Context, inbox: &Inbox) {
    let Some(pod) = inbox.latest_pod() else { return };
    if !inbox.is_gone() {
        let deleted_pod = mark_as_terminating(ctx, Pod::clone(&pod));
        inbox.removed_by_restore(Arc::new(deleted_pod));
    }
}

/// Gives the pod a deletion timestamp and a grace period, as a normal deletion would. The deadline
/// is saved in the file `stop.json` in the pod's directory, so that it survives a restart of the
/// agent.
pub(super) fn mark_as_terminating(ctx: &Context, mut pod: Pod) -> Pod {
    let grace_seconds = spec_grace(&pod).as_secs().cast_signed();
    let deadline = skiff_util::clock::later(
        skiff_util::clock::now(),
        jiff::SignedDuration::from_secs(grace_seconds),
    );
    pod.metadata.deletion_grace_period_seconds.get_or_insert(grace_seconds);
    pod.metadata.deletion_timestamp.get_or_insert(Time(deadline));
    let file = ctx.config.pod_dir(uid(&pod)).join(STOP_FILE);
    save_pod_spec_for_stopping(&copy_fields_needed_to_stop_pod(&pod), &file);
    pod
}

/// The restore of a backup can remove a pod from the API while its containers still run. If `pod`
/// conflicts with such an old pod, it must wait until the old pod has stopped. This function then
/// returns a message that explains why.
pub(super) fn reason_to_wait(ctx: &Context, pod: &Pod) -> Option<String> {
    ctx.pods.vanished_pods().iter().find_map(|old| {
        // If the old pod's spec was not saved on disk, it is unknown which PersistentVolumeClaims
        // the pod uses. It may then be using any claim of its namespace.
        let has_unknown_claims = spec(old).containers.is_empty()
            && volume::has_volumes_to_tear_down(&ctx.config.pod_dir(uid(old)));
        let conflict = find_conflict(pod, old, has_unknown_claims)?;
        Some(format!(
            "pod {}/{} has disappeared from the API, for example in a restore, but still has \
             {conflict}; this pod will start when the old pod has stopped, within {} s",
            namespace(old),
            name(old),
            spec_grace(old).as_secs()
        ))
    })
}

/// Looks for a conflict between `pod` and `old`, and returns a description of the first one. They
/// conflict if they use the same PersistentVolumeClaim, host path, host port or name. `old` is a
/// pod that is no longer in the API, but may still be running.
fn find_conflict(pod: &Pod, old: &Pod, has_unknown_claims: bool) -> Option<String> {
    let old_volumes = || spec(old).volumes.iter().flatten();
    let old_pod_uses_claim = |claim: &String| {
        old_volumes().any(|volume| claim_name(name(old), volume).as_ref() == Some(claim))
    };
    let old_pod_uses_path = |path: &str| {
        let mut host_paths = old_volumes().flat_map(|volume| &volume.host_path);
        host_paths.any(|host_path| host_path.path == path)
    };

    for volume in spec(pod).volumes.iter().flatten() {
        if let Some(claim) = claim_name(name(pod), volume)
            && namespace(pod) == namespace(old)
            && (has_unknown_claims || old_pod_uses_claim(&claim))
        {
            return Some(format!("the claim {claim}"));
        }
        if let Some(host_path) = &volume.host_path
            && skiff_api::pod::mounts_writable(pod, &volume.name)
            && old_pod_uses_path(&host_path.path)
        {
            return Some(format!("the path {}", host_path.path));
        }
    }
    if HostPorts::of(spec(pod)).clash_with(spec(old)) {
        return Some("a host port".to_owned());
    }
    has_same_name(pod, old).then(|| "this name".to_owned())
}

/// Returns a reduced copy of the pod. It has only the fields needed to stop the pod and to detect
/// conflicts with new pods. The copy is saved to disk. Environment variables and arguments are left
/// out, because they may contain secrets.
fn copy_fields_needed_to_stop_pod(pod: &Pod) -> Pod {
    let reduce_container = |container: &v1::Container| v1::Container {
        name: container.name.clone(),
        lifecycle: container.lifecycle.clone(),
        ports: container.ports.clone(),
        restart_policy: container.restart_policy.clone(),
        ..Default::default()
    };
    let meta = &pod.metadata;
    let full_spec = spec(pod);
    let mut metadata = ObjectMeta { managed_fields: None, ..meta.clone() };
    if let Some(annotations) = &mut metadata.annotations {
        annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
    }
    let spec = PodSpec {
        containers: full_spec.containers.iter().map(reduce_container).collect(),
        init_containers: Some(
            full_spec.init_containers.iter().flatten().map(reduce_container).collect(),
        ),
        host_network: full_spec.host_network,
        service_account_name: full_spec.service_account_name.clone(),
        termination_grace_period_seconds: full_spec.termination_grace_period_seconds,
        volumes: full_spec.volumes.clone(),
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
    fn only_a_conflicting_pod_waits() {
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
        let old = copy_fields_needed_to_stop_pod(&pod("old", "c", "/p", 1));
        for (new, has_unknown_claims, expected) in [
            (pod("new", "d", "/q", 2), false, None),
            (pod("new", "d", "/q", 2), true, Some("the claim d")),
            (pod("new", "c", "/q", 2), false, Some("the claim c")),
            (pod("new", "d", "/p", 2), false, Some("the path /p")),
            (pod("reader", "d", "/p", 2), false, None),
            (pod("new", "d", "/q", 1), false, Some("a host port")),
            (pod("old", "d", "/q", 2), false, Some("this name")),
        ] {
            assert_eq!(find_conflict(&new, &old, has_unknown_claims).as_deref(), expected);
        }
    }
}
