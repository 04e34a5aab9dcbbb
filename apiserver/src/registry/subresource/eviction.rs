//! Eviction: deletes a pod if its PodDisruptionBudget allows it.
//!
//! The disruption controller computes the allowed disruptions. An eviction subtracts
//! one and adds the pod to `disruptedPods` in one conditional write, so that two
//! concurrent evictions cannot use the same one. If the deletion then fails, the
//! controller removes the pod from the list after a while.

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
use crate::registry::{Call, Registry, body, decode, key, view};
use crate::request::options::DeleteOptions;
use crate::request::user::UserInfo;
use crate::stored::object;

/// Greatest number of evictions that the controller has not processed, as upstream.
const MAX_DISRUPTED: usize = 2000;

/// Attempts to evict a pod that changes meanwhile.
const ATTEMPTS: usize = 8;

const REFUSED: &str = "Cannot evict pod as it would violate the pod's disruption budget.";

/// Condition for an eviction.
#[derive(Debug, PartialEq)]
enum Permission {
    /// The pod can be deleted.
    Free,
    /// The pod can be deleted if it has not changed since.
    FreeUnlessChanged,
    /// The budget of this name must allow a disruption.
    Budget(String),
}

impl Registry {
    /// POST of an Eviction.
    pub(crate) async fn evict(&self, call: &Call, body: Body) -> Result<Response<Body>, ApiError> {
        let bytes = body::read(body).await?;
        let eviction = decode::EVICTION.parse(call, &bytes)?;
        let name = call.info.name.as_str();
        decode::check_name(call, &eviction)?;
        let info = Self::admission_info(call, name);
        let attributes = self.attributes(call, &info, Operation::Create, None);
        self.admission.check(&attributes, &eviction)?;
        let eviction = self.admission.review(&attributes, eviction).await?;
        let options = DeleteOptions::read(&call.options, &eviction["deleteOptions"])?;

        for _ in 0..ATTEMPTS {
            match self.try_evict(call, &options).await {
                // The pod changed before it was deleted. Unless the client requires this
                // version, another attempt decides again.
                Err(lost) if lost.reason == "Conflict" && options.resource_version.is_none() => {}
                Ok(()) => {
                    return view::value(call, StatusCode::CREATED, &super::created());
                }
                Err(refused) => return Err(refused),
            }
        }
        Err(call.modified(name))
    }

    async fn try_evict(&self, call: &Call, options: &DeleteOptions) -> Result<(), ApiError> {
        let name = call.info.name.as_str();
        let snapshot = self.latest().await?;
        let entry = snapshot.get(&call.key(name)).ok_or_else(|| call.not_found(name))?;
        let pod = object::decode_entry(&entry)?;
        // A deletion that is going to fail must not use up a disruption.
        check_uid(
            call,
            name,
            options.uid.as_deref().unwrap_or_default(),
            object::meta(&pod, "uid"),
        )?;
        let kind = catalogue::find("policy", "v1", "poddisruptionbudgets")
            .ok_or_else(ApiError::no_such_resource)?;
        let range = KeyRange::prefix(&key::collection(kind, &call.info.namespace));
        let budgets = snapshot.range(&range).filter_map(|entry| object::decode_entry(entry).ok());
        let budgets: Vec<Value> = budgets.collect();

        // Failure policies of Jobs tell an eviction from a crash by this condition.
        let condition = json!({
            "type": "DisruptionTarget",
            "status": "True",
            "reason": "EvictionByEvictionAPI",
            "message": "Eviction API: evicting",
            "lastTransitionTime": object::timestamp(Timestamp::now()),
        });
        let mut options = DeleteOptions { condition: Some(condition), ..options.clone() };
        match permission(&pod, &budgets)? {
            Permission::Free => {}
            Permission::FreeUnlessChanged => {
                options.resource_version.get_or_insert_with(|| entry.modified.to_string());
            }
            Permission::Budget(budget) => {
                let mut asked = call.with_object(kind, &budget);
                asked.info.subresource = "status".to_owned();
                asked.options.dry_run |= options.dry_run;
                // The server manages the budget's status, not the evicting client.
                asked.user = UserInfo::loopback();
                asked.options.field_manager = "kube-apiserver".to_owned();
                let at = object::timestamp(Timestamp::now());
                let disrupt = |old: &Value, _: &_| plan_disruption(old, name, &at);
                self.replace(&asked, &budget, Part::Status, disrupt).await?;
            }
        }
        let mut deletion = call.with_name(name);
        deletion.info.subresource.clear();
        deletion.reviewed = true;
        self.delete_object(&deletion, name, &options).await.map(drop)
    }
}

/// The condition for the eviction of `pod`.
fn permission(pod: &Value, budgets: &[Value]) -> Result<Permission, ApiError> {
    // A finished or terminating pod does not count as healthy.
    let phase = text(&pod["status"]["phase"]);
    if is_terminal_phase(phase) || object::is_deleting(pod) {
        return Ok(Permission::Free);
    }
    if phase == "Pending" {
        return Ok(Permission::FreeUnlessChanged);
    }
    let mut covering = budgets.iter().filter(|budget| covers(budget, pod));
    let Some(budget) = covering.next() else { return Ok(Permission::Free) };
    if covering.next().is_some() {
        return Err(ApiError::internal(
            "This pod has more than one PodDisruptionBudget, which the eviction subresource does \
             not support.",
        ));
    }
    let count = |field: &str| budget["status"][field].as_i64().unwrap_or(0);
    let healthy = count("currentHealthy");
    let desired = count("desiredHealthy");
    let always = budget["spec"]["unhealthyPodEvictionPolicy"] == "AlwaysAllow";
    if !is_ready(pod) && (always || healthy >= desired && desired > 0) {
        return Ok(Permission::FreeUnlessChanged);
    }
    Ok(Permission::Budget(object::meta(budget, "name").to_owned()))
}

/// Whether a budget covers a pod. An empty selector covers all pods, a missing one none.
fn covers(budget: &Value, pod: &Value) -> bool {
    let selector = &budget["spec"]["selector"];
    !selector.is_null()
        && LabelSelector::from_value(selector).is_ok_and(|selector| selector.matches_object(pod))
}

fn is_ready(pod: &Value) -> bool {
    conditions::is_true(conditions::of(&pod["status"]), "Ready")
}

/// Subtracts one allowed disruption from a budget, and adds the pod to its list.
fn plan_disruption(budget: &Value, pod: &str, at: &str) -> Result<Value, ApiError> {
    let name = object::meta(budget, "name");
    let status = &budget["status"];
    let count = |field: &str| status[field].as_i64().unwrap_or(0);
    let forbidden = |why: &str| ApiError::forbidden("policy", "poddisruptionbudgets", name, why);
    if count("observedGeneration") < budget["metadata"]["generation"].as_i64().unwrap_or(0) {
        let why = format!("The disruption budget {name} is still being processed by the server.");
        return Err(too_many(why, Some(10)));
    }
    let allowed = count("disruptionsAllowed");
    if allowed < 0 {
        return Err(forbidden("pdb disruptions allowed is negative"));
    }
    if status["disruptedPods"].as_object().is_some_and(|pods| pods.len() > MAX_DISRUPTED) {
        return Err(forbidden(
            "DisruptedPods map too big - too many evictions not confirmed by PDB controller",
        ));
    }
    let condition = conditions::find(conditions::of(status), "DisruptionAllowed");
    if let Some(failed) = condition.filter(|one| allowed == 0 && one["reason"] == "SyncFailed") {
        let cause = text(&failed["message"]);
        let why = format!("The disruption budget {name} cannot be computed: {cause}");
        return Err(too_many(why, None));
    }
    if allowed == 0 {
        let desired = count("desiredHealthy");
        let healthy = count("currentHealthy");
        let why = format!(
            "The disruption budget {name} needs {desired} healthy pods and has {healthy} currently"
        );
        return Err(too_many(why, None));
    }
    let mut new = budget.clone();
    new.put(&["status", "disruptionsAllowed"], json!(allowed - 1));
    new.put(&["status", "disruptedPods", pod], json!(at));
    if let Some(mut condition) = condition.filter(|_| allowed == 1).cloned() {
        condition.put(&["status"], "False");
        condition.put(&["reason"], "InsufficientPods");
        condition.put(&["lastTransitionTime"], at);
        conditions::set(conditions::of_mut(new.place(&["status"])), condition);
    }
    Ok(new)
}

/// A 429 error, after which clients such as `kubectl drain` wait and retry.
fn too_many(why: String, retry_after_seconds: Option<u32>) -> ApiError {
    let mut error = ApiError::new(StatusCode::TOO_MANY_REQUESTS, "TooManyRequests", REFUSED);
    error.retry_after_seconds = retry_after_seconds;
    error.causes = vec![Cause { reason: "DisruptionBudget", message: why, field: String::new() }];
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(phase: &str, ready: &str) -> Value {
        json!({
            "metadata": {"name": "p", "labels": {"app": "web"}},
            "status": {"phase": phase, "conditions": [{"type": "Ready", "status": ready}]},
        })
    }

    fn budget(name: &str, app: &str, allowed: i64) -> Value {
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
        let web = budget("web", "web", 0);
        let with = |mut budget: Value, at: &str, value: Value| {
            *budget.pointer_mut(at).unwrap() = value;
            budget
        };
        let all = with(web.clone(), "/spec/selector", json!({}));
        let none = with(web.clone(), "/spec/selector", Value::Null);
        let healthy = with(web.clone(), "/status/currentHealthy", json!(3));
        let mut always = web.clone();
        always["spec"]["unhealthyPodEvictionPolicy"] = json!("AlwaysAllow");
        let ask = || Permission::Budget("web".to_owned());
        let running = pod("Running", "True");
        let unready = pod("Running", "False");
        #[rustfmt::skip]
        let cases = [
            ("no budget", &running, vec![], Permission::Free),
            ("another's budget", &running, vec![budget("db", "db", 0)], Permission::Free),
            ("its budget", &running, vec![web.clone(), budget("db", "db", 0)], ask()),
            ("a budget for all", &running, vec![all], ask()),
            ("a budget for none", &running, vec![none], Permission::Free),
            ("finished", &pod("Succeeded", "False"), vec![web.clone()], Permission::Free),
            ("pending", &pod("Pending", "False"), vec![web.clone()], Permission::FreeUnlessChanged),
            ("unready, too few healthy", &unready, vec![web.clone()], ask()),
            ("unready, enough healthy", &unready, vec![healthy], Permission::FreeUnlessChanged),
            ("unready, always allowed", &unready, vec![always], Permission::FreeUnlessChanged),
        ];
        for (name, pod, budgets, expected) in cases {
            assert_eq!(permission(pod, &budgets).unwrap(), expected, "{name}");
        }
        let two = [web, budget("other", "web", 1)];
        assert_eq!(permission(&running, &two).unwrap_err().code.as_u16(), 500);
    }

    #[test]
    fn evictions_use_up_allowed_disruptions() {
        let at = "2026-01-01T00:00:00Z";
        let taken = plan_disruption(&budget("web", "web", 1), "p", at).unwrap();
        assert_eq!(taken["status"]["disruptionsAllowed"], 0);
        assert_eq!(taken["status"]["disruptedPods"], json!({"p": at}));

        let refused = plan_disruption(&taken, "q", at).unwrap_err().to_value();
        assert_eq!(
            (refused["code"].clone(), refused["message"].clone()),
            (json!(429), json!(REFUSED))
        );
        let cause = &refused["details"]["causes"][0];
        assert_eq!(cause["reason"], "DisruptionBudget");
        assert_eq!(
            cause["message"],
            "The disruption budget web needs 3 healthy pods and has 2 currently"
        );

        let mut failed = taken;
        failed["status"]["conditions"] =
            json!([{"type": "DisruptionAllowed", "reason": "SyncFailed", "message": "no scale"}]);
        let refused = plan_disruption(&failed, "q", at).unwrap_err();
        assert!(refused.causes[0].message.ends_with("no scale"));

        let mut stale = budget("web", "web", 1);
        stale["metadata"]["generation"] = json!(2);
        let refused = plan_disruption(&stale, "p", at).unwrap_err();
        assert_eq!((refused.code.as_u16(), refused.retry_after_seconds), (429, Some(10)));
        let negative = plan_disruption(&budget("web", "web", -1), "p", at).unwrap_err();
        assert_eq!(negative.code.as_u16(), 403);
    }
}
