//! Builds the advice that `skiffctl trace` gives for failing pods and workloads, and contains
//! helpers for such texts.
//!
//! Advice is given only if it follows from the observed state of the cluster, or from the exact
//! error message. An unknown error gets no advice.

use skiff_api::{messages, reasons};

use super::Step;
use super::foreign::system;
use super::references::ReferenceLookup;
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::object::Object;

/// Maximum number of names that one message lists.
const MAX_LISTED_NAMES: usize = 8;

/// The diagnosis of a problem that `skiffctl trace` has found: why the problem occurs (`cause`),
/// and how the user can fix it (`remedy`). `remedy` is empty if no fix is known.
pub(super) struct Finding {
    pub(super) cause: String,
    pub(super) remedy: String,
}

impl Finding {
    pub(super) fn new(cause: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { cause: cause.into(), remedy: remedy.into() }
    }

    /// Marks `step`, an entry of the `skiffctl trace` report, as failed. The entry's message is
    /// `symptom` followed by `self.cause`, and its advice is `self.remedy`.
    pub(super) fn into_failed_trace_step(self, step: Step, symptom: &str) -> Step {
        step.failed(&format!("{symptom}. {}", self.cause), &self.remedy)
    }
}

/// Returns whether `text` contains at least one of `parts`, ignoring upper and lower case.
pub(super) fn contains_any_phrase(text: &str, parts: &[&str]) -> bool {
    let text = text.to_lowercase();
    parts.iter().any(|part| text.contains(&part.to_lowercase()))
}

/// Joins the first few items with `separator`. If there are more items, the list ends with "more".
pub(super) fn join_as_truncated_list(
    items: impl IntoIterator<Item: ToString>,
    separator: &str,
) -> String {
    let mut items = items.into_iter().map(|item| item.to_string());
    let mut shown = Vec::from_iter(items.by_ref().take(MAX_LISTED_NAMES));
    shown.extend(items.next().map(|_| "more".to_owned()));
    shown.join(separator)
}

/// Formats an object as the arguments of a `skiffctl` command, such as `pod/web -n default`.
pub(super) fn command_arguments_for(object: &Object) -> String {
    format!("{} -n {}", object.kind_and_name(), object.metadata.namespace)
}

pub(super) fn describe_command(object: &Object) -> String {
    format!("skiffctl describe {}", command_arguments_for(object))
}

/// Returns advice on how to replace a pod by a new pod. The text begins in lower case, so that it
/// can continue a sentence.
pub(super) fn how_to_replace_pod(cluster: &Cluster, pod: &Object) -> String {
    let owners = std::iter::successors(cluster.controlling_owner(pod), |child| {
        cluster.controlling_owner(child)
    });
    let top_level_owner = owners.take(2).last();
    let restartable = top_level_owner.filter(|owner| {
        matches!(owner.kind, Kind::Deployment | Kind::StatefulSet | Kind::DaemonSet)
    });
    match restartable {
        Some(workload) => format!(
            "replace the pods: skiffctl rollout restart {}",
            command_arguments_for(workload)
        ),
        None if pod.controller_reference().is_some() => {
            format!("replace the pod: skiffctl delete {}", command_arguments_for(pod))
        }
        None => "delete the pod and create it again.".into(),
    }
}

/// Returns advice for a pod whose node is not ready.
pub(super) fn unready_node_remedy(pod: &Object) -> String {
    let node = &pod.spec.node_name;
    let check = format!(
        "Check that Skiff's agent and Docker are running on the node: skiffctl describe node \
         {node}"
    );
    if !pod.is_terminating() {
        return check;
    }
    format!(
        "{check}. If the node is switched off, release its pods and volumes: kubectl taint node \
         {node} node.kubernetes.io/out-of-service:NoExecute"
    )
}

/// Returns advice for an Event that reports a failure to attach or mount a volume. The result is
/// empty if the error is unknown.
pub(super) fn volume_failure_remedy(event: &Object, lookup: ReferenceLookup<'_>) -> String {
    // The code below recognizes errors by keywords. Cut the underlying error out of the Event's
    // message first, because the volume's name in that message could contain a keyword by chance.
    let error = messages::volume_cause_in(&event.message).unwrap_or(&event.message);
    let node = &lookup.referrer.spec.node_name;
    let error_has = |parts: &[&str]| contains_any_phrase(error, parts);
    if error_has(&[messages::MULTI_ATTACH]) {
        "Release the volume on the other node to which it is attached: skiffctl get \
         volumeattachments. Pods on several nodes can share only a ReadWriteMany claim."
            .into()
    } else if event.reason == reasons::FAILED_ATTACH_VOLUME {
        format!(
            "Check that the CSI driver's attacher and the driver's pod on node {node} are \
             running, and read their logs: skiffctl get pods -A -o wide"
        )
    } else if let Some(advice) = lookup.advice_for_missing_object_or_key(&event.message) {
        advice
    } else if error_has(&[messages::UNSUPPORTED_VOLUME]) {
        "Use another kind of volume, such as a PersistentVolumeClaim with a file system.".into()
    } else if error_has(&[messages::HOST_PATH]) {
        format!(
            "Correct the path or the type of the hostPath volume, or create the path on node \
             {node}. The type DirectoryOrCreate creates a missing directory."
        )
    } else if error_has(&[messages::DRIVER, messages::RPC_ERROR]) {
        format!(
            "Check that the CSI driver runs on node {node}, and read its log: skiffctl describe \
             csinode {node}"
        )
    } else if error_has(system::NFS) {
        format!(
            "Check that the NFS server runs and exports the path to node {node}, and run \
             `skiff check` on that node."
        )
    } else if error_has(&[messages::DOES_NOT_EXIST]) || error_has(system::NO_FILE) {
        format!("Correct the path in the pod's volume, or create the path on node {node}.")
    } else {
        String::new()
    }
}

/// Returns advice for a pod that its node has rejected or terminated.
pub(super) fn terminated_by_node_remedy(pod: &Object) -> String {
    match pod.status.reason.as_str() {
        reasons::DEADLINE_EXCEEDED => "Raise or remove activeDeadlineSeconds.".into(),
        reasons::EVICTED
            if contains_any_phrase(&pod.status.message, &[messages::CLAIM_IS_FULL]) =>
        {
            "Delete files from the claim with another pod, or request more storage in the claim."
                .into()
        }
        reasons::EVICTED if contains_any_phrase(&pod.status.message, &[messages::EMPTY_DIR]) => {
            "Raise the emptyDir volume's sizeLimit, or write less data to the volume.".into()
        }
        reasons::EVICTED if messages::is_over_disk_limit(&pod.status.message) => {
            "Raise resources.limits.ephemeral-storage, or write the data to a \
             PersistentVolumeClaim."
                .into()
        }
        reasons::SYSCTL_FORBIDDEN => {
            "Remove the sysctl from securityContext, or start the node with \
             --allowed-unsafe-sysctls."
                .into()
        }
        reasons::TERMINATED | reasons::NODE_SHUTDOWN | reasons::PREEMPTING => {
            "Create the pod again. A Deployment would replace the pod automatically.".into()
        }
        reasons::EVICTED => {
            "Raise the pod's requests and limits to match its real usage, or free the scarce \
             resource on the node."
                .into()
        }
        _ => format!(
            "Create the pod again with a spec that node {} accepts, or without spec.nodeName.",
            pod.spec.node_name
        ),
    }
}
