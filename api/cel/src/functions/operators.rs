//! Operators, except those that may leave an operand out: `&&`, `||` and `? :`.

use std::cmp::Ordering;

use jiff::SignedDuration;

use super::Sig::{A, B, Bool, Bytes, Double, Duration, Int, Text, Timestamp, Uint};
use super::{Function, Overload, Sig, global};
use crate::estimate::{CHARACTER, compare, concatenate, concatenate_lists, in_list, scaled};
use crate::run::{Fault, Run};
use crate::types::ListOrder;
use crate::value::{self, ItemIndex, List, Shared, Value};

const LIST: Sig = Sig::List(&A);

const ORDERED: &[Overload] = &[
    global(&[Bool, Bool], Bool),
    global(&[Int, Int], Bool),
    global(&[Int, Double], Bool),
    global(&[Int, Uint], Bool),
    global(&[Uint, Uint], Bool),
    global(&[Uint, Double], Bool),
    global(&[Uint, Int], Bool),
    global(&[Double, Double], Bool),
    global(&[Double, Int], Bool),
    global(&[Double, Uint], Bool),
    global(&[Text, Text], Bool).costs(compare),
    global(&[Bytes, Bytes], Bool).costs(compare),
    global(&[Timestamp, Timestamp], Bool),
    global(&[Duration, Duration], Bool),
];

const NUMBERS: &[Overload] =
    &[global(&[Int, Int], Int), global(&[Uint, Uint], Uint), global(&[Double, Double], Double)];

const SAME: &[Overload] = &[global(&[A, A], Bool).costs(compare)];

pub(super) const FUNCTIONS: &[Function] = &[
    Function { name: "_==_", overloads: SAME, body: |run, args| is_equal(run, args, true) },
    Function { name: "_!=_", overloads: SAME, body: |run, args| is_equal(run, args, false) },
    Function { name: "_<_", overloads: ORDERED, body: |run, args| is(run, args, Ordering::is_lt) },
    Function { name: "_<=_", overloads: ORDERED, body: |run, args| is(run, args, Ordering::is_le) },
    Function { name: "_>_", overloads: ORDERED, body: |run, args| is(run, args, Ordering::is_gt) },
    Function { name: "_>=_", overloads: ORDERED, body: |run, args| is(run, args, Ordering::is_ge) },
    Function {
        name: "@in",
        overloads: &[global(&[A, LIST], Bool).costs(in_list), global(&[A, Sig::Map(&A, &B)], Bool)],
        body: contains,
    },
    Function {
        name: "_+_",
        overloads: &[
            global(&[Int, Int], Int),
            global(&[Uint, Uint], Uint),
            global(&[Double, Double], Double),
            global(&[Text, Text], Text).costs(concatenate),
            global(&[Bytes, Bytes], Bytes).costs(concatenate),
            global(&[LIST, LIST], LIST).costs(concatenate_lists),
            global(&[Duration, Duration], Duration),
            global(&[Timestamp, Duration], Timestamp),
            global(&[Duration, Timestamp], Timestamp),
        ],
        body: add,
    },
    Function {
        name: "_-_",
        overloads: &[
            global(&[Int, Int], Int),
            global(&[Uint, Uint], Uint),
            global(&[Double, Double], Double),
            global(&[Duration, Duration], Duration),
            global(&[Timestamp, Duration], Timestamp),
            global(&[Timestamp, Timestamp], Duration),
        ],
        body: subtract,
    },
    Function { name: "_*_", overloads: NUMBERS, body: multiply },
    Function { name: "_/_", overloads: NUMBERS, body: divide },
    Function {
        name: "_%_",
        overloads: &[global(&[Int, Int], Int), global(&[Uint, Uint], Uint)],
        body: remainder,
    },
    Function { name: "!_", overloads: &[global(&[Bool], Bool)], body: not },
    Function {
        name: "-_",
        overloads: &[global(&[Int], Int), global(&[Double], Double)],
        body: negate,
    },
];

fn is_equal<'a>(run: &mut Run, args: &[Value<'a>], wanted: bool) -> Result<Value<'a>, Fault> {
    let [a, b] = args else { return Err(Fault::NoSuchOverload) };
    charge_comparison(run, a, b)?;
    Ok(Value::Bool(value::equal(run, a, b)? == wanted))
}

fn charge_comparison(run: &mut Run, a: &Value<'_>, b: &Value<'_>) -> Result<(), Fault> {
    if let Value::Opaque(_) = a {
        return run.charge(1);
    }
    let size = a.size(run)?.min(b.size(run)?);
    run.charge(scaled(size, CHARACTER))
}

fn is<'a>(
    run: &mut Run,
    args: &[Value<'a>],
    wanted: fn(Ordering) -> bool,
) -> Result<Value<'a>, Fault> {
    let [a, b] = args else { return Err(Fault::NoSuchOverload) };
    match (a, b) {
        (Value::Text(_), Value::Text(_)) | (Value::Bytes(_), Value::Bytes(_)) => {
            charge_comparison(run, a, b)?;
        }
        _ => run.charge(1)?,
    }
    match value::order(run, a, b)? {
        Some(order) => Ok(Value::Bool(wanted(order))),
        None if matches!((a, b), (Value::Double(_), _) | (_, Value::Double(_))) => {
            Ok(Value::Bool(false))
        }
        None => Err(Fault::NoSuchOverload),
    }
}

fn contains<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    match args {
        [wanted, Value::List(list)] => {
            // Looking into a literal is free, as upstream makes a set of it.
            if !matches!(list, List::Constant(_)) {
                run.charge(list.len() as u64)?;
            }
            let found = value::position(run, list.iter(), wanted)?;
            Ok(Value::Bool(found.is_some()))
        }
        [key, Value::Map(map)] => {
            run.charge(1)?;
            run.work(key.comparison_work())?;
            Ok(Value::Bool(map.get(key).is_some()))
        }
        _ => Err(Fault::NoSuchOverload),
    }
}

fn overflow(kind: &str) -> Fault {
    Fault::new(format!("{kind} overflow"))
}

fn checked<'a, T>(
    result: Option<T>,
    value: fn(T) -> Value<'a>,
    kind: &str,
) -> Result<Value<'a>, Fault> {
    result.map(value).ok_or_else(|| overflow(kind))
}

fn later<'a>(time: jiff::Timestamp, by: i64, sign: i64) -> Result<Value<'a>, Fault> {
    let by = by.checked_mul(sign).ok_or_else(|| overflow("duration"))?;
    let sum = time.checked_add(SignedDuration::from_nanos(by));
    sum.map(Value::Timestamp).map_err(|_| overflow("timestamp"))
}

pub(super) fn add<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let [a, b] = args else { return Err(Fault::NoSuchOverload) };
    match (a, b) {
        (Value::Text(a), Value::Text(b)) => {
            let size = run.characters(a)? + run.characters(b)?;
            run.charge(scaled(size, CHARACTER))?;
            run.allocate(a.len() + b.len())?;
            Ok(Value::Text(Shared::Owned([&**a, &**b].concat().into())))
        }
        (Value::Bytes(a), Value::Bytes(b)) => {
            run.charge(scaled((a.len() + b.len()) as u64, CHARACTER))?;
            run.allocate(a.len() + b.len())?;
            Ok(Value::Bytes(Shared::Owned([&**a, &**b].concat().into())))
        }
        _ => {
            run.charge(1)?;
            match (a, b) {
                (Value::Int(a), Value::Int(b)) => checked(a.checked_add(*b), Value::Int, "integer"),
                (Value::Uint(a), Value::Uint(b)) => {
                    checked(a.checked_add(*b), Value::Uint, "unsigned integer")
                }
                (Value::Double(a), Value::Double(b)) => Ok(Value::Double(a + b)),
                (Value::List(a), Value::List(b)) => join(run, a, b),
                (Value::Duration(a), Value::Duration(b)) => {
                    checked(a.checked_add(*b), Value::Duration, "duration")
                }
                (Value::Timestamp(time), Value::Duration(by))
                | (Value::Duration(by), Value::Timestamp(time)) => later(*time, *by, 1),
                _ => Err(Fault::NoSuchOverload),
            }
        }
    }
}

/// Appends `b`. Items of a set are added once; items of a keyed list replace those with
/// the same keys.
fn join<'a>(run: &mut Run, a: &List<'a>, b: &List<'a>) -> Result<Value<'a>, Fault> {
    run.allocate((a.len() + b.len()) * size_of::<Value<'_>>())?;
    let order = a.order();
    let mut items: Vec<Value<'a>> = Vec::with_capacity(a.len() + b.len());
    items.extend(a.iter());
    if *order == ListOrder::Atomic {
        items.extend(b.iter());
        return Ok(Value::List(List::new(items)));
    }
    let known = ItemIndex::new(run, a, order)?;
    for item in b.iter() {
        match known.find(run, &item)? {
            Some(index) => items[index] = item,
            None => items.push(item),
        }
    }
    Ok(Value::List(List::with_order(items, order)))
}

fn subtract<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    match args {
        [Value::Int(a), Value::Int(b)] => checked(a.checked_sub(*b), Value::Int, "integer"),
        [Value::Uint(a), Value::Uint(b)] => {
            checked(a.checked_sub(*b), Value::Uint, "unsigned integer")
        }
        [Value::Double(a), Value::Double(b)] => Ok(Value::Double(a - b)),
        [Value::Duration(a), Value::Duration(b)] => {
            checked(a.checked_sub(*b), Value::Duration, "duration")
        }
        [Value::Timestamp(time), Value::Duration(by)] => later(*time, *by, -1),
        [Value::Timestamp(a), Value::Timestamp(b)] => {
            let between = a.duration_since(*b).as_nanos();
            checked(i64::try_from(between).ok(), Value::Duration, "duration")
        }
        _ => Err(Fault::NoSuchOverload),
    }
}

fn multiply<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    match args {
        [Value::Int(a), Value::Int(b)] => checked(a.checked_mul(*b), Value::Int, "integer"),
        [Value::Uint(a), Value::Uint(b)] => {
            checked(a.checked_mul(*b), Value::Uint, "unsigned integer")
        }
        [Value::Double(a), Value::Double(b)] => Ok(Value::Double(a * b)),
        _ => Err(Fault::NoSuchOverload),
    }
}

fn divide<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    match args {
        [Value::Int(_), Value::Int(0)] | [Value::Uint(_), Value::Uint(0)] => {
            Err(Fault::new("division by zero"))
        }
        [Value::Int(a), Value::Int(b)] => checked(a.checked_div(*b), Value::Int, "integer"),
        [Value::Uint(a), Value::Uint(b)] => Ok(Value::Uint(a / b)),
        [Value::Double(a), Value::Double(b)] => Ok(Value::Double(a / b)),
        _ => Err(Fault::NoSuchOverload),
    }
}

fn remainder<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    match args {
        [Value::Int(_), Value::Int(0)] | [Value::Uint(_), Value::Uint(0)] => {
            Err(Fault::new("modulus by zero"))
        }
        [Value::Int(a), Value::Int(b)] => checked(a.checked_rem(*b), Value::Int, "integer"),
        [Value::Uint(a), Value::Uint(b)] => Ok(Value::Uint(a % b)),
        _ => Err(Fault::NoSuchOverload),
    }
}

fn not<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    match args {
        [Value::Bool(value)] => Ok(Value::Bool(!value)),
        _ => Err(Fault::NoSuchOverload),
    }
}

fn negate<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    match args {
        [Value::Int(value)] => checked(value.checked_neg(), Value::Int, "integer"),
        [Value::Double(value)] => Ok(Value::Double(-value)),
        _ => Err(Fault::NoSuchOverload),
    }
}
