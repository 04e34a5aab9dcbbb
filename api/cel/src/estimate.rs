//! Cost estimates of expressions that have not run, as ranges.
//!
//! Kubernetes refuses a custom resource definition whose rules may become too
//! expensive, so the figures are upstream's: what is refused there is refused here.

use std::sync::Arc;

use crate::types::{Decl, Type};

/// Cost of reading a variable or a field.
pub(crate) const SELECT: u64 = 1;
/// Cost of a list that is not constant.
pub(crate) const LIST: u64 = 10;
/// Cost of a map that is not constant.
pub(crate) const MAP: u64 = 30;
/// Cost of a message such as `Object{}`.
pub(crate) const MESSAGE: u64 = 40;
/// Cost of reading one character.
pub(crate) const CHARACTER: f64 = 0.1;
/// Cost of one character of a regular expression, per text it is applied to.
pub(crate) const PATTERN_CHARACTER: f64 = 0.25;

/// From the least to the most; costs and sizes alike.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Range {
    /// The least.
    pub min: u64,
    /// The most; `u64::MAX` if there is no bound.
    pub max: u64,
}

/// `number * factor`, rounded up.
pub(crate) fn scaled(number: u64, factor: f64) -> u64 {
    // The cast saturates.
    (number as f64 * factor).ceil() as u64
}

impl Range {
    /// A size that nothing is known of.
    pub(crate) const UNKNOWN: Range = Range { min: 0, max: u64::MAX };

    pub(crate) const fn of(exact: u64) -> Range {
        Range { min: exact, max: exact }
    }

    pub(crate) fn plus(self, other: Range) -> Range {
        Range { min: self.min.saturating_add(other.min), max: self.max.saturating_add(other.max) }
    }

    pub(crate) fn times(self, other: Range) -> Range {
        Range { min: self.min.saturating_mul(other.min), max: self.max.saturating_mul(other.max) }
    }

    /// Every value multiplied by `factor`, rounded up.
    pub(crate) fn scaled(self, factor: f64) -> Range {
        Range { min: scaled(self.min, factor), max: scaled(self.max, factor) }
    }

    /// The least range that covers both.
    pub(crate) fn or(self, other: Range) -> Range {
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
    pub(crate) integer: Option<i64>,
}

impl Operand {
    pub(crate) fn size(&self) -> Range {
        self.size.unwrap_or(Range::UNKNOWN)
    }

    pub(crate) fn is_text(&self) -> bool {
        matches!(self.ty, Type::Text)
    }

    /// Type and size of a list's items.
    fn item(&self) -> Option<(Type, Range)> {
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
    pub(crate) fn or(self, other: CallEstimate) -> CallEstimate {
        let size = match (self.size, other.size) {
            (Some(a), Some(b)) => Some(a.or(b)),
            (a, b) => a.or(b),
        };
        CallEstimate { cost: self.cost.or(other.cost), size }
    }
}

/// Estimates a call from its arguments; a method's receiver comes first.
pub type Estimate = fn(&[Operand]) -> CallEstimate;

fn cost(cost: Range) -> CallEstimate {
    CallEstimate { cost, size: None }
}

/// One unit, whatever the arguments are.
pub fn unit(_: &[Operand]) -> CallEstimate {
    cost(Range::of(1))
}

/// An authorization check: an expression can afford two.
pub fn authorization_check(_: &[Operand]) -> CallEstimate {
    cost(Range::of(350_000))
}

/// Reads the receiver once and returns a text that is no longer.
pub(crate) fn text_to_text(args: &[Operand]) -> CallEstimate {
    CallEstimate { cost: args[0].size().scaled(CHARACTER), size: Some(args[0].size()) }
}

/// Reads the receiver, and returns something of unknown size.
pub(crate) fn reads_receiver(args: &[Operand]) -> CallEstimate {
    cost(args[0].size().scaled(CHARACTER))
}

/// Reads the second argument, such as the prefix that `startsWith` looks for.
pub(crate) fn reads_argument(args: &[Operand]) -> CallEstimate {
    cost(args[1].size().scaled(CHARACTER))
}

/// `a.contains(b)`
pub(crate) fn contains(args: &[Operand]) -> CallEstimate {
    cost(args[0].size().scaled(CHARACTER).times(args[1].size().scaled(CHARACTER)))
}

fn pattern_cost(text: Range, pattern: Range) -> Range {
    text.plus(Range::of(1)).scaled(CHARACTER).times(pattern.scaled(PATTERN_CHARACTER))
}

/// `text.matches(pattern)`
pub(crate) fn matches(args: &[Operand]) -> CallEstimate {
    cost(pattern_cost(args[0].size(), args[1].size()))
}

/// `text.find(pattern)` and `text.findAll(pattern)`
pub(crate) fn find(args: &[Operand]) -> CallEstimate {
    let size = Range { min: 0, max: args[0].size().max };
    CallEstimate { size: Some(size), ..matches(args) }
}

/// `format.validate(text)`, as a regular expression of 128 characters.
pub fn named_format(args: &[Operand]) -> CallEstimate {
    cost(args[1].size().scaled(CHARACTER).scaled(128.0 * PATTERN_CHARACTER))
}

/// A label or field selector in the second argument.
pub fn selector(args: &[Operand]) -> CallEstimate {
    let requirements = args[1].size().scaled(0.5).scaled((LIST + MESSAGE) as f64);
    cost(Range::of(LIST).plus(args[1].size().scaled(CHARACTER)).plus(requirements))
}

/// Compares the elements of the receiver one by one, or reads a text.
pub(crate) fn each_element(args: &[Operand]) -> CallEstimate {
    let Some((ty, size)) = args[0].item() else { return reads_receiver(args) };
    let mut each = Range::of(1);
    if matches!(ty, Type::Text | Type::Bytes) {
        each = each.plus(size.scaled(CHARACTER));
    }
    cost(args[0].size().times(each))
}

/// `text.replace(old, new)`
pub(crate) fn replace(args: &[Operand]) -> CallEstimate {
    let text = args[0].size();
    let old = args[1].size();
    let new = args[2].size();
    // Replacing nothing puts the new text around each character. Otherwise the most
    // comes of replacing the shortest text by the longest.
    let bound = |text: u64, old: u64, new: u64, shrinks: bool| {
        if old == 0 {
            text.saturating_add(1).saturating_mul(new).saturating_add(text)
        } else if shrinks {
            text
        } else {
            scaled(text, 1.0 / old as f64).saturating_mul(new)
        }
    };
    let size = Range {
        min: bound(text.min, old.max, new.min, old.max <= new.min),
        max: bound(text.max, old.min, new.max, new.max <= old.min),
    };
    CallEstimate { cost: text.scaled(2.0 * CHARACTER), size: Some(size) }
}

/// `text.split(separator)`
pub(crate) fn split(args: &[Operand]) -> CallEstimate {
    let limit = args.get(2).and_then(|limit| u64::try_from(limit.integer?).ok());
    let size = Range { min: 0, max: limit.unwrap_or(args[0].size().max) };
    CallEstimate { cost: args[0].size().scaled(2.0 * CHARACTER), size: Some(size) }
}

/// `list.join(separator)`
pub(crate) fn join(args: &[Operand]) -> CallEstimate {
    let count = args[0].size();
    let mut size = count.times(args[0].item().map_or(Range::UNKNOWN, |(_, size)| size));
    if let Some(separator) = args.get(1) {
        let gaps = Range { min: count.min.saturating_sub(1), max: count.max.saturating_sub(1) };
        size = size.plus(separator.size().times(gaps));
    }
    CallEstimate { cost: size.scaled(CHARACTER), size: Some(size) }
}

/// `bytes(text)`: a character takes up to four bytes.
pub(crate) fn to_bytes(args: &[Operand]) -> CallEstimate {
    let size = args[0].size();
    let bytes = Range { min: size.min, max: size.max.saturating_mul(4) };
    CallEstimate { cost: size.scaled(CHARACTER), size: Some(bytes) }
}

/// `string(bytes)`
pub(crate) fn from_bytes(args: &[Operand]) -> CallEstimate {
    let size = args[0].size();
    CallEstimate {
        cost: size.scaled(CHARACTER),
        size: Some(Range { min: size.min / 4, max: size.max }),
    }
}

pub(crate) fn in_list(args: &[Operand]) -> CallEstimate {
    cost(args[1].size())
}

/// `a + b` of texts or bytes.
pub(crate) fn concatenate(args: &[Operand]) -> CallEstimate {
    let size = args[0].size().plus(args[1].size());
    CallEstimate { cost: size.scaled(CHARACTER), size: Some(size) }
}

/// `a + b` of lists, which upstream does not copy.
pub(crate) fn concatenate_lists(args: &[Operand]) -> CallEstimate {
    CallEstimate { cost: Range::of(1), size: Some(args[0].size().plus(args[1].size())) }
}

/// `a == b` and `a < b` of any size.
pub(crate) fn compare(args: &[Operand]) -> CallEstimate {
    if matches!(args[0].ty, Type::Opaque(_)) {
        return unit(args);
    }
    let max = args[0].size().max.min(args[1].size().max);
    cost(Range { min: u64::from(max > 0), max }.scaled(CHARACTER))
}

/// `sets.contains(a, b)` and `sets.intersects(a, b)`
pub(crate) fn compare_sets(args: &[Operand]) -> CallEstimate {
    cost(args[0].size().times(args[1].size()).plus(Range::of(1)))
}

/// `sets.equivalent(a, b)`
pub(crate) fn compare_sets_twice(args: &[Operand]) -> CallEstimate {
    cost(args[0].size().times(args[1].size()).scaled(2.0).plus(Range::of(1)))
}

fn new_list(factor: f64, size: Range) -> CallEstimate {
    CallEstimate { cost: size.scaled(factor).plus(Range::of(1 + LIST)), size: Some(size) }
}

/// `list.reverse()`
pub(crate) fn copy_list(args: &[Operand]) -> CallEstimate {
    new_list(1.0, args[0].size())
}

/// `list.flatten(depth)`
pub(crate) fn flatten(args: &[Operand]) -> CallEstimate {
    let depth = args.get(1).map_or(1.0, |depth| depth.integer.map_or(f64::MAX, |it| it as f64));
    new_list(depth.max(0.0), args[0].size())
}

/// `list.slice(start, end)`
pub(crate) fn slice(args: &[Operand]) -> CallEstimate {
    let literal = |index: usize| args[index].integer.and_then(|it| u64::try_from(it).ok());
    let end = literal(2).unwrap_or(args[0].size().max);
    new_list(1.0, Range::of(end.saturating_sub(literal(1).unwrap_or(0))))
}

/// `lists.range(n)`
pub(crate) fn range(args: &[Operand]) -> CallEstimate {
    let count = args[0].integer.map_or(u64::MAX, |it| u64::try_from(it).unwrap_or(0));
    new_list(1.0, Range::of(count))
}

/// `list.distinct()` and `list.sort()`, which compare every pair.
pub(crate) fn compare_pairs(args: &[Operand]) -> CallEstimate {
    let keys = args.last().unwrap_or(&args[0]);
    let texts = matches!(keys.item(), Some((Type::Text | Type::Bytes, _)));
    new_list(if texts { 2.0 + CHARACTER } else { 2.0 }, keys.size().times(keys.size()))
}
