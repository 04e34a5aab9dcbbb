//! The Common Expression Language (CEL) as Kubernetes uses it: in validation rules of
//! custom resources, admission policies and match conditions.
//!
//! [`Env`] declares variables and compiles expressions; a [`Program`] is compiled once
//! and evaluated often, by any thread. Values borrow from the JSON that they come from.
//!
//! ```
//! use serde_json::json;
//! use skiff_cel::{ANY, Budget, Env, OBJECT_LIMIT, Type, Value};
//!
//! let env = Env::new().with_variable("object", Type::Dyn);
//! let program = env.compile("object.spec.replicas <= 5 && has(object.metadata)").unwrap();
//!
//! let object = json!({"metadata": {}, "spec": {"replicas": 3}});
//! let mut budget = Budget::new(OBJECT_LIMIT);
//! let result = program.evaluate(&[Value::json(&object, &ANY)], &mut budget);
//! assert!(matches!(result, Ok(Value::Bool(true))));
//! ```
//!
//! An expression comes from a user and may be hostile. Its length and depth are bounded,
//! and cost, work and memory are counted before they are spent: an expression ends
//! within 100 ms and 10 MB, or with [`Fault::CostLimit`]. A [`Budget`] limits many
//! expressions together, and a [`Scope`] those that read each other.
//!
//! Kubernetes' functions that need to know its objects (quantities, named formats and
//! the authorizer) are in `skiff-api`, which adds them as a library.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

mod ast;
mod check;
mod env;
mod estimate;
mod eval;
mod functions;
mod lexer;
mod parser;
mod pattern;
mod pattern_effort;
mod program;
mod run;
mod scope;
mod types;
mod url;
mod value;

pub use env::{CompileError, Env};
pub use estimate::{
    CallEstimate, Estimate, Operand, Range, authorization_check, named_format, selector, unit,
};
pub use functions::{Body, Function, Overload, Sig, global, method};
pub use pattern::Pattern;
pub use program::Program;
pub use run::{Budget, CALL_LIMIT, Fault, MATCH_CONDITIONS_LIMIT, OBJECT_LIMIT, Run};
pub use scope::Scope;
pub use types::{ANY, Decl, DeclKind, FieldDecl, ListDecl, ListOrder, ObjectDecl, Type, escape};
pub use url::check_request_uri;
pub use value::{Opaque, Record, Shared, Value};

#[cfg(test)]
mod tests;
