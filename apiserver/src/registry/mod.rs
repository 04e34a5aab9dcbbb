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
use crate::extensions::crds::{self, Kinds};
use crate::extensions::service_client::ServiceClient;
use crate::limits::store_quota::{Change, StoreQuota};
use crate::limits::watches::WatchLimit;
use crate::request::info::RequestInfo;
use crate::request::negotiate::Output;
use crate::request::options::Options;
use crate::request::user::UserInfo;
use crate::stored::object;
use crate::stream::Streams;

pub(crate) use body::{peek as peek_body, read as read_body, read_within as read_body_within};
pub(crate) use convert::Converter;

/// Functions for `crate::fuzzing`.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing {
    pub(crate) use super::continue_token::ContinueToken;

    /// Applies a patch to a pod.
    pub(crate) fn patch(
        headers: &http::HeaderMap,
        bytes: &[u8],
        target: serde_json::Value,
    ) -> Result<serde_json::Value, crate::error::ApiError> {
        let pods = skiff_api::catalogue::find("", "v1", "pods");
        let shape = pods.and_then(|pods| pods.behaviour.shape());
        super::verbs::patch::Patch::parse(headers, bytes, skiff_json::read)?.apply(target, shape)
    }

    /// The value of a body.
    pub(crate) fn parse(
        headers: &http::HeaderMap,
        bytes: &[u8],
    ) -> Result<serde_json::Value, crate::error::ApiError> {
        let parsed = super::body::parse(headers, bytes)?;
        parsed.source.problems(&[]);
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
    pub(crate) services: Arc<ServiceClient>,
    /// Built-in and custom kinds.
    pub(crate) kinds: Arc<Kinds>,
    pub(crate) allocator: Allocator,
    /// Cached field values, for the selectors of watches.
    pub(crate) field_cache: field_cache::FieldCache,
    /// Times and requests of recent revisions, for traces.
    pub(crate) marks: marks::Marks,
    /// Parsed references of routes, for the gateway's reads.
    pub(crate) gateway_routes: gateway::Routes,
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
    pub(crate) options: Options,
    pub(crate) output: Output,
    pub(crate) headers: HeaderMap,
    /// Whether this is a step of a request that webhooks have already reviewed.
    pub(crate) reviewed: bool,
    /// Takes warnings for the client and annotations for the audit log.
    pub(crate) recorder: Arc<Recorder>,
}

/// Result of a write, before its conversion for the client.
pub(crate) struct Reply {
    pub(crate) code: StatusCode,
    /// The stored bytes of the object.
    pub(crate) bytes: Bytes,
    /// Texts of `Warning` headers.
    pub(crate) warnings: Vec<String>,
}

/// Checks that a path fits the kind that it names, or fails with a 404.
fn check_path(
    info: &RequestInfo,
    resource: &'static Resource,
) -> Result<&'static Resource, ApiError> {
    // With an encoded slash a name could be the key of another object.
    if info.name.contains('/') || info.namespace.contains('/') {
        return Err(ApiError::bad_request("a name or namespace in the path may not contain '/'"));
    }
    // Only the path of a proxy continues after the subresource.
    if !info.rest.is_empty() && info.subresource != "proxy" {
        return Err(ApiError::no_such_resource());
    }
    // `namespaces/x` is the one cluster-scoped path that names a namespace.
    let is_itself = verbs::update::is_namespace(resource) && info.name == info.namespace;
    let names_namespace = !info.namespace.is_empty() && !is_itself;
    if names_namespace && !resource.namespaced {
        return Err(ApiError::no_such_resource());
    }
    if !resource.namespaced || names_namespace || info.name.is_empty() {
        return Ok(resource);
    }
    // The name may come from a field selector, in a request on a collection.
    if matches!(info.verb, "list" | "watch") {
        Ok(resource)
    } else {
        Err(ApiError::no_such_resource())
    }
}

impl Registry {
    /// The catalogue's entry for a path, or a 404.
    pub(crate) async fn resolve(&self, info: &RequestInfo) -> Result<&'static Resource, ApiError> {
        let find = || self.kinds.find(&info.api_group, &info.api_version, &info.resource);
        let mut found = find();
        // Another master may have the definition already.
        if found.is_none()
            && let Ok(newest) = self.latest().await
        {
            self.kinds.refresh(&newest);
            found = find();
        }
        check_path(info, found.ok_or_else(ApiError::no_such_resource)?)
    }

    /// Commits a write, unless an object is not of its key's kind. Writes that are bound
    /// to a leader's term get that as a condition.
    pub(super) async fn commit(
        &self,
        call: &Call,
        mut txn: skiff_store::Txn,
    ) -> Result<skiff_store::Committed, skiff_store::StoreError> {
        kind_check::check(&txn, call.stored)?;
        if let Some(term) = call.user.term() {
            txn = txn.when(skiff_store::Compare::Term(term));
        }
        let committed = self.store.commit(txn).await?;
        if !committed.entries.is_empty() {
            self.marks.note_request(call, committed.revision);
        }
        if crds::is_definition(call.stored) {
            // A client may use the kind as soon as it has the answer.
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
        if !call.info.subresource.is_empty() {
            return Box::pin(self.serve_subresource(call, parts, body)).await;
        }
        let on_one = matches!(call.info.verb, "get" | "update" | "patch" | "delete");
        if !call.resource.verbs.contains(&call.info.verb) || (on_one && call.info.name.is_empty()) {
            return Err(ApiError::method_not_allowed());
        }
        verbs::patch::check_type(&call)?;
        call.options.check(call.info.verb, managed::is_apply(&call))?;
        if !call.resource.is_stored() {
            return Box::pin(self.review(&call, body)).await;
        }
        self.hide_stand_in(&call).await?;
        match call.info.verb {
            "get" => self.get(&call).await,
            "list" => Box::pin(self.list(&call)).await,
            "watch" => Box::pin(self.watch(&call)).await,
            "create" => view::reply(&call, Box::pin(self.create(&call, body)).await?).await,
            "update" => view::reply(&call, Box::pin(self.update(&call, body)).await?).await,
            "patch" => view::reply(&call, Box::pin(self.patch(&call, body)).await?).await,
            "delete" => Box::pin(self.delete(&call, body)).await,
            "deletecollection" => Box::pin(self.delete_collection(&call, body)).await,
            _ => Err(ApiError::method_not_allowed()),
        }
    }

    /// The newest state, with all writes that any member has acknowledged.
    async fn latest(&self) -> Result<Snapshot, ApiError> {
        Ok(self.store.snapshot_latest().await?)
    }

    /// The request info for admission, with the stored version and the final name.
    fn admission_info(call: &Call, name: &str) -> RequestInfo {
        let mut info = call.info.clone();
        call.stored.group.clone_into(&mut info.api_group);
        call.stored.version.clone_into(&mut info.api_version);
        call.stored.plural.clone_into(&mut info.resource);
        name.clone_into(&mut info.name);
        info
    }

    fn attributes<'a>(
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
            reviewed: call.reviewed,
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
    fn with_object(&self, resource: &'static Resource, name: &str) -> Self {
        let stored = resource.stored();
        Self { resource, stored, converter: self.converter.of(stored), ..self.with_name(name) }
    }

    fn warn(&self, warnings: Vec<String>) {
        warnings.into_iter().for_each(|warning| self.recorder.warn(warning));
    }

    /// The write of this call, for the store's quota.
    fn change<'a>(&'a self, old: Option<&'a Value>, new: &'a Value) -> Change<'a> {
        Change {
            user: &self.user,
            resource: self.stored,
            subresource: &self.info.subresource,
            old,
            new,
        }
    }

    fn key(&self, name: &str) -> String {
        key::object(self.stored, &self.info.namespace, name)
    }

    /// Fails with a 422 if validation has found `errors` in `object`.
    fn refuse_invalid(&self, object: &Value, errors: Vec<FieldError>) -> Result<(), ApiError> {
        if errors.is_empty() {
            return Ok(());
        }
        let name = object::meta(object, "name");
        Err(ApiError::invalid(self.resource.group, self.resource.kind, name, errors))
    }

    fn not_found(&self, name: &str) -> ApiError {
        ApiError::not_found(self.resource.group, self.resource.plural, name)
    }

    fn modified(&self, name: &str) -> ApiError {
        ApiError::modified(self.resource.group, self.resource.plural, name)
    }

    fn conflict(&self, name: &str, why: &str) -> ApiError {
        ApiError::conflict(self.resource.group, self.resource.plural, name, why)
    }
}

/// The stored bytes of a transaction's first write.
fn written(committed: &skiff_store::Committed) -> Result<Bytes, ApiError> {
    let entry = committed.entries.first();
    Ok(entry.ok_or_else(|| ApiError::internal("the write left no entry"))?.value.clone())
}
