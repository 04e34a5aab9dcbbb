//! Phrases that a trace recognizes in the error messages of other software, such as registries,
//! Docker and the kernel. Matching ignores upper and lower case.
//!
//! The phrases of Skiff's own messages are in [`skiff_api::messages`] and [`skiff_api::reasons`].
//! The phrases in the logs of users' applications are in `container/log.rs`.

/// Phrases in the errors that a registry or Docker reports when an image pull fails.
pub(super) mod registry {
    /// Docker's containerd image store removes the code `toomanyrequests` from its errors, so the
    /// usual texts of the registries are listed too.
    pub(crate) const RATE_LIMIT: &[&str] =
        &["toomanyrequests", "too many requests", "rate limit", "rate exceeded", "retry-after"];
    pub(crate) const OTHER_PLATFORM: &[&str] = &["no matching manifest"];
    pub(crate) const UNTRUSTED: &[&str] = &["x509:", "http response to https"];
    pub(crate) const NO_ACCESS: &[&str] = &["unauthorized", "denied", "credentials"];
    pub(crate) const UNREACHABLE: &[&str] = &["dial tcp", "timeout", "deadline exceeded"];
}

/// Phrases in the error messages of Docker, containerd and runc.
pub(super) mod runtime {
    pub(crate) const BEFORE_CAUSE: &str = "unable to start container process: ";
    pub(crate) const AFTER_CAUSE: &str = ": unknown";
    /// The text before the name of a binary that the runtime cannot execute. `AFTER_PROGRAM` is the
    /// text after that name.
    pub(crate) const BEFORE_PROGRAM: &str = "exec: \"";
    pub(crate) const AFTER_PROGRAM: &str = "\": ";
    /// Phrases which say that a command was not found. The runtime writes the first phrase, and a
    /// shell writes the other two.
    pub(crate) const NO_PROGRAM: &[&str] = &[BEFORE_PROGRAM, ": not found", "command not found"];
    pub(crate) const MOUNT: &[&str] = &["mount"];
    pub(crate) const NO_MEMORY: &[&str] = &["oom-killed", "memory limit"];
    pub(crate) const NO_HANDLER: &[&str] = &["runtime name", "handler"];
    pub(crate) const SYSCTL: &[&str] = &["sysctl"];
}

/// The phrases that the C library and `mount` use to describe the kernel's errors.
pub(super) mod system {
    pub(crate) const NO_FILE: &[&str] = &["no such file"];
    pub(crate) const NO_DIRECTORY: &[&str] = &["not a directory"];
    pub(crate) const NO_PERMISSION: &[&str] = &["permission denied"];
    pub(crate) const NO_SPACE: &[&str] = &["no space left"];
    pub(crate) const READ_ONLY: &[&str] = &["read-only file system"];
    pub(crate) const REFUSED: &[&str] = &["refused"];
    pub(crate) const NFS: &[&str] = &["nfs"];
}

/// Reasons of Events that Kubernetes' kubelet writes, but Skiff's agent does not.
pub(super) mod kubelet {
    pub(crate) const DNS_CONFIG_FORMING: &str = "DNSConfigForming";
    pub(crate) const FAILED_MAP_VOLUME: &str = "FailedMapVolume";
    pub(crate) const FILESYSTEM_MISMATCH: &str = "FailedMountOnFilesystemMismatch";
}

/// Phrases in the scheduler's messages that are the same as in Kubernetes.
pub(super) mod scheduler {
    pub(crate) const SPREAD: &[&str] = &["topology spread constraints"];
}

/// Phrases in the errors of Kubernetes' admission plug-ins, which Skiff words in the same way.
/// Matching these phrases does not ignore upper and lower case.
pub(super) mod admission {
    /// Follows the name of a resource whose limit is too far above its request.
    pub(crate) const RATIO_OF: &str = " max limit to request ratio per ";
    pub(crate) const PROVIDED_RATIO: &str = "provided ratio is ";
    pub(crate) const QUOTA_REQUESTED: &str = "requested: ";
    pub(crate) const QUOTA_USED: &str = "used: ";
    pub(crate) const QUOTA_LIMIT: &str = "limited: ";
    pub(crate) const INVALID_VALUE: &str = "Invalid value: ";
    pub(crate) const LIMIT_OF: &str = "limit of ";
    pub(crate) const PRIORITY_CLASS_NAME: &str = "with name ";
    /// Pairs of a violated Pod Security check and the change that satisfies the check.
    pub(crate) const POD_SECURITY_FIXES: &[(&str, &str)] = &[
        ("privileged (", "change securityContext.privileged from true to false"),
        ("host namespaces", "remove hostNetwork, hostPID and hostIPC"),
        ("hostPath volumes", "replace hostPath with an emptyDir or a claim"),
        (
            "restricted volume types",
            "use only claims, emptyDirs, ConfigMaps and Secrets as volumes",
        ),
        ("hostPort (", "remove hostPort"),
        ("non-default capabilities", "remove securityContext.capabilities.add"),
        (
            "allowPrivilegeEscalation != false",
            "set securityContext.allowPrivilegeEscalation: false",
        ),
        ("unrestricted capabilities", "set securityContext.capabilities to {drop: [ALL]}"),
        ("runAsNonRoot != true", "set securityContext.runAsNonRoot: true"),
        ("runAsUser=0", "change securityContext.runAsUser from 0 to a user such as 1000"),
        ("seccompProfile (", "set securityContext.seccompProfile.type: RuntimeDefault"),
    ];
}

/// Phrases in the commands and logs of programs that call the Kubernetes API.
pub(super) mod api_client {
    pub(crate) const FORBIDDEN: &[&str] = &["forbidden", "error: 403"];
    pub(crate) const FORBIDDEN_STATUS: &[&str] = &["403"];
    /// A command that contains one of these phrases talks to the API server.
    pub(crate) const SERVER: &[&str] =
        &["KUBERNETES_SERVICE_HOST", "kubernetes.default", "kubernetes.io/serviceaccount"];
}
