//! `debug`: runs tools beside a pod's containers, in a copy of a pod, or on a node.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use http::Method;
use serde_json::{Value, json};
use skiff_api::patch::apply_merge;
use skiff_api::untyped::{Place as _, text};

use super::attach;
use crate::skiffctl::advanced::wait;
use crate::skiffctl::basic::run;
use crate::skiffctl::shared::backlog::OutputBacklog;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::Kind;
use crate::skiffctl::shared::target::FoundObject;
use crate::skiffctl::shared::write;

/// How long to wait for the debug container to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The arguments of `skiffctl debug`.
#[derive(Debug, Args)]
pub(crate) struct DebugArgs {
    /// The pod or node to debug: POD, pod/NAME or node/NAME
    target: String,
    /// Image of the new container
    #[arg(long)]
    image: Option<String>,
    /// Name of the new container, or of the container to change in a copy of the pod
    #[arg(short, long)]
    container: Option<String>,
    /// Let the debug container see the processes of this container
    #[arg(long = "target", value_name = "CONTAINER", conflicts_with = "copy_to")]
    of: Option<String>,
    /// Create a copy of the pod with this name, and debug the copy
    #[arg(long, value_name = "NAME")]
    copy_to: Option<String>,
    /// Delete the original pod after --copy-to has copied it
    #[arg(long, requires = "copy_to")]
    replace: bool,
    /// Let the containers of the copied pod see each other's processes; requires --copy-to
    #[arg(long, requires = "copy_to", default_value = "true", action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true", require_equals = true, hide_possible_values = true)]
    share_processes: bool,
    /// Run the copy on the same node as the original pod; requires --copy-to
    #[arg(long, requires = "copy_to")]
    same_node: bool,
    /// Change images in the copy, as CONTAINER=IMAGE; requires --copy-to
    #[arg(long, requires = "copy_to", value_delimiter = ',')]
    set_image: Vec<String>,
    /// Security profile that sets the privileges of the debug container
    #[arg(long, default_value = "general", value_parser = ["legacy", "general", "baseline", "restricted", "netadmin", "sysadmin"])]
    profile: String,
    /// Environment variables of the debug container, as NAME=VALUE
    #[arg(long)]
    env: Vec<String>,
    /// When to pull the image: Always, IfNotPresent or Never
    #[arg(long)]
    image_pull_policy: Option<String>,
    /// Keep standard input open, and connect to it
    #[arg(short = 'i', long)]
    stdin: bool,
    /// Give the container a terminal
    #[arg(short, long)]
    tty: bool,
    /// Attach to the container after it starts [default: true if -i is set]
    #[arg(long, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    attach: Option<bool>,
    /// Print only the output of the command
    #[arg(short, long)]
    quiet: bool,
    /// The command to run in the container, after `--`
    #[arg(last = true)]
    command: Vec<String>,
}

pub(crate) async fn run(session: &Session, args: DebugArgs) -> anyhow::Result<ExitCode> {
    let pods = session.kinds().await?.find("pods")?;
    let (kind, name) = args.target.split_once('/').unwrap_or(("pods", &args.target));
    let kind = session.kinds().await?.find(kind)?;
    let object = session.get(&kind.object_path(&session.namespace, name)).await?;
    let (pod, container) = match (kind.kind.as_str(), &args.copy_to) {
        ("Node", _) => {
            let pod = plan_node_debug_pod(&args, name, &random_name_suffix())?;
            let container = args.container.as_deref().unwrap_or("debugger").to_owned();
            (create_debug_pod(session, &args, pods, pod).await?, container)
        }
        ("Pod", Some(copy)) => {
            let (pod, container) = plan_pod_copy(&args, &object, copy, &random_name_suffix())?;
            let copied = create_debug_pod(session, &args, pods, pod).await?;
            if args.replace {
                let namespace = session.namespace.clone();
                write::delete(
                    session,
                    &FoundObject { kind: kind.clone(), namespace, object },
                    None,
                )
                .await?;
            }
            (copied, container)
        }
        ("Pod", None) => {
            let container = plan_container(&args, &random_name_suffix())?;
            let container_name = text(&container["name"]).to_owned();
            if !args.quiet && args.container.is_none() {
                eprintln!("Defaulting debug container name to {container_name}.");
            }
            let patch = json!({"spec": {"ephemeralContainers": [container]}});
            let path =
                format!("{}/ephemeralcontainers", pods.object_path(&session.namespace, name));
            session.patch(&path, write::STRATEGIC_MERGE_PATCH, &patch).await?;
            (name.to_owned(), container_name)
        }
        (other, _) => bail!("cannot debug a {other}; specify a pod or a node"),
    };
    if !args.attach.unwrap_or(args.stdin) {
        return Ok(ExitCode::SUCCESS);
    }
    let started = |pod: Option<&Value>| {
        let state = attach::container_state_of(pod?, &container);
        pod.filter(|_| state["running"].is_object() || state["terminated"].is_object()).cloned()
    };
    // Wait for the pod to start only if this command created the pod. An ephemeral container can
    // also run in an existing pod that is stuck in its init containers.
    if pod != name {
        run::wait_for_pod_start(session, pods, &pod, START_TIMEOUT).await?;
    }
    let waited = wait::watch_object_until(session, pods, &session.namespace, &pod, false, started);
    let waited = tokio::time::timeout(START_TIMEOUT, waited).await;
    let object = waited.with_context(|| {
        format!(
            "timed out waiting for the container {container} to start; run \
             `skiffctl describe pod {pod}` to see why"
        )
    })??;
    let stdin = args.stdin;
    let tty = args.tty;
    let quiet = args.quiet;
    let object = object
        .with_context(|| format!("pod {pod} was deleted before the debug container started"))?;
    let backlog = &mut OutputBacklog::new(session, &pod, &container);
    attach::attach_or_print_log(session, backlog, &object, &container, stdin, tty, quiet).await
}

async fn create_debug_pod(
    session: &Session,
    args: &DebugArgs,
    pods: &Kind,
    pod: Value,
) -> anyhow::Result<String> {
    let created = session
        .request_json(Method::POST, &pods.path(Some(&session.namespace)), Some(&pod))
        .await?;
    let name = created["metadata"]["name"].as_str().context("the pod has no name")?.to_owned();
    if !args.quiet {
        eprintln!(
            "Creating debugging pod {name} with container {} on node {}.",
            args.container.as_deref().unwrap_or("debugger"),
            created["spec"]["nodeName"].as_str().unwrap_or("(to be scheduled)")
        );
    }
    Ok(name)
}

/// Returns five pseudo-random characters for the end of a new name, so that the name is very
/// unlikely to exist already.
fn random_name_suffix() -> String {
    const LETTERS: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    let mut seed = jiff::Timestamp::now().as_nanosecond() as usize ^ (std::process::id() as usize);
    let mut letter = || {
        let letter = LETTERS[seed % LETTERS.len()];
        seed /= LETTERS.len();
        char::from(letter)
    };
    (0..5).map(|_| letter()).collect()
}

/// Returns the `securityContext` for a `--profile` value, or null if the profile needs none.
fn security_context(profile: &str, on_node: bool) -> Value {
    match profile {
        "sysadmin" => json!({"privileged": true}),
        "netadmin" => json!({"capabilities": {"add": ["NET_ADMIN", "NET_RAW"]}}),
        "restricted" => json!({
            "allowPrivilegeEscalation": false, "runAsNonRoot": true, "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"}
        }),
        "general" if !on_node => json!({"capabilities": {"add": ["SYS_PTRACE"]}}),
        _ => Value::Null,
    }
}

/// Adds the privileges of a profile to a container's `securityContext`. The profiles `baseline` and
/// `restricted` replace the existing `securityContext` instead.
fn add_profile_to_container(profile: &str, container: &mut Value) {
    if let ("baseline" | "restricted", Some(fields)) = (profile, container.as_object_mut()) {
        fields.remove("securityContext");
    }
    let mut profile_context = security_context(profile, false);
    if let Some(Value::Array(added)) = profile_context.pointer_mut("/capabilities/add") {
        let existing = container["securityContext"]["capabilities"]["add"].as_array();
        added.splice(..0, existing.into_iter().flatten().cloned());
    }
    if !profile_context.is_null() {
        apply_merge(container.place(&["securityContext"]), &profile_context);
    }
}

/// Builds the new debug container from the flags.
fn plan_container(args: &DebugArgs, suffix: &str) -> anyhow::Result<Value> {
    let image =
        args.image.as_deref().context("you must specify --image when not using --copy-to")?;
    let name = args.container.clone().unwrap_or_else(|| format!("debugger-{suffix}"));
    let mut container = json!({"name": name, "image": image, "terminationMessagePolicy": "File"});
    configure_container(args, &mut container)?;
    Ok(container)
}

/// Applies the flags to a new container, or to an existing container in a copy of the pod.
fn configure_container(args: &DebugArgs, container: &mut Value) -> anyhow::Result<()> {
    let fields = [
        ("stdin", args.stdin.then(|| true.into())),
        ("tty", args.tty.then(|| true.into())),
        ("command", (!args.command.is_empty()).then(|| json!(args.command))),
        ("imagePullPolicy", args.image_pull_policy.clone().map(Value::from)),
        ("targetContainerName", args.of.clone().map(Value::from)),
    ];
    for (field, value) in fields {
        if let Some(value) = value {
            container.put(&[field], value);
        }
    }
    add_profile_to_container(&args.profile, container);
    run::set_env(container, &args.env)
}

/// Builds the pod that debugs a node. If the profile allows it, the pod shares the node's Linux
/// namespaces and mounts the node's file system at `/host`.
fn plan_node_debug_pod(args: &DebugArgs, node: &str, suffix: &str) -> anyhow::Result<Value> {
    if args.copy_to.is_some() || args.of.is_some() {
        bail!("--copy-to and --target work only for pods, but {node} is a node");
    }
    let mut container = plan_container(args, suffix)?;
    container.put(&["name"], args.container.as_deref().unwrap_or("debugger"));
    write::remove_field(&mut container, "securityContext");
    let profile_context = security_context(&args.profile, true);
    if !profile_context.is_null() {
        container.put(&["securityContext"], profile_context);
    }
    let shares_host_namespaces = args.profile != "restricted" && args.profile != "baseline";
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": format!("node-debugger-{node}-{suffix}"), "labels": {"app.kubernetes.io/managed-by": "kubectl-debug"}},
        "spec": {
            "nodeName": node, "restartPolicy": "Never", "containers": [container],
            "hostNetwork": shares_host_namespaces, "hostPID": shares_host_namespaces, "hostIPC": shares_host_namespaces,
            "tolerations": [{"operator": "Exists"}]
        }
    });
    if shares_host_namespaces && args.profile != "netadmin" {
        let spec = pod.place(&["spec"]);
        spec.put(&["volumes"], json!([{"name": "host-root", "hostPath": {"path": "/"}}]));
        if let Some(container) = spec.pointer_mut("/containers/0") {
            container.put(&["volumeMounts"], json!([{"name": "host-root", "mountPath": "/host"}]));
        }
    }
    Ok(pod)
}

/// Builds a copy of a pod in which one container is changed or added. Returns the copy and the name
/// of that container.
fn plan_pod_copy(
    args: &DebugArgs,
    pod: &Value,
    copy: &str,
    suffix: &str,
) -> anyhow::Result<(Value, String)> {
    let mut spec = pod["spec"].clone();
    if let Some(fields) = spec.as_object_mut() {
        fields.remove("ephemeralContainers");
        if !args.same_node {
            fields.remove("nodeName");
        }
    }
    spec.put(&["shareProcessNamespace"], args.share_processes);
    let containers =
        spec.place(&["containers"]).as_array_mut().context("the pod has no containers")?;
    for container in containers.iter_mut() {
        // Remove the probes, because they could restart the container during debugging.
        for probe in ["livenessProbe", "readinessProbe", "startupProbe"] {
            write::remove_field(container, probe);
        }
        // Apply `*=IMAGE` first, so that an entry with the container's name overrides it.
        let (wildcards, named): (Vec<_>, Vec<_>) =
            args.set_image.iter().partition(|change| change.starts_with('*'));
        for change in wildcards.into_iter().chain(named) {
            let (name, image) = change.split_once('=').with_context(|| {
                format!("the --set-image value {change:?} must have the form CONTAINER=IMAGE")
            })?;
            if name == "*" || container["name"] == name {
                container.put(&["image"], image);
            }
        }
    }
    let existing = args
        .container
        .as_ref()
        .and_then(|name| containers.iter_mut().find(|container| container["name"] == **name));
    let name = match existing {
        Some(container) => {
            if let Some(image) = &args.image {
                container.put(&["image"], image.clone());
            }
            if !args.command.is_empty() {
                container.put(&["args"], json!([]));
            }
            configure_container(args, container)?;

            text(&container["name"]).to_owned()
        }
        None if args.image.is_none() && !args.set_image.is_empty() => {
            if !args.command.is_empty() || !args.env.is_empty() || args.container.is_some() {
                bail!(
                    "cannot tell which container to change; specify an existing container with \
                     --container, or add a container with --image"
                );
            }
            text(&containers[0]["name"]).to_owned()
        }
        None => {
            let container = plan_container(args, suffix)?;
            let name = text(&container["name"]).to_owned();
            containers.push(container);
            name
        }
    };
    let annotations = &pod["metadata"]["annotations"];
    let mut metadata = json!({"name": copy});
    // Only the `legacy` profile copies the annotations. If the copy had the annotation of `apply`,
    // the next `--prune` would delete the copy.
    if annotations.is_object() && args.profile == "legacy" {
        metadata.put(&["annotations"], annotations.clone());
    }
    // The copy has no labels, so that no controller adopts it and no Service sends traffic to it.
    Ok((json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}), name))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::skiffctl::args::Cli;
    use crate::skiffctl::verbs::Command;

    fn parse_debug_args(line: &str) -> DebugArgs {
        let line = format!("skiffctl debug {line}");
        match Cli::parse_from(line.split_whitespace()).command {
            Command::Debug(args) => args,
            _ => panic!("not debug"),
        }
    }

    #[test]
    fn copies_belong_to_nobody() {
        let pod = json!({"metadata": {"name": "web", "labels": {"app": "web"}},
            "spec": {"nodeName": "n", "containers": [{"name": "a", "image": "x", "livenessProbe": {}}]}});
        let (copy, name) =
            plan_pod_copy(&parse_debug_args("web --copy-to=c --container=a -- sh"), &pod, "c", "x")
                .unwrap();
        assert_eq!(name, "a");
        assert_eq!(copy["metadata"], json!({"name": "c"}));
        let expected = json!({"name": "a", "image": "x", "command": ["sh"], "args": [],
            "securityContext": {"capabilities": {"add": ["SYS_PTRACE"]}}});
        assert_eq!(copy["spec"]["containers"], json!([expected]));
        assert!(copy["spec"]["nodeName"].is_null());
        let (copy, name) =
            plan_pod_copy(&parse_debug_args("web --copy-to=c --image=y"), &pod, "c", "x").unwrap();
        assert_eq!(
            (name.as_str(), copy["spec"]["containers"].as_array().unwrap().len()),
            ("debugger-x", 2)
        );
    }

    #[test]
    fn containers_see_the_processes_of_their_target() {
        let container =
            plan_container(&parse_debug_args("-it web --image=y --target=a"), "x").unwrap();
        assert_eq!(container["targetContainerName"], "a");
        assert_eq!((&container["stdin"], &container["tty"]), (&json!(true), &json!(true)));
        assert!(plan_container(&parse_debug_args("web"), "x").is_err());
    }
}
