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

use skiff_cel::{Env, Program, Type};

/// Returns the basic CEL environment, with the functions that every expression in an object may
/// use.
pub fn env() -> Env {
    Env::new().with_library(quantity::FUNCTIONS).with_library(named_format::FUNCTIONS)
}

/// Compiles an expression whose result must have one of the `wanted` types. The returned error is
/// worded so that it can be used as the `detail` of a field error.
pub fn compile(env: &Env, source: &str, wanted: &[Type]) -> Result<Program, String> {
    let program = env.compile(source).map_err(|err| format!("compilation failed: {err}"))?;
    let actual = program.ty().to_string();
    let names = wanted.iter().map(Type::to_string);
    let names: Vec<String> = names.collect();
    match &names[..] {
        _ if names.contains(&actual) => Ok(program),
        [name] => Err(format!("must evaluate to {name} but got {actual}")),
        _ => Err(format!("must evaluate to one of [{}] but got {actual}", names.join(" "))),
    }
}

/// Returns the CEL environment for the selector of a DeviceClass, which has the variable `device`.
pub fn device_env() -> Env {
    let by_domain = |values: Type| Type::map(Type::Text, Type::map(Type::Text, values));
    let device = Type::Record(Arc::new(vec![
        ("driver".into(), Type::Text),
        ("allowMultipleAllocations".into(), Type::Bool),
        ("attributes".into(), by_domain(Type::Dyn)),
        ("capacity".into(), by_domain(quantity::TYPE)),
    ]));
    env().with_variable("device", device)
}
