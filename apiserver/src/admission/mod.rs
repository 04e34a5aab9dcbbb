//! Admission: the step after authorization that changes or rejects the object of a request.
//!
//! A create or update request passes through all plug-ins twice, in the order of `PLUGINS`. First
//! `Plugin::mutate` edits the object. Then the object is validated by the rules of its kind. After
//! that, `Plugin::validate` may reject the final object. In both phases, the admission policies
//! (`cel_policy`) and the webhooks (`webhook`) run after the plug-ins. Policies and webhooks also
//! review requests that store no object, such as `kubectl exec`; see [`Chain::review`].
//!
//! To add a plug-in:
//!
//! 1. Write a file in `plugins/` with a unit struct and its `impl Plugin`:
//!    `mutate`, `validate` or both. `namespace_lifecycle.rs` is a short example.
//! 2. Add its `mod` line there, and the struct to `PLUGINS`.
//!
//! Plug-ins have no state. [`Attributes`] gives them the request, the stored objects, RBAC, and a
//! way to warn the client. A plug-in that decides about access must read typed objects; see the
//! module `typed`.
//!
//! ResourceQuota is not in `PLUGINS`, because quotas are checked as part of the store transaction
//! that writes the object; see `plugins::resource_quota`.

pub(crate) mod cel_policy;
pub(crate) mod conditions;
mod configurations;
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
use crate::authz::typed::PodSettings;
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
pub(crate) use recorder::Recorder;
use reinvocation::MutatingAdmissionState;

/// The plug-ins in the order in which they run.
static PLUGINS: &[&dyn Plugin] = &[
    &plugins::namespace_lifecycle::NamespaceLifecycle,
    &plugins::node_restriction::NodeRestriction,
    &plugins::gateway::restriction::GatewayRestriction,
    &plugins::pod_cidrs::UniquePodCidrs,
    &plugins::service_account::ServiceAccount,
    &plugins::pod_security::PodSecurity,
    &plugins::external_ips::DenyExternalIpsOfAccounts,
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
    &plugins::rbac_escalation::PreventRbacEscalation,
    &cel_policy::ParamAccess,
    &plugins::storage::PersistentVolumeClaimResize,
    &plugins::pem_fields::PemFields,
    &plugins::dns_settings::DnsSettings,
    &plugins::mesh_policies::MeshPolicies,
    &plugins::gateway::route_policies::RoutePolicies,
    // The plug-ins that only warn run last, so that a rejected request gets no warnings about its
    // object.
    &plugins::warnings::ObjectWarnings,
    &plugins::gateway::route_warnings::RouteWarnings,
];

/// An admission plug-in, which can change or reject the object of a request.
trait Plugin: Sync {
    /// Whether this admission plug-in needs running controllers. If it does, an API server that
    /// runs alone for tests skips the plug-in.
    fn needs_controllers(&self) -> bool {
        false
    }

    /// Edits the object that a request creates or updates.
    fn mutate(&self, _request: &Attributes<'_>, _object: &mut Value) -> Result<(), ApiError> {
        Ok(())
    }

    /// Checks the final object, and returns an error to reject the request. For a deletion,
    /// `_object` is the stored object.
    fn validate(&self, _request: &Attributes<'_>, _object: &Value) -> Result<(), ApiError> {
        Ok(())
    }
}

/// The operation that a request performs on an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    /// The request creates a new object.
    Create,
    /// The request changes an object with PUT or PATCH.
    Update,
    /// The request deletes an object.
    Delete,
    /// The request opens a stream, as `kubectl exec` does.
    Connect,
}

impl Operation {
    /// Returns the operation's name as it appears in webhook rules and in an `AdmissionReview`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

/// An API request as the admission plug-ins see it, together with read access to the cluster's
/// objects and permissions.
pub(crate) struct Attributes<'a> {
    /// The request's resource, subresource, namespace and object name. The group and version are
    /// those of the stored kind. If the server generates the object's name, this field already
    /// contains the generated name.
    pub info: &'a RequestInfo,
    /// The catalogue entry of the resource in the request's URL. Its API version may differ from
    /// the version in which the kind is stored.
    pub resource: &'static Resource,
    /// The user who sends the request.
    pub user: &'a UserInfo,
    /// Whether the request creates, updates, deletes or connects to the object.
    pub operation: Operation,
    /// The object as it is currently stored, if the request is an update or a deletion.
    pub old: Option<&'a Value>,
    /// Whether the request is a dry run, which stores nothing.
    pub dry_run: bool,
    /// Whether the server has generated the object's name from `metadata.generateName`.
    pub(crate) generated_name: bool,
    /// Whether policies and webhooks skip this request. They skip an internal step of another
    /// request, which they have already reviewed. They also skip a request that an in-process
    /// client has marked with `SkipWebhooks`.
    pub(crate) already_reviewed: bool,
    /// The options from the query string of the request's URL.
    pub(crate) options: &'a QueryOptions,
    /// The request's `DeleteOptions`, if the request is a deletion.
    pub(crate) delete_options: Option<&'a DeleteOptions>,
    /// Collects warnings for the client and annotations for the audit log.
    pub recorder: &'a Recorder,
    /// Read access to all objects in the store.
    pub(crate) objects: &'a Objects,
    /// The kinds that the API server serves, both built-in and custom.
    pub(crate) kinds: &'a KindRegistry,
    /// The cached RBAC roles and bindings, for checks of the user's permissions.
    pub(crate) policy_cache: &'a Arc<PolicyCache>,
}

impl Attributes<'_> {
    /// Whether the request is for `resource` in the API group `group`. The subresource must match
    /// too, so `pods` does not match a request for `pods/status`.
    fn is_for(&self, group: &str, resource: &str) -> bool {
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        self.info.api_group == group
            && self.info.resource == resource
            && self.info.subresource == subresource
    }

    fn creates(&self, group: &str, resource: &str) -> bool {
        self.operation == Operation::Create && self.is_for(group, resource)
    }

    /// Returns the object's namespace. If the object is itself a Namespace, returns the object's
    /// name.
    pub(crate) fn namespace(&self) -> &str {
        let is_namespace = self.info.api_group.is_empty() && self.info.resource == "namespaces";
        if is_namespace { &self.info.name } else { &self.info.namespace }
    }

    /// Whether the request creates or updates any object.
    fn is_write(&self) -> bool {
        matches!(self.operation, Operation::Create | Operation::Update)
    }

    /// Builds the error 403 Forbidden for this request, with `why` as the explanation.
    fn forbidden(&self, why: impl AsRef<str>) -> ApiError {
        ApiError::forbidden(
            &self.info.api_group,
            &self.info.resource,
            &self.info.name,
            why.as_ref(),
        )
    }

    /// Builds the error 422 Invalid for the request's object from a list of field errors.
    fn invalid(&self, errors: Vec<FieldError>) -> ApiError {
        ApiError::invalid(&self.info.api_group, self.resource.kind, &self.info.name, errors)
    }

    /// Returns the error 403 Forbidden with the explanation `why`, unless `is_allowed` is true.
    fn reject_request_unless_allowed(
        &self,
        is_allowed: bool,
        why: impl FnOnce() -> String,
    ) -> Result<(), ApiError> {
        if is_allowed { Ok(()) } else { Err(self.forbidden(why())) }
    }

    /// Whether the user has the given permission. Plug-ins use this for additional permissions that
    /// authorization has not checked, such as `approve` on a signer.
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

/// How long the creation of a pod waits for the pod's ServiceAccount to exist. In a new namespace,
/// a controller needs a moment to create the default ServiceAccount.
const SERVICE_ACCOUNT_WAIT: Duration = Duration::from_millis(1000);

/// The admission chain, which runs the plug-ins, admission policies and webhooks for each request.
pub(crate) struct Chain {
    pub(crate) objects: Objects,
    pub(crate) policy_cache: Arc<PolicyCache>,
    /// Locks that make creations run one at a time in a namespace that has a ResourceQuota. The
    /// quota itself is checked when the object is committed to the store.
    pub(crate) quota_locks: plugins::resource_quota::QuotaLocks,
    /// Validating plug-ins that the configuration turns on.
    optional_plugins: Vec<&'static dyn Plugin>,
    /// The admission plug-in that warns about `hostPath` volumes in a lab (a simulated cluster on
    /// one computer). It runs after all other plug-ins, and is not set in other clusters.
    lab_plugin: OnceLock<&'static dyn Plugin>,
    mode: ServerMode,
    policies: cel_policy::AdmissionPolicies,
    webhooks: webhook::Webhooks,
}

impl Chain {
    /// Creates an admission chain. The plug-ins read stored objects from `objects` and permissions
    /// from `policy_cache`. Webhooks are called through `services`.
    pub(crate) fn new(
        objects: Objects,
        policy_cache: Arc<PolicyCache>,
        services: Arc<ServiceClient>,
    ) -> Self {
        let policies = cel_policy::AdmissionPolicies::new(conversion::WebhookConversions(
            Arc::clone(&services),
        ));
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

    /// Enables the optional admission plug-ins that `config` turns on. `mode` says whether the API
    /// server is part of a cluster or runs alone for tests. If it runs alone, the plug-ins that
    /// need controllers are skipped.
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

    pub(crate) fn enable_warnings_about_host_paths(&self) {
        self.lab_plugin.get_or_init(|| &plugins::lab_host_paths::LabHostPaths);
    }

    /// Lets every plug-in, mutating policy and mutating webhook edit the object.
    ///
    /// Returns `true` if a policy or a webhook has changed the object. The caller must then restore
    /// the fields that clients are not allowed to set.
    pub(crate) async fn mutate(
        &self,
        request: &Attributes<'_>,
        object: &mut Value,
    ) -> Result<bool, ApiError> {
        if request.creates("", "pods") && self.mode == ServerMode::Cluster {
            self.await_service_account(&request.info.namespace, object).await;
        }
        let mut rounds = MutatingAdmissionState::default();
        self.run_mutating_admission_once(request, object, &mut rounds).await?;
        if rounds.has_changed_object() {
            // A policy or a webhook has changed the object. Run the mutating phase of admission a
            // second time, so that the plug-ins see these changes.
            rounds.begin_second_mutation_run();
            self.run_mutating_admission_once(request, object, &mut rounds).await?;
            // Certificate signers trust the requester that a CertificateSigningRequest records. Set
            // the requester again, in case a webhook has changed it.
            plugins::certificates::CertificateRequester.mutate(request, object)?;
        }
        // This plug-in runs last, because it needs the pod's final labels.
        plugins::affinity_keys::AffinityKeys.mutate(request, object)?;
        Ok(rounds.has_changed_object())
    }

    async fn run_mutating_admission_once(
        &self,
        request: &Attributes<'_>,
        object: &mut Value,
        rounds: &mut MutatingAdmissionState,
    ) -> Result<(), ApiError> {
        self.enabled_plugins().try_for_each(|plugin| plugin.mutate(request, object))?;
        self.policies.mutate_object(request, object, &mut rounds.policies).await?;
        self.webhooks.mutate(request, Some(object), &mut rounds.webhooks).await
    }

    /// Lets every plug-in, policy and webhook check the final object and reject the request. For a
    /// deletion, `object` is the stored object, and the mutating webhooks are called here too.
    pub(crate) async fn validate(
        &self,
        request: &Attributes<'_>,
        object: &Value,
    ) -> Result<(), ApiError> {
        plugins::rbac_escalation::wait_for_newest_roles(request).await?;
        self.check(request, object)?;
        if self.mode == ServerMode::Standalone && request.creates("", "resourcequotas") {
            request.recorder.warn(
                "unlike envtest, --api-only enforces quotas; make sure that \
                 the objects of your tests fit into this ResourceQuota",
            );
        }
        if request.operation != Operation::Delete {
            self.policies.validate(request, Some(object)).await?;
            return self.webhooks.validate(request, Some(object)).await;
        }
        self.webhooks
            .mutate(request, None, &mut MutatingAdmissionState::default().webhooks)
            .await?;
        self.policies.validate(request, None).await?;
        self.webhooks.validate(request, None).await
    }

    /// Lets every plug-in check the object and reject the request. Policies and webhooks do not
    /// run.
    pub(crate) fn check(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        self.enabled_plugins().try_for_each(|plugin| plugin.validate(request, object))
    }

    fn enabled_plugins(&self) -> impl Iterator<Item = &&'static dyn Plugin> {
        let all = self.optional_plugins.iter().chain(PLUGINS).chain(self.lab_plugin.get());
        all.filter(|plugin| self.mode == ServerMode::Cluster || !plugin.needs_controllers())
    }

    /// Runs the policies and webhooks on an object that the client sends but the server does not
    /// store. Examples are a Binding, a TokenReview and the options of `kubectl exec`.
    ///
    /// Returns the object with the changes that the policies and webhooks have made.
    pub(crate) async fn review(
        &self,
        request: &Attributes<'_>,
        mut object: Value,
    ) -> Result<Value, ApiError> {
        let mut rounds = MutatingAdmissionState::default();
        loop {
            self.policies.mutate_object(request, &mut object, &mut rounds.policies).await?;
            self.webhooks.mutate(request, Some(&mut object), &mut rounds.webhooks).await?;
            if !rounds.has_changed_object() || rounds.webhooks.is_second_round {
                break;
            }
            rounds.begin_second_mutation_run();
        }
        self.policies.validate(request, Some(&object)).await?;
        self.webhooks.validate(request, Some(&object)).await?;
        Ok(object)
    }

    /// Waits briefly if the pod's ServiceAccount does not exist yet. In a new namespace, a
    /// controller may be about to create it. If the ServiceAccount is still missing afterwards, the
    /// ServiceAccount plug-in rejects the pod.
    async fn await_service_account(&self, namespace: &str, pod: &Value) {
        // The plug-ins reject a pod that cannot be decoded.
        let Some(settings) = PodSettings::of(pod) else { return };
        let name = plugins::service_account::service_account_name(&settings);
        let exists = || self.objects.entry("", "serviceaccounts", namespace, name).is_some();
        if exists() || self.objects.entry("", "namespaces", "", namespace).is_none() {
            return;
        }
        let deadline = skiff_util::clock::after(tokio::time::Instant::now(), SERVICE_ACCOUNT_WAIT);
        while !exists() && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

/// Iterates over the containers in the field `list` of the pod's spec, such as `initContainers`.
///
/// A missing field is not created. A new `null` would count as a change of the pod, and webhooks
/// would then be called again.
fn containers_mut<'a>(pod: &'a mut Value, list: &str) -> impl Iterator<Item = &'a mut Value> {
    pod.place(&["spec"]).get_mut(list).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Returns the list in the field `key` of `object`, and first creates the list if it is missing.
/// Returns `None` if the field has another type. Validation rejects such an object later.
fn get_or_create_list<'a>(object: &'a mut Value, key: &str) -> Option<&'a mut Vec<Value>> {
    let slot = object.as_object_mut()?.entry(key).or_insert(Value::Null);
    if slot.is_null() {
        *slot = Value::Array(Vec::new());
    }
    slot.as_array_mut()
}

#[cfg(test)]
mod tests;
