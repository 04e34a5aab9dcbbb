//! Support for CEL (Common Expression Language) expressions in Kubernetes objects.
//!
//! The language itself is implemented in `skiff-cel`. This module adds the functions and types that
//! are specific to Kubernetes: quantities, named formats and the authorizer. It also defines the
//! compile environment for each kind of expression.

pub mod admission;
pub mod authorizer;
mod named_format;
mod quantity;
pub mod type_check;

use std::sync::Arc;

use skiff_cel::{CompileError, Env, Program, Type};

/// Returns the basic CEL environment, with the functions that every expression in an object may
/// use.
pub fn env() -> Env {
    Env::new().with_library(quantity::FUNCTIONS).with_library(named_format::FUNCTIONS)
}

/// The reason why an expression in an object is invalid. The message is worded so that it can be
/// the `detail` of a field error.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExpressionError {
    /// The expression has a syntax error or a type error.
    #[error("compilation failed: {0}")]
    Compile(CompileError),
    /// The expression's result has none of the allowed types.
    #[error("must evaluate to {} but got {actual}", one_of(.wanted))]
    ResultType {
        /// The names of the allowed types.
        wanted: Vec<String>,
        /// The name of the result's type.
        actual: String,
    },
    /// The result of a CRD's validation rule is not a boolean.
    #[error("cel expression must evaluate to a bool")]
    RuleNotBool,
}

fn one_of(names: &[String]) -> String {
    match names {
        [name] => name.clone(),
        _ => format!("one of [{}]", names.join(" ")),
    }
}

/// Compiles an expression whose result must have one of the `wanted` types.
pub(crate) fn compile(
    env: &Env,
    source: &str,
    wanted: &[Type],
) -> Result<Program, ExpressionError> {
    let program = env.compile(source).map_err(ExpressionError::Compile)?;
    let actual = program.ty().to_string();
    let wanted: Vec<String> = wanted.iter().map(Type::to_string).collect();
    if !wanted.contains(&actual) {
        return Err(ExpressionError::ResultType { wanted, actual });
    }
    Ok(program)
}

/// Returns the CEL environment for the selector of a DeviceClass, which has the variable `device`.
pub(crate) fn device_env() -> Env {
    let by_domain = |values: Type| Type::map(Type::Text, Type::map(Type::Text, values));
    let device = Type::Record(Arc::new(vec![
        ("driver".into(), Type::Text),
        ("allowMultipleAllocations".into(), Type::Bool),
        ("attributes".into(), by_domain(Type::Dyn)),
        ("capacity".into(), by_domain(quantity::TYPE)),
    ]));
    env().with_variable("device", device)
}
