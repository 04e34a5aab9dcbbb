//! Cost estimates of expressions that have not run, as ranges.
//!
//! Kubernetes refuses a custom resource definition whose rules may become too
//! expensive, so the figures are upstream's: what is refused there is refused here.

use std::sync::Arc;

use crate::types::{Decl, Type};

/// Cost of reading a variable or a field.
pub(crate) const SELECT_COST: u64 = 1;
/// Cost of a list that is not constant.
pub(crate) const LIST_COST: u64 = 10;
/// Cost of a map that is not constant.
pub(crate) const MAP_COST: u64 = 30;
/// Cost of a message such as `Object{}`.
pub(crate) const MESSAGE_COST: u64 = 40;
/// Cost of reading one character.
pub(crate) const CHARACTER_COST: f64 = 0.1;
/// Cost of one character of a regular expression, per text it is applied to.
pub(crate) const PATTERN_CHARACTER_COST: f64 = 0.25;

/// From the least to the most; costs and sizes alike.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Range {
    /// The least.
    pub min: u64,
    /// The most; `u64::MAX` if there is no bound.
    pub max: u64,
}

/// `number * factor`, rounded up.
pub(crate) fn scale_rounding_up(number: u64, factor: f64) -> u64 {
    // The cast saturates.
    (number as f64 * factor).ceil() as u64
}

impl Range {
    /// A size that nothing is known of.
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

    /// Every value multiplied by `factor`, rounded up.
    pub(crate) fn scaled_by(self, factor: f64) -> Range {
        Range { min: scale_rounding_up(self.min, factor), max: scale_rounding_up(self.max, factor) }
    }

    /// The least range that covers both.
    pub(crate) fn union_with(self, other: Range) -> Range {
        Range { min: self.min.min(other.min), max: self.max.max(other.max) }
    }
}

/// The estimate of an expression's value before it runs.
#[derive(Debug, Clone)]
pub struct Operand {
    pub(crate) ty: Type,
    pub(crate) cost: Range,
    /// Characters, bytes, items or entries.
    pub(crate) size: Option<Range>,
    /// The data that it reads, if that is declared.
    pub(crate) decl: Option<Arc<Decl>>,
    /// The value of an integer literal.
    pub(crate) integer_literal: Option<i64>,
}

impl Operand {
    pub(crate) fn estimated_size(&self) -> Range {
        self.size.unwrap_or(Range::UNKNOWN)
    }

    pub(crate) fn is_text(&self) -> bool {
        matches!(self.ty, Type::Text)
    }

    /// Type and size of a list's items.
    fn list_item_type_and_size(&self) -> Option<(Type, Range)> {
        let Type::List(item) = &self.ty else { return None };
        let declared = self.decl.as_ref().and_then(|decl| decl.element());
        let size = declared.map_or(Range::UNKNOWN, |decl| Range { min: 0, max: decl.max_size });
        Some(((**item).clone(), size))
    }
}

/// Estimated cost of a call, without its arguments, and the size of its result.
#[derive(Debug, Clone, Copy)]
pub struct CallEstimate {
    pub(crate) cost: Range,
    pub(crate) size: Option<Range>,
}

impl CallEstimate {
    /// Covers both, if it is not known which function is called.
    pub(crate) fn union_with(self, other: CallEstimate) -> CallEstimate {
        let size = match (self.size, other.size) {
            (Some(a), Some(b)) => Some(a.union_with(b)),
            (a, b) => a.or(b),
        };
        CallEstimate { cost: self.cost.union_with(other.cost), size }
    }
}

/// Estimates a call from its arguments; a method's receiver comes first.
pub type Estimate = fn(&[Operand]) -> CallEstimate;

fn estimate_without_size(cost: Range) -> CallEstimate {
    CallEstimate { cost, size: None }
}

/// One unit, whatever the arguments are.
pub fn unit(_: &[Operand]) -> CallEstimate {
    estimate_without_size(Range::exactly(1))
}

/// An authorization check: an expression can afford two.
pub fn authorization_check(_: &[Operand]) -> CallEstimate {
    estimate_without_size(Range::exactly(350_000))
}

/// Reads the receiver once and returns a text that is no longer.
pub(crate) fn estimate_text_to_text(args: &[Operand]) -> CallEstimate {
    CallEstimate {
        cost: args[0].estimated_size().scaled_by(CHARACTER_COST),
        size: Some(args[0].estimated_size()),
    }
}

/// Reads the receiver, and returns something of unknown size.
pub(crate) fn estimate_reading_receiver(args: &[Operand]) -> CallEstimate {
    estimate_without_size(args[0].estimated_size().scaled_by(CHARACTER_COST))
}

/// Reads the second argument, such as the prefix that `startsWith` looks for.
pub(crate) fn estimate_reading_argument(args: &[Operand]) -> CallEstimate {
    estimate_without_size(args[1].estimated_size().scaled_by(CHARACTER_COST))
}

/// `a.contains(b)`
pub(crate) fn estimate_contains(args: &[Operand]) -> CallEstimate {
    let text_cost = args[0].estimated_size().scaled_by(CHARACTER_COST);
    let substring_cost = args[1].estimated_size().scaled_by(CHARACTER_COST);
    estimate_without_size(text_cost.times(substring_cost))
}

fn regex_search_cost(text_size: Range, pattern_size: Range) -> Range {
    let text_cost = text_size.plus(Range::exactly(1)).scaled_by(CHARACTER_COST);
    let pattern_cost = pattern_size.scaled_by(PATTERN_CHARACTER_COST);
    text_cost.times(pattern_cost)
}

/// `text.matches(pattern)`
pub(crate) fn estimate_matches(args: &[Operand]) -> CallEstimate {
    estimate_without_size(regex_search_cost(args[0].estimated_size(), args[1].estimated_size()))
}

/// `text.find(pattern)` and `text.findAll(pattern)`
pub(crate) fn estimate_find(args: &[Operand]) -> CallEstimate {
    let size = Range { min: 0, max: args[0].estimated_size().max };
    CallEstimate { size: Some(size), ..estimate_matches(args) }
}

/// `format.validate(text)`, as a regular expression of 128 characters.
pub fn named_format(args: &[Operand]) -> CallEstimate {
    let text_cost = args[1].estimated_size().scaled_by(CHARACTER_COST);
    estimate_without_size(text_cost.scaled_by(128.0 * PATTERN_CHARACTER_COST))
}

/// A label or field selector in the second argument.
pub fn selector(args: &[Operand]) -> CallEstimate {
    let selector_size = args[1].estimated_size();
    let reading_cost = selector_size.scaled_by(CHARACTER_COST);
    let requirement_count = selector_size.scaled_by(0.5);
    let requirements_cost = requirement_count.scaled_by((LIST_COST + MESSAGE_COST) as f64);
    estimate_without_size(Range::exactly(LIST_COST).plus(reading_cost).plus(requirements_cost))
}

/// Compares the elements of the receiver one by one, or reads a text.
pub(crate) fn estimate_traversal(args: &[Operand]) -> CallEstimate {
    let Some((ty, size)) = args[0].list_item_type_and_size() else {
        return estimate_reading_receiver(args);
    };
    let mut cost_per_element = Range::exactly(1);
    if matches!(ty, Type::Text | Type::Bytes) {
        cost_per_element = cost_per_element.plus(size.scaled_by(CHARACTER_COST));
    }
    estimate_without_size(args[0].estimated_size().times(cost_per_element))
}

/// `text.replace(old, new)`
pub(crate) fn estimate_replace(args: &[Operand]) -> CallEstimate {
    let text = args[0].estimated_size();
    let old = args[1].estimated_size();
    let new = args[2].estimated_size();
    // Replacing nothing puts the new text around each character. Otherwise the most
    // comes of replacing the shortest text by the longest.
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

/// `text.split(separator)`
pub(crate) fn estimate_split(args: &[Operand]) -> CallEstimate {
    let limit = args.get(2).and_then(|limit| u64::try_from(limit.integer_literal?).ok());
    let size = Range { min: 0, max: limit.unwrap_or(args[0].estimated_size().max) };
    CallEstimate {
        cost: args[0].estimated_size().scaled_by(2.0 * CHARACTER_COST),
        size: Some(size),
    }
}

/// `list.join(separator)`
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

/// `bytes(text)`: a character takes up to four bytes.
pub(crate) fn estimate_text_to_bytes(args: &[Operand]) -> CallEstimate {
    let size = args[0].estimated_size();
    let bytes = Range { min: size.min, max: size.max.saturating_mul(4) };
    CallEstimate { cost: size.scaled_by(CHARACTER_COST), size: Some(bytes) }
}

/// `string(bytes)`
pub(crate) fn estimate_bytes_to_text(args: &[Operand]) -> CallEstimate {
    let size = args[0].estimated_size();
    CallEstimate {
        cost: size.scaled_by(CHARACTER_COST),
        size: Some(Range { min: size.min / 4, max: size.max }),
    }
}

pub(crate) fn estimate_in_list(args: &[Operand]) -> CallEstimate {
    estimate_without_size(args[1].estimated_size())
}

/// `a + b` of texts or bytes.
pub(crate) fn estimate_concatenation(args: &[Operand]) -> CallEstimate {
    let size = args[0].estimated_size().plus(args[1].estimated_size());
    CallEstimate { cost: size.scaled_by(CHARACTER_COST), size: Some(size) }
}

/// `a + b` of lists, which upstream does not copy.
pub(crate) fn estimate_list_concatenation(args: &[Operand]) -> CallEstimate {
    CallEstimate {
        cost: Range::exactly(1),
        size: Some(args[0].estimated_size().plus(args[1].estimated_size())),
    }
}

/// `a == b` and `a < b` of any size.
pub(crate) fn estimate_comparison(args: &[Operand]) -> CallEstimate {
    if matches!(args[0].ty, Type::Opaque(_)) {
        return unit(args);
    }
    let max = args[0].estimated_size().max.min(args[1].estimated_size().max);
    estimate_without_size(Range { min: u64::from(max > 0), max }.scaled_by(CHARACTER_COST))
}

/// `sets.contains(a, b)` and `sets.intersects(a, b)`
pub(crate) fn estimate_set_comparison(args: &[Operand]) -> CallEstimate {
    let pair_count = args[0].estimated_size().times(args[1].estimated_size());
    estimate_without_size(pair_count.plus(Range::exactly(1)))
}

/// `sets.equivalent(a, b)`
pub(crate) fn estimate_set_equivalence(args: &[Operand]) -> CallEstimate {
    let pair_count = args[0].estimated_size().times(args[1].estimated_size());
    estimate_without_size(pair_count.scaled_by(2.0).plus(Range::exactly(1)))
}

fn estimate_new_list(cost_per_item: f64, size: Range) -> CallEstimate {
    CallEstimate {
        cost: size.scaled_by(cost_per_item).plus(Range::exactly(1 + LIST_COST)),
        size: Some(size),
    }
}

/// `list.reverse()`
pub(crate) fn estimate_list_copy(args: &[Operand]) -> CallEstimate {
    estimate_new_list(1.0, args[0].estimated_size())
}

/// `list.flatten(depth)`
pub(crate) fn estimate_flatten(args: &[Operand]) -> CallEstimate {
    let depth = match args.get(1) {
        Some(argument) => argument.integer_literal.map_or(f64::MAX, |depth| depth as f64),
        None => 1.0,
    };
    estimate_new_list(depth.max(0.0), args[0].estimated_size())
}

/// `list.slice(start, end)`
pub(crate) fn estimate_slice(args: &[Operand]) -> CallEstimate {
    let literal_at =
        |index: usize| args[index].integer_literal.and_then(|number| u64::try_from(number).ok());
    let start = literal_at(1).unwrap_or(0);
    let end = literal_at(2).unwrap_or(args[0].estimated_size().max);
    estimate_new_list(1.0, Range::exactly(end.saturating_sub(start)))
}

/// `lists.range(n)`
pub(crate) fn estimate_lists_range(args: &[Operand]) -> CallEstimate {
    let count =
        args[0].integer_literal.map_or(u64::MAX, |number| u64::try_from(number).unwrap_or(0));
    estimate_new_list(1.0, Range::exactly(count))
}

/// `list.distinct()` and `list.sort()`, which compare every pair.
pub(crate) fn estimate_pairwise_comparison(args: &[Operand]) -> CallEstimate {
    let keys = args.last().unwrap_or(&args[0]);
    let has_text_keys =
        matches!(keys.list_item_type_and_size(), Some((Type::Text | Type::Bytes, _)));
    let cost_per_pair = if has_text_keys { 2.0 + CHARACTER_COST } else { 2.0 };
    let pair_count = keys.estimated_size().times(keys.estimated_size());
    estimate_new_list(cost_per_pair, pair_count)
}
