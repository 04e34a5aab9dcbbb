//! Parses and evaluates JSONPath templates, as used by `-o jsonpath` and by the printer columns of
//! CRDs. The grammar is the same as in client-go.
//!
//! A template is text with expressions in braces. An expression is a path, a literal, or a loop
//! `{range …}…{end}`. A path can contain `.name`, `['name']`, `[0]`, `[-1]`, `[]`, `[1:6:2]`,
//! `[*]`, `.*`, `..`, unions such as `['a.b', 2]`, and filters such as `[?(@.a=="b")]`.
//!
//! If a step does not apply to a value, such as an index beyond the end of a list, the step finds
//! nothing. client-go reports an error in that case. The work of one evaluation has a limit, which
//! depends on the size of the document.

mod evaluate;
mod parse;
#[cfg(test)]
mod tests;

use std::cmp::Ordering;

use serde_json::Value;

use evaluate::{JsonPathEvaluation, value_as_text};

/// The work limit for evaluating a template from the command line. The unit is the work for writing
/// one byte of output. For larger documents, the limit is raised.
const TEMPLATE_WORK_BUDGET: usize = 16 << 20;
/// The work limit for one object, shared by the JSONPath expressions of all printer columns. The
/// unit is the work for writing one byte of output. For larger objects, the limit is raised.
const ROW_WORK_BUDGET: usize = 32 << 10;

/// The error for a JSONPath template that cannot be parsed or evaluated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TemplateError(String);

impl From<&str> for TemplateError {
    fn from(why: &str) -> Self {
        Self(why.to_owned())
    }
}

impl From<String> for TemplateError {
    fn from(why: String) -> Self {
        Self(why)
    }
}

type Result<T> = std::result::Result<T, TemplateError>;

/// A parsed template.
#[derive(Debug, Clone, PartialEq)]
pub struct Template(Vec<TemplatePiece>);

#[derive(Debug, Clone, PartialEq)]
enum TemplatePiece {
    Text(String),
    Path(Vec<PathStep>),
    /// A loop of the form `{range PATH}BODY{end}`. A template may omit `{end}`, and then `ended` is
    /// false. In that case, the body runs one extra time, on the value that was current before the
    /// loop.
    Range {
        over: Vec<PathStep>,
        body: Vec<TemplatePiece>,
        ended: bool,
    },
}

#[derive(Debug, Clone, PartialEq)]
enum PathStep {
    /// The step `$`. As in client-go, it selects the current value. If the path finds nothing
    /// there, the path is tried again from the root of the document.
    Root,
    Field(String),
    /// The step `['a.b']`. It selects the field with exactly that name. If there is no such field,
    /// the quoted text is evaluated as a path.
    Quoted(String, Vec<PathStep>),
    Index(isize),
    Slice {
        from: Option<isize>,
        to: Option<isize>,
        stride: usize,
    },
    All,
    /// The step `..` (recursive descent). It selects the current value and the values nested in it
    /// at any depth.
    Descend,
    Union(Vec<PathStep>),
    /// A filter, which selects some items of a list.
    ///
    /// - `[?(@.a)]` selects the items in which the operand `@.a` exists.
    /// - `[?(@.a<=3)]` selects the items for which the comparison is true. The operator is stored
    ///   as the results that it accepts, such as `Less` and `Equal` for `<=`.
    Filter(Operand, Option<(&'static [Ordering], Operand)>),
}

#[derive(Debug, Clone, PartialEq)]
enum Operand {
    Value(Value),
    Path(Vec<PathStep>),
}

impl Template {
    /// Parses a template.
    pub fn parse(text: &str) -> Result<Self> {
        // Users often forget the braces around a path, so accept a path without braces.
        if text.starts_with(['.', '$']) && !text.contains('{') {
            return parse::parse_template(&format!("{{{text}}}")).map(Self);
        }
        parse::parse_template(text).map(Self)
    }

    /// Parses a single path in any form that command-line flags accept: `.metadata.name`,
    /// `metadata.name` or `{.metadata.name}`.
    pub fn parse_path(text: &str) -> Result<Self> {
        if text.starts_with(['.', '{', '$']) {
            Self::parse(text)
        } else {
            Self::parse(&format!("{{.{text}}}"))
        }
    }

    /// Renders the template for the document `root`. A path that finds no value prints nothing.
    ///
    /// Returns an error if the evaluation exceeds its work budget. The other methods return an
    /// empty result in that case.
    pub fn try_render(&self, root: &Value) -> Result<String> {
        let mut text = String::new();
        JsonPathEvaluation::new(root, TEMPLATE_WORK_BUDGET).render(&self.0, root, &mut text)?;
        Ok(text)
    }

    /// Renders the template like [`Self::try_render`], but returns an empty string instead of an
    /// error.
    pub fn render(&self, root: &Value) -> String {
        self.try_render(root).unwrap_or_default()
    }

    /// Renders the values of the template's paths for a table cell, separated by commas. Returns
    /// `<none>` if the paths find no value.
    pub fn render_or_none(&self, root: &Value) -> String {
        let found = self.all(root).into_iter().filter(|value| !value.is_null());
        let text = found.map(value_as_text).collect::<Vec<_>>().join(",");
        if text.is_empty() { "<none>".into() } else { text }
    }

    /// Returns the first value that the template's paths find in `root`.
    pub fn first<'a>(&self, root: &'a Value) -> Option<&'a Value> {
        self.all(root).first().copied()
    }

    /// Returns all values that the template's paths find in `root`.
    pub fn all<'a>(&self, root: &'a Value) -> Vec<&'a Value> {
        JsonPathEvaluation::new(root, TEMPLATE_WORK_BUDGET)
            .values_of_all_paths(&self.0)
            .unwrap_or_default()
    }
}

/// Evaluates the JSONPath expressions of the printer columns for one object. The total work for all
/// columns is limited. So the time for building a table depends only on the size of its objects.
/// The columns in their CRD do not matter.
pub(crate) struct RowEvaluator<'a>(JsonPathEvaluation<'a>);

impl<'a> RowEvaluator<'a> {
    pub(crate) fn for_object(object: &'a Value) -> Self {
        Self(JsonPathEvaluation::new(object, ROW_WORK_BUDGET))
    }

    /// Returns the first value that a column's JSONPath finds in the object. Returns `None` if the
    /// path finds nothing, is malformed, or exceeds the work budget.
    pub(crate) fn first_value(&mut self, path: &str) -> Option<&'a Value> {
        self.0.consume_evaluation_budget(path.len()).ok()?;
        let pieces = parse::parse_template(&format!("{{{path}}}")).ok()?;
        self.0.values_of_all_paths(&pieces).ok()?.first().copied()
    }
}
