//! Evaluates the `variables` of a policy, which are expressions that can read each other.
//!
//! A variable is evaluated when it is first read, inside the evaluation that reads it. A long chain
//! of variables would overflow the stack, so the scope adds up the depths of all running
//! expressions.
//!
//! If reading a variable would exceed the depth limit, the scope abandons the running expressions
//! and evaluates that variable on an empty stack. Then the abandoned expressions start again, and
//! find the variable's stored value. This is safe because expressions have no side effects. The
//! only drawback is the repeated work, which the budget limits.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashMap;
use std::rc::{Rc, Weak};

use crate::eval::{EvalResult, Evaluator};
use crate::program::Program;
use crate::run::{Budget, Fault};
use crate::value::{Record, Value};

/// The limit for the total depth of all expressions that are running inside each other.
const MAX_DEPTH: usize = 128;

/// The extra depth that is counted for each running expression. It stands for the stack space of
/// the calls that lead from one expression into the evaluation of a variable.
const ENTRY_DEPTH: usize = 4;

/// The inputs, variables and budget that several expressions share.
pub struct Scope<'a> {
    inputs: Vec<Value<'a>>,
    variables: &'a [(String, Result<Program, String>)],
    variable_index_by_name: OnceCell<HashMap<&'a str, usize>>,
    /// The results of the variables, by each variable's index. `None` means that the variable's
    /// evaluation has started but has not finished.
    results: RefCell<HashMap<usize, Option<EvalResult<'a>>>>,
    budget: RefCell<Budget>,
    /// The total depth of the expressions that are currently running.
    depth: Cell<usize>,
    /// The index of a variable that could not be read, because the stack was too deep. While this
    /// is set, the running expressions are being abandoned, so that the variable can be evaluated
    /// first.
    postponed_variable: Cell<Option<usize>>,
}

impl<'a> Scope<'a> {
    /// Creates a scope. A program that runs in the scope gets the `inputs`, followed by one more
    /// input: an object whose fields are the `variables`.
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

    /// Returns the part of the budget that has not been spent yet.
    pub fn budget(&self) -> Budget {
        *self.budget.borrow()
    }

    /// Evaluates an expression and the variables that it reads.
    pub fn evaluate(&self, program: &'a Program) -> Result<Value<'a>, Fault> {
        // A stack of postponed variables. Each variable needs the value of the variable above it,
        // so the top one is evaluated first.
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

    /// Returns the result of the variable `name`, and evaluates the variable if necessary. Returns
    /// `None` if there is no such variable.
    fn read_variable(&self, name: &str) -> Option<EvalResult<'a>> {
        let build_index =
            || self.variables.iter().map(|(name, _)| name.as_str()).zip(0..).collect();
        let index = *self.variable_index_by_name.get_or_init(build_index).get(name)?;
        if let Some(stored) = self.results.borrow().get(&index) {
            // The type checker lets a variable read only earlier variables. But `dyn(variables)`
            // gives access to all variables, so a cycle is possible.
            let cycle_error = || Err(Fault::new(format!("variable {name:?} depends on itself")));
            return Some(stored.clone().unwrap_or_else(cycle_error));
        }
        let depth = self.variables[index].1.as_ref().map_or(0, |program| program.depth);
        if self.depth.get() + depth > MAX_DEPTH {
            self.postponed_variable.set(Some(index));
            // Return a limit error, because no operator ignores such an error. It therefore stops
            // all running expressions.
            return Some(Err(Fault::OutOfBudget));
        }
        let result = self.evaluate_variable(index);
        if self.postponed_variable.get().is_some() {
            self.results.borrow_mut().remove(&index);
        }
        Some(result)
    }

    /// Evaluates a variable and stores its result. The result is not stored if the evaluation was
    /// abandoned because the stack was too deep.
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
        let mut evaluator =
            Evaluator::new(&self.inputs, self.budget.borrow_mut().start_evaluation()?);
        let outer_depth = self.depth.replace(self.depth.get() + program.depth + ENTRY_DEPTH);
        let result = evaluator.eval(&program.node);
        self.depth.set(outer_depth);
        if self.postponed_variable.get().is_some() {
            // This evaluation was abandoned and will be repeated. Kubernetes evaluates each
            // expression only once, so do not count the cost twice.
            evaluator.run.reset_cost_to(0);
        }
        self.budget.borrow_mut().subtract_evaluation_usage(&evaluator.run, result)
    }
}

/// The object that expressions see as `variables`. The scope owns this object, so the reference
/// back to the scope is weak. A strong reference would form a cycle and leak memory.
struct VariablesObject<'a>(Weak<Scope<'a>>);

impl<'a> Record<'a> for VariablesObject<'a> {
    fn field(&self, name: &str) -> Option<EvalResult<'a>> {
        self.0.upgrade()?.read_variable(name)
    }
}
