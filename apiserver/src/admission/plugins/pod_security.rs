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

use k8s_openapi::api::core::v1::{NodeStatus, PodSpec, PodTemplateSpec};
use serde_json::Value;
use skiff_api::account::{self, NO_INLINE_NFS};
use skiff_api::catalogue::FieldError;
use skiff_api::messages::POD_SECURITY;
use skiff_api::meta;
use skiff_api::namespace::unsupported_restrictions;
use skiff_api::node::is_version_of_kubelet;
use skiff_api::pod_security::{
    Level, Policies, Policy, describe, list_reasons, template, violations,
};

use crate::admission::{Attributes, Plugin};
use crate::authz::typed::{spec_of, status_of};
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
        if is_pod && !changes_containers(request, pod)? {
            return Ok(());
        }
        let Some(namespace) = request.objects.get_shared("", "namespaces", "", &info.namespace)
        else {
            return Ok(());
        };
        let is_account = meta::label(&namespace, account::LABEL).is_some();
        let (policies, _) = policies_of(&namespace);
        let has_checks = [policies.enforce, policies.audit, policies.warn]
            .iter()
            .any(|policy| policy.level != Level::Privileged);
        // Most namespaces allow every pod. No check reads the pod then, so it is not decoded.
        let pod = if is_account || has_checks {
            decode_pod(request, pod)?
        } else {
            PodTemplateSpec::default()
        };
        if is_account && let Some(spec) = &pod.spec {
            check_volumes_of_account(request, spec)?;
            check_node_of_account(request, spec)?;
        }
        if is_pod {
            request.recorder.annotate(ENFORCE_POLICY_ANNOTATION, policies.enforce.to_string());
        }
        if let Some(why) = violation_message(policies.audit, &pod) {
            request.recorder.annotate(AUDIT_VIOLATIONS_ANNOTATION, format!("would violate {why}"));
        }
        if let Some(why) = violation_message(policies.enforce, &pod).filter(|_| is_pod) {
            return Err(request.forbidden(format!("violates {why}")));
        }
        if let Some(why) = violation_message(policies.warn, &pod) {
            request.recorder.warn(format!("would violate {why}"));
        }
        Ok(())
    }
}

fn policies_of(namespace: &Value) -> (Policies, Vec<FieldError>) {
    Policies::from_labels(|key| meta::label(namespace, key))
}

/// Decodes the metadata and the spec of a pod or a pod template.
fn decode_pod(request: &Attributes<'_>, pod: &Value) -> Result<PodTemplateSpec, ApiError> {
    let metadata = request.decode_metadata(pod)?;
    let spec: PodSpec = request.decode_spec(pod)?;
    Ok(PodTemplateSpec { metadata: Some(metadata), spec: Some(spec) })
}

/// Rejects a new pod with an inline `nfs` volume. Like the Pod Security levels, this rule only
/// warns about a workload. A stored pod cannot get another volume, and stays updatable.
fn check_volumes_of_account(request: &Attributes<'_>, spec: &PodSpec) -> Result<(), ApiError> {
    let Some(volume) = account::inline_nfs_volume(spec) else { return Ok(()) };
    let why = format!("volume {volume}: {NO_INLINE_NFS}");
    if request.creates("", "pods") {
        return Err(request.forbidden(why));
    }
    request.recorder.warn(why);
    Ok(())
}

/// Rejects a new pod whose `spec.nodeName` is a node with a kubelet. The scheduler keeps an
/// account's pods away from such a node, but a pod with this field is never scheduled.
fn check_node_of_account(request: &Attributes<'_>, spec: &PodSpec) -> Result<(), ApiError> {
    if !request.creates("", "pods") {
        return Ok(());
    }
    let Some(name) = &spec.node_name else { return Ok(()) };
    let Some(node) = request.objects.get("", "nodes", "", name) else { return Ok(()) };
    let status: NodeStatus = request.decode(status_of(&node))?;
    if status.node_info.is_some_and(|info| is_version_of_kubelet(&info.kubelet_version)) {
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

fn violation_message(policy: Policy, pod: &PodTemplateSpec) -> Option<String> {
    let violations = violations(policy, pod);
    (!violations.is_empty())
        .then(|| format!("{POD_SECURITY} \"{policy}\": {}", describe(&violations)))
}

/// Whether the request creates a pod, or changes the names or images of its containers. No other
/// update needs a new check, because all other fields that the security checks read are immutable.
fn changes_containers(request: &Attributes<'_>, pod: &Value) -> Result<bool, ApiError> {
    let Some(old) = request.old else { return Ok(true) };
    if spec_of(old) == spec_of(pod) {
        return Ok(false);
    }
    let old: PodSpec = request.decode_spec(old)?;
    let new: PodSpec = request.decode_spec(pod)?;
    Ok(names_and_images(old) != names_and_images(new))
}

/// Returns the name and the image of each init, regular and ephemeral container.
fn names_and_images(spec: PodSpec) -> Vec<(String, Option<String>)> {
    let containers = spec.init_containers.into_iter().flatten().chain(spec.containers);
    let containers = containers.map(|container| (container.name, container.image));
    let ephemeral = spec.ephemeral_containers.into_iter().flatten();
    containers.chain(ephemeral.map(|container| (container.name, container.image))).collect()
}

/// Checks the Pod Security labels of a Namespace that is being written. Invalid labels are
/// rejected, unless the Namespace already had the same errors. If the `enforce` level becomes
/// stricter, warns about the existing pods that violate it.
fn check_namespace_labels(request: &Attributes<'_>, namespace: &Value) -> Result<(), ApiError> {
    let (new, errors) = policies_of(namespace);
    let Some((old, old_errors)) = request.old.map(policies_of) else {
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
        // A pod that cannot be decoded must not keep a namespace from becoming stricter.
        let Ok(decoded) = decode_pod(request, pod) else { continue };
        let violations = violations(new, &decoded);
        if !violations.is_empty() {
            pods_by_violation.entry(list_reasons(&violations)).or_default().push(meta::name(pod));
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
    errors: Vec<FieldError>,
) -> Result<(), ApiError> {
    if errors.is_empty() {
        return Ok(());
    }
    Err(ApiError::invalid("", "Namespace", &request.info.name, errors))
}
