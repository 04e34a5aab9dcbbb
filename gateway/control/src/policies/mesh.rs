//! Attaches TrafficPolicies to Services and namespaces, so that the mesh can enforce them.
//!
//! Such a policy is split into two halves. The client half controls how clients make their calls,
//! for example with retries and time-outs. The server half is enforced at the pods that receive the
//! calls. A client therefore cannot bypass an access rule by connecting directly to a pod's
//! address.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use serde_json::Value;
use skiff_api::messages::DOES_NOT_EXIST;
use skiff_gateway_dataplane::table::policy::{Balance, MutualTls};
use skiff_gateway_dataplane::table::{Policy, invalid};

use super::selections::{LastKnownServiceSelectors, ServiceSelectorAndPorts};
use super::{Policies, PolicyTarget};
use crate::json::Json as _;
use crate::kind::{Kind, ObjectKey};
use crate::memo::Reader;
use crate::problem::Problem;
use crate::resources::policy::{KeySources, TrafficPolicy};
use crate::resources::service::{PortRef, ServiceSpec};
use crate::resources::{StringMap, decode};

const CLIENT_SIDE_FIELDS: [&str; 8] = [
    "retry",
    "timeout",
    "fault",
    "loadBalancer",
    "outlierDetection",
    "circuitBreaker",
    "connectionPool",
    "waitForBackend",
];
const GATEWAY_ONLY_FIELDS: [&str; 3] = ["cache", "consumer", "scaleToZero"];

/// The result of translating a TrafficPolicy for the mesh. It exists only for a policy that targets
/// a Service or a namespace.
pub(crate) struct MeshPolicyPlan {
    /// The reason why the policy's condition `Accepted` is false, if there is a problem.
    pub(crate) problem: Option<Problem>,
    client_half: Option<Arc<Policy>>,
    server_halves: Vec<Arc<InboundPolicyForPods>>,
}

/// The TrafficPolicy settings for incoming calls, by namespace. The mesh enforces them at the pods
/// that receive the calls. In each list, policies with a more specific target come first. Among
/// equally specific policies, the oldest comes first.
#[derive(Clone, Default)]
pub(crate) struct InboundPoliciesByNamespace(
    Arc<HashMap<Arc<str>, Vec<Arc<InboundPolicyForPods>>>>,
);

/// One TrafficPolicy's settings for incoming calls, and the pods where the mesh enforces these
/// settings.
struct InboundPolicyForPods {
    pods: TargetPods,
    policy: Arc<Policy>,
}

/// The target pods and the target port of a policy. The default value selects all ports of all pods
/// in the namespace.
#[derive(Default)]
struct TargetPods {
    selector: StringMap,
    /// The number or the name of the pods' port. `None` selects all ports.
    port: Option<PortRef>,
    /// Whether this is the last known selector of a Service that was deleted or has lost its
    /// selector.
    is_remembered: bool,
}

/// The pods that a policy's target selects, and the problem with the target, if there is one.
struct ResolvedTarget {
    pods: Option<TargetPods>,
    /// Whether `sectionName` specifies a port that the Service does not have.
    lacks_port: bool,
    problem: Option<String>,
}

impl ResolvedTarget {
    fn unresolved_with_problem(problem: String) -> Self {
        Self { pods: None, lacks_port: false, problem: Some(problem) }
    }
}

impl MeshPolicyPlan {
    /// Whether the TrafficPolicy has settings for incoming calls, and a target that selects the
    /// receiving pods.
    pub(crate) fn has_inbound_policies(&self) -> bool {
        !self.server_halves.is_empty()
    }
}

/// Translates a TrafficPolicy for the mesh, and finds the pods that the policy targets. Returns
/// `None` if no target is a Service or a namespace.
///
/// The spec is split into two parts. One has the fields for outgoing calls, such as retries. The
/// other has the fields for incoming calls, such as access checks. `translate` is called separately
/// for each part.
pub(super) fn plan_policy_for_mesh(
    reader: &Reader<'_>,
    last_selections: &LastKnownServiceSelectors,
    targets: &[PolicyTarget],
    object: &TrafficPolicy,
    translate: &dyn Fn(&Value) -> Policy,
) -> Option<MeshPolicyPlan> {
    let is_mesh_target =
        |(key, _): &&PolicyTarget| matches!(key.kind, Kind::Service | Kind::Namespace);
    targets.iter().find(is_mesh_target)?;
    let spec = &object.raw_spec;
    let half = |is_client| {
        let mut half = spec.as_object()?.clone();
        half.retain(|name, _| name != "targetRefs" && !GATEWAY_ONLY_FIELDS.contains(&&**name));
        half.retain(|name, _| CLIENT_SIDE_FIELDS.contains(&&**name) == is_client);
        (!half.is_empty()).then(|| translate(&half.into()))
    };
    let server_half =
        || half(false).map(|policy| mark_policy_invalid_if_it_uses_secret(policy, spec));
    let client_half = half(true);
    let at_server = server_half();
    let mistakes = at_server.iter().chain(&client_half).flat_map(|half| &half.invalid);
    let mut problems = Vec::from_iter(mistakes.map(|cause| Problem::new("Invalid", cause.clone())));
    if let Some((other, _)) = targets.iter().find(|target| !is_mesh_target(target))
        && let Some(name) = object.spec.mesh_only_field()
    {
        let cause = format!(
            "{other} answers 500, because {name} needs a Service or Namespace as the target"
        );
        problems.push(Problem::new("Invalid", cause + "; give that target a separate policy"));
    }
    let at_server = at_server.map(Arc::new);
    // If a targeted Service is deleted or loses its selector, the TrafficPolicy still protects the
    // pods that the Service selected last. Prepare the policy for that case: it no longer permits
    // unencrypted connections.
    let without_service = match object.spec.mutual_tls.as_deref() == Some("Permissive") {
        true => server_half().map(without_permissive_mtls).map(Arc::new),
        false => at_server.clone(),
    };
    let mut server_halves = Vec::new();
    for target in targets.iter().filter(is_mesh_target) {
        let ResolvedTarget { pods, lacks_port, problem } =
            find_pods_of_policy_target(reader, last_selections, target, at_server.is_some());
        let policy = if lacks_port {
            server_half().map(without_exemptions)
        } else if pods.as_ref().is_some_and(|pods| pods.is_remembered) {
            without_service.clone()
        } else {
            at_server.clone()
        };
        problems.extend(problem.map(|message| Problem::new("TargetNotFound", message)));
        let server_half_at_pods =
            pods.zip(policy).map(|(pods, policy)| InboundPolicyForPods { pods, policy });
        server_halves.extend(server_half_at_pods.map(Arc::new));
    }
    problems.extend(GATEWAY_ONLY_FIELDS.iter().filter(|name| spec.get(name).is_some()).map(
        |name| {
            let message = format!(
                "the mesh ignores {name}; set this field in a policy for a route of the gateway"
            );
            Problem::new("UnsupportedValue", message)
        },
    ));
    // The settings for outgoing calls, such as retries, contain no access checks. So if they are
    // invalid, it is safe to drop them instead of rejecting all requests to the Service.
    let client_half = client_half.filter(|policy| policy.invalid.is_none()).map(Arc::new);
    Some(MeshPolicyPlan { problem: problems.into_iter().next(), client_half, server_halves })
}

impl Policies {
    pub(crate) fn server_side_policies(&self) -> InboundPoliciesByNamespace {
        let mut by_namespace: HashMap<_, Vec<Arc<InboundPolicyForPods>>> = HashMap::new();
        for (key, plan) in self.traffic.oldest_first() {
            for half in plan.mesh.iter().flat_map(|attachment| &attachment.server_halves) {
                by_namespace.entry(key.namespace.clone()).or_default().push(half.clone());
            }
        }
        for halves in by_namespace.values_mut() {
            halves.sort_by_key(|half| (half.pods.selector.is_empty(), half.pods.port.is_none()));
        }
        InboundPoliciesByNamespace(Arc::new(by_namespace))
    }

    /// Returns the policies for the clients of a Service's port. The Service's policies come first,
    /// then those of its namespace, and finally the mesh's defaults.
    pub(crate) fn client_policies_for_service(
        &self,
        reader: &Reader<'_>,
        service: &ObjectKey,
        port: &str,
    ) -> Vec<Arc<Policy>> {
        static DEFAULTS: LazyLock<Arc<Policy>> = LazyLock::new(|| {
            let mut policy = Policy { name: "the mesh's defaults".into(), ..Policy::default() };
            policy.delivery.balance = Some(Balance::LeastRequest);
            policy.delivery.serves_pods = true;
            Arc::new(policy)
        });
        let namespace = ObjectKey::new(Kind::Namespace, &service.namespace, &service.namespace);
        let mut policies = self.outbound_policies_for(reader, service, port);
        policies.extend(self.outbound_policies_for(reader, &namespace, ""));
        policies.push(DEFAULTS.clone());
        policies
    }

    /// Finds the TrafficPolicies that apply to a port of `target`. Returns their settings for
    /// outgoing calls, such as retries and time-outs. Policies that specify the port come before
    /// policies for all ports.
    pub(crate) fn outbound_policies_for(
        &self,
        reader: &Reader<'_>,
        target: &ObjectKey,
        port: &str,
    ) -> Vec<Arc<Policy>> {
        let mut plans =
            self.traffic.list_and_record_dependency(reader, Kind::TrafficPolicy, &target.namespace);
        plans.retain(|(_, plan)| super::targets_include(&plan.targets, target, port));
        plans.sort_by_key(|(_, plan)| super::targets_include(&plan.targets, target, ""));
        plans.iter().filter_map(|(_, plan)| plan.mesh.as_ref()?.client_half.clone()).collect()
    }
}

impl InboundPoliciesByNamespace {
    /// Returns the pod ports that the policies of a namespace select by number.
    pub(crate) fn numbered_ports(&self, namespace: &str) -> impl Iterator<Item = u16> {
        let halves = self.0.get(namespace).into_iter().flatten();
        halves.filter_map(|half| half.pods.port.as_ref()?.number())
    }

    /// Returns the policies to enforce at a pod's port. The policy with the most specific target
    /// comes first.
    pub(crate) fn policies_for_pod_port(
        &self,
        namespace: &str,
        labels: &StringMap,
        named_ports: &[(String, u16)],
        port: u16,
    ) -> Vec<Arc<Policy>> {
        let has_label = |(key, expected): (&String, &String)| labels.get(key) == Some(expected);
        let is_this_port = |selected: &PortRef| selected.is_pod_port(port, named_ports);
        let mut policies = Vec::new();
        for InboundPolicyForPods { pods, policy } in
            self.0.get(namespace).into_iter().flatten().map(Arc::as_ref)
        {
            let applies = pods.selector.iter().all(has_label) && pods.port.iter().all(is_this_port);
            // Add a policy only once, even if two of its targets match. Otherwise, it would count a
            // request twice.
            if applies && !policies.iter().any(|other| Arc::ptr_eq(other, policy)) {
                policies.push(policy.clone());
            }
        }
        policies
    }
}

/// Marks a policy for incoming calls as invalid if its `spec` refers to a Secret, because the mesh
/// does not read Secrets. An invalid policy rejects all requests.
fn mark_policy_invalid_if_it_uses_secret(mut policy: Policy, spec: &Value) -> Policy {
    for (name, part) in spec.entries() {
        if decode::<KeySources>(part).uses_secret() {
            policy.invalid = Some(invalid!(
                "{name}: the mesh reads no Secrets; put public keys in a ConfigMap, or check \
                 passwords and API keys at the gateway"
            ));
        }
    }
    policy
}

/// Removes the settings that admit clients: `mutualTLS: Permissive` and the `allow` rules of
/// `authorization`.
///
/// This is used if a policy specifies a port that the Service does not have. Such a policy applies
/// to all ports. With these settings, it could admit clients that another policy rejects.
fn without_exemptions(policy: Policy) -> Arc<Policy> {
    let mut policy = without_permissive_mtls(policy);
    let access = &mut policy.access;
    access
        .authorization
        .iter_mut()
        .flat_map(|authorization| &mut authorization.allow)
        .for_each(Vec::clear);
    Arc::new(policy)
}

fn without_permissive_mtls(mut policy: Policy) -> Policy {
    policy.access.mutual_tls.take_if(|mode| *mode == MutualTls::Permissive);
    policy
}

/// Finds the pods that a policy's target selects. If the target is a Service that was deleted or
/// has lost its selector, the last known selector is used.
fn find_pods_of_policy_target(
    reader: &Reader<'_>,
    last_selections: &LastKnownServiceSelectors,
    (target, section): &PolicyTarget,
    needs_pods: bool,
) -> ResolvedTarget {
    if target.kind == Kind::Namespace {
        let name = &target.name;
        if *name != target.namespace {
            return ResolvedTarget::unresolved_with_problem(format!(
                "a policy can only target its own namespace; create the policy for Namespace \
                 {name} in that namespace"
            ));
        }
        return ResolvedTarget {
            pods: Some(TargetPods::default()),
            lacks_port: false,
            problem: None,
        };
    }
    let current_selection =
        reader.get::<ServiceSpec>(target).map(|service| ServiceSelectorAndPorts::new(service.spec));
    let cause = match &current_selection {
        None => format!("{target} {DOES_NOT_EXIST}"),
        Some(selection) if selection.selector.is_empty() && needs_pods => {
            format!("{target} has no selector")
        }
        Some(selection) => return pods_at_port(selection, target, section),
    };
    if !needs_pods {
        return ResolvedTarget::unresolved_with_problem(cause);
    }
    let Some(last) = last_selections.get(reader.subject, &target.name) else {
        let advice = "target a Service that has a selector, or the Namespace";
        return ResolvedTarget::unresolved_with_problem(format!(
            "{cause}, so this target protects no pod; {advice}"
        ));
    };
    let mut found = pods_at_port(last, target, section);
    if let Some(pods) = &mut found.pods {
        pods.is_remembered = true;
    }
    let mut problem = format!("{cause}; {}", last.describe_as_remembered());
    if let Some(about_port) = &found.problem {
        problem = format!("{problem}; {about_port}");
    }
    found.problem = Some(problem);
    found
}

/// Resolves a Service to its pods, and to the pods' port that corresponds to the Service's port
/// `section`. If `section` is empty, all ports are selected.
fn pods_at_port(
    selection: &ServiceSelectorAndPorts,
    service: &ObjectKey,
    section: &str,
) -> ResolvedTarget {
    let port = selection.ports.get(section).cloned();
    let lacks_port = port.is_none() && !section.is_empty();
    let problem = lacks_port.then(|| {
        format!(
            "{service} has no port {section}; until you correct sectionName, the policy \
             protects all ports, its authorization rules allow nothing, and mutualTLS: \
             Permissive is ignored"
        )
    });
    ResolvedTarget {
        pods: Some(TargetPods { selector: selection.selector.clone(), port, is_remembered: false }),
        lacks_port,
        problem,
    }
}
