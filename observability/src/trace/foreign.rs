//! Texts of other programs that the diagnosis recognizes. Lists of phrases match in any case.
//!
//! Skiff's own wordings are in [`skiff_api::messages`] and [`skiff_api::reasons`], and those in
//! the logs of users' programs in `container/log.rs`.

/// Errors of a pull, from registries and from Docker's client for them.
pub(super) mod registry {
    pub(crate) const RATE_LIMIT: &[&str] = &["toomanyrequests", "rate limit"];
    pub(crate) const OTHER_PLATFORM: &[&str] = &["no matching manifest"];
    pub(crate) const UNTRUSTED: &[&str] = &["x509", "http response to https"];
    pub(crate) const NO_ACCESS: &[&str] = &["unauthorized", "denied", "credentials"];
    pub(crate) const UNREACHABLE: &[&str] = &["dial tcp", "timeout", "deadline exceeded"];
}

/// Errors of Docker, containerd and runc.
pub(super) mod runtime {
    pub(crate) const BEFORE_CAUSE: &str = "unable to start container process: ";
    pub(crate) const AFTER_CAUSE: &str = ": unknown";
    /// With the next, surrounds a program that cannot run.
    pub(crate) const BEFORE_PROGRAM: &str = "exec: \"";
    pub(crate) const AFTER_PROGRAM: &str = "\": ";
    /// The last two are a shell's.
    pub(crate) const NO_PROGRAM: &[&str] = &[BEFORE_PROGRAM, ": not found", "command not found"];
    pub(crate) const MOUNT: &[&str] = &["mount"];
    pub(crate) const NO_MEMORY: &[&str] = &["oom-killed", "memory limit"];
    pub(crate) const NO_HANDLER: &[&str] = &["runtime name", "handler"];
    pub(crate) const SYSCTL: &[&str] = &["sysctl"];
}

/// Errors of the kernel, in the words of the C library and of `mount`.
pub(super) mod system {
    pub(crate) const NO_FILE: &[&str] = &["no such file"];
    pub(crate) const NO_DIRECTORY: &[&str] = &["not a directory"];
    pub(crate) const NO_PERMISSION: &[&str] = &["permission denied"];
    pub(crate) const NO_SPACE: &[&str] = &["no space left"];
    pub(crate) const READ_ONLY: &[&str] = &["read-only file system"];
    pub(crate) const REFUSED: &[&str] = &["refused"];
    pub(crate) const NFS: &[&str] = &["nfs"];
}

/// Reasons that a kubelet writes, and Skiff's agent does not.
pub(super) mod kubelet {
    pub(crate) const DNS_CONFIG_FORMING: &str = "DNSConfigForming";
    pub(crate) const FAILED_MAP_VOLUME: &str = "FailedMapVolume";
    pub(crate) const FILESYSTEM_MISMATCH: &str = "FailedMountOnFilesystemMismatch";
}
