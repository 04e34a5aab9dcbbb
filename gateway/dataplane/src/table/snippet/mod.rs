//! Compiles snippets, which are pieces of nginx configuration in the annotations of an Ingress.
//! Skiff supports the commonly used directives.
//!
//! `syntax` parses the text into directives, and `compile` translates them into steps and settings.
//! As in nginx, steps such as `rewrite` run in their written order while a request is routed
//! (`request::snippet`). All other directives apply afterwards, regardless of their position in the
//! block (`filters::snippet`).

mod syntax;

mod compile;
mod lines;
mod text;
mod unsupported;

use std::sync::Arc;

pub use compile::{Compiler, Note};
use http::StatusCode;
pub(crate) use lines::{
    AllowOrDeny, HeaderAction, HeaderEdit, NginxBlockSettings, ReplacementRule, SearchPattern,
};
pub use syntax::Directive;
pub(crate) use text::CapturingRegex;
pub use text::Text;

/// The compiled content of an nginx `server`, `location` or `if` block.
#[derive(Default)]
pub struct Snippet {
    /// A digest of the snippet's text. Several Ingresses of a host may repeat the same server
    /// snippet, and the digest ensures that it runs only once.
    pub(crate) id: Option<u128>,
    pub(crate) steps: Vec<RoutingStep>,
    pub(crate) lines: Arc<NginxBlockSettings>,
    pub(crate) locations: Vec<(LocationMatch, Snippet)>,
}

/// The block of nginx's configuration that contains a snippet. The variants are ordered from the
/// outermost block to the innermost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Context {
    /// nginx's outermost `http` block, whose directives apply to the requests for all hosts.
    Http,
    /// nginx's `server` block, whose directives apply to the requests for one host.
    Server,
    /// nginx's `location` block, whose directives apply to the requests for one path.
    Location,
}

/// An nginx directive that runs while a request is routed, such as `set`, `if`, `rewrite` or
/// `return`. These directives run in their written order.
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
    /// Responds with this status, unless a `rewrite` directive has changed the path. This is the
    /// last step of an nginx `location` block that does not forward its requests to a backend.
    DeadEnd(StatusCode),
    /// Rejects requests with status 503. The compiler inserts this step in place of unsupported
    /// nginx configuration that might restrict access. The string is the reason.
    FailClosed(String),
}

pub(crate) enum IfCondition {
    /// True if the value is neither empty nor `0`.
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
    /// Matches a path prefix. A prefix with the modifier `^~` is *final*, and takes precedence over
    /// regular expressions.
    Prefix {
        start: String,
        is_final: bool,
    },
    Regex(CapturingRegex),
}

impl Snippet {
    /// Returns whether the snippet can prevent some requests from reaching their backend.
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

    pub(crate) fn has_routing_steps(&self) -> bool {
        !(self.steps.is_empty() && self.locations.is_empty())
    }

    pub(crate) fn is_outside_location_block(&self) -> bool {
        self.lines.is_outside_location_block()
    }
}
