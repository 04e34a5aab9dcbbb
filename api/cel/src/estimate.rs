//! Estimates the minimum and maximum cost of an expression before it runs.
//!
//! Kubernetes rejects a CRD whose validation rules may become too expensive. Skiff uses the same
//! cost figures, so that it rejects the same CRDs.

use std::sync::Arc;

use crate::types::{Decl, Type};

/// The cost of reading a variable or a field.
pub(crate) const SELECT_COST: u64 = 1;
/// The cost of creating a list that is not a constant.
pub(crate) const LIST_COST: u64 = 10;
/// The cost of creating a non-constant map in a CEL expression. Kubernetes limits expressions by
/// their cost. The cost is an abstract number: reading one variable costs 1.
pub(crate) const MAP_COST: u64 = 30;
/// The cost of constructing a typed object such as `Object{}`, which CEL calls a message.
pub(crate) const MESSAGE_COST: u64 = 40;
/// The cost of reading one character of a string.
pub(crate) const CHARACTER_COST: f64 = 0.1;
/// The cost of each character of a regular expression. A search costs the whole regular
/// expression's cost times the cost of reading the searched string.
pub(crate) const PATTERN_CHARACTER_COST: f64 = 0.25;

/// The lower and upper bound of an estimated cost or size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Range {
    /// The lower bound.
    pub min: u64,
    /// The upper bound, or `u64::MAX` if there is no bound.
    pub max: u64,
}

/// Returns `number * factor`, rounded up.
pub(crate) fn scale_rounding_up(number: u64, factor: f64) -> u64 {
    // If the product is too large, the cast yields `u64::MAX`.
    (number as f64 * factor).ceil() as u64
}

impl Range {
    /// The estimate for a completely unknown size.
    pub(crate) const UNKNOWN: Range = Range { min: 0, max: u64::MAX };

    pub(crate) const fn exactly(exact: u64) -> Range {
        Range { min: exact, max: exact }
    }

    pub(crate) fn plus(self, other: Range) -> Range {
        Range { min: self.min.saturating_add(other.min), max: self.max.saturating_add(other.max) }
    }

    pub(crate) fn times(self, other: Range) -> Range {
        Range { min: self.min.saturating_mul(other.min), max: self.max.saturating_mul(other.max) }
    }

    /// Multiplies both bounds by `factor`, and rounds them up.
    pub(crate) fn scaled_by(self, factor: f64) -> Range {
        Range { min: scale_rounding_up(self.min, factor), max: scale_rounding_up(self.max, factor) }
    }

    /// Returns the smallest range that contains both `self` and `other`.
    pub(crate) fn union_with(self, other: Range) -> Range {
        Range { min: self.min.min(other.min), max: self.max.max(other.max) }
    }
}

/// All facts about an expression that are known before it runs: its type, its estimated cost, and
/// the estimated size of its value.
#[derive(Debug, Clone)]
pub struct Operand {
    pub(crate) ty: Type,
    pub(crate) cost: Range,
    /// The estimated number of characters, bytes, items or entries in the value, if it is known.
    pub(crate) size: Option<Range>,
    /// The declared type of the expression's input data, if that data has a declaration.
    pub(crate) decl: Option<Arc<Decl>>,
    /// The expression's value, if the expression is an integer literal.
    pub(crate) integer_literal: Option<i64>,
}

impl Operand {
    pub(crate) fn estimated_size(&self) -> Range {
        self.size.unwrap_or(Range::UNKNOWN)
    }

    pub(crate) fn is_text(&self) -> bool {
        matches!(self.ty, Type::Text)
    }

    /// Returns the type and the estimated size of a list's items, or `None` if the operand is not a
    /// list.
    fn list_item_type_and_size(&self) -> Option<(Type, Range)> {
        let Type::List(item) = &self.ty else { return None };
        let declared = self.decl.as_ref().and_then(|decl| decl.element());
        let size = declared.map_or(Range::UNKNOWN, |decl| Range { min: 0, max: decl.max_size });
        Some(((**item).clone(), size))
    }
}

/// The estimated cost of a function call, and the estimated size of its result. The cost does not
/// include the evaluation of the arguments.
#[derive(Debug, Clone, Copy)]
pub struct CallEstimate {
    pub(crate) cost: Range,
    pub(crate) size: Option<Range>,
}

impl CallEstimate {
    /// Combines the estimates of two CEL function calls. The resulting ranges for cost and result
    /// size cover both calls. This is needed if the type checker cannot tell which of two overloads
    /// will be called.
    pub(crate) fn union_with(self, other: CallEstimate) -> CallEstimate {
        let size = match (self.size, other.size) {
            (Some(a), Some(b)) => Some(a.union_with(b)),
            (a, b) => a.or(b),
        };
        CallEstimate { cost: self.cost.union_with(other.cost), size }
    }
}

/// A function that estimates the cost of a call from the call's arguments. For a method, the first
/// argument is the receiver.
pub type Estimate = fn(&[Operand]) -> CallEstimate;

fn cost_with_unknown_result_size(cost: Range) -> CallEstimate {
    CallEstimate { cost, size: None }
}

/// Estimates that a call costs 1, whatever its arguments are.
pub(crate) fn unit(_: &[Operand]) -> CallEstimate {
    cost_with_unknown_result_size(Range::exactly(1))
}

/// Estimates the cost of an authorization check. The cost is so high that an expression can make
/// only two checks within its cost limit.
pub fn authorization_check(_: &[Operand]) -> CallEstimate {
    cost_with_unknown_result_size(Range::exactly(350_000))
}

/// Estimates the cost of calling a CEL function that reads a string once and returns a string. The
/// result is at most as long as the input.
pub(crate) fn string_transformation_cost(args: &[Operand]) -> CallEstimate {
    CallEstimate {
        cost: args[0].estimated_size().scaled_by(CHARACTER_COST),
        size: Some(args[0].estimated_size()),
    }
}

/// Estimates the cost of a CEL call `text.method()` that reads the string `text` once. The size of
/// the call's result is unknown.
pub(crate) fn cost_of_reading_first_argument(args: &[Operand]) -> CallEstimate {
    cost_with_unknown_result_size(args[0].estimated_size().scaled_by(CHARACTER_COST))
}

/// Estimates a function that reads only its second argument, such as the prefix that `startsWith`
/// looks for.
pub(crate) fn cost_of_reading_second_argument(args: &[Operand]) -> CallEstimate {
    cost_with_unknown_result_size(args[1].estimated_size().scaled_by(CHARACTER_COST))
}

/// Estimates the cost of `text.contains(substring)`.
pub(crate) fn estimate_substring_search_cost(args: &[Operand]) -> CallEstimate {
    let text_cost = args[0].estimated_size().scaled_by(CHARACTER_COST);
    let substring_cost = args[1].estimated_size().scaled_by(CHARACTER_COST);
    cost_with_unknown_result_size(text_cost.times(substring_cost))
}

fn regex_search_cost(text_size: Range, pattern_size: Range) -> Range {
    let text_cost = text_size.plus(Range::exactly(1)).scaled_by(CHARACTER_COST);
    let pattern_cost = pattern_size.scaled_by(PATTERN_CHARACTER_COST);
    text_cost.times(pattern_cost)
}

/// Estimates the cost of `text.matches(pattern)`.
pub(crate) fn estimate_regex_match_cost(args: &[Operand]) -> CallEstimate {
    cost_with_unknown_result_size(regex_search_cost(
        args[0].estimated_size(),
        args[1].estimated_size(),
    ))
}

/// Estimates the cost of `text.find(pattern)` and `text.findAll(pattern)`.
pub(crate) fn estimate_find(args: &[Operand]) -> CallEstimate {
    let size = Range { min: 0, max: args[0].estimated_size().max };
    CallEstimate { size: Some(size), ..estimate_regex_match_cost(args) }
}

/// Estimates the cost of `format.validate(text)`. The validation is assumed to cost as much as a
/// search with a regular expression of 128 characters.
pub fn named_format(args: &[Operand]) -> CallEstimate {
    let text_cost = args[1].estimated_size().scaled_by(CHARACTER_COST);
    cost_with_unknown_result_size(text_cost.scaled_by(128.0 * PATTERN_CHARACTER_COST))
}

/// Estimates the cost of parsing a label selector or a field selector, which is the call's second
/// argument.
pub fn selector(args: &[Operand]) -> CallEstimate {
    let selector_size = args[1].estimated_size();
    let reading_cost = selector_size.scaled_by(CHARACTER_COST);
    let requirement_count = selector_size.scaled_by(0.5);
    let requirements_cost = requirement_count.scaled_by((LIST_COST + MESSAGE_COST) as f64);
    cost_with_unknown_result_size(
        Range::exactly(LIST_COST).plus(reading_cost).plus(requirements_cost),
    )
}

/// Estimates the cost of a CEL call `list.method()` that looks at each element of the list. If the
/// method is called on a string, the estimate is the cost of reading that string.
pub(crate) fn estimate_list_traversal_cost(args: &[Operand]) -> CallEstimate {
    let Some((ty, size)) = args[0].list_item_type_and_size() else {
        return cost_of_reading_first_argument(args);
    };
    let mut cost_per_element = Range::exactly(1);
    if matches!(ty, Type::Text | Type::Bytes) {
        cost_per_element = cost_per_element.plus(size.scaled_by(CHARACTER_COST));
    }
    cost_with_unknown_result_size(args[0].estimated_size().times(cost_per_element))
}

/// Estimates the cost of `text.replace(old, new)`, and the size of its result.
pub(crate) fn estimate_string_replace_cost(args: &[Operand]) -> CallEstimate {
    let text = args[0].estimated_size();
    let old = args[1].estimated_size();
    let new = args[2].estimated_size();
    // Compute the length of the result of `text.replace(old, new)` from the lengths of these three
    // strings. An empty `old` matches before and after each character. Otherwise, the result is
    // longest when `old` is as short as possible and `new` is as long as possible.
    let result_size = |text: u64, old: u64, new: u64, shrinks: bool| {
        if old == 0 {
            text.saturating_add(1).saturating_mul(new).saturating_add(text)
        } else if shrinks {
            text
        } else {
            scale_rounding_up(text, 1.0 / old as f64).saturating_mul(new)
        }
    };
    let size = Range {
        min: result_size(text.min, old.max, new.min, old.max <= new.min),
        max: result_size(text.max, old.min, new.max, new.max <= old.min),
    };
    CallEstimate { cost: text.scaled_by(2.0 * CHARACTER_COST), size: Some(size) }
}

/// Estimates the cost of `text.split(separator)`, and the number of resulting parts.
pub(crate) fn estimate_string_split_cost(args: &[Operand]) -> CallEstimate {
    let limit = args.get(2).and_then(|limit| u64::try_from(limit.integer_literal?).ok());
    let size = Range { min: 0, max: limit.unwrap_or(args[0].estimated_size().max) };
    CallEstimate {
        cost: args[0].estimated_size().scaled_by(2.0 * CHARACTER_COST),
        size: Some(size),
    }
}

/// Estimates the cost of `list.join(separator)`, and the size of its result.
pub(crate) fn estimate_join(args: &[Operand]) -> CallEstimate {
    let count = args[0].estimated_size();
    let item_size = args[0].list_item_type_and_size().map_or(Range::UNKNOWN, |(_, size)| size);
    let mut size = count.times(item_size);
    if let Some(separator) = args.get(1) {
        let gaps = Range { min: count.min.saturating_sub(1), max: count.max.saturating_sub(1) };
        size = size.plus(separator.estimated_size().times(gaps));
    }
    CallEstimate { cost: size.scaled_by(CHARACTER_COST), size: Some(size) }
}

/// Estimates the conversion `bytes(text)`. Each character becomes up to four bytes.
pub(crate) fn estimate_text_to_bytes_cost(args: &[Operand]) -> CallEstimate {
    let size = args[0].estimated_size();
    let bytes = Range { min: size.min, max: size.max.saturating_mul(4) };
    CallEstimate { cost: size.scaled_by(CHARACTER_COST), size: Some(bytes) }
}

/// Estimates the cost of the CEL conversion `string(bytes)`, and the length of the resulting
/// string. Up to four bytes become one character.
pub(crate) fn estimate_bytes_to_text_cost(args: &[Operand]) -> CallEstimate {
    let size = args[0].estimated_size();
    CallEstimate {
        cost: size.scaled_by(CHARACTER_COST),
        size: Some(Range { min: size.min / 4, max: size.max }),
    }
}

/// Estimates the cost of `value in list`.
pub(crate) fn estimate_list_search_cost(args: &[Operand]) -> CallEstimate {
    cost_with_unknown_result_size(args[1].estimated_size())
}

/// Estimates `a + b` for two strings or two byte sequences.
pub(crate) fn estimate_concatenation(args: &[Operand]) -> CallEstimate {
    let size = args[0].estimated_size().plus(args[1].estimated_size());
    CallEstimate { cost: size.scaled_by(CHARACTER_COST), size: Some(size) }
}

/// Estimates `a + b` for two lists. The cost is only 1, because Kubernetes does not copy the lists.
pub(crate) fn estimate_list_concatenation_cost(args: &[Operand]) -> CallEstimate {
    CallEstimate {
        cost: Range::exactly(1),
        size: Some(args[0].estimated_size().plus(args[1].estimated_size())),
    }
}

/// Estimates a comparison such as `a == b` or `a < b`. The cost depends on the size of the smaller
/// operand.
pub(crate) fn estimate_comparison_cost(args: &[Operand]) -> CallEstimate {
    if matches!(args[0].ty, Type::Opaque(_)) {
        return unit(args);
    }
    let max = args[0].estimated_size().max.min(args[1].estimated_size().max);
    cost_with_unknown_result_size(Range { min: u64::from(max > 0), max }.scaled_by(CHARACTER_COST))
}

/// Estimates the cost of `sets.contains(a, b)` and `sets.intersects(a, b)`.
pub(crate) fn estimate_set_comparison(args: &[Operand]) -> CallEstimate {
    let pair_count = args[0].estimated_size().times(args[1].estimated_size());
    cost_with_unknown_result_size(pair_count.plus(Range::exactly(1)))
}

/// Estimates the cost of `sets.equivalent(a, b)`, which compares the sets in both directions.
pub(crate) fn estimate_set_equivalence(args: &[Operand]) -> CallEstimate {
    let pair_count = args[0].estimated_size().times(args[1].estimated_size());
    cost_with_unknown_result_size(pair_count.scaled_by(2.0).plus(Range::exactly(1)))
}

fn estimate_list_creation_cost(cost_per_item: f64, size: Range) -> CallEstimate {
    CallEstimate {
        cost: size.scaled_by(cost_per_item).plus(Range::exactly(1 + LIST_COST)),
        size: Some(size),
    }
}

/// Estimates a function that copies a list, such as `list.reverse()`.
pub(crate) fn estimate_list_copy(args: &[Operand]) -> CallEstimate {
    estimate_list_creation_cost(1.0, args[0].estimated_size())
}

/// Estimates the cost of `list.flatten(depth)`.
pub(crate) fn estimate_flatten(args: &[Operand]) -> CallEstimate {
    let depth = match args.get(1) {
        Some(argument) => argument.integer_literal.map_or(f64::MAX, |depth| depth as f64),
        None => 1.0,
    };
    estimate_list_creation_cost(depth.max(0.0), args[0].estimated_size())
}

/// Estimates the cost of `list.slice(start, end)`.
pub(crate) fn estimate_slice(args: &[Operand]) -> CallEstimate {
    let literal_at =
        |index: usize| args[index].integer_literal.and_then(|number| u64::try_from(number).ok());
    let start = literal_at(1).unwrap_or(0);
    let end = literal_at(2).unwrap_or(args[0].estimated_size().max);
    estimate_list_creation_cost(1.0, Range::exactly(end.saturating_sub(start)))
}

/// Estimates the cost of `lists.range(n)`.
pub(crate) fn estimate_integer_range_cost(args: &[Operand]) -> CallEstimate {
    let count =
        args[0].integer_literal.map_or(u64::MAX, |number| u64::try_from(number).unwrap_or(0));
    estimate_list_creation_cost(1.0, Range::exactly(count))
}

/// Estimates `list.distinct()` and `list.sort()`, on the assumption that they compare every pair of
/// items.
pub(crate) fn estimate_pairwise_comparison(args: &[Operand]) -> CallEstimate {
    let keys = args.last().unwrap_or(&args[0]);
    let has_text_keys =
        matches!(keys.list_item_type_and_size(), Some((Type::Text | Type::Bytes, _)));
    let cost_per_pair = if has_text_keys { 2.0 + CHARACTER_COST } else { 2.0 };
    let pair_count = keys.estimated_size().times(keys.estimated_size());
    estimate_list_creation_cost(cost_per_pair, pair_count)
}
