//! Evaluates JSONPath templates, and stops if the evaluation needs too much work.
//!
//! Unions, `..` and ranges multiply their results, so a short template can cause exponential work.
//! To prevent this, every visited value and every byte of output is subtracted from one work
//! budget.

use std::borrow::Cow;
use std::cmp::Ordering;

use serde_json::Value;
use skiff_text::json::size;

use super::{Operand, PathStep, Result, TemplatePiece};
use crate::untyped::items;

/// The work for evaluating a JSONPath template is limited. Each byte of the searched JSON document
/// raises the limit by this amount.
const WORK_PER_BYTE: usize = 32;
/// The work for evaluating a JSONPath template is limited. Looking at one JSON value counts this
/// much towards the limit. Writing one byte of output counts as 1.
const VISIT_COST: usize = 8;

/// The state of one JSONPath evaluation: the document and the remaining work budget.
pub(super) struct JsonPathEvaluation<'a> {
    root: &'a Value,
    remaining_work: usize,
}

impl<'a> JsonPathEvaluation<'a> {
    pub(super) fn new(root: &'a Value, work: usize) -> Self {
        Self { root, remaining_work: work + WORK_PER_BYTE * size(root) }
    }

    pub(super) fn consume_evaluation_budget(&mut self, work: usize) -> Result<()> {
        self.remaining_work = self.remaining_work.saturating_sub(work);
        match self.remaining_work {
            0 => {
                Err("the JSONPath visits too many values; use fewer unions, ranges or `..`".into())
            }
            _ => Ok(()),
        }
    }

    pub(super) fn render(
        &mut self,
        pieces: &[TemplatePiece],
        current: &'a Value,
        text: &mut String,
    ) -> Result<()> {
        for piece in pieces {
            match piece {
                TemplatePiece::Text(plain) => {
                    self.consume_evaluation_budget(VISIT_COST + plain.len())?;
                    text.push_str(plain);
                }
                TemplatePiece::Path(steps) => {
                    let found: Vec<_> = self
                        .evaluate_path_for_output(steps, current)?
                        .into_iter()
                        .map(value_as_text)
                        .collect();
                    text.push_str(&found.join(" "));
                }
                TemplatePiece::Range { over, body, ended } => {
                    for item in self
                        .evaluate_path(over, current)?
                        .into_iter()
                        .chain((!ended).then_some(current))
                    {
                        self.render(body, item, text)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the values that the template's paths find. Paths inside a `{range}` are ignored.
    pub(super) fn values_of_all_paths(
        &mut self,
        pieces: &[TemplatePiece],
    ) -> Result<Vec<&'a Value>> {
        let mut found = Vec::new();
        for piece in pieces {
            if let TemplatePiece::Path(steps) = piece {
                found.extend(self.evaluate_path_for_output(steps, self.root)?);
            }
        }
        Ok(found)
    }

    /// Evaluates a path, and subtracts the size of each found value from the work budget.
    fn evaluate_path_for_output(
        &mut self,
        steps: &[PathStep],
        current: &'a Value,
    ) -> Result<Vec<&'a Value>> {
        let found = self.evaluate_path(steps, current)?;
        found.iter().try_for_each(|value| self.consume_evaluation_budget(size(value)))?;
        Ok(found)
    }

    fn evaluate_path(&mut self, steps: &[PathStep], current: &'a Value) -> Result<Vec<&'a Value>> {
        self.consume_evaluation_budget(VISIT_COST)?;
        let mut evaluate_from = |start| {
            steps
                .iter()
                .try_fold(vec![start], |found, step| self.apply_path_step_to_values(step, &found))
        };
        match (evaluate_from(current)?, steps) {
            (found, [PathStep::Root, rest @ ..]) if found.is_empty() => {
                self.evaluate_path(rest, self.root)
            }
            (found, _) => Ok(found),
        }
    }

    fn apply_path_step_to_values(
        &mut self,
        step: &PathStep,
        values: &[&'a Value],
    ) -> Result<Vec<&'a Value>> {
        self.consume_evaluation_budget(VISIT_COST)?;
        let mut found = Vec::new();
        if let PathStep::Union(members) = step {
            // A union such as `['a','b']` combines several selectors. Apply the first selector to
            // all values, then the second selector, and so on. This determines the order of the
            // results.
            for member in members {
                found.extend(self.apply_path_step_to_values(member, values)?);
            }
            return Ok(found);
        }
        for value in values {
            let before = found.len();
            self.apply_path_step_to_one_value(step, value, &mut found)?;
            self.consume_evaluation_budget(VISIT_COST * (found.len() - before).max(1))?;
        }
        Ok(found)
    }

    fn apply_path_step_to_one_value(
        &mut self,
        step: &PathStep,
        value: &'a Value,
        found: &mut Vec<&'a Value>,
    ) -> Result<()> {
        let list = items(value);
        // A negative index counts from the end.
        let position = |index| usize::try_from(index).ok().or(list.len().checked_add_signed(index));
        match step {
            PathStep::Root => found.push(value),
            PathStep::Field(name) => found.extend(self.look_up_field(value, name)?),
            PathStep::Quoted(name, path) => match self.look_up_field(value, name)? {
                None if !path.is_empty() => found.extend(self.evaluate_path(path, value)?),
                field => found.extend(field),
            },
            PathStep::Index(index) => {
                found.extend(position(*index).and_then(|offset| list.get(offset)))
            }
            PathStep::Slice { from, to, stride } => {
                let bounds =
                    from.map_or(Some(0), position).zip(to.map_or(Some(list.len()), position));
                let slice = bounds.and_then(|(from, to)| list.get(from..to.min(list.len())));
                found.extend(slice.unwrap_or_default().iter().step_by(*stride));
            }
            PathStep::All => found.extend(child_values(value)),
            PathStep::Descend => {
                self.consume_evaluation_budget(VISIT_COST)?;
                let has_children = child_values(value).next().is_some();
                if has_children || value.as_str().is_some_and(|text| !text.is_empty()) {
                    found.push(value);
                }
                child_values(value)
                    .try_for_each(|child| self.apply_path_step_to_one_value(step, child, found))?;
            }
            PathStep::Union(_) => found.extend(self.apply_path_step_to_values(step, &[value])?),
            PathStep::Filter(left, comparison) => {
                for item in list {
                    let Some(left) = self.evaluate_operand(left, item)? else { continue };
                    let is_selected = match comparison {
                        None => true,
                        Some((wanted, right)) => {
                            (self.evaluate_operand(right, item)?).is_some_and(|right| {
                                wanted.contains(&compare_filter_operands(left, right))
                            })
                        }
                    };
                    found.extend(is_selected.then_some(item));
                }
            }
        }
        Ok(())
    }

    fn look_up_field(&mut self, value: &'a Value, name: &str) -> Result<Option<&'a Value>> {
        self.consume_evaluation_budget(name.len() / VISIT_COST).map(|()| value.get(name))
    }

    fn evaluate_operand<'o>(
        &mut self,
        operand: &'o Operand,
        item: &'a Value,
    ) -> Result<Option<&'o Value>>
    where
        'a: 'o,
    {
        match operand {
            Operand::Value(value) => {
                self.consume_evaluation_budget(size(value)).map(|()| Some(value))
            }
            Operand::Path(steps) => {
                Ok(self.evaluate_path_for_output(steps, item)?.first().copied())
            }
        }
    }
}

/// Formats a value for output. A string is printed without quotes, and all other values are printed
/// as JSON.
pub(super) fn value_as_text(value: &Value) -> Cow<'_, str> {
    value.as_str().map_or_else(|| value.to_string().into(), Cow::Borrowed)
}

fn child_values(value: &Value) -> impl Iterator<Item = &Value> {
    items(value).iter().chain(value.as_object().into_iter().flat_map(|map| map.values()))
}

fn compare_filter_operands(left: &Value, right: &Value) -> Ordering {
    let integers = left.as_i64().zip(right.as_i64()).map(|(left, right)| left.cmp(&right));
    let numbers = || left.as_f64()?.partial_cmp(&right.as_f64()?);
    integers.or_else(numbers).unwrap_or_else(|| value_as_text(left).cmp(&value_as_text(right)))
}
