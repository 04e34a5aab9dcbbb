//! Evaluator: walks over a program's nodes.
//!
//! `&&`, `||`, `all` and `exists` absorb errors, as the order of their terms does not
//! count: `a.b > 1 || true` is true even without `a.b`.

mod fold;

use std::collections::BTreeMap;

use crate::estimate::{LIST, MAP, MESSAGE, SELECT};
use crate::functions::{Function, plain_text};
use crate::program::{Index, ListItem, MapEntry, MessageNode, Node, OptionalMap, Select};
use crate::run::{Fault, Run};
use crate::value::{Key, Map, Value};

pub(crate) struct Evaluator<'a, 'i> {
    inputs: &'i [Value<'a>],
    /// Variables of the macros around the current node.
    locals: Vec<Value<'a>>,
    pub(crate) run: Run,
}

pub(crate) type Evaluated<'a> = Result<Value<'a>, Fault>;

impl<'a, 'i> Evaluator<'a, 'i> {
    pub(crate) fn new(inputs: &'i [Value<'a>], run: Run) -> Self {
        Evaluator { inputs, locals: Vec::new(), run }
    }

    pub(crate) fn eval(&mut self, node: &'a Node) -> Evaluated<'a> {
        let memory = self.run.memory;
        // Literals cost nothing, but a loop can go over thousands.
        self.run.work(4)?;
        let value = self.step(node)?;
        // What a number or a truth value was computed from is free again.
        if value.is_scalar() {
            self.run.memory = memory;
        } else {
            value.admit(&mut self.run)?;
        }
        Ok(value)
    }

    /// Each arm is a call, so that the frame of this recursive function is small.
    fn step(&mut self, node: &'a Node) -> Evaluated<'a> {
        match node {
            Node::Constant(constant) => Ok(constant.value()),
            Node::Variable(index) => self.variable(self.inputs.get(*index).cloned()),
            Node::Local(place) => self.variable(self.locals.get(*place).cloned()),
            Node::Select(select) => self.select(select),
            Node::Has(select) => self.has(select),
            Node::Index(index) => self.index(index),
            Node::And(terms) => self.logic(terms, false),
            Node::Or(terms) => self.logic(terms, true),
            Node::If(nodes) => self.conditional(nodes),
            Node::List(items) => self.list(items),
            Node::Map(entries) => self.map(entries),
            Node::Message(message) => self.message(message),
            Node::Call(function, args) => self.call(function, args),
            Node::Dispatch(functions, args) => self.dispatch(functions, args),
            Node::Fold(fold) => self.fold(fold),
            Node::OptionalMap(map) => self.optional_map(map),
            Node::OptionalOr { operands, unwrap } => self.optional_or(operands, *unwrap),
        }
    }

    fn variable(&mut self, value: Option<Value<'a>>) -> Evaluated<'a> {
        self.run.charge(SELECT)?;
        self.run.work(5)?;
        value.ok_or_else(|| Fault::new("no such attribute"))
    }

    /// Evaluates a node that is free of charge if it only reads data.
    fn eval_free(&mut self, node: &'a Node) -> Evaluated<'a> {
        let cost = self.run.cost();
        let value = self.eval(node);
        if node.is_attribute() {
            self.run.refund_to(cost);
        }
        value
    }

    fn select(&mut self, select: &'a Select) -> Evaluated<'a> {
        let operand = self.eval(&select.operand)?;
        self.run.charge(SELECT)?;
        self.run.work(30 + select.field.len() / 16)?;
        let (operand, optional) = match operand {
            Value::Optional(None) => return Ok(Value::Optional(None)),
            Value::Optional(Some(inner)) => ((*inner).clone(), true),
            operand => (operand, select.optional),
        };
        match Self::field(&operand, &select.field)? {
            Some(value) if optional => Ok(Value::some(value)),
            Some(value) => Ok(value),
            None if optional => Ok(Value::Optional(None)),
            None => Err(Fault::no_such_key(&select.field)),
        }
    }

    fn has(&mut self, select: &'a Select) -> Evaluated<'a> {
        let operand = self.eval(&select.operand)?;
        self.run.work(30 + select.field.len() / 16)?;
        let operand = match operand {
            Value::Optional(None) => return Ok(Value::Bool(false)),
            Value::Optional(Some(inner)) => (*inner).clone(),
            operand => operand,
        };
        Ok(Value::Bool(Self::field(&operand, &select.field)?.is_some()))
    }

    /// A field of a value. `null` and scalars have none, so `has(oldObject.spec)` is false
    /// for a creation.
    fn field(operand: &Value<'a>, name: &'a str) -> Result<Option<Value<'a>>, Fault> {
        match operand {
            Value::Map(map) => map.field(name),
            Value::List(_) => Err(Fault::NoSuchOverload),
            _ => Ok(None),
        }
    }

    fn index(&mut self, index: &'a Index) -> Evaluated<'a> {
        let operand = self.eval(&index.operand)?;
        let key = self.eval_free(&index.key)?;
        self.run.charge(SELECT)?;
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
                key => Fault::no_such_key(plain_text(key).as_deref().unwrap_or(key.type_name())),
            }),
            _ => Err(Fault::NoSuchOverload),
        };
        match found {
            Ok(value) if optional => Ok(Value::some(value)),
            Err(_) if optional => Ok(Value::Optional(None)),
            found => found,
        }
    }

    /// `&&` if `decisive` is false, `||` if it is true.
    fn logic(&mut self, terms: &'a [Node], decisive: bool) -> Evaluated<'a> {
        let mut fault = None;
        for term in terms {
            match self.eval(term) {
                Ok(Value::Bool(value)) if value == decisive => return Ok(Value::Bool(decisive)),
                Ok(Value::Bool(_)) => {}
                Ok(_) => fault = fault.or(Some(Fault::NoSuchOverload)),
                Err(limit) if limit.is_limit() => return Err(limit),
                Err(err) => fault = fault.or(Some(err)),
            }
        }
        fault.map_or(Ok(Value::Bool(!decisive)), Err)
    }

    fn conditional(&mut self, nodes: &'a [Node; 3]) -> Evaluated<'a> {
        let [condition, yes, no] = nodes;
        match self.eval(condition)? {
            Value::Bool(value) => self.eval_free(if value { yes } else { no }),
            _ => Err(Fault::NoSuchOverload),
        }
    }

    /// The value of an element, or what is in it for `?element`.
    fn element(&mut self, node: &'a Node, optional: bool) -> Result<Option<Value<'a>>, Fault> {
        let value = self.eval(node)?;
        match value {
            Value::Optional(inner) if optional => Ok(inner.map(|inner| (*inner).clone())),
            _ if optional => Err(Fault::NoSuchOverload),
            value => Ok(Some(value)),
        }
    }

    fn list(&mut self, items: &'a [ListItem]) -> Evaluated<'a> {
        self.run.charge(LIST)?;
        let mut values = Vec::with_capacity(items.len());
        for item in items {
            values.extend(self.element(&item.value, item.optional)?);
        }
        Value::list(&mut self.run, values)
    }

    fn map(&mut self, entries: &'a [MapEntry]) -> Evaluated<'a> {
        let is_constant = entries.iter().all(|entry| {
            matches!((&entry.key, &entry.value), (Node::Constant(_), Node::Constant(_)))
        });
        self.run.charge(if is_constant { 0 } else { MAP })?;
        self.run.allocate(entries.len() * 100)?;
        let mut map = BTreeMap::new();
        for entry in entries {
            let key = self.eval(&entry.key)?;
            let Some(value) = self.element(&entry.value, entry.optional)? else { continue };
            insert(&mut self.run, &mut map, &key, value)?;
        }
        Ok(Value::Map(Map::new(map)))
    }

    fn message(&mut self, message: &'a MessageNode) -> Evaluated<'a> {
        self.run.charge(MESSAGE)?;
        self.run.allocate(message.fields.len() * 100)?;
        let mut fields = BTreeMap::new();
        for (name, value, optional) in &message.fields {
            if let Some(value) = self.element(value, *optional)? {
                fields.insert(&**name, value);
            }
        }
        Ok(Value::Map(Map::message(&message.name, fields)))
    }

    fn call(&mut self, function: &'static Function, args: &'a [Node]) -> Evaluated<'a> {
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

    fn dispatch(&mut self, functions: &[&'static Function], args: &'a [Node]) -> Evaluated<'a> {
        let args = args.iter().map(|arg| self.eval(arg)).collect::<Result<Vec<_>, _>>()?;
        for function in functions {
            let cost = self.run.cost();
            match (function.body)(&mut self.run, &args) {
                Err(Fault::NoSuchOverload) => self.run.refund_to(cost),
                result => return result,
            }
        }
        Err(Fault::NoSuchOverload)
    }

    fn optional_map(&mut self, map: &'a OptionalMap) -> Evaluated<'a> {
        let Value::Optional(inner) = self.eval(&map.optional)? else {
            return Err(Fault::NoSuchOverload);
        };
        // Upstream's expansion calls hasValue(), value() and optional.of().
        self.run.charge(1)?;
        let Some(inner) = inner else { return Ok(Value::Optional(None)) };
        self.run.charge(2)?;
        self.locals.push((*inner).clone());
        let value = self.eval(&map.body);
        self.locals.pop();
        if map.flat { value } else { Ok(Value::some(value?)) }
    }

    fn optional_or(&mut self, operands: &'a [Node; 2], unwrap: bool) -> Evaluated<'a> {
        match self.eval(&operands[0])? {
            Value::Optional(Some(inner)) if unwrap => Ok((*inner).clone()),
            value @ Value::Optional(Some(_)) => Ok(value),
            Value::Optional(None) => self.eval(&operands[1]),
            _ => Err(Fault::NoSuchOverload),
        }
    }
}

/// Adds an entry to a new map, whose keys have to differ.
fn insert<'a>(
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
