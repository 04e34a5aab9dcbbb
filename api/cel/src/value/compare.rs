//! Equality and order of values.

use std::cmp::Ordering;

use super::{List, Map, Value};
use crate::run::{Fault, Run};
use crate::types::ListOrder;

/// Whether two values are equal. Numbers of different types can be; values of other
/// different types are not.
pub(crate) fn equal<'a>(run: &mut Run, a: &Value<'a>, b: &Value<'a>) -> Result<bool, Fault> {
    run.work(40)?;
    Ok(match (a, b) {
        (Value::Null, Value::Null) => true,
        (Value::Bool(a), Value::Bool(b)) => a == b,
        (Value::Int(a), Value::Int(b)) | (Value::Duration(a), Value::Duration(b)) => a == b,
        (Value::Timestamp(a), Value::Timestamp(b)) => a == b,
        (Value::Text(a), Value::Text(b)) => {
            run.work(a.len().min(b.len()) / 16)?;
            **a == **b
        }
        (Value::Bytes(a), Value::Bytes(b)) => {
            run.work(a.len().min(b.len()) / 16)?;
            **a == **b
        }
        (Value::Type(a), Value::Type(b)) => **a == **b,
        (Value::List(a), Value::List(b)) => equal_lists(run, a, b)?,
        (Value::Map(a), Value::Map(b)) => equal_maps(run, a, b)?,
        (Value::Optional(a), Value::Optional(b)) => match (a, b) {
            (Some(a), Some(b)) => equal(run, a, b)?,
            _ => a.is_none() && b.is_none(),
        },
        (Value::Opaque(a), Value::Opaque(b)) => a.type_name() == b.type_name() && a.equals(&**b),
        _ => numbers(a, b) == Some(Ordering::Equal),
    })
}

fn equal_lists<'a>(run: &mut Run, a: &List<'a>, b: &List<'a>) -> Result<bool, Fault> {
    if a.len() != b.len() {
        return Ok(false);
    }
    for (index, item) in a.iter().enumerate() {
        // Items of a set or a keyed list usually keep their place, too.
        if let Some(other) = b.get(index)
            && equal(run, &item, &other)?
        {
            continue;
        }
        let found = match a.order() {
            ListOrder::Atomic => None,
            order => position(run, b, &item, order)?,
        };
        match found.and_then(|index| b.get(index)) {
            Some(other) if equal(run, &item, &other)? => {}
            _ => return Ok(false),
        }
    }
    Ok(true)
}

/// The index of the item in `list` that is the same one: equal in a set, with equal keys
/// in a keyed list.
pub(crate) fn position<'a>(
    run: &mut Run,
    list: &List<'a>,
    item: &Value<'a>,
    order: &ListOrder,
) -> Result<Option<usize>, Fault> {
    for (index, other) in list.iter().enumerate() {
        if same(run, &other, item, order)? {
            return Ok(Some(index));
        }
    }
    Ok(None)
}

pub(crate) fn same<'a>(
    run: &mut Run,
    a: &Value<'a>,
    b: &Value<'a>,
    order: &ListOrder,
) -> Result<bool, Fault> {
    let (ListOrder::Map(keys), Value::Map(a), Value::Map(b)) = (order, a, b) else {
        return equal(run, a, b);
    };
    for key in keys {
        let same = match (a.by_json_name(key), b.by_json_name(key)) {
            (Some(a), Some(b)) => equal(run, &a, &b)?,
            (a, b) => a.is_none() && b.is_none(),
        };
        if !same {
            return Ok(false);
        }
    }
    Ok(true)
}

fn equal_maps<'a>(run: &mut Run, a: &Map<'a>, b: &Map<'a>) -> Result<bool, Fault> {
    if a.size() != b.size() || matches!(a, Map::Record(_)) {
        return Ok(false);
    }
    run.work(a.size() * 50)?;
    for (key, value) in a.entries() {
        let other = match &key {
            Value::Text(name) => b.by_json_name(name),
            _ => b.get(&key),
        };
        match other {
            Some(other) if equal(run, &value, &other)? => {}
            _ => return Ok(false),
        }
    }
    Ok(true)
}

/// The order of two values; `None` if they have none, as NaN or a string and a number.
pub(crate) fn order(
    run: &mut Run,
    a: &Value<'_>,
    b: &Value<'_>,
) -> Result<Option<Ordering>, Fault> {
    Ok(match (a, b) {
        (Value::Bool(a), Value::Bool(b)) => Some(a.cmp(b)),
        (Value::Duration(a), Value::Duration(b)) => Some(a.cmp(b)),
        (Value::Timestamp(a), Value::Timestamp(b)) => Some(a.cmp(b)),
        (Value::Text(a), Value::Text(b)) => {
            run.work(a.len().min(b.len()) / 16)?;
            Some((**a).cmp(&**b))
        }
        (Value::Bytes(a), Value::Bytes(b)) => {
            run.work(a.len().min(b.len()) / 16)?;
            Some((**a).cmp(&**b))
        }
        _ => numbers(a, b),
    })
}

/// The order of two numbers, whatever their types.
fn numbers(a: &Value<'_>, b: &Value<'_>) -> Option<Ordering> {
    match (a, b) {
        (Value::Double(a), Value::Double(b)) => a.partial_cmp(b),
        (Value::Double(a), b) => against_integer(*a, integer(b)?),
        (a, Value::Double(b)) => against_integer(*b, integer(a)?).map(Ordering::reverse),
        _ => Some(integer(a)?.cmp(&integer(b)?)),
    }
}

fn integer(value: &Value<'_>) -> Option<i128> {
    match value {
        Value::Int(value) => Some(i128::from(*value)),
        Value::Uint(value) => Some(i128::from(*value)),
        _ => None,
    }
}

/// Compares exactly: 2^53+1 is not equal to a double.
fn against_integer(double: f64, integer: i128) -> Option<Ordering> {
    if double.is_nan() {
        return None;
    }
    // The cast saturates far beyond all integers.
    let whole = double.trunc() as i128;
    Some(
        whole
            .cmp(&integer)
            .then_with(|| double.fract().partial_cmp(&0.0).unwrap_or(Ordering::Equal)),
    )
}
