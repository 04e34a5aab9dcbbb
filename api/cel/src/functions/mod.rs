//! Defines CEL's functions and operators, with their signatures, implementations and cost
//! estimates.
//!
//! To add a function, add an entry to the table `FUNCTIONS` of its library. The function's body
//! must follow two rules:
//! - The cost, CPU time and memory of each evaluation are limited, and a [`Run`] counts them.
//!   Before the body computes anything, it must add what it will use to these counters.
//! - Dynamic data can have any type, so the body must return [`Fault::NoSuchOverload`] for
//!   arguments of unexpected types.

mod conversions;
mod format;
mod lists;
mod network;
mod operators;
mod optionals;
mod regex;
mod semver;
mod sets;
mod strings;
mod time;
mod urls;

pub(crate) use conversions::scalar_to_string;
pub(crate) use lists::sort_list_by_keys;

use crate::estimate::{Estimate, unit};
use crate::run::{Fault, Run};
use crate::types::Type;
use crate::value::Value;

/// The function libraries that are available in every environment.
pub(crate) static STANDARD_LIBRARIES: &[&[Function]] = &[
    operators::FUNCTIONS,
    conversions::FUNCTIONS,
    strings::FUNCTIONS,
    time::FUNCTIONS,
    lists::FUNCTIONS,
    sets::FUNCTIONS,
    regex::FUNCTIONS,
    optionals::FUNCTIONS,
    network::FUNCTIONS,
    urls::FUNCTIONS,
    semver::FUNCTIONS,
];

/// A CEL function in a library. Another library may define a function with the same name for other
/// argument types.
#[derive(Debug)]
pub struct Function {
    /// The function's name, including its namespace if it has one, as in `sets.contains`.
    pub name: &'static str,
    /// The function's signatures, one for each combination of argument types that it accepts.
    pub overloads: &'static [Overload],
    /// Computes the result. A method's receiver is the first argument.
    pub body: Body,
}

/// The implementation of a CEL function, which computes the result from the arguments.
pub type Body = for<'a> fn(&mut Run, &[Value<'a>]) -> Result<Value<'a>, Fault>;

/// One signature of a function: the types of its arguments and of its result, and its cost
/// estimate.
#[derive(Debug, Clone, Copy)]
pub struct Overload {
    /// Whether the CEL function is called as a method, such as `text.size()`, and not as a global
    /// function, such as `size(text)`.
    pub method: bool,
    /// The types of the arguments. For a method, the first argument is the receiver.
    pub args: &'static [Sig],
    /// The type of the value that the CEL function returns.
    pub result: Sig,
    /// Estimates the cost of a call.
    pub estimate: Estimate,
}

/// The type of an argument or a result in a function's signature.
#[derive(Debug, Clone, Copy)]
pub enum Sig {
    /// Any type, checked at run time.
    Dyn,
    /// CEL's type `bool`.
    Bool,
    /// CEL's type `int`.
    Int,
    /// CEL's type `uint`.
    Uint,
    /// CEL's type `double`.
    Double,
    /// CEL's type `string`.
    Text,
    /// CEL's type `bytes`.
    Bytes,
    /// A duration.
    Duration,
    /// A timestamp.
    Timestamp,
    /// A value that is itself a type, such as the result of `type(x)`.
    Type,
    /// A type parameter. Every `A` in one signature must be the same type.
    A,
    /// A second type parameter. Every `B` in one signature must be the same type.
    B,
    /// A list whose items have this type.
    List(&'static Sig),
    /// A map whose keys and values have these types.
    Map(&'static Sig, &'static Sig),
    /// A value that may be absent.
    Optional(&'static Sig),
    /// A type that a function library defines, such as `net.IP`.
    Opaque(&'static str),
}

/// Creates the signature of a global function, which is called as `name(args)`.
pub const fn global(args: &'static [Sig], result: Sig) -> Overload {
    Overload { method: false, args, result, estimate: unit }
}

/// Creates the signature of a method, which is called as `receiver.name(...)`. The first entry of
/// `args` is the type of the receiver.
pub const fn method(args: &'static [Sig], result: Sig) -> Overload {
    Overload { method: true, args, result, estimate: unit }
}

impl Overload {
    /// Returns this function signature with `estimate` as its cost estimator. The estimator
    /// predicts how expensive a call is. Without an estimator, each call is estimated to cost 1.
    pub const fn costs(self, estimate: Estimate) -> Overload {
        Overload { estimate, ..self }
    }

    /// Returns the type of the result for arguments of these types, or `None` if this overload does
    /// not accept them.
    pub(crate) fn result_type_for_arguments<'t>(
        &self,
        is_method: bool,
        args: impl ExactSizeIterator<Item = &'t Type>,
    ) -> Option<Type> {
        if self.method != is_method || self.args.len() != args.len() {
            return None;
        }
        let mut bindings = [None, None];
        let accepted = args.zip(self.args).all(|(ty, sig)| sig.match_and_bind(ty, &mut bindings));
        accepted.then(|| self.result.concrete_type(&bindings))
    }
}

/// The actual types of the type parameters `A` and `B` in one call. An entry is `None` until an
/// argument determines it.
type TypeBindings = [Option<Type>; 2];

impl Sig {
    /// Whether an argument of type `ty` can be passed to a function parameter of type `self`. The
    /// parameter may be generic, such as `list(A)`. In that case, the actual types of the
    /// placeholders `A` and `B` are recorded in `bindings`.
    fn match_and_bind(&self, ty: &Type, bindings: &mut TypeBindings) -> bool {
        let slot = match self {
            Sig::Dyn => return true,
            Sig::A => &mut bindings[0],
            Sig::B => &mut bindings[1],
            Sig::List(item) => {
                return match ty {
                    Type::List(ty) => item.match_and_bind(ty, bindings),
                    _ => matches!(ty, Type::Dyn) && item.match_and_bind(&Type::Dyn, bindings),
                };
            }
            Sig::Map(key, value) => {
                return match ty {
                    Type::Map(ty) => {
                        key.match_and_bind(&ty.0, bindings) && value.match_and_bind(&ty.1, bindings)
                    }
                    _ => matches!(ty, Type::Dyn),
                };
            }
            Sig::Optional(inner) => {
                return match ty {
                    Type::Optional(ty) => inner.match_and_bind(ty, bindings),
                    _ => matches!(ty, Type::Dyn),
                };
            }
            plain => return plain.concrete_type(bindings).accepts(ty),
        };
        match slot {
            Some(known) if !known.accepts(ty) => false,
            // An earlier argument has already determined the actual type of this generic parameter,
            // so keep that type. The exception is the type `null`, which is replaced, because an
            // object type is more precise.
            Some(known) if !matches!(known, Type::Null) => true,
            _ => {
                *slot = Some(ty.clone());
                true
            }
        }
    }

    fn concrete_type(&self, bindings: &TypeBindings) -> Type {
        match self {
            Sig::Dyn => Type::Dyn,
            Sig::Bool => Type::Bool,
            Sig::Int => Type::Int,
            Sig::Uint => Type::Uint,
            Sig::Double => Type::Double,
            Sig::Text => Type::Text,
            Sig::Bytes => Type::Bytes,
            Sig::Duration => Type::Duration,
            Sig::Timestamp => Type::Timestamp,
            Sig::Type => Type::Type,
            Sig::A => bindings[0].clone().unwrap_or(Type::Dyn),
            Sig::B => bindings[1].clone().unwrap_or(Type::Dyn),
            Sig::List(item) => Type::list(item.concrete_type(bindings)),
            Sig::Map(key, value) => {
                Type::map(key.concrete_type(bindings), value.concrete_type(bindings))
            }
            Sig::Optional(inner) => Type::optional(inner.concrete_type(bindings)),
            Sig::Opaque(name) => Type::Opaque(name),
        }
    }
}

/// Converts a CEL integer into an index. Fails unless the number is between 0 and `length`,
/// inclusive.
pub(crate) fn checked_index(number: i64, length: usize) -> Result<usize, Fault> {
    match usize::try_from(number) {
        Ok(index) if index <= length => Ok(index),
        _ => Err(Fault::new(format!("index out of range: {number}"))),
    }
}
