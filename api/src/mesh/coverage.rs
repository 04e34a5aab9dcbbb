//! Decides whether the mesh enforces an access policy at all the pods that the policy selects.
//!
//! A mesh proxy protects only members, and a policy never makes a pod a member. So the API server
//! uses this decision to refuse a policy that would be ignored, and a controller uses it to report
//! such a policy if it is already stored.
//!
//! A policy for a whole namespace tolerates a pod that stays outside the mesh on purpose. A policy
//! that selects pods by a Service or by labels does not, because it was written for these pods.
//!
//! Labels say only which pods should be members. A second check therefore looks for a pod that runs
//! outside the mesh in spite of its labels. That is no reason to refuse a policy, because the pod
//! may still be joining.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::policy::{AccessPolicy, Labels, Target, selects};
use super::{CONDITION, MemberSelector, Membership};
use crate::conditions;

/// The objects of one namespace that decide whether the mesh enforces the namespace's policies.
#[derive(Default)]
pub struct NamespaceContents {
    /// Selects the namespace's mesh members.
    pub members: MemberSelector,
    /// The namespace's Services.
    pub services: Vec<Arc<Service>>,
    /// The namespace's pods.
    pub pods: Vec<Arc<Pod>>,
    /// The pod templates of the Deployments, StatefulSets and DaemonSets. They show that members
    /// will come, even if a workload has no pod at the moment.
    pub templates: Vec<PodTemplateSpec>,
    /// Whether any namespace or pod of the cluster is labelled for the mesh. This matters only for
    /// the policies in Istio's root namespace.
    pub is_mesh_used: bool,
    /// The pods of all namespaces for which [`has_not_joined`] is true. They matter only for the
    /// policies in Istio's root namespace.
    pub unjoined_pods: Vec<Arc<Pod>>,
}

/// The reason why the mesh does not enforce a policy at all its targets. The message continues the
/// words "the policy is not enforced, because", and ends with the fix.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Gap {
    /// The policy has a target at which no mesh proxy runs.
    #[error(
        "the mesh cannot protect its target {0}; target pods or a Service in the policy's own \
         namespace, or protect a Gateway with a TrafficPolicy"
    )]
    UnsupportedTarget(String),
    /// A target Service has never had a selector.
    #[error(
        "Service {0} has no selector, so the mesh cannot find its pods; target a Service that \
         has a selector, or the whole namespace"
    )]
    NoSelector(String),
    /// A target Service does not exist, and the mesh has never seen it.
    #[error("Service {0} does not exist; create the Service, or correct targetRefs")]
    MissingService(String),
    /// The policy selects a pod that is not a member.
    #[error("pod {pod} {}", describe_outsider(*.membership, .namespace))]
    PodOutside {
        /// The pod's namespace.
        namespace: String,
        /// The pod's name.
        pod: String,
        /// The reason why the pod is not a member.
        membership: Membership,
    },
    /// The policy selects no pod yet, and new pods of this namespace would not be members.
    #[error("namespace {0} is not in the mesh; run `skiffctl mesh enable {0}`")]
    NamespaceOutside(String),
    /// The policy applies to the whole mesh, but the mesh has no members.
    #[error("no namespace is in the mesh; run `skiffctl mesh enable NAMESPACE`")]
    MeshUnused,
    /// The policy selects a pod that is labelled for the mesh, but runs outside it.
    #[error("pod {pod} has not joined the mesh; {obstacle}")]
    NotJoined {
        /// The pod's namespace and name.
        pod: String,
        /// What keeps the pod from joining.
        obstacle: String,
    },
    /// A policy for a whole namespace selects a pod that can never be a member.
    #[error(
        "pod {0} uses hostNetwork or is a static pod, so it cannot join the mesh; change the pod, \
         or give it the label skiff.dev/mesh=disabled to leave it unprotected on purpose"
    )]
    CannotJoin(String),
}

impl Gap {
    /// Returns the reason for a condition or an Event.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::UnsupportedTarget(_) => super::UNSUPPORTED_TARGET,
            Self::NotJoined { .. } | Self::CannotJoin(_) => super::UNPROTECTED_POD,
            Self::NoSelector(_) | Self::MissingService(_) => "TargetNotFound",
            Self::PodOutside { .. } | Self::NamespaceOutside(_) | Self::MeshUnused => {
                super::NOT_IN_MESH
            }
        }
    }
}

impl AccessPolicy {
    /// Checks that the mesh enforces this policy. If so, returns the names of the pods that the
    /// policy does not protect, because they stay outside the mesh on purpose.
    pub fn check(&self, namespace: &NamespaceContents) -> Result<Vec<String>, Gap> {
        for target in &self.targets {
            match target {
                Target::Unsupported(name) => return Err(Gap::UnsupportedTarget(name.clone())),
                Target::WholeMesh(_) if namespace.is_mesh_used => {
                    for pod in namespace.pods.iter().filter(|pod| !is_ending(pod)) {
                        self.check_pod(namespace, pod)?;
                    }
                    return Ok(Vec::new());
                }
                Target::WholeMesh(_) => return Err(Gap::MeshUnused),
                Target::Pods(_) | Target::Service(_) => {}
            }
        }
        let exempt_pods = self.check_pods(namespace)?;
        match self.unresolved_services(namespace).next() {
            Some(gap) => Err(gap),
            None => Ok(exempt_pods),
        }
    }

    /// Checks that one pod is a member if this policy needs it to be one. The other pods in
    /// `namespace` are not examined.
    pub fn check_pod(&self, namespace: &NamespaceContents, pod: &Pod) -> Result<(), Gap> {
        let membership = namespace.members.membership_of(pod);
        let needs_membership = |selector: &Labels| {
            let is_exempt = selector.is_empty() && membership != Membership::Unlabelled;
            selects(selector, &pod.metadata) && !is_exempt
        };
        if membership != Membership::Wanted && self.selectors(namespace).any(needs_membership) {
            return Err(self.pod_outside(pod, membership));
        }
        Ok(())
    }

    /// Looks for a selected pod that has no protection, although [`Self::check`] has accepted the
    /// labels. A pod that a label keeps outside the mesh on purpose is not reported.
    pub fn find_unprotected_pod(&self, namespace: &NamespaceContents) -> Option<Gap> {
        if let [Target::WholeMesh(selector)] = &self.targets[..] {
            let pod =
                namespace.unjoined_pods.iter().find(|pod| selects(selector, &pod.metadata))?;
            return Some(not_joined(pod));
        }
        let members = namespace.members;
        for pod in namespace.pods.iter().filter(|pod| !is_ending(pod)) {
            if !self.selectors(namespace).any(|selector| selects(selector, &pod.metadata)) {
                continue;
            }
            if has_not_joined(members, pod) {
                return Some(not_joined(pod));
            }
            let cannot_join =
                matches!(members.membership_of(pod), Membership::HostNetwork | Membership::Static);
            let by_labels = members.membership(&pod.metadata, None);
            if cannot_join && by_labels != Membership::OptedOut {
                return Some(Gap::CannotJoin(pod.metadata.name.clone().unwrap_or_default()));
            }
        }
        None
    }

    fn check_pods(&self, namespace: &NamespaceContents) -> Result<Vec<String>, Gap> {
        let selectors = Vec::from_iter(self.selectors(namespace));
        let is_selected =
            |object: &ObjectMeta| selectors.iter().any(|selector| selects(selector, object));
        let mut has_member = namespace.templates.iter().any(|template| {
            let Some(metadata) = &template.metadata else { return false };
            let membership = namespace.members.membership(metadata, template.spec.as_ref());
            is_selected(metadata) && membership == Membership::Wanted
        });
        let mut exempt = Vec::new();
        for pod in &namespace.pods {
            if is_ending(pod) || !is_selected(&pod.metadata) {
                continue;
            }
            self.check_pod(namespace, pod)?;
            match namespace.members.membership_of(pod) {
                Membership::Wanted => has_member = true,
                membership => exempt.push((pod, membership)),
            }
        }
        if !has_member && namespace.members.default_membership() != Membership::Wanted {
            return Err(Gap::NamespaceOutside(self.namespace().to_owned()));
        }
        if let Some((pod, membership)) = exempt.first().filter(|_| !has_member) {
            return Err(self.pod_outside(pod, *membership));
        }
        Ok(exempt.into_iter().filter_map(|(pod, _)| pod.metadata.name.clone()).collect())
    }

    fn pod_outside(&self, pod: &Pod, membership: Membership) -> Gap {
        let name = pod.metadata.name.clone().unwrap_or_default();
        // If only the namespace has opted out, the pod has no label that the user could remove.
        let by_own_labels = MemberSelector::default().obeying_istio(true).membership_of(pod);
        let membership = match membership {
            Membership::OptedOut if by_own_labels != Membership::OptedOut => Membership::Unlabelled,
            other => other,
        };
        Gap::PodOutside { namespace: self.namespace().to_owned(), pod: name, membership }
    }

    /// Returns the label selectors of the pods that the policy protects.
    fn selectors<'a>(
        &'a self,
        namespace: &'a NamespaceContents,
    ) -> impl Iterator<Item = &'a Labels> {
        self.targets.iter().filter_map(|target| match target {
            Target::Pods(selector) => Some(selector),
            Target::Service(name) => self.selector_of_service(namespace, name),
            Target::WholeMesh(selector) => (!selector.is_empty()).then_some(selector),
            Target::Unsupported(_) => None,
        })
    }

    /// Returns a gap for each target Service whose pods are unknown.
    fn unresolved_services(&self, namespace: &NamespaceContents) -> impl Iterator<Item = Gap> {
        self.targets.iter().filter_map(move |target| match target {
            Target::Service(name) if self.selector_of_service(namespace, name).is_none() => {
                Some(match namespace.service(name) {
                    Some(_) => Gap::NoSelector(name.clone()),
                    None => Gap::MissingService(name.clone()),
                })
            }
            _ => None,
        })
    }

    /// Returns the selector of a Service, or else the last selector that the mesh has recorded.
    fn selector_of_service<'a>(
        &'a self,
        namespace: &'a NamespaceContents,
        name: &str,
    ) -> Option<&'a Labels> {
        let spec = namespace.service(name).and_then(|service| service.spec.as_ref());
        let current = spec.and_then(|spec| spec.selector.as_ref());
        let last = self.last_selectors.get(name).map(|last| &last.selector);
        current.into_iter().chain(last).find(|selector| !selector.is_empty())
    }
}

impl NamespaceContents {
    fn service(&self, name: &str) -> Option<&Arc<Service>> {
        self.services.iter().find(|service| service.metadata.name.as_deref() == Some(name))
    }
}

/// Whether a pod should be a member, but can be reached outside the mesh.
///
/// An agent publishes the address of a new pod only after the pod has joined. So this is a pod that
/// got its label while it was running, or a pod whose node does not know about the mesh.
pub fn has_not_joined(members: MemberSelector, pod: &Pod) -> bool {
    let has_address = pod.status.as_ref().is_some_and(|status| status.pod_ip.is_some());
    has_address
        && !is_ending(pod)
        && !super::is_member(pod)
        && members.membership_of(pod) == Membership::Wanted
}

fn not_joined(pod: &Pod) -> Gap {
    const NO_REPORT: &str =
        "if this lasts, check that its node runs a current Skiff agent, and not a kubelet";
    let all = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let condition = conditions::find(all, CONDITION);
    let obstacle = condition.and_then(|condition| condition.message.as_deref());
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    Gap::NotJoined {
        pod: format!("{namespace}/{name}"),
        obstacle: format!("{:.500}", obstacle.unwrap_or(NO_REPORT)),
    }
}

/// Whether a pod has finished or is being deleted, so that it needs no protection.
fn is_ending(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    pod.metadata.deletion_timestamp.is_some() || matches!(phase, Some("Succeeded" | "Failed"))
}

fn describe_outsider(membership: Membership, namespace: &str) -> String {
    match membership {
        Membership::HostNetwork => {
            "uses hostNetwork and cannot join the mesh; remove hostNetwork from the pod".into()
        }
        Membership::Static => {
            "is a static pod and cannot join the mesh; run it in a DaemonSet instead".into()
        }
        Membership::OptedOut => format!(
            "is kept out of the mesh by a label; remove that label from the pod, and run \
             `skiffctl mesh enable {namespace}`"
        ),
        Membership::Unlabelled | Membership::Wanted => {
            format!("is not in the mesh; run `skiffctl mesh enable {namespace}`")
        }
    }
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;
    use serde_json::json;

    use super::*;
    use crate::mesh::policy::PolicyKind::{
        self, AuthorizationPolicy, PeerAuthentication, RequestAuthentication, TrafficPolicy,
    };

    const DB: &str = "targetRefs: [{kind: Service, name: db}]";
    const SHOP: &str = "targetRefs: [{kind: Namespace, name: shop}]";
    const ENABLED: &str = "skiff.dev/mesh: enabled";
    const DISABLED: &str = "skiff.dev/mesh: disabled";

    fn parse<T: DeserializeOwned>(yaml: &str) -> T {
        serde_yaml::from_str(&format!("{{{yaml}}}")).unwrap()
    }

    fn policy(kind: PolicyKind, namespace: &str, spec: &str) -> Option<AccessPolicy> {
        let metadata = format!("metadata: {{namespace: {namespace}, name: p}}");
        AccessPolicy::of(kind, &parse(&format!("{metadata}, spec: {{{spec}}}")))
    }

    /// Returns a namespace with the Services `db` and `manual`, and a pod with each of the labels.
    fn shop(labels: &str, pods: &[&str]) -> NamespaceContents {
        let services =
            ["metadata: {name: db}, spec: {selector: {app: db}}", "metadata: {name: manual}"];
        let pod = |labels| parse(&format!("metadata: {{name: one, labels: {{{labels}}}}}"));
        NamespaceContents {
            members: MemberSelector::of(&parse(&format!("labels: {{{labels}}}"))),
            services: services.map(|service| Arc::new(parse(service))).into(),
            pods: pods.iter().map(|labels| Arc::new(pod(labels))).collect(),
            ..NamespaceContents::default()
        }
    }

    #[test]
    fn every_restriction_needs_the_mesh() {
        let by_label = "selector: {matchLabels: {app: db}}";
        let old_form = "targetRef: {kind: Service, name: db}";
        for (kind, target, restriction) in [
            (TrafficPolicy, SHOP, "mutualTLS: Strict"),
            (TrafficPolicy, DB, "authorization: {allow: []}"),
            (TrafficPolicy, DB, "allow: [10.0.0.0/8]"),
            (TrafficPolicy, DB, "deny: [10.0.0.0/8]"),
            (TrafficPolicy, DB, "basicAuth: {}"),
            (TrafficPolicy, DB, "apiKey: {}"),
            (TrafficPolicy, DB, "jwt: {}"),
            (TrafficPolicy, DB, "externalAuth: {}"),
            (TrafficPolicy, DB, "fixedResponse: {status: 403}"),
            (TrafficPolicy, DB, "rateLimits: [{}]"),
            (TrafficPolicy, DB, "maxConcurrentPerClient: 1"),
            (TrafficPolicy, DB, "maxBodyBytes: 1"),
            (PeerAuthentication, "selector: {}", "mtls: {mode: STRICT}"),
            (PeerAuthentication, by_label, "portLevelMtls: {'80': {mode: STRICT}}"),
            (PeerAuthentication, by_label, "mTLS: {mode: STRICT}"),
            (PeerAuthentication, by_label, "mtls: {newRestriction: {}}"),
            (AuthorizationPolicy, "selector: {}", ""),
            (AuthorizationPolicy, old_form, "action: DENY, rules: [{}]"),
            (RequestAuthentication, DB, "jwtRules: [{}]"),
            (RequestAuthentication, DB, "jwtRule: [{}]"),
        ] {
            let policy = policy(kind, "shop", &format!("{target}, {restriction}")).unwrap();
            assert_eq!(policy.check(&shop(ENABLED, &["app: db"])), Ok(Vec::new()));
            for pods in [&["app: db"][..], &[]] {
                let message = policy.check(&shop("", pods)).unwrap_err().to_string();
                assert!(message.ends_with("`skiffctl mesh enable shop`"), "{restriction}");
            }
        }
    }

    #[test]
    fn a_policy_that_restricts_no_pod_needs_no_mesh() {
        for (kind, spec) in [
            (TrafficPolicy, format!("{DB}, timeout: 1s, mutualTLS: Permissive")),
            (TrafficPolicy, "targetRefs: [{kind: Ingress, name: web}], apiKey: {}".into()),
            (PeerAuthentication, "mtls: {mode: PERMISSIVE}".into()),
            (AuthorizationPolicy, "action: AUDIT".into()),
        ] {
            assert!(policy(kind, "shop", &spec).is_none(), "{spec}");
        }
    }

    #[test]
    fn the_gap_names_its_cause() {
        let member = &*format!("app: db, {ENABLED}");
        let outsider = &*format!("app: db, {DISABLED}");
        let target = |kind, name| format!("targetRefs: [{{kind: {kind}, name: {name}}}]");
        for (spec, labels, pods, expected) in [
            (DB.to_owned(), "", &[member, "app: web"][..], "Ok([])"),
            (DB.to_owned(), "", &[member, "app: db"], "Unlabelled"),
            (DB.to_owned(), ENABLED, &[member, outsider], "OptedOut"),
            (DB.to_owned(), DISABLED, &["app: db"], "Unlabelled"),
            (String::new(), ENABLED, &[member, outsider], "Ok([\"one\"])"),
            (String::new(), ENABLED, &[outsider], "OptedOut"),
            (String::new(), ENABLED, &[], "Ok([])"),
            (String::new(), DISABLED, &["app: db"], "NamespaceOutside"),
            (String::new(), "", &[member, "app: web"], "Unlabelled"),
            (target("Service", "manual"), ENABLED, &[], "NoSelector"),
            (target("Service", "later"), ENABLED, &[], "MissingService"),
            (target("Service", "later"), "", &[], "NamespaceOutside"),
            (target("Gateway", "edge"), ENABLED, &[member], "UnsupportedTarget"),
            ("selector: {matchLabels: {istio: ingress}}".into(), ENABLED, &[], "UnsupportedTarget"),
        ] {
            let policy = policy(AuthorizationPolicy, "shop", &spec).unwrap();
            let found = format!("{:?}", policy.check(&shop(labels, pods)));
            assert!(found.contains(expected), "{spec} in {labels} with {pods:?}: {found}");
        }
    }

    #[test]
    fn a_pod_that_runs_outside_in_spite_of_its_labels_is_found() {
        let running = "status: {podIP: 10.0.0.1}";
        let member =
            "status: {podIP: 10.0.0.1, conditions: [{type: skiff.dev/Mesh, status: 'True'}]}";
        let sandboxed = "status: {podIP: 10.0.0.1, conditions: \
            [{type: skiff.dev/Mesh, status: 'False', message: gVisor}]}";
        let on_host = "spec: {containers: [], hostNetwork: true}";
        for (spec, labels, fields, expected) in [
            (DB, "app: db", member, "None"),
            (DB, "app: db", "status: {phase: Pending}", "None"),
            (DB, "app: db", "status: {phase: Succeeded, podIP: 10.0.0.1}", "None"),
            (DB, "app: web", running, "None"),
            (DB, "app: db", running, "kubelet"),
            (DB, "app: db", sandboxed, "gVisor"),
            ("", "", on_host, "CannotJoin"),
            ("", DISABLED, on_host, "None"),
            ("", DISABLED, running, "None"),
        ] {
            let mut shop = shop(ENABLED, &[]);
            let pod = parse(&format!("metadata: {{name: one, labels: {{{labels}}}}}, {fields}"));
            shop.pods.push(Arc::new(pod));
            let policy = policy(AuthorizationPolicy, "shop", spec).unwrap();
            let found = format!("{:?}", policy.find_unprotected_pod(&shop));
            assert!(found.contains(expected), "{spec} with {labels} and {fields}: {found}");
        }
    }

    #[test]
    fn a_policy_for_the_whole_mesh_notices_a_pod_of_any_namespace() {
        let unjoined_pods = shop(ENABLED, &["app: db"]).pods;
        let root = NamespaceContents { unjoined_pods, ..NamespaceContents::default() };
        for (spec, is_reported) in [("", true), ("selector: {matchLabels: {app: web}}", false)] {
            let policy = policy(AuthorizationPolicy, "istio-system", spec).unwrap();
            assert_eq!(policy.find_unprotected_pod(&root).is_some(), is_reported, "{spec}");
        }
    }

    #[test]
    fn a_template_stands_for_pods_that_do_not_exist_yet() {
        let mut shop = shop("", &[]);
        shop.templates = vec![parse(&format!(
            "metadata: {{labels: {{app: db, {ENABLED}}}}}, spec: {{containers: []}}"
        ))];
        assert!(policy(AuthorizationPolicy, "shop", DB).unwrap().check(&shop).is_ok());
    }

    #[test]
    fn a_deleted_service_keeps_its_recorded_pods() {
        let message = json!({"gone": {"selector": {"app": "db"}, "ports": {}, "revision": 1}});
        let record = json!({"type": crate::mesh::LAST_SELECTORS, "message": message.to_string()});
        let spec = json!({"targetRefs": [{"kind": "Service", "name": "gone"}]});
        let object = json!({"spec": spec, "status": {"conditions": [record]}});
        let policy = AccessPolicy::of(AuthorizationPolicy, &object).unwrap();
        assert_eq!(policy.check(&shop(ENABLED, &["app: db"])), Ok(Vec::new()));
        assert!(matches!(policy.check(&shop("", &["app: db"])), Err(Gap::PodOutside { .. })));
    }

    #[test]
    fn a_selector_in_the_root_namespace_needs_its_pods_there_to_be_members() {
        let spec = "selector: {matchLabels: {app: db}}, mtls: {mode: STRICT}";
        for kind in [AuthorizationPolicy, PeerAuthentication] {
            let policy = policy(kind, "istio-system", spec).unwrap();
            let root =
                |labels| NamespaceContents { is_mesh_used: true, ..shop(labels, &["app: db"]) };
            assert_eq!(policy.check(&root(ENABLED)), Ok(Vec::new()));
            assert!(matches!(policy.check(&root("")), Err(Gap::PodOutside { .. })));
        }
    }

    #[test]
    fn a_policy_for_the_whole_mesh_needs_a_member_somewhere() {
        let policy = policy(AuthorizationPolicy, "istio-system", "").unwrap();
        for (is_mesh_used, expected) in [(false, Err(Gap::MeshUnused)), (true, Ok(Vec::new()))] {
            let root = NamespaceContents { is_mesh_used, ..shop("", &["app: db"]) };
            assert_eq!(policy.check(&root), expected);
        }
    }
}
