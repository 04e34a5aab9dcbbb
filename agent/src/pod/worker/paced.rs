//! Connects a pod worker's jobs to the [`slow_motion`] mode of a lab.
//!
//! In slow motion, a student watches the cluster work one step at a time. So each job that changes
//! the node must first announce what it is going to do, and wait until the student lets it
//! continue. Afterwards the job reports what it has changed. This file does the waiting, and writes
//! both descriptions. Outside slow motion, jobs run without any delay.

use futures::future::BoxFuture;
use serde_json::{Value, json};

use super::{JobResult, Worker};
use crate::error::describe;
use crate::pod::model::fields;
use crate::runtime::State;
use crate::slow_motion::{self, PodActionOutcome};

/// A background task of a pod worker that changes the node. In the teaching mode "slow motion",
/// such a task waits until the student lets it continue.
pub(super) enum NodeChangingJob<'a> {
    /// Sets up the pod's volumes, sandbox and network.
    SetUp,
    /// Starts the container `name`.
    Start { name: &'a str },
    /// Stops the container `name`. The `reason` is empty unless the container is stopped for a
    /// restart.
    Stop { name: &'a str, reason: &'a str },
    /// Changes the resource limits of the container `name`.
    Resize { name: &'a str },
    /// Removes the pod's sandbox and disconnects the pod from the network.
    ReleaseSandbox,
    /// Removes everything that belongs to the pod from the node.
    CleanUp,
}

/// Delays one background task of a pod worker until the student lets it continue. The teaching mode
/// "slow motion" requires this. It contains `None` if the task need not wait.
pub(super) struct StudentApprovalGate(Option<Announcement>);

/// A pod worker's request to the student for permission to change the node. It is used in the
/// teaching mode "slow motion".
struct Announcement {
    /// The client that sends the request to the API server.
    client: kube::Client,
    /// The description of the planned change to the node, which the student sees.
    description: Value,
}

impl StudentApprovalGate {
    /// Returns a future that waits for the student's permission, if that is needed, and then runs
    /// `job`.
    pub(super) fn run(
        self,
        job: impl Future<Output = JobResult> + Send + 'static,
    ) -> BoxFuture<'static, JobResult> {
        self.run_boxed(Box::pin(job))
    }

    /// Does the work of `run`. This function is not generic, so it is compiled only once.
    fn run_boxed(self, job: BoxFuture<'static, JobResult>) -> BoxFuture<'static, JobResult> {
        let Some(Announcement { client, description }) = self.0 else { return job };
        Box::pin(async move {
            let mut report =
                slow_motion::wait_until_user_allows_action(&client, &description).await;
            let result = job.await;
            if let Some(report) = &mut report {
                report.outcome = describe_job_result(&result);
            }
            result
        })
    }
}

impl Worker {
    /// Returns a wrapper for running `job`. If the teaching mode "slow motion" has paused the
    /// agents, the wrapper waits for the student's permission first. Otherwise it runs `job` at
    /// once.
    pub(super) fn student_approval_gate(&self, job: NodeChangingJob<'_>) -> StudentApprovalGate {
        // A restarted agent repeats the set-up of each running sandbox. That changes nothing, so
        // the student is not asked for permission.
        let is_adoption =
            matches!(job, NodeChangingJob::SetUp) && self.observed.live_sandbox().is_some();
        if !slow_motion::is_paused() || is_adoption {
            return StudentApprovalGate(None);
        }

        // Describe for the student the current state of the pod's containers, and the next action.
        let mut observations = self.describe_container_states();
        let (work, action) = match job {
            NodeChangingJob::SetUp => ("set-up", "sets up the sandbox".into()),
            NodeChangingJob::Start { name } => ("start", format!("starts container {name}")),
            NodeChangingJob::Stop { name, reason: "" } => {
                ("stop", format!("stops container {name}"))
            }
            NodeChangingJob::Stop { name, reason } => {
                observations.push(reason.into());
                ("restart", format!("stops container {name}"))
            }
            NodeChangingJob::Resize { name } => ("resize", format!("resizes container {name}")),
            NodeChangingJob::ReleaseSandbox => ("release", "releases the sandbox".into()),
            NodeChangingJob::CleanUp => ("clean-up", "removes the remains".into()),
        };
        let namespace = fields::namespace(&self.pod);
        let pod = fields::name(&self.pod);
        let action = format!("{action} of Pod {namespace}/{pod}");
        let description = json!({
            "work": work,
            "namespace": namespace,
            "pod": pod,
            "action": action,
            "saw": observations
        });
        StudentApprovalGate(Some(Announcement { client: self.ctx.client.clone(), description }))
    }

    /// Describes the observed state of the sandbox and of each container, with one line for each.
    fn describe_container_states(&self) -> Vec<String> {
        let has_sandbox = self.observed.live_sandbox().is_some();
        let sandbox = if has_sandbox { "its sandbox runs" } else { "no sandbox runs" };
        let mut lines = vec![sandbox.to_owned()];

        let spec = skiff_api::pod::spec(&self.pod);
        for container in spec.init_containers.iter().flatten().chain(&spec.containers) {
            let name = &container.name;
            let state = self.observed.latest(name).map(|attempt| &attempt.container.state);
            lines.push(match state {
                Some(State::Running { .. }) => format!("container {name} runs"),
                Some(State::Exited { exit_code, .. }) => {
                    format!("container {name} has ended with code {exit_code}")
                }
                Some(State::Created) | None => format!("container {name} does not run"),
            });
        }
        lines
    }
}

/// Describes the result of a pod worker's background task. The description is for a student who
/// follows the cluster step by step. It is either the task's error, or the task's changes to the
/// node as the lines of a diff.
fn describe_job_result(result: &JobResult) -> PodActionOutcome {
    match result {
        JobResult::SetUp(Err(failed)) | JobResult::Start { result: Err(failed), .. } => {
            PodActionOutcome::Failed(format!("{}: {}", failed.reason, failed.message))
        }
        JobResult::Stop { result: Err(error), .. } => PodActionOutcome::Failed(error.to_string()),
        JobResult::Resize { result: Err(error), .. }
        | JobResult::Released(Err(error))
        | JobResult::Cleaned(Err(error)) => PodActionOutcome::Failed(describe(error)),
        _ => PodActionOutcome::Changed(describe_node_changes(result)),
    }
}

/// Describes what a pod worker's successful background task has changed on this machine, as the
/// lines of a diff.
fn describe_node_changes(result: &JobResult) -> Vec<String> {
    match result {
        JobResult::SetUp(Ok(ready)) => {
            let mut lines = vec![format!("+ Docker container {:.12} (sandbox)", ready.sandbox.id)];
            for ip in &ready.ips {
                lines.push(format!("+ address {ip}"));
            }
            lines
        }
        JobResult::Start { name, result: Ok(container) } => {
            vec![format!("+ Docker container {:.12} ({name})", container.id)]
        }
        JobResult::Stop { name, id, .. } => {
            vec![format!("- processes of Docker container {id:.12} ({name})")]
        }
        JobResult::Resize { name, id, .. } => {
            vec![format!("+ limits of Docker container {id:.12} ({name})")]
        }
        JobResult::Released(_) => vec!["- sandbox and address".into()],
        JobResult::Cleaned(_) => vec!["- containers, sandbox, address and files".into()],
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_job_is_described_with_its_cause() {
        let error = anyhow::anyhow!("busy").context("cannot remove the pod's volumes");
        let outcome = describe_job_result(&JobResult::Released(Err(error)));
        let PodActionOutcome::Failed(message) = outcome else { panic!("the job did not fail") };
        assert_eq!(message, "cannot remove the pod's volumes: busy");
    }
}
