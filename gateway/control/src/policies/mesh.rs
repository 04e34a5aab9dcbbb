//! Attaches TrafficPolicies to Services and namespaces, for the mesh.
//!
//! Such a policy has two halves. Clients obey the one that shapes their calls. The other is
//! enforced at the pods, so a client that dials a pod's address evades no guard.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, LazyLock};

use serde_json::{Map, Value};
use skiff_api::messages::DOES_NOT_EXIST;
use skiff_gateway::table::Policy;
use skiff_gateway::table::traffic::{Balance, MutualTls};

use super::selections::{LastSelections, Selection};
use super::{Policies, Target};
use crate::json::Json as _;
use crate::kind::{Key, Kind};
use crate::memo::Reader;
use crate::problem::Problem;

const AT_CLIENT: [&str; 8] = [
    "retry",
    "timeout",
    "fault",
    "loadBalancer",
    "outlierDetection",
    "circuitBreaker",
    "connectionPool",
    "waitForBackend",
];
pub(super) const MESH_ONLY: [&str; 2] = ["mutualTLS", "authorization"];
const GATEWAY_ONLY: [&str; 3] = ["cache", "consumer", "scaleToZero"];

/// A policy with a Service or a namespace as its target.
pub(crate) struct Attachment {
    /// The reason against the condition `Accepted`.
    pub(crate) problem: Option<Problem>,
    at_client: Option<Arc<Policy>>,
    guards: Vec<Arc<Guard>>,
}

/// The server halves of all policies by namespace: the closest first, then the oldest.
#[derive(Clone, Default)]
pub(crate) struct MeshGuards(Arc<HashMap<Arc<str>, Vec<Arc<Guard>>>>);

struct Guard {
    pods: Pods,
    policy: Arc<Policy>,
}

/// The default stands for all ports of a namespace's pods.
#[derive(Default)]
struct Pods {
    selector: Map<String, Value>,
    /// A number or a name.
    port: Option<Value>,
    /// Whether the selector is the last one of a Service that no longer has it.
    is_remembered: bool,
}

/// The pods of a target, and what is wrong with the target.
struct Found {
    pods: Option<Pods>,
    /// Whether `sectionName` names no port of the Service.
    lacks_port: bool,
    problem: Option<String>,
}

impl Found {
    fn nothing(problem: String) -> Self {
        Self { pods: None, lacks_port: false, problem: Some(problem) }
    }
}

impl Attachment {
    /// Whether the policy has fields that are enforced at some pods.
    pub(crate) fn guards_pods(&self) -> bool {
        !self.guards.is_empty()
    }
}

/// Returns `None` for a policy of the gateway or of routes. `translate` takes a part of `spec`.
pub(super) fn attach(
    reader: &Reader<'_>,
    last_selections: &LastSelections,
    targets: &[Target],
    spec: &Value,
    translate: &dyn Fn(&Value) -> Policy,
) -> Option<Attachment> {
    let is_own = |(key, _): &&Target| matches!(key.kind, Kind::Service | Kind::Namespace);
    targets.iter().find(is_own)?;
    let half = |is_client| {
        let mut half = spec.as_object()?.clone();
        half.retain(|name, _| name != "targetRefs" && !GATEWAY_ONLY.contains(&&**name));
        half.retain(|name, _| AT_CLIENT.contains(&&**name) == is_client);
        (!half.is_empty()).then(|| translate(&half.into()))
    };
    let server_half = || half(false).map(|policy| without_secrets(policy, spec));
    let at_client = half(true);
    let at_server = server_half();
    let mistakes = at_server.iter().chain(&at_client).flat_map(|half| &half.invalid);
    let mut problems = Vec::from_iter(mistakes.map(|cause| Problem::new("Invalid", &**cause)));
    if let Some((other, _)) = targets.iter().find(|target| !is_own(target))
        && let Some(name) = MESH_ONLY.iter().find(|name| spec.get(name).is_some())
    {
        let cause = format!("{other} answers 500, because {name} needs a Service or Namespace");
        problems.push(Problem::new("Invalid", cause + "; give it a policy of its own"));
    }
    let at_server = at_server.map(Arc::new);
    // A policy that outlives its Service keeps protecting, but no longer admits plain text.
    let without_service = match spec["mutualTLS"] == "Permissive" {
        true => server_half().map(without_permissive).map(Arc::new),
        false => at_server.clone(),
    };
    let mut guards = Vec::new();
    for target in targets.iter().filter(is_own) {
        let Found { pods, lacks_port, problem } =
            find_pods(reader, last_selections, target, at_server.is_some());
        let policy = if lacks_port {
            server_half().map(without_exemptions)
        } else if pods.as_ref().is_some_and(|pods| pods.is_remembered) {
            without_service.clone()
        } else {
            at_server.clone()
        };
        problems.extend(problem.map(|message| Problem::new("TargetNotFound", message)));
        let guard = pods.zip(policy).map(|(pods, policy)| Guard { pods, policy });
        guards.extend(guard.map(Arc::new));
    }
    problems.extend(GATEWAY_ONLY.iter().filter(|name| spec.get(name).is_some()).map(|name| {
        let message = format!("the mesh ignores {name}; set it on a route of the gateway");
        Problem::new("UnsupportedValue", message)
    }));
    // This half guards nothing, so a mistake in it need not close the Service.
    let at_client = at_client.filter(|policy| policy.invalid.is_none()).map(Arc::new);
    Some(Attachment { problem: problems.into_iter().next(), at_client, guards })
}

impl Policies {
    pub(crate) fn mesh_guards(&self) -> MeshGuards {
        let mut all: HashMap<_, Vec<Arc<Guard>>> = HashMap::new();
        for (key, plan) in self.traffic.oldest_first() {
            for guard in plan.mesh.iter().flat_map(|attachment| &attachment.guards) {
                all.entry(key.namespace.clone()).or_default().push(guard.clone());
            }
        }
        for guards in all.values_mut() {
            guards.sort_by_key(|guard| (guard.pods.selector.is_empty(), guard.pods.port.is_none()));
        }
        MeshGuards(Arc::new(all))
    }

    /// The settings for the clients of a Service's port, from the closest to the mesh's defaults.
    pub(crate) fn of_service(
        &self,
        reader: &Reader<'_>,
        service: &Key,
        port: &str,
    ) -> Vec<Arc<Policy>> {
        static DEFAULTS: LazyLock<Arc<Policy>> = LazyLock::new(|| {
            let mut policy = Policy { name: "the mesh's defaults".into(), ..Policy::default() };
            policy.traffic_mut().delivery.balance = Some(Balance::LeastRequest);
            policy.traffic_mut().delivery.serves_pods = true;
            Arc::new(policy)
        });
        let namespace = Key::new(Kind::Namespace, &service.namespace, &service.namespace);
        let mut all = self.at_clients(reader, service, port);
        all.extend(self.at_clients(reader, &namespace, ""));
        all.push(DEFAULTS.clone());
        all
    }

    /// The client halves of a target's policies. Those that name the port go first.
    pub(crate) fn at_clients(
        &self,
        reader: &Reader<'_>,
        target: &Key,
        port: &str,
    ) -> Vec<Arc<Policy>> {
        let mut all = self.traffic.read_all(reader, Kind::TrafficPolicy, &target.namespace);
        all.retain(|(_, plan)| super::covers(&plan.targets, target, port));
        all.sort_by_key(|(_, plan)| super::covers(&plan.targets, target, ""));
        all.iter().filter_map(|(_, plan)| plan.mesh.as_ref()?.at_client.clone()).collect()
    }
}

impl MeshGuards {
    /// The ports that a namespace's policies name by number.
    pub(crate) fn ports(&self, namespace: &str) -> impl Iterator<Item = u16> {
        let guards = self.0.get(namespace).into_iter().flatten();
        guards.filter_map(|guard| guard.pods.port.as_ref()?.number())
    }

    /// The guards of a pod's port, the closest first.
    pub(crate) fn of(
        &self,
        namespace: &str,
        labels: &BTreeMap<String, String>,
        named_ports: &[(String, u16)],
        port: u16,
    ) -> Vec<Arc<Policy>> {
        let names = || named_ports.iter().filter(|(_, number)| *number == port);
        let mut found = Vec::new();
        for Guard { pods, policy } in self.0.get(namespace).into_iter().flatten().map(Arc::as_ref) {
            if pods.selector.iter().all(|(key, it)| labels.get(key).is_some_and(|own| it == own))
                && pods.port.iter().all(|it| *it == port || names().any(|(name, _)| it == name))
                // A policy with two targets must not count a request twice.
                && !found.iter().any(|other| Arc::ptr_eq(other, policy))
            {
                found.push(policy.clone());
            }
        }
        found
    }
}

/// Closes a server half that needs a Secret.
fn without_secrets(mut policy: Policy, spec: &Value) -> Policy {
    for (name, part) in spec.entries() {
        let mut authorities = part["caCertificateRefs"].list().iter();
        if part.get("secretRef").is_some() || authorities.any(|it| it["kind"] == "Secret") {
            policy.invalid = Some(format!(
                "{name}: the mesh reads no Secrets; put public keys in a ConfigMap, or check passwords and API keys at the gateway"
            ));
        }
    }
    policy
}

/// A policy that has lost its port covers all ports, where it must not undo other policies.
fn without_exemptions(policy: Policy) -> Arc<Policy> {
    let mut policy = without_permissive(policy);
    let access = &mut policy.traffic_mut().access;
    access.authorization.iter_mut().flat_map(|it| &mut it.allow).for_each(Vec::clear);
    Arc::new(policy)
}

fn without_permissive(mut policy: Policy) -> Policy {
    policy.traffic_mut().access.mutual_tls.take_if(|mode| *mode == MutualTls::Permissive);
    policy
}

/// Finds the pods of a target. If a Service no longer selects any, its last selector is used.
fn find_pods(
    reader: &Reader<'_>,
    last_selections: &LastSelections,
    (target, section): &Target,
    needs_pods: bool,
) -> Found {
    if target.kind == Kind::Namespace {
        let name = &target.name;
        if *name != target.namespace {
            return Found::nothing(format!(
                "create the policy for Namespace {name} in that namespace"
            ));
        }
        return Found { pods: Some(Pods::default()), lacks_port: false, problem: None };
    }
    let present = reader.get(target).map(|service| Selection::new(&service));
    let cause = match &present {
        None => format!("{target} {DOES_NOT_EXIST}"),
        Some(selection) if selection.selector.is_empty() && needs_pods => {
            format!("{target} has no selector")
        }
        Some(selection) => return pods_at_port(selection, target, section),
    };
    if !needs_pods {
        return Found::nothing(cause);
    }
    let Some(last) = last_selections.get(reader.subject, &target.name) else {
        let advice = "target a Service that has a selector, or the Namespace";
        return Found::nothing(format!("{cause}, so this target protects no pod; {advice}"));
    };
    let mut found = pods_at_port(last, target, section);
    if let Some(pods) = &mut found.pods {
        pods.is_remembered = true;
    }
    let mut problem = format!(
        "{cause}; the policy still protects the pods with the labels {}, which the Service selected \
         last, until you delete the policy or change its targetRefs",
        last.labels()
    );
    if let Some(about_port) = &found.problem {
        problem = format!("{problem}; {about_port}");
    }
    found.problem = Some(problem);
    found
}

/// The pods of a Service at its port `section`, or at all ports if `section` is empty.
fn pods_at_port(selection: &Selection, service: &Key, section: &str) -> Found {
    let port = selection.ports.get(section).cloned();
    let lacks_port = port.is_none() && !section.is_empty();
    let problem = lacks_port.then(|| {
        format!("{service} has no port {section}; the policy guards all ports, and allows nothing, until you correct sectionName")
    });
    Found {
        pods: Some(Pods { selector: selection.selector.clone(), port, is_remembered: false }),
        lacks_port,
        problem,
    }
}
