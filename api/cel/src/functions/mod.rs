//! Functions and operators: their signatures, bodies and cost estimates.
//!
//! To add a function, add a row to the table of its library. A body charges the
//! [`Run`] before it does the work, and returns [`Fault::NoSuchOverload`] for arguments
//! of other types, which dynamic data can have.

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

/// The libraries that every environment has.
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

/// A function of a library. Other libraries may have one of the same name for other types.
#[derive(Debug)]
pub struct Function {
    /// Name, with its namespace if it has one: `sets.contains`.
    pub name: &'static str,
    /// Types that it takes.
    pub overloads: &'static [Overload],
    /// Computes the result. A method's receiver is the first argument.
    pub body: Body,
}

/// Computes the result of a call.
pub type Body = for<'a> fn(&mut Run, &[Value<'a>]) -> Result<Value<'a>, Fault>;

/// Types of the arguments and the result.
#[derive(Debug, Clone, Copy)]
pub struct Overload {
    /// Whether it is called as `receiver.name(args)`.
    pub method: bool,
    /// Types of the arguments, the receiver first.
    pub args: &'static [Sig],
    /// Type of the result.
    pub result: Sig,
    /// Estimates the cost of a call.
    pub estimate: Estimate,
}

/// Type in a signature.
#[derive(Debug, Clone, Copy)]
pub enum Sig {
    /// Any type, checked at run time.
    Dyn,
    /// `bool`
    Bool,
    /// `int`
    Int,
    /// `uint`
    Uint,
    /// `double`
    Double,
    /// `string`
    Text,
    /// `bytes`
    Bytes,
    /// A duration.
    Duration,
    /// A timestamp.
    Timestamp,
    /// The type of a value.
    Type,
    /// A type that is the same wherever `A` stands.
    A,
    /// A type that is the same wherever `B` stands.
    B,
    /// A list.
    List(&'static Sig),
    /// A map.
    Map(&'static Sig, &'static Sig),
    /// A value that may be absent.
    Optional(&'static Sig),
    /// A type of a library.
    Opaque(&'static str),
}

/// `name(args)`
pub const fn global(args: &'static [Sig], result: Sig) -> Overload {
    Overload { method: false, args, result, estimate: unit }
}

/// `args[0].name(args[1..])`
pub const fn method(args: &'static [Sig], result: Sig) -> Overload {
    Overload { method: true, args, result, estimate: unit }
}

impl Overload {
    /// The overload with this cost estimate instead of one unit.
    pub const fn costs(self, estimate: Estimate) -> Overload {
        Overload { estimate, ..self }
    }

    /// The type of the result, if it takes arguments of these types.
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

/// Types that `A` and `B` stand for in one call.
type TypeBindings = [Option<Type>; 2];

impl Sig {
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
            // An object is more precise than `null`.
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

/// A whole number as an index.
pub(crate) fn checked_index(number: i64, length: usize) -> Result<usize, Fault> {
    match usize::try_from(number) {
        Ok(index) if index <= length => Ok(index),
        _ => Err(Fault::new(format!("index out of range: {number}"))),
    }
}
