//! The registry, which reads and writes objects of all kinds.
//!
//! Kubernetes has many kinds of objects, and users can add more kinds with CRDs. Clients expect
//! verbs such as `get`, `create` and `watch` to work in the same way for every kind. So the
//! registry implements each verb only once. Everything that differs between kinds, such as defaults
//! and validation rules, comes from the catalogue of kinds.
//!
//! A request on a resource becomes a [`ResourceCall`]. The call's verb selects the file in `verbs/` that
//! serves the call. Every write has the same steps: decode, default, mutate, validate, commit with
//! conditions, and retry after a conflict. Reads return the bytes that are saved in the store.

pub(crate) mod body;
mod components;
mod continue_token;
mod convert;
mod decode;
pub(crate) mod field_cache;
mod filter;
pub(crate) mod gateway;
mod key;
pub(crate) mod kind_check;
mod last_state;
mod managed;
pub(crate) mod marks;
mod review;
mod subresource;
pub(crate) mod takeover;
pub(crate) mod verbs;
mod view;

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, Response, StatusCode};
use serde_json::Value;
use skiff_api::catalogue::{FieldError, Resource};
use skiff_store::{Snapshot, Store};
use tokio_util::sync::CancellationToken;

use crate::admission::{Attributes, Chain, Operation, Recorder};
use crate::allocate::{Allocator, ClusterIpAndNodePortAllocator};
use crate::authn::Authenticator;
use crate::authz::Authorizer;
use crate::error::ApiError;
use crate::extensions::crds::{self, KindRegistry};
use crate::extensions::service_client::ServiceClient;
use crate::limits::store_quota::{ObjectChange, StoreQuota};
use crate::limits::watches::WatchLimit;
use crate::request::info::RequestInfo;
use crate::request::negotiate::Output;
use crate::request::options::QueryOptions;
use crate::request::user::UserInfo;
use crate::stored::object;
use crate::stream::Streams;

pub(crate) use convert::ApiVersionConverter;

/// Gives the fuzz tests in `crate::fuzzing` access to the registry's private parsers.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing {
    pub(crate) use super::continue_token::ContinueToken;

    /// Parses `bytes` as a patch, and applies the patch to the pod `target`.
    pub(crate) fn apply_patch_to_pod(
        headers: &http::HeaderMap,
        bytes: &[u8],
        target: serde_json::Value,
    ) -> Result<serde_json::Value, crate::error::ApiError> {
        let pods = skiff_api::catalogue::find("", "v1", "pods");
        let shape = pods.and_then(|pods| pods.behaviour.shape());
        super::verbs::patch::Patch::parse(headers, bytes, skiff_text::json::read)?
            .apply(target, shape)
    }

    /// Parses a request body into a JSON value. Also runs the search for duplicate fields, so that
    /// the fuzz tests cover that code too.
    pub(crate) fn parse_request_body(
        headers: &http::HeaderMap,
        bytes: &[u8],
    ) -> Result<serde_json::Value, crate::error::ApiError> {
        let parsed = super::body::parse(headers, bytes)?;
        parsed.source.find_field_problems(&[]);
        Ok(parsed.value)
    }
}

/// Implements the API's verbs, such as `get` and `create`, for the objects of all kinds. All
/// requests share one instance.
pub(crate) struct ObjectRegistry {
    /// The database that contains all objects.
    pub(crate) store: Store,
    /// Rejects writes when the store is too full.
    pub(crate) store_quota: StoreQuota,
    /// Limits the number of open watches of each user.
    pub(crate) watch_limit: WatchLimit,
    /// Finds out which user a token or a certificate belongs to.
    pub(crate) authenticator: Arc<Authenticator>,
    /// Decides whether a user may make a request.
    pub(crate) authorizer: Arc<Authorizer>,
    /// The plug-ins, policies and webhooks that can change or reject an object.
    pub(crate) admission: Chain,
    /// Serves the streaming subresources, such as `exec`, `log` and `proxy`.
    pub(crate) streams: Streams,
    /// The HTTP client that the API server uses to call webhooks.
    pub(crate) service_client: Arc<ServiceClient>,
    /// All kinds that the API server currently serves, both built-in and custom.
    pub(crate) kinds: Arc<KindRegistry>,
    /// Assigns cluster IPs and node ports to Services.
    pub(crate) service_allocator: ClusterIpAndNodePortAllocator,
    /// Caches the values of object fields, so that watches can evaluate field selectors quickly.
    pub(crate) field_cache: field_cache::FieldCache,
    /// Records when each recent revision was written, and by which request. `skiffctl trace` shows
    /// this information.
    pub(crate) marks: Arc<marks::RevisionRecorder>,
    /// The parsed objects that traces and open dashboards have in common.
    pub(crate) observed_objects: skiff_diagnosis::shared_objects::SharedObjects,
    /// Caches which objects each route refers to. The gateway may read only those Secrets and
    /// ConfigMaps.
    pub(crate) gateway_routes: gateway::RouteReferences,
    /// This token is cancelled when the server begins to shut down, which closes all watches.
    pub(crate) closing: CancellationToken,
}

/// An authorized request on a resource, with everything that the registry needs to serve it.
#[derive(Clone)]
pub(crate) struct ResourceCall {
    /// The request's verb, resource, namespace and object name.
    pub(crate) info: RequestInfo,
    /// The request acts as this user.
    pub(crate) user: UserInfo,
    /// The catalogue entry of the resource, in the API version that the request's path specifies.
    pub(crate) resource: &'static Resource,
    /// The catalogue entry of the same kind, in the stored API version.
    pub(crate) stored: &'static Resource,
    /// Converts custom resources between the stored version and the requested version.
    pub(crate) converter: ApiVersionConverter,
    /// The options from the URL's query, such as `dryRun` and `labelSelector`.
    pub(crate) options: QueryOptions,
    /// The format in which the client wants the response.
    pub(crate) output: Output,
    /// Whether JSON in the response is indented for a human reader.
    pub(crate) indents_json: bool,
    /// The HTTP headers of the request.
    pub(crate) headers: HeaderMap,
    /// Whether this call skips admission webhooks and admission policies. It does if they have
    /// already reviewed the request that contains the call, such as an eviction. It also does if an
    /// in-process client has marked the request with `SkipWebhooks`.
    pub(crate) reviewed: bool,
    /// Collects warnings for the client and annotations for the audit log.
    pub(crate) recorder: Arc<Recorder>,
}

/// The result of a write, before it is converted into the format that the client requested.
pub(crate) struct WriteReply {
    /// The HTTP status code of the response.
    pub(crate) code: StatusCode,
    /// The object, encoded as it is saved in the store.
    pub(crate) bytes: Bytes,
    /// The warnings that the client receives in `Warning` headers.
    pub(crate) warnings: Vec<String>,
}

/// Checks that the request's path is valid for `resource`, and returns `resource` if it is.
///
/// Fails with a 400 if the name or the namespace contains a slash, and with a 404 if the path has
/// the wrong form.
fn check_path_fits_resource(
    info: &RequestInfo,
    resource: &'static Resource,
) -> Result<&'static Resource, ApiError> {
    // A URL-encoded slash could turn a name into the store key of a different object.
    if info.name.contains('/') || info.namespace.contains('/') {
        return Err(ApiError::bad_request("a name or namespace in the path may not contain '/'"));
    }

    // Only the subresource `proxy` may be followed by more path segments.
    if !info.rest.is_empty() && info.subresource != "proxy" {
        return Err(ApiError::no_such_resource());
    }

    // The path of a cluster-scoped resource must not specify a namespace. The only exception is
    // `namespaces/NAME`, which refers to the Namespace object itself.
    let is_namespace_itself = verbs::update::is_namespace(resource) && info.name == info.namespace;
    let has_namespace = !info.namespace.is_empty() && !is_namespace_itself;
    if has_namespace && !resource.namespaced {
        return Err(ApiError::no_such_resource());
    }

    // A namespaced object cannot be identified by its name alone. Lists and watches are exempt,
    // because they can select a name in all namespaces with a field selector.
    let has_name_without_namespace = resource.namespaced && !has_namespace && !info.name.is_empty();
    if has_name_without_namespace && !matches!(info.verb, "list" | "watch") {
        return Err(ApiError::no_such_resource());
    }
    Ok(resource)
}

impl ObjectRegistry {
    /// Looks up the description of the resource that the request's path names, such as `pods`.
    /// Fails with a 404 if the API server does not serve such a resource.
    pub(crate) async fn resolve_resource(
        &self,
        info: &RequestInfo,
    ) -> Result<&'static Resource, ApiError> {
        let find_resource = || self.kinds.find(&info.api_group, &info.api_version, &info.resource);
        let mut resource = find_resource();

        // Another master may just have created the CRD of an unknown resource. So catch up with
        // the store, and search again.
        if resource.is_none()
            && let Ok(newest) = self.latest_snapshot().await
        {
            self.kinds.refresh(&newest);
            resource = find_resource();
        }

        let resource = resource.ok_or_else(ApiError::no_such_resource)?;
        check_path_fits_resource(info, resource)
    }

    /// Commits the transaction of a write request to the store.
    pub(super) async fn commit(
        &self,
        call: &ResourceCall,
        mut txn: skiff_store::Txn,
    ) -> Result<skiff_store::Committed, skiff_store::StoreError> {
        // Check that each object has the right kind for its store key, for example that only a Pod
        // is written under a pod's key. Reads return the stored bytes without such a check.
        kind_check::check_kinds_match_keys(&txn, call.stored)?;

        // The controllers and the scheduler run on the leader, and act for one Raft term. This
        // condition rejects their writes as soon as another master has become the leader.
        if let Some(term) = call.user.leader_term() {
            txn = txn.when(skiff_store::Compare::Term(term));
        }

        let committed = self.store.commit(txn).await?;

        // Remember which request caused the new revision, for `skiffctl trace`.
        if !committed.entries.is_empty() {
            self.marks.record_request(call, committed.revision);
        }

        // After a write to a CRD, reload the list of served kinds now, because the client may use
        // the CRD's kind as soon as it has the response.
        if crds::is_crd_resource(call.stored) {
            self.kinds.refresh(&self.store.snapshot());
        }
        Ok(committed)
    }

    /// Serves a request on a resource, by calling the function that implements the request's verb.
    ///
    /// A future is as large as its largest branch. The futures of most verbs are therefore boxed,
    /// so that a simple `get` does not need as much memory as an `update`.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        call: ResourceCall,
        parts: http::request::Parts,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        // Subresources, such as `pods/status`, have their own rules.
        if !call.info.subresource.is_empty() {
            return Box::pin(self.serve_subresource(call, parts, body)).await;
        }

        // Check that the resource supports the verb, and that the request fits the verb.
        let is_supported = call.resource.verbs.contains(&call.info.verb);
        let needs_name = matches!(call.info.verb, "get" | "update" | "patch" | "delete");
        if !is_supported || (needs_name && call.info.name.is_empty()) {
            return Err(ApiError::method_not_allowed());
        }
        verbs::patch::check_patch_media_type(&call)?;
        call.options.validate_for_write(call.info.verb, managed::is_server_side_apply(&call))?;

        // Some kinds, such as TokenReview, are never stored. Their responses are computed.
        if !call.resource.is_stored() {
            return Box::pin(self.serve_unstored_kind(&call, body)).await;
        }

        // Skiff has built-in replacements for some add-ons, and provides their CRDs and APIService
        // itself. Hide these objects from Helm, because Helm refuses to install a chart whose
        // objects already exist.
        self.hide_preinstalled_object_from_helm(&call).await?;

        match call.info.verb {
            "get" => self.get(&call).await,
            "list" => Box::pin(self.list(&call)).await,
            "watch" => Box::pin(self.watch(&call)).await,
            "create" => {
                let created = Box::pin(self.create(&call, body)).await?;
                view::response_to_write(&call, created).await
            }
            "update" => {
                let updated = Box::pin(self.update(&call, body)).await?;
                view::response_to_write(&call, updated).await
            }
            "patch" => {
                let patched = Box::pin(self.patch(&call, body)).await?;
                view::response_to_write(&call, patched).await
            }
            "delete" => Box::pin(self.delete(&call, body)).await,
            "deletecollection" => Box::pin(self.delete_collection(&call, body)).await,
            _ => Err(ApiError::method_not_allowed()),
        }
    }

    /// Returns the allocator of a kind, if its objects reserve values such as IP addresses.
    fn allocator_of(&self, resource: &Resource) -> Option<&dyn Allocator> {
        match (resource.group, resource.plural) {
            ("", "services") => Some(&self.service_allocator),
            _ => None,
        }
    }

    /// Returns a snapshot of the store that contains every write that any master has acknowledged.
    async fn latest_snapshot(&self) -> Result<Snapshot, ApiError> {
        Ok(self.store.snapshot_latest().await?)
    }

    /// Returns the request as admission sees it. It has the kind's stored API version, and `name`
    /// is the object's name.
    fn request_info_for_admission(call: &ResourceCall, name: &str) -> RequestInfo {
        let mut info = call.info.clone();
        call.stored.group.clone_into(&mut info.api_group);
        call.stored.version.clone_into(&mut info.api_version);
        call.stored.plural.clone_into(&mut info.resource);
        name.clone_into(&mut info.name);
        info
    }

    /// Collects everything that admission needs to know about a write. `old` is the stored object,
    /// if there is one.
    fn admission_attributes<'a>(
        &'a self,
        call: &'a ResourceCall,
        info: &'a RequestInfo,
        operation: Operation,
        old: Option<&'a Value>,
    ) -> Attributes<'a> {
        Attributes {
            info,
            resource: call.resource,
            user: &call.user,
            operation,
            old,
            dry_run: call.options.dry_run,
            options: &call.options,
            delete_options: None,
            generated_name: false,
            already_reviewed: call.reviewed,
            recorder: &call.recorder,
            objects: &self.admission.objects,
            kinds: &self.kinds,
            policy_cache: &self.admission.policy_cache,
        }
    }
}

impl ResourceCall {
    /// Returns a copy of this call that refers to the object `name`.
    fn with_name(&self, name: &str) -> Self {
        let mut call = self.clone();
        name.clone_into(&mut call.info.name);
        call
    }

    /// Returns a copy of this API request that refers to the object `name` of another built-in
    /// `resource`.
    fn with_resource_and_name(&self, resource: &'static Resource, name: &str) -> Self {
        let stored = resource.stored();
        Self {
            resource,
            stored,
            converter: self.converter.for_resource(stored),
            ..self.with_name(name)
        }
    }

    /// Adds warnings to the response of this call.
    fn record_warnings(&self, warnings: Vec<String>) {
        for warning in warnings {
            self.recorder.warn(warning);
        }
    }

    /// Describes this call's write, so that the store's size quota can allow or reject the write.
    fn describe_write_for_store_quota<'a>(
        &'a self,
        old: Option<&'a Value>,
        new: &'a Value,
    ) -> ObjectChange<'a> {
        ObjectChange {
            user: &self.user,
            resource: self.stored,
            subresource: &self.info.subresource,
            old,
            new,
        }
    }

    /// Returns the store key of the object `name`, which has this call's kind and namespace.
    fn store_key(&self, name: &str) -> String {
        key::object_key(self.stored, &self.info.namespace, name)
    }

    /// Fails with a 422 that lists the validation `errors` of `object`, unless there are none.
    fn reject_if_invalid(&self, object: &Value, errors: Vec<FieldError>) -> Result<(), ApiError> {
        if errors.is_empty() {
            return Ok(());
        }
        let name = object::meta(object, "name");
        Err(ApiError::invalid(self.resource.group, self.resource.kind, name, errors))
    }

    /// Returns the 404 error which says that the object `name` does not exist.
    fn not_found(&self, name: &str) -> ApiError {
        ApiError::not_found(self.resource.group, self.resource.plural, name)
    }

    /// Returns the 409 error which says that someone else has modified the object `name`.
    fn object_modified_error(&self, name: &str) -> ApiError {
        ApiError::modified(self.resource.group, self.resource.plural, name)
    }

    /// Returns a 409 error for the object `name`, with `why` as its explanation.
    fn conflict(&self, name: &str, why: &str) -> ApiError {
        ApiError::conflict(self.resource.group, self.resource.plural, name, why)
    }
}

/// Returns the bytes that the first write of a committed transaction has saved in the store.
fn first_written_value(committed: &skiff_store::Committed) -> Result<Bytes, ApiError> {
    match committed.entries.first() {
        Some(entry) => Ok(entry.value.clone()),
        None => Err(ApiError::internal("the store committed the write, but returned no entry")),
    }
}
