//! Runs a pod worker and its jobs, and recovers from their panics.
//!
//! A bug that one pod triggers must not stop the whole agent. So a panic in a job is passed on to
//! the job's worker, and a panic in a worker is caught here. The pod's containers keep running.
//! After a back-off, a new worker adopts the containers, as it would after a restart of the agent.

use std::sync::Arc;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;
use skiff_api::pod::uid;
use skiff_util::panics::{Backoff, Work, guard, subtask};
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::{JobResult, Worker};
use crate::pod::model::fields;
use crate::runtime::labels;

impl Worker {
    /// Runs the worker until the pod is removed from the API and from this node, or until `cancel`
    /// is cancelled. After a cancellation, the pod's containers keep running.
    pub(crate) async fn run(mut self, cancel: CancellationToken) {
        let name = self.task_name_for_panic_report("worker");
        let mut backoff = Backoff::default();
        while let Err(bug) = guard(Work::Pod, || name.clone(), self.reconcile(&cancel)).await {
            // The worker has panicked. Tell the user, and continue with a new worker.
            self.record_warning_event(None, "FailedSync", bug.to_string());
            let recovery = Box::pin(self.recover_from_panic(&mut backoff));
            let was_cancelled = cancel.run_until_cancelled(recovery).await.is_none();
            if was_cancelled {
                return;
            }
        }
    }

    /// Starts `job` in a separate task, and returns a handle that can abort the job. If the job
    /// panics, the worker receives the panic instead of a result.
    pub(super) fn spawn_job(
        &mut self,
        job: impl Future<Output = JobResult> + Send + 'static,
    ) -> AbortHandle {
        self.spawn_boxed_job(Box::pin(job))
    }

    /// Does the work of `spawn_job`. This function is not generic, so it is compiled only once.
    fn spawn_boxed_job(&mut self, job: BoxFuture<'static, JobResult>) -> AbortHandle {
        let name = self.task_name_for_panic_report("job");
        let started_at = std::time::Instant::now();
        let job = futures::FutureExt::inspect(job, move |result| {
            // Record the duration only for setting up a pod and for starting a container. The
            // duration of the worker's other tasks says little, because they wait for grace periods
            // or for the API server.
            if matches!(result, JobResult::SetUp(..) | JobResult::Start { .. }) {
                crate::metrics::operations::POD_WORKER
                    .observe_time_since(&[("operation_type", "sync")], started_at);
            }
        });
        self.jobs.tasks.spawn(subtask(Work::Pod, move || name.clone(), job))
    }

    /// Returns the name that identifies a task of this pod in the report of a panic, such as
    /// `job of Pod default/web`.
    fn task_name_for_panic_report(&self, task_kind: &str) -> String {
        format!("{task_kind} of Pod {}/{}", fields::namespace(&self.pod), fields::name(&self.pod))
    }

    /// Replaces this worker by a new worker that starts again from the pod and its containers.
    async fn recover_from_panic(&mut self, backoff: &mut Backoff) {
        // Stop the background tasks and probes of the worker that has panicked. The pod's
        // containers keep running.
        self.jobs.tasks.shutdown().await;
        self.jobs.shared.created().await;
        self.stop_all_probes().await;

        // Wait for the back-off, and list the pod's containers. Retry until that succeeds.
        let mut pod_labels = self.ctx.config.container_labels();
        pod_labels.insert(labels::POD_UID.into(), uid(&self.pod).into());
        let containers = loop {
            tokio::time::sleep(backoff.failed()).await;
            self.inbox.discard_container_list();
            match self.ctx.runtime.list(&pod_labels).await {
                Ok(containers) => break containers,
                Err(error) => debug!(%error, "cannot list the pod's containers, will try again"),
            }
        };

        let mut pod = self.inbox.latest_pod().unwrap_or_else(|| self.pod.clone());
        if self.gone {
            // Drop the pod's spec, because the spec may be what made the worker panic. A pod that
            // is gone from the API can be removed from the node without its spec.
            pod = Arc::new(Pod { metadata: pod.metadata.clone(), ..Pod::default() });
        }

        // Replace the worker.
        let ctx = self.ctx.clone();
        let inbox = self.inbox.clone();
        let gone = self.inbox.is_gone();
        let new_worker = Self::new(ctx, inbox, pod, gone, containers, None);
        let old_worker = std::mem::replace(self, new_worker);

        // Copy the facts that the previous worker was told only once. These are the node's refusal
        // of the pod, the node's wish to stop the pod, and the state of the mirror pod.
        self.observed.refused = old_worker.observed.refused;
        if let Some(disruption) = old_worker.observed.disruption {
            self.observed.disruption = Some(disruption);
        }
        self.mirror.inherit_state(old_worker.mirror);
    }
}
