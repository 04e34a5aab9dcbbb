//! `debug`: runs tools beside a pod's containers, in a copy of a pod, or on a node.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::{Args, ValueEnum};
use http::Method;
use k8s_openapi::api::core::v1::{
    Capabilities, Container, EphemeralContainer, HostPathVolumeSource, Pod, PodSpec,
    SeccompProfile, SecurityContext, Toleration, Volume, VolumeMount,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};
use skiff_api::patch::apply_merge;
use skiff_api::pod::ephemeral_as_container;
use skiff_api::untyped::Place as _;
use skiff_codec::encode;

use super::attach;
use crate::skiffctl::advanced::wait;
use crate::skiffctl::basic::run;
use crate::skiffctl::shared::backlog::OutputBacklog;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::Kind;
use crate::skiffctl::shared::streams::{Input, Notes};
use crate::skiffctl::shared::target::FoundObject;
use crate::skiffctl::shared::typed::decode;
use crate::skiffctl::shared::write::{self, remove_field};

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
    #[arg(long, value_enum, default_value = "general")]
    profile: Profile,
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

/// The value of `--profile`, which sets the privileges of the debug container.
#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
enum Profile {
    Legacy,
    General,
    Baseline,
    Restricted,
    Netadmin,
    Sysadmin,
}

impl Profile {
    /// Whether the profile follows one of the Pod Security Standards. Such a profile replaces a
    /// container's `securityContext`, and gives no access to a node.
    fn is_confined(self) -> bool {
        matches!(self, Self::Baseline | Self::Restricted)
    }

    /// Returns the fields that the profile sets in a container's `securityContext`.
    /// `added_capabilities` are the capabilities that this context already adds.
    fn security_context(self, added_capabilities: &[String]) -> Option<SecurityContext> {
        let adding = |names: &[&str]| {
            let mut add = added_capabilities.to_vec();
            add.extend(names.iter().map(|name| (*name).to_owned()));
            let capabilities = Capabilities { add: Some(add), drop: None };
            SecurityContext { capabilities: Some(capabilities), ..Default::default() }
        };
        match self {
            Self::Legacy | Self::Baseline => None,
            Self::General => Some(adding(&["SYS_PTRACE"])),
            Self::Netadmin => Some(adding(&["NET_ADMIN", "NET_RAW"])),
            Self::Sysadmin => {
                Some(SecurityContext { privileged: Some(true), ..Default::default() })
            }
            Self::Restricted => Some(SecurityContext {
                allow_privilege_escalation: Some(false),
                run_as_non_root: Some(true),
                capabilities: Some(Capabilities { add: None, drop: Some(vec!["ALL".into()]) }),
                seccomp_profile: Some(SeccompProfile {
                    type_: "RuntimeDefault".into(),
                    localhost_profile: None,
                }),
                ..Default::default()
            }),
        }
    }
}

pub(crate) async fn run(session: &Session, args: DebugArgs) -> anyhow::Result<ExitCode> {
    let pods = session.kinds().await?.find("pods")?;
    let (kind, name) = args.target.split_once('/').unwrap_or(("pods", &args.target));
    let kind = session.kinds().await?.find(kind)?;
    let object = session.get(&kind.object_path(&session.namespace, name)).await?;
    let (pod, container) = match (kind.kind.as_str(), &args.copy_to) {
        ("Node", _) => {
            let pod = encode(&plan_node_debug_pod(&args, name, &random_name_suffix())?)?;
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
            if !args.quiet && args.container.is_none() {
                eprintln!("Defaulting debug container name to {}.", container.name);
            }
            let patch = json!({"spec": {"ephemeralContainers": [encode(&container)?]}});
            let path =
                format!("{}/ephemeralcontainers", pods.object_path(&session.namespace, name));
            session.patch(&path, write::STRATEGIC_MERGE_PATCH, &patch).await?;
            (name.to_owned(), container.name)
        }
        (other, _) => bail!("cannot debug a {other}; specify a pod or a node"),
    };
    if !args.attach.unwrap_or(args.stdin) {
        return Ok(ExitCode::SUCCESS);
    }
    let pod_if_started = |object: Option<&Value>| match decode::<Pod>(object?) {
        Ok(pod) if !has_container_started(&pod, &container) => None,
        decoded => Some(decoded),
    };
    // Wait for the pod to start only if this command created the pod. An ephemeral container can
    // also run in an existing pod that is stuck in its init containers.
    if pod != name {
        run::wait_for_pod_start(session, pods, &pod, START_TIMEOUT).await?;
    }
    let waited = wait::watch_object_until(session, pods, &session.namespace, &pod, pod_if_started);
    let waited = tokio::time::timeout(START_TIMEOUT, waited).await;
    let decoded = waited.with_context(|| {
        format!(
            "timed out waiting for the container {container} to start; run \
             `skiffctl describe pod {pod}` to see why"
        )
    })??;
    let input = Input::from_flags(args.stdin, args.tty);
    let notes = Notes::from_quiet_flag(args.quiet);
    let backlog = &mut OutputBacklog::new(session, &pod, &container);
    attach::attach_or_print_log(session, backlog, &decoded?, &container, input, notes).await
}

fn has_container_started(pod: &Pod, container: &str) -> bool {
    let state = attach::container_state_of(pod, container);
    state.is_some_and(|state| state.running.is_some() || state.terminated.is_some())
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
    let created: Pod = decode(&created)?;
    let name = created.metadata.name.context("the pod has no name")?;
    let node = created.spec.and_then(|spec| spec.node_name);
    if !args.quiet {
        eprintln!(
            "Creating debugging pod {name} with container {} on node {}.",
            args.container.as_deref().unwrap_or("debugger"),
            node.as_deref().unwrap_or("(to be scheduled)")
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

/// Builds the new debug container from the flags.
fn plan_container(args: &DebugArgs, suffix: &str) -> anyhow::Result<EphemeralContainer> {
    if args.image.is_none() {
        bail!("you must specify --image when not using --copy-to");
    }
    let name = args.container.clone().unwrap_or_else(|| format!("debugger-{suffix}"));
    let mut container = plan_fields_from_flags(args, name, &[])?;
    container.termination_message_policy = Some("File".into());
    Ok(container)
}

/// Returns a container that has only the fields that the flags set. `added_capabilities` are the
/// capabilities that the container adds even without the flags.
fn plan_fields_from_flags(
    args: &DebugArgs,
    name: String,
    added_capabilities: &[String],
) -> anyhow::Result<EphemeralContainer> {
    Ok(EphemeralContainer {
        name,
        image: args.image.clone(),
        image_pull_policy: args.image_pull_policy.clone(),
        command: (!args.command.is_empty()).then(|| args.command.clone()),
        env: run::parse_env(&args.env)?,
        stdin: args.stdin.then_some(true),
        tty: args.tty.then_some(true),
        target_container_name: args.of.clone(),
        security_context: args.profile.security_context(added_capabilities),
        ..Default::default()
    })
}

/// Builds the pod that debugs a node. If the profile allows it, the pod shares the node's Linux
/// namespaces and mounts the node's file system at `/host`.
fn plan_node_debug_pod(args: &DebugArgs, node: &str, suffix: &str) -> anyhow::Result<Pod> {
    if args.copy_to.is_some() || args.of.is_some() {
        bail!("--copy-to and --target work only for pods, but {node} is a node");
    }
    let mut container = ephemeral_as_container(&plan_container(args, suffix)?);
    container.name = args.container.as_deref().unwrap_or("debugger").to_owned();
    // As in kubectl, the profile `general` adds no capability on a node.
    if args.profile == Profile::General {
        container.security_context = None;
    }
    let shares_host_namespaces = !args.profile.is_confined();
    let mut volumes = None;
    if shares_host_namespaces && args.profile != Profile::Netadmin {
        let name = "host-root".to_owned();
        let mount =
            VolumeMount { name: name.clone(), mount_path: "/host".into(), ..Default::default() };
        container.volume_mounts = Some(vec![mount]);
        let root = HostPathVolumeSource { path: "/".into(), type_: None };
        volumes = Some(vec![Volume { name, host_path: Some(root), ..Default::default() }]);
    }
    let label = ("app.kubernetes.io/managed-by".to_owned(), "kubectl-debug".to_owned());
    let metadata = ObjectMeta {
        name: Some(format!("node-debugger-{node}-{suffix}")),
        labels: Some(BTreeMap::from([label])),
        ..Default::default()
    };
    let any_taint = Toleration { operator: Some("Exists".into()), ..Default::default() };
    let spec = PodSpec {
        node_name: Some(node.to_owned()),
        restart_policy: Some("Never".into()),
        containers: vec![container],
        volumes,
        host_network: Some(shares_host_namespaces),
        host_pid: Some(shares_host_namespaces),
        host_ipc: Some(shares_host_namespaces),
        tolerations: Some(vec![any_taint]),
        ..Default::default()
    };
    Ok(Pod { metadata, spec: Some(spec), status: None })
}

/// Builds a copy of a pod in which one container is changed or added. Returns the copy and the name
/// of that container.
///
/// The copy's `spec` is an edited version of the original's JSON, so that it keeps the fields that
/// only a newer server knows.
fn plan_pod_copy(
    args: &DebugArgs,
    original: &Value,
    copy: &str,
    suffix: &str,
) -> anyhow::Result<(Value, String)> {
    let pod: Pod = decode(original)?;
    let containers = &skiff_api::pod::spec(&pod).containers;
    let mut spec = original["spec"].clone();
    remove_field(&mut spec, "ephemeralContainers");
    if !args.same_node {
        remove_field(&mut spec, "nodeName");
    }
    spec.put(&["shareProcessNamespace"], args.share_processes);
    let copied_containers =
        spec.place(&["containers"]).as_array_mut().context("the pod has no containers")?;
    let mut changed_container = None;
    for (container, copied) in containers.iter().zip(copied_containers.iter_mut()) {
        // Remove the probes, because they could restart the container during debugging.
        for probe in ["livenessProbe", "readinessProbe", "startupProbe"] {
            remove_field(copied, probe);
        }
        if let Some(image) = replacement_image(args, &container.name)? {
            copied.put(&["image"], image);
        }
        if args.container.as_ref() == Some(&container.name) {
            apply_flags_to_copied_container(args, container, copied)?;
            changed_container = Some(container);
        }
    }
    let name = match changed_container {
        Some(container) => container.name.clone(),
        None if args.image.is_none() && !args.set_image.is_empty() => {
            if !args.command.is_empty() || !args.env.is_empty() || args.container.is_some() {
                bail!(
                    "cannot tell which container to change; specify an existing container with \
                     --container, or add a container with --image"
                );
            }
            containers.first().context("the pod has no containers")?.name.clone()
        }
        None => {
            let container = plan_container(args, suffix)?;
            copied_containers.push(encode(&container)?);
            container.name
        }
    };
    // The copy has no labels, so that no controller adopts it and no Service sends traffic to it.
    // Only the `legacy` profile copies the annotations. If the copy had the annotation of `apply`,
    // the next `--prune` would delete the copy.
    let annotations = pod.metadata.annotations.filter(|_| args.profile == Profile::Legacy);
    let metadata =
        encode(&ObjectMeta { name: Some(copy.to_owned()), annotations, ..Default::default() })?;
    Ok((json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}), name))
}

/// Returns the image that `--set-image` specifies for a container. An entry with the container's
/// name overrides `*=IMAGE`.
fn replacement_image<'a>(args: &'a DebugArgs, container: &str) -> anyhow::Result<Option<&'a str>> {
    let mut for_this_container = None;
    let mut for_all_containers = None;
    for change in &args.set_image {
        let (name, image) = change.split_once('=').with_context(|| {
            format!("the --set-image value {change:?} must have the form CONTAINER=IMAGE")
        })?;
        if name == container {
            for_this_container = Some(image);
        } else if name == "*" {
            for_all_containers = Some(image);
        }
    }
    Ok(for_this_container.or(for_all_containers))
}

/// Applies the flags to `copied`, which is the JSON of the container `original` in the pod's copy.
fn apply_flags_to_copied_container(
    args: &DebugArgs,
    original: &Container,
    copied: &mut Value,
) -> anyhow::Result<()> {
    let context = original.security_context.clone().unwrap_or_default();
    let added_capabilities = context.capabilities.unwrap_or_default().add.unwrap_or_default();
    let mut changes = plan_fields_from_flags(args, original.name.clone(), &added_capabilities)?;
    // The arguments of the original command do not fit a new command.
    if changes.command.is_some() {
        changes.args = Some(Vec::new());
    }
    if args.profile.is_confined() {
        remove_field(copied, "securityContext");
    }
    apply_merge(copied, &encode(&changes)?);
    Ok(())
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
    fn a_copy_keeps_unknown_fields_and_earlier_capabilities() {
        let pod = json!({"metadata": {"name": "web"}, "spec": {"newField": 1, "containers": [
            {"name": "a", "newField": 2, "securityContext": {"capabilities": {"add": ["CHOWN"]}}},
            {"name": "b"}]}});
        let args = parse_debug_args("web --copy-to=c --container=a --set-image=a=x,*=y");
        let (copy, _) = plan_pod_copy(&args, &pod, "c", "x").unwrap();
        let expected = json!({"newField": 1, "shareProcessNamespace": true, "containers": [
            {"name": "a", "image": "x", "newField": 2,
                "securityContext": {"capabilities": {"add": ["CHOWN", "SYS_PTRACE"]}}},
            {"name": "b", "image": "y"}]});
        assert_eq!(copy["spec"], expected);
    }

    #[test]
    fn containers_see_the_processes_of_their_target() {
        let container =
            plan_container(&parse_debug_args("-it web --image=y --target=a"), "x").unwrap();
        assert_eq!(container.target_container_name.as_deref(), Some("a"));
        assert_eq!((container.stdin, container.tty), (Some(true), Some(true)));
        assert!(plan_container(&parse_debug_args("web"), "x").is_err());
    }
}
