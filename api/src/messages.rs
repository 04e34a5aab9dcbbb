//! Wordings that one component writes into a message and the diagnosis reads.
//!
//! A writer puts a phrase of this module into its message, and a reader searches for that phrase.
//! A message that the reader takes apart has two functions, side by side. Older agents,
//! kubelets and users' scripts have these wordings too, so they never change.

use std::fmt::Display;

// Refusals of the API server.

/// A ResourceQuota needs requests or limits that the pod lacks.
pub const MUST_SPECIFY: &str = "must specify";
/// A ResourceQuota has no room.
pub const EXCEEDED_QUOTA: &str = "exceeded quota";
/// An amount is outside of a LimitRange.
pub const USAGE_PER: &str = "usage per";
/// The ratio of limit to request is outside of a LimitRange.
pub const RATIO_PER: &str = "ratio per";
/// The pod violates its namespace's security standard.
pub const POD_SECURITY: &str = "PodSecurity";
/// The pod's PriorityClass is missing.
pub const PRIORITY_CLASS: &str = "PriorityClass";
/// The pod's RuntimeClass is missing or does not fit. Nodes write it too.
pub const RUNTIME_CLASS: &str = "RuntimeClass";
/// A webhook gave no answer.
pub const WEBHOOK_FAILED: &str = "failed calling webhook";
/// A webhook or an admission policy refuses the request.
pub const DENIED: &str = "denied";
/// The object fails validation.
pub const IS_INVALID: &str = "is invalid";

const AT_MOST: &str = "must be less than or equal to";

/// For a request above its own limit.
pub(crate) fn above_limit(resource: impl Display, limit: impl Display) -> String {
    format!("{AT_MOST} {resource} limit of {limit}")
}

/// For a container's limit above the pod's.
pub(crate) fn above_pod_limit(limit: impl Display) -> String {
    format!("{AT_MOST} pod limits of {limit}")
}

/// Whether validation has found an amount above a limit.
pub fn is_above_limit(message: &str) -> bool {
    message.contains(AT_MOST) && message.contains("limit")
}

// Missing objects and keys.

/// Follows the kind and the quoted name of a missing object.
pub const NOT_FOUND: &str = "not found";
/// A variable refers to a missing key.
pub const NO_KEY_FOR_VARIABLE: &str = "couldn't find key";
/// A volume refers to a missing key.
pub const NO_KEY_FOR_VOLUME: &str = "references non-existent";
/// Follows an [`object`] that lacks a key which the gateway needs.
pub const HAS_NO_KEY: &str = "has no key";
/// Follows a missing [`object`], or the missing path of a volume.
pub const DOES_NOT_EXIST: &str = "does not exist";

/// For a missing object: `configmap "settings" not found`.
pub fn not_found(kind: &str, name: &str) -> String {
    format!("{kind} \"{name}\" {NOT_FOUND}")
}

/// Reads [`not_found`]: the text that ends with the kind, and the name.
pub fn missing_in(message: &str) -> Option<(&str, &str)> {
    message.split_once(&format!("\" {NOT_FOUND}"))?.0.rsplit_once(" \"")
}

/// Whether a pod's message says that a ConfigMap, a Secret or one of their keys is missing.
pub fn lacks_configuration(message: &str) -> bool {
    let lacks_object = missing_in(message)
        .is_some_and(|(kind, _)| kind.ends_with("configmap") || kind.ends_with("secret"));
    lacks_object || message.contains(NO_KEY_FOR_VARIABLE) || message.contains(NO_KEY_FOR_VOLUME)
}

/// An object in the gateway's messages: `Secret shop/tls`.
pub fn object(kind: &str, namespace: &str, name: &str) -> String {
    format!("{kind} {namespace}/{name}")
}

/// Reads kind, namespace and name of all that looks like an [`object`].
pub fn objects_in(message: &str) -> impl Iterator<Item = (&str, &str, &str)> {
    let words = message.split([' ', ';', ':', ',']);
    words.clone().zip(words.skip(1)).filter_map(|(kind, path)| {
        path.split_once('/').map(|(namespace, name)| (kind, namespace, name))
    })
}

// Scheduling.

/// Precedes a resource that nodes lack.
pub const INSUFFICIENT: &str = "Insufficient";
/// Separates the nodes' refusals from the result of preemption.
pub const PREEMPTION: &str = " preemption:";
/// The pod waits for another scheduler.
pub const SCHEDULER_NAME_FIELD: &str = "schedulerName";
/// Precedes the name of a claim that keeps the pod from every node.
pub const BLOCKING_CLAIM: &str = "Claim ";

// Images and the start of containers.

/// The image needed no pull.
pub const ALREADY_PRESENT: &str = "already present";
/// The pull has failed, but the node's own image would do with this setting.
pub const IF_NOT_PRESENT: &str = "imagePullPolicy: IfNotPresent";
/// The image's user does not fit `runAsNonRoot`.
pub const RUN_AS_NON_ROOT: &str = "runAsNonRoot";
/// The container's `runAsUser` does not fit `runAsNonRoot`.
pub const NON_ROOT: &str = "non-root";
/// Neither the container nor its image has a command.
pub const NO_COMMAND: &str = "no command specified";

/// The beginning of the message about a failed pull.
pub fn pull_failed(image: &str) -> String {
    format!("Failed to pull image \"{image}\"")
}

/// For a finished pull. `fallback` is the node whose image stands in for the registry's.
pub fn pulled(image: &str, fallback: Option<&str>, millis: u128, bytes: i64) -> String {
    let from = fallback.map(|node| format!(" from {node}")).unwrap_or_default();
    format!("Successfully pulled image \"{image}\"{from} in {millis}ms. Image size: {bytes} bytes.")
}

/// Whether [`pulled`] names a fallback.
pub fn is_fallback(message: &str) -> bool {
    message.contains("\" from ")
}

// Probes.

/// Begins the result of a startup probe.
pub const STARTUP: &str = "Startup";
/// Begins the result of a readiness probe.
pub const READINESS: &str = "Readiness";
/// Begins the result of a liveness probe.
pub const LIVENESS: &str = "Liveness";
/// A probe's command has outlasted its time.
pub const COMMAND_TIMED_OUT: &str = "command timed out";
/// A TCP or gRPC probe got no answer in time.
pub const TIMEOUT: &str = "timeout";
/// An HTTP probe got no answer in time.
pub const DEADLINE: &str = "deadline";

/// The beginning of the message about a container that is stopped for this probe.
pub fn stopped_for_probe(container: &str, probe: &str) -> String {
    format!("Container {container} failed {} probe", probe.to_lowercase())
}

/// For an HTTP probe that got an error.
pub fn http_probe_failed(status: impl Display) -> String {
    format!("HTTP probe failed with statuscode: {status}")
}

/// Reads the status of [`http_probe_failed`].
pub fn http_status_in(message: &str) -> Option<u16> {
    message.split_once("statuscode: ")?.1.get(..3)?.parse().ok()
}

// Volumes and evictions.

/// The volume is attached to another node.
pub const MULTI_ATTACH: &str = "Multi-Attach";
/// The node cannot provide this kind of volume.
pub const UNSUPPORTED_VOLUME: &str = "not supported on this node";
/// A path of the node is not of the volume's type.
pub const HOST_PATH: &str = "hostPath";
/// The failure is that of a CSI driver.
pub const DRIVER: &str = "driver";
/// Precedes a plug-in's own error.
pub const RPC_ERROR: &str = "rpc error";
/// The pod was evicted for the size of a volume.
pub const EMPTY_DIR: &str = "EmptyDir";
/// A volume or a pod uses more disk than its limit.
pub const EXCEEDS_THE: &str = "exceeds the";
/// A container uses more disk than its limit.
pub const EXCEEDED_ITS: &str = "exceeded its";

/// Whether a pod was evicted for a disk limit of its own.
pub fn is_over_disk_limit(message: &str) -> bool {
    message.contains(EXCEEDS_THE) || message.contains(EXCEEDED_ITS)
}

/// A volume in a message. It comes before any other quotation.
pub fn for_volume(name: &str) -> String {
    format!("for volume \"{name}\"")
}

/// Reads the name of [`for_volume`].
pub fn volume_in(message: &str) -> Option<&str> {
    message.split('"').nth(1)
}

/// For an operation on a volume that has failed.
pub fn volume_failed(operation: &str, name: &str, cause: &str) -> String {
    format!("{operation} failed {} : {cause}", for_volume(name))
}

/// Reads the cause of [`volume_failed`].
pub fn volume_cause_in(message: &str) -> Option<&str> {
    Some(message.split_once("\" : ")?.1)
}

// The gateway's ports.

/// The beginning of the message about a port that these nodes lack.
pub fn port_unavailable(port: u16, nodes: &[impl AsRef<str>]) -> String {
    let nodes = Vec::from_iter(nodes.iter().map(AsRef::as_ref)).join(", ");
    format!("port {port} of {nodes:.200} is not available")
}

/// Reads the nodes of [`port_unavailable`].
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
