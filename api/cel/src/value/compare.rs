//! Compares values for equality and for order.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};

use super::{List, Map, Value};
use crate::run::{Fault, Run};
use crate::types::ListOrder;

/// Whether two values are equal. Numbers of different types can be equal, as in `1 == 1.0`. Other
/// values of different types are never equal.
pub(crate) fn values_equal<'a>(run: &mut Run, a: &Value<'a>, b: &Value<'a>) -> Result<bool, Fault> {
    run.work(40 + a.comparison_work().min(b.comparison_work()))?;
    Ok(match (a, b) {
        (Value::Null, Value::Null) => true,
        (Value::Bool(a), Value::Bool(b)) => a == b,
        (Value::Int(a), Value::Int(b)) | (Value::Duration(a), Value::Duration(b)) => a == b,
        (Value::Timestamp(a), Value::Timestamp(b)) => a == b,
        (Value::Text(a), Value::Text(b)) => **a == **b,
        (Value::Bytes(a), Value::Bytes(b)) => **a == **b,
        (Value::Type(a), Value::Type(b)) => **a == **b,
        (Value::List(a), Value::List(b)) => lists_equal(run, a, b)?,
        (Value::Map(a), Value::Map(b)) => maps_equal(run, a, b)?,
        (Value::Optional(a), Value::Optional(b)) => match (a, b) {
            (Some(a), Some(b)) => values_equal(run, a, b)?,
            _ => a.is_none() && b.is_none(),
        },
        (Value::Opaque(a), Value::Opaque(b)) => a.type_name() == b.type_name() && a.equals(&**b),
        _ => compare_numbers(a, b) == Some(Ordering::Equal),
    })
}

fn lists_equal<'a>(run: &mut Run, a: &List<'a>, b: &List<'a>) -> Result<bool, Fault> {
    if a.len() != b.len() {
        return Ok(false);
    }
    let mut lookup = None;
    for (index, item) in a.iter().enumerate() {
        // First compare the items at the same index. Even in lists whose order does not matter,
        // items usually keep their positions.
        if let Some(other) = b.get(index)
            && values_equal(run, &item, &other)?
        {
            continue;
        }
        let index_in_b = match (a.order(), &mut lookup) {
            (ListOrder::Atomic, _) => None,
            (order, None) => lookup
                .insert(ListItemIndex::new(run, b, order)?)
                .position_of_matching_item(run, &item)?,
            (_, Some(lookup)) => lookup.position_of_matching_item(run, &item)?,
        };
        match index_in_b.and_then(|index| b.get(index)) {
            Some(other) if values_equal(run, &item, &other)? => {}
            _ => return Ok(false),
        }
    }
    Ok(true)
}

/// Returns the index of the first item that is equal to `wanted`, or `None` if there is no such
/// item.
pub(crate) fn position_of_equal_item<'a>(
    run: &mut Run,
    items: impl Iterator<Item = Value<'a>>,
    wanted: &Value<'a>,
) -> Result<Option<usize>, Fault> {
    for (index, item) in items.enumerate() {
        if values_equal(run, &item, wanted)? {
            return Ok(Some(index));
        }
    }
    Ok(None)
}

/// A hash index that finds an item in constant time, for lists whose `x-kubernetes-list-type` is
/// `set` or `map`.
pub(crate) struct ListItemIndex<'a> {
    list: List<'a>,
    order: &'a ListOrder,
    by_hash: HashMap<u64, Vec<usize>>,
}

impl<'a> ListItemIndex<'a> {
    pub(crate) fn new(run: &mut Run, list: &List<'a>, order: &'a ListOrder) -> Result<Self, Fault> {
        run.work(list.len() * 100)?;
        let mut index = ListItemIndex { list: list.clone(), order, by_hash: HashMap::new() };
        for (position, item) in list.iter().enumerate() {
            let hash = index.identity_hash(run, &item)?;
            index.by_hash.entry(hash).or_default().push(position);
        }
        Ok(index)
    }

    /// Returns the position of the list's item that corresponds to `item`, or `None` if there is
    /// none. In a set, this is an equal item. In a list of the type `map`, it is the item with the
    /// same keys.
    pub(crate) fn position_of_matching_item(
        &self,
        run: &mut Run,
        item: &Value<'a>,
    ) -> Result<Option<usize>, Fault> {
        let hash = self.identity_hash(run, item)?;
        let Some(positions) = self.by_hash.get(&hash) else { return Ok(None) };
        for &position in positions {
            if let Some(other) = self.list.get(position)
                && is_same_list_item(run, &other, item, self.order)?
            {
                return Ok(Some(position));
            }
        }
        Ok(None)
    }

    /// Hashes the part that identifies an item: its key fields in a list of the type `map`, and
    /// otherwise the whole item.
    fn identity_hash(&self, run: &mut Run, item: &Value<'a>) -> Result<u64, Fault> {
        let state = self.by_hash.hasher();
        if let ListOrder::Map(keys) = self.order
            && let Value::Map(map) = item
        {
            let key_values =
                keys.iter().map(|key| map.get_by_json_name(key).unwrap_or(Value::Null));
            return hash_ignoring_order(run, state, key_values);
        }
        hash_value(run, state, item)
    }
}

/// Hashes a value so that equal values get the same hash, even if they are numbers of different
/// types.
fn hash_value(run: &mut Run, state: &RandomState, value: &Value<'_>) -> Result<u64, Fault> {
    run.work(40 + value.comparison_work() * 8)?;
    let hash_number = |number: f64| state.hash_one(number.abs().to_bits());
    Ok(match value {
        Value::Int(value) | Value::Duration(value) => hash_number(*value as f64),
        Value::Uint(value) => hash_number(*value as f64),
        Value::Double(value) => hash_number(*value),
        Value::Text(text) => state.hash_one(&**text),
        Value::Bytes(bytes) => state.hash_one(&**bytes),
        Value::Timestamp(time) => state.hash_one(time),
        Value::List(list) => hash_ignoring_order(run, state, list.iter())?,
        Value::Map(map) => hash_ignoring_order(run, state, map.entries().flat_map(<[_; 2]>::from))?,
        _ => 0,
    })
}

/// Combines the hashes of several values so that their order does not affect the result.
fn hash_ignoring_order<'a>(
    run: &mut Run,
    state: &RandomState,
    values: impl Iterator<Item = Value<'a>>,
) -> Result<u64, Fault> {
    let mut sum = 0_u64;
    for value in values {
        sum = sum.wrapping_add(hash_value(run, state, &value)?);
    }
    Ok(sum)
}

/// Whether `a` and `b` count as the same item of a list. In a set, the items must be equal. In a
/// list of the type `map`, only their key fields must be equal.
fn is_same_list_item<'a>(
    run: &mut Run,
    a: &Value<'a>,
    b: &Value<'a>,
    order: &ListOrder,
) -> Result<bool, Fault> {
    if let ListOrder::Map(keys) = order
        && let Value::Map(a) = a
        && let Value::Map(b) = b
    {
        return key_fields_equal(run, a, b, keys);
    }
    values_equal(run, a, b)
}

fn key_fields_equal<'a>(
    run: &mut Run,
    a: &Map<'a>,
    b: &Map<'a>,
    keys: &[String],
) -> Result<bool, Fault> {
    run.work(keys.len() * 20)?;
    for key in keys {
        let is_key_equal = match (a.get_by_json_name(key), b.get_by_json_name(key)) {
            (Some(a), Some(b)) => values_equal(run, &a, &b)?,
            (a, b) => a.is_none() && b.is_none(),
        };
        if !is_key_equal {
            return Ok(false);
        }
    }
    Ok(true)
}

fn maps_equal<'a>(run: &mut Run, a: &Map<'a>, b: &Map<'a>) -> Result<bool, Fault> {
    if a.size() != b.size() || matches!(a, Map::Record(_)) {
        return Ok(false);
    }
    run.work(a.size() * 50)?;
    for (key, value) in a.entries() {
        run.work(key.comparison_work())?;
        let other = match &key {
            Value::Text(name) => b.get_by_json_name(name),
            _ => b.get(&key),
        };
        match other {
            Some(other) if values_equal(run, &value, &other)? => {}
            _ => return Ok(false),
        }
    }
    Ok(true)
}

/// Compares two values for order, and counts the work. Returns `None` if the values have no order.
/// Examples are a comparison with NaN, and a comparison of a string with a number.
pub(crate) fn compare_values(
    run: &mut Run,
    a: &Value<'_>,
    b: &Value<'_>,
) -> Result<Option<Ordering>, Fault> {
    run.work(a.comparison_work().min(b.comparison_work()))?;
    Ok(partial_order(a, b))
}

/// Compares two values of the same type for sorting, and puts NaN last. The result must be a total
/// order, because Rust's sort may panic otherwise.
pub(crate) fn sort_order(a: &Value<'_>, b: &Value<'_>) -> Ordering {
    let is_nan = |value: &Value<'_>| matches!(value, Value::Double(number) if number.is_nan());
    partial_order(a, b).unwrap_or_else(|| is_nan(a).cmp(&is_nan(b)))
}

fn partial_order(a: &Value<'_>, b: &Value<'_>) -> Option<Ordering> {
    match (a, b) {
        (Value::Bool(a), Value::Bool(b)) => Some(a.cmp(b)),
        (Value::Duration(a), Value::Duration(b)) => Some(a.cmp(b)),
        (Value::Timestamp(a), Value::Timestamp(b)) => Some(a.cmp(b)),
        (Value::Text(a), Value::Text(b)) => Some((**a).cmp(&**b)),
        (Value::Bytes(a), Value::Bytes(b)) => Some((**a).cmp(&**b)),
        _ => compare_numbers(a, b),
    }
}

/// Compares two numbers, even if they have different types. Returns `None` if either value is NaN
/// or is not a number.
fn compare_numbers(a: &Value<'_>, b: &Value<'_>) -> Option<Ordering> {
    match (a, b) {
        (Value::Double(a), Value::Double(b)) => a.partial_cmp(b),
        (Value::Double(a), b) => compare_double_with_integer(*a, integer_as_i128(b)?),
        (a, Value::Double(b)) => {
            compare_double_with_integer(*b, integer_as_i128(a)?).map(Ordering::reverse)
        }
        _ => Some(integer_as_i128(a)?.cmp(&integer_as_i128(b)?)),
    }
}

fn integer_as_i128(value: &Value<'_>) -> Option<i128> {
    match value {
        Value::Int(value) => Some(i128::from(*value)),
        Value::Uint(value) => Some(i128::from(*value)),
        _ => None,
    }
}

/// Compares a double with an integer without rounding errors. For example, no double is equal to
/// the integer 2^53+1. Returns `None` if the double is NaN.
fn compare_double_with_integer(double: f64, integer: i128) -> Option<Ordering> {
    if double.is_nan() {
        return None;
    }
    // A huge double is clamped to the range of `i128`. The comparison stays correct, because CEL's
    // integers have only 64 bits.
    let whole = double.trunc() as i128;
    // `double` and `integer` may be equal before the decimal point, as in 2.5 and 2. The digits
    // after the point then decide. A positive fraction makes `double` greater, and a negative
    // fraction makes it smaller.
    let by_fraction = || double.fract().partial_cmp(&0.0).unwrap_or(Ordering::Equal);
    Some(whole.cmp(&integer).then_with(by_fraction))
}
