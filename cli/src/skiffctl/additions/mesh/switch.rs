//! Implements `mesh enable` and `mesh disable`. They change a namespace's mesh label, and wait
//! until its pods have joined or left the mesh.

use anyhow::bail;
use clap::Args;
use http::Method;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use serde_json::{Value, json};
use skiff_api::mesh::{self, CONDITION, LABEL, MemberSelector};
use tokio::time::{Instant, timeout_at};

use crate::skiffctl::advanced::wait;
use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::discover::{Kind, percent_encode};
use crate::skiffctl::shared::request::check_name;
use crate::skiffctl::shared::{duration, target};

#[derive(Debug, Args)]
pub(super) struct MeshEnableOrDisableArgs {
    /// Name of the namespace
    #[arg(value_name = "NAMESPACE")]
    name: String,
    /// Maximum time to wait for the pods; with 0, only the label is changed
    ///
    /// The command changes the namespace's label that turns the mesh on or off. Then it waits until
    /// the namespace's pods have joined or left the mesh.
    #[arg(long, default_value = "2m", allow_hyphen_values = true)]
    timeout: String,
}

/// The desired state of the mesh in a namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Switch {
    On,
    /// The namespace gets a label that disables the mesh. Removing the label would not be enough,
    /// because Istio's labels could still select the namespace's pods.
    Off,
}

/// Sets the namespace's mesh label. Then waits until the namespace's pods have joined or left the
/// mesh.
pub(super) async fn set_mesh_label_and_wait(
    session: &Session,
    MeshEnableOrDisableArgs { name, timeout }: MeshEnableOrDisableArgs,
    switch: Switch,
) -> anyhow::Result<()> {
    check_name(&name)?;
    let limit = duration::parse_timeout(&timeout)?;
    let label = if switch == Switch::On { mesh::ENABLED } else { mesh::DISABLED };
    let patch = json!({"metadata": {"labels": {LABEL: label}}});
    let path = format!("/api/v1/namespaces/{}", percent_encode(&name));
    session.request_json(Method::PATCH, &path, Some(&patch)).await?;
    let done = format!("namespace/{name}: mesh {label}");
    if limit.is_zero() {
        println!("{done}");
        return Ok(());
    }
    let pods = wait_until_pods_follow_label(
        session,
        &name,
        switch,
        skiff_util::clock::after(Instant::now(), limit),
    )
    .await?;
    for pod in pods.iter().filter(|pod| mesh::is_member(pod) != (switch == Switch::On)) {
        warn(&format!("pod {} {}", pod.name_any(), explain_why_pod_ignores_mesh_label(pod)));
    }
    let members = pods.iter().filter(|pod| mesh::is_member(pod)).count();
    println!("{done}; {members} of {} running pods are members", pods.len());
    Ok(())
}

/// Waits until no pod of the namespace is still joining or leaving the mesh. Returns the running
/// pods.
async fn wait_until_pods_follow_label(
    session: &Session,
    namespace: &str,
    switch: Switch,
    deadline: Instant,
) -> anyhow::Result<Vec<Pod>> {
    let kind = Kind::built_in_for_object(&json!({"apiVersion": "v1", "kind": "Pod"}))?;
    let is_settled = |found: Option<&Value>| {
        found
            .and_then(decode_if_running)
            .is_none_or(|pod| reason_to_keep_waiting(&pod, switch).is_none())
            .then_some(())
    };
    loop {
        let listed = target::into_list_items(session.get(&kind.path(Some(namespace))).await?);
        let pods: Vec<Pod> = listed.iter().filter_map(decode_if_running).collect();
        let unsettled = pods
            .iter()
            .find_map(|pod| Some((pod.name_any(), reason_to_keep_waiting(pod, switch)?)));
        let Some((pod, cause)) = unsettled else { return Ok(pods) };
        if Instant::now() >= deadline {
            bail!(
                "the namespace's label was changed, but pod {namespace}/{pod} has not joined or \
                 left the mesh in time: {cause}; see `skiffctl get nodes` and \
                 `skiffctl -n {} logs daemonset/{}`",
                mesh::NAMESPACE,
                mesh::NAME
            );
        }
        let watch = wait::watch_object_until(session, &kind, namespace, &pod, is_settled);
        timeout_at(deadline, watch).await.ok().transpose()?;
    }
}

/// Decodes a pod if it has an IP address, and has neither finished nor begun to terminate.
/// `mesh enable` waits only for such pods to join the mesh. A pod without an address will join
/// anyway, before its containers start.
fn decode_if_running(pod: &Value) -> Option<Pod> {
    let has_ended = pod["metadata"]["deletionTimestamp"].is_string()
        || matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"));
    skiff_codec::decode(pod).ok().filter(|_| pod["status"]["podIP"].is_string() && !has_ended)
}

/// Returns the reason why a pod has not joined or left the mesh yet, or `None` if the pod is in its
/// desired state.
fn reason_to_keep_waiting(pod: &Pod, switch: Switch) -> Option<String> {
    let condition = skiff_api::pod::condition(pod, CONDITION);
    let members =
        if switch == Switch::On { MemberSelector::ENABLED } else { MemberSelector::DISABLED };
    let is_settled =
        if members.is_wanted(pod) { mesh::is_member(pod) } else { condition.is_none() };
    let unmet_condition = condition.filter(|condition| condition.status != "True");
    let message = unmet_condition.and_then(|condition| condition.message.clone());
    (!is_settled)
        .then(|| message.unwrap_or("the agent on the pod's node is down or too old".into()))
}

/// Explains why a pod's mesh membership differs from the label of its namespace.
fn explain_why_pod_ignores_mesh_label(pod: &Pod) -> String {
    match pod.labels().get(LABEL).map(String::as_str) {
        Some(mesh::DISABLED) => {
            format!("stays outside the mesh, because the pod itself has the label {LABEL}")
        }
        _ if mesh::is_member(pod) => {
            format!("stays a mesh member, because the pod itself has the label {LABEL}")
        }
        _ => "stays outside the mesh, because it uses its node's network or has no ServiceAccount"
            .into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_has_left_only_when_its_condition_is_gone() {
        for (status, switch, waits) in [
            (None, Switch::On, true),
            (Some("False"), Switch::On, true),
            (Some("True"), Switch::On, false),
            (Some("True"), Switch::Off, true),
            (Some("False"), Switch::Off, true),
            (None, Switch::Off, false),
        ] {
            let conditions = status.map(|status| json!([{"type": CONDITION, "status": status}]));
            let pod = json!({
                "spec": {"containers": [], "serviceAccountName": "default"},
                "status": {"podIP": "10.244.0.2", "conditions": conditions},
            });
            let reason = reason_to_keep_waiting(&decode_if_running(&pod).unwrap(), switch);
            assert_eq!(reason.is_some(), waits, "{status:?} {switch:?}");
        }
    }
}
