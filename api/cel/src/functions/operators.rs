//! CEL's operators, such as `==`, `+` and `in`. The evaluator itself implements `&&`, `||` and
//! `? :`, because these operators may skip an operand.

use std::cmp::Ordering;

use jiff::SignedDuration;

use super::Sig::{A, B, Bool, Bytes, Double, Duration, Int, Text, Timestamp, Uint};
use super::{Function, Overload, Sig, global};
use crate::estimate::{
    CHARACTER_COST, estimate_comparison_cost, estimate_concatenation,
    estimate_list_concatenation_cost, estimate_list_search_cost, scale_rounding_up,
};
use crate::run::{Fault, Run};
use crate::types::ListOrder;
use crate::value::{self, List, ListItemIndex, Shared, Value};

const LIST: Sig = Sig::List(&A);

const ORDERING_OVERLOADS: &[Overload] = &[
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
    global(&[Text, Text], Bool).costs(estimate_comparison_cost),
    global(&[Bytes, Bytes], Bool).costs(estimate_comparison_cost),
    global(&[Timestamp, Timestamp], Bool),
    global(&[Duration, Duration], Bool),
];

const NUMERIC_OVERLOADS: &[Overload] =
    &[global(&[Int, Int], Int), global(&[Uint, Uint], Uint), global(&[Double, Double], Double)];

const EQUALITY_OVERLOADS: &[Overload] = &[global(&[A, A], Bool).costs(estimate_comparison_cost)];

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        name: "_==_",
        overloads: EQUALITY_OVERLOADS,
        body: |run, args| Ok(Value::Bool(operands_are_equal(run, args)?)),
    },
    Function {
        name: "_!=_",
        overloads: EQUALITY_OVERLOADS,
        body: |run, args| Ok(Value::Bool(!operands_are_equal(run, args)?)),
    },
    Function {
        name: "_<_",
        overloads: ORDERING_OVERLOADS,
        body: |run, args| test_ordering(run, args, Ordering::is_lt),
    },
    Function {
        name: "_<=_",
        overloads: ORDERING_OVERLOADS,
        body: |run, args| test_ordering(run, args, Ordering::is_le),
    },
    Function {
        name: "_>_",
        overloads: ORDERING_OVERLOADS,
        body: |run, args| test_ordering(run, args, Ordering::is_gt),
    },
    Function {
        name: "_>=_",
        overloads: ORDERING_OVERLOADS,
        body: |run, args| test_ordering(run, args, Ordering::is_ge),
    },
    Function {
        name: "@in",
        overloads: &[
            global(&[A, LIST], Bool).costs(estimate_list_search_cost),
            global(&[A, Sig::Map(&A, &B)], Bool),
        ],
        body: test_membership,
    },
    Function {
        name: "_+_",
        overloads: &[
            global(&[Int, Int], Int),
            global(&[Uint, Uint], Uint),
            global(&[Double, Double], Double),
            global(&[Text, Text], Text).costs(estimate_concatenation),
            global(&[Bytes, Bytes], Bytes).costs(estimate_concatenation),
            global(&[LIST, LIST], LIST).costs(estimate_list_concatenation_cost),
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
    Function { name: "_*_", overloads: NUMERIC_OVERLOADS, body: multiply },
    Function { name: "_/_", overloads: NUMERIC_OVERLOADS, body: divide },
    Function {
        name: "_%_",
        overloads: &[global(&[Int, Int], Int), global(&[Uint, Uint], Uint)],
        body: remainder,
    },
    Function { name: "!_", overloads: &[global(&[Bool], Bool)], body: logical_not },
    Function {
        name: "-_",
        overloads: &[global(&[Int], Int), global(&[Double], Double)],
        body: negate,
    },
];

fn operands_are_equal(run: &mut Run, args: &[Value<'_>]) -> Result<bool, Fault> {
    let [a, b] = args else { return Err(Fault::NoSuchOverload) };
    add_comparison_cost(run, a, b)?;
    value::values_equal(run, a, b)
}

fn add_comparison_cost(run: &mut Run, a: &Value<'_>, b: &Value<'_>) -> Result<(), Fault> {
    if let Value::Opaque(_) = a {
        return run.charge(1);
    }
    let size = a.size(run)?.min(b.size(run)?);
    run.charge(scale_rounding_up(size, CHARACTER_COST))
}

/// Implements `<`, `<=`, `>` and `>=`. `wanted` decides which orderings of the two arguments make
/// the result true.
fn test_ordering<'a>(
    run: &mut Run,
    args: &[Value<'a>],
    wanted: fn(Ordering) -> bool,
) -> Result<Value<'a>, Fault> {
    let [a, b] = args else { return Err(Fault::NoSuchOverload) };
    match (a, b) {
        (Value::Text(_), Value::Text(_)) | (Value::Bytes(_), Value::Bytes(_)) => {
            add_comparison_cost(run, a, b)?;
        }
        _ => run.charge(1)?,
    }
    match value::compare_values(run, a, b)? {
        Some(order) => Ok(Value::Bool(wanted(order))),
        None if matches!((a, b), (Value::Double(_), _) | (_, Value::Double(_))) => {
            Ok(Value::Bool(false))
        }
        None => Err(Fault::NoSuchOverload),
    }
}

fn test_membership<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    match args {
        [wanted, Value::List(list)] => {
            // `x in list` adds the list's length to the cost of the expression. A constant list
            // such as `[1, 2]` is an exception and adds nothing, because Kubernetes converts it
            // into a set.
            if !matches!(list, List::Constant(_)) {
                run.charge(list.len() as u64)?;
            }
            let found = value::position_of_equal_item(run, list.iter(), wanted)?;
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

fn overflow_error(kind: &str) -> Fault {
    Fault::new(format!("{kind} overflow"))
}

fn value_or_overflow_error<'a, T>(
    result: Option<T>,
    make_value: fn(T) -> Value<'a>,
    kind: &str,
) -> Result<Value<'a>, Fault> {
    result.map(make_value).ok_or_else(|| overflow_error(kind))
}

fn shift_timestamp<'a>(
    time: jiff::Timestamp,
    nanoseconds: i64,
    sign: i64,
) -> Result<Value<'a>, Fault> {
    let nanoseconds = nanoseconds.checked_mul(sign).ok_or_else(|| overflow_error("duration"))?;
    let sum = time.checked_add(SignedDuration::from_nanos(nanoseconds));
    sum.map(Value::Timestamp).map_err(|_| overflow_error("timestamp"))
}

pub(super) fn add<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let [a, b] = args else { return Err(Fault::NoSuchOverload) };
    match (a, b) {
        (Value::Text(a), Value::Text(b)) => {
            let size = run.characters(a)? + run.characters(b)?;
            run.charge(scale_rounding_up(size, CHARACTER_COST))?;
            run.allocate(a.len() + b.len())?;
            Ok(Value::Text(Shared::Owned([&**a, &**b].concat().into())))
        }
        (Value::Bytes(a), Value::Bytes(b)) => {
            run.charge(scale_rounding_up((a.len() + b.len()) as u64, CHARACTER_COST))?;
            run.allocate(a.len() + b.len())?;
            Ok(Value::Bytes(Shared::Owned([&**a, &**b].concat().into())))
        }
        _ => {
            run.charge(1)?;
            match (a, b) {
                (Value::Int(a), Value::Int(b)) => {
                    value_or_overflow_error(a.checked_add(*b), Value::Int, "integer")
                }
                (Value::Uint(a), Value::Uint(b)) => {
                    value_or_overflow_error(a.checked_add(*b), Value::Uint, "unsigned integer")
                }
                (Value::Double(a), Value::Double(b)) => Ok(Value::Double(a + b)),
                (Value::List(a), Value::List(b)) => concatenate_lists(run, a, b),
                (Value::Duration(a), Value::Duration(b)) => {
                    value_or_overflow_error(a.checked_add(*b), Value::Duration, "duration")
                }
                (Value::Timestamp(time), Value::Duration(by))
                | (Value::Duration(by), Value::Timestamp(time)) => shift_timestamp(*time, *by, 1),
                _ => Err(Fault::NoSuchOverload),
            }
        }
    }
}

/// Concatenates the lists `a` and `b`, according to the `x-kubernetes-list-type` of `a`. For the
/// type `set`, an item that `a` already contains is not added again. For the type `map`, an item of
/// `b` replaces the item of `a` that has the same keys.
fn concatenate_lists<'a>(run: &mut Run, a: &List<'a>, b: &List<'a>) -> Result<Value<'a>, Fault> {
    run.allocate((a.len() + b.len()) * size_of::<Value<'_>>())?;
    let order = a.order();
    let mut items: Vec<Value<'a>> = Vec::with_capacity(a.len() + b.len());
    items.extend(a.iter());
    if *order == ListOrder::Atomic {
        items.extend(b.iter());
        return Ok(Value::List(List::new(items)));
    }
    let index_of_a = ListItemIndex::new(run, a, order)?;
    for item in b.iter() {
        match index_of_a.position_of_matching_item(run, &item)? {
            Some(index) => items[index] = item,
            None => items.push(item),
        }
    }
    Ok(Value::List(List::with_order(items, order)))
}

fn subtract<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    match args {
        [Value::Int(a), Value::Int(b)] => {
            value_or_overflow_error(a.checked_sub(*b), Value::Int, "integer")
        }
        [Value::Uint(a), Value::Uint(b)] => {
            value_or_overflow_error(a.checked_sub(*b), Value::Uint, "unsigned integer")
        }
        [Value::Double(a), Value::Double(b)] => Ok(Value::Double(a - b)),
        [Value::Duration(a), Value::Duration(b)] => {
            value_or_overflow_error(a.checked_sub(*b), Value::Duration, "duration")
        }
        [Value::Timestamp(time), Value::Duration(by)] => shift_timestamp(*time, *by, -1),
        [Value::Timestamp(a), Value::Timestamp(b)] => {
            let between = a.duration_since(*b).as_nanos();
            value_or_overflow_error(i64::try_from(between).ok(), Value::Duration, "duration")
        }
        _ => Err(Fault::NoSuchOverload),
    }
}

fn multiply<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    match args {
        [Value::Int(a), Value::Int(b)] => {
            value_or_overflow_error(a.checked_mul(*b), Value::Int, "integer")
        }
        [Value::Uint(a), Value::Uint(b)] => {
            value_or_overflow_error(a.checked_mul(*b), Value::Uint, "unsigned integer")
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
        [Value::Int(a), Value::Int(b)] => {
            value_or_overflow_error(a.checked_div(*b), Value::Int, "integer")
        }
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
        [Value::Int(a), Value::Int(b)] => {
            value_or_overflow_error(a.checked_rem(*b), Value::Int, "integer")
        }
        [Value::Uint(a), Value::Uint(b)] => Ok(Value::Uint(a % b)),
        _ => Err(Fault::NoSuchOverload),
    }
}

fn logical_not<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    match args {
        [Value::Bool(value)] => Ok(Value::Bool(!value)),
        _ => Err(Fault::NoSuchOverload),
    }
}

fn negate<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    match args {
        [Value::Int(value)] => value_or_overflow_error(value.checked_neg(), Value::Int, "integer"),
        [Value::Double(value)] => Ok(Value::Double(-value)),
        _ => Err(Fault::NoSuchOverload),
    }
}
