//! CEL's functions on lists. They compute sums, minimums and maximums, search for items, and build
//! new lists from existing lists.

use std::cmp::Ordering;

use super::Sig::{A, Bool, Bytes, Double, Duration, Dyn, Int, Text, Timestamp, Uint};
use super::{Function, Overload, Sig, global, method, operators};
use crate::estimate::{
    CHARACTER_COST, LIST_COST, estimate_flatten, estimate_integer_range_cost, estimate_list_copy,
    estimate_list_traversal_cost, estimate_pairwise_comparison, estimate_slice,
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

const MIN_MAX_OVERLOADS: &[Overload] = &[
    method(&[INTS], Int).costs(estimate_list_traversal_cost),
    method(&[UINTS], Uint).costs(estimate_list_traversal_cost),
    method(&[DOUBLES], Double).costs(estimate_list_traversal_cost),
    method(&[BOOLS], Bool).costs(estimate_list_traversal_cost),
    method(&[DURATIONS], Duration).costs(estimate_list_traversal_cost),
    method(&[TIMES], Timestamp).costs(estimate_list_traversal_cost),
    method(&[TEXTS], Text).costs(estimate_list_traversal_cost),
    method(&[BYTES], Bytes).costs(estimate_list_traversal_cost),
];

const INDEX_OF_OVERLOADS: &[Overload] =
    &[method(&[LIST, A], Int).costs(estimate_list_traversal_cost)];

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        name: "isSorted",
        overloads: &[
            method(&[INTS], Bool).costs(estimate_list_traversal_cost),
            method(&[UINTS], Bool).costs(estimate_list_traversal_cost),
            method(&[DOUBLES], Bool).costs(estimate_list_traversal_cost),
            method(&[BOOLS], Bool).costs(estimate_list_traversal_cost),
            method(&[DURATIONS], Bool).costs(estimate_list_traversal_cost),
            method(&[TIMES], Bool).costs(estimate_list_traversal_cost),
            method(&[TEXTS], Bool).costs(estimate_list_traversal_cost),
            method(&[BYTES], Bool).costs(estimate_list_traversal_cost),
        ],
        body: is_sorted,
    },
    Function {
        name: "sum",
        overloads: &[
            method(&[INTS], Int).costs(estimate_list_traversal_cost),
            method(&[UINTS], Uint).costs(estimate_list_traversal_cost),
            method(&[DOUBLES], Double).costs(estimate_list_traversal_cost),
            method(&[DURATIONS], Duration).costs(estimate_list_traversal_cost),
        ],
        body: sum,
    },
    Function {
        name: "min",
        overloads: MIN_MAX_OVERLOADS,
        body: |run, args| find_min_or_max(run, args, "min", Ordering::Less),
    },
    Function {
        name: "max",
        overloads: MIN_MAX_OVERLOADS,
        body: |run, args| find_min_or_max(run, args, "max", Ordering::Greater),
    },
    Function {
        name: "indexOf",
        overloads: INDEX_OF_OVERLOADS,
        body: |run, args| index_of(run, args, End::First),
    },
    Function {
        name: "lastIndexOf",
        overloads: INDEX_OF_OVERLOADS,
        body: |run, args| index_of(run, args, End::Last),
    },
    Function {
        name: "slice",
        overloads: &[method(&[LIST, Int, Int], LIST).costs(estimate_slice)],
        body: slice_list,
    },
    Function {
        name: "flatten",
        overloads: &[
            method(&[Sig::List(&LIST)], LIST).costs(estimate_flatten),
            method(&[Sig::List(&Dyn)], Sig::List(&Dyn)).costs(estimate_flatten),
            method(&[Sig::List(&Dyn), Int], Sig::List(&Dyn)).costs(estimate_flatten),
        ],
        body: flatten_list,
    },
    Function {
        name: "reverse",
        overloads: &[method(&[LIST], LIST).costs(estimate_list_copy)],
        body: reverse,
    },
    Function {
        name: "distinct",
        overloads: &[method(&[LIST], LIST).costs(estimate_pairwise_comparison)],
        body: remove_duplicates,
    },
    Function {
        name: "sort",
        overloads: &[
            method(&[INTS], INTS).costs(estimate_pairwise_comparison),
            method(&[UINTS], UINTS).costs(estimate_pairwise_comparison),
            method(&[DOUBLES], DOUBLES).costs(estimate_pairwise_comparison),
            method(&[BOOLS], BOOLS).costs(estimate_pairwise_comparison),
            method(&[DURATIONS], DURATIONS).costs(estimate_pairwise_comparison),
            method(&[TIMES], TIMES).costs(estimate_pairwise_comparison),
            method(&[TEXTS], TEXTS).costs(estimate_pairwise_comparison),
            method(&[BYTES], BYTES).costs(estimate_pairwise_comparison),
        ],
        body: |run, args| match args {
            [Value::List(list)] => sort_list_by_keys(run, list, list.iter().collect()),
            _ => Err(Fault::NoSuchOverload),
        },
    },
    Function {
        name: "lists.range",
        overloads: &[global(&[Int], INTS).costs(estimate_integer_range_cost)],
        body: integer_range_list,
    },
];

/// Returns the list in the first argument of a CEL call. Also adds the cost of visiting each
/// element to the expression's total cost. Fails if that total exceeds its limit.
fn get_list_and_add_traversal_cost<'l, 'a>(
    run: &mut Run,
    args: &'l [Value<'a>],
) -> Result<&'l List<'a>, Fault> {
    let Some(Value::List(list)) = args.first() else { return Err(Fault::NoSuchOverload) };
    run.work(list.len() * 20)?;
    let mut cost = 0;
    for item in list.iter() {
        cost += match &item {
            Value::Text(text) => (text.len() as f64 * CHARACTER_COST) as u64,
            Value::Bytes(bytes) => (bytes.len() as f64 * CHARACTER_COST) as u64,
            Value::List(list) => list.len() as u64,
            Value::Map(map) => map.size() as u64,
            _ => 1,
        };
    }
    run.charge(cost)?;
    Ok(list)
}

fn is_sorted<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let list = get_list_and_add_traversal_cost(run, args)?;
    let mut previous: Option<Value<'a>> = None;
    for item in list.iter() {
        if let Some(previous) = &previous {
            match value::compare_values(run, previous, &item)? {
                Some(Ordering::Greater) => return Ok(Value::Bool(false)),
                Some(_) => {}
                None => return Err(Fault::NoSuchOverload),
            }
        }
        previous = Some(item);
    }
    Ok(Value::Bool(true))
}

fn sum<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let list = get_list_and_add_traversal_cost(run, args)?;
    let cost_before_additions = run.cost();
    let mut items = list.iter();
    let mut total = items.next().unwrap_or(Value::Int(0));
    for item in items {
        if !matches!(item, Value::Int(_) | Value::Uint(_) | Value::Double(_) | Value::Duration(_)) {
            return Err(Fault::NoSuchOverload);
        }
        total = operators::add(run, &[total, item])?;
    }
    run.reset_cost_to(cost_before_additions);
    Ok(total)
}

fn find_min_or_max<'a>(
    run: &mut Run,
    args: &[Value<'a>],
    name: &str,
    wanted: Ordering,
) -> Result<Value<'a>, Fault> {
    let list = get_list_and_add_traversal_cost(run, args)?;
    let mut items = list.iter();
    let empty = || Fault::new(format!("{name} called on empty list"));
    let mut best = items.next().ok_or_else(empty)?;
    for item in items {
        match value::compare_values(run, &item, &best)? {
            Some(order) if order == wanted => best = item,
            Some(_) => {}
            None => return Err(Fault::NoSuchOverload),
        }
    }
    Ok(best)
}

/// Whether a function looks for the first or the last item of a list.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    First,
    Last,
}

fn index_of<'a>(run: &mut Run, args: &[Value<'a>], end: End) -> Result<Value<'a>, Fault> {
    let [_, wanted] = args else { return Err(Fault::NoSuchOverload) };
    let list = get_list_and_add_traversal_cost(run, args)?;
    let mut found = -1;
    for (index, item) in list.iter().enumerate() {
        if value::values_equal(run, &item, wanted)? {
            found = index as i64;
            if end == End::First {
                break;
            }
        }
    }
    Ok(Value::Int(found))
}

/// Charges the cost of creating a list with this number of items.
fn add_list_creation_cost(run: &mut Run, items: u64) -> Result<(), Fault> {
    run.charge(items.saturating_add(LIST_COST + 1))
}

fn slice_list<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let [Value::List(list), Value::Int(start), Value::Int(end)] = args else {
        return Err(Fault::NoSuchOverload);
    };
    let refuse = |why: &str| Fault::new(format!("cannot slice({start}, {end}), {why}"));
    let negative_index = |_| refuse("negative indexes not supported");
    let from = usize::try_from(*start).map_err(negative_index)?;
    let to = usize::try_from(*end).map_err(negative_index)?;
    if from > to {
        return Err(refuse("start index must be less than or equal to end index"));
    }
    if to > list.len() {
        return Err(refuse(&format!("list is length {}", list.len())));
    }
    add_list_creation_cost(run, (to - from) as u64)?;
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
    add_list_creation_cost(run, depth.saturating_mul(list.len() as u64))?;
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
    add_list_creation_cost(run, list.len() as u64)?;
    run.work(list.len() * 10)?;
    Value::list(run, (0..list.len()).rev().filter_map(|index| list.get(index)).collect())
}

/// Adds the cost of comparing every pair among `count` values to the total cost of the running CEL
/// expression. The cost is higher if the `first` value is a string or a byte sequence.
fn add_pairwise_comparison_cost(
    run: &mut Run,
    count: usize,
    first: Option<&Value<'_>>,
) -> Result<(), Fault> {
    let is_text = matches!(first, Some(Value::Text(_) | Value::Bytes(_)));
    let cost_per_pair = if is_text { 2.0 + CHARACTER_COST } else { 2.0 };
    let pair_count = (count as f64).powi(2);
    add_list_creation_cost(run, (pair_count * cost_per_pair) as u64)
}

fn remove_duplicates<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let [Value::List(list)] = args else { return Err(Fault::NoSuchOverload) };
    add_pairwise_comparison_cost(run, list.len(), list.get(0).as_ref())?;
    let mut items: Vec<Value<'a>> = Vec::new();
    for item in list.iter() {
        if value::position_of_equal_item(run, items.iter().cloned(), &item)?.is_none() {
            items.push(item);
        }
    }
    Value::list(run, items)
}

/// Returns a sorted copy of `list`. `keys` contains the sort key of each item, in the order of the
/// items.
pub(crate) fn sort_list_by_keys<'a>(
    run: &mut Run,
    list: &List<'a>,
    keys: Vec<Value<'a>>,
) -> Result<Value<'a>, Fault> {
    add_pairwise_comparison_cost(run, keys.len(), keys.first())?;
    run.allocate(keys.len() * 2 * size_of::<Value<'_>>())?;
    // The comparison function of a sort cannot return an error, so check two things before sorting.
    // The keys must be comparable. The estimated time for sorting must stay within the expression's
    // CPU time limit.
    if let Some(first) = keys.first() {
        if !matches!(first, Value::Double(_)) && value::compare_values(run, first, first)?.is_none()
        {
            return Err(Fault::new("list elements must be comparable"));
        }
        if keys.iter().any(|key| key.type_name() != first.type_name()) {
            return Err(Fault::new("list elements must have the same type"));
        }
        let work_per_pass: usize = keys.iter().map(|key| 20 + key.comparison_work()).sum();
        run.work(work_per_pass * keys.len().ilog2() as usize)?;
    }
    let mut pairs: Vec<(Value<'a>, Value<'a>)> = keys.into_iter().zip(list.iter()).collect();
    pairs.sort_by(|(a, _), (b, _)| value::sort_order(a, b));
    Value::list(run, pairs.into_iter().map(|(_, item)| item).collect())
}

fn integer_range_list<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let [Value::Int(count)] = args else { return Err(Fault::NoSuchOverload) };
    let count = u64::try_from(*count)
        .map_err(|_| Fault::new(format!("lists.range: size must be non-negative, got {count}")))?;
    add_list_creation_cost(run, count)?;
    run.allocate(count as usize * size_of::<Value<'_>>())?;
    Ok(Value::List(List::new((0..count as i64).map(Value::Int).collect())))
}
