//! Deletes objects. An object is removed at once, after a grace period, or after its last finalizer
//! has been removed.
//!
//! `plan_delete` decides what to do, based on the object and the request's options. The rest of
//! this file commits that decision.
//!
//! There are two differences from Kubernetes. The query parameters are obeyed even if the request
//! has a body. An empty `preconditions.uid` counts as no precondition.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use http::{Response, StatusCode};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use skiff_api::catalogue::Resource;
use skiff_api::conditions;
use skiff_api::pod::is_terminal_phase;
use skiff_api::untyped::Place as _;
use skiff_store::{Compare, Entry, Key, Snapshot, StoreError, Txn, Write};

use super::read::ListPage;
use super::update::{check_uid, is_namespace, is_ready_for_removal};
use crate::admission::{Attributes, Operation};
use crate::error::ApiError;
use crate::registry::{ObjectRegistry, ResourceCall, body, last_state, takeover, view};
use crate::request::options::{DeleteOptions, PropagationPolicy};
use crate::stored::object;

/// The deletion of a collection deletes this many objects concurrently. Concurrent deletions can
/// share a commit in the store.
const CONCURRENT_DELETIONS: usize = 64;

/// The finalizer that represents the propagation policy `Orphan`.
const ORPHAN_FINALIZER: &str = "orphan";
/// The finalizer that represents the propagation policy `Foreground`.
const FOREGROUND_FINALIZER: &str = "foregroundDeletion";

/// The effect that a delete request has on the stored object.
#[derive(Debug, PartialEq)]
pub(crate) enum DeletionPlan {
    /// The object is removed now.
    Remove,
    /// The object is not removed yet. This version of the object is stored instead. It normally has
    /// a deletion timestamp.
    Mark(Value),
    /// The object is already terminating, and the request changes nothing.
    Pending,
}

impl ObjectRegistry {
    /// Handles a DELETE request for one object.
    pub(crate) async fn delete(
        &self,
        call: &ResourceCall,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let options = &read_delete_options(call, body).await?;
        let name = call.info.name.as_str();
        if let Some(warning) = orphan_warning(call, options) {
            call.recorder.warn(warning);
        }
        let (still_exists, bytes) = self.delete_object(call, name, options).await?;
        let removed = object::decode(&bytes).ok();
        if removed.is_some() && (still_exists || call.resource.returns_deleted) {
            let bytes = call.converter.convert_bytes(bytes).await?;
            return view::ResponseFormat::from_call(call).object_response(StatusCode::OK, &bytes);
        }
        let removed = removed.unwrap_or_default();
        let details = json!({
            "name": name,
            "group": call.resource.group,
            "kind": call.resource.plural,
            "uid": object::meta(&removed, "uid"),
        });
        view::response_in_requested_encoding(call, StatusCode::OK, &success_status(details))
    }

    /// Handles a DELETE request for a collection, which deletes all objects that match the
    /// request's selectors.
    pub(crate) async fn delete_collection(
        &self,
        call: &ResourceCall,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        if call.resource.namespaced && call.info.namespace.is_empty() {
            return Err(ApiError::method_not_allowed());
        }
        let options = read_delete_options(call, body).await?;
        let ListPage { entries, mut meta } = self.read_list_page(call).await?;
        let results: Vec<Option<Bytes>> = futures::stream::iter(entries)
            .map(|entry| {
                let call = &call;
                let options = &options;
                async move {
                    let name = entry.key.rsplit('/').next().unwrap_or_default();
                    let object_call = call.with_name(name);
                    match self.delete_object(&object_call, name, options).await {
                        Ok((_, bytes)) => Ok(Some(bytes)),
                        Err(error) if error.code == StatusCode::NOT_FOUND => Ok(None),
                        Err(other) => Err(other),
                    }
                }
            })
            .buffered(CONCURRENT_DELETIONS)
            .try_collect()
            .await?;
        let items = results.into_iter().flatten().collect();
        let items = call.converter.convert_list_to_request_version(items).await?;
        meta.revision = self.store.revision().0;
        view::ResponseFormat::from_call(call).list_response(items, &meta)
    }

    /// Deletes one object. Returns a `bool` and the bytes of the object's last state. The `bool` is
    /// true if the object still exists, for example because it has finalizers.
    pub(crate) async fn delete_object(
        &self,
        call: &ResourceCall,
        name: &str,
        options: &DeleteOptions,
    ) -> Result<(bool, Bytes), ApiError> {
        let key: Key = Arc::from(call.store_key(name));
        // Only the first attempt may use this master's local state, which can be stale. Updates
        // follow the same rule. The loop needs no limit: each further attempt means that another
        // write succeeded, and the request's timeout stops the loop.
        let mut use_latest = false;
        loop {
            let snapshot =
                if use_latest { self.latest_snapshot().await? } else { self.store.snapshot() };
            match self.try_delete_object(call, &key, &snapshot, name, options).await {
                Ok(DeleteOutcome::Removed(bytes)) => return Ok((false, bytes)),
                Ok(DeleteOutcome::Marked(bytes)) => return Ok((true, bytes)),
                Ok(DeleteOutcome::Pending(bytes)) if use_latest => return Ok((true, bytes)),
                Err(refused) if use_latest => return Err(refused),
                Err(refused)
                    if refused.by_webhook && self.has_latest_version(&snapshot, &key).await? =>
                {
                    return Err(refused);
                }
                Ok(DeleteOutcome::Failed(error)) => return Err(error),
                Ok(DeleteOutcome::Pending(_) | DeleteOutcome::Conflict) | Err(_) => {
                    use_latest = true
                }
            }
        }
    }

    async fn try_delete_object(
        &self,
        call: &ResourceCall,
        key: &Key,
        snapshot: &Snapshot,
        name: &str,
        options: &DeleteOptions,
    ) -> Result<DeleteOutcome, ApiError> {
        let entry = snapshot.get(key).ok_or_else(|| call.not_found(name))?;
        let Some(old) = object::decode_for_deletion(&entry) else {
            return self.delete_unparsable_object(call, &entry, name, options).await;
        };
        let old = call.converter.convert_value(old).await?;
        let wanted_uid = options.uid.as_deref().unwrap_or_default();
        check_uid(call, name, wanted_uid, object::meta(&old, "uid"))?;
        if let Some(wanted) = &options.resource_version
            && *wanted != entry.modified.to_string()
        {
            let why = format!(
                "Precondition failed: ResourceVersion in precondition: {wanted}, ResourceVersion \
                 in object meta: {}",
                entry.modified
            );
            return Err(call.conflict(name, &why));
        }
        let info = Self::request_info_for_admission(call, name);
        let dry_run = options.dry_run || call.options.dry_run;
        let attributes = Attributes {
            dry_run,
            delete_options: Some(options),
            ..self.admission_attributes(call, &info, Operation::Delete, Some(&old))
        };
        self.admission.validate(&attributes, &old).await?;

        let mut txn = Txn::default().when(Compare::Unchanged(key.clone(), entry.modified));
        let plan = match takeover::crd_to_keep_after_helm_delete(call, &old) {
            Some(stand_in) => DeletionPlan::Mark(stand_in),
            None => plan_delete(call.stored, &old, options, Timestamp::now()),
        };
        match plan {
            DeletionPlan::Pending => return Ok(DeleteOutcome::Pending(entry.value.clone())),
            DeletionPlan::Remove if dry_run => {
                let now = Timestamp::now();
                let state = last_state::at_time(call.stored, &entry.value, entry.modified, now);
                return Ok(DeleteOutcome::Removed(state));
            }
            DeletionPlan::Mark(marked) if dry_run => {
                let revision = entry.modified.to_string();
                let bytes = object::encode(call.stored, &marked, &revision)?.0;
                return Ok(DeleteOutcome::Marked(bytes));
            }
            DeletionPlan::Remove => {
                txn.writes.push(Write::Delete(key.clone()));
                if let Some(allocator) = self.allocator_of(call.stored) {
                    allocator.plan_removal(snapshot, &old).add_to(&mut txn);
                }
            }
            DeletionPlan::Mark(mut marked) => {
                if let Some(condition) = &options.condition {
                    let status_conditions = conditions::of_mut(marked.place(&["status"]));
                    conditions::set_last(status_conditions, condition.clone());
                }
                txn.writes.push(Write::Put(
                    key.clone(),
                    call.converter.encode_in_storage_version(&marked).await?,
                ));
            }
        }
        Ok(match self.commit(call, txn).await {
            Ok(committed) => match committed.entries.first() {
                Some(marked) => DeleteOutcome::Marked(marked.value.clone()),
                None => DeleteOutcome::Removed(last_state::of_removed_object(
                    call.stored,
                    &entry.value,
                    committed.revision,
                    &self.marks,
                )),
            },
            Err(StoreError::Conflict { .. }) => DeleteOutcome::Conflict,
            Err(other) => DeleteOutcome::Failed(other.into()),
        })
    }

    /// Deletes a stored object that cannot be parsed. The object is removed at once, because its
    /// finalizers and its grace period are unknown.
    async fn delete_unparsable_object(
        &self,
        call: &ResourceCall,
        entry: &Entry,
        name: &str,
        options: &DeleteOptions,
    ) -> Result<DeleteOutcome, ApiError> {
        if options.uid.is_some() || options.resource_version.is_some() {
            let why = "the stored object cannot be read, so the preconditions cannot be checked; \
                 delete the object without preconditions";
            return Err(call.conflict(name, why));
        }
        let info = Self::request_info_for_admission(call, name);
        let attributes = Attributes {
            dry_run: options.dry_run,
            delete_options: Some(options),
            ..self.admission_attributes(call, &info, Operation::Delete, None)
        };
        self.admission.validate(&attributes, &Value::Null).await?;
        if options.dry_run || call.options.dry_run {
            return Ok(DeleteOutcome::Removed(entry.value.clone()));
        }
        let mut txn = Txn::default().when(Compare::Unchanged(entry.key.clone(), entry.modified));
        txn.writes.push(Write::Delete(entry.key.clone()));
        if let Some(allocator) = self.allocator_of(call.stored) {
            let owner = format!("{}/{name}", call.info.namespace);
            allocator.plan_release_by_owner(&self.store.snapshot(), &owner).add_to(&mut txn);
        }
        tracing::warn!(key = %entry.key, "deleting an object that cannot be read");
        Ok(match self.commit(call, txn).await {
            Ok(_) => DeleteOutcome::Removed(entry.value.clone()),
            Err(StoreError::Conflict { .. }) => DeleteOutcome::Conflict,
            Err(other) => DeleteOutcome::Failed(other.into()),
        })
    }
}

/// Returns a warning if a Job is deleted without a propagation policy, because the Job's pods are
/// then kept.
fn orphan_warning(call: &ResourceCall, options: &DeleteOptions) -> Option<&'static str> {
    let orphans_by_default =
        call.stored.orphans && options.policy.is_none() && call.stored.plural == "jobs";
    orphans_by_default.then_some(
        "child pods are preserved by default when jobs are deleted; set \
         propagationPolicy=Background to remove them or set propagationPolicy=Orphan to suppress \
         this warning",
    )
}

/// The result of one attempt to delete an object.
enum DeleteOutcome {
    /// The object was removed. The value is the object's last stored state.
    Removed(Bytes),
    /// The object got a deletion timestamp, but is not removed yet.
    Marked(Bytes),
    /// The object was already terminating, so nothing was written.
    Pending(Bytes),
    /// A concurrent write changed the object first.
    Conflict,
    /// The store could not commit the deletion.
    Failed(ApiError),
}

async fn read_delete_options(call: &ResourceCall, body: Body) -> Result<DeleteOptions, ApiError> {
    let bytes = body::read(body).await?;
    let sent =
        if bytes.is_empty() { Value::Null } else { body::parse(&call.headers, &bytes)?.value };
    DeleteOptions::from_query_and_body(&call.options, &sent)
}

/// Decides whether a delete request removes `object` now, marks it as terminating, or changes
/// nothing.
pub(crate) fn plan_delete(
    resource: &Resource,
    object: &Value,
    options: &DeleteOptions,
    now: Timestamp,
) -> DeletionPlan {
    let mut marked = object.clone();
    if !object::is_deleting(object) {
        resource.behaviour.prepare_delete(&mut marked, &object::timestamp(now));
    }
    let has_policy_finalizer = || {
        let finalizers = object::finalizers(object);
        finalizers.iter().any(|name| *name == ORPHAN_FINALIZER || *name == FOREGROUND_FINALIZER)
    };
    let is_event = resource.group.is_empty() && resource.plural == "events";
    let policy = if is_event {
        // Always delete Events with the policy `Background`. The other propagation policies add a
        // finalizer that the garbage collector must remove, but the garbage collector ignores
        // Events.
        Some(PropagationPolicy::Background)
    } else if options.policy.is_none() && resource.orphans && !has_policy_finalizer() {
        Some(PropagationPolicy::Orphan)
    } else {
        options.policy
    };
    let has_finalizers = set_propagation_policy_finalizers(&mut marked, policy);
    let is_terminating = object::is_deleting(object);
    if is_namespace(resource) {
        marked.put(&["status", "phase"], json!("Terminating"));
        if !is_terminating {
            marked.put(&["metadata", "deletionTimestamp"], json!(object::timestamp(now)));
        }
    } else if !is_terminating {
        set_deletion_timestamp(
            &mut marked,
            now,
            grace_seconds(resource, object, options.grace_period_seconds),
        );
    } else if let Some(current @ 1..) = object["metadata"]["deletionGracePeriodSeconds"].as_i64() {
        // During the grace period, another delete request has an effect only if it sets a shorter
        // grace period.
        let requested =
            options.grace_period_seconds.map(|seconds| if seconds < 0 { 1 } else { seconds });
        let Some(grace) = requested.filter(|seconds| *seconds < current) else {
            return DeletionPlan::Pending;
        };
        let requested_at = deletion_requested_at(object).unwrap_or(now);
        if now.duration_since(requested_at) > SignedDuration::from_secs(grace) {
            // This request shortens the pod's grace period, and the new period has already passed.
            // Keep a period of one second, so that the pod is not removed before its node has
            // stopped it. The exception is a forced deletion, which has a period of 0.
            set_deletion_timestamp(&mut marked, now, 0);
            marked.put(&["metadata", "deletionGracePeriodSeconds"], json!(grace.min(1)));
        } else {
            set_deletion_timestamp(&mut marked, requested_at, grace);
        }
    }
    if !has_finalizers && is_ready_for_removal(resource, &marked) {
        return DeletionPlan::Remove;
    }
    if marked == *object { DeletionPlan::Pending } else { DeletionPlan::Mark(marked) }
}

/// Returns when the deletion of an object was first requested.
fn deletion_requested_at(object: &Value) -> Option<Timestamp> {
    let deadline: Timestamp = object::meta(object, "deletionTimestamp").parse().ok()?;
    let grace = object["metadata"]["deletionGracePeriodSeconds"].as_i64()?;
    deadline.checked_sub(SignedDuration::from_secs(grace)).ok()
}

/// Marks an object as terminating, with a grace period of `grace` seconds from `requested_at`.
pub(crate) fn set_deletion_timestamp(object: &mut Value, requested_at: Timestamp, grace: i64) {
    // If adding the grace period overflows the timestamp, the deletion timestamp is the time of the
    // request.
    let deadline =
        requested_at.checked_add(SignedDuration::from_secs(grace)).unwrap_or(requested_at);
    let is_first = !object::is_deleting(object);
    let metadata = object.place(&["metadata"]);
    metadata.put(&["deletionTimestamp"], json!(object::timestamp(deadline)));
    metadata.put(&["deletionGracePeriodSeconds"], json!(grace));
    if let Some(generation) = metadata["generation"].as_i64()
        && generation > 0
        && is_first
    {
        metadata.put(&["generation"], json!(generation + 1));
    }
}

/// Returns the grace period of a deletion in seconds. Only an unfinished pod that has a node can
/// have a grace period. For all other objects, it is 0.
fn grace_seconds(resource: &Resource, object: &Value, requested: Option<i64>) -> i64 {
    if !(resource.group.is_empty() && resource.plural == "pods") {
        return 0;
    }
    let spec = &object["spec"];
    let scheduled = spec["nodeName"].as_str().is_some_and(|node| !node.is_empty());
    let finished = object["status"]["phase"].as_str().is_some_and(is_terminal_phase);
    if !scheduled || finished {
        return 0;
    }
    let seconds =
        requested.or_else(|| spec["terminationGracePeriodSeconds"].as_i64()).unwrap_or(30);
    // As in Kubernetes, a negative grace period means one second. This is the shortest period that
    // does not force the deletion.
    if seconds < 0 { 1 } else { seconds }
}

/// Updates the object's finalizers to represent the propagation policy. Returns whether the object
/// has any finalizers afterwards.
fn set_propagation_policy_finalizers(
    object: &mut Value,
    policy: Option<PropagationPolicy>,
) -> bool {
    let mut finalizers: Vec<String> =
        object::finalizers(object).into_iter().map(str::to_owned).collect();
    let before = finalizers.clone();
    if let Some(policy) = policy {
        finalizers.retain(|f| f != ORPHAN_FINALIZER && f != FOREGROUND_FINALIZER);
        match policy {
            PropagationPolicy::Orphan => finalizers.push(ORPHAN_FINALIZER.to_owned()),
            PropagationPolicy::Foreground => finalizers.push(FOREGROUND_FINALIZER.to_owned()),
            PropagationPolicy::Background => {}
        }
    }
    let has_finalizers = !finalizers.is_empty();
    if finalizers != before {
        if has_finalizers {
            object.put(&["metadata", "finalizers"], json!(finalizers));
        } else if let Some(metadata) = object.place(&["metadata"]).as_object_mut() {
            metadata.remove("finalizers");
        }
    }
    has_finalizers
}

/// Builds a `Status` object that reports success, with `details` if that value is an object.
pub(crate) fn success_status(details: Value) -> Value {
    let mut status =
        json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success"});
    if details.is_object() {
        status.put(&["details"], details);
    }
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod_on_node(node: &str, phase: &str) -> Value {
        json!({
            "metadata": {"name": "p", "uid": "u"},
            "spec": {"nodeName": node, "terminationGracePeriodSeconds": 20},
            "status": {"phase": phase},
        })
    }

    #[test]
    fn only_running_pods_have_a_grace_period() {
        let pods = skiff_api::catalogue::find("", "v1", "pods").unwrap();
        let now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let with_grace =
            |grace| DeleteOptions { grace_period_seconds: grace, ..DeleteOptions::default() };
        let cases = [
            ("unscheduled", pod_on_node("", "Pending"), with_grace(None), None),
            ("finished", pod_on_node("n", "Succeeded"), with_grace(Some(9)), None),
            ("forced", pod_on_node("n", "Running"), with_grace(Some(0)), None),
            (
                "own period",
                pod_on_node("n", "Running"),
                with_grace(None),
                Some((20, "2026-01-01T00:00:20Z")),
            ),
            (
                "asked period",
                pod_on_node("n", "Running"),
                with_grace(Some(5)),
                Some((5, "2026-01-01T00:00:05Z")),
            ),
            (
                "negative period",
                pod_on_node("n", "Running"),
                with_grace(Some(-1)),
                Some((1, "2026-01-01T00:00:01Z")),
            ),
        ];
        for (name, pod, options, expected) in cases {
            match (plan_delete(pods, &pod, &options, now), expected) {
                (DeletionPlan::Remove, None) => {}
                (DeletionPlan::Mark(marked), Some((grace, deadline))) => {
                    assert_eq!(marked["metadata"]["deletionGracePeriodSeconds"], grace, "{name}");
                    assert_eq!(marked["metadata"]["deletionTimestamp"], deadline, "{name}");
                }
                (plan, _) => panic!("{name}: {plan:?}"),
            }
        }
    }

    #[test]
    fn second_deletions_only_shorten_the_grace_period() {
        let pods = skiff_api::catalogue::find("", "v1", "pods").unwrap();
        let now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let with_grace =
            |grace| DeleteOptions { grace_period_seconds: Some(grace), ..DeleteOptions::default() };
        let DeletionPlan::Mark(marked) =
            plan_delete(pods, &pod_on_node("n", "Running"), &with_grace(10), now)
        else {
            panic!()
        };
        assert_eq!(plan_delete(pods, &marked, &with_grace(30), now), DeletionPlan::Pending);
        let mut ended = marked.clone();
        ended["status"]["phase"] = json!("Succeeded");
        ended["spec"]["terminationGracePeriodSeconds"] = json!(1);
        for (name, marked) in [("running", &marked), ("ended", &ended)] {
            let again = plan_delete(pods, marked, &DeleteOptions::default(), now);
            assert_eq!(again, DeletionPlan::Pending, "{name}: without a period nothing changes");
        }
        assert_eq!(plan_delete(pods, &marked, &with_grace(0), now), DeletionPlan::Remove);
        let DeletionPlan::Mark(shorter) = plan_delete(pods, &marked, &with_grace(3), now) else {
            panic!()
        };
        assert_eq!(shorter["metadata"]["deletionTimestamp"], "2026-01-01T00:00:03Z");
        assert_eq!(plan_delete(pods, &ended, &with_grace(30), now), DeletionPlan::Pending);
        let later = "2026-01-01T00:00:07Z".parse().unwrap();
        let DeletionPlan::Mark(over) = plan_delete(pods, &marked, &with_grace(3), later) else {
            panic!()
        };
        assert_eq!(over["metadata"]["deletionTimestamp"], "2026-01-01T00:00:07Z");
        assert_eq!(over["metadata"]["deletionGracePeriodSeconds"], 1);
    }

    #[test]
    fn policies_become_finalizers() {
        let deployments = skiff_api::catalogue::find("apps", "v1", "deployments").unwrap();
        let now = Timestamp::UNIX_EPOCH;
        let plan = |object: &Value, policy| {
            plan_delete(
                deployments,
                object,
                &DeleteOptions { policy, ..DeleteOptions::default() },
                now,
            )
        };
        let plain = json!({"metadata": {"name": "d", "generation": 4}});
        assert_eq!(plan(&plain, None), DeletionPlan::Remove);
        assert_eq!(plan(&plain, Some(PropagationPolicy::Background)), DeletionPlan::Remove);
        for (policy, finalizer) in [
            (PropagationPolicy::Orphan, ORPHAN_FINALIZER),
            (PropagationPolicy::Foreground, FOREGROUND_FINALIZER),
        ] {
            let DeletionPlan::Mark(marked) = plan(&plain, Some(policy)) else {
                panic!("{policy:?}")
            };
            assert_eq!(marked["metadata"]["finalizers"], json!([finalizer]));
            assert_eq!(marked["metadata"]["deletionGracePeriodSeconds"], 0);
            assert_eq!(marked["metadata"]["generation"], 5);
            // A later deletion with the policy `Background` removes the finalizer.
            assert_eq!(plan(&marked, Some(PropagationPolicy::Background)), DeletionPlan::Remove);
        }
        let events = skiff_api::catalogue::find("events.k8s.io", "v1", "events").unwrap().stored();
        let options = DeleteOptions {
            policy: Some(PropagationPolicy::Foreground),
            ..DeleteOptions::default()
        };
        assert_eq!(plan_delete(events, &plain, &options, now), DeletionPlan::Remove);
        // By default, deleting a Job keeps its pods.
        let jobs = skiff_api::catalogue::find("batch", "v1", "jobs").unwrap();
        let job = |policy, finalizers: Value| {
            let job = json!({"metadata": {"name": "j", "finalizers": finalizers}});
            plan_delete(jobs, &job, &DeleteOptions { policy, ..DeleteOptions::default() }, now)
        };
        let DeletionPlan::Mark(marked) = job(None, json!([])) else { panic!("pods go along") };
        assert_eq!(marked["metadata"]["finalizers"], json!([ORPHAN_FINALIZER]));
        assert_eq!(job(Some(PropagationPolicy::Background), json!([])), DeletionPlan::Remove);
        let DeletionPlan::Mark(marked) = job(None, json!([FOREGROUND_FINALIZER])) else {
            panic!("it is held")
        };
        assert_eq!(marked["metadata"]["finalizers"], json!([FOREGROUND_FINALIZER]));
        let with_finalizer = json!({"metadata": {"name": "d", "finalizers": ["a/b"]}});
        assert!(matches!(plan(&with_finalizer, None), DeletionPlan::Mark(_)));
    }
}
