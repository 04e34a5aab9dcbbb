//! Deletes objects: at once, after a grace period, or after the last finalizer.
//!
//! `plan_delete` decides from the object and the options; the rest commits that
//! decision.
//!
//! Unlike in Kubernetes, a request with a body also obeys its query parameters, and an empty
//! `preconditions.uid` counts as no precondition.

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

use super::read::Page;
use super::update::{check_uid, is_finished, is_namespace};
use crate::admission::{Attributes, Operation};
use crate::allocate::Allocator;
use crate::error::ApiError;
use crate::registry::{Call, Registry, body, takeover, view};
use crate::request::options::{DeleteOptions, Policy};
use crate::stored::object;

/// Number of concurrent deletions in a collection, so that they share commits.
const CONCURRENCY: usize = 64;

/// Finalizers that represent a propagation policy.
const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";

/// Effect of a deletion on the stored object.
#[derive(Debug, PartialEq)]
pub(crate) enum Plan {
    /// The object is removed now.
    Remove,
    /// The object stays for now, with a deletion timestamp.
    Mark(Value),
    /// The object is marked already, so nothing changes.
    Pending,
}

impl Registry {
    /// DELETE of one object.
    pub(crate) async fn delete(&self, call: &Call, body: Body) -> Result<Response<Body>, ApiError> {
        let options = &read_options(call, body).await?;
        let name = call.info.name.as_str();
        if let Some(warning) = orphan_warning(call, options) {
            call.recorder.warn(warning);
        }
        let (plan_kept, bytes) = self.delete_object(call, name, options).await?;
        let removed = object::decode(&bytes).ok();
        if removed.is_some() && (plan_kept || call.resource.returns_deleted) {
            let bytes = call.converter.read(bytes).await?;
            return view::View::of(call).respond(StatusCode::OK, &bytes);
        }
        let removed = removed.unwrap_or_default();
        let details = json!({
            "name": name,
            "group": call.resource.group,
            "kind": call.resource.plural,
            "uid": object::meta(&removed, "uid"),
        });
        view::value(call, StatusCode::OK, &success(details))
    }

    /// DELETE of a collection: of all objects that match the selectors.
    pub(crate) async fn delete_collection(
        &self,
        call: &Call,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        if call.resource.namespaced && call.info.namespace.is_empty() {
            return Err(ApiError::method_not_allowed());
        }
        let options = read_options(call, body).await?;
        let Page { entries, mut meta } = self.page(call).await?;
        let results: Vec<Option<Bytes>> = futures::stream::iter(entries)
            .map(|entry| {
                let call = &call;
                let options = &options;
                async move {
                    let name = entry.key.rsplit('/').next().unwrap_or_default();
                    let own = call.with_name(name);
                    match self.delete_object(&own, name, options).await {
                        Ok((_, bytes)) => Ok(Some(bytes)),
                        Err(gone) if gone.code == StatusCode::NOT_FOUND => Ok(None),
                        Err(other) => Err(other),
                    }
                }
            })
            .buffered(CONCURRENCY)
            .try_collect()
            .await?;
        let items = results.into_iter().flatten().collect();
        let items = call.converter.read_all(items).await?;
        meta.revision = self.store.revision().0;
        view::View::of(call).list(items, &meta)
    }

    /// Deletes one object. Returns whether it stays for now, and its last state.
    pub(crate) async fn delete_object(
        &self,
        call: &Call,
        name: &str,
        options: &DeleteOptions,
    ) -> Result<(bool, Bytes), ApiError> {
        let key: Key = Arc::from(call.key(name));
        // As with updates, only the first attempt may use this member's own state. Each
        // further attempt means that another write succeeded, and the request's time-out
        // limits their number.
        let mut newest = false;
        loop {
            let snapshot = if newest { self.latest().await? } else { self.store.snapshot() };
            match self.try_delete(call, &key, &snapshot, name, options).await {
                Ok(Deleted::Removed(bytes)) => return Ok((false, bytes)),
                Ok(Deleted::Marked(bytes)) => return Ok((true, bytes)),
                Ok(Deleted::Pending(bytes)) if newest => return Ok((true, bytes)),
                Err(refused) if newest => return Err(refused),
                Err(refused) if refused.by_webhook && self.is_newest(&snapshot, &key).await? => {
                    return Err(refused);
                }
                Ok(Deleted::Failed(error)) => return Err(error),
                Ok(Deleted::Pending(_) | Deleted::Lost) | Err(_) => newest = true,
            }
        }
    }

    async fn try_delete(
        &self,
        call: &Call,
        key: &Key,
        snapshot: &Snapshot,
        name: &str,
        options: &DeleteOptions,
    ) -> Result<Deleted, ApiError> {
        let entry = snapshot.get(key).ok_or_else(|| call.not_found(name))?;
        let Some(old) = object::decode_to_delete(&entry) else {
            return self.delete_damaged(call, &entry, name, options).await;
        };
        let old = call.converter.value(old).await?;
        let wanted_uid = options.uid.as_deref().unwrap_or_default();
        check_uid(call, name, wanted_uid, object::meta(&old, "uid"))?;
        if let Some(wanted) = &options.resource_version
            && *wanted != entry.modified.to_string()
        {
            let why = format!(
                "Precondition failed: ResourceVersion in precondition: {wanted}, ResourceVersion in object meta: {}",
                entry.modified
            );
            return Err(call.conflict(name, &why));
        }
        let info = Self::admission_info(call, name);
        let dry_run = options.dry_run || call.options.dry_run;
        let attributes = Attributes {
            dry_run,
            delete_options: Some(options),
            ..self.attributes(call, &info, Operation::Delete, Some(&old))
        };
        self.admission.validate(&attributes, &old).await?;

        let mut txn = Txn::default().when(Compare::Unchanged(key.clone(), entry.modified));
        let plan = match takeover::hand_back(call, &old) {
            Some(stand_in) => Plan::Mark(stand_in),
            None => plan_delete(call.stored, &old, options, Timestamp::now()),
        };
        match plan {
            Plan::Pending => return Ok(Deleted::Pending(entry.value.clone())),
            Plan::Remove if dry_run => return Ok(Deleted::Removed(entry.value.clone())),
            Plan::Mark(marked) if dry_run => {
                let revision = entry.modified.to_string();
                let bytes = object::encode(call.stored, &marked, &revision)?.0;
                return Ok(Deleted::Marked(bytes));
            }
            Plan::Remove => {
                txn.writes.push(Write::Delete(key.clone()));
                if Allocator::serves(call.stored) {
                    Allocator::plan_remove(snapshot, &old).add_to(&mut txn);
                }
            }
            Plan::Mark(mut marked) => {
                if let Some(condition) = &options.condition {
                    let all = conditions::of_mut(marked.place(&["status"]));
                    conditions::set_last(all, condition.clone());
                }
                txn.writes.push(Write::Put(key.clone(), call.converter.draft(&marked).await?));
            }
        }
        Ok(match self.commit(call, txn).await {
            Ok(committed) => match committed.entries.first() {
                Some(marked) => Deleted::Marked(marked.value.clone()),
                None => Deleted::Removed(object::with_revision(&entry.value, committed.revision.0)),
            },
            Err(StoreError::Conflict { .. }) => Deleted::Lost,
            Err(other) => Deleted::Failed(other.into()),
        })
    }

    /// Deletes a stored object that cannot be parsed, at once: its finalizers and grace
    /// period are unknown.
    async fn delete_damaged(
        &self,
        call: &Call,
        entry: &Entry,
        name: &str,
        options: &DeleteOptions,
    ) -> Result<Deleted, ApiError> {
        if options.uid.is_some() || options.resource_version.is_some() {
            let why = "it cannot be read, so no precondition holds; delete it without one";
            return Err(call.conflict(name, why));
        }
        let info = Self::admission_info(call, name);
        let attributes = Attributes {
            dry_run: options.dry_run,
            delete_options: Some(options),
            ..self.attributes(call, &info, Operation::Delete, None)
        };
        self.admission.validate(&attributes, &Value::Null).await?;
        if options.dry_run || call.options.dry_run {
            return Ok(Deleted::Removed(entry.value.clone()));
        }
        let mut txn = Txn::default().when(Compare::Unchanged(entry.key.clone(), entry.modified));
        txn.writes.push(Write::Delete(entry.key.clone()));
        if Allocator::serves(call.stored) {
            let owner = format!("{}/{name}", call.info.namespace);
            txn.writes.extend(Allocator::plan_release(&self.store.snapshot(), &owner).writes);
        }
        tracing::warn!(key = %entry.key, "deleting an object that cannot be read");
        Ok(match self.commit(call, txn).await {
            Ok(_) => Deleted::Removed(entry.value.clone()),
            Err(StoreError::Conflict { .. }) => Deleted::Lost,
            Err(other) => Deleted::Failed(other.into()),
        })
    }
}

/// The warning for a deletion of a Job without a propagation policy: its pods stay.
fn orphan_warning(call: &Call, options: &DeleteOptions) -> Option<&'static str> {
    let silent = call.stored.orphans && options.policy.is_none() && call.stored.plural == "jobs";
    silent.then_some(
        "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove them or set propagationPolicy=Orphan to suppress this warning",
    )
}

/// Result of one attempt to delete an object.
enum Deleted {
    /// The object is removed; its last bytes.
    Removed(Bytes),
    /// The object stays for now, with a deletion timestamp.
    Marked(Bytes),
    /// The object was marked already.
    Pending(Bytes),
    /// A concurrent write changed the object first.
    Lost,
    /// The store failed.
    Failed(ApiError),
}

async fn read_options(call: &Call, body: Body) -> Result<DeleteOptions, ApiError> {
    let bytes = body::read(body).await?;
    let sent =
        if bytes.is_empty() { Value::Null } else { body::parse(&call.headers, &bytes)?.value };
    DeleteOptions::read(&call.options, &sent)
}

/// Plans the deletion of `object`.
pub(crate) fn plan_delete(
    resource: &Resource,
    object: &Value,
    options: &DeleteOptions,
    now: Timestamp,
) -> Plan {
    let mut marked = object.clone();
    if !object::is_deleting(object) {
        resource.behaviour.prepare_delete(&mut marked, &object::timestamp(now));
    }
    let decided = || object::finalizers(object).iter().any(|f| *f == ORPHAN || *f == FOREGROUND);
    let default = || (resource.orphans && !decided()).then_some(Policy::Orphan);
    // The garbage collector ignores Events, so their finalizer would stay forever.
    let is_event = resource.group.is_empty() && resource.plural == "events";
    let policy = if is_event { Some(Policy::Background) } else { options.policy.or_else(default) };
    let held = set_policy_finalizers(&mut marked, policy);
    let deleting = object::is_deleting(object);
    if is_namespace(resource) {
        marked.put(&["status", "phase"], json!("Terminating"));
        if !deleting {
            marked.put(&["metadata", "deletionTimestamp"], json!(object::timestamp(now)));
        }
    } else if !deleting {
        mark(&mut marked, now, grace_seconds(resource, object, options.grace_period_seconds));
    } else if let Some(current @ 1..) = object["metadata"]["deletionGracePeriodSeconds"].as_i64() {
        // During the grace period a deletion has an effect only if it sets a shorter one.
        let asked = options.grace_period_seconds.map(|asked| if asked < 0 { 1 } else { asked });
        let Some(grace) = asked.filter(|asked| *asked < current) else { return Plan::Pending };
        let begun = begun_at(object).unwrap_or(now);
        if now.duration_since(begun) > SignedDuration::from_secs(grace) {
            // That period is over. Only a forced deletion may skip the node.
            mark(&mut marked, now, 0);
            marked.put(&["metadata", "deletionGracePeriodSeconds"], json!(grace.min(1)));
        } else {
            mark(&mut marked, begun, grace);
        }
    }
    if !held && is_finished(resource, &marked) {
        return Plan::Remove;
    }
    if marked == *object { Plan::Pending } else { Plan::Mark(marked) }
}

/// Time of the first deletion request for an object.
fn begun_at(object: &Value) -> Option<Timestamp> {
    let at: Timestamp = object::meta(object, "deletionTimestamp").parse().ok()?;
    let grace = object["metadata"]["deletionGracePeriodSeconds"].as_i64()?;
    at.checked_sub(SignedDuration::from_secs(grace)).ok()
}

fn mark(object: &mut Value, begun: Timestamp, grace: i64) {
    // A grace period beyond the calendar counts as none.
    let at = begun.checked_add(SignedDuration::from_secs(grace)).unwrap_or(begun);
    let is_first = !object::is_deleting(object);
    let metadata = object.place(&["metadata"]);
    metadata.put(&["deletionTimestamp"], json!(object::timestamp(at)));
    metadata.put(&["deletionGracePeriodSeconds"], json!(grace));
    if let Some(generation) = metadata["generation"].as_i64()
        && generation > 0
        && is_first
    {
        metadata.put(&["generation"], json!(generation + 1));
    }
}

/// The grace period of a deletion. Only running pods on a node have one.
fn grace_seconds(resource: &Resource, object: &Value, asked: Option<i64>) -> i64 {
    if !(resource.group.is_empty() && resource.plural == "pods") {
        return 0;
    }
    let spec = &object["spec"];
    let scheduled = spec["nodeName"].as_str().is_some_and(|node| !node.is_empty());
    let finished = object["status"]["phase"].as_str().is_some_and(is_terminal_phase);
    if !scheduled || finished {
        return 0;
    }
    let seconds = asked.or_else(|| spec["terminationGracePeriodSeconds"].as_i64()).unwrap_or(30);
    // Upstream reads a negative period as the shortest graceful one.
    if seconds < 0 { 1 } else { seconds }
}

/// Sets the finalizer of a propagation policy. Returns whether the object has any
/// finalizers.
fn set_policy_finalizers(object: &mut Value, policy: Option<Policy>) -> bool {
    let mut finalizers: Vec<String> =
        object::finalizers(object).into_iter().map(str::to_owned).collect();
    let before = finalizers.clone();
    if let Some(policy) = policy {
        finalizers.retain(|f| f != ORPHAN && f != FOREGROUND);
        match policy {
            Policy::Orphan => finalizers.push(ORPHAN.to_owned()),
            Policy::Foreground => finalizers.push(FOREGROUND.to_owned()),
            Policy::Background => {}
        }
    }
    let held = !finalizers.is_empty();
    if finalizers != before {
        if held {
            object.put(&["metadata", "finalizers"], json!(finalizers));
        } else if let Some(metadata) = object.place(&["metadata"]).as_object_mut() {
            metadata.remove("finalizers");
        }
    }
    held
}

/// A `Status` for success.
pub(crate) fn success(details: Value) -> Value {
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

    fn pod(node: &str, phase: &str) -> Value {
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
        let with =
            |grace| DeleteOptions { grace_period_seconds: grace, ..DeleteOptions::default() };
        let cases = [
            ("unscheduled", pod("", "Pending"), with(None), None),
            ("finished", pod("n", "Succeeded"), with(Some(9)), None),
            ("forced", pod("n", "Running"), with(Some(0)), None),
            ("own period", pod("n", "Running"), with(None), Some((20, "2026-01-01T00:00:20Z"))),
            ("asked period", pod("n", "Running"), with(Some(5)), Some((5, "2026-01-01T00:00:05Z"))),
            (
                "negative period",
                pod("n", "Running"),
                with(Some(-1)),
                Some((1, "2026-01-01T00:00:01Z")),
            ),
        ];
        for (name, pod, options, expected) in cases {
            match (plan_delete(pods, &pod, &options, now), expected) {
                (Plan::Remove, None) => {}
                (Plan::Mark(marked), Some((grace, at))) => {
                    assert_eq!(marked["metadata"]["deletionGracePeriodSeconds"], grace, "{name}");
                    assert_eq!(marked["metadata"]["deletionTimestamp"], at, "{name}");
                }
                (plan, _) => panic!("{name}: {plan:?}"),
            }
        }
    }

    #[test]
    fn second_deletions_only_shorten_the_grace_period() {
        let pods = skiff_api::catalogue::find("", "v1", "pods").unwrap();
        let now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let with =
            |grace| DeleteOptions { grace_period_seconds: Some(grace), ..DeleteOptions::default() };
        let Plan::Mark(marked) = plan_delete(pods, &pod("n", "Running"), &with(10), now) else {
            panic!()
        };
        assert_eq!(plan_delete(pods, &marked, &with(30), now), Plan::Pending);
        let mut ended = marked.clone();
        ended["status"]["phase"] = json!("Succeeded");
        ended["spec"]["terminationGracePeriodSeconds"] = json!(1);
        for (name, marked) in [("running", &marked), ("ended", &ended)] {
            let again = plan_delete(pods, marked, &DeleteOptions::default(), now);
            assert_eq!(again, Plan::Pending, "{name}: without a period nothing changes");
        }
        assert_eq!(plan_delete(pods, &marked, &with(0), now), Plan::Remove);
        let Plan::Mark(shorter) = plan_delete(pods, &marked, &with(3), now) else { panic!() };
        assert_eq!(shorter["metadata"]["deletionTimestamp"], "2026-01-01T00:00:03Z");
        assert_eq!(plan_delete(pods, &ended, &with(30), now), Plan::Pending);
        let later = "2026-01-01T00:00:07Z".parse().unwrap();
        let Plan::Mark(over) = plan_delete(pods, &marked, &with(3), later) else { panic!() };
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
        assert_eq!(plan(&plain, None), Plan::Remove);
        assert_eq!(plan(&plain, Some(Policy::Background)), Plan::Remove);
        for (policy, finalizer) in [(Policy::Orphan, ORPHAN), (Policy::Foreground, FOREGROUND)] {
            let Plan::Mark(marked) = plan(&plain, Some(policy)) else { panic!("{policy:?}") };
            assert_eq!(marked["metadata"]["finalizers"], json!([finalizer]));
            assert_eq!(marked["metadata"]["deletionGracePeriodSeconds"], 0);
            assert_eq!(marked["metadata"]["generation"], 5);
            // A later deletion with the policy `Background` removes the finalizer.
            assert_eq!(plan(&marked, Some(Policy::Background)), Plan::Remove);
        }
        let events = skiff_api::catalogue::find("events.k8s.io", "v1", "events").unwrap().stored();
        let options =
            DeleteOptions { policy: Some(Policy::Foreground), ..DeleteOptions::default() };
        assert_eq!(plan_delete(events, &plain, &options, now), Plan::Remove);
        // The pods of Jobs stay by default.
        let jobs = skiff_api::catalogue::find("batch", "v1", "jobs").unwrap();
        let job = |policy, finalizers: Value| {
            let job = json!({"metadata": {"name": "j", "finalizers": finalizers}});
            plan_delete(jobs, &job, &DeleteOptions { policy, ..DeleteOptions::default() }, now)
        };
        let Plan::Mark(marked) = job(None, json!([])) else { panic!("pods go along") };
        assert_eq!(marked["metadata"]["finalizers"], json!([ORPHAN]));
        assert_eq!(job(Some(Policy::Background), json!([])), Plan::Remove);
        let Plan::Mark(marked) = job(None, json!([FOREGROUND])) else { panic!("it is held") };
        assert_eq!(marked["metadata"]["finalizers"], json!([FOREGROUND]));
        let held = json!({"metadata": {"name": "d", "finalizers": ["a/b"]}});
        assert!(matches!(plan(&held, None), Plan::Mark(_)));
    }
}
