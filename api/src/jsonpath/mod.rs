//! JSONPath templates of `-o jsonpath` and of printer columns, in the grammar of client-go.
//!
//! Text with expressions in braces: paths with `.name`, `['name']`, `[0]`, `[-1]`, `[]`,
//! `[1:6:2]`, `[*]`, `.*`, `..`, unions `['a.b', 2]`, filters `[?(@.a=="b")]`, literals, and
//! `{range …}…{end}`.
//!
//! A step that does not fit its value, such as an index beyond a list, finds nothing; client-go
//! fails there. The work is limited by the size of the document.

mod evaluate;
mod parse;
#[cfg(test)]
mod tests;

use std::cmp::Ordering;

use serde_json::Value;

use evaluate::{Evaluation, value_as_text};

/// Work for a template of the command line, beyond its share for the size of the document.
const TEMPLATE_WORK_BUDGET: usize = 16 << 20;
/// The same for all printer columns of an object.
const ROW_WORK_BUDGET: usize = 32 << 10;

/// A template that cannot be parsed or evaluated.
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
    /// Without an `{end}`, the body runs once more for the value around the range.
    Range {
        over: Vec<PathStep>,
        body: Vec<TemplatePiece>,
        ended: bool,
    },
}

#[derive(Debug, Clone, PartialEq)]
enum PathStep {
    /// `$`: the current value, as in client-go, or the document if the path finds nothing there.
    Root,
    Field(String),
    /// `['a.b']`: the field of exactly that name, or else the text as a path.
    Quoted(String, Vec<PathStep>),
    Index(isize),
    Slice {
        from: Option<isize>,
        to: Option<isize>,
        stride: usize,
    },
    All,
    /// `..`: the value, and those at any depth in it.
    Descend,
    Union(Vec<PathStep>),
    /// Items that have the operand, or for which it compares to another in one of these ways.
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
        // A path without braces is a common mistake and accepted.
        if text.starts_with(['.', '$']) && !text.contains('{') {
            return parse::parse_template(&format!("{{{text}}}")).map(Self);
        }
        parse::parse_template(text).map(Self)
    }

    /// Parses a path as flags take it: `.metadata.name`, `metadata.name`, or in
    /// braces.
    pub fn parse_path(text: &str) -> Result<Self> {
        if text.starts_with(['.', '{', '$']) {
            Self::parse(text)
        } else {
            Self::parse(&format!("{{.{text}}}"))
        }
    }

    /// Renders the template. A path without a value prints nothing. Fails if the work exceeds
    /// its limit; the other methods then find nothing.
    pub fn try_render(&self, root: &Value) -> Result<String> {
        let mut text = String::new();
        Evaluation::new(root, TEMPLATE_WORK_BUDGET).render(&self.0, root, &mut text)?;
        Ok(text)
    }

    /// [`Self::try_render`] without the error.
    pub fn render(&self, root: &Value) -> String {
        self.try_render(root).unwrap_or_default()
    }

    /// The same for a column: a missing value is printed as `<none>`.
    pub fn render_or_none(&self, root: &Value) -> String {
        let found = self.all(root).into_iter().filter(|value| !value.is_null());
        let text = found.map(value_as_text).collect::<Vec<_>>().join(",");
        if text.is_empty() { "<none>".into() } else { text }
    }

    /// Returns the first value of the template's paths.
    pub fn first<'a>(&self, root: &'a Value) -> Option<&'a Value> {
        self.all(root).first().copied()
    }

    /// Returns all values of the template's paths.
    pub fn all<'a>(&self, root: &'a Value) -> Vec<&'a Value> {
        Evaluation::new(root, TEMPLATE_WORK_BUDGET).values_of_all_paths(&self.0).unwrap_or_default()
    }
}

/// The printer columns of one object. They share one limit, so the work for a table grows only
/// with the size of its objects, whatever their definition asks for.
pub(crate) struct RowEvaluator<'a>(Evaluation<'a>);

impl<'a> RowEvaluator<'a> {
    pub(crate) fn for_object(object: &'a Value) -> Self {
        Self(Evaluation::new(object, ROW_WORK_BUDGET))
    }

    /// The first value at a column's path; `None` also for a malformed path.
    pub(crate) fn first_value(&mut self, path: &str) -> Option<&'a Value> {
        self.0.spend_work(path.len()).ok()?;
        let pieces = parse::parse_template(&format!("{{{path}}}")).ok()?;
        self.0.values_of_all_paths(&pieces).ok()?.first().copied()
    }
}
