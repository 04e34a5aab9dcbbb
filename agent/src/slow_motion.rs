//! The agent's side of a lab's slow motion. While agents are paused, each job on a pod waits until
//! the user lets it continue.
//!
//! The API server delays an agent's API writes by itself, but it cannot see calls to Docker.
//! Therefore a paused agent requests permission from the API server before each job. An agent that
//! is not paused sends no such requests, so it keeps working without a master.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Client;
use kube::runtime::watcher::Config;
use serde_json::{Value, json};
use skiff_client::{Api, Cache, Reflector};

/// A paused agent asks the API server for permission before each action on a pod. If that request
/// fails, the agent sends it again after this delay.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Timeout for the request that reports a job's outcome to the API server.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether the agent must wait for the user's permission before each action on a pod. Only
/// [`follow`] sets this flag.
static PAUSED: AtomicBool = AtomicBool::new(false);

/// Watches the ConfigMap `skiff-slow-motion`, which says whether the user has paused the agents to
/// follow their actions step by step. Call this function before the agent starts. The returned
/// future never completes.
pub fn follow(client: Client) -> impl Future<Output = ()> {
    PAUSED.store(true, Ordering::Relaxed);
    let by_name = Config::default().fields("metadata.name=skiff-slow-motion");
    let mut maps = Reflector::new(Api::<ConfigMap>::namespaced(client, "kube-system"), by_name);
    async move {
        let mut pauses = Cache::default();
        loop {
            if pauses.apply(maps.next().await, |map| map.data?.remove("agents")) {
                PAUSED.store(pauses.values().next().is_some(), Ordering::Relaxed);
            }
        }
    }
}

pub(crate) fn is_paused() -> bool {
    PAUSED.load(Ordering::Relaxed)
}

/// While the user has paused the agent, waits until the user allows the action `act`. If the user
/// allowed only this single action, returns a report. The caller records the action's outcome in
/// that report.
pub(crate) async fn wait_until_user_allows_action(
    client: &Client,
    act: &Value,
) -> Option<JobReport> {
    while is_paused() {
        match post_to_step_by_step_api(client, "act", act).await {
            Ok(ticket) => {
                let outcome = PodActionOutcome::Changed(vec![
                    "  (the pod has ended or was deleted meanwhile)".to_owned(),
                ]);
                return ticket.as_u64().map(|ticket| JobReport {
                    client: client.clone(),
                    ticket,
                    outcome,
                });
            }
            // This master does not support pausing agents, so perform the action without waiting
            // for the user.
            Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => break,
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
    None
}

/// The outcome of one action of the agent on a pod. It is shown to a user who follows the agent
/// step by step.
pub(crate) enum PodActionOutcome {
    /// The action on the pod made these changes to the node. They are given as the lines of a diff.
    Changed(Vec<String>),
    /// The job failed with this error message.
    Failed(String),
}

/// A user can pause the agent, and allow one action on a pod at a time. This value reports the
/// outcome of such an action to the API server. The report is sent when the value is dropped, so it
/// is also sent if the action is aborted.
pub(crate) struct JobReport {
    client: Client,
    ticket: u64,
    pub(crate) outcome: PodActionOutcome,
}

impl Drop for JobReport {
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let report = match &self.outcome {
            PodActionOutcome::Changed(diff) => json!({"ticket": self.ticket, "diff": diff}),
            PodActionOutcome::Failed(error) => json!({"ticket": self.ticket, "error": error}),
        };
        let client = self.client.clone();
        // Send the action's outcome to the API server, and ignore errors. If the request is lost,
        // the only effect is that the user sees the action as unfinished.
        runtime.spawn(async move {
            let _ = tokio::time::timeout(
                REPORT_TIMEOUT,
                post_to_step_by_step_api(&client, "finish", &report),
            )
            .await;
        });
    }
}

async fn post_to_step_by_step_api(
    client: &Client,
    operation: &str,
    input: &Value,
) -> kube::Result<Value> {
    let request = http::Request::post(format!("/skiff/slow/{operation}"));
    client.request(request.body(input.to_string().into()).map_err(kube::Error::HttpError)?).await
}
