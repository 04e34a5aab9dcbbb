//! Decides from labels which pods should be members of the mesh.
//!
//! Skiff's own label decides first: the pod's label, and then the namespace's label. If neither is
//! set and Skiff translates Istio's kinds, Istio's labels decide, so that Istio's manifests get the
//! protection that they describe. Istio's labels therefore never remove a pod that Skiff's label
//! has selected.

use k8s_openapi::api::core::v1::{Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{DISABLED, ENABLED, LABEL};

/// The annotation of a mirror pod, which represents a static pod in the API.
const MIRROR_POD: &str = "kubernetes.io/config.mirror";

/// Istio's label that gives sidecars to the pods of a namespace.
const INJECTION: &str = "istio-injection";
/// Istio's label or annotation that gives a sidecar to one pod, or exempts the pod.
const INJECT: &str = "sidecar.istio.io/inject";
/// Istio's label that asks for the sidecars of one installation of Istio.
const REVISION: &str = "istio.io/rev";
/// Istio's label that adds a namespace or pod to its ambient mode, which has no sidecars.
const DATAPLANE_MODE: &str = "istio.io/dataplane-mode";

/// Selects the mesh's members among the pods of one namespace. The default value stands for a
/// namespace without labels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberSelector {
    namespace: Switches,
    obeys_istio: bool,
}

/// What the labels say about a pod's place in the mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Membership {
    /// The pod should be a member.
    Wanted,
    /// A label keeps the pod outside the mesh on purpose.
    OptedOut,
    /// No label mentions the mesh, so the pod stays outside.
    Unlabelled,
    /// The pod cannot join, because it uses its node's network.
    HostNetwork,
    /// The pod cannot join, because it is a static pod.
    Static,
}

impl MemberSelector {
    /// The selector of a namespace for which Skiff's own label enables the mesh.
    pub const ENABLED: Self = Self::with_own_label(true);
    /// The selector of a namespace for which Skiff's own label disables the mesh.
    pub const DISABLED: Self = Self::with_own_label(false);

    /// Reads the labels of a Namespace. The result ignores Istio's labels until
    /// [`Self::obeying_istio`] is called.
    pub fn of(namespace: &ObjectMeta) -> Self {
        let injection = switch(label(namespace, INJECTION), ENABLED, DISABLED);
        Self { namespace: Switches::of(namespace, injection), obeys_istio: false }
    }

    /// Sets whether Istio's labels count. They do while Skiff translates Istio's kinds. Otherwise
    /// they may be meant for a real installation of Istio.
    #[must_use]
    pub fn obeying_istio(self, obeys_istio: bool) -> Self {
        Self { obeys_istio, ..self }
    }

    /// Whether the pod should be a mesh member. A member needs a ServiceAccount, which is its
    /// identity.
    pub fn is_wanted(self, pod: &Pod) -> bool {
        let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_ref());
        account.is_some_and(|name| !name.is_empty())
            && self.membership_of(pod) == Membership::Wanted
    }

    /// Whether Istio's labels alone make the pod a member, if they count.
    pub fn depends_on_istio(self, pod: &Pod) -> bool {
        self.obeying_istio(true).is_wanted(pod) != self.obeying_istio(false).is_wanted(pod)
    }

    /// Returns the membership of a pod that has no labels of its own.
    pub fn default_membership(self) -> Membership {
        self.membership(&ObjectMeta::default(), None)
    }

    pub(super) fn membership_of(self, pod: &Pod) -> Membership {
        if pod.metadata.annotations.as_ref().is_some_and(|keys| keys.contains_key(MIRROR_POD)) {
            return Membership::Static;
        }
        self.membership(&pod.metadata, pod.spec.as_ref())
    }

    /// Returns the membership of a pod, or of the pods that a template describes.
    pub(super) fn membership(self, pod: &ObjectMeta, spec: Option<&PodSpec>) -> Membership {
        if spec.is_some_and(|spec| spec.host_network == Some(true)) {
            return Membership::HostNetwork;
        }
        let of_pod = Switches::of(pod, sidecar_switch(pod));
        let by_skiff = of_pod.own.or(self.namespace.own);
        let by_istio = || self.choice_of_istio(of_pod).filter(|_| self.obeys_istio);
        match by_skiff.or_else(by_istio) {
            Some(true) => Membership::Wanted,
            Some(false) => Membership::OptedOut,
            None => Membership::Unlabelled,
        }
    }

    /// Returns whether Istio would take the pod into its mesh, with a sidecar or in ambient mode.
    /// Returns `None` if neither the pod nor its namespace has one of Istio's labels.
    fn choice_of_istio(self, pod: Switches) -> Option<bool> {
        // A pod cannot ask for a sidecar in a namespace that has disabled the injection.
        let sidecar = match self.namespace.sidecar {
            Some(false) => Some(false),
            of_namespace => pod.sidecar.or(of_namespace),
        };
        let ambient = pod.ambient.or(self.namespace.ambient);
        [sidecar, ambient].into_iter().flatten().reduce(|left, right| left || right)
    }

    const fn with_own_label(is_enabled: bool) -> Self {
        let namespace = Switches { own: Some(is_enabled), sidecar: None, ambient: None };
        Self { namespace, obeys_istio: false }
    }
}

/// The labels of one pod or namespace that switch a mesh on (`true`) or off (`false`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Switches {
    own: Option<bool>,
    sidecar: Option<bool>,
    ambient: Option<bool>,
}

impl Switches {
    fn of(object: &ObjectMeta, sidecar: Option<bool>) -> Self {
        Self {
            own: switch(label(object, LABEL), ENABLED, DISABLED),
            sidecar: sidecar.or(label(object, REVISION).map(|_| true)),
            ambient: switch(label(object, DATAPLANE_MODE), "ambient", "none"),
        }
    }
}

/// Reads whether a pod asks for Istio's sidecar. Older manifests use an annotation instead of the
/// label. As in Istio, the annotation can only exempt a pod.
fn sidecar_switch(pod: &ObjectMeta) -> Option<bool> {
    let annotation = pod.annotations.as_ref().and_then(|annotations| annotations.get(INJECT));
    let is_exempt = annotation.is_some_and(|value| value == "false");
    switch(label(pod, INJECT), "true", "false").or(is_exempt.then_some(false))
}

fn switch(value: Option<&str>, on: &str, off: &str) -> Option<bool> {
    value.filter(|value| [on, off].contains(value)).map(|value| value == on)
}

fn label<'a>(object: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    object.labels.as_ref()?.get(key).map(String::as_str)
}

#[cfg(test)]
mod tests {
    use super::Membership::{OptedOut, Unlabelled, Wanted};
    use super::*;

    fn metadata(labels: &str) -> ObjectMeta {
        serde_yaml::from_str(&format!("labels: {{{labels}}}")).unwrap()
    }

    #[test]
    fn skiffs_label_decides_first_and_istios_labels_only_while_they_count() {
        let injection = "istio-injection: enabled";
        let ambient = "istio.io/dataplane-mode: ambient";
        let inject = "sidecar.istio.io/inject: 'true'";
        let exempt = "sidecar.istio.io/inject: 'false'";
        let enabled = "skiff.dev/mesh: enabled";
        let disabled = "skiff.dev/mesh: disabled";
        for (namespace, pod, without_istio, with_istio) in [
            ("", "", Unlabelled, Unlabelled),
            (enabled, "", Wanted, Wanted),
            (disabled, enabled, Wanted, Wanted),
            (enabled, disabled, OptedOut, OptedOut),
            (enabled, "skiff.dev/mesh: 'off'", Wanted, Wanted),
            (enabled, exempt, Wanted, Wanted),
            (disabled, inject, OptedOut, OptedOut),
            (injection, "", Unlabelled, Wanted),
            (injection, exempt, Unlabelled, OptedOut),
            (injection, disabled, OptedOut, OptedOut),
            ("istio.io/rev: canary", "", Unlabelled, Wanted),
            ("", inject, Unlabelled, Wanted),
            ("istio-injection: disabled", inject, Unlabelled, OptedOut),
            (ambient, exempt, Unlabelled, Wanted),
            (ambient, "istio.io/dataplane-mode: none", Unlabelled, OptedOut),
            ("istio-injection: disabled", ambient, Unlabelled, Wanted),
        ] {
            let found = [false, true].map(|obeys_istio| {
                let selector = MemberSelector::of(&metadata(namespace)).obeying_istio(obeys_istio);
                selector.membership(&metadata(pod), None)
            });
            assert_eq!(found, [without_istio, with_istio], "{namespace} / {pod}");
        }
    }
}
