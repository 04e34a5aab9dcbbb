//! Reports the problems of this machine as Events on its Node.
//!
//! People look at `kubectl describe node` long before they read a machine's log. But the code that
//! finds a problem often cannot write an Event. For example, the checks at the start run before the
//! Node exists. Such code calls [`warn`] or [`report`], which put the problem into a queue. The task
//! [`record_as_events`] takes each problem from that queue, and writes the Event.
//!
//! There is one queue in each process, because a process runs on one machine. A master without a
//! Node does not run the task, so its problems appear only in its log.

use std::collections::VecDeque;

use k8s_openapi::api::core::v1::{Node, ObjectReference};
use kube::Client;
use parking_lot::Mutex;
use skiff_util::panics::Backoff;
use tokio::sync::Notify;

use crate::{Api, Recorder, RecorderOptions, Severity};

/// The problems that wait for their Events. The queue has at most one problem for each reason, so
/// it stays short while no master answers.
static QUEUE: Mutex<VecDeque<Problem>> = Mutex::new(VecDeque::new());
static PROBLEM_QUEUED: Notify = Notify::const_new();

struct Problem {
    reason: &'static str,
    message: String,
}

/// Logs a warning about this machine, and [reports](report) the same text as an Event.
pub fn warn(reason: &'static str, message: String) {
    // The warning has its own log target, because a terminal hides this crate's routine warnings.
    tracing::warn!(target: "skiff_machine", "{message}");
    report(reason, message);
}

/// Queues a Warning Event for this machine's Node, and returns at once.
///
/// `reason` is one word, such as `HostFirewall`. `message` says what is wrong and how to fix it. If
/// an Event with the same reason is still waiting, the new message replaces that Event's message.
pub fn report(reason: &'static str, message: String) {
    let mut queue = QUEUE.lock();
    queue.retain(|problem| problem.reason != reason);
    queue.push_back(Problem { reason, message });
    PROBLEM_QUEUED.notify_one();
}

/// Writes an Event on the Node `node_name` for each reported problem. This function never returns.
pub async fn record_as_events(client: Client, node_name: String) {
    let options = RecorderOptions {
        host: Some(node_name.clone()),
        is_rate_limited: true,
        ..RecorderOptions::default()
    };
    let (recorder, write_events) = Recorder::new(client.clone(), options);
    // kubectl expects the node's name as the UID when it looks up the Events of a node.
    let node = ObjectReference {
        api_version: Some("v1".into()),
        kind: Some("Node".into()),
        name: Some(node_name.clone()),
        uid: Some(node_name.clone()),
        ..ObjectReference::default()
    };

    let record_problems = async {
        loop {
            PROBLEM_QUEUED.notified().await;
            // The recorder does not retry, so wait until a master answers.
            wait_until_node_exists(&client, &node_name).await;
            let problems = std::mem::take(&mut *QUEUE.lock());
            for Problem { reason, message } in problems {
                recorder.record("kubelet", &node, Severity::Warning, reason, message);
            }
        }
    };
    tokio::join!(record_problems, write_events);
}

async fn wait_until_node_exists(client: &Client, node_name: &str) {
    let nodes = Api::<Node>::all(client.clone());
    let mut backoff = Backoff::default();
    while nodes.get(node_name).await.is_err() {
        tokio::time::sleep(backoff.failed()).await;
    }
}
