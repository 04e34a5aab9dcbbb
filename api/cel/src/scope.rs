//! Evaluates the `variables` of an admission policy. Each variable is a named CEL expression, and
//! it can read other variables.
//!
//! A variable is evaluated only when an expression first reads it. This is a recursive call, so a
//! long chain of variables could overflow the stack. To prevent that, this module adds up the
//! nesting depths of all expressions that are running.
//!
//! If reading a variable would make this sum too large, the module takes three steps:
//! 1. It cancels the running expressions.
//! 2. It evaluates the variable on an empty stack, and stores the value.
//! 3. It starts the cancelled expressions again. They now find the stored value.
//!
//! This is safe because expressions have no side effects. The only drawback is the repeated work,
//! and the policy's limit of CPU time also applies to that work.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashMap;
use std::rc::{Rc, Weak};

use crate::env::CompileError;
use crate::eval::{EvalResult, Evaluator};
use crate::program::Program;
use crate::run::{Budget, Fault};
use crate::value::{Record, Value};

/// A recursion limit that prevents a stack overflow. When a CEL expression reads a policy variable,
/// the variable's own expression runs in a nested call. This number limits the total depth of the
/// syntax trees of all these nested expressions.
const MAX_DEPTH: usize = 128;

/// The stack space for the function calls between two nested CEL expressions. It is measured in
/// levels of a syntax tree. The check against `MAX_DEPTH` adds it to the depth of each running
/// expression.
const ENTRY_DEPTH: usize = 4;

/// The inputs, variables and budget that several expressions share.
pub struct Scope<'a> {
    inputs: Vec<Value<'a>>,
    variables: &'a [(String, Result<Program, CompileError>)],
    variable_index_by_name: OnceCell<HashMap<&'a str, usize>>,
    /// The results of the variables, by each variable's index. `None` means that the variable's
    /// evaluation has started but has not finished.
    results: RefCell<HashMap<usize, Option<EvalResult<'a>>>>,
    budget: RefCell<Budget>,
    /// The total depth of the expressions that are currently running.
    depth: Cell<usize>,
    /// The index of a policy variable whose evaluation was postponed, because it could have
    /// overflowed the stack. If this is set, all running expressions are cancelled. Then the
    /// variable is evaluated on an empty stack, and the expressions start again.
    postponed_variable: Cell<Option<usize>>,
}

impl<'a> Scope<'a> {
    /// Creates the shared state for the CEL expressions of one policy. `inputs` are the values that
    /// the expressions can read, such as `object`. The policy's `variables` become one more input.
    /// That input is an object with one field for each variable.
    pub fn new(
        mut inputs: Vec<Value<'a>>,
        variables: &'a [(String, Result<Program, CompileError>)],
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

    /// Returns how much cost, CPU time and memory the CEL expressions of the policy may still use.
    pub fn budget(&self) -> Budget {
        *self.budget.borrow()
    }

    /// Evaluates an expression and the variables that it reads.
    pub fn evaluate(&self, program: &'a Program) -> Result<Value<'a>, Fault> {
        // Evaluating a policy variable could overflow the call stack. Such a variable is added to
        // this list, and is evaluated from here instead. Each variable in the list needs the value
        // of the next one, so the last variable is evaluated first.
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
            // Stop all running expressions by returning the error for an exceeded limit. Other
            // errors would not always stop them, because CEL's `||` and `&&` can ignore those
            // errors.
            return Some(Err(Fault::OutOfBudget));
        }
        let result = self.evaluate_variable(index);
        if self.postponed_variable.get().is_some() {
            self.results.borrow_mut().remove(&index);
        }
        Some(result)
    }

    /// Evaluates a variable and stores its result. If the stack was too deep, the evaluation is
    /// abandoned and no result is stored.
    fn evaluate_variable(&self, index: usize) -> EvalResult<'a> {
        self.results.borrow_mut().insert(index, None);
        let result = match &self.variables[index].1 {
            Ok(program) => self.run_program(program),
            Err(error) => Err(Fault::new(format!("compilation failed: {error}"))),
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
            // The expression was cancelled to avoid a stack overflow, and it will run again from
            // the start. Kubernetes runs each expression only once, so do not count the cost of the
            // cancelled run.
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
