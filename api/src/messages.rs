//! Phrases that components write into their messages. Skiff's diagnosis, such as `skiffctl trace`,
//! searches for them.
//!
//! The writer and the reader of a message use the same constant from this module. If the reader
//! must extract values from a message, there is a pair of functions. One builds the message, and
//! the other parses it. Stored objects, kubelets and users' scripts use these phrases too, so the
//! phrases must never change.

use std::fmt::Display;

// Phrases in the API server's errors for rejected requests.

/// Part of the error for a pod that lacks the requests or limits that a ResourceQuota requires.
pub const MUST_SPECIFY: &str = "must specify";
/// The message of a container that shows as waiting, although its process already runs.
pub const IN_POST_START_HOOK: &str = "the container's postStart hook has not succeeded yet";
/// Part of the error for a request that would exceed a ResourceQuota.
pub const EXCEEDED_QUOTA: &str = "exceeded quota";
/// Part of the error for a resource amount that is outside the bounds of a LimitRange.
pub const USAGE_PER: &str = "usage per";
/// Part of the error for a ratio of limit to request that a LimitRange does not allow.
pub const RATIO_PER: &str = "ratio per";
/// Part of the error for a pod that violates the Pod Security Standard of its namespace.
pub const POD_SECURITY: &str = "PodSecurity";
/// Part of the error for a pod whose PriorityClass does not exist.
pub const PRIORITY_CLASS: &str = "PriorityClass";
/// Part of the error for a pod whose RuntimeClass is missing or unsuitable. Both the API server and
/// the nodes write this phrase.
pub const RUNTIME_CLASS: &str = "RuntimeClass";
/// Part of the error for an admission webhook that did not respond.
pub const WEBHOOK_FAILED: &str = "failed calling webhook";
/// Part of the error for a request that a webhook or an admission policy rejects.
pub const DENIED: &str = "denied";
/// Part of the error for an object that fails validation.
pub const IS_INVALID: &str = "is invalid";

const AT_MOST: &str = "must be less than or equal to";

/// Builds the validation error for a resource request that is greater than the limit of the same
/// resource.
pub(crate) fn above_limit(resource: impl Display, limit: impl Display) -> String {
    format!("{AT_MOST} {resource} limit of {limit}")
}

/// Builds the validation error for a container's limit that is greater than the pod's limit.
pub(crate) fn above_pod_limit(limit: impl Display) -> String {
    format!("{AT_MOST} pod limits of {limit}")
}

/// Whether `message` is a validation error about a resource amount that is greater than a limit.
pub fn is_above_limit(message: &str) -> bool {
    message.contains(AT_MOST) && message.contains("limit")
}

// Phrases in messages about missing objects and missing keys.

/// The end of the message about a missing object, as in `secret "tls" not found`.
pub const NOT_FOUND: &str = "not found";
/// Part of the message about an environment variable that refers to a missing key of a ConfigMap or
/// Secret.
pub const NO_KEY_FOR_VARIABLE: &str = "couldn't find key";
/// Part of the message about a volume that refers to a missing key of a ConfigMap or Secret.
pub const NO_KEY_FOR_VOLUME: &str = "references non-existent";
/// Part of the gateway's message about an [`object`] that lacks a required key. The phrase comes
/// after the object's name.
pub const HAS_NO_KEY: &str = "has no key";
/// Part of the message about a missing [`object`] or a missing path of a volume. The phrase comes
/// after the name or path.
pub const DOES_NOT_EXIST: &str = "does not exist";

/// Builds the message about a missing object, such as `configmap "settings" not found`.
pub fn not_found(kind: &str, name: &str) -> String {
    format!("{kind} \"{name}\" {NOT_FOUND}")
}

/// Parses a message that contains the text of [`not_found`]. Returns the text before the object's
/// name, and the name itself. The text before the name ends with the kind.
pub fn missing_in(message: &str) -> Option<(&str, &str)> {
    message.split_once(&format!("\" {NOT_FOUND}"))?.0.rsplit_once(" \"")
}

/// Whether a pod's message says that a ConfigMap, a Secret or one of their keys is missing.
pub fn lacks_configuration(message: &str) -> bool {
    let lacks_object = missing_in(message)
        .is_some_and(|(kind, _)| kind.ends_with("configmap") || kind.ends_with("secret"));
    lacks_object || message.contains(NO_KEY_FOR_VARIABLE) || message.contains(NO_KEY_FOR_VOLUME)
}

/// Formats the name of an object for the gateway's messages, as in `Secret shop/tls`.
pub fn object(kind: &str, namespace: &str, name: &str) -> String {
    format!("{kind} {namespace}/{name}")
}

/// Finds each part of `message` that has the format of [`object`], and returns its kind, namespace
/// and name.
pub fn objects_in(message: &str) -> impl Iterator<Item = (&str, &str, &str)> {
    let words = message.split([' ', ';', ':', ',']);
    words.clone().zip(words.skip(1)).filter_map(|(kind, path)| {
        path.split_once('/').map(|(namespace, name)| (kind, namespace, name))
    })
}

// Phrases in the scheduler's messages.

/// The word before the name of a resource that nodes do not have enough of, as in
/// `Insufficient cpu`.
pub const INSUFFICIENT: &str = "Insufficient";
/// A separator in the message about an unschedulable pod. It stands between the reasons why nodes
/// were rejected and the result of preemption.
pub const PREEMPTION: &str = " preemption:";
/// Part of the message about a pod that is waiting for another scheduler.
pub const SCHEDULER_NAME_FIELD: &str = "schedulerName";
/// The word before the name of a PersistentVolumeClaim that prevents a pod from being scheduled on
/// any node.
pub const BLOCKING_CLAIM: &str = "Claim ";

// Phrases in messages about pulling images and starting containers.

/// Part of the message about an image that was not pulled, because the node already has it.
pub const ALREADY_PRESENT: &str = "already present";
/// Part of the message about a failed pull. The message suggests this setting if the node already
/// has a copy of the image.
pub const IF_NOT_PRESENT: &str = "imagePullPolicy: IfNotPresent";
/// Part of the message about an image whose user violates `runAsNonRoot`.
pub const RUN_AS_NON_ROOT: &str = "runAsNonRoot";
/// Part of the message about a container whose `runAsUser` violates `runAsNonRoot`.
pub const NON_ROOT: &str = "non-root";
/// Part of the message that neither the container nor its image specifies a command.
pub const NO_COMMAND: &str = "no command specified";

/// The beginning of the message about a failed pull.
pub fn pull_failed(image: &str) -> String {
    format!("Failed to pull image \"{image}\"")
}

/// Builds the message about a successful image pull. If a node's copy of the image was used instead
/// of the registry's image, `fallback` describes that node.
pub fn pulled(image: &str, fallback: Option<&str>, millis: u128, bytes: i64) -> String {
    let from = fallback.map(|node| format!(" from {node}")).unwrap_or_default();
    format!("Successfully pulled image \"{image}\"{from} in {millis}ms. Image size: {bytes} bytes.")
}

/// Whether a message from [`pulled`] says that the image came from a node instead of the registry.
pub fn is_fallback(message: &str) -> bool {
    message.contains("\" from ")
}

// Phrases in messages about probes.

/// The first word of a message about the result of a startup probe.
pub const STARTUP: &str = "Startup";
/// The first word of a message about the result of a readiness probe.
pub const READINESS: &str = "Readiness";
/// The first word of a message about the result of a liveness probe.
pub const LIVENESS: &str = "Liveness";
/// Part of the message about an exec probe whose command did not finish in time.
pub const COMMAND_TIMED_OUT: &str = "command timed out";
/// Part of the message about a TCP or gRPC probe that got no response in time.
pub const TIMEOUT: &str = "timeout";
/// Part of the message about an HTTP probe that got no response in time.
pub const DEADLINE: &str = "deadline";

/// Builds the beginning of the message about a container that is stopped because it failed a probe.
pub fn stopped_for_probe(container: &str, probe: &str) -> String {
    format!("Container {container} failed {} probe", probe.to_lowercase())
}

/// Builds the message about an HTTP probe that received an error status.
pub fn http_probe_failed(status: impl Display) -> String {
    format!("HTTP probe failed with statuscode: {status}")
}

/// Extracts the HTTP status code from a message that [`http_probe_failed`] has built.
pub fn http_status_in(message: &str) -> Option<u16> {
    message.split_once("statuscode: ")?.1.get(..3)?.parse().ok()
}

// Phrases in messages about volumes and evictions.

/// The end of the advice for a volume whose node is lost for good.
pub const HOW_TO_RESTORE: &str = "`sudo skiff check` on a master prints the restore command";
/// Part of the message about a volume that is already attached to another node.
pub const MULTI_ATTACH: &str = "Multi-Attach";
/// Part of the message about a kind of volume that the node cannot provide.
pub const UNSUPPORTED_VOLUME: &str = "not supported on this node";
/// Part of the message about a `hostPath` volume whose path does not have the required type.
pub const HOST_PATH: &str = "hostPath";
/// Part of the message about a volume failure that a CSI driver caused.
pub const DRIVER: &str = "driver";
/// The phrase that comes before an error text from a plug-in, such as a CSI driver.
pub const RPC_ERROR: &str = "rpc error";
/// Part of the message about a pod that was evicted because an `emptyDir` volume grew too large.
pub const EMPTY_DIR: &str = "EmptyDir";
/// Part of the message about a pod that was evicted because it kept writing to a full claim.
pub const CLAIM_IS_FULL: &str = "is larger than its capacity";
/// Part of the message about a volume or a pod that uses more disk space than its limit allows.
pub const EXCEEDS_THE: &str = "exceeds the";
/// Part of the message about a container that uses more disk space than its limit allows.
pub const EXCEEDED_ITS: &str = "exceeded its";

/// Whether an eviction message says that the pod, or one of its containers or volumes, exceeded its
/// disk limit.
pub fn is_over_disk_limit(message: &str) -> bool {
    message.contains(EXCEEDS_THE) || message.contains(EXCEEDED_ITS)
}

/// Formats the name of a volume for a message. This must be the first quoted text in the message,
/// because [`volume_in`] takes the first quoted text as the name.
pub fn for_volume(name: &str) -> String {
    format!("for volume \"{name}\"")
}

/// Extracts the volume's name from a message that contains the text of [`for_volume`].
pub fn volume_in(message: &str) -> Option<&str> {
    message.split('"').nth(1)
}

/// Builds the message about a failed operation on a volume, such as a mount.
pub fn volume_failed(operation: &str, name: &str, cause: &str) -> String {
    format!("{operation} failed {} : {cause}", for_volume(name))
}

/// Extracts the cause of the failure from a message that [`volume_failed`] has built.
pub fn volume_cause_in(message: &str) -> Option<&str> {
    Some(message.split_once("\" : ")?.1)
}

// Phrases in messages about the gateway's ports.

/// Builds the beginning of the message about a port that the gateway cannot use on the given nodes.
pub fn port_unavailable(port: u16, nodes: &[impl AsRef<str>]) -> String {
    let nodes = Vec::from_iter(nodes.iter().map(AsRef::as_ref)).join(", ");
    format!("port {port} of {nodes:.200} is not available")
}

/// Extracts the node names from a message that [`port_unavailable`] has built.
pub fn nodes_without_port(message: &str) -> impl Iterator<Item = &str> {
    let port_and_nodes =
        message.split_once(" is not available").and_then(|parts| parts.0.split_once(" of "));
    port_and_nodes.into_iter().flat_map(|(_, nodes)| nodes.split(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_find_what_writers_wrote() {
        assert!(is_above_limit(&above_limit("cpu", 1)) && is_above_limit(&above_pod_limit(1)));
        assert_eq!(missing_in(&not_found("secret", "a")), Some(("secret", "a")));
        let both = format!("{}: {}", object("Ingress", "n", "a"), object("Secret", "n", "b"));
        assert!(objects_in(&both).eq([("Ingress", "n", "a"), ("Secret", "n", "b")]));
        assert!(is_fallback(&pulled("a", Some("this node"), 1, 2)));
        assert!(!is_fallback(&pulled("a", None, 1, 2)));
        assert_eq!(http_status_in(&http_probe_failed(404)), Some(404));
        let failure = volume_failed("Mount", "a", "no \"b\"");
        assert_eq!((volume_in(&failure), volume_cause_in(&failure)), (Some("a"), Some("no \"b\"")));
        assert!(nodes_without_port(&port_unavailable(80, &["a", "b"])).eq(["a", "b"]));
    }

    #[test]
    fn writers_keep_their_released_texts() {
        let cases = [
            (above_limit("cpu", 1), "must be less than or equal to cpu limit of 1"),
            (above_pod_limit(1), "must be less than or equal to pod limits of 1"),
            (not_found("secret", "a"), r#"secret "a" not found"#),
            (object("Secret", "n", "a"), "Secret n/a"),
            (pull_failed("a"), r#"Failed to pull image "a""#),
            (
                pulled("a", Some("node b"), 1, 2),
                r#"Successfully pulled image "a" from node b in 1ms. Image size: 2 bytes."#,
            ),
            (stopped_for_probe("a", LIVENESS), "Container a failed liveness probe"),
            (http_probe_failed(500), "HTTP probe failed with statuscode: 500"),
            (volume_failed("Mount", "a", "b"), r#"Mount failed for volume "a" : b"#),
            (port_unavailable(80, &["a", "b"]), "port 80 of a, b is not available"),
        ];
        for (written, released) in cases {
            assert_eq!(written, released);
        }
    }

    #[test]
    fn phrases_are_found_in_the_messages_of_released_agents() {
        let cases = [
            (NO_KEY_FOR_VARIABLE, "couldn't find key k in Secret n/a"),
            (NO_KEY_FOR_VOLUME, "references non-existent secret key: k in n/a"),
            (DOES_NOT_EXIST, r#"path "/a" does not exist"#),
            (RUNTIME_CLASS, r#"RuntimeClass "a" not read"#),
            (ALREADY_PRESENT, r#"Container image "a" already present on machine"#),
            (IF_NOT_PRESENT, "to use it, set imagePullPolicy: IfNotPresent"),
            (RUN_AS_NON_ROOT, "container has runAsNonRoot and image will run as root"),
            (NON_ROOT, "container's runAsUser breaks non-root policy"),
            (NO_COMMAND, "Error: no command specified"),
            (STARTUP, "Startup probe failed"),
            (READINESS, "Readiness probe failed"),
            (LIVENESS, "Liveness probe failed"),
            (COMMAND_TIMED_OUT, r#"command timed out: "a" timed out after 1s"#),
            (TIMEOUT, "dial tcp 10.0.0.1:80: i/o timeout"),
            (DEADLINE, "context deadline exceeded"),
            (UNSUPPORTED_VOLUME, "block devices are not supported on this node"),
            (HOST_PATH, "hostPath type check failed"),
            (DRIVER, "the driver has put no block device at /a"),
            (RPC_ERROR, "rpc error: code = Internal desc = a"),
            (EMPTY_DIR, r#"Usage of EmptyDir volume "a""#),
            (EXCEEDS_THE, "Pod ephemeral local storage usage exceeds the total limit"),
            (EXCEEDED_ITS, "Container a exceeded its local ephemeral storage limit"),
        ];
        for (phrase, released) in cases {
            assert!(released.contains(phrase), "{released} lacks {phrase}");
        }
    }
}
