//! Recovery of a worker after a panic in it or in one of its jobs.
//!
//! The pod's containers keep running. After a back-off a new worker adopts them, as after
//! a restart of the agent.

use std::sync::Arc;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;
use skiff_api::pod::uid;
use skiff_panics::{Backoff, Work, guard, subtask};
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::{JobResult, Mirror, Worker};
use crate::pod::fields;
use crate::runtime::labels;

impl Worker {
    /// Runs until the pod is removed from the API and from this node, or until
    /// cancelled; then the pod's containers keep running.
    pub async fn run(mut self, cancel: CancellationToken) {
        let name = self.describe("worker");
        let mut backoff = Backoff::default();
        while let Err(bug) = guard(Work::Pod, || name.clone(), self.reconcile(&cancel)).await {
            self.warn(None, "FailedSync", bug.to_string());
            if cancel.run_until_cancelled(Box::pin(self.recover(&mut backoff))).await.is_none() {
                return;
            }
        }
    }

    /// Starts a job. Its panic reaches the worker in place of its result.
    pub(in crate::pod) fn spawn_job(
        &mut self,
        job: impl Future<Output = JobResult> + Send + 'static,
    ) -> AbortHandle {
        self.spawn_boxed(Box::pin(job))
    }

    fn spawn_boxed(&mut self, job: BoxFuture<'static, JobResult>) -> AbortHandle {
        let name = self.describe("job");
        let began = std::time::Instant::now();
        let job = futures::FutureExt::inspect(job, move |done| {
            // Other jobs wait for grace periods or the API.
            if matches!(done, JobResult::SetUp(..) | JobResult::Start(..)) {
                crate::metrics::operations::POD_WORKER
                    .observe(&[("operation_type", "sync")], began);
            }
        });
        self.jobs.spawn(subtask(Work::Pod, move || name.clone(), job))
    }

    fn describe(&self, part: &str) -> String {
        format!("{part} of Pod {}/{}", fields::namespace(&self.pod), fields::name(&self.pod))
    }

    /// Replaces this worker by one that knows only the pod and its containers.
    async fn recover(&mut self, backoff: &mut Backoff) {
        self.jobs.shutdown().await;
        self.shared.created().await;
        self.forget_all_probes().await;
        let mut own = self.ctx.config.container_labels();
        own.insert(labels::POD_UID.into(), uid(&self.pod).into());
        let found = loop {
            tokio::time::sleep(backoff.failed()).await;
            self.inbox.forget_containers();
            match self.ctx.runtime.list(&own).await {
                Ok(found) => break found,
                Err(error) => debug!(%error, "containers not listed"),
            }
        };

        let mut pod = self.inbox.latest().unwrap_or_else(|| self.pod.clone());
        if self.gone {
            // Its spec may cause the panic, and the remains can be removed without it.
            pod = Arc::new(Pod { metadata: pod.metadata.clone(), ..Pod::default() });
        }
        let ctx = self.ctx.clone();
        let inbox = self.inbox.clone();
        let gone = self.inbox.is_gone();
        let old = std::mem::replace(self, Self::new(ctx, inbox, pod, gone, found, None));
        // The node tells these only once.
        self.observed.refused = old.observed.refused;
        self.observed.disruption = old.observed.disruption.or(self.observed.disruption.take());
        self.mirror =
            if matches!(old.mirror, Mirror::Creating) { Mirror::Missing } else { old.mirror };
    }
}
