//! Makes a worker's jobs steps of a lab's [`slow_motion`], and words them.

use futures::future::BoxFuture;
use serde_json::{Value, json};

use super::{JobResult, Worker};
use crate::pod::fields;
use crate::slow_motion::{self, Outcome};

/// A job that changes the node. The first field is the name of a container.
pub(super) enum Job<'a> {
    SetUp,
    Start(&'a str),
    /// With the reason for a restart, or an empty one.
    Stop(&'a str, &'a str),
    Resize(&'a str),
    Release,
    CleanUp,
}

/// Delays one job. It is empty unless agents are paused.
pub(super) struct Pace(Option<(kube::Client, Value)>);

impl Pace {
    /// Runs `job` when its turn has come.
    pub(super) fn run(
        self,
        job: impl Future<Output = JobResult> + Send + 'static,
    ) -> BoxFuture<'static, JobResult> {
        self.run_boxed(Box::pin(job))
    }

    fn run_boxed(self, job: BoxFuture<'static, JobResult>) -> BoxFuture<'static, JobResult> {
        let Some((client, act)) = self.0 else { return job };
        Box::pin(async move {
            let mut report = slow_motion::turn(&client, &act).await;
            let result = job.await;
            if let Some(report) = &mut report {
                report.outcome = changes(&result);
            }
            result
        })
    }
}

impl Worker {
    pub(super) fn pace(&self, job: Job<'_>) -> Pace {
        // A restarted agent sets up running sandboxes again, which changes nothing.
        let adopts = matches!(job, Job::SetUp) && self.observed.live_sandbox().is_some();
        if !slow_motion::is_paused() || adopts {
            return Pace(None);
        }
        let mut saw = self.describe_observed();
        let (work, action) = match job {
            Job::SetUp => ("set-up", "sets up the sandbox".into()),
            Job::Start(name) => ("start", format!("starts container {name}")),
            Job::Stop(name, "") => ("stop", format!("stops container {name}")),
            Job::Stop(name, reason) => {
                saw.push(reason.into());
                ("restart", format!("stops container {name}"))
            }
            Job::Resize(name) => ("resize", format!("resizes container {name}")),
            Job::Release => ("release", "releases the sandbox".into()),
            Job::CleanUp => ("clean-up", "removes the remains".into()),
        };
        let namespace = fields::namespace(&self.pod);
        let pod = fields::name(&self.pod);
        let action = format!("{action} of Pod {namespace}/{pod}");
        let act =
            json!({"work": work, "namespace": namespace, "pod": pod, "action": action, "saw": saw});
        Pace(Some((self.ctx.client.clone(), act)))
    }

    /// The pod's sandbox and containers in Docker.
    fn describe_observed(&self) -> Vec<String> {
        let spec = skiff_api::pod::spec(&self.pod);
        let containers = spec.init_containers.iter().flatten().chain(&spec.containers).map(|one| {
            let name = &one.name;
            let latest = self.observed.latest(&one.name);
            match latest.map(|attempt| (attempt.is_running(), attempt.exit_code())) {
                Some((true, _)) => format!("container {name} runs"),
                Some((_, Some(code))) => format!("container {name} has ended with code {code}"),
                _ => format!("container {name} does not run"),
            }
        });
        let sandbox =
            self.observed.live_sandbox().map_or("no sandbox runs", |_| "its sandbox runs");
        std::iter::once(sandbox.to_owned()).chain(containers).collect()
    }
}

/// The effect of a job on the node as a diff, or its error.
fn changes(result: &JobResult) -> Outcome {
    Outcome::Changed(match result {
        JobResult::SetUp(Err(failed)) | JobResult::Start(_, Err(failed)) => {
            return Outcome::Failed(format!("{}: {}", failed.reason, failed.message));
        }
        JobResult::Stop(.., Err(error)) => return Outcome::Failed(error.to_string()),
        JobResult::Resize(.., Err(error))
        | JobResult::Released(Err(error))
        | JobResult::Cleaned(Err(error)) => return Outcome::Failed(error.to_string()),
        JobResult::SetUp(Ok(ready)) => {
            let sandbox = format!("+ Docker container {:.12} (sandbox)", ready.sandbox.id);
            [sandbox]
                .into_iter()
                .chain(ready.ips.iter().map(|ip| format!("+ address {ip}")))
                .collect()
        }
        JobResult::Start(name, Ok(new)) => {
            vec![format!("+ Docker container {:.12} ({name})", new.id)]
        }
        JobResult::Stop(name, id, _) => {
            vec![format!("- processes of Docker container {id:.12} ({name})")]
        }
        JobResult::Resize(name, id, _) => {
            vec![format!("+ limits of Docker container {id:.12} ({name})")]
        }
        JobResult::Released(_) => vec!["- sandbox and address".into()],
        JobResult::Cleaned(_) => vec!["- containers, sandbox, address and files".into()],
        _ => Vec::new(),
    })
}
