//! MeshPolicies: refuses a write after which the mesh would ignore an access policy.
//!
//! A mesh proxy protects only the members of the mesh. So this plug-in refuses a policy for pods
//! that are not members. It also refuses the writes that would later take a policy's pods out of
//! the mesh unnoticed: a pod without the label, a new selector of a Service, or the removal of a
//! namespace's label.
//!
//! Two exceptions keep a cluster operable. A label that disables the mesh for a whole namespace is
//! a deliberate choice, so it causes only a warning. And a policy whose pods are already labelled
//! to stay outside blocks no pod or Service, so that its workloads can still be repaired.
//!
//! A workload gets a warning if its pods would be refused, because only its controller would see
//! the refusal.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec, Service, ServiceSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use skiff_api::mesh::coverage::{Gap, NamespaceContents};
use skiff_api::mesh::policy::{AccessPolicy, PolicyKind, enforcement_reason};
use skiff_api::mesh::{self, MemberSelector, Membership};
use skiff_api::{meta, pod_security};

use crate::admission::{Attributes, Plugin};
use crate::authz::typed::spec_of;
use crate::error::ApiError;

/// The only annotation of a pod that decides whether the pod is a member.
const INJECT_ANNOTATION: &str = "sidecar.istio.io/inject";

pub(crate) struct MeshPolicies;

impl Plugin for MeshPolicies {
    fn needs_controllers(&self) -> bool {
        true
    }

    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        if !request.is_write() {
            return Ok(());
        }
        let is_kind = |kind: &PolicyKind| request.is_for(kind.group(), kind.plural());
        if request.is_for("", "pods") && may_change_membership(request, object)? {
            examine_pod(request, object)?.map_or(Ok(()), |why| Err(request.forbidden(why)))
        } else if request.is_for("", "services") && changes_selector(request, object)? {
            check_service(request, object)
        } else if request.is_for("", "namespaces") && request.old.is_some() {
            check_namespace(request, object)
        } else if let Some(kind) = PolicyKind::ALL.into_iter().find(is_kind) {
            check_policy(request, kind, object)
        } else {
            warn_about_workload(request, object);
            Ok(())
        }
    }
}

/// Whether the request creates a pod, or changes a field that decides whether the pod is a member.
fn may_change_membership(request: &Attributes<'_>, pod: &Value) -> Result<bool, ApiError> {
    let Some(old) = request.old else { return Ok(true) };
    Ok(request.decode_metadata(old)?.labels != request.decode_metadata(pod)?.labels
        || meta::annotation(old, INJECT_ANNOTATION) != meta::annotation(pod, INJECT_ANNOTATION))
}

/// Whether the request creates a Service or changes its selector.
fn changes_selector(request: &Attributes<'_>, service: &Value) -> Result<bool, ApiError> {
    let Some(old) = request.old else { return Ok(true) };
    let old: ServiceSpec = request.decode_spec(old)?;
    let new: ServiceSpec = request.decode_spec(service)?;
    Ok(old.selector != new.selector)
}

fn check_policy(
    request: &Attributes<'_>,
    kind: PolicyKind,
    object: &Value,
) -> Result<(), ApiError> {
    let Some(policy) = AccessPolicy::of(kind, object) else { return Ok(()) };
    // A stored policy may always get new metadata, for example to lose a finalizer.
    let is_unchanged = request.old.is_some_and(|old| {
        spec_of(old) == spec_of(object) && AccessPolicy::of(kind, old).is_some()
    });
    if is_unchanged || !is_obeyed(request, kind) {
        return Ok(());
    }
    let namespace = read_namespace(request)?;
    match policy.check(&namespace) {
        Ok(exempt_pods) => {
            if let Some(gap) = policy.find_unprotected_pod(&namespace) {
                request.recorder.warn(format!("the policy does not protect all its pods: {gap}"));
            } else if let Some(pod) = exempt_pods.first() {
                request.recorder.warn(format!(
                    "the policy does not protect the pods that stay outside the mesh, such as {pod}"
                ));
            }
            Ok(())
        }
        // A manifest may list the policy before its Service.
        Err(gap @ Gap::MissingService(_)) => {
            // The plug-in RouteWarnings warns about the targets of a TrafficPolicy.
            if kind != PolicyKind::TrafficPolicy {
                request.recorder.warn(format!("the policy is not enforced yet, because {gap}"));
            }
            Ok(())
        }
        Err(gap) => {
            Err(request.forbidden(format!("the policy would not be enforced, because {gap}")))
        }
    }
}

/// Returns the reason to refuse a pod, or the pods of a template. Also warns if a policy tolerates
/// the pod, but cannot protect it.
fn examine_pod(request: &Attributes<'_>, object: &Value) -> Result<Option<String>, ApiError> {
    let policies = enforced_policies(request)?;
    if policies.is_empty() {
        return Ok(None);
    }
    let mut pod: Pod = request.decode(object)?;
    // The pods of a template get names that begin with the workload's name.
    pod.metadata.name.get_or_insert_with(|| format!("{}-*", request.info.name));
    let members = stored_member_selector(request)?;
    // A mirror pod only shows a static pod, which runs whether or not its mirror is refused.
    let is_mirror = skiff_api::pod::mirrored_uid(&pod).is_some();
    if members.is_wanted(&pod) || is_mirror {
        return Ok(None);
    }
    let pod = Arc::new(pod);
    let namespace = NamespaceContents {
        members,
        services: decode_all(request, "services")?,
        pods: vec![pod.clone()],
        ..NamespaceContents::default()
    };
    for policy in policies {
        if let Err(gap) = policy.check_pod(&namespace, &pod) {
            return Ok(Some(describe_refusal(&policy, &gap)));
        }
        if let Some(gap) = policy.find_unprotected_pod(&namespace) {
            request.recorder.warn(format!("{policy} does not protect all its pods: {gap}"));
        }
    }
    Ok(None)
}

/// Warns if the request gives a workload a pod template whose pods would be refused.
fn warn_about_workload(request: &Attributes<'_>, object: &Value) {
    let info = request.info;
    if request.is_for("", "pods") || !info.subresource.is_empty() {
        return;
    }
    let Some(template) = pod_security::template(&info.api_group, &info.resource, object) else {
        return;
    };
    let old_workload = request.old_object_or_null();
    if pod_security::template(&info.api_group, &info.resource, old_workload) == Some(template) {
        return;
    }
    // An error is ignored, because a check that only warns must not reject the workload.
    if let Ok(Some(why)) = examine_pod(request, template) {
        request.recorder.warn(format!("the pods would be refused: {why}"));
    }
}

fn check_service(request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
    let name = &request.info.name;
    let mut policies = enforced_policies(request)?;
    policies.retain(|policy| policy.targets_service(name));
    if policies.is_empty() {
        return Ok(());
    }
    let mut namespace = read_namespace(request)?;
    namespace.services.retain(|service| service.metadata.name.as_ref() != Some(name));
    namespace.services.push(Arc::new(request.decode::<Service>(object)?));
    for policy in policies {
        if let Err(gap @ Gap::PodOutside { .. }) = policy.check(&namespace) {
            return Err(request.forbidden(describe_refusal(&policy, &gap)));
        }
    }
    Ok(())
}

fn check_namespace(request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
    let before = member_selector(request, request.old_object_or_null())?;
    let after = member_selector(request, object)?;
    let leaves = before.default_membership() == Membership::Wanted
        && after.default_membership() != Membership::Wanted;
    if !leaves {
        return Ok(());
    }
    let namespace = NamespaceContents { members: after, ..read_namespace(request)? };
    for (policy, _) in stored_policies(request) {
        if !has_outsiders(&policy, &namespace) {
            continue;
        }
        if after.default_membership() != Membership::OptedOut {
            return Err(request.forbidden(format!(
                "the namespace would leave the mesh, and {policy} would no longer be enforced; \
                 keep the namespace's label for the mesh, delete the policy, or run \
                 `skiffctl mesh disable {}` to give up the protection",
                request.namespace()
            )));
        }
        request.recorder.warn(format!("{policy} does not protect the pods that leave the mesh"));
    }
    Ok(())
}

fn describe_refusal(policy: &AccessPolicy, gap: &Gap) -> String {
    format!("{policy} would not be enforced, because {gap}")
}

/// Returns the access policies of the request's namespace that keep their pods in the mesh. A
/// policy still does that while a target is missing, or while a pod has not joined.
fn enforced_policies(request: &Attributes<'_>) -> Result<Vec<AccessPolicy>, ApiError> {
    let mut enforced = Vec::new();
    let mut unreported = Vec::new();
    for (policy, object) in stored_policies(request) {
        match enforcement_reason(&object) {
            Some(mesh::NOT_IN_MESH | mesh::UNSUPPORTED_TARGET) => {}
            Some(_) => enforced.push(policy),
            None => unreported.push(policy),
        }
    }
    // The condition is missing if the policy is new, or if its controller does not run.
    if !unreported.is_empty() {
        let namespace = read_namespace(request)?;
        enforced.extend(unreported.into_iter().filter(|policy| !has_outsiders(policy, &namespace)));
    }
    Ok(enforced)
}

/// Whether the pods that the policy should protect are outside the mesh.
fn has_outsiders(policy: &AccessPolicy, namespace: &NamespaceContents) -> bool {
    matches!(policy.check(namespace), Err(Gap::PodOutside { .. } | Gap::NamespaceOutside(_)))
}

/// Returns the access policies of the request's namespace, each with its stored object.
fn stored_policies(request: &Attributes<'_>) -> impl Iterator<Item = (AccessPolicy, Arc<Value>)> {
    PolicyKind::ALL.into_iter().flat_map(|kind| {
        let mut objects =
            request.objects.list_shared(kind.group(), kind.plural(), request.namespace());
        if !objects.is_empty() && !is_obeyed(request, kind) {
            objects.clear();
        }
        objects
            .into_iter()
            .filter_map(move |object| Some((AccessPolicy::of(kind, &object)?, object)))
    })
}

/// Whether the objects of this kind are meant for Skiff's mesh, and not for a real Istio.
fn is_obeyed(request: &Attributes<'_>, kind: PolicyKind) -> bool {
    let Some(name) = kind.istio_definition() else { return true };
    let (key, value) = mesh::ISTIO_LABEL;
    let definition =
        request.objects.get_shared("apiextensions.k8s.io", "customresourcedefinitions", "", &name);
    definition.is_some_and(|definition| meta::label(&definition, key) == Some(value))
}

fn read_namespace(request: &Attributes<'_>) -> Result<NamespaceContents, ApiError> {
    #[derive(Default, Deserialize)]
    struct WorkloadSpec {
        template: PodTemplateSpec,
    }

    let mut templates = Vec::new();
    for resource in ["deployments", "statefulsets", "daemonsets"] {
        for workload in request.objects.list("apps", resource, request.namespace()) {
            templates.push(request.decode_spec::<WorkloadSpec>(&workload)?.template);
        }
    }
    Ok(NamespaceContents {
        members: stored_member_selector(request)?,
        services: decode_all(request, "services")?,
        pods: decode_all(request, "pods")?,
        templates,
        is_mesh_used: request.namespace() == mesh::ISTIO_ROOT_NAMESPACE && is_mesh_used(request)?,
        unjoined_pods: Vec::new(),
    })
}

fn is_mesh_used(request: &Attributes<'_>) -> Result<bool, ApiError> {
    for namespace in request.objects.list("", "namespaces", "") {
        if member_selector(request, &namespace)?.default_membership() == Membership::Wanted {
            return Ok(true);
        }
    }
    let annotations = namespace_metadata(request, mesh::NAMESPACE)?.annotations;
    Ok(annotations.is_some_and(|annotations| annotations.contains_key(mesh::RUNNING)))
}

/// Decodes all objects of one core resource in the request's namespace.
fn decode_all<T: DeserializeOwned + Default>(
    request: &Attributes<'_>,
    resource: &str,
) -> Result<Vec<Arc<T>>, ApiError> {
    let objects: Vec<T> = request.decode_stored_objects("", resource, request.namespace())?;
    Ok(objects.into_iter().map(Arc::new).collect())
}

fn stored_member_selector(request: &Attributes<'_>) -> Result<MemberSelector, ApiError> {
    let namespace = request.objects.get_shared("", "namespaces", "", request.namespace());
    member_selector(request, &namespace.unwrap_or_default())
}

fn member_selector(
    request: &Attributes<'_>,
    namespace: &Value,
) -> Result<MemberSelector, ApiError> {
    let translates_istio = mesh::translates_istio(&namespace_metadata(request, mesh::NAMESPACE)?);
    Ok(MemberSelector::of(&request.decode_metadata(namespace)?).obeying_istio(translates_istio))
}

fn namespace_metadata(request: &Attributes<'_>, name: &str) -> Result<ObjectMeta, ApiError> {
    let namespace = request.objects.get_shared("", "namespaces", "", name);
    request.decode_metadata(&namespace.unwrap_or_default())
}
