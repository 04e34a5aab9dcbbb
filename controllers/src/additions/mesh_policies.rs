//! Mesh policy controller, which reports whether the mesh enforces each access policy.
//!
//! The controller reads the policies, pods, Services and workloads of a namespace. It writes a
//! condition of each policy, and records an Event when a policy stops being enforced. The mesh
//! proxies cannot do this, because they run only while the mesh has members.

use std::collections::BTreeSet;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{DynamicObject, Patch, PatchParams};
use kube::runtime::watcher;
use serde_json::{Value, json};
use skiff_api::conditions::{self, Condition as _};
use skiff_api::mesh::coverage::{Gap, NamespaceContents};
use skiff_api::mesh::policy::{AccessPolicy, PolicyKind, status_condition};
use skiff_api::mesh::{ENFORCED, ISTIO_ROOT_NAMESPACE, Membership, NAME};
use skiff_client::{Api, watch_any_version};
use tokio_util::sync::CancellationToken;

use crate::additions::istio::TranslatedKinds;
use crate::additions::mesh::{is_mesh_marked_as_running, member_selector};
use crate::framework::cache::{Cache, CacheOptions, RECONNECT_DELAYS};
use crate::framework::context::Context;
use crate::framework::error::{ApiErrorContext, Error, is_not_found};
use crate::framework::events::Severity::Warning;
use crate::framework::meta;
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

/// The condition that `kubectl get trafficpolicies` shows. The mesh proxies normally write it.
const ACCEPTED: &str = "Accepted";
const MESSAGE_START: &str = "the policy is not enforced, because";

type PolicyCaches = [(PolicyKind, Cache<DynamicObject>); 4];

pub(crate) struct MeshPolicyController {
    context: Context,
    istio: TranslatedKinds,
    policies: PolicyCaches,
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
        queue.watches(&istio.definitions, move |_, _| {
            let all = known.iter().flat_map(|(_, cache)| cache.all());
            BTreeSet::from_iter(all.filter_map(|policy| policy.metadata.namespace.clone()))
        });
        (Arc::new(Self { context: context.clone(), istio, policies }), queue)
    }

    /// Runs the watches of the policies and of Istio's CRDs, until `cancel` is cancelled.
    pub(crate) async fn run_watches(
        self: Arc<Self>,
        cancel: CancellationToken,
    ) -> anyhow::Result<()> {
        let definitions = self.istio.run(self.context.client.clone(), cancel.clone());
        let policies =
            self.policies.iter().map(|(kind, cache)| self.watch_kind(*kind, cache, &cancel));
        let policies = cancel.run_until_cancelled(futures::future::join_all(policies));
        tokio::join!(definitions, policies);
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
            self.istio.wait_until(&definition, true).await;
            tokio::select! {
                () = watch() => return,
                () = self.istio.wait_until(&definition, false) => {}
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
        NamespaceContents {
            members: member_selector(&caches.namespaces, &self.istio, name),
            services: caches.services.in_namespace(name),
            pods: caches.pods.in_namespace(name),
            templates,
            is_mesh_used: name == ISTIO_ROOT_NAMESPACE && self.is_mesh_used(),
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

    async fn ensure_status(
        &self,
        kind: PolicyKind,
        policy: &DynamicObject,
        namespace: &NamespaceContents,
    ) -> Result<(), Error> {
        let Some(plan) = plan_status(kind, &json!(policy), namespace, meta::now()) else {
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

/// The new conditions of a policy, and the reason and message of an Event about it.
struct StatusPlan {
    conditions: Vec<Value>,
    warning: Option<(&'static str, String)>,
}

/// Plans the status of one policy. Returns `None` if the status is up to date.
fn plan_status(
    kind: PolicyKind,
    object: &Value,
    namespace: &NamespaceContents,
    now: Timestamp,
) -> Option<StatusPlan> {
    let observed = status_condition(object, ENFORCED);
    let coverage = AccessPolicy::of(kind, object).map(|policy| policy.check(namespace));
    // The policy's pods were labelled one by one, and none exists at the moment. The policy stays
    // enforced, because the API server then refuses a new pod that lacks the label.
    let is_between_pods = matches!(coverage, Some(Err(Gap::NamespaceOutside(_))))
        && namespace.members.default_membership() == Membership::Unlabelled
        && observed.is_some_and(|observed| observed.status() == "True");
    if is_between_pods {
        return None;
    }
    let (is_enforced, reason, message) = match &coverage {
        Some(Err(gap)) => (false, gap.reason(), format!("{MESSAGE_START} {gap}")),
        Some(Ok(exempt_pods)) => (true, "InMesh", describe_exempt_pods(exempt_pods)),
        None => (true, "InMesh", String::new()),
    };
    let desired = |type_| {
        json!({
            "type": type_, "status": conditions::status(is_enforced), "reason": reason,
            "message": message, "lastTransitionTime": skiff_api::meta::rfc3339(now),
        })
    };
    let has =
        |field, text: &str| observed.and_then(|old| old.get(field)).is_some_and(|old| old == text);
    let is_current = match coverage {
        Some(_) => has("reason", reason) && has("message", &message),
        None => observed.is_none(),
    };
    if is_current {
        return None;
    }

    let mut all = object.get("status").map_or(&[][..], conditions::of).to_vec();
    // Without a running mesh proxy, nobody else would correct the condition `Accepted`. It is
    // written only together with a change, so that this controller never fights with a proxy.
    let is_own = |condition: &Value| {
        let message = condition.get("message").and_then(Value::as_str);
        message.is_some_and(|message| message.starts_with(MESSAGE_START))
    };
    all.retain(|condition| !(is_enforced && condition.type_() == ACCEPTED && is_own(condition)));
    if !is_enforced && kind == PolicyKind::TrafficPolicy {
        conditions::set(&mut all, desired(ACCEPTED));
    }
    match coverage {
        Some(_) => conditions::set(&mut all, desired(ENFORCED)),
        None => conditions::remove(&mut all, ENFORCED),
    }
    let is_news = !is_enforced && !has("reason", reason);
    Some(StatusPlan { conditions: all, warning: is_news.then(|| (reason, message.clone())) })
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
    (&metadata.labels, &metadata.annotations, pods::is_terminal(pod), meta::is_deleting(metadata))
}

fn has_policies(policies: &PolicyCaches, namespace: &str) -> bool {
    policies.iter().any(|(_, cache)| !cache.in_namespace(namespace).is_empty())
}
