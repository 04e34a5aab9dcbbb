//! Limits of one evaluation and of many: cost, work and memory.
//!
//! *Cost* is upstream's model, which documents and users know. It counts some slow
//! operations as cheap, such as comparing two long lists, so a second counter holds an
//! estimate of the *work* in nanoseconds, and a third the *memory*. All are counted
//! before anything is spent, except for decoding a string. Only cost is reported.

use std::cell::Cell;
use std::sync::Arc;

use crate::estimate::{CHARACTER_COST, scale_rounding_up};
use crate::pattern::Pattern;

/// Most that one expression may cost.
pub const CALL_LIMIT: u64 = 1_000_000;
/// Most that all rules of an object, or all expressions of a policy, may cost.
pub const OBJECT_LIMIT: u64 = 10_000_000;
/// Most that all match conditions of a webhook or a policy may cost.
pub const MATCH_CONDITIONS_LIMIT: u64 = 2_500_000;

/// Work of one expression, in estimated nanoseconds.
const WORK_LIMIT: u64 = 50_000_000;
/// Work of one expression for compiling patterns. It has its own limit, so that a first
/// evaluation can do as much else as later ones.
const PATTERN_COMPILE_LIMIT: u64 = 250_000_000;
/// Memory of one expression.
const MEMORY_LIMIT: usize = 8 << 20;
/// Work that a budget has for each unit of cost: a second for an object or a policy.
const WORK_PER_COST: u64 = 100;
/// Memory of all results of one budget. A policy keeps those of its variables.
const RESULTS_MEMORY_LIMIT: usize = 32 << 20;
/// Length of an error's text, which may quote data and is copied for each reader.
const MAX_MESSAGE_BYTES: usize = 1024;
/// Regular expressions that are not literals and are kept compiled during a run.
const MAX_CACHED_PATTERNS: usize = 4;

thread_local! {
    /// Work that the evaluation on this thread has done and not yet counted.
    static UNCOUNTED_WORK: Cell<usize> = const { Cell::new(0) };
}

/// Notes work where no [`Run`] is at hand, as in iterators. The run's next step counts it.
pub(crate) fn record_uncounted_work(nanoseconds: usize) {
    UNCOUNTED_WORK.set(UNCOUNTED_WORK.get().saturating_add(nanoseconds));
}

/// Reasons for which an evaluation has no value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The expression costs too much. Nothing absorbs this one.
    #[error("operation cancelled: actual cost limit exceeded")]
    CostLimit,
    /// The object or policy has used up what all its expressions may cost.
    #[error(
        "validation failed due to running out of cost budget, no further validation rules will be run"
    )]
    OutOfBudget,
    /// A function or operator does not take these types.
    #[error("no such overload")]
    NoSuchOverload,
    /// A field or key is missing.
    #[error("no such key: {0}")]
    NoSuchKey(Box<str>),
    /// Any other error.
    #[error("{0}")]
    Other(Box<str>),
}

impl Fault {
    /// An error with this message.
    pub fn new(message: impl Into<Box<str>>) -> Fault {
        Fault::Other(truncate_message(&message.into()))
    }

    pub(crate) fn no_such_key(key: &str) -> Fault {
        Fault::NoSuchKey(truncate_message(key))
    }

    /// Whether a limit was reached. `||` and `&&` do not absorb these.
    pub fn is_limit(&self) -> bool {
        matches!(self, Fault::CostLimit | Fault::OutOfBudget)
    }
}

fn truncate_message(text: &str) -> Box<str> {
    text[..text.floor_char_boundary(MAX_MESSAGE_BYTES)].into()
}

/// Cost, work and memory that the expressions of one object or policy may still use.
#[derive(Debug, Clone, Copy)]
pub struct Budget {
    cost_left: u64,
    work_left: u64,
    memory_left: usize,
}

impl Budget {
    /// A budget of this cost, such as [`OBJECT_LIMIT`].
    pub fn new(cost: u64) -> Budget {
        let work = cost.max(CALL_LIMIT).saturating_mul(WORK_PER_COST);
        Budget { cost_left: cost, work_left: work, memory_left: RESULTS_MEMORY_LIMIT }
    }

    /// Cost that may still be spent.
    pub fn left(&self) -> u64 {
        self.cost_left
    }

    /// Counts work outside of expressions, in nanoseconds.
    pub fn work(&mut self, nanoseconds: usize) -> Result<(), Fault> {
        self.work_left = self.work_left.saturating_sub(nanoseconds as u64);
        if self.work_left == 0 || self.memory_left == 0 { Err(Fault::OutOfBudget) } else { Ok(()) }
    }

    /// Begins an evaluation.
    pub(crate) fn start_run(&mut self) -> Result<Run, Fault> {
        self.work(50)?;
        Ok(Run::new(self.cost_left.min(CALL_LIMIT)))
    }

    /// Takes away what an evaluation has used.
    pub(crate) fn charge_finished_run<T>(
        &mut self,
        run: &Run,
        result: Result<T, Fault>,
    ) -> Result<T, Fault> {
        self.spend(run.cost);
        // A step beyond the limit was counted, but not done.
        self.work_left =
            self.work_left.saturating_sub(run.work.min(WORK_LIMIT) + run.pattern_compile_work);
        match result {
            Ok(_) => self.memory_left = self.memory_left.saturating_sub(run.memory),
            // The object had less left than an expression may cost.
            Err(Fault::CostLimit) if run.cost_limit < CALL_LIMIT && self.cost_left == 0 => {
                return Err(Fault::OutOfBudget);
            }
            Err(_) => {}
        }
        self.work(0).and(result)
    }

    /// Takes a cost away.
    pub fn spend(&mut self, cost: u64) {
        self.cost_left = self.cost_left.saturating_sub(cost);
    }
}

/// One evaluation and what it has used. Functions charge it before they work.
#[derive(Debug)]
pub struct Run {
    cost: u64,
    cost_limit: u64,
    work: u64,
    pattern_compile_work: u64,
    pub(crate) memory: usize,
    cached_patterns: Vec<(Box<str>, Arc<Pattern>)>,
}

impl Run {
    pub(crate) fn new(cost_limit: u64) -> Run {
        UNCOUNTED_WORK.set(0);
        Run {
            cost: 0,
            cost_limit,
            work: 0,
            pattern_compile_work: 0,
            memory: 0,
            cached_patterns: Vec::new(),
        }
    }

    /// Cost so far.
    pub(crate) fn cost(&self) -> u64 {
        self.cost
    }

    /// Takes back what was charged since the cost was `cost`.
    pub(crate) fn reset_cost_to(&mut self, cost: u64) {
        self.cost = cost;
    }

    /// Counts a cost.
    pub fn charge(&mut self, cost: u64) -> Result<(), Fault> {
        self.cost = self.cost.saturating_add(cost);
        if self.cost > self.cost_limit { Err(Fault::CostLimit) } else { Ok(()) }
    }

    /// Counts work, in nanoseconds.
    pub fn work(&mut self, nanoseconds: usize) -> Result<(), Fault> {
        let new_work = nanoseconds.saturating_add(UNCOUNTED_WORK.take());
        self.work = self.work.saturating_add(new_work as u64);
        if self.work > WORK_LIMIT { Err(Fault::CostLimit) } else { Ok(()) }
    }

    /// Counts the work of compiling a pattern, if its next use does that.
    pub(crate) fn charge_pattern_compilation(&mut self, pattern: &Pattern) -> Result<(), Fault> {
        let total = self.pattern_compile_work.saturating_add(pattern.setup_work() as u64);
        if total > PATTERN_COMPILE_LIMIT {
            return Err(Fault::CostLimit);
        }
        self.pattern_compile_work = total;
        Ok(())
    }

    /// Counts memory that is about to be allocated and filled.
    pub fn allocate(&mut self, bytes: usize) -> Result<(), Fault> {
        self.memory = self.memory.saturating_add(bytes);
        self.work(bytes / 8 + 20)?;
        if self.memory > MEMORY_LIMIT { Err(Fault::CostLimit) } else { Ok(()) }
    }

    /// Number of characters of a text.
    pub fn characters(&mut self, text: &str) -> Result<u64, Fault> {
        self.work(text.len() / 8)?;
        Ok(text.chars().count() as u64)
    }

    /// Charges for reading a text `times` times.
    pub fn read(&mut self, text: &str, times: f64) -> Result<(), Fault> {
        let characters = self.characters(text)?;
        self.charge(scale_rounding_up(characters, CHARACTER_COST * times))
    }

    /// A regular expression that is not a literal.
    pub(crate) fn compile_dynamic_pattern(&mut self, source: &str) -> Result<Arc<Pattern>, Fault> {
        self.work(source.len() / 16)?;
        if let Some((_, pattern)) =
            self.cached_patterns.iter().find(|(cached_source, _)| **cached_source == *source)
        {
            return Ok(Arc::clone(pattern));
        }
        // Compiling takes much longer than applying.
        self.work(50_000 + source.len() * 2_000)?;
        let pattern = Pattern::sized(source).map_err(Fault::new)?;
        self.work(pattern.states() * 1_000)?;
        self.charge_pattern_compilation(&pattern)?;
        let pattern = pattern.into_compiled().map_err(Fault::new)?;
        if self.cached_patterns.len() == MAX_CACHED_PATTERNS {
            self.cached_patterns.remove(0);
        }
        let pattern = Arc::new(pattern);
        self.cached_patterns.push((source.into(), Arc::clone(&pattern)));
        Ok(pattern)
    }
}
