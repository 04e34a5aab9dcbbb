//! The registry: reads and writes objects of all kinds.
//!
//! The registry is generic over the catalogue of kinds. A request on a resource
//! becomes a [`Call`], and its verb selects the file in `verbs/` that serves it. Every write has
//! the same steps: decode, default, mutate, validate, commit with conditions, and retry
//! after a conflict. Reads return the stored bytes.

mod body;
mod components;
mod continue_token;
mod convert;
mod decode;
pub(crate) mod field_cache;
mod filter;
pub(crate) mod gateway;
mod key;
pub(crate) mod kind_check;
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
use crate::allocate::Allocator;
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

pub(crate) use body::{
    read as read_body, read_with_reservation as read_body_within, try_parse_any_format as peek_body,
};
pub(crate) use convert::Converter;

/// Functions for `crate::fuzzing`.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing {
    pub(crate) use super::continue_token::ContinueToken;

    /// Applies a patch to a pod.
    pub(crate) fn apply_patch_to_pod(
        headers: &http::HeaderMap,
        bytes: &[u8],
        target: serde_json::Value,
    ) -> Result<serde_json::Value, crate::error::ApiError> {
        let pods = skiff_api::catalogue::find("", "v1", "pods");
        let shape = pods.and_then(|pods| pods.behaviour.shape());
        super::verbs::patch::Patch::parse(headers, bytes, skiff_json::read)?.apply(target, shape)
    }

    /// The value of a body.
    pub(crate) fn parse_request_body(
        headers: &http::HeaderMap,
        bytes: &[u8],
    ) -> Result<serde_json::Value, crate::error::ApiError> {
        let parsed = super::body::parse(headers, bytes)?;
        parsed.source.find_field_problems(&[]);
        Ok(parsed.value)
    }
}

/// The registry and everything that it uses.
pub(crate) struct Registry {
    pub(crate) store: Store,
    pub(crate) store_quota: StoreQuota,
    pub(crate) watch_limit: WatchLimit,
    pub(crate) authenticator: Arc<Authenticator>,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) admission: Chain,
    pub(crate) streams: Streams,
    /// The way to webhooks.
    pub(crate) service_client: Arc<ServiceClient>,
    /// Built-in and custom kinds.
    pub(crate) kinds: Arc<KindRegistry>,
    pub(crate) allocator: Allocator,
    /// Cached field values, for the selectors of watches.
    pub(crate) field_cache: field_cache::FieldCache,
    /// Times and requests of recent revisions, for traces.
    pub(crate) marks: marks::RevisionRecorder,
    /// Parsed references of routes, for the gateway's reads.
    pub(crate) gateway_routes: gateway::RouteReferences,
    /// Ends watches at shutdown.
    pub(crate) closing: CancellationToken,
}

/// One request on one resource.
#[derive(Clone)]
pub(crate) struct Call {
    pub(crate) info: RequestInfo,
    pub(crate) user: UserInfo,
    /// The catalogue's entry for the path.
    pub(crate) resource: &'static Resource,
    /// The catalogue's entry for the stored version of the kind.
    pub(crate) stored: &'static Resource,
    pub(crate) converter: Converter,
    pub(crate) options: QueryOptions,
    pub(crate) output: Output,
    pub(crate) headers: HeaderMap,
    /// Whether this is a step of a request that webhooks have already reviewed.
    pub(crate) reviewed: bool,
    /// Takes warnings for the client and annotations for the audit log.
    pub(crate) recorder: Arc<Recorder>,
}

/// Result of a write, before its conversion for the client.
pub(crate) struct WriteReply {
    pub(crate) code: StatusCode,
    /// The stored bytes of the object.
    pub(crate) bytes: Bytes,
    /// Texts of `Warning` headers.
    pub(crate) warnings: Vec<String>,
}

/// Checks that a path fits the kind that it names, or fails with a 404.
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

impl Registry {
    /// The catalogue's entry for a path, or a 404.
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

    /// Commits a write, unless an object is not of its key's kind. Writes that are bound
    /// to a leader's term get that as a condition.
    pub(super) async fn commit(
        &self,
        call: &Call,
        mut txn: skiff_store::Txn,
    ) -> Result<skiff_store::Committed, skiff_store::StoreError> {
        // Reads return the stored bytes unchecked, so each object must have the kind that its
        // key specifies.
        kind_check::check_written_kinds(&txn, call.stored)?;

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

        // A client that writes a CRD may use the CRD's kind as soon as it has the response.
        if crds::is_crd_resource(call.stored) {
            self.kinds.refresh(&self.store.snapshot());
        }
        Ok(committed)
    }

    /// Serves a request on a resource. Verbs are boxed, so that none pays for the size of another.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        call: Call,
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

        // Helm does not install over an existing object, so it must not see the CRDs and the
        // APIService that Skiff provides in place of add-ons.
        self.hide_stand_in_from_helm(&call).await?;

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

    /// The newest state, with all writes that any member has acknowledged.
    async fn latest_snapshot(&self) -> Result<Snapshot, ApiError> {
        Ok(self.store.snapshot_latest().await?)
    }

    /// The request info for admission, with the stored version and the final name.
    fn request_info_for_admission(call: &Call, name: &str) -> RequestInfo {
        let mut info = call.info.clone();
        call.stored.group.clone_into(&mut info.api_group);
        call.stored.version.clone_into(&mut info.api_version);
        call.stored.plural.clone_into(&mut info.resource);
        name.clone_into(&mut info.name);
        info
    }

    fn admission_attributes<'a>(
        &'a self,
        call: &'a Call,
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

impl Call {
    /// The same call for one object.
    fn with_name(&self, name: &str) -> Self {
        let mut call = self.clone();
        name.clone_into(&mut call.info.name);
        call
    }

    /// The same call for an object of another built-in kind.
    fn with_resource_and_name(&self, resource: &'static Resource, name: &str) -> Self {
        let stored = resource.stored();
        Self {
            resource,
            stored,
            converter: self.converter.for_resource(stored),
            ..self.with_name(name)
        }
    }

    fn record_warnings(&self, warnings: Vec<String>) {
        for warning in warnings {
            self.recorder.warn(warning);
        }
    }

    /// The write of this call, for the store's quota.
    fn change_for_store_quota<'a>(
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

    fn store_key(&self, name: &str) -> String {
        key::object_key(self.stored, &self.info.namespace, name)
    }

    /// Fails with a 422 if validation has found `errors` in `object`.
    fn reject_if_invalid(&self, object: &Value, errors: Vec<FieldError>) -> Result<(), ApiError> {
        if errors.is_empty() {
            return Ok(());
        }
        let name = object::meta(object, "name");
        Err(ApiError::invalid(self.resource.group, self.resource.kind, name, errors))
    }

    fn not_found(&self, name: &str) -> ApiError {
        ApiError::not_found(self.resource.group, self.resource.plural, name)
    }

    fn object_modified_error(&self, name: &str) -> ApiError {
        ApiError::modified(self.resource.group, self.resource.plural, name)
    }

    fn conflict(&self, name: &str, why: &str) -> ApiError {
        ApiError::conflict(self.resource.group, self.resource.plural, name, why)
    }
}

/// The stored bytes of a transaction's first write.
fn first_written_value(committed: &skiff_store::Committed) -> Result<Bytes, ApiError> {
    let entry = committed.entries.first();
    Ok(entry.ok_or_else(|| ApiError::internal("the write left no entry"))?.value.clone())
}
