//! An environment declares the variables and functions that an expression may use, and compiles
//! expressions.

use std::fmt;
use std::sync::Arc;

use crate::check::TypeChecker;
use crate::functions::{Function, STANDARD_LIBRARIES};
use crate::parser::parse_expression;
use crate::program::Program;
use crate::types::{Decl, Type};

/// The variables and functions that an expression may use. An environment is cheap to build.
#[derive(Debug, Clone, Default)]
pub struct Env {
    pub(crate) variables: Vec<(&'static str, Type)>,
    libraries: Vec<&'static [Function]>,
    /// The declared type of the input data. Cost estimates use the maximum sizes in this
    /// declaration.
    pub(crate) root_decl: Option<Arc<Decl>>,
    /// Whether expressions may construct `Object{}` and `JSONPatch{}`.
    pub(crate) allows_messages: bool,
}

impl Env {
    /// Creates an environment with the standard functions and no variables.
    pub fn new() -> Env {
        Env::default()
    }

    /// Adds a library of functions that expressions may call.
    pub fn with_library(mut self, functions: &'static [Function]) -> Env {
        self.libraries.push(functions);
        self
    }

    /// Adds a variable. The name may contain dots, as in `authorizer.requestResource`.
    pub fn with_variable(mut self, name: &'static str, ty: Type) -> Env {
        self.variables.push((name, ty));
        self
    }

    /// Sets the declared type of the data that CEL expressions read. This declaration gives the
    /// maximum length of each string, list and map. The compiler needs these lengths to estimate
    /// how expensive an expression can become.
    pub fn with_sizes_of(mut self, root: &Arc<Decl>) -> Env {
        self.root_decl = Some(Arc::clone(root));
        self
    }

    /// Allows expressions to construct `Object{}` and `JSONPatch{}`. Mutating admission policies
    /// use these types to describe changes to objects.
    pub fn with_messages(mut self) -> Env {
        self.allows_messages = true;
        self
    }

    /// Parses an expression, checks its types and estimates its cost.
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

    /// Returns all functions and operators that expressions may use in this environment.
    pub fn all_functions(&self) -> impl Iterator<Item = &'static Function> {
        STANDARD_LIBRARIES.iter().chain(&self.libraries).flat_map(|library| library.iter())
    }

    pub(crate) fn functions_named(&self, name: &str) -> impl Iterator<Item = &'static Function> {
        self.all_functions().filter(move |function| function.name == name)
    }
}

/// The reasons why an expression cannot be compiled. They are printed in the same format as in
/// Kubernetes:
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

/// The maximum number of compile errors that are reported for one expression.
pub(crate) const MAX_ERRORS: usize = 20;

/// The longest source line that a compile error quotes, in bytes. Kubernetes has the same limit.
const MAX_SNIPPET_BYTES: usize = 16_384;

impl CompileError {
    /// Formats the `errors`, each of which is a byte offset in `source` and a message.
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
