//! Limits the cost, work and memory of one evaluation, and of many evaluations together.
//!
//! *Cost* follows the model of Kubernetes, which is documented and which users know. That model
//! counts some slow operations as cheap, such as comparing two long lists. Skiff therefore has two
//! more counters: *work* is the estimated CPU time in nanoseconds, and *memory* is the number of
//! allocated bytes.
//!
//! Each operation is counted before it is done. The only exception is the decoding of a string.
//! Only the cost is reported to users.

use std::cell::Cell;
use std::sync::Arc;

use crate::estimate::{CHARACTER_COST, scale_rounding_up};
use crate::pattern::{Pattern, PatternError};

/// The maximum cost of one evaluation of an expression.
pub const CALL_LIMIT: u64 = 1_000_000;
/// The maximum total cost of all validation rules of one object, or of all expressions of one
/// policy.
pub const OBJECT_LIMIT: u64 = 10_000_000;
/// The maximum total cost of all match conditions of one webhook or policy.
pub const MATCH_CONDITIONS_LIMIT: u64 = 2_500_000;

/// The maximum work of one evaluation. Work is the estimated CPU time in nanoseconds.
const WORK_LIMIT: u64 = 50_000_000;
/// The CPU time limit for compiling regular expressions in one CEL evaluation, in nanoseconds. The
/// time is estimated, not measured.
///
/// Usually only the first evaluation has to compile the regular expressions. This time does not
/// count towards `WORK_LIMIT`. So the first evaluation has as much time for everything else as
/// later ones.
const PATTERN_COMPILE_LIMIT: u64 = 250_000_000;
/// The maximum memory of one evaluation, in bytes.
const MEMORY_LIMIT: usize = 8 << 20;
/// The nanoseconds of CPU time allowed for each of Kubernetes' abstract CEL cost units. This factor
/// converts a cost limit into a time limit. With it, all expressions of one object or policy
/// together get one second.
const WORK_PER_COST: u64 = 100;
/// The maximum total memory, in bytes, for the results of all CEL expressions of one object or
/// policy. The limit is needed because an admission policy stores results in its variables, so they
/// stay in memory.
const RESULTS_MEMORY_LIMIT: usize = 32 << 20;
/// The maximum length of an error message, in bytes. A message may quote large input data. It is
/// also copied for each expression that reads a failed variable.
const MAX_MESSAGE_BYTES: usize = 1024;
/// A CEL expression can build regular expressions at run time. One evaluation caches at most this
/// many of them in compiled form. Regular expressions that are written as string literals do not
/// use this cache.
const MAX_CACHED_PATTERNS: usize = 4;

thread_local! {
    /// The estimated CPU time that this thread's CEL evaluation has used but not yet counted, in
    /// nanoseconds. The next call of `Run::work` adds this time to the total, and checks the time
    /// limit.
    static UNCOUNTED_WORK: Cell<usize> = const { Cell::new(0) };
}

/// Records CPU time that the current CEL evaluation has used. Some code, such as an iterator, needs
/// this because it cannot reach the counters in the [`Run`]. The next step of the evaluation adds
/// this time to its total, and checks the time limit.
pub(crate) fn record_uncounted_work(nanoseconds: usize) {
    UNCOUNTED_WORK.set(UNCOUNTED_WORK.get().saturating_add(nanoseconds));
}

/// The reasons why the evaluation of an expression can fail.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The expression has exceeded its limit of cost, work or memory. Unlike most errors, this
    /// error is not ignored by `||` and `&&`.
    #[error("operation cancelled: actual cost limit exceeded")]
    CostLimit,
    /// The expressions of one object or policy have used up their shared budget.
    #[error(
        "validation failed due to running out of cost budget, no further validation rules will be \
         run"
    )]
    OutOfBudget,
    /// A function or operator was called with arguments of types that it does not accept.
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
    /// Creates an error with this message. A long message is truncated.
    pub fn new(message: impl Into<Box<str>>) -> Fault {
        Fault::Other(truncate_message(&message.into()))
    }

    pub(crate) fn no_such_key(key: &str) -> Fault {
        Fault::NoSuchKey(truncate_message(key))
    }

    /// Whether the error means that a limit was reached. The operators `||` and `&&` can ignore
    /// other errors in their operands, but never such an error.
    pub(crate) fn is_limit(&self) -> bool {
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
    /// Creates a budget that allows this total cost, such as [`OBJECT_LIMIT`].
    pub fn new(cost: u64) -> Budget {
        let work = cost.max(CALL_LIMIT).saturating_mul(WORK_PER_COST);
        Budget { cost_left: cost, work_left: work, memory_left: RESULTS_MEMORY_LIMIT }
    }

    /// Returns the cost that is left for the remaining expressions of the object or policy, in
    /// Kubernetes' CEL cost units.
    pub fn left(&self) -> u64 {
        self.cost_left
    }

    /// Subtracts CPU time from the allowance that all CEL expressions of one object or policy
    /// share. This is for time that the caller spends before or after it evaluates an expression.
    /// Fails if no time or no memory is left.
    pub fn work(&mut self, nanoseconds: usize) -> Result<(), Fault> {
        self.work_left = self.work_left.saturating_sub(nanoseconds as u64);
        if self.work_left == 0 || self.memory_left == 0 { Err(Fault::OutOfBudget) } else { Ok(()) }
    }

    /// Starts the evaluation of one CEL expression, and returns its counters. The evaluation's cost
    /// limit is the lower of `CALL_LIMIT` and this budget's remaining cost.
    pub(crate) fn start_evaluation(&mut self) -> Result<Run, Fault> {
        self.work(50)?;
        Ok(Run::new(self.cost_left.min(CALL_LIMIT)))
    }

    /// Subtracts the usage of a finished CEL evaluation from this budget. The usage consists of
    /// Kubernetes' abstract cost units, CPU time and memory. Returns the evaluation's `result`, or
    /// `Fault::OutOfBudget` if the budget has run out.
    pub(crate) fn subtract_evaluation_usage<T>(
        &mut self,
        run: &Run,
        result: Result<T, Fault>,
    ) -> Result<T, Fault> {
        self.spend(run.cost);
        // Subtract the CPU time that the evaluation has used. `run.work` can exceed `WORK_LIMIT`,
        // because a step adds its estimated time before it starts. The step that exceeds the limit
        // never starts, so use at most `WORK_LIMIT` of this time.
        self.work_left =
            self.work_left.saturating_sub(run.work.min(WORK_LIMIT) + run.pattern_compile_work);
        match result {
            Ok(_) => self.memory_left = self.memory_left.saturating_sub(run.memory),
            // All expressions of one object or policy share a cost budget. This expression got a
            // lower cost limit than usual, because little of the budget was left. Report that the
            // shared budget has run out, not that this expression is too expensive.
            Err(Fault::CostLimit) if run.cost_limit < CALL_LIMIT && self.cost_left == 0 => {
                return Err(Fault::OutOfBudget);
            }
            Err(_) => {}
        }
        self.work(0).and(result)
    }

    /// Subtracts `cost` from the remaining cost for the CEL expressions of one object or policy.
    pub(crate) fn spend(&mut self, cost: u64) {
        self.cost_left = self.cost_left.saturating_sub(cost);
    }
}

/// Counts what one evaluation (one *run*) of a CEL expression has used. `cost` is in Kubernetes'
/// abstract units. `work` is the estimated CPU time in nanoseconds. `memory` is in bytes. A CEL
/// function must add to these counters before it computes its result.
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

    /// Returns the cost that the evaluation has used so far.
    pub(crate) fn cost(&self) -> u64 {
        self.cost
    }

    /// Resets the cost counter to the earlier value `cost`, which undoes all charges since then.
    pub(crate) fn reset_cost_to(&mut self, cost: u64) {
        self.cost = cost;
    }

    /// Adds to the evaluation's cost. Fails if the total exceeds the cost limit.
    pub fn charge(&mut self, cost: u64) -> Result<(), Fault> {
        self.cost = self.cost.saturating_add(cost);
        if self.cost > self.cost_limit { Err(Fault::CostLimit) } else { Ok(()) }
    }

    /// Adds estimated CPU time to the evaluation's work. Fails if the total exceeds the work limit.
    pub fn work(&mut self, nanoseconds: usize) -> Result<(), Fault> {
        let new_work = nanoseconds.saturating_add(UNCOUNTED_WORK.take());
        self.work = self.work.saturating_add(new_work as u64);
        if self.work > WORK_LIMIT { Err(Fault::CostLimit) } else { Ok(()) }
    }

    /// Counts the time that it takes to compile `pattern`, unless the pattern is already compiled.
    pub(crate) fn record_regex_compile_time(&mut self, pattern: &Pattern) -> Result<(), Fault> {
        let total = self.pattern_compile_work.saturating_add(pattern.setup_work() as u64);
        if total > PATTERN_COMPILE_LIMIT {
            return Err(Fault::CostLimit);
        }
        self.pattern_compile_work = total;
        Ok(())
    }

    /// Counts memory that the caller is about to allocate, and the work of filling it. Fails if a
    /// limit is exceeded.
    pub fn allocate(&mut self, bytes: usize) -> Result<(), Fault> {
        self.memory = self.memory.saturating_add(bytes);
        self.work(bytes / 8 + 20)?;
        if self.memory > MEMORY_LIMIT { Err(Fault::CostLimit) } else { Ok(()) }
    }

    /// Returns the number of characters in `text`, and records the work of counting them.
    pub fn characters(&mut self, text: &str) -> Result<u64, Fault> {
        self.work(text.len() / 8)?;
        Ok(text.chars().count() as u64)
    }

    /// Records that a CEL function reads `text` the given number of `times`. Each character that is
    /// read adds to the cost of the evaluation, which Kubernetes limits. Fails if a limit is
    /// exceeded.
    pub fn read(&mut self, text: &str, times: f64) -> Result<(), Fault> {
        let characters = self.characters(text)?;
        self.charge(scale_rounding_up(characters, CHARACTER_COST * times))
    }

    /// Compiles a regular expression that is known only at run time. The estimated CPU time for
    /// compiling counts towards the time limits of the CEL evaluation. The last few compiled
    /// patterns are cached for the rest of the evaluation.
    pub(crate) fn compile_dynamic_pattern(&mut self, source: &str) -> Result<Arc<Pattern>, Fault> {
        self.work(source.len() / 16)?;
        if let Some((_, pattern)) =
            self.cached_patterns.iter().find(|(cached_source, _)| **cached_source == *source)
        {
            return Ok(Arc::clone(pattern));
        }
        // Compiling a pattern takes much longer than searching with it.
        self.work(50_000 + source.len() * 2_000)?;
        let invalid = |error: PatternError| Fault::new(error.to_string());
        let pattern = Pattern::sized(source).map_err(invalid)?;
        self.work(pattern.states() * 1_000)?;
        self.record_regex_compile_time(&pattern)?;
        let pattern = pattern.into_compiled().map_err(invalid)?;
        if self.cached_patterns.len() == MAX_CACHED_PATTERNS {
            self.cached_patterns.remove(0);
        }
        let pattern = Arc::new(pattern);
        self.cached_patterns.push((source.into(), Arc::clone(&pattern)));
        Ok(pattern)
    }
}
