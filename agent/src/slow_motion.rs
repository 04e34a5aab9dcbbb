//! Slow motion of a lab: while agents are paused, each job on a pod waits for its turn.
//!
//! The API server holds an agent's writes by itself, but cannot see calls to Docker. So a
//! paused agent asks it first. An agent that is not paused asks nothing, and works on
//! without a master.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Client;
use kube::runtime::watcher::Config;
use serde_json::{Value, json};
use skiff_client::{Api, Cache, Reflector};

/// Pause before a job asks again for its turn.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Time-out for the report of a job's end.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether the agent of this process may be paused. Only [`follow`] sets it.
static PAUSED: AtomicBool = AtomicBool::new(false);

/// Makes the agent obey the lab's pause. Call it before the agent starts; the future never ends.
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

/// Waits until `act` may happen. Returns a report to fill in if a step has released it.
pub(crate) async fn wait_for_permission(client: &Client, act: &Value) -> Option<JobReport> {
    while is_paused() {
        match post_slow_motion_request(client, "act", act).await {
            Ok(ticket) => {
                let outcome = Outcome::Changed(vec![
                    "  (the pod has ended or was deleted meanwhile)".to_owned(),
                ]);
                return ticket.as_u64().map(|ticket| JobReport {
                    client: client.clone(),
                    ticket,
                    outcome,
                });
            }
            // This master has no slow motion.
            Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => break,
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
    None
}

/// The outcome of a job, as a lab shows it.
pub(crate) enum Outcome {
    /// Its changes to the node, as the lines of a diff.
    Changed(Vec<String>),
    /// The message of its error.
    Failed(String),
}

/// The end of a released job. It is sent when dropped, so also for a job that is aborted.
pub(crate) struct JobReport {
    client: Client,
    ticket: u64,
    pub(crate) outcome: Outcome,
}

impl Drop for JobReport {
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let report = match &self.outcome {
            Outcome::Changed(diff) => json!({"ticket": self.ticket, "diff": diff}),
            Outcome::Failed(error) => json!({"ticket": self.ticket, "error": error}),
        };
        let client = self.client.clone();
        // A lost report only leaves its step unfinished.
        runtime.spawn(async move {
            let _ = tokio::time::timeout(
                REPORT_TIMEOUT,
                post_slow_motion_request(&client, "finish", &report),
            )
            .await;
        });
    }
}

async fn post_slow_motion_request(
    client: &Client,
    operation: &str,
    input: &Value,
) -> kube::Result<Value> {
    let request = http::Request::post(format!("/skiff/slow/{operation}"));
    client.request(request.body(input.to_string().into()).map_err(kube::Error::HttpError)?).await
}
