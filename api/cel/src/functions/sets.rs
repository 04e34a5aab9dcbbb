//! CEL's functions that compare two lists as sets, such as `sets.contains`.

use super::Sig::{A, Bool};
use super::{Function, Sig, global};
use crate::estimate::{estimate_set_comparison, estimate_set_equivalence};
use crate::run::{Fault, Run};
use crate::value::{self, List, Value};

const LIST: Sig = Sig::List(&A);

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        name: "sets.contains",
        overloads: &[global(&[LIST, LIST], Bool).costs(estimate_set_comparison)],
        body: |run, args| {
            let (a, b) = get_lists_and_add_comparison_cost(run, args, 1)?;
            Ok(Value::Bool(contains_all_items(run, a, b)?))
        },
    },
    Function {
        name: "sets.equivalent",
        overloads: &[global(&[LIST, LIST], Bool).costs(estimate_set_equivalence)],
        body: |run, args| {
            let (a, b) = get_lists_and_add_comparison_cost(run, args, 2)?;
            Ok(Value::Bool(contains_all_items(run, a, b)? && contains_all_items(run, b, a)?))
        },
    },
    Function {
        name: "sets.intersects",
        overloads: &[global(&[LIST, LIST], Bool).costs(estimate_set_comparison)],
        body: |run, args| {
            let (a, b) = get_lists_and_add_comparison_cost(run, args, 1)?;
            for item in a.iter() {
                if value::position_of_equal_item(run, b.iter(), &item)?.is_some() {
                    return Ok(Value::Bool(true));
                }
            }
            Ok(Value::Bool(false))
        },
    },
];

/// Returns the two lists in `args`, and adds the cost of comparing them to the total cost of the
/// running CEL expression. This cost is the number of item pairs, multiplied by `times`, plus 1.
fn get_lists_and_add_comparison_cost<'l, 'a>(
    run: &mut Run,
    args: &'l [Value<'a>],
    times: u64,
) -> Result<(&'l List<'a>, &'l List<'a>), Fault> {
    let [Value::List(a), Value::List(b)] = args else { return Err(Fault::NoSuchOverload) };
    run.charge((a.len() as u64).saturating_mul(b.len() as u64).saturating_mul(times) + 1)?;
    Ok((a, b))
}

/// Whether every item of `subset` is also an item of `superset`.
fn contains_all_items<'a>(
    run: &mut Run,
    superset: &List<'a>,
    subset: &List<'a>,
) -> Result<bool, Fault> {
    for item in subset.iter() {
        if value::position_of_equal_item(run, superset.iter(), &item)?.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}
