//! Serves evictions. An eviction deletes a pod if the pod's PodDisruptionBudget allows it.
//!
//! The disruption controller computes how many disruptions a budget allows. An eviction decrements
//! that number and adds the pod to `disruptedPods`, both in one conditional write. Two concurrent
//! evictions therefore cannot use the same allowed disruption. If the deletion of the pod then
//! fails, the controller removes the pod from `disruptedPods` after a while.

use axum::body::Body;
use http::{Response, StatusCode};
use jiff::Timestamp;
use serde_json::{Value, json};
use skiff_api::catalogue::{self, Part};
use skiff_api::conditions;
use skiff_api::pod::is_terminal_phase;
use skiff_api::selector::LabelSelector;
use skiff_api::untyped::{Place as _, text};
use skiff_store::KeyRange;

use crate::admission::Operation;
use crate::error::{ApiError, Cause};
use crate::registry::verbs::update::check_uid;
use crate::registry::{ObjectRegistry, ResourceCall, body, decode, key, view};
use crate::request::options::DeleteOptions;
use crate::request::user::UserInfo;
use crate::stored::object;

/// The maximum number of unprocessed evictions in a budget's `disruptedPods`. These evictions still
/// wait for the disruption controller. Kubernetes has the same limit.
const MAX_DISRUPTED_PODS: usize = 2000;

/// The maximum number of attempts to evict a pod that keeps changing during the eviction.
const MAX_ATTEMPTS: usize = 8;

const BUDGET_VIOLATION_MESSAGE: &str =
    "Cannot evict pod as it would violate the pod's disruption budget.";

/// The condition under which a pod may be evicted.
#[derive(Debug, PartialEq)]
enum EvictionPermission {
    /// The pod may be deleted without consulting a PodDisruptionBudget.
    Allowed,
    /// The pod may be deleted without consulting a PodDisruptionBudget. However, the pod must be
    /// unchanged since it was examined.
    AllowedIfUnchanged,
    /// The pod may be deleted only if the PodDisruptionBudget with this name allows a disruption.
    NeedsBudget(String),
}

impl ObjectRegistry {
    /// Handles a POST of an Eviction, which deletes the pod if its PodDisruptionBudget allows it.
    pub(crate) async fn evict_pod(
        &self,
        call: &ResourceCall,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let bytes = body::read(body).await?;
        let eviction = decode::EVICTION.parse_request_body(call, &bytes)?;
        let name = call.info.name.as_str();
        decode::check_name_matches_path(call, &eviction)?;
        let info = Self::request_info_for_admission(call, name);
        let attributes = self.admission_attributes(call, &info, Operation::Create, None);
        self.admission.check(&attributes, &eviction)?;
        let eviction = self.admission.review(&attributes, eviction).await?;
        let options =
            DeleteOptions::from_query_and_body(&call.options, &eviction["deleteOptions"])?;

        for _ in 0..MAX_ATTEMPTS {
            match self.try_evict(call, &options).await {
                // The pod changed before it could be deleted. Try again with the new version of the
                // pod, unless the client specified a `resourceVersion`.
                Err(error) if error.reason == "Conflict" && options.resource_version.is_none() => {}
                Ok(()) => {
                    return view::response_in_requested_encoding(
                        call,
                        StatusCode::CREATED,
                        &super::http_201_status_object(),
                    );
                }
                Err(refused) => return Err(refused),
            }
        }
        Err(call.object_modified_error(name))
    }

    async fn try_evict(
        &self,
        call: &ResourceCall,
        options: &DeleteOptions,
    ) -> Result<(), ApiError> {
        let name = call.info.name.as_str();
        let snapshot = self.latest_snapshot().await?;
        let entry = snapshot.get(&call.store_key(name)).ok_or_else(|| call.not_found(name))?;
        let pod = object::decode_entry(&entry)?;
        // A deletion that is going to fail must not use up a disruption.
        check_uid(
            call,
            name,
            options.uid.as_deref().unwrap_or_default(),
            object::meta(&pod, "uid"),
        )?;
        let budget_resource = catalogue::find("policy", "v1", "poddisruptionbudgets")
            .ok_or_else(ApiError::no_such_resource)?;
        let range =
            KeyRange::prefix(&key::collection_key_prefix(budget_resource, &call.info.namespace));
        let budgets = snapshot.range(&range).filter_map(|entry| object::decode_entry(entry).ok());
        let budgets: Vec<Value> = budgets.collect();

        // This pod condition lets the failure policy of a Job distinguish an eviction from a crash.
        let condition = json!({
            "type": "DisruptionTarget",
            "status": "True",
            "reason": "EvictionByEvictionAPI",
            "message": "Eviction API: evicting",
            "lastTransitionTime": object::timestamp(Timestamp::now()),
        });
        let mut options = DeleteOptions { condition: Some(condition), ..options.clone() };
        match eviction_permission(&pod, &budgets)? {
            EvictionPermission::Allowed => {}
            EvictionPermission::AllowedIfUnchanged => {
                options.resource_version.get_or_insert_with(|| entry.modified.to_string());
            }
            EvictionPermission::NeedsBudget(budget) => {
                let mut budget_call = call.with_resource_and_name(budget_resource, &budget);
                budget_call.info.subresource = "status".to_owned();
                budget_call.options.dry_run |= options.dry_run;
                // The API server updates the budget's status under its own identity, not under the
                // identity of the client that requested the eviction.
                budget_call.user = UserInfo::loopback();
                budget_call.options.field_manager = "kube-apiserver".to_owned();
                let now = object::timestamp(Timestamp::now());
                let disrupt = |old: &Value, _: &_| plan_disruption(old, name, &now);
                self.replace(&budget_call, &budget, Part::Status, disrupt).await?;
            }
        }
        let mut deletion = call.with_name(name);
        deletion.info.subresource.clear();
        deletion.reviewed = true;
        self.delete_object(&deletion, name, &options).await.map(drop)
    }
}

/// Decides under which condition `pod` may be evicted, given the PodDisruptionBudgets in its
/// namespace.
fn eviction_permission(pod: &Value, budgets: &[Value]) -> Result<EvictionPermission, ApiError> {
    // A finished or terminating pod does not count as healthy, so evicting it cannot violate a
    // budget.
    let phase = text(&pod["status"]["phase"]);
    if is_terminal_phase(phase) || object::is_deleting(pod) {
        return Ok(EvictionPermission::Allowed);
    }
    if phase == "Pending" {
        return Ok(EvictionPermission::AllowedIfUnchanged);
    }
    let mut covering = budgets.iter().filter(|budget| budget_selects_pod(budget, pod));
    let Some(budget) = covering.next() else { return Ok(EvictionPermission::Allowed) };
    if covering.next().is_some() {
        return Err(ApiError::internal(
            "This pod has more than one PodDisruptionBudget, which the eviction subresource does \
             not support.",
        ));
    }
    let count = |field: &str| budget["status"][field].as_i64().unwrap_or(0);
    let healthy = count("currentHealthy");
    let desired = count("desiredHealthy");
    let always_allows_unhealthy = budget["spec"]["unhealthyPodEvictionPolicy"] == "AlwaysAllow";
    let has_enough_healthy = healthy >= desired && desired > 0;
    if !is_pod_ready(pod) && (always_allows_unhealthy || has_enough_healthy) {
        return Ok(EvictionPermission::AllowedIfUnchanged);
    }
    Ok(EvictionPermission::NeedsBudget(object::meta(budget, "name").to_owned()))
}

/// Returns whether a PodDisruptionBudget selects a pod. An empty selector selects all pods, and a
/// missing selector selects no pod.
fn budget_selects_pod(budget: &Value, pod: &Value) -> bool {
    let selector = &budget["spec"]["selector"];
    !selector.is_null()
        && LabelSelector::from_value(selector).is_ok_and(|selector| selector.matches_object(pod))
}

fn is_pod_ready(pod: &Value) -> bool {
    conditions::is_true(conditions::of(&pod["status"]), "Ready")
}

/// Returns the budget with one allowed disruption fewer, and with `pod` added to its
/// `disruptedPods`. Fails if the budget does not allow a disruption now.
fn plan_disruption(budget: &Value, pod: &str, now: &str) -> Result<Value, ApiError> {
    let name = object::meta(budget, "name");
    let status = &budget["status"];
    let count = |field: &str| status[field].as_i64().unwrap_or(0);
    let forbidden = |why: &str| ApiError::forbidden("policy", "poddisruptionbudgets", name, why);
    if count("observedGeneration") < budget["metadata"]["generation"].as_i64().unwrap_or(0) {
        let why = format!("The disruption budget {name} is still being processed by the server.");
        return Err(budget_violation_error(why, Some(10)));
    }
    let allowed = count("disruptionsAllowed");
    if allowed < 0 {
        return Err(forbidden("pdb disruptions allowed is negative"));
    }
    if status["disruptedPods"].as_object().is_some_and(|pods| pods.len() > MAX_DISRUPTED_PODS) {
        return Err(forbidden(
            "DisruptedPods map too big - too many evictions not confirmed by PDB controller",
        ));
    }
    let condition = conditions::find(conditions::of(status), "DisruptionAllowed");
    if let Some(failed) =
        condition.filter(|condition| allowed == 0 && condition["reason"] == "SyncFailed")
    {
        let cause = text(&failed["message"]);
        let why = format!("The disruption budget {name} cannot be computed: {cause}");
        return Err(budget_violation_error(why, None));
    }
    if allowed == 0 {
        let desired = count("desiredHealthy");
        let healthy = count("currentHealthy");
        let why = format!(
            "The disruption budget {name} needs {desired} healthy pods and has {healthy} currently"
        );
        return Err(budget_violation_error(why, None));
    }
    let mut new = budget.clone();
    new.put(&["status", "disruptionsAllowed"], json!(allowed - 1));
    new.put(&["status", "disruptedPods", pod], json!(now));
    if let Some(mut condition) = condition.filter(|_| allowed == 1).cloned() {
        condition.put(&["status"], "False");
        condition.put(&["reason"], "InsufficientPods");
        condition.put(&["lastTransitionTime"], now);
        conditions::set(conditions::of_mut(new.place(&["status"])), condition);
    }
    Ok(new)
}

/// Builds the 429 error for an eviction that a budget does not allow now. Clients such as
/// `kubectl drain` wait and retry after this error.
fn budget_violation_error(why: String, retry_after_seconds: Option<u32>) -> ApiError {
    let mut error =
        ApiError::new(StatusCode::TOO_MANY_REQUESTS, "TooManyRequests", BUDGET_VIOLATION_MESSAGE);
    error.retry_after_seconds = retry_after_seconds;
    error.causes = vec![Cause { reason: "DisruptionBudget", message: why, field: String::new() }];
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod_with_status(phase: &str, ready: &str) -> Value {
        json!({
            "metadata": {"name": "p", "labels": {"app": "web"}},
            "status": {"phase": phase, "conditions": [{"type": "Ready", "status": ready}]},
        })
    }

    fn budget_for_app(name: &str, app: &str, allowed: i64) -> Value {
        json!({
            "metadata": {"name": name, "generation": 1},
            "spec": {"selector": {"matchLabels": {"app": app}}},
            "status": {
                "observedGeneration": 1, "disruptionsAllowed": allowed,
                "currentHealthy": 2, "desiredHealthy": 3,
            },
        })
    }

    #[test]
    fn only_healthy_pods_with_a_budget_need_its_permission() {
        let web = budget_for_app("web", "web", 0);
        let with_field = |mut budget: Value, pointer: &str, value: Value| {
            *budget.pointer_mut(pointer).unwrap() = value;
            budget
        };
        let all = with_field(web.clone(), "/spec/selector", json!({}));
        let none = with_field(web.clone(), "/spec/selector", Value::Null);
        let healthy = with_field(web.clone(), "/status/currentHealthy", json!(3));
        let mut always = web.clone();
        always["spec"]["unhealthyPodEvictionPolicy"] = json!("AlwaysAllow");
        let needs_budget = || EvictionPermission::NeedsBudget("web".to_owned());
        let running = pod_with_status("Running", "True");
        let unready = pod_with_status("Running", "False");
        #[rustfmt::skip]
        let cases = [
            ("no budget", &running, vec![], EvictionPermission::Allowed),
            ("another's budget", &running, vec![budget_for_app("db", "db", 0)], EvictionPermission::Allowed),
            ("its budget", &running, vec![web.clone(), budget_for_app("db", "db", 0)], needs_budget()),
            ("a budget for all", &running, vec![all], needs_budget()),
            ("a budget for none", &running, vec![none], EvictionPermission::Allowed),
            ("finished", &pod_with_status("Succeeded", "False"), vec![web.clone()], EvictionPermission::Allowed),
            ("pending", &pod_with_status("Pending", "False"), vec![web.clone()], EvictionPermission::AllowedIfUnchanged),
            ("unready, too few healthy", &unready, vec![web.clone()], needs_budget()),
            ("unready, enough healthy", &unready, vec![healthy], EvictionPermission::AllowedIfUnchanged),
            ("unready, always allowed", &unready, vec![always], EvictionPermission::AllowedIfUnchanged),
        ];
        for (name, pod, budgets, expected) in cases {
            assert_eq!(eviction_permission(pod, &budgets).unwrap(), expected, "{name}");
        }
        let two = [web, budget_for_app("other", "web", 1)];
        assert_eq!(eviction_permission(&running, &two).unwrap_err().code.as_u16(), 500);
    }

    #[test]
    fn evictions_use_up_allowed_disruptions() {
        let now = "2026-01-01T00:00:00Z";
        let used_up = plan_disruption(&budget_for_app("web", "web", 1), "p", now).unwrap();
        assert_eq!(used_up["status"]["disruptionsAllowed"], 0);
        assert_eq!(used_up["status"]["disruptedPods"], json!({"p": now}));

        let refused = plan_disruption(&used_up, "q", now).unwrap_err().to_value();
        assert_eq!(
            (refused["code"].clone(), refused["message"].clone()),
            (json!(429), json!(BUDGET_VIOLATION_MESSAGE))
        );
        let cause = &refused["details"]["causes"][0];
        assert_eq!(cause["reason"], "DisruptionBudget");
        assert_eq!(
            cause["message"],
            "The disruption budget web needs 3 healthy pods and has 2 currently"
        );

        let mut failed = used_up;
        failed["status"]["conditions"] =
            json!([{"type": "DisruptionAllowed", "reason": "SyncFailed", "message": "no scale"}]);
        let refused = plan_disruption(&failed, "q", now).unwrap_err();
        assert!(refused.causes[0].message.ends_with("no scale"));

        let mut stale = budget_for_app("web", "web", 1);
        stale["metadata"]["generation"] = json!(2);
        let refused = plan_disruption(&stale, "p", now).unwrap_err();
        assert_eq!((refused.code.as_u16(), refused.retry_after_seconds), (429, Some(10)));
        let negative = plan_disruption(&budget_for_app("web", "web", -1), "p", now).unwrap_err();
        assert_eq!(negative.code.as_u16(), 403);
    }
}
