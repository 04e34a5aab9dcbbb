//! Relations of lists as sets.

use super::Sig::{A, Bool};
use super::{Function, Sig, global};
use crate::estimate::{compare_sets, compare_sets_twice};
use crate::run::{Fault, Run};
use crate::value::{self, List, Value};

const LIST: Sig = Sig::List(&A);

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        name: "sets.contains",
        overloads: &[global(&[LIST, LIST], Bool).costs(compare_sets)],
        body: |run, args| {
            let (a, b) = lists(run, args, 1)?;
            Ok(Value::Bool(contains(run, a, b)?))
        },
    },
    Function {
        name: "sets.equivalent",
        overloads: &[global(&[LIST, LIST], Bool).costs(compare_sets_twice)],
        body: |run, args| {
            let (a, b) = lists(run, args, 2)?;
            Ok(Value::Bool(contains(run, a, b)? && contains(run, b, a)?))
        },
    },
    Function {
        name: "sets.intersects",
        overloads: &[global(&[LIST, LIST], Bool).costs(compare_sets)],
        body: |run, args| {
            let (a, b) = lists(run, args, 1)?;
            for item in a.iter() {
                if value::position(run, b.iter(), &item)?.is_some() {
                    return Ok(Value::Bool(true));
                }
            }
            Ok(Value::Bool(false))
        },
    },
];

/// Both lists, after charging for `times` comparisons of each pair.
fn lists<'l, 'a>(
    run: &mut Run,
    args: &'l [Value<'a>],
    times: u64,
) -> Result<(&'l List<'a>, &'l List<'a>), Fault> {
    let [Value::List(a), Value::List(b)] = args else { return Err(Fault::NoSuchOverload) };
    run.charge((a.len() as u64).saturating_mul(b.len() as u64).saturating_mul(times) + 1)?;
    Ok((a, b))
}

/// Whether `all` has every item of `some`.
fn contains<'a>(run: &mut Run, all: &List<'a>, some: &List<'a>) -> Result<bool, Fault> {
    for item in some.iter() {
        if value::position(run, all.iter(), &item)?.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}
