//! Serves `POST /skiff/slow/OPERATION`, the API of slow motion.
//!
//! The actions of paused components wait in a queue until the user *releases* them, that is, lets
//! them run. A `Step` describes one action. A released action gets a *ticket*, which is an id for
//! reporting its result. The queue is on the leading master, so other masters forward the
//! operations to it.
//!
//! - `step`: A user releases the next action. The response is its `Step`, or null if no action is
//!   waiting.
//! - `progress`: A user sends the version of the queue that it knows, or null. The response is the
//!   queue's `Progress`, as soon as the version differs.
//! - `act`: An agent announces an action on a pod. The response is a ticket when the agent may act,
//!   or null if the agent is not paused.
//! - `turn`: A master adds a `Step` to the queue. The response is a ticket when the action is
//!   released.
//! - `finish`: An agent or a master reports the result of a released action.
//! - `forget`: A master clears the history of released actions.

use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skiff_diagnosis::slow::{AGENTS, ObjectName, PATH, Progress, Step, seen, sources};

use super::ComponentPauser;
use super::queue::ActionTicket;
use super::write::agent_display_name;
use crate::error::{ApiError, internal};
use crate::masters;
use crate::request::in_process;
use crate::request::user::UserInfo;

/// The action of a paused component waits in a queue on the leading master. If adding the action to
/// that queue fails, it is tried again after this pause.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// A request to `/skiff/slow/progress` waits until the queue of paused actions changes. After this
/// time, the server responds even without a change. The client must then send a new request, which
/// is authorized again.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(120);

/// An agent's request for permission to do something to a pod on its node, such as starting a
/// container. API writes are not announced in this way.
#[derive(Deserialize)]
struct Act {
    /// The type of work that the agent wants to do. The module [`sources`] uses this name to look
    /// up the source code that decides on such work.
    work: String,
    namespace: String,
    pod: String,
    action: String,
    saw: Vec<String>,
}

impl ComponentPauser {
    /// Handles a request to `/skiff/slow/OPERATION`. For example, the operation `step` lets one
    /// action of a paused component run. The caller must have authorized the request.
    pub(crate) async fn handle_slow_motion_request(
        &self,
        user: &UserInfo,
        operation: &str,
        input: Value,
    ) -> Result<Value, ApiError> {
        if operation != "act" {
            return self.run_on_leader(operation, input).await;
        }
        let Act { work, namespace, pod, action, saw } = parse_json_value(input)?;
        let pod = self.objects().get("", "pods", &namespace, &pod);
        let step = Step {
            part: AGENTS.into(),
            actor: agent_display_name(user).ok_or_else(|| {
                ApiError::bad_request("only the agent of a node may use the operation act")
            })?,
            action,
            object: pod.as_ref().and_then(ObjectName::of),
            saw: pod.iter().map(seen::summary).chain(saw).collect(),
            ..sources::decided_by("agent", &work)
        };
        Ok(json!(self.wait_until_user_allows_action(&step).await?))
    }

    /// Waits until the user lets the given action of a paused component run. Returns a ticket,
    /// which is the id for reporting the action's result. Returns `None` if the user ends the
    /// component's pause first. Fails if this master stops or loses its quorum.
    pub(super) async fn wait_until_user_allows_action(
        &self,
        step: &Step,
    ) -> Result<Option<ActionTicket>, ApiError> {
        let released = async {
            loop {
                match self.run_on_leader("turn", json!(step)).await {
                    Ok(ticket) => return ticket,
                    Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
                }
            }
        };
        tokio::select! {
            biased;
            () = self.wait_for_pause_state(|| !self.is_paused(&step.part)) => Ok(None),
            ticket = released => Ok(Some(ticket)),
            () = self.registry.closing.cancelled() => Err(no_leader_error()),
            () = masters::wait_for_quorum_loss(self.registry.store.leadership()) => {
                Err(no_leader_error())
            }
        }
    }

    /// Runs an operation on the leading master. Fails if the leader changes before the operation
    /// finishes.
    pub(super) async fn run_on_leader<T: DeserializeOwned>(
        &self,
        operation: &str,
        input: Value,
    ) -> Result<T, ApiError> {
        let mut leadership = self.registry.store.leadership();
        let initial_leadership = *leadership.borrow();
        let answer = async {
            if initial_leadership.is_leader {
                self.run_operation_locally(operation, input).await
            } else {
                self.forward_to_leader(operation, &input).await
            }
        };
        let leader_changed =
            async { leadership.wait_for(|current| *current != initial_leadership).await.is_ok() };
        tokio::select! {
            answer = answer => parse_json_value(answer?),
            _ = leader_changed => Err(no_leader_error()),
            () = self.registry.closing.cancelled() => Err(no_leader_error()),
        }
    }

    /// Fails unless this master is the leader. Masters forward slow-motion requests to the leader.
    /// The receiver of a forwarded request makes this check, so that it never forwards the request
    /// again.
    pub(crate) fn require_leadership(&self) -> Result<(), ApiError> {
        self.registry
            .store
            .leadership()
            .borrow()
            .is_leader
            .then_some(())
            .ok_or_else(no_leader_error)
    }

    async fn run_operation_locally(
        &self,
        operation: &str,
        input: Value,
    ) -> Result<Value, ApiError> {
        match operation {
            "step" if self.paused_parts().is_empty() => {
                return Err(ApiError::bad_request(
                    "nothing is paused; run `skiff lab pause` first",
                ));
            }
            "step" => return Ok(json!(self.queue.release_next_step().await)),
            "progress" => return Ok(json!(self.wait_for_progress(&input).await)),
            "turn" => {
                return Ok(json!(
                    self.queue.enqueue_and_wait_for_permission(parse_json_value(input)?).await
                ));
            }
            "finish" => self.queue.record_outcome(parse_json_value(input)?),
            "forget" => self.queue.clear_action_history(),
            _ => return Err(ApiError::no_such_resource()),
        }
        Ok(Value::Null)
    }

    async fn wait_for_progress(&self, known_version: &Value) -> Progress {
        let changed = self.queue.wait_for_change();
        let current = self.queue.describe_past_and_waiting_actions(self.paused_parts());
        if *known_version != current.version {
            return current;
        }
        tokio::select! {
            () = changed => {}
            () = self.wait_for_pause_state(|| self.paused_parts() != current.paused) => {}
            () = tokio::time::sleep(LONG_POLL_TIMEOUT) => {}
        }
        self.queue.describe_past_and_waiting_actions(self.paused_parts())
    }

    async fn forward_to_leader(&self, operation: &str, input: &Value) -> Result<Value, ApiError> {
        let address = masters::leader_address(&self.registry.store).ok_or_else(no_leader_error)?;
        let leader = self.registry.authenticator.pki.master_client(address);
        let leader = leader.map_err(internal)?;
        let path = format!("{PATH}/{operation}");
        let answer =
            in_process::send_json_request(&leader, http::Method::POST, &path, Some(input)).await;
        answer.map_err(|error| match error {
            kube::Error::Api(status) if status.code < 500 => ApiError::bad_request(status.message),
            _ => no_leader_error(),
        })
    }
}

fn parse_json_value<T: DeserializeOwned>(value: Value) -> Result<T, ApiError> {
    serde_json::from_value(value).map_err(|error| ApiError::bad_request(error.to_string()))
}

fn no_leader_error() -> ApiError {
    ApiError::unavailable(
        "the leading master, which keeps the queue of paused actions, has changed or is down",
    )
}
