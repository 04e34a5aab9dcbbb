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

use crate::eval::{EvalResult, Evaluator};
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
    variable_index_by_name: OnceCell<HashMap<&'a str, usize>>,
    /// Results by index; `None` for a variable whose evaluation has begun.
    results: RefCell<HashMap<usize, Option<EvalResult<'a>>>>,
    budget: RefCell<Budget>,
    /// Levels of the running expressions.
    depth: Cell<usize>,
    /// The variable for which the running expressions are being abandoned.
    postponed_variable: Cell<Option<usize>>,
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
            inputs.push(Value::record(Rc::new(VariablesObject(scope.clone()))));
            Scope {
                inputs,
                variables,
                variable_index_by_name: OnceCell::new(),
                results: RefCell::default(),
                budget: RefCell::new(budget),
                depth: Cell::new(0),
                postponed_variable: Cell::new(None),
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
                Some(index) => self.evaluate_variable(*index),
                None => self.run_program(program),
            };
            if let Some(index) = self.postponed_variable.take() {
                waiting.push(index);
            } else if waiting.pop().is_none() {
                // No variable was waiting, so this is the result of the program itself.
                return result;
            }
        }
    }

    fn read_variable(&self, name: &str) -> Option<EvalResult<'a>> {
        let build_index =
            || self.variables.iter().map(|(name, _)| name.as_str()).zip(0..).collect();
        let index = *self.variable_index_by_name.get_or_init(build_index).get(name)?;
        if let Some(stored) = self.results.borrow().get(&index) {
            // The type checker allows only earlier variables, but `dyn(variables)` has all.
            let cycle_error = || Err(Fault::new(format!("variable {name:?} depends on itself")));
            return Some(stored.clone().unwrap_or_else(cycle_error));
        }
        let depth = self.variables[index].1.as_ref().map_or(0, |program| program.depth);
        if self.depth.get() + depth > MAX_DEPTH {
            self.postponed_variable.set(Some(index));
            // No operator absorbs a limit.
            return Some(Err(Fault::OutOfBudget));
        }
        let result = self.evaluate_variable(index);
        if self.postponed_variable.get().is_some() {
            self.results.borrow_mut().remove(&index);
        }
        Some(result)
    }

    /// Evaluates a variable, and keeps the result unless it is abandoned.
    fn evaluate_variable(&self, index: usize) -> EvalResult<'a> {
        self.results.borrow_mut().insert(index, None);
        let result = match &self.variables[index].1 {
            Ok(program) => self.run_program(program),
            Err(compile_error) => Err(Fault::new(compile_error.as_str())),
        };
        if self.postponed_variable.get().is_none() {
            self.results.borrow_mut().insert(index, Some(result.clone()));
        }
        result
    }

    fn run_program(&self, program: &'a Program) -> EvalResult<'a> {
        let mut evaluator = Evaluator::new(&self.inputs, self.budget.borrow_mut().start_run()?);
        let outer_depth = self.depth.replace(self.depth.get() + program.depth + ENTRY_DEPTH);
        let result = evaluator.eval(&program.node);
        self.depth.set(outer_depth);
        if self.postponed_variable.get().is_some() {
            // The cost is upstream's, which evaluates once.
            evaluator.run.reset_cost_to(0);
        }
        self.budget.borrow_mut().charge_finished_run(&evaluator.run, result)
    }
}

/// The value of `variables`. The scope holds it, so a strong reference would leak both.
struct VariablesObject<'a>(Weak<Scope<'a>>);

impl<'a> Record<'a> for VariablesObject<'a> {
    fn field(&self, name: &str) -> Option<EvalResult<'a>> {
        self.0.upgrade()?.read_variable(name)
    }
}
