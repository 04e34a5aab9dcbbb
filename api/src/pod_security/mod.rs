//! The Pod Security Standards, which restrict the access that pods have to their host.
//!
//! The labels of a namespace set a [`Level`] and a [`Version`] for each of three modes: `enforce`,
//! `audit` and `warn` (see [`Policies`]). [`violations`] lists the checks of a policy that a pod
//! fails. The module `checks` contains the checks. Their messages are reported in the same order.
//!
//! The rules and messages follow the Pod Security Standards of Kubernetes v1.35.

mod checks;

use std::fmt;
use std::str::FromStr;

use serde_json::Value;

pub use self::checks::violations;
use crate::field::{FieldError, FieldReason};

/// The keys of the two labels that set a namespace's policy for one mode.
struct ModeLabels {
    level: &'static str,
    version: &'static str,
}

const ENFORCE: ModeLabels = ModeLabels {
    level: "pod-security.kubernetes.io/enforce",
    version: "pod-security.kubernetes.io/enforce-version",
};
const AUDIT: ModeLabels = ModeLabels {
    level: "pod-security.kubernetes.io/audit",
    version: "pod-security.kubernetes.io/audit-version",
};
const WARN: ModeLabels = ModeLabels {
    level: "pod-security.kubernetes.io/warn",
    version: "pod-security.kubernetes.io/warn-version",
};

/// The newest minor version of Kubernetes whose Pod Security checks Skiff implements.
const NEWEST_MINOR_VERSION: u32 = 35;

/// A level of the Pod Security Standards, which determines how strictly pods are checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Allows every pod.
    Privileged,
    /// This level rejects pod settings that are known to allow privilege escalation, such as
    /// privileged containers.
    Baseline,
    /// Also requires pods to follow hardening practices, such as running as a non-root user.
    Restricted,
}

/// The Kubernetes version whose Pod Security checks a policy uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// The newest Kubernetes version that Skiff knows.
    Latest,
    /// The Kubernetes version 1.N, where N is the given number.
    Minor(u32),
}

/// A Pod Security level together with the Kubernetes version that defines its checks. A policy is
/// displayed like `restricted:latest`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// How strictly this policy checks pods.
    pub level: Level,
    /// The Kubernetes version that defines the checks of the level.
    pub version: Version,
}

/// The Pod Security policies of a namespace, one for each mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policies {
    /// Pods that violate this policy are rejected.
    pub enforce: Policy,
    /// Pods and workloads that violate this policy are recorded in the audit log.
    pub audit: Policy,
    /// A client gets a warning if it creates a pod or workload that violates this policy.
    pub warn: Policy,
}

/// One check of a Pod Security policy that a pod has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// A short name for the failed check, such as `privileged`.
    pub reason: &'static str,
    /// Explains which containers or fields of the pod failed the check. This text may be empty.
    pub detail: String,
}

impl Version {
    /// Whether this version is Kubernetes 1.`minor` or newer.
    fn is_at_least_minor_version(self, minor: u32) -> bool {
        match self {
            Self::Latest => true,
            Self::Minor(policy_minor) => policy_minor.min(NEWEST_MINOR_VERSION) >= minor,
        }
    }
}

impl FromStr for Level {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        match text {
            "privileged" => Ok(Self::Privileged),
            "baseline" => Ok(Self::Baseline),
            "restricted" => Ok(Self::Restricted),
            _ => Err(()),
        }
    }
}

impl FromStr for Version {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        if text == "latest" {
            return Ok(Self::Latest);
        }
        let minor = text.strip_prefix("v1.").ok_or(())?;
        let is_plain_number = minor.bytes().all(|byte| byte.is_ascii_digit())
            && (minor == "0" || !minor.starts_with('0'));
        if !is_plain_number {
            return Err(());
        }
        minor.parse().map(Self::Minor).map_err(drop)
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.level {
            Level::Privileged => "privileged",
            Level::Baseline => "baseline",
            Level::Restricted => "restricted",
        })?;
        match self.version {
            Version::Latest => f.write_str(":latest"),
            Version::Minor(minor) => write!(f, ":v1.{minor}"),
        }
    }
}

impl fmt::Display for Violation {
    /// Writes the reason, and then the detail in parentheses.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.reason)?;
        if !self.detail.is_empty() {
            write!(f, " ({})", self.detail)?;
        }
        Ok(())
    }
}

impl Policies {
    /// Reads the Pod Security policies of a namespace from its `pod-security.kubernetes.io/`
    /// labels. There is one policy for each mode: `enforce`, `audit` and `warn`. Also returns an
    /// error for each invalid label. `label` must return the value of the namespace's label with
    /// the given key.
    ///
    /// A missing level means `privileged`, and a missing version means `latest`. An invalid
    /// `enforce` level is treated as `restricted`. If the `warn` level is missing, it is copied
    /// from `enforce`.
    pub fn from_labels<'a>(label: impl Fn(&str) -> Option<&'a str>) -> (Self, Vec<FieldError>) {
        let mut errors = Vec::new();
        let mut read_policy = |mode: &ModeLabels, fallback: Level| {
            let mut policy = Policy { level: Level::Privileged, version: Version::Latest };
            let mut report_invalid = |key: &str, value: &str, detail: &str| {
                errors.push(FieldError {
                    field: format!("metadata.labels[{key}]"),
                    reason: FieldReason::Invalid,
                    value: value.into(),
                    detail: detail.to_owned(),
                });
            };
            if let Some(text) = label(mode.level) {
                policy.level = text.parse().unwrap_or_else(|()| {
                    report_invalid(
                        mode.level,
                        text,
                        "must be one of privileged, baseline, restricted",
                    );
                    fallback
                });
            }
            if let Some(text) = label(mode.version) {
                policy.version = text.parse().unwrap_or_else(|()| {
                    report_invalid(mode.version, text, "must be \"latest\" or \"v1.x\"");
                    Version::Latest
                });
            }
            policy
        };
        let mut policies = Self {
            enforce: read_policy(&ENFORCE, Level::Restricted),
            audit: read_policy(&AUDIT, Level::Privileged),
            warn: read_policy(&WARN, Level::Privileged),
        };
        // If the namespace has no label for the `warn` mode, warn at the level of the `enforce`
        // mode. That mode rejects only pods, and not workloads such as Deployments. Without a
        // warning, a user would not notice that a workload can never create its pods.
        if label(WARN.level).is_none()
            && let Some(Ok(level)) = label(ENFORCE.level).map(Level::from_str)
        {
            policies.warn.level = level;
            if label(WARN.version).is_none() {
                policies.warn.version = policies.enforce.version;
            }
        }
        (policies, errors)
    }
}

/// Returns the part of `object` that contains a pod's `metadata` and `spec`. This is the pod
/// itself, or the pod template of a workload. Returns `None` if the kind creates no pods or the
/// spec is missing.
pub fn template<'a>(group: &str, resource: &str, object: &'a Value) -> Option<&'a Value> {
    let path = match (group, resource) {
        ("", "pods") => "",
        ("", "podtemplates") => "/template",
        ("batch", "cronjobs") => "/spec/jobTemplate/spec/template",
        ("", "replicationcontrollers")
        | ("apps", "deployments" | "replicasets" | "statefulsets" | "daemonsets")
        | ("batch", "jobs") => "/spec/template",
        _ => return None,
    };
    object.pointer(path).filter(|template| template["spec"].is_object())
}

/// Formats the violations with their details as one comma-separated line.
pub fn describe(violations: &[Violation]) -> String {
    Vec::from_iter(violations.iter().map(Violation::to_string)).join(", ")
}

/// Formats only the reasons of the violations as one comma-separated line.
pub fn list_reasons(violations: &[Violation]) -> String {
    Vec::from_iter(violations.iter().map(|violation| violation.reason)).join(", ")
}

#[cfg(test)]
mod tests;
