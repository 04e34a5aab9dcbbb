//! Lists: sums, extremes, positions, and new lists made of old ones.

use std::cmp::Ordering;

use super::Sig::{A, Bool, Bytes, Double, Duration, Dyn, Int, Text, Timestamp, Uint};
use super::{Function, Overload, Sig, global, method, operators};
use crate::estimate::{
    CHARACTER, LIST as NEW_LIST, compare_pairs, copy_list, each_element, flatten, range, slice,
};
use crate::run::{Fault, Run};
use crate::value::{self, List, Value};

const LIST: Sig = Sig::List(&A);
const BOOLS: Sig = Sig::List(&Bool);
const INTS: Sig = Sig::List(&Int);
const UINTS: Sig = Sig::List(&Uint);
const DOUBLES: Sig = Sig::List(&Double);
const TEXTS: Sig = Sig::List(&Text);
const BYTES: Sig = Sig::List(&Bytes);
const DURATIONS: Sig = Sig::List(&Duration);
const TIMES: Sig = Sig::List(&Timestamp);

const EXTREME: &[Overload] = &[
    method(&[INTS], Int).costs(each_element),
    method(&[UINTS], Uint).costs(each_element),
    method(&[DOUBLES], Double).costs(each_element),
    method(&[BOOLS], Bool).costs(each_element),
    method(&[DURATIONS], Duration).costs(each_element),
    method(&[TIMES], Timestamp).costs(each_element),
    method(&[TEXTS], Text).costs(each_element),
    method(&[BYTES], Bytes).costs(each_element),
];

const POSITION: &[Overload] = &[method(&[LIST, A], Int).costs(each_element)];

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        name: "isSorted",
        overloads: &[
            method(&[INTS], Bool).costs(each_element),
            method(&[UINTS], Bool).costs(each_element),
            method(&[DOUBLES], Bool).costs(each_element),
            method(&[BOOLS], Bool).costs(each_element),
            method(&[DURATIONS], Bool).costs(each_element),
            method(&[TIMES], Bool).costs(each_element),
            method(&[TEXTS], Bool).costs(each_element),
            method(&[BYTES], Bool).costs(each_element),
        ],
        body: is_sorted,
    },
    Function {
        name: "sum",
        overloads: &[
            method(&[INTS], Int).costs(each_element),
            method(&[UINTS], Uint).costs(each_element),
            method(&[DOUBLES], Double).costs(each_element),
            method(&[DURATIONS], Duration).costs(each_element),
        ],
        body: sum,
    },
    Function {
        name: "min",
        overloads: EXTREME,
        body: |run, args| extreme(run, args, "min", Ordering::Less),
    },
    Function {
        name: "max",
        overloads: EXTREME,
        body: |run, args| extreme(run, args, "max", Ordering::Greater),
    },
    Function { name: "indexOf", overloads: POSITION, body: |run, args| index_of(run, args, false) },
    Function {
        name: "lastIndexOf",
        overloads: POSITION,
        body: |run, args| index_of(run, args, true),
    },
    Function {
        name: "slice",
        overloads: &[method(&[LIST, Int, Int], LIST).costs(slice)],
        body: slice_list,
    },
    Function {
        name: "flatten",
        overloads: &[
            method(&[Sig::List(&LIST)], LIST).costs(flatten),
            method(&[Sig::List(&Dyn)], Sig::List(&Dyn)).costs(flatten),
            method(&[Sig::List(&Dyn), Int], Sig::List(&Dyn)).costs(flatten),
        ],
        body: flatten_list,
    },
    Function {
        name: "reverse",
        overloads: &[method(&[LIST], LIST).costs(copy_list)],
        body: reverse,
    },
    Function {
        name: "distinct",
        overloads: &[method(&[LIST], LIST).costs(compare_pairs)],
        body: distinct,
    },
    Function {
        name: "sort",
        overloads: &[
            method(&[INTS], INTS).costs(compare_pairs),
            method(&[UINTS], UINTS).costs(compare_pairs),
            method(&[DOUBLES], DOUBLES).costs(compare_pairs),
            method(&[BOOLS], BOOLS).costs(compare_pairs),
            method(&[DURATIONS], DURATIONS).costs(compare_pairs),
            method(&[TIMES], TIMES).costs(compare_pairs),
            method(&[TEXTS], TEXTS).costs(compare_pairs),
            method(&[BYTES], BYTES).costs(compare_pairs),
        ],
        body: |run, args| match args {
            [Value::List(list)] => sort_by(run, list, list.iter().collect()),
            _ => Err(Fault::NoSuchOverload),
        },
    },
    Function {
        name: "lists.range",
        overloads: &[global(&[Int], INTS).costs(range)],
        body: numbers,
    },
];

/// The receiver, after charging for a look at each of its elements.
fn traversed<'l, 'a>(run: &mut Run, args: &'l [Value<'a>]) -> Result<&'l List<'a>, Fault> {
    let Some(Value::List(list)) = args.first() else { return Err(Fault::NoSuchOverload) };
    run.work(list.len() * 20)?;
    let mut cost = 0;
    for item in list.iter() {
        cost += match &item {
            Value::Text(text) => (text.len() as f64 * CHARACTER) as u64,
            Value::Bytes(bytes) => (bytes.len() as f64 * CHARACTER) as u64,
            Value::List(list) => list.len() as u64,
            Value::Map(map) => map.size() as u64,
            _ => 1,
        };
    }
    run.charge(cost)?;
    Ok(list)
}

fn is_sorted<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let list = traversed(run, args)?;
    let mut before: Option<Value<'a>> = None;
    for item in list.iter() {
        if let Some(before) = &before {
            match value::order(run, before, &item)? {
                Some(Ordering::Greater) => return Ok(Value::Bool(false)),
                Some(_) => {}
                None => return Err(Fault::NoSuchOverload),
            }
        }
        before = Some(item);
    }
    Ok(Value::Bool(true))
}

fn sum<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let list = traversed(run, args)?;
    let cost = run.cost();
    let mut items = list.iter();
    let mut total = items.next().unwrap_or(Value::Int(0));
    for item in items {
        if !matches!(item, Value::Int(_) | Value::Uint(_) | Value::Double(_) | Value::Duration(_)) {
            return Err(Fault::NoSuchOverload);
        }
        total = operators::add(run, &[total, item])?;
    }
    run.refund_to(cost);
    Ok(total)
}

fn extreme<'a>(
    run: &mut Run,
    args: &[Value<'a>],
    name: &str,
    wanted: Ordering,
) -> Result<Value<'a>, Fault> {
    let list = traversed(run, args)?;
    let mut items = list.iter();
    let empty = || Fault::new(format!("{name} called on empty list"));
    let mut found = items.next().ok_or_else(empty)?;
    for item in items {
        match value::order(run, &item, &found)? {
            Some(order) if order == wanted => found = item,
            Some(_) => {}
            None => return Err(Fault::NoSuchOverload),
        }
    }
    Ok(found)
}

fn index_of<'a>(run: &mut Run, args: &[Value<'a>], last: bool) -> Result<Value<'a>, Fault> {
    let [_, wanted] = args else { return Err(Fault::NoSuchOverload) };
    let list = traversed(run, args)?;
    let mut found = -1;
    for (index, item) in list.iter().enumerate() {
        if value::equal(run, &item, wanted)? {
            found = index as i64;
            if !last {
                break;
            }
        }
    }
    Ok(Value::Int(found))
}

/// Charges for a new list of this many items.
fn charge_list(run: &mut Run, items: u64) -> Result<(), Fault> {
    run.charge(items.saturating_add(NEW_LIST + 1))
}

fn slice_list<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let [Value::List(list), Value::Int(start), Value::Int(end)] = args else {
        return Err(Fault::NoSuchOverload);
    };
    let refuse = |why: &str| Fault::new(format!("cannot slice({start}, {end}), {why}"));
    let (Ok(from), Ok(to)) = (usize::try_from(*start), usize::try_from(*end)) else {
        return Err(refuse("negative indexes not supported"));
    };
    if from > to {
        return Err(refuse("start index must be less than or equal to end index"));
    }
    if to > list.len() {
        return Err(refuse(&format!("list is length {}", list.len())));
    }
    charge_list(run, (to - from) as u64)?;
    Value::list(run, (from..to).filter_map(|index| list.get(index)).collect())
}

fn flatten_list<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let (list, depth) = match args {
        [Value::List(list)] => (list, 1),
        [Value::List(list), Value::Int(depth)] => {
            (list, u64::try_from(*depth).map_err(|_| Fault::new("level must be non-negative"))?)
        }
        _ => return Err(Fault::NoSuchOverload),
    };
    charge_list(run, depth.saturating_mul(list.len() as u64))?;
    let mut items = Vec::new();
    flatten_into(run, &mut items, list, depth)?;
    Ok(Value::List(List::new(items)))
}

fn flatten_into<'a>(
    run: &mut Run,
    items: &mut Vec<Value<'a>>,
    list: &List<'a>,
    depth: u64,
) -> Result<(), Fault> {
    run.allocate(list.len() * size_of::<Value<'_>>())?;
    for item in list.iter() {
        match &item {
            Value::List(inner) if depth > 0 => flatten_into(run, items, inner, depth - 1)?,
            _ => items.push(item),
        }
    }
    Ok(())
}

fn reverse<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let [Value::List(list)] = args else { return Err(Fault::NoSuchOverload) };
    charge_list(run, list.len() as u64)?;
    run.work(list.len() * 10)?;
    Value::list(run, (0..list.len()).rev().filter_map(|index| list.get(index)).collect())
}

/// Charges for comparing each pair of these keys.
fn charge_pairs(run: &mut Run, count: usize, first: Option<&Value<'_>>) -> Result<(), Fault> {
    let texts = matches!(first, Some(Value::Text(_) | Value::Bytes(_)));
    let pairs = (count as f64).powi(2) * if texts { 2.0 + CHARACTER } else { 2.0 };
    charge_list(run, pairs as u64)
}

fn distinct<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let [Value::List(list)] = args else { return Err(Fault::NoSuchOverload) };
    charge_pairs(run, list.len(), list.get(0).as_ref())?;
    let mut items: Vec<Value<'a>> = Vec::new();
    for item in list.iter() {
        if value::position(run, items.iter().cloned(), &item)?.is_none() {
            items.push(item);
        }
    }
    Value::list(run, items)
}

/// Sorts a list by keys that belong to its items.
pub(crate) fn sort_by<'a>(
    run: &mut Run,
    list: &List<'a>,
    keys: Vec<Value<'a>>,
) -> Result<Value<'a>, Fault> {
    charge_pairs(run, keys.len(), keys.first())?;
    run.allocate(keys.len() * 2 * size_of::<Value<'_>>())?;
    // A comparison cannot fail, so the keys are checked and the work is counted first.
    if let Some(first) = keys.first() {
        if !matches!(first, Value::Double(_)) && value::order(run, first, first)?.is_none() {
            return Err(Fault::new("list elements must be comparable"));
        }
        if keys.iter().any(|key| key.type_name() != first.type_name()) {
            return Err(Fault::new("list elements must have the same type"));
        }
        let pass: usize = keys.iter().map(|key| 20 + key.comparison_work()).sum();
        run.work(pass * keys.len().ilog2() as usize)?;
    }
    let mut pairs: Vec<(Value<'a>, Value<'a>)> = keys.into_iter().zip(list.iter()).collect();
    pairs.sort_by(|(a, _), (b, _)| value::sort_order(a, b));
    Value::list(run, pairs.into_iter().map(|(_, item)| item).collect())
}

fn numbers<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let [Value::Int(count)] = args else { return Err(Fault::NoSuchOverload) };
    let count = u64::try_from(*count)
        .map_err(|_| Fault::new(format!("lists.range: size must be non-negative, got {count}")))?;
    charge_list(run, count)?;
    run.allocate(count as usize * size_of::<Value<'_>>())?;
    Ok(Value::List(List::new((0..count as i64).map(Value::Int).collect())))
}
