//! The pod that the Pod Security checks read.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use k8s_openapi::api::core::v1::{
    Container, PodSecurityContext, PodSpec, PodTemplateSpec, SecurityContext, Volume,
};

use crate::pod::ephemeral_as_container;
use crate::pod_security::Version;

// A missing spec or security context has the same meaning as an empty one.
static EMPTY_SPEC: LazyLock<PodSpec> = LazyLock::new(PodSpec::default);
static EMPTY_POD_CONTEXT: LazyLock<PodSecurityContext> = LazyLock::new(PodSecurityContext::default);
static EMPTY_CONTEXT: LazyLock<SecurityContext> = LazyLock::new(SecurityContext::default);

/// A pod or a pod template.
pub(super) struct CheckedPod<'a> {
    pub(super) annotations: Option<&'a BTreeMap<String, String>>,
    pub(super) spec: &'a PodSpec,
    /// The security context of the whole pod.
    pub(super) context: &'a PodSecurityContext,
    ephemeral_containers: Vec<Container>,
}

impl<'a> CheckedPod<'a> {
    pub(super) fn new(pod: &'a PodTemplateSpec) -> Self {
        let spec = pod.spec.as_ref().unwrap_or(&EMPTY_SPEC);
        let ephemeral_containers = spec.ephemeral_containers.iter().flatten();
        Self {
            annotations: pod.metadata.as_ref().and_then(|metadata| metadata.annotations.as_ref()),
            spec,
            context: spec.security_context.as_ref().unwrap_or(&EMPTY_POD_CONTEXT),
            ephemeral_containers: ephemeral_containers.map(ephemeral_as_container).collect(),
        }
    }

    /// Returns the pod's init, regular and ephemeral containers, in that order.
    pub(super) fn containers(&self) -> impl Iterator<Item = &Container> {
        let init_containers = self.spec.init_containers.iter().flatten();
        init_containers.chain(&self.spec.containers).chain(&self.ephemeral_containers)
    }

    pub(super) fn volumes(&self) -> &[Volume] {
        self.spec.volumes.as_deref().unwrap_or_default()
    }

    /// Returns the names of the containers whose security context makes `violates` return `true`.
    pub(super) fn violating_container_names<'p>(
        &'p self,
        mut violates: impl FnMut(&'p SecurityContext) -> bool,
    ) -> Vec<&'p str> {
        let mut names = Vec::new();
        for container in self.containers() {
            if violates(container.security_context.as_ref().unwrap_or(&EMPTY_CONTEXT)) {
                names.push(container.name.as_str());
            }
        }
        names
    }

    /// Whether the pod is a Windows pod, which is exempt from some checks since Kubernetes 1.25.
    pub(super) fn is_exempt_windows_pod(&self, version: Version) -> bool {
        version.is_at_least_minor_version(25)
            && self.spec.os.as_ref().is_some_and(|os| os.name == "windows")
    }

    /// Whether the pod has its own user namespace, where root has no privileges on the host. The
    /// checks take this into account only since Kubernetes 1.35.
    pub(super) fn has_user_namespace(&self, version: Version) -> bool {
        version.is_at_least_minor_version(35) && self.spec.host_users == Some(false)
    }
}
