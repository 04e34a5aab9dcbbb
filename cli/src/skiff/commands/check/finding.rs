//! The result of one check of `skiff check`. A finding that reports a problem also has a fix.

use std::fmt::Write;

use serde::Serialize;

/// Severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    /// The check found no problem.
    Ok,
    /// The part of the machine or cluster that `skiff check` examined works now, but may fail in
    /// some cases or in the future.
    Warning,
    /// The part of the machine or cluster that `skiff check` examined does not work.
    Error,
}

/// The result of one check of `skiff check`, which is printed as one row of its table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    /// The thing that was checked, such as `docker` or `node web-1`.
    pub(super) subject: String,
    pub(super) level: Level,
    /// The text that tells the user what the check has found, such as "the program nft is missing".
    pub(super) message: String,
    /// The suggested fix, if the finding is a problem.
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

    /// Turns a message of the form `PROBLEM; FIX` into a warning.
    pub(super) fn with_fix(subject: String, text: &str) -> Self {
        let (problem, fix) = text.split_once("; ").unwrap_or((text, "correct the object"));
        Self::warning(subject, problem, fix)
    }

    pub(super) fn error(
        subject: impl Into<String>,
        message: impl Into<String>,
        cure: impl Into<String>,
    ) -> Self {
        Self { level: Level::Error, ..Self::warning(subject, message, cure) }
    }
}

/// Formats the findings as a text table. Each fix is on its own line, below its problem.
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
