//! Phrases that a trace recognizes in the error messages of other software, such as registries,
//! Docker and the kernel. Matching ignores upper and lower case.
//!
//! The phrases of Skiff's own messages are in [`skiff_api::messages`] and [`skiff_api::reasons`].
//! The phrases in the logs of users' applications are in `container/log.rs`.

/// Phrases in the errors that a registry or Docker reports when an image pull fails.
pub(super) mod registry {
    pub(crate) const RATE_LIMIT: &[&str] = &["toomanyrequests", "rate limit"];
    pub(crate) const OTHER_PLATFORM: &[&str] = &["no matching manifest"];
    pub(crate) const UNTRUSTED: &[&str] = &["x509", "http response to https"];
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
