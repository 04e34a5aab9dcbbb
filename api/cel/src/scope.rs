//! Expressions that read each other: the `variables` of a policy.
//!
//! A variable is evaluated when it is first read, inside the evaluation that reads it. A
//! long chain of them would overflow the stack, so the levels of all running expressions
//! are counted. At the limit they are abandoned: the wanted variable is evaluated on an
//! empty stack, and they start again and find its value. Expressions have no effects, so
//! only the repeated work shows, and the budget limits that.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashMap;
use std::rc::{Rc, Weak};

use crate::eval::{Evaluated, Evaluator};
use crate::program::Program;
use crate::run::{Budget, Fault};
use crate::value::{Record, Value};

/// Levels of all running expressions together.
const MAX_DEPTH: usize = 128;

/// Stack for the step from an expression into a variable, in levels.
const ENTRY_DEPTH: usize = 4;

/// Inputs, variables and one budget for many expressions.
pub struct Scope<'a> {
    inputs: Vec<Value<'a>>,
    variables: &'a [(String, Result<Program, String>)],
    by_name: OnceCell<HashMap<&'a str, usize>>,
    /// Results by index; `None` for a variable whose evaluation has begun.
    results: RefCell<HashMap<usize, Option<Evaluated<'a>>>>,
    budget: RefCell<Budget>,
    /// Levels of the running expressions.
    depth: Cell<usize>,
    /// The variable for which the running expressions are being abandoned.
    wanted: Cell<Option<usize>>,
}

impl<'a> Scope<'a> {
    /// A scope for programs whose last input, behind `inputs`, is an object with the
    /// `variables` as fields.
    pub fn new(
        mut inputs: Vec<Value<'a>>,
        variables: &'a [(String, Result<Program, String>)],
        budget: Budget,
    ) -> Rc<Self> {
        Rc::new_cyclic(|scope| {
            inputs.push(Value::record(Rc::new(Fields(scope.clone()))));
            Scope {
                inputs,
                variables,
                by_name: OnceCell::new(),
                results: RefCell::default(),
                budget: RefCell::new(budget),
                depth: Cell::new(0),
                wanted: Cell::new(None),
            }
        })
    }

    /// The rest of the budget.
    pub fn budget(&self) -> Budget {
        *self.budget.borrow()
    }

    /// Evaluates an expression and the variables that it reads.
    pub fn evaluate(&self, program: &'a Program) -> Result<Value<'a>, Fault> {
        // Each of these variables waits for the next.
        let mut waiting = Vec::new();
        loop {
            let result = match waiting.last() {
                Some(index) => self.compute(*index),
                None => self.run(program),
            };
            match self.wanted.take() {
                Some(index) => waiting.push(index),
                None if waiting.pop().is_none() => return result,
                None => {}
            }
        }
    }

    fn read(&self, name: &str) -> Option<Evaluated<'a>> {
        let names = || self.variables.iter().map(|(name, _)| name.as_str()).zip(0..).collect();
        let index = *self.by_name.get_or_init(names).get(name)?;
        if let Some(known) = self.results.borrow().get(&index) {
            // The type checker allows only earlier variables, but `dyn(variables)` has all.
            let circle = || Err(Fault::new(format!("variable {name:?} depends on itself")));
            return Some(known.clone().unwrap_or_else(circle));
        }
        let depth = self.variables[index].1.as_ref().map_or(0, |program| program.depth);
        if self.depth.get() + depth > MAX_DEPTH {
            self.wanted.set(Some(index));
            // No operator absorbs a limit.
            return Some(Err(Fault::OutOfBudget));
        }
        let result = self.compute(index);
        if self.wanted.get().is_some() {
            self.results.borrow_mut().remove(&index);
        }
        Some(result)
    }

    /// Evaluates a variable, and keeps the result unless it is abandoned.
    fn compute(&self, index: usize) -> Evaluated<'a> {
        self.results.borrow_mut().insert(index, None);
        let result = match &self.variables[index].1 {
            Ok(program) => self.run(program),
            Err(why) => Err(Fault::new(why.as_str())),
        };
        if self.wanted.get().is_none() {
            self.results.borrow_mut().insert(index, Some(result.clone()));
        }
        result
    }

    fn run(&self, program: &'a Program) -> Evaluated<'a> {
        let mut evaluator = Evaluator::new(&self.inputs, self.budget.borrow_mut().begin()?);
        let outer = self.depth.replace(self.depth.get() + program.depth + ENTRY_DEPTH);
        let result = evaluator.eval(&program.node);
        self.depth.set(outer);
        if self.wanted.get().is_some() {
            // The cost is upstream's, which evaluates once.
            evaluator.run.refund_to(0);
        }
        self.budget.borrow_mut().settle(&evaluator.run, result)
    }
}

/// The value of `variables`. The scope holds it, so a strong reference would leak both.
struct Fields<'a>(Weak<Scope<'a>>);

impl<'a> Record<'a> for Fields<'a> {
    fn field(&self, name: &str) -> Option<Evaluated<'a>> {
        self.0.upgrade()?.read(name)
    }
}
