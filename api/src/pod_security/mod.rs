//! Pod Security Standards: limits on the host access of pods.
//!
//! The labels of a namespace set a [`Level`] and a [`Version`] for each of three
//! modes ([`Policies`]). [`violations`] lists the violations of one policy by a
//! pod. The checks are in `checks`, in the order of the messages.
//!
//! Rules and texts: the Pod Security Standards of Kubernetes v1.35.

mod checks;

use std::fmt;
use std::str::FromStr;

use serde_json::Value;

use crate::field::{FieldError, FieldReason};

/// Prefix of the labels that set a namespace's policies.
const LABEL_PREFIX: &str = "pod-security.kubernetes.io/";

/// The newest version whose checks are known.
const NEWEST_MINOR_VERSION: u32 = 35;

/// Level of the Pod Security Standards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// No restrictions.
    Privileged,
    /// Prevents known privilege escalations.
    Baseline,
    /// Requires hardened pods.
    Restricted,
}

/// The Kubernetes version whose checks apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// The newest.
    Latest,
    /// Version 1.N.
    Minor(u32),
}

/// A level as of a version, written `restricted:latest`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// The level.
    pub level: Level,
    /// The version of its checks.
    pub version: Version,
}

/// The policies of a namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policies {
    /// Violating pods are refused.
    pub enforce: Policy,
    /// Violating pods and workloads are recorded in the audit log.
    pub audit: Policy,
    /// Clients that create violating pods and workloads get a warning.
    pub warn: Policy,
}

/// A violation of a policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The violated check, such as `privileged`.
    pub reason: &'static str,
    /// The pod or containers at fault; may be empty.
    pub detail: String,
}

impl Version {
    /// Whether the checks of version 1.`minor` apply.
    fn is_at_least(self, minor: u32) -> bool {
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

impl Policies {
    /// Reads a namespace's labels. Missing labels mean `privileged` and `latest`.
    /// An invalid label is an error; an invalid `enforce` level also counts as
    /// `restricted`. A missing `warn` follows `enforce`.
    pub fn of(namespace: &Value) -> (Self, Vec<FieldError>) {
        let mut errors = Vec::new();
        let labels = &namespace["metadata"]["labels"];
        let mut read_policy = |mode: &str, fallback: Level| {
            let mut policy = Policy { level: Level::Privileged, version: Version::Latest };
            let level_label = format!("{LABEL_PREFIX}{mode}");
            let version_label = format!("{LABEL_PREFIX}{mode}-version");
            let mut report_invalid = |key: &str, value: &str, detail: &str| {
                errors.push(FieldError {
                    field: format!("metadata.labels[{key}]"),
                    reason: FieldReason::Invalid,
                    value: value.into(),
                    detail: detail.to_owned(),
                });
            };
            if let Some(text) = labels[&level_label].as_str() {
                policy.level = text.parse().unwrap_or_else(|()| {
                    report_invalid(
                        &level_label,
                        text,
                        "must be one of privileged, baseline, restricted",
                    );
                    fallback
                });
            }
            if let Some(text) = labels[&version_label].as_str() {
                policy.version = text.parse().unwrap_or_else(|()| {
                    report_invalid(&version_label, text, "must be \"latest\" or \"v1.x\"");
                    Version::Latest
                });
            }
            policy
        };
        let mut policies = Self {
            enforce: read_policy("enforce", Level::Restricted),
            audit: read_policy("audit", Level::Privileged),
            warn: read_policy("warn", Level::Privileged),
        };
        // Without a warning, a workload whose pods are all refused would look accepted.
        let label = |name: &str| labels[format!("{LABEL_PREFIX}{name}")].as_str();
        if label("warn").is_none()
            && let Some(Ok(level)) = label("enforce").map(Level::from_str)
        {
            policies.warn.level = level;
            if label("warn-version").is_none() {
                policies.warn.version = policies.enforce.version;
            }
        }
        (policies, errors)
    }
}

/// The object with a pod's `metadata` and `spec`: the pod itself or a workload's
/// template. `None` for kinds that create no pods.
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

/// All violations of a policy by a pod.
pub fn violations(policy: Policy, pod: &Value) -> Vec<Violation> {
    if policy.level == Level::Privileged {
        return Vec::new();
    }
    checks::checks_for_policy(policy).filter_map(|check| check(policy.version, pod)).collect()
}

/// The violations in one line, with or without details.
pub fn describe(violations: &[Violation], with_details: bool) -> String {
    let texts: Vec<String> = violations
        .iter()
        .map(|violation| {
            if with_details && !violation.detail.is_empty() {
                format!("{} ({})", violation.reason, violation.detail)
            } else {
                violation.reason.to_owned()
            }
        })
        .collect();
    texts.join(", ")
}

#[cfg(test)]
mod tests;
