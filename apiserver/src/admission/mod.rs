//! Admission plug-ins: complete or refuse a request after authorization.
//!
//! A create or an update passes all plug-ins twice, in the order of `PLUGINS`.
//! First `Plugin::mutate` edits the object. Then, after the validation of its
//! kind, `Plugin::validate` may refuse it in its final form. Admission policies
//! (`cel_policy`) and webhooks (`webhook`) follow the plug-ins each time. They also
//! review requests that write no object, such as `kubectl exec`; see [`Chain::review`].
//!
//! To add a plug-in:
//!
//! 1. Write a file in `plugins/` with a unit struct and its `impl Plugin`:
//!    `mutate`, `validate` or both. `namespace_lifecycle.rs` is a short example.
//! 2. Add its `mod` line there, and the struct to `PLUGINS`.
//!
//! Plug-ins have no state. [`Attributes`] gives them the request, the stored
//! objects, RBAC, and a way to warn the client. A plug-in that decides access reads
//! typed objects; see `typed`.
//!
//! ResourceQuota is not in the list, because it is part of the commit; see
//! `plugins::resource_quota`.

pub(crate) mod cel_policy;
pub(crate) mod conditions;
mod conversion;
mod expressions;
pub(crate) mod matching;
pub(crate) mod plugins;
mod recorder;
mod reinvocation;
pub(crate) mod review;
mod typed;
pub(crate) mod webhook;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde_json::Value;
use skiff_api::catalogue::{FieldError, Resource};
use skiff_api::untyped::Place as _;

use crate::authz::policy_cache::PolicyCache;
use crate::authz::{self, Decision};
use crate::config::ServerMode;
use crate::error::ApiError;
use crate::extensions::crds::KindRegistry;
use crate::extensions::service_client::ServiceClient;
use crate::request::info::RequestInfo;
use crate::request::options::{DeleteOptions, QueryOptions};
use crate::request::user::UserInfo;
use crate::stored::Objects;

pub(crate) use plugins::node_restriction::check_pod_belongs_to_node;
pub use recorder::Recorder;
use reinvocation::MutationRounds;

/// The plug-ins in the order in which they run.
static PLUGINS: &[&dyn Plugin] = &[
    &plugins::namespace_lifecycle::NamespaceLifecycle,
    &plugins::node_restriction::NodeRestriction,
    &plugins::gateway::restriction::GatewayRestriction,
    &plugins::pod_cidrs::UniquePodCidrs,
    &plugins::service_account::ServiceAccount,
    &plugins::pod_security::PodSecurity,
    &plugins::priority::Priority,
    &plugins::pod_defaults::DefaultTolerationSeconds,
    &plugins::pod_defaults::TaintNodesByCondition,
    &plugins::storage::DefaultStorageClass,
    &plugins::storage::StorageObjectInUseProtection,
    &plugins::endpoint_topology::EndpointTopology,
    &plugins::device_admin_access::DeviceAdminAccess,
    &plugins::runtime_class::RuntimeClass,
    &plugins::pod_topology::PodTopologyLabels,
    &plugins::gateway::ingress_class::DefaultIngressClass,
    &plugins::certificates::CertificateRequester,
    &plugins::limit_ranger::LimitRanger,
    &plugins::certificates::CertificateApproval,
    &plugins::rbac_escalation::RbacEscalation,
    &cel_policy::ParamAccess,
    &plugins::storage::PersistentVolumeClaimResize,
    &plugins::pem_fields::PemFields,
    &plugins::dns_settings::DnsSettings,
    // Last, so that a refused request gets no warnings about the object.
    &plugins::warnings::ObjectWarnings,
    &plugins::gateway::route_warnings::RouteWarnings,
];

/// One admission step.
trait Plugin: Sync {
    /// Whether the step makes sense only in a cluster with controllers.
    fn needs_controllers(&self) -> bool {
        false
    }

    /// Edits the object that a request creates or updates.
    fn mutate(&self, _request: &Attributes<'_>, _object: &mut Value) -> Result<(), ApiError> {
        Ok(())
    }

    /// Refuses the object in its final form; for a deletion the stored one.
    fn validate(&self, _request: &Attributes<'_>, _object: &Value) -> Result<(), ApiError> {
        Ok(())
    }
}

/// Kind of access to an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// A new object.
    Create,
    /// A change by PUT or PATCH.
    Update,
    /// A deletion.
    Delete,
    /// A stream such as exec.
    Connect,
}

impl Operation {
    /// The name in rules and reviews.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

/// One request as plug-ins see it, and what they may look up for it.
pub struct Attributes<'a> {
    /// Resource, subresource, namespace and name, in the group and version of the
    /// stored kind. The name is final, even if the server generated it.
    pub info: &'a RequestInfo,
    /// The catalogue's entry for the path of the request, which may name another
    /// version than the stored one.
    pub resource: &'static Resource,
    /// The user who sends the request.
    pub user: &'a UserInfo,
    /// Kind of access.
    pub operation: Operation,
    /// The stored object, for an update or a deletion.
    pub old: Option<&'a Value>,
    /// Whether nothing will be written.
    pub dry_run: bool,
    /// Whether the server has generated the name.
    pub(crate) generated_name: bool,
    /// Whether this is a step of a request that webhooks have already reviewed.
    pub(crate) already_reviewed: bool,
    /// Options in the query.
    pub(crate) options: &'a QueryOptions,
    /// Options of a deletion.
    pub(crate) delete_options: Option<&'a DeleteOptions>,
    /// Takes warnings for the client and annotations for the audit log.
    pub recorder: &'a Recorder,
    /// The stored objects.
    pub(crate) objects: &'a Objects,
    /// Built-in and custom kinds.
    pub(crate) kinds: &'a KindRegistry,
    /// Roles and bindings.
    pub(crate) policy_cache: &'a Arc<PolicyCache>,
}

impl Attributes<'_> {
    /// Whether the request is for this resource of this group, subresource
    /// included (`pods`, `pods/status`).
    fn is_for(&self, group: &str, resource: &str) -> bool {
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        self.info.api_group == group
            && self.info.resource == resource
            && self.info.subresource == subresource
    }

    fn creates(&self, group: &str, resource: &str) -> bool {
        self.operation == Operation::Create && self.is_for(group, resource)
    }

    /// The namespace of the object; for a namespace its own name.
    pub(crate) fn namespace(&self) -> &str {
        let is_namespace = self.info.api_group.is_empty() && self.info.resource == "namespaces";
        if is_namespace { &self.info.name } else { &self.info.namespace }
    }

    /// Whether the request creates or updates any object.
    fn is_write(&self) -> bool {
        matches!(self.operation, Operation::Create | Operation::Update)
    }

    /// A 403 error for this request.
    fn forbidden(&self, why: impl AsRef<str>) -> ApiError {
        ApiError::forbidden(
            &self.info.api_group,
            &self.info.resource,
            &self.info.name,
            why.as_ref(),
        )
    }

    fn invalid(&self, errors: Vec<FieldError>) -> ApiError {
        ApiError::invalid(&self.info.api_group, self.resource.kind, &self.info.name, errors)
    }

    /// Forbids the request with the reason `why`, unless `is_allowed`.
    fn forbid_unless(
        &self,
        is_allowed: bool,
        why: impl FnOnce() -> String,
    ) -> Result<(), ApiError> {
        if is_allowed { Ok(()) } else { Err(self.forbidden(why())) }
    }

    /// Whether the user has a permission beyond that for the request itself, such
    /// as `approve` on a signer.
    fn user_has_permission(
        &self,
        verb: &str,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> bool {
        self.user_has_subresource_permission(verb, group, (resource, ""), namespace, name)
    }

    /// Whether the user may forward the ports of all pods in the request's namespace.
    pub(crate) fn may_forward_ports(&self) -> bool {
        self.user_has_subresource_permission(
            "create",
            "",
            ("pods", "portforward"),
            &self.info.namespace,
            "",
        )
    }

    fn user_has_subresource_permission(
        &self,
        verb: &str,
        group: &str,
        (resource, subresource): (&str, &str),
        namespace: &str,
        name: &str,
    ) -> bool {
        let permission = authz::Attributes {
            user: self.user,
            verb,
            group,
            version: "*",
            resource,
            subresource,
            namespace,
            name,
            node: "",
            path: "",
            resource_request: true,
        };
        matches!(self.policy_cache.decide(&permission), Decision::Allow(_))
    }
}

/// Time that the creation of a pod waits for its namespace's ServiceAccount,
/// which a controller creates right after the namespace.
const SERVICE_ACCOUNT_WAIT: Duration = Duration::from_millis(1000);

/// Runs the plug-ins and webhooks over requests.
pub struct Chain {
    pub(crate) objects: Objects,
    pub(crate) policy_cache: Arc<PolicyCache>,
    /// Serialize creations under quota, which is part of the commit.
    pub(crate) quota_locks: plugins::resource_quota::QuotaLocks,
    /// Validating plug-ins that the configuration turns on.
    optional_plugins: Vec<&'static dyn Plugin>,
    /// The last plug-in, set only in labs.
    lab_plugin: OnceLock<&'static dyn Plugin>,
    mode: ServerMode,
    policies: cel_policy::Policies,
    webhooks: webhook::Webhooks,
}

impl Chain {
    /// A chain whose plug-ins look up `objects` and `policy_cache`. Webhooks are called
    /// through `services`.
    pub(crate) fn new(
        objects: Objects,
        policy_cache: Arc<PolicyCache>,
        services: Arc<ServiceClient>,
    ) -> Self {
        let policies =
            cel_policy::Policies::new(conversion::WebhookConversions(Arc::clone(&services)));
        let webhooks = webhook::Webhooks::new(services);
        Self {
            objects,
            policy_cache,
            quota_locks: Default::default(),
            optional_plugins: Vec::new(),
            lab_plugin: OnceLock::new(),
            mode: ServerMode::Cluster,
            policies,
            webhooks,
        }
    }

    /// Selects the plug-ins of `config` and `mode`.
    pub(crate) fn with_optional_plugins(
        mut self,
        config: &crate::Config,
        mode: ServerMode,
    ) -> Self {
        self.mode = mode;
        if config.deny_service_external_ips {
            self.optional_plugins.push(&plugins::external_ips::DenyServiceExternalIps);
        }
        self
    }

    pub(crate) fn add_lab_plugin(&self) {
        self.lab_plugin.get_or_init(|| &plugins::lab_host_paths::LabHostPaths);
    }

    /// Lets every plug-in and webhook edit the object. Returns whether a webhook has
    /// changed it, so that the caller must restore the fields that clients cannot set.
    pub async fn mutate(
        &self,
        request: &Attributes<'_>,
        object: &mut Value,
    ) -> Result<bool, ApiError> {
        if request.creates("", "pods") && self.mode == ServerMode::Cluster {
            self.await_service_account(&request.info.namespace, object).await;
        }
        let mut rounds = MutationRounds::default();
        self.run_mutation_round(request, object, &mut rounds).await?;
        if rounds.has_changed_object() {
            // The plug-ins have not seen the changes yet.
            rounds.begin_second_round();
            self.run_mutation_round(request, object, &mut rounds).await?;
            // Signers trust the requester, so no webhook has the last word on it.
            plugins::certificates::CertificateRequester.mutate(request, object)?;
        }
        // Last, because it needs the pod's final labels.
        plugins::affinity_keys::AffinityKeys.mutate(request, object)?;
        Ok(rounds.has_changed_object())
    }

    async fn run_mutation_round(
        &self,
        request: &Attributes<'_>,
        object: &mut Value,
        rounds: &mut MutationRounds,
    ) -> Result<(), ApiError> {
        self.enabled_plugins().try_for_each(|plugin| plugin.mutate(request, object))?;
        self.policies.mutate(request, object, &mut rounds.policies).await?;
        self.webhooks.mutate(request, Some(object), &mut rounds.webhooks).await
    }

    /// Lets every plug-in and webhook refuse the object in its final form; for a deletion
    /// the stored one.
    pub async fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        plugins::rbac_escalation::wait_for_newest_roles(request).await?;
        self.check(request, object)?;
        if self.mode == ServerMode::Standalone && request.creates("", "resourcequotas") {
            request.recorder.warn("unlike envtest, --api-only enforces quotas; make fixtures fit");
        }
        if request.operation != Operation::Delete {
            self.policies.validate(request, Some(object)).await?;
            return self.webhooks.validate(request, Some(object)).await;
        }
        self.webhooks.mutate(request, None, &mut MutationRounds::default().webhooks).await?;
        self.policies.validate(request, None).await?;
        self.webhooks.validate(request, None).await
    }

    /// Lets every plug-in refuse the object, without webhooks.
    pub fn check(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        self.enabled_plugins().try_for_each(|plugin| plugin.validate(request, object))
    }

    fn enabled_plugins(&self) -> impl Iterator<Item = &&'static dyn Plugin> {
        let all = self.optional_plugins.iter().chain(PLUGINS).chain(self.lab_plugin.get());
        all.filter(|plugin| self.mode == ServerMode::Cluster || !plugin.needs_controllers())
    }

    /// Lets the webhooks edit and refuse an object that is only sent: a Binding, a
    /// review, or the options of a stream. Returns it with their changes.
    pub async fn review(
        &self,
        request: &Attributes<'_>,
        mut object: Value,
    ) -> Result<Value, ApiError> {
        let mut rounds = MutationRounds::default();
        loop {
            self.policies.mutate(request, &mut object, &mut rounds.policies).await?;
            self.webhooks.mutate(request, Some(&mut object), &mut rounds.webhooks).await?;
            if !rounds.has_changed_object() || rounds.webhooks.is_second_round {
                break;
            }
            rounds.begin_second_round();
        }
        self.policies.validate(request, Some(&object)).await?;
        self.webhooks.validate(request, Some(&object)).await?;
        Ok(object)
    }

    /// Waits a moment for a pod's missing ServiceAccount: a controller may be
    /// about to create it in a new namespace. The plug-in ServiceAccount refuses
    /// the pod if it is still missing.
    async fn await_service_account(&self, namespace: &str, pod: &Value) {
        let name = plugins::service_account::service_account_name(pod);
        let exists = || self.objects.entry("", "serviceaccounts", namespace, name).is_some();
        if exists() || self.objects.entry("", "namespaces", "", namespace).is_none() {
            return;
        }
        let deadline = skiff_clock::after(tokio::time::Instant::now(), SERVICE_ACCOUNT_WAIT);
        while !exists() && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

/// One list of a pod's containers. An absent list stays absent: a `null` would count as a
/// change, for which webhooks are called again.
fn containers_mut<'a>(pod: &'a mut Value, list: &str) -> impl Iterator<Item = &'a mut Value> {
    pod.place(&["spec"]).get_mut(list).and_then(Value::as_array_mut).into_iter().flatten()
}

/// The list at `key` in `object`, created if absent. `None` if another type is
/// there, which validation refuses.
fn get_or_create_list<'a>(object: &'a mut Value, key: &str) -> Option<&'a mut Vec<Value>> {
    let slot = object.as_object_mut()?.entry(key).or_insert(Value::Null);
    if slot.is_null() {
        *slot = Value::Array(Vec::new());
    }
    slot.as_array_mut()
}

#[cfg(test)]
mod tests;
