//! Snippets: the common lines of nginx's configuration language, compiled.
//!
//! `syntax` reads text into directives, and `compile` gives them their meaning. As in nginx,
//! steps such as `rewrite` run in their order while a request is routed (`request::snippet`),
//! and the other lines apply afterwards wherever they stand (`filters::snippet`).

mod syntax;

mod compile;
mod lines;
mod text;
mod unsupported;

use std::sync::Arc;

pub use compile::{Compiler, Note};
use http::StatusCode;
pub(crate) use lines::{
    AllowOrDeny, BlockSettings, HeaderAction, HeaderEdit, ReplacementRule, SearchPattern,
};
pub use syntax::Directive;
pub(crate) use text::CapturingRegex;
pub use text::Text;

/// The content of a `server`, `location` or `if` block.
#[derive(Default)]
pub struct Snippet {
    /// A digest of the text, which several Ingresses of a host may repeat.
    pub(crate) id: Option<u128>,
    pub(crate) steps: Vec<RoutingStep>,
    pub(crate) lines: Arc<BlockSettings>,
    pub(crate) locations: Vec<(LocationMatch, Snippet)>,
}

/// The place of a snippet in nginx's configuration, from the outside in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Context {
    /// Applies to all hosts.
    Http,
    /// Applies to a host.
    Server,
    /// Applies to a path.
    Location,
}

pub(crate) enum RoutingStep {
    Set(String, Text),
    If {
        value: Text,
        test: IfCondition,
        negated: bool,
        then: Snippet,
    },
    Rewrite(RewriteDirective),
    Return(StatusCode, Option<Text>),
    Break,
    /// Ends a location without a backend, unless a rewrite has led out of it.
    DeadEnd(StatusCode),
    /// Answers 503 in place of a line that may be a guard and is not understood.
    FailClosed(String),
}

pub(crate) enum IfCondition {
    /// Neither empty nor `0`.
    IsSet,
    Equals(Text),
    IsAmong(Vec<String>),
    Matches(CapturingRegex),
}

pub(crate) struct RewriteDirective {
    pub(crate) from: CapturingRegex,
    pub(crate) path: Text,
    pub(crate) query: Text,
    pub(crate) keeps_query: bool,
    pub(crate) flag: Option<RewriteFlag>,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum RewriteFlag {
    Last,
    Break,
    Redirect(StatusCode),
}

pub(crate) enum LocationMatch {
    Exact(String),
    /// A final prefix (`^~`) goes before regular expressions.
    Prefix {
        start: String,
        is_final: bool,
    },
    Regex(CapturingRegex),
}

impl Snippet {
    /// Tests whether the snippet keeps some requests from their backend.
    pub fn may_refuse(&self) -> bool {
        !self.lines.access.is_empty()
            || !self.locations.is_empty()
            || self.steps.iter().any(|step| match step {
                RoutingStep::If { then, .. } => then.may_refuse(),
                RoutingStep::Return(status, _) => !status.is_success(),
                RoutingStep::FailClosed(_) | RoutingStep::DeadEnd(_) => true,
                RoutingStep::Set(..) | RoutingStep::Rewrite(_) | RoutingStep::Break => false,
            })
    }

    pub(crate) fn has_steps(&self) -> bool {
        !(self.steps.is_empty() && self.locations.is_empty())
    }

    pub(crate) fn is_server_level(&self) -> bool {
        self.lines.is_server_level()
    }
}
