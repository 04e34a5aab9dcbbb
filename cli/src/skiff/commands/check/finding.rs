//! Result of one check, with the cure of a problem.

use std::fmt::Write;

use serde::Serialize;

/// Severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    /// All is well.
    Ok,
    /// Works, but not always or not for long.
    Warning,
    /// Does not work.
    Error,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    /// The checked thing, such as `docker` or `node web-1`.
    pub(super) subject: String,
    pub(super) level: Level,
    /// Its state.
    pub(super) message: String,
    /// The way out of a problem.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) cure: Option<String>,
}

impl Finding {
    pub(super) fn ok(subject: impl Into<String>, message: impl Into<String>) -> Self {
        Self { subject: subject.into(), level: Level::Ok, message: message.into(), cure: None }
    }

    pub(super) fn warning(
        subject: impl Into<String>,
        message: impl Into<String>,
        cure: impl Into<String>,
    ) -> Self {
        let cure = Some(cure.into());
        Self { level: Level::Warning, cure, ..Self::ok(subject, message) }
    }

    pub(super) fn error(
        subject: impl Into<String>,
        message: impl Into<String>,
        cure: impl Into<String>,
    ) -> Self {
        Self { level: Level::Error, ..Self::warning(subject, message, cure) }
    }
}

/// Findings as lines of text, each cure below its problem.
pub(super) fn format_table(findings: &[Finding]) -> String {
    let width = findings.iter().map(|finding| finding.subject.chars().count()).max().unwrap_or(0);
    let mut text = String::new();
    for Finding { subject, level, message, cure } in findings {
        let level = match level {
            Level::Ok => "ok",
            Level::Warning => "warning",
            Level::Error => "error",
        };
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{level:<8} {subject:<width$}  {message}");
        if let Some(cure) = cure {
            let _ = writeln!(text, "{:8} {:width$}  → {cure}", "", "");
        }
    }
    text
}
