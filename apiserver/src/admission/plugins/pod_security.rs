//! PodSecurity: applies the Pod Security Standards that the labels of a namespace select.
//!
//! A pod that violates the `enforce` level is rejected. If a pod or a workload's pod template
//! violates the `warn` level, the client gets a warning. If it violates the `audit` level, an
//! annotation is added to the audit log. The checks are in [`skiff_api::pod_security`].
//!
//! Skiff adds three rules about what a namespace allows its pods. The pods of an account get no
//! inline `nfs` volume, although the level `baseline` allows one. They cannot choose a node with a
//! kubelet either. And a Namespace cannot get an annotation that asks for a restriction which Skiff
//! does not enforce.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PodSpec;
use serde_json::Value;
use skiff_api::account::{self, NO_INLINE_NFS};
use skiff_api::messages::POD_SECURITY;
use skiff_api::meta;
use skiff_api::namespace::unsupported_restrictions;
use skiff_api::node::is_version_of_kubelet;
use skiff_api::pod_security::{Level, Policies, Policy, describe, template, violations};
use skiff_api::untyped::items;

use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;

/// The maximum number of existing pods that are checked when a namespace gets a stricter `enforce`
/// level. Kubernetes has the same limit.
const MAX_CHECKED_PODS: usize = 3000;

const ENFORCE_POLICY_ANNOTATION: &str = "pod-security.kubernetes.io/enforce-policy";
const AUDIT_VIOLATIONS_ANNOTATION: &str = "pod-security.kubernetes.io/audit-violations";

pub(crate) struct PodSecurity;

impl Plugin for PodSecurity {
    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        if !request.is_write() {
            return Ok(());
        }
        let info = request.info;
        if request.is_for("", "namespaces") {
            reject_unsupported_restrictions(request, object)?;
            return check_namespace_labels(request, object);
        }
        let is_pod = request.is_for("", "pods") || request.is_for("", "pods/ephemeralcontainers");
        if !is_pod && !info.subresource.is_empty() {
            return Ok(());
        }
        let Some(pod) = template(&info.api_group, &info.resource, object) else { return Ok(()) };
        if is_pod && request.old.is_some_and(|old| !changes_containers(old, pod)) {
            return Ok(());
        }
        let Some(namespace) = request.objects.get_shared("", "namespaces", "", &info.namespace)
        else {
            return Ok(());
        };
        if meta::label(&namespace, account::LABEL).is_some() {
            check_volumes_of_account(request, pod)?;
            check_node_of_account(request, pod)?;
        }
        let (policies, _) = Policies::of(&namespace);
        if is_pod {
            request.recorder.annotate(ENFORCE_POLICY_ANNOTATION, policies.enforce.to_string());
        }
        if let Some(why) = violation_message(policies.audit, pod) {
            request.recorder.annotate(AUDIT_VIOLATIONS_ANNOTATION, format!("would violate {why}"));
        }
        if let Some(why) = violation_message(policies.enforce, pod).filter(|_| is_pod) {
            return Err(request.forbidden(format!("violates {why}")));
        }
        if let Some(why) = violation_message(policies.warn, pod) {
            request.recorder.warn(format!("would violate {why}"));
        }
        Ok(())
    }
}

/// Rejects a new pod with an inline `nfs` volume. Like the Pod Security levels, this rule only
/// warns about a workload. A stored pod cannot get another volume, and stays updatable.
fn check_volumes_of_account(request: &Attributes<'_>, pod: &Value) -> Result<(), ApiError> {
    let spec: PodSpec = request.decode_spec(pod)?;
    let Some(volume) = account::inline_nfs_volume(&spec) else { return Ok(()) };
    let why = format!("volume {volume}: {NO_INLINE_NFS}");
    if request.creates("", "pods") {
        return Err(request.forbidden(why));
    }
    request.recorder.warn(why);
    Ok(())
}

/// Rejects a new pod whose `spec.nodeName` is a node with a kubelet. The scheduler keeps an
/// account's pods away from such a node, but a pod with this field is never scheduled.
fn check_node_of_account(request: &Attributes<'_>, pod: &Value) -> Result<(), ApiError> {
    let Some(name) = pod.pointer("/spec/nodeName").and_then(Value::as_str) else { return Ok(()) };
    let Some(node) = request.objects.get("", "nodes", "", name) else { return Ok(()) };
    let version = node.pointer("/status/nodeInfo/kubeletVersion").and_then(Value::as_str);
    if request.creates("", "pods") && version.is_some_and(is_version_of_kubelet) {
        return Err(request.forbidden(format!(
            "node {name} runs a kubelet, which cannot enforce the network rules of a user's \
             namespace; remove spec.nodeName, or choose another node"
        )));
    }
    Ok(())
}

/// Rejects a request that adds or changes a restriction of a Namespace that Skiff cannot enforce.
fn reject_unsupported_restrictions(
    request: &Attributes<'_>,
    namespace: &Value,
) -> Result<(), ApiError> {
    let old = request.decode_metadata(request.old_object_or_null())?;
    let new = request.decode_metadata(namespace)?;
    let stored = unsupported_restrictions(&old);
    match unsupported_restrictions(&new).iter().find(|restriction| !stored.contains(restriction)) {
        Some(added) => Err(request.forbidden(format!(
            "Skiff cannot enforce the annotation {}; remove it, and use {}",
            added.key, added.replacement
        ))),
        None => Ok(()),
    }
}

fn violation_message(policy: Policy, pod: &Value) -> Option<String> {
    let violations = violations(policy, pod);
    (!violations.is_empty())
        .then(|| format!("{POD_SECURITY} \"{policy}\": {}", describe(&violations, true)))
}

/// Whether an update changes the names or images of a pod's containers. Only such an update needs a
/// new check. All other fields that the security checks read are immutable.
fn changes_containers(old: &Value, new: &Value) -> bool {
    let lists = ["containers", "initContainers", "ephemeralContainers"];
    lists.iter().any(|list| {
        let images = |pod: &Value| -> Vec<(Value, Value)> {
            let containers = items(&pod["spec"][*list]);
            containers
                .iter()
                .map(|container| (container["name"].clone(), container["image"].clone()))
                .collect()
        };
        images(old) != images(new)
    })
}

/// Checks the Pod Security labels of a Namespace that is being written. Invalid labels are
/// rejected, unless the Namespace already had the same errors. If the `enforce` level becomes
/// stricter, warns about the existing pods that violate it.
fn check_namespace_labels(request: &Attributes<'_>, namespace: &Value) -> Result<(), ApiError> {
    let (new, errors) = Policies::of(namespace);
    let Some((old, old_errors)) = request.old.map(Policies::of) else {
        return reject_if_label_errors(request, errors);
    };
    if old_errors != errors {
        reject_if_label_errors(request, errors)?;
    }
    let new = new.enforce;
    let old = old.enforce;
    let looser = new.version == old.version && new.level < old.level;
    if new == old || looser || new.level == Level::Privileged {
        return Ok(());
    }
    let name = request.info.name.as_str();
    let pods = request.objects.list("", "pods", name);
    if pods.len() > MAX_CHECKED_PODS {
        request.recorder.warn(format!(
            "new PodSecurity enforce level only checked against the first {MAX_CHECKED_PODS} of {} \
             existing pods",
            pods.len()
        ));
    }
    // Group the pods by their violations, so that the pods of one workload share one warning.
    let mut pods_by_violation: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for pod in pods.iter().take(MAX_CHECKED_PODS) {
        let violations = violations(new, pod);
        if !violations.is_empty() {
            let name = pod["metadata"]["name"].as_str().unwrap_or_default();
            pods_by_violation.entry(describe(&violations, false)).or_default().push(name);
        }
    }
    if pods_by_violation.is_empty() {
        return Ok(());
    }
    request.recorder.warn(format!(
        "existing pods in namespace {name:?} violate the new PodSecurity enforce level \"{new}\""
    ));
    let mut lines: Vec<String> = pods_by_violation
        .into_iter()
        .filter_map(|(violation, pods)| {
            let first = pods.iter().min()?;
            Some(match pods.len() {
                1 => format!("{first}: {violation}"),
                2 => format!("{first} (and 1 other pod): {violation}"),
                many => format!("{first} (and {} other pods): {violation}", many - 1),
            })
        })
        .collect();
    lines.sort();
    lines.into_iter().for_each(|line| request.recorder.warn(line));
    Ok(())
}

fn reject_if_label_errors(
    request: &Attributes<'_>,
    errors: Vec<skiff_api::catalogue::FieldError>,
) -> Result<(), ApiError> {
    if errors.is_empty() {
        return Ok(());
    }
    Err(ApiError::invalid("", "Namespace", &request.info.name, errors))
}
