//! Compiles and evaluates expressions of the Common Expression Language (CEL). Kubernetes uses CEL
//! in the validation rules of custom resources, in admission policies and in match conditions.
//!
//! An [`Env`] declares variables and compiles expressions. The result is a [`Program`], which any
//! thread can evaluate many times. Values borrow from the JSON that they come from.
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
//! An expression comes from a user and may be hostile, so its length and depth are limited. Its
//! cost, work and memory are counted before they are spent. As a result, an expression either
//! finishes within 100 ms and 10 MB, or fails with [`Fault::CostLimit`]. A [`Budget`] limits many
//! expressions together. A [`Scope`] limits expressions that read each other's results.
//!
//! Some CEL functions of Kubernetes need to know its objects: quantities, named formats and the
//! authorizer. The crate `skiff-api` adds these functions as a library.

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
    CallEstimate, Estimate, Operand, Range, authorization_check, named_format, selector,
};
pub use functions::{Body, Function, Overload, Sig, global, method};
pub use pattern::{Pattern, PatternError};
pub use program::Program;
pub use run::{Budget, CALL_LIMIT, Fault, MATCH_CONDITIONS_LIMIT, OBJECT_LIMIT, Run};
pub use scope::Scope;
pub use types::{ANY, Decl, DeclKind, FieldDecl, ListDecl, ListOrder, ObjectDecl, Type, escape};
pub use url::{InvalidUrl, check_request_uri};
pub use value::{Opaque, Record, Shared, Value};

#[cfg(test)]
mod tests;
