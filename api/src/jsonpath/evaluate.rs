//! Evaluates JSONPath templates within a limit of work.
//!
//! Unions, `..` and ranges multiply their results, so a short template can ask for exponential
//! work. Every visited value and every byte of output counts against one limit.

use std::borrow::Cow;
use std::cmp::Ordering;

use serde_json::Value;
use skiff_json::size;

use super::{Operand, Piece, Result, Step};
use crate::untyped::items;

/// Work that each byte of the document allows.
const WORK_PER_BYTE: usize = 32;
/// Work for one visited value, in bytes of output.
const VISIT: usize = 8;

/// A document, and the work that is left for it.
pub(super) struct Evaluation<'a> {
    root: &'a Value,
    work: usize,
}

impl<'a> Evaluation<'a> {
    pub(super) fn new(root: &'a Value, work: usize) -> Self {
        Self { root, work: work + WORK_PER_BYTE * size(root) }
    }

    pub(super) fn spend(&mut self, work: usize) -> Result<()> {
        self.work = self.work.saturating_sub(work);
        match self.work {
            0 => {
                Err("the JSONPath visits too many values; use fewer unions, ranges or `..`".into())
            }
            _ => Ok(()),
        }
    }

    pub(super) fn render(
        &mut self,
        pieces: &[Piece],
        current: &'a Value,
        text: &mut String,
    ) -> Result<()> {
        for piece in pieces {
            match piece {
                Piece::Text(plain) => {
                    self.spend(VISIT + plain.len())?;
                    text.push_str(plain);
                }
                Piece::Path(steps) => {
                    let found: Vec<_> =
                        self.output(steps, current)?.into_iter().map(show).collect();
                    text.push_str(&found.join(" "));
                }
                Piece::Range { over, body, ended } => {
                    for item in
                        self.walk(over, current)?.into_iter().chain((!ended).then_some(current))
                    {
                        self.render(body, item, text)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// The values of all paths outside of ranges.
    pub(super) fn all(&mut self, pieces: &[Piece]) -> Result<Vec<&'a Value>> {
        let mut found = Vec::new();
        for piece in pieces {
            if let Piece::Path(steps) = piece {
                found.extend(self.output(steps, self.root)?);
            }
        }
        Ok(found)
    }

    /// The values of a path, paid for by their size.
    fn output(&mut self, steps: &[Step], current: &'a Value) -> Result<Vec<&'a Value>> {
        let found = self.walk(steps, current)?;
        found.iter().try_for_each(|value| self.spend(size(value)))?;
        Ok(found)
    }

    fn walk(&mut self, steps: &[Step], current: &'a Value) -> Result<Vec<&'a Value>> {
        self.spend(VISIT)?;
        let mut from =
            |start| steps.iter().try_fold(vec![start], |found, step| self.step(step, &found));
        match (from(current)?, steps) {
            (found, [Step::Root, rest @ ..]) if found.is_empty() => self.walk(rest, self.root),
            (found, _) => Ok(found),
        }
    }

    fn step(&mut self, step: &Step, values: &[&'a Value]) -> Result<Vec<&'a Value>> {
        self.spend(VISIT)?;
        let mut found = Vec::new();
        if let Step::Union(members) = step {
            // The results are ordered by member first.
            for member in members {
                found.extend(self.step(member, values)?);
            }
            return Ok(found);
        }
        for value in values {
            let before = found.len();
            self.take(step, value, &mut found)?;
            self.spend(VISIT * (found.len() - before).max(1))?;
        }
        Ok(found)
    }

    fn take(&mut self, step: &Step, value: &'a Value, found: &mut Vec<&'a Value>) -> Result<()> {
        let list = items(value);
        // A negative index counts from the end.
        let position = |index| usize::try_from(index).ok().or(list.len().checked_add_signed(index));
        match step {
            Step::Root => found.push(value),
            Step::Field(name) => found.extend(self.field(value, name)?),
            Step::Quoted(name, path) => match self.field(value, name)? {
                None if !path.is_empty() => found.extend(self.walk(path, value)?),
                field => found.extend(field),
            },
            Step::Index(index) => found.extend(position(*index).and_then(|at| list.get(at))),
            Step::Slice { from, to, stride } => {
                let bounds =
                    from.map_or(Some(0), position).zip(to.map_or(Some(list.len()), position));
                let slice = bounds.and_then(|(from, to)| list.get(from..to.min(list.len())));
                found.extend(slice.unwrap_or_default().iter().step_by(*stride));
            }
            Step::All => found.extend(children(value)),
            Step::Descend => {
                self.spend(VISIT)?;
                if children(value).next().is_some()
                    || value.as_str().is_some_and(|it| !it.is_empty())
                {
                    found.push(value);
                }
                children(value).try_for_each(|child| self.take(step, child, found))?;
            }
            Step::Union(_) => found.extend(self.step(step, &[value])?),
            Step::Filter(left, comparison) => {
                for item in list {
                    let Some(left) = self.operand(left, item)? else { continue };
                    let holds = match comparison {
                        None => true,
                        Some((wanted, right)) => (self.operand(right, item)?)
                            .is_some_and(|right| wanted.contains(&compare(left, right))),
                    };
                    found.extend(holds.then_some(item));
                }
            }
        }
        Ok(())
    }

    fn field(&mut self, value: &'a Value, name: &str) -> Result<Option<&'a Value>> {
        self.spend(name.len() / VISIT).map(|()| value.get(name))
    }

    fn operand<'o>(&mut self, operand: &'o Operand, item: &'a Value) -> Result<Option<&'o Value>>
    where
        'a: 'o,
    {
        match operand {
            Operand::Value(value) => self.spend(size(value)).map(|()| Some(value)),
            Operand::Path(steps) => Ok(self.output(steps, item)?.first().copied()),
        }
    }
}

/// Text without quotes, and other values as JSON.
pub(super) fn show(value: &Value) -> Cow<'_, str> {
    value.as_str().map_or_else(|| value.to_string().into(), Cow::Borrowed)
}

fn children(value: &Value) -> impl Iterator<Item = &Value> {
    items(value).iter().chain(value.as_object().into_iter().flat_map(|map| map.values()))
}

fn compare(left: &Value, right: &Value) -> Ordering {
    let integers = left.as_i64().zip(right.as_i64()).map(|(left, right)| left.cmp(&right));
    let numbers = || left.as_f64()?.partial_cmp(&right.as_f64()?);
    integers.or_else(numbers).unwrap_or_else(|| show(left).cmp(&show(right)))
}
