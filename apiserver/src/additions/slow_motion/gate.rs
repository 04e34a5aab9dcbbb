//! Delays the API writes of a component that is paused for slow motion. A write waits until the
//! user lets it run. Afterwards, this module reports what the write has changed.
//!
//! Each write first runs as a dry run. The write may turn out to change nothing, or to be stale
//! because its object has a newer version. Such a write is not delayed or shown to the user. The
//! component gets the usual response, and can make a new decision.

use axum::body::Body;
use bytes::Bytes;
use http::request::Parts;
use http::{Response, StatusCode, header};
use serde_json::{Value, json};
use skiff_api::untyped::{Place as _, text};
use skiff_diagnosis::slow::{AGENTS, CONTROLLERS, ObjectName, SCHEDULER, diff, seen};

use super::ComponentPauser;
use super::queue::Outcome;
use super::write::DelayedWrite;
use crate::additions::scheduling::IfNoScheduler;
use crate::error::{ApiError, internal};
use crate::request::info::RequestInfo;
use crate::request::user::UserInfo;
use crate::stored::decode;

/// Whether a delayed write is performed, or only tried.
#[derive(Clone, Copy)]
pub(crate) enum WriteMode {
    DryRun,
    Real,
}

/// The result of the dry run of an API write from a paused component. It decides whether the real
/// write must wait for the user.
enum DryRunResult {
    /// The real write must wait until the user lets it run. The value is the object that the write
    /// would produce, if the dry run returned that object.
    NeedsStep(Value),
    Unchanged,
    Stale(Response<Body>),
}

impl ComponentPauser {
    /// Checks whether this request is a write that must wait, because its sender is paused for slow
    /// motion. If so, returns the sender's group: the scheduler, the controllers or the agents.
    /// Returns `None` if the request may run at once.
    pub(crate) fn paused_component_of_request(
        &self,
        user: &UserInfo,
        info: &RequestInfo,
        parts: &Parts,
    ) -> Option<&'static str> {
        if !matches!(info.verb, "create" | "update" | "patch" | "delete" | "deletecollection")
            || matches!(info.resource.as_str(), "" | "leases" | "events")
            || info.subresource == "proxy"
        {
            return None;
        }
        // Find out which component sent the request. Slow motion applies only to Skiff's own
        // components, not to Kubernetes' originals. Skiff's scheduler and controllers send the
        // number of their term as leader, but the originals do not. Skiff's agent sends the user
        // agent `kubelet`, while the original also adds a version.
        let is_agent = parts.headers.get(header::USER_AGENT).is_some_and(|name| name == "kubelet");
        let part = match (user.name.as_str(), user.leader_term()) {
            ("system:kube-scheduler", Some(_)) => SCHEDULER,
            ("system:kube-controller-manager", Some(_)) => CONTROLLERS,
            _ if is_agent && info.resource == "pods" => AGENTS,
            _ => return None,
        };
        // Never delay the controller that assigns pod address ranges. A node that joins a paused
        // lab cannot become ready without its range.
        let assigns_address_range =
            || (self.current_pass)().is_some_and(|(name, ..)| name == "node-addresses");
        (self.is_paused(part) && !assigns_address_range()).then_some(part)
    }

    /// In slow motion, the user lets paused components perform their writes one by one. This method
    /// delays one API write until the user lets it run, and then returns the write's response.
    /// The function `send` performs the write, or a dry run of it.
    pub(crate) async fn delay_write<F: Future<Output = Response<Body>>>(
        &self,
        part: &'static str,
        user: &UserInfo,
        info: &RequestInfo,
        body: &Bytes,
        send: impl Fn(WriteMode) -> F,
    ) -> Result<Response<Body>, ApiError> {
        let write = DelayedWrite::new(part, user, info, body, self.objects());
        let mut changed = self.wait_for_store_change(write.affected_keys());
        let step = match evaluate_dry_run(&write, send(WriteMode::DryRun)).await? {
            DryRunResult::NeedsStep(result) => {
                write.describe_write_for_user(self.current_pass, &result)
            }
            DryRunResult::Unchanged => return Ok(send(WriteMode::Real).await),
            DryRunResult::Stale(response) => return Ok(response),
        };
        let becomes_stale = async {
            loop {
                changed.await;
                changed = self.wait_for_store_change(write.affected_keys());
                if let Ok(DryRunResult::Stale(response)) =
                    evaluate_dry_run(&write, send(WriteMode::DryRun)).await
                {
                    return response;
                }
            }
        };
        let ticket = tokio::select! {
            biased;
            ticket = self.wait_until_user_allows_action(&step) => ticket?,
            // Stop waiting if the object has changed so that the write would fail. However, an
            // agent's write keeps waiting, because the leader may already have sent the permission
            // to run it.
            response = becomes_stale, if part != AGENTS => return Ok(response),
        };
        let Some(ticket) = ticket else { return Ok(send(WriteMode::Real).await) };
        let (response, outcome) = self.run_and_observe_write(&write, send(WriteMode::Real)).await?;
        // Report the write's result to the leading master. If this report fails, the user sees the
        // write as unfinished, although it has happened.
        let _ = self.run_on_leader::<()>("finish", json!(Outcome { ticket, ..outcome })).await;
        Ok(response)
    }

    /// Performs an API write by awaiting `run`. Then reads from the store's history which fields
    /// the write has changed. Returns the write's response and a description of these changes.
    async fn run_and_observe_write(
        &self,
        write: &DelayedWrite<'_>,
        run: impl Future<Output = Response<Body>>,
    ) -> Result<(Response<Body>, Outcome), ApiError> {
        let store = &self.registry.store;
        let info = write.info;
        let mut history =
            store.watch(write.affected_keys(), store.snapshot_latest().await?.revision())?;
        let (response, result) = buffer_and_parse_response(run.await).await?;
        let mut outcome = Outcome::default();
        if !response.status().is_success() {
            outcome.void = indicates_stale_write(response.status());
            outcome.error = Some(text(&result["message"]).to_owned());
        } else if write.creates_object() {
            // Show the new object as the paused component sent it. Such a component is, for
            // example, a controller. Leave out the defaults that the API server added, because they
            // are not part of the component's decision.
            let mut created = write.body.clone();
            created.put(&["metadata", "name"], result["metadata"]["name"].clone());
            created.put(&["kind"], result["kind"].clone());
            outcome.action = Some(format!("creates {}", seen::name(&result)));
            outcome.created = ObjectName::of(&result);
            outcome.diff = diff::between(&Value::Null, &created);
        } else {
            let mut events = history.try_next().unwrap_or_default();
            if info.verb != "deletecollection" {
                // Keep only the first change of the object, which this write has caused. Later
                // changes are reactions of the components that are not paused.
                events.truncate(1);
            }
            outcome.void = events.is_empty();
            for event in events {
                let versions = [&event.previous, &event.entry];
                let [old, new] = versions.map(|version| version.as_deref().and_then(decode));
                outcome.diff.extend(diff::between(&json!(old), &json!(new)));
            }
        }
        if write.part == SCHEDULER && info.resource == "pods" && !write.is_preemption() {
            let reasons = self.scheduling.explain_pod(
                &self.registry,
                &info.namespace,
                &info.name,
                IfNoScheduler::Fail,
            );
            outcome.saw = seen::nodes(&reasons.await.unwrap_or_default());
        }
        Ok((response, outcome))
    }
}

async fn evaluate_dry_run(
    write: &DelayedWrite<'_>,
    dry_run: impl Future<Output = Response<Body>>,
) -> Result<DryRunResult, ApiError> {
    let (response, result) = buffer_and_parse_response(dry_run.await).await?;
    Ok(if indicates_stale_write(response.status()) {
        DryRunResult::Stale(response)
    } else if write.changes_nothing(&result) {
        DryRunResult::Unchanged
    } else {
        DryRunResult::NeedsStep(result)
    })
}

fn indicates_stale_write(code: StatusCode) -> bool {
    matches!(code, StatusCode::CONFLICT | StatusCode::NOT_FOUND)
}

/// Reads the body of a response. Returns an equal response, and the body parsed as JSON.
async fn buffer_and_parse_response(
    response: Response<Body>,
) -> Result<(Response<Body>, Value), ApiError> {
    let (head, body) = response.into_parts();
    let bytes = axum::body::to_bytes(body, usize::MAX).await;
    let bytes = bytes.map_err(internal)?;
    let value = serde_json::from_slice(&bytes).unwrap_or_default();
    Ok((Response::from_parts(head, bytes.into()), value))
}
