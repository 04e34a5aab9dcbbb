//! Evaluator: computes the value of a program by walking through its nodes.
//!
//! In CEL, the order of the terms of `&&`, `||`, `all` and `exists` does not matter. If one term
//! decides the result, errors in the other terms are ignored. For example, `a.b > 1 || true` is
//! true even if `a.b` does not exist.

mod fold;

use std::collections::BTreeMap;

use crate::estimate::{LIST_COST, MAP_COST, MESSAGE_COST, SELECT_COST};
use crate::functions::{Function, scalar_to_string};
use crate::program::{
    ExpressionNode, FieldSelection, IndexAccess, ListItem, MapEntry, MessageNode, OptionalMapMacro,
};
use crate::run::{Fault, Run};
use crate::value::{Key, Map, Value};

pub(crate) struct Evaluator<'a, 'i> {
    inputs: &'i [Value<'a>],
    /// The values of the variables that the enclosing macros have declared, such as `x` in
    /// `list.all(x, x > 0)`.
    locals: Vec<Value<'a>>,
    pub(crate) run: Run,
}

pub(crate) type EvalResult<'a> = Result<Value<'a>, Fault>;

impl<'a, 'i> Evaluator<'a, 'i> {
    pub(crate) fn new(inputs: &'i [Value<'a>], run: Run) -> Self {
        Evaluator { inputs, locals: Vec::new(), run }
    }

    pub(crate) fn eval(&mut self, node: &'a ExpressionNode) -> EvalResult<'a> {
        let memory_before = self.run.memory;
        // Count 4 nanoseconds of CPU time for every part of an expression. In Kubernetes' cost
        // model, a literal is free. So the cost limit alone would not stop a loop that evaluates
        // thousands of literals.
        self.run.work(4)?;
        let value = self.eval_by_node_kind(node)?;
        // If the result is a scalar, such as a number or a boolean, all memory that was used to
        // compute it is free again.
        if value.is_scalar() {
            self.run.memory = memory_before;
        } else {
            value.check_depth_and_count_memory(&mut self.run)?;
        }
        Ok(value)
    }

    /// Evaluates one node according to its kind. Each match arm only calls another function, so
    /// that the stack frame of this recursive function stays small.
    fn eval_by_node_kind(&mut self, node: &'a ExpressionNode) -> EvalResult<'a> {
        match node {
            ExpressionNode::Constant(constant) => Ok(constant.as_value()),
            ExpressionNode::Variable(index) => {
                self.add_cost_of_reading_variable(self.inputs.get(*index).cloned())
            }
            ExpressionNode::Local(index) => {
                self.add_cost_of_reading_variable(self.locals.get(*index).cloned())
            }
            ExpressionNode::Select(select) => self.eval_field_selection(select),
            ExpressionNode::Has(select) => self.eval_has_macro(select),
            ExpressionNode::Index(index) => self.eval_index_access(index),
            ExpressionNode::And(terms) => self.eval_logical_terms(terms, false),
            ExpressionNode::Or(terms) => self.eval_logical_terms(terms, true),
            ExpressionNode::If(nodes) => self.eval_conditional(nodes),
            ExpressionNode::List(items) => self.eval_list_literal(items),
            ExpressionNode::Map(entries) => self.eval_map_literal(entries),
            ExpressionNode::Message(message) => self.eval_message_literal(message),
            ExpressionNode::Call(function, args) => self.eval_call(function, args),
            ExpressionNode::Dispatch(functions, args) => {
                self.call_first_matching_function(functions, args)
            }
            ExpressionNode::Loop(loop_macro) => self.eval_loop_macro(loop_macro),
            ExpressionNode::OptionalMap(map) => self.eval_optional_map_macro(map),
            ExpressionNode::OptionalOr { operands, unwrap } => {
                self.eval_optional_or(operands, *unwrap)
            }
        }
    }

    fn add_cost_of_reading_variable(&mut self, value: Option<Value<'a>>) -> EvalResult<'a> {
        self.run.charge(SELECT_COST)?;
        self.run.work(5)?;
        value.ok_or_else(|| Fault::new("no such attribute"))
    }

    /// Evaluates a part of a CEL expression. A part that only reads variables, fields and elements
    /// is free. It does not count towards Kubernetes' cost limit for each expression.
    fn eval_without_counting_plain_reads(&mut self, node: &'a ExpressionNode) -> EvalResult<'a> {
        let cost_before = self.run.cost();
        let value = self.eval(node);
        if node.only_reads_data() {
            self.run.reset_cost_to(cost_before);
        }
        value
    }

    fn eval_field_selection(&mut self, select: &'a FieldSelection) -> EvalResult<'a> {
        let operand = self.eval(&select.operand)?;
        self.run.charge(SELECT_COST)?;
        self.run.work(30 + select.field.len() / 16)?;
        let (operand, optional) = match operand {
            Value::Optional(None) => return Ok(Value::Optional(None)),
            Value::Optional(Some(inner)) => ((*inner).clone(), true),
            operand => (operand, select.optional),
        };
        match Self::look_up_field(&operand, &select.field)? {
            Some(value) if optional => Ok(Value::some(value)),
            Some(value) => Ok(value),
            None if optional => Ok(Value::Optional(None)),
            None => Err(Fault::no_such_key(&select.field)),
        }
    }

    fn eval_has_macro(&mut self, select: &'a FieldSelection) -> EvalResult<'a> {
        let operand = self.eval(&select.operand)?;
        self.run.work(30 + select.field.len() / 16)?;
        let operand = match operand {
            Value::Optional(None) => return Ok(Value::Bool(false)),
            Value::Optional(Some(inner)) => (*inner).clone(),
            operand => operand,
        };
        Ok(Value::Bool(Self::look_up_field(&operand, &select.field)?.is_some()))
    }

    /// Returns the field `name` of a value, or `None` if the field is missing. `null` and scalars
    /// have no fields, so `has(oldObject.spec)` is false when an object is created and `oldObject`
    /// is `null`.
    fn look_up_field(operand: &Value<'a>, name: &'a str) -> Result<Option<Value<'a>>, Fault> {
        match operand {
            Value::Map(map) => map.get_field(name),
            Value::List(_) => Err(Fault::NoSuchOverload),
            _ => Ok(None),
        }
    }

    fn eval_index_access(&mut self, index: &'a IndexAccess) -> EvalResult<'a> {
        let operand = self.eval(&index.operand)?;
        let key = self.eval_without_counting_plain_reads(&index.key)?;
        self.run.charge(SELECT_COST)?;
        self.run.work(30 + key.comparison_work())?;
        let (operand, optional) = match operand {
            Value::Optional(None) => return Ok(Value::Optional(None)),
            Value::Optional(Some(inner)) => ((*inner).clone(), true),
            operand => (operand, index.optional),
        };
        let found = match &operand {
            Value::List(list) => {
                let Some(Key::Int(position)) = Key::new(&key) else {
                    return Err(Fault::NoSuchOverload);
                };
                let found = usize::try_from(position).ok().and_then(|index| list.get(index));
                found.ok_or_else(|| Fault::new(format!("index out of bounds: {position}")))
            }
            Value::Map(map) => map.get(&key).ok_or_else(|| match &key {
                Value::Text(name) => Fault::no_such_key(name),
                key => {
                    Fault::no_such_key(scalar_to_string(key).as_deref().unwrap_or(key.type_name()))
                }
            }),
            _ => Err(Fault::NoSuchOverload),
        };
        match found {
            Ok(value) if optional => Ok(Value::some(value)),
            Err(_) if optional => Ok(Value::Optional(None)),
            found => found,
        }
    }

    /// Evaluates the terms of `&&` or `||`. If one term has the `short_circuit_value`, that value
    /// is the whole result. It is false for `&&`, and true for `||`.
    fn eval_logical_terms(
        &mut self,
        terms: &'a [ExpressionNode],
        short_circuit_value: bool,
    ) -> EvalResult<'a> {
        let mut first_fault = None;
        for term in terms {
            match self.eval(term) {
                Ok(Value::Bool(value)) if value == short_circuit_value => {
                    return Ok(Value::Bool(short_circuit_value));
                }
                Ok(Value::Bool(_)) => {}
                Ok(_) => first_fault = first_fault.or(Some(Fault::NoSuchOverload)),
                Err(limit) if limit.is_limit() => return Err(limit),
                Err(err) => first_fault = first_fault.or(Some(err)),
            }
        }
        match first_fault {
            Some(fault) => Err(fault),
            None => Ok(Value::Bool(!short_circuit_value)),
        }
    }

    fn eval_conditional(&mut self, nodes: &'a [ExpressionNode; 3]) -> EvalResult<'a> {
        let [condition, if_true, if_false] = nodes;
        match self.eval(condition)? {
            Value::Bool(value) => {
                self.eval_without_counting_plain_reads(if value { if_true } else { if_false })
            }
            _ => Err(Fault::NoSuchOverload),
        }
    }

    /// Evaluates an element of a list, map or message literal. If the element is marked with `?`,
    /// this returns the value inside the optional, or `None` if the optional is empty.
    fn eval_literal_element(
        &mut self,
        node: &'a ExpressionNode,
        optional: bool,
    ) -> Result<Option<Value<'a>>, Fault> {
        let value = self.eval(node)?;
        match value {
            Value::Optional(inner) if optional => Ok(inner.map(|inner| (*inner).clone())),
            _ if optional => Err(Fault::NoSuchOverload),
            value => Ok(Some(value)),
        }
    }

    fn eval_list_literal(&mut self, items: &'a [ListItem]) -> EvalResult<'a> {
        self.run.charge(LIST_COST)?;
        let mut values = Vec::with_capacity(items.len());
        for item in items {
            values.extend(self.eval_literal_element(&item.value, item.optional)?);
        }
        Value::list(&mut self.run, values)
    }

    fn eval_map_literal(&mut self, entries: &'a [MapEntry]) -> EvalResult<'a> {
        let is_constant = entries.iter().all(|entry| {
            matches!(
                (&entry.key, &entry.value),
                (ExpressionNode::Constant(_), ExpressionNode::Constant(_))
            )
        });
        self.run.charge(if is_constant { 0 } else { MAP_COST })?;
        self.run.allocate(entries.len() * 100)?;
        let mut map = BTreeMap::new();
        for entry in entries {
            let key = self.eval(&entry.key)?;
            let Some(value) = self.eval_literal_element(&entry.value, entry.optional)? else {
                continue;
            };
            insert_unique_key(&mut self.run, &mut map, &key, value)?;
        }
        Ok(Value::Map(Map::new(map)))
    }

    fn eval_message_literal(&mut self, message: &'a MessageNode) -> EvalResult<'a> {
        self.run.charge(MESSAGE_COST)?;
        self.run.allocate(message.fields.len() * 100)?;
        let mut fields = BTreeMap::new();
        for (name, value, optional) in &message.fields {
            if let Some(value) = self.eval_literal_element(value, *optional)? {
                fields.insert(&**name, value);
            }
        }
        Ok(Value::Map(Map::new_message(&message.name, fields)))
    }

    fn eval_call(
        &mut self,
        function: &'static Function,
        args: &'a [ExpressionNode],
    ) -> EvalResult<'a> {
        self.run.work(10)?;
        match args {
            [] => (function.body)(&mut self.run, &[]),
            [a] => {
                let args = [self.eval(a)?];
                (function.body)(&mut self.run, &args)
            }
            [a, b] => {
                let args = [self.eval(a)?, self.eval(b)?];
                (function.body)(&mut self.run, &args)
            }
            _ => {
                let args = args.iter().map(|arg| self.eval(arg)).collect::<Result<Vec<_>, _>>()?;
                (function.body)(&mut self.run, &args)
            }
        }
    }

    /// Calls the first of the `functions` that accepts the run-time types of the arguments.
    fn call_first_matching_function(
        &mut self,
        functions: &[&'static Function],
        args: &'a [ExpressionNode],
    ) -> EvalResult<'a> {
        let args = args.iter().map(|arg| self.eval(arg)).collect::<Result<Vec<_>, _>>()?;
        for function in functions {
            let cost_before = self.run.cost();
            match (function.body)(&mut self.run, &args) {
                Err(Fault::NoSuchOverload) => self.run.reset_cost_to(cost_before),
                result => return result,
            }
        }
        Err(Fault::NoSuchOverload)
    }

    fn eval_optional_map_macro(&mut self, map: &'a OptionalMapMacro) -> EvalResult<'a> {
        let Value::Optional(inner) = self.eval(&map.optional)? else {
            return Err(Fault::NoSuchOverload);
        };
        // Kubernetes rewrites the macro `optMap` into calls of `hasValue()`, `value()` and
        // `optional.of()`. Each of these calls adds 1 to the expression's cost, so add the same
        // amounts here.
        self.run.charge(1)?;
        let Some(inner) = inner else { return Ok(Value::Optional(None)) };
        self.run.charge(2)?;
        self.locals.push((*inner).clone());
        let value = self.eval(&map.body);
        self.locals.pop();
        if map.flat { value } else { Ok(Value::some(value?)) }
    }

    fn eval_optional_or(
        &mut self,
        operands: &'a [ExpressionNode; 2],
        unwrap: bool,
    ) -> EvalResult<'a> {
        match self.eval(&operands[0])? {
            Value::Optional(Some(inner)) if unwrap => Ok((*inner).clone()),
            value @ Value::Optional(Some(_)) => Ok(value),
            Value::Optional(None) => self.eval(&operands[1]),
            _ => Err(Fault::NoSuchOverload),
        }
    }
}

/// Adds an entry to a map that an expression is building. Fails if the map already has this key.
fn insert_unique_key<'a>(
    run: &mut Run,
    map: &mut BTreeMap<Key<'a>, Value<'a>>,
    key: &Value<'a>,
    value: Value<'a>,
) -> Result<(), Fault> {
    run.work(key.comparison_work())?;
    let key = Key::new(key).ok_or_else(|| Fault::new("unsupported key type"))?;
    match map.insert(key, value) {
        None => Ok(()),
        Some(_) => Err(Fault::new("Failed with repeated key")),
    }
}
