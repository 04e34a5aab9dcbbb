//! Environments: the variables and functions that an expression may use.

use std::fmt;
use std::sync::Arc;

use crate::check::TypeChecker;
use crate::functions::{Function, STANDARD_LIBRARIES};
use crate::parser::parse_expression;
use crate::program::Program;
use crate::types::{Decl, Type};

/// Variables and functions that an expression may use. Building one is cheap.
#[derive(Debug, Clone, Default)]
pub struct Env {
    pub(crate) variables: Vec<(&'static str, Type)>,
    libraries: Vec<&'static [Function]>,
    /// The declared data that sizes are estimated from.
    pub(crate) root_decl: Option<Arc<Decl>>,
    pub(crate) allows_messages: bool,
}

impl Env {
    /// The standard functions and no variables.
    pub fn new() -> Env {
        Env::default()
    }

    /// Adds functions.
    pub fn with_library(mut self, functions: &'static [Function]) -> Env {
        self.libraries.push(functions);
        self
    }

    /// Adds a variable. A name may have dots: `authorizer.requestResource`.
    pub fn with_variable(mut self, name: &'static str, ty: Type) -> Env {
        self.variables.push((name, ty));
        self
    }

    /// Estimates costs from the sizes that this data can have.
    pub fn with_sizes_of(mut self, root: &Arc<Decl>) -> Env {
        self.root_decl = Some(Arc::clone(root));
        self
    }

    /// Allows `Object{}` and `JSONPatch{}`, with which policies change objects.
    pub fn with_messages(mut self) -> Env {
        self.allows_messages = true;
        self
    }

    /// Compiles an expression.
    pub fn compile(&self, source: &str) -> Result<Program, CompileError> {
        let expr =
            parse_expression(source).map_err(|error| CompileError::new(source, vec![error]))?;
        let mut checker = TypeChecker::new(self);
        let checked = checker.check_expr(&expr);
        if !checker.errors.is_empty() {
            return Err(CompileError::new(source, checker.errors));
        }
        Ok(Program {
            node: checked.node,
            ty: checked.operand.ty,
            cost: checked.operand.cost,
            depth: expr.depth,
            is_variable_read: checker.is_variable_read.into(),
        })
    }

    /// All functions and operators.
    pub fn all_functions(&self) -> impl Iterator<Item = &'static Function> {
        STANDARD_LIBRARIES.iter().chain(&self.libraries).flat_map(|library| library.iter())
    }

    pub(crate) fn functions_named(&self, name: &str) -> impl Iterator<Item = &'static Function> {
        self.all_functions().filter(move |function| function.name == name)
    }
}

/// Reasons for which an expression cannot be compiled, printed as upstream does:
///
/// ```text
/// ERROR: <input>:1:6: undefined field 'replicas'
///  | self.replicas > 1
///  | .....^
/// ```
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct CompileError {
    text: String,
}

pub(crate) const MAX_ERRORS: usize = 20;

/// Longest line that an error quotes, as upstream.
const MAX_SNIPPET_BYTES: usize = 16_384;

impl CompileError {
    fn new(source: &str, mut errors: Vec<(usize, String)>) -> CompileError {
        errors.sort_by_key(|(offset, _)| *offset);
        let shown = errors.iter().take(MAX_ERRORS).map(|(offset, message)| {
            let line_start = source[..*offset].rfind('\n').map_or(0, |end| end + 1);
            let line = source[..line_start].matches('\n').count() + 1;
            let column = source[line_start..*offset].chars().count();
            let snippet = source[line_start..].lines().next().unwrap_or_default();
            let error = format!("ERROR: <input>:{line}:{}: {message}", column + 1);
            if snippet.len() > MAX_SNIPPET_BYTES {
                return error;
            }
            format!("{error}\n | {snippet}\n | {}^", ".".repeat(column))
        });
        CompileError { text: shown.collect::<Vec<_>>().join("\n") }
    }
}

impl fmt::Display for CompileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
