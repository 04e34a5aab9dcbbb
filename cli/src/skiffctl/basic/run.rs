//! The `run` command runs an image in a new pod, and optionally attaches to the container.
//!
//! It differs from kubectl in two ways. `-t` does not need `-i`. With `--restart=OnFailure`, an
//! attached command exits when the container fails for the first time.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use clap::Args;
use k8s_openapi::api::core::v1::{EnvVar, Pod};
use serde_json::{Map, Value, json};
use skiff_api::patch::{apply_json, apply_merge, apply_strategic};
use skiff_api::pod::{is_terminal, phase};
use skiff_api::untyped::Place as _;

use super::expose::parse_key_values;
use crate::skiffctl::advanced::wait;
use crate::skiffctl::args::{DryRun, WriteObjectArgs};
use crate::skiffctl::shared::backlog::OutputBacklog;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::Kind;
use crate::skiffctl::shared::duration;
use crate::skiffctl::shared::streams::{self, Input, Notes};
use crate::skiffctl::shared::target::FoundObject;
use crate::skiffctl::shared::typed::{decode, items};
use crate::skiffctl::shared::write::{self, ResultPrinter};
use crate::skiffctl::troubleshooting::attach;

/// The arguments of `skiffctl run`.
#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// Name of the pod
    name: String,
    /// Container image to run
    #[arg(long)]
    image: String,
    /// Set an environment variable, as NAME=VALUE
    #[arg(long)]
    env: Vec<String>,
    /// Port on which the container listens
    #[arg(long)]
    port: Option<u16>,
    /// Also create a Service for the port
    #[arg(long, requires = "port")]
    expose: bool,
    /// Labels of the pod, as key=value,…
    #[arg(short = 'l', long)]
    labels: Option<String>,
    /// Add an annotation to the pod, as key=value
    #[arg(long)]
    annotations: Vec<String>,
    /// Restart policy: Always, OnFailure or Never
    #[arg(long, default_value = "Always")]
    restart: String,
    /// When to pull the image: Always, IfNotPresent or Never
    #[arg(long)]
    image_pull_policy: Option<String>,
    /// Use the words after `--` as the container's command instead of its arguments
    #[arg(long)]
    command: bool,
    /// A patch to apply to the generated pod, in JSON or YAML
    #[arg(long)]
    overrides: Option<String>,
    /// Patch type of --overrides: merge, strategic or json
    #[arg(long, default_value = "merge", value_parser = ["merge", "strategic", "json"], hide_possible_values = true)]
    override_type: String,
    /// Run a privileged container
    #[arg(long)]
    privileged: bool,
    /// Keep the container's standard input open, and attach to it
    #[arg(short = 'i', long)]
    stdin: bool,
    /// Do not close the container's standard input when the first attached session ends
    #[arg(long)]
    leave_stdin_open: bool,
    /// Give the container a terminal
    #[arg(short, long)]
    tty: bool,
    /// Attach to the container [default: true if -i is set]
    #[arg(long, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    attach: Option<bool>,
    /// Delete the pod when the session ends; needs -i or --attach
    #[arg(long)]
    rm: bool,
    /// Print only the output of the command
    #[arg(short, long)]
    quiet: bool,
    /// Maximum time to wait for the pod to start before attaching
    #[arg(long, default_value = "1m0s")]
    pod_running_timeout: String,
    #[command(flatten)]
    write: WriteObjectArgs,
    /// Arguments for the container
    first_words: Vec<String>,
    /// More arguments for the container, after `--`
    #[arg(last = true)]
    words: Vec<String>,
}

pub(crate) async fn run(session: &Session, args: RunArgs) -> anyhow::Result<ExitCode> {
    let attaches = args.attach.unwrap_or(args.stdin);
    if args.rm && !attaches {
        bail!("--rm should only be used for attached containers");
    }
    if attaches && args.write.dry_run != DryRun::None {
        bail!(
            "--dry-run={} can't be used with attached containers options (--attach, --stdin, or \
             --tty)",
            if args.write.dry_run == DryRun::Client { "client" } else { "server" }
        );
    }
    let limit = duration::parse(&args.pod_running_timeout)?;
    let mut pod = plan_pod(&args)?;
    if let Some(text) = &args.overrides {
        apply_overrides(&mut pod, text, &args.override_type)?;
    }
    if let Some(namespace) = session.global.given_namespace() {
        pod.put(&["metadata", "namespace"], namespace);
    }
    let kind = Kind::built_in_for_object(&pod)?;
    let report = ResultPrinter::new(&args.write)?;
    let namespace = &session.namespace;
    let created = write::create(session, &args.write, "run", &kind, namespace, pod).await?;
    if !attaches {
        report.print_result(&kind, created.clone(), "created")?;
    }
    let mut created_objects =
        vec![FoundObject { kind, namespace: namespace.clone(), object: created.clone() }];
    if args.expose {
        let mut service = plan_service(&args, &created);
        if let Some(namespace) = session.global.given_namespace() {
            service.put(&["metadata", "namespace"], namespace);
        }
        let services = Kind::built_in_for_object(&service)?;
        let service =
            write::create(session, &args.write, "run", &services, namespace, service).await?;
        report.print_result(&services, service.clone(), "created")?;
        created_objects.push(FoundObject {
            kind: services,
            namespace: namespace.clone(),
            object: service,
        });
    }
    if !attaches {
        return Ok(ExitCode::SUCCESS);
    }
    let session_result = tokio::select! {
        result = attach_and_wait_for_exit(session, &args, &created_objects[0], limit) => result,
        _ = tokio::signal::ctrl_c(), if args.rm => Ok(ExitCode::from(130)),
    };
    if args.rm {
        for found in &created_objects {
            write::delete(session, found, None).await?;
            if !args.quiet {
                println!("{} {:?} deleted", found.kind.singular, found.name());
            }
        }
    }
    session_result
}

/// Attaches to the container as soon as it runs. Returns the container's exit code, or success if
/// the container is meant to keep running after the session.
async fn attach_and_wait_for_exit(
    session: &Session,
    args: &RunArgs,
    pod: &FoundObject,
    limit: Duration,
) -> anyhow::Result<ExitCode> {
    // Take the name from the created pod, because `--overrides` may have changed it.
    let kind = &pod.kind;
    let name = pod.name();
    let pod = wait_for_pod_start(session, kind, name, limit).await?;
    let input = Input::from_flags(args.stdin, args.tty);
    let notes = Notes::from_quiet_flag(args.quiet);
    let container = streams::choose_container(&pod, None, notes)?;
    let backlog = &mut OutputBacklog::new(session, name, &container);
    // Ignore the exit code of the attach session. The code below chooses the command's exit code.
    let _: ExitCode =
        attach::attach_or_print_log(session, backlog, &pod, &container, input, notes).await?;
    if args.restart == "Always" || args.leave_stdin_open {
        if !args.rm && !args.quiet {
            eprintln!(
                "Session ended, resume using 'skiffctl attach {name} -c {container} -i -t' \
                 command when the pod is running"
            );
        }
        return Ok(ExitCode::SUCCESS);
    }
    let exit_code_if_ended = |object: Option<&Value>| {
        let Some(object) = object else {
            return Some(Err(anyhow!("pod {name} was deleted before its container exited")));
        };
        decode::<Pod>(object).map(|pod| container_exit_code(&pod, &container)).transpose()
    };
    let code =
        wait::watch_object_until(session, kind, &session.namespace, name, exit_code_if_ended)
            .await??;
    // With a terminal, the session detaches when the input ends, so print the remaining output from
    // the log. Ignore errors, because the exit code is valid even if the log cannot be read.
    let _ = backlog.catch_up().await;
    if code != 0 {
        eprintln!("pod {}/{name} terminated (Error)", session.namespace);
    }
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
}

/// Returns the container's exit code, or `None` if the container has not exited. If the pod has
/// failed, but the container reports no error code, returns 1.
fn container_exit_code(pod: &Pod, container: &str) -> Option<i32> {
    let state = attach::container_state_of(pod, container);
    let code = state.and_then(|state| state.terminated.as_ref()).map(|ended| ended.exit_code);
    if phase(pod) == "Failed" {
        return code.filter(|code| *code != 0).or(Some(1));
    }
    code
}

/// Waits until a pod is running or has finished, and returns the pod. During the wait, it prints
/// each unusual reason for the delay once.
pub(crate) async fn wait_for_pod_start(
    session: &Session,
    kind: &Kind,
    name: &str,
    limit: Duration,
) -> anyhow::Result<Pod> {
    let mut reported: Vec<String> = Vec::new();
    let pod_if_started = |object: Option<&Value>| {
        let Some(object) = object else {
            return Some(Err(anyhow!("pod {name} was deleted before it started")));
        };
        let pod = match decode::<Pod>(object) {
            Ok(pod) if phase(&pod) != "Running" && !is_terminal(&pod) => pod,
            decoded => return Some(decoded),
        };
        let reason = reason_for_waiting(&pod).unwrap_or_default();
        let is_usual = reason.is_empty() || reason == "ContainerCreating";
        if !is_usual && !reported.iter().any(|known| known == reason) {
            eprintln!("waiting for pod {name}: {reason}");
            reported.push(reason.to_owned());
        }
        None
    };
    let watched = wait::watch_object_until(session, kind, &session.namespace, name, pod_if_started);
    tokio::time::timeout(limit, watched).await.with_context(|| {
        format!(
            "timed out waiting for pod {name} to run; `skiffctl describe pod {name}` shows the \
             reason"
        )
    })??
}

/// Returns the message, or else the reason, with which the pod's first container waits.
fn reason_for_waiting(pod: &Pod) -> Option<&str> {
    let status = items(&pod.status.as_ref()?.container_statuses).first()?;
    let waiting = status.state.as_ref()?.waiting.as_ref()?;
    waiting.message.as_deref().or(waiting.reason.as_deref())
}

/// Applies the patch from `--overrides` to the generated pod.
fn apply_overrides(pod: &mut Value, text: &str, patch_type: &str) -> anyhow::Result<()> {
    let documents = skiff_text::yaml::read_all(text).context("invalid --overrides")?;
    let [patch] = documents.as_slice() else {
        bail!("--overrides must contain exactly one JSON or YAML document")
    };
    let shape = skiff_api::shape::Struct::named("core.v1.Pod");
    match (patch_type, shape) {
        ("json", _) => apply_json(pod, patch)?,
        ("strategic", Some(shape)) => apply_strategic(pod, patch, shape)?,
        _ => apply_merge(pod, patch),
    }
    Ok(())
}

fn plan_service(args: &RunArgs, pod: &Value) -> Value {
    let labels = &pod["metadata"]["labels"];
    let mut service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": args.name},
        "spec": {"selector": labels,
            "ports": [{"port": args.port, "targetPort": args.port, "protocol": "TCP"}]}
    });
    if args.labels.is_some() {
        service.put(&["metadata", "labels"], labels.clone());
    }
    service
}

fn plan_pod(args: &RunArgs) -> anyhow::Result<Value> {
    if args.image.is_empty() {
        bail!("--image is required");
    }
    let labels = match args.labels.as_ref().filter(|text| !text.is_empty()) {
        Some(text) => parse_key_values(text.split(','))?,
        None => Map::from_iter([("run".to_owned(), args.name.clone().into())]),
    };
    let mut container = json!({"name": args.name, "image": args.image});
    if let Some(env) = parse_env(&args.env)? {
        container.put(&["env"], skiff_codec::encode(&env)?);
    }
    if let Some(port) = args.port {
        container.put(&["ports"], json!([{"containerPort": port}]));
    }
    let words = [args.first_words.as_slice(), &args.words].concat();
    if !words.is_empty() {
        container.put(&[if args.command { "command" } else { "args" }], json!(words));
    }
    if let Some(policy) = &args.image_pull_policy {
        container.put(&["imagePullPolicy"], policy.clone());
    }
    if args.privileged {
        container.put(&["securityContext"], json!({"privileged": true}));
    }
    if args.stdin {
        container.put(&["stdin"], true);
        container.put(&["stdinOnce"], !args.leave_stdin_open);
    }
    if args.tty {
        container.put(&["tty"], true);
    }
    let mut metadata = json!({"name": args.name, "labels": labels});
    if !args.annotations.is_empty() {
        metadata
            .put(&["annotations"], parse_key_values(args.annotations.iter().map(String::as_str))?);
    }
    Ok(json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": metadata,
        "spec": {"containers": [container], "dnsPolicy": "ClusterFirst", "restartPolicy": args.restart}
    }))
}

/// Parses `NAME=VALUE` pairs into a container's environment variables. Returns `None` if there are
/// no pairs.
pub(crate) fn parse_env(pairs: &[String]) -> anyhow::Result<Option<Vec<EnvVar>>> {
    let mut env = Vec::new();
    for pair in pairs {
        let (name, value) = pair
            .split_once('=')
            .with_context(|| format!("{pair:?} is not in the form NAME=VALUE"))?;
        env.push(EnvVar { name: name.to_owned(), value: Some(value.to_owned()), value_from: None });
    }
    Ok((!env.is_empty()).then_some(env))
}
