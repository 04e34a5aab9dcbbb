//! Mesh policy controller, which reports whether a proxy enforces each access policy.
//!
//! The controller reads the policies, pods, Services and workloads of a namespace, and the routes
//! that its policies target. It writes a condition of each policy, and records an Event when a
//! policy stops being enforced. The mesh proxies and the gateway cannot do this, because they run
//! only while they have pods or routes to serve.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::api::{DynamicObject, Patch, PatchParams};
use kube::runtime::watcher;
use serde_json::{Value, json};
use skiff_api::conditions::{self, Condition as _};
use skiff_api::gateway::coverage::{NOT_SERVED, RoutingKind};
use skiff_api::mesh::coverage::{self, Gap, NamespaceContents};
use skiff_api::mesh::policy::{
    AccessPolicy, PolicyKind, enforcement_reason, has_access_rule, status_condition,
};
use skiff_api::mesh::{
    CONDITION, ENFORCED, ISTIO_ROOT_NAMESPACE, Membership, NAME, UNPROTECTED_POD,
};
use skiff_client::{Api, watch_any_version};
use tokio_util::sync::CancellationToken;

use crate::additions::istio::TranslatedKinds;
use crate::additions::mesh::{is_mesh_marked_as_running, member_selector};
use crate::additions::routing::{RoutingCaches, changes_references};
use crate::framework::cache::{Cache, CacheOptions, RECONNECT_DELAYS};
use crate::framework::context::Context;
use crate::framework::error::{ApiErrorContext, Error, is_not_found};
use crate::framework::events::Severity::Warning;
use crate::framework::meta;
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

/// The condition that `kubectl get trafficpolicies` shows. The proxies normally write it.
const ACCEPTED: &str = "Accepted";
/// The reason of a true condition [`ENFORCED`].
const IN_MESH: &str = "InMesh";
const MESSAGE_START: &str = "the policy is not enforced, because";

type PolicyCaches = [(PolicyKind, Cache<DynamicObject>); 4];

pub(crate) struct MeshPolicyController {
    context: Context,
    istio: TranslatedKinds,
    policies: PolicyCaches,
    routing: RoutingCaches,
}

impl MeshPolicyController {
    /// Creates the controller and its work queue, whose keys are the names of namespaces.
    pub(crate) fn new(context: &Context, istio: TranslatedKinds) -> (Arc<Self>, Queue<String>) {
        let queue = Queue::new();
        let caches = &context.caches;
        let policies = PolicyKind::ALL.map(|kind| (kind, Cache::new(CacheOptions::default())));
        for (_, cache) in &policies {
            queue.watches(cache, |_, new: Option<&Arc<DynamicObject>>| {
                new?.metadata.namespace.clone()
            });
        }
        let known = policies.clone();
        queue.watches(&caches.pods, move |old, new| {
            let has_changed =
                old.map(|pod| relevant_state(pod)) != new.map(|pod| relevant_state(pod));
            let namespace = meta::namespace(&new.or(old)?.metadata);
            (has_changed && has_policies(&known, namespace)).then(|| namespace.to_owned())
        });
        // A pod that has not joined matters to the mesh-wide policies too.
        let known = policies.clone();
        let namespaces = caches.namespaces.clone();
        let kinds = istio.clone();
        queue.watches(&caches.pods, move |old, new| {
            let is_relevant = has_policies(&known, ISTIO_ROOT_NAMESPACE)
                && old.into_iter().chain(new).any(|pod| has_not_joined(pod, &namespaces, &kinds));
            is_relevant.then(|| ISTIO_ROOT_NAMESPACE.to_owned())
        });
        let known = policies.clone();
        queue.watches(&caches.services, move |old, new| {
            let namespace = meta::namespace(&new.or(old)?.metadata);
            has_policies(&known, namespace).then(|| namespace.to_owned())
        });
        // Any namespace can be the last one in the mesh, which matters to the mesh-wide policies.
        let known = policies.clone();
        queue.watches(&caches.namespaces, move |old, new| {
            let name = new.or(old).map(|namespace| meta::name(&namespace.metadata));
            let names = name.into_iter().chain([ISTIO_ROOT_NAMESPACE]);
            Vec::from_iter(names.filter(|name| has_policies(&known, name)).map(str::to_owned))
        });
        let known = policies.clone();
        queue.watches(&istio.definitions, move |_, _| namespaces_with_policies(&known));
        let routing = RoutingCaches::new();
        for (kind, cache) in &routing.caches {
            let kind = *kind;
            let known = policies.clone();
            queue.watches(cache, move |old, new| match new.or(old) {
                Some(object) if changes_references(old, new) => {
                    namespaces_affected_by(kind, object, &known)
                }
                _ => BTreeSet::new(),
            });
        }
        (Arc::new(Self { context: context.clone(), istio, policies, routing }), queue)
    }

    /// Runs the watches of the policies, the routes and Istio's CRDs, until `cancel` is cancelled.
    pub(crate) async fn run_watches(
        self: Arc<Self>,
        cancel: CancellationToken,
    ) -> anyhow::Result<()> {
        let definitions = self.istio.run(self.context.client.clone(), cancel.clone());
        let policies =
            self.policies.iter().map(|(kind, cache)| self.watch_kind(*kind, cache, &cancel));
        let policies = cancel.run_until_cancelled(futures::future::join_all(policies));
        let routing = cancel.run_until_cancelled(self.routing.run(&self.context.client, &cancel));
        tokio::join!(definitions, policies, routing);
        Ok(())
    }

    /// Watches one kind of policy. A kind of Istio is watched only while Skiff translates it,
    /// because the watch of a kind that does not exist would have to poll.
    async fn watch_kind(
        &self,
        kind: PolicyKind,
        cache: &Cache<DynamicObject>,
        cancel: &CancellationToken,
    ) {
        let watch = || {
            let apis = kind.versions().iter().map(|version| self.api(kind, version, "")).collect();
            let events = watch_any_version(apis, watcher::Config::default(), RECONNECT_DELAYS);
            cache.clone().update_cache_from_watch(kind.plural(), events, cancel.clone())
        };
        let Some(definition) = kind.istio_definition() else { return watch().await };
        loop {
            self.istio.wait_until_added(&definition).await;
            tokio::select! {
                () = watch() => return,
                () = self.istio.wait_until_removed(&definition) => {}
            }
        }
    }

    fn api<K>(&self, kind: PolicyKind, version: &str, namespace: &str) -> Api<K> {
        Api::of_resource(
            self.context.client.clone(),
            kind.group(),
            version,
            kind.plural(),
            namespace,
        )
    }

    fn read_namespace(&self, name: &str) -> NamespaceContents {
        let caches = &self.context.caches;
        let deployments = caches.deployments.in_namespace(name).into_iter();
        let stateful_sets = caches.stateful_sets.in_namespace(name).into_iter();
        let daemon_sets = caches.daemon_sets.in_namespace(name).into_iter();
        let mut templates = Vec::new();
        templates.extend(deployments.filter_map(|set| Some(set.spec.as_ref()?.template.clone())));
        templates.extend(stateful_sets.filter_map(|set| Some(set.spec.as_ref()?.template.clone())));
        templates.extend(daemon_sets.filter_map(|set| Some(set.spec.as_ref()?.template.clone())));
        let is_root = name == ISTIO_ROOT_NAMESPACE;
        let mut unjoined_pods = if is_root { caches.pods.all() } else { Vec::new() };
        unjoined_pods.retain(|pod| has_not_joined(pod, &caches.namespaces, &self.istio));
        NamespaceContents {
            members: member_selector(&caches.namespaces, &self.istio, name),
            services: caches.services.in_namespace(name),
            pods: caches.pods.in_namespace(name),
            templates,
            is_mesh_used: is_root && self.is_mesh_used(),
            unjoined_pods,
        }
    }

    fn is_mesh_used(&self) -> bool {
        let namespaces = &self.context.caches.namespaces;
        is_mesh_marked_as_running(namespaces)
            || namespaces.all().iter().any(|namespace| {
                let members =
                    member_selector(namespaces, &self.istio, meta::name(&namespace.metadata));
                members.default_membership() == Membership::Wanted
            })
    }

    /// Returns `None` if the policy needs no condition. A policy for routes has the condition only
    /// while it is bypassed, because the gateway reports everything else about such a policy.
    async fn judge(
        &self,
        kind: PolicyKind,
        object: &Value,
        namespace: &NamespaceContents,
    ) -> Option<Verdict> {
        if let Some(policy) = AccessPolicy::of(kind, object) {
            return Some(judge_mesh_policy(&policy, enforcement_reason(object), namespace));
        }
        if kind != PolicyKind::TrafficPolicy || !object.get("spec").is_some_and(has_access_rule) {
            return None;
        }
        let bypass = self.routing.first_bypass(object).await?;
        Some(Verdict::not_enforced(NOT_SERVED, &bypass))
    }

    async fn ensure_status(
        &self,
        kind: PolicyKind,
        policy: &DynamicObject,
        namespace: &NamespaceContents,
    ) -> Result<(), Error> {
        let object = json!(policy);
        let verdict = self.judge(kind, &object, namespace).await;
        let Some(plan) = plan_status(kind, &object, verdict, meta::now()) else {
            return Ok(());
        };
        let metadata = &policy.metadata;
        let patch = Patch::Merge(json!({
            "metadata": {"resourceVersion": metadata.resource_version},
            "status": {"conditions": plan.conditions},
        }));
        for version in kind.versions() {
            let api = self.api::<Value>(kind, version, meta::namespace(metadata));
            let written =
                api.patch_status(meta::name(metadata), &PatchParams::default(), &patch).await;
            // Either the CRD does not serve this version, or the policy has been deleted.
            if written.as_ref().is_err_and(is_not_found) {
                continue;
            }
            let key = meta::Key::of(metadata);
            written.with_action_context(|| format!("write the status of {kind:?} {key}"))?;
            if let Some((reason, message)) = plan.warning {
                let api_version = format!("{}/{version}", kind.group());
                let regarding = meta::reference_from_metadata(
                    api_version.into(),
                    format!("{kind:?}").into(),
                    metadata,
                );
                self.context.events.record(NAME, &regarding, Warning, reason, message);
            }
            break;
        }
        Ok(())
    }
}

impl Controller for MeshPolicyController {
    type Key = String;
    const NAME: &'static str = "mesh-policies";

    async fn pass(&self, name: &String) -> Result<NextReconcile, Error> {
        self.istio.definitions.wait_until_synced().await;
        let namespace = self.read_namespace(name);
        let mut result = Ok(NextReconcile::OnChange);
        for (kind, cache) in &self.policies {
            if kind.istio_definition().is_some_and(|definition| !self.istio.contains(&definition)) {
                continue;
            }
            for policy in cache.in_namespace(name) {
                // One policy whose status cannot be written must not hold up the others.
                result = self.ensure_status(*kind, &policy, &namespace).await.and(result);
            }
        }
        result
    }
}

/// The desired content of a policy's condition [`ENFORCED`].
struct Verdict {
    is_enforced: bool,
    reason: &'static str,
    message: String,
}

impl Verdict {
    fn not_enforced(reason: &'static str, cause: &dyn Display) -> Self {
        Self { is_enforced: false, reason, message: format!("{MESSAGE_START} {cause}") }
    }
}

/// Decides whether the mesh protects all pods of a policy. `last_reason` is the reason that the
/// policy's condition has now.
fn judge_mesh_policy(
    policy: &AccessPolicy,
    last_reason: Option<&str>,
    namespace: &NamespaceContents,
) -> Verdict {
    let has_labelled_pods = namespace.members.default_membership() == Membership::Unlabelled
        && matches!(last_reason, Some(IN_MESH | UNPROTECTED_POD));
    let exempt_pods = match policy.check(namespace) {
        Ok(exempt_pods) => exempt_pods,
        // The policy's pods were labelled one by one, and none exists at the moment. The policy
        // stays enforced, because the API server then refuses a new pod that lacks the label.
        Err(Gap::NamespaceOutside(_)) if has_labelled_pods => Vec::new(),
        Err(gap) => return Verdict::not_enforced(gap.reason(), &gap),
    };
    if let Some(gap) = policy.find_unprotected_pod(namespace) {
        return Verdict::not_enforced(gap.reason(), &gap);
    }
    Verdict { is_enforced: true, reason: IN_MESH, message: describe_exempt_pods(&exempt_pods) }
}

/// The new conditions of a policy, and the reason and message of an Event about it.
struct StatusPlan {
    conditions: Vec<Value>,
    warning: Option<(&'static str, String)>,
}

/// Plans the status of one policy. Returns `None` if the status is up to date.
fn plan_status(
    kind: PolicyKind,
    object: &Value,
    verdict: Option<Verdict>,
    now: Timestamp,
) -> Option<StatusPlan> {
    let observed = status_condition(object, ENFORCED);
    let mut all = object.get("status").map_or(&[][..], conditions::of).to_vec();
    // Without a running proxy, nobody else would correct the condition `Accepted`. It is written
    // only together with a change, so that this controller never fights with a proxy.
    if verdict.as_ref().is_none_or(|verdict| verdict.is_enforced) {
        all.retain(|condition| {
            condition.type_() != ACCEPTED || !message_of(condition).starts_with(MESSAGE_START)
        });
    }
    let Some(Verdict { is_enforced, reason, message }) = verdict else {
        conditions::remove(&mut all, ENFORCED);
        return observed.is_some().then_some(StatusPlan { conditions: all, warning: None });
    };
    let has_reason = enforcement_reason(object) == Some(reason);
    if has_reason && observed.is_some_and(|observed| message_of(observed) == message) {
        return None;
    }

    let desired = |type_: &str| {
        json!({
            "type": type_, "status": conditions::status(is_enforced), "reason": reason,
            "message": message, "lastTransitionTime": skiff_api::meta::rfc3339(now),
        })
    };
    if !is_enforced && kind == PolicyKind::TrafficPolicy {
        conditions::set(&mut all, desired(ACCEPTED));
    }
    conditions::set(&mut all, desired(ENFORCED));
    let is_news = !is_enforced && !has_reason;
    Some(StatusPlan { conditions: all, warning: is_news.then_some((reason, message)) })
}

fn message_of(condition: &Value) -> &str {
    condition.get("message").and_then(Value::as_str).unwrap_or_default()
}

fn describe_exempt_pods(pods: &[String]) -> String {
    let describe = |pod| {
        format!("the policy does not protect the pods that stay outside the mesh, such as {pod}")
    };
    pods.first().map(describe).unwrap_or_default()
}

/// Returns the parts of a pod that can change and that decide whether a policy protects it.
fn relevant_state(pod: &Pod) -> impl PartialEq + '_ {
    let metadata = &pod.metadata;
    let is_ending = pods::is_terminal(pod) || meta::is_deleting(metadata);
    let has_address = pod.status.as_ref().is_some_and(|status| status.pod_ip.is_some());
    let membership = pods::condition(pod, CONDITION);
    (&metadata.labels, &metadata.annotations, is_ending, has_address, membership)
}

fn has_not_joined(pod: &Pod, namespaces: &Cache<Namespace>, istio: &TranslatedKinds) -> bool {
    let members = member_selector(namespaces, istio, meta::namespace(&pod.metadata));
    coverage::has_not_joined(members, pod)
}

/// Returns the namespaces whose policies can depend on a route, a parent or a class.
fn namespaces_affected_by(
    kind: RoutingKind,
    object: &DynamicObject,
    policies: &PolicyCaches,
) -> BTreeSet<String> {
    if !matches!(kind, RoutingKind::Ingress | RoutingKind::HttpRoute | RoutingKind::GrpcRoute) {
        return namespaces_with_policies(policies);
    }
    let namespace = meta::namespace(&object.metadata);
    BTreeSet::from_iter(has_policies(policies, namespace).then(|| namespace.to_owned()))
}

fn namespaces_with_policies(policies: &PolicyCaches) -> BTreeSet<String> {
    let all = policies.iter().flat_map(|(_, cache)| cache.all());
    all.filter_map(|policy| policy.metadata.namespace.clone()).collect()
}

fn has_policies(policies: &PolicyCaches, namespace: &str) -> bool {
    policies.iter().any(|(_, cache)| !cache.in_namespace(namespace).is_empty())
}
