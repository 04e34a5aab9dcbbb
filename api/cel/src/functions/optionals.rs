//! CEL's functions on optional values. The evaluator itself implements `or`, `orValue`, `optMap`
//! and `optFlatMap`, because they may skip the evaluation of an argument.

use std::rc::Rc;

use super::Sig::{A, Bool, Dyn};
use super::lists::End;
use super::{Function, Sig, global, method};
use crate::run::{Fault, Run};
use crate::value::Value;

const OPTIONAL: Sig = Sig::Optional(&A);

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        name: "optional.of",
        overloads: &[global(&[A], OPTIONAL)],
        body: |run, args| {
            run.charge(1)?;
            let [value] = args else { return Err(Fault::NoSuchOverload) };
            Ok(Value::some(value.clone()))
        },
    },
    Function {
        name: "optional.ofNonZeroValue",
        overloads: &[global(&[A], OPTIONAL)],
        body: |run, args| {
            run.charge(1)?;
            let [value] = args else { return Err(Fault::NoSuchOverload) };
            Ok(if value.is_zero() { Value::Optional(None) } else { Value::some(value.clone()) })
        },
    },
    Function {
        name: "optional.none",
        overloads: &[global(&[], Sig::Optional(&Dyn))],
        body: |run, _| {
            run.charge(1)?;
            Ok(Value::Optional(None))
        },
    },
    Function {
        name: "hasValue",
        overloads: &[method(&[OPTIONAL], Bool)],
        body: |run, args| {
            run.charge(1)?;
            match args {
                [Value::Optional(value)] => Ok(Value::Bool(value.is_some())),
                _ => Err(Fault::NoSuchOverload),
            }
        },
    },
    Function {
        name: "value",
        overloads: &[method(&[OPTIONAL], A)],
        body: |run, args| {
            run.charge(1)?;
            match args {
                [Value::Optional(Some(value))] => Ok((**value).clone()),
                [Value::Optional(None)] => Err(Fault::new("optional.none() dereference")),
                _ => Err(Fault::NoSuchOverload),
            }
        },
    },
    Function {
        name: "first",
        overloads: &[method(&[Sig::List(&A)], OPTIONAL)],
        body: |run, args| first_or_last_item(run, args, End::First),
    },
    Function {
        name: "last",
        overloads: &[method(&[Sig::List(&A)], OPTIONAL)],
        body: |run, args| first_or_last_item(run, args, End::Last),
    },
    Function {
        name: "optional.unwrap",
        overloads: &[global(&[Sig::List(&OPTIONAL)], Sig::List(&A))],
        body: unwrap_optionals,
    },
    Function {
        name: "unwrapOpt",
        overloads: &[method(&[Sig::List(&OPTIONAL)], Sig::List(&A))],
        body: unwrap_optionals,
    },
];

fn first_or_last_item<'a>(run: &mut Run, args: &[Value<'a>], end: End) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    let [Value::List(list)] = args else { return Err(Fault::NoSuchOverload) };
    let index = if end == End::Last { list.len().wrapping_sub(1) } else { 0 };
    Ok(Value::Optional(list.get(index).map(Rc::new)))
}

/// Converts a list of optionals into a list of their values. Empty optionals are skipped.
fn unwrap_optionals<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    let [Value::List(list)] = args else { return Err(Fault::NoSuchOverload) };
    run.work(list.len() * 10)?;
    let mut items = Vec::new();
    for item in list.iter() {
        match item {
            Value::Optional(Some(value)) => items.push((*value).clone()),
            Value::Optional(None) => {}
            _ => return Err(Fault::NoSuchOverload),
        }
    }
    Value::list(run, items)
}
