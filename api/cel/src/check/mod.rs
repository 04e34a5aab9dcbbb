//! Type checker: turns a syntax tree into a program.
//!
//! Each node is checked, estimated and translated in one visit. An error leaves a
//! dynamic type behind, so that one mistake is reported once.

mod calls;
mod macros;

use std::sync::Arc;

use crate::ast::{Entry, Expr, Field, Kind};
use crate::env::{Env, MAX_ERRORS};
use crate::estimate::{LIST, MAP, MESSAGE, Operand, Range, SELECT};
use crate::program::{ListItem, MapEntry, MessageNode, Node, Select};
use crate::types::{Decl, Type};
use crate::value::Constant;

pub(crate) struct Checker<'e> {
    env: &'e Env,
    /// Variables of the macros around the current node.
    locals: Vec<Local>,
    /// Whether the node is an argument of `format`, whose lists may have mixed types.
    mixes_types: bool,
    /// Messages with their byte offsets.
    pub(crate) errors: Vec<(usize, String)>,
    /// For each variable of the environment whether it was read.
    pub(crate) reads: Vec<bool>,
}

struct Local {
    name: String,
    ty: Type,
    decl: Option<Arc<Decl>>,
}

/// A checked node and what is known of its value.
pub(crate) struct Checked {
    pub(crate) node: Node,
    pub(crate) operand: Operand,
}

/// Parts of a type. A macro or a variable can double a type by using it twice, and types
/// are compared, printed and dropped as trees. A larger one is checked at run time.
const MAX_TYPE_PARTS: usize = 128;

/// Names of types, which expressions compare with `type(x)`.
const TYPE_NAMES: [&str; 10] =
    ["bool", "int", "uint", "double", "string", "bytes", "list", "map", "null_type", "type"];

const LIBRARY_TYPES: [&str; 4] =
    ["net.IP", "net.CIDR", "google.protobuf.Duration", "google.protobuf.Timestamp"];

impl<'e> Checker<'e> {
    pub(crate) fn new(env: &'e Env) -> Self {
        let reads = vec![false; env.variables.len()];
        Checker { env, locals: Vec::new(), mixes_types: false, errors: Vec::new(), reads }
    }

    fn fail(&mut self, at: usize, message: impl Into<String>) -> Checked {
        if self.errors.len() < MAX_ERRORS {
            self.errors.push((at, message.into()));
        }
        checked(Node::Constant(Constant::Null), Type::Dyn, Range::of(0))
    }

    pub(crate) fn check(&mut self, expr: &Expr<'_>) -> Checked {
        match &expr.kind {
            Kind::Literal(constant) => literal(constant),
            Kind::Ident(name) => self.ident(expr.at, name),
            Kind::Select { operand, field, optional } => {
                self.select(expr, operand, field, *optional)
            }
            Kind::Call { function, target, args } => {
                self.call(expr, function, target.as_deref(), args)
            }
            Kind::And(terms) => self.logic(expr.at, terms, "_&&_", Node::And),
            Kind::Or(terms) => self.logic(expr.at, terms, "_||_", Node::Or),
            Kind::List(_) => self.list(expr),
            Kind::Map(entries) => self.map(entries),
            Kind::Message { name, fields } => self.message(expr.at, name, fields),
        }
    }

    fn ident(&mut self, at: usize, name: &str) -> Checked {
        if let Some(place) = self.locals.iter().rposition(|local| local.name == name) {
            let local = &self.locals[place];
            return read(Node::Local(place), local.ty.clone(), local.decl.clone());
        }
        self.global(name).unwrap_or_else(|| {
            self.fail(at, format!("undeclared reference to '{name}' (in container '')"))
        })
    }

    /// A variable of the environment or the name of a type.
    fn global(&mut self, name: &str) -> Option<Checked> {
        // Upstream looks up sizes by path, and takes every name for the root of the data.
        let root = self.env.root.clone();
        if let Some(index) = self.env.variables.iter().position(|(known, _)| *known == name) {
            self.reads[index] = true;
            return Some(read(Node::Variable(index), self.env.variables[index].1.clone(), root));
        }
        let is_type = TYPE_NAMES.contains(&name) || LIBRARY_TYPES.contains(&name);
        let constant = || Node::Constant(Constant::Type(name.into()));
        is_type.then(|| read(constant(), Type::Type, root))
    }

    fn select(
        &mut self,
        expr: &Expr<'_>,
        operand: &Expr<'_>,
        field: &str,
        optional: bool,
    ) -> Checked {
        if let Some(name) = expr.qualified_name()
            && !self.is_local(expr)
            && let Some(known) = self.global(&name)
        {
            return known;
        }
        let operand = self.check(operand);
        let Some((ty, decl)) = self.field(expr.at, &operand.operand, field) else {
            return checked(operand.node, Type::Dyn, Range::of(0));
        };
        // A field of an optional object is optional already.
        let wraps = optional && !matches!(operand.operand.ty, Type::Optional(_));
        let ty = if wraps { Type::optional(ty) } else { ty };
        let charged = matches!(
            operand.operand.ty,
            Type::Map(_) | Type::Object(_) | Type::Record(_) | Type::Message(_) | Type::Optional(_)
        );
        let cost = operand.operand.cost.plus(Range::of(if charged { SELECT } else { 0 }));
        let node =
            Node::Select(Box::new(Select { operand: operand.node, field: field.into(), optional }));
        sized(node, ty, cost, decl)
    }

    /// Whether the first name of a chain of selections is a variable of a macro.
    fn is_local(&self, expr: &Expr<'_>) -> bool {
        match &expr.kind {
            Kind::Ident(name) => self.locals.iter().any(|local| local.name == *name),
            Kind::Select { operand, .. } => self.is_local(operand),
            _ => false,
        }
    }

    /// Type of a field, and its declaration if there is one.
    fn field(
        &mut self,
        at: usize,
        operand: &Operand,
        field: &str,
    ) -> Option<(Type, Option<Arc<Decl>>)> {
        let (ty, through_optional) = match &operand.ty {
            // A field of an optional object is optional.
            Type::Optional(inner) => (&**inner, true),
            ty => (ty, false),
        };
        let (ty, decl) = match ty {
            Type::Dyn | Type::Message(_) => (Type::Dyn, None),
            Type::Map(map) => (map.1.clone(), None),
            Type::Record(fields) => match record_field(fields, field) {
                Some(ty) => (ty.clone(), None),
                None => {
                    self.fail(at, format!("undefined field '{field}'"));
                    return None;
                }
            },
            Type::Object(object) => match object.field(field) {
                Some(declared) => (declared.decl.ty(), Some(Arc::clone(&declared.decl))),
                None => {
                    self.fail(at, format!("undefined field '{field}'"));
                    return None;
                }
            },
            other => {
                self.fail(at, format!("type '{other}' does not support field selection"));
                return None;
            }
        };
        Some((if through_optional { Type::optional(ty) } else { ty }, decl))
    }

    fn logic(
        &mut self,
        at: usize,
        terms: &[Expr<'_>],
        function: &str,
        node: fn(Box<[Node]>) -> Node,
    ) -> Checked {
        let terms: Vec<Checked> = terms.iter().map(|term| self.check(term)).collect();
        let mut cost = Range::of(0);
        for (index, term) in terms.iter().enumerate() {
            if !Type::Bool.accepts(&term.operand.ty) {
                let ty = &term.operand.ty;
                let types = if index == 0 { format!("{ty}, bool") } else { format!("bool, {ty}") };
                self.fail(
                    at,
                    format!("found no matching overload for '{function}' applied to '({types})'"),
                );
            }
            // Only the first term is evaluated for certain.
            let least = if index == 0 { term.operand.cost.min } else { 0 };
            cost = cost.plus(Range { min: least, max: term.operand.cost.max });
        }
        checked(node(terms.into_iter().map(|term| term.node).collect()), Type::Bool, cost)
    }

    fn list(&mut self, expr: &Expr<'_>) -> Checked {
        let Kind::List(elements) = &expr.kind else { return self.fail(expr.at, "not a list") };
        let mut ty = None;
        let mut cost = Range::of(LIST);
        let mut items = Vec::with_capacity(elements.len());
        for element in elements {
            let item = self.check(&element.value);
            let item_ty = self.unwrapped(element.value.at, &item.operand.ty, element.optional);
            self.join(element.value.at, &mut ty, item_ty);
            cost = cost.plus(item.operand.cost);
            items.push(ListItem { value: item.node, optional: element.optional });
        }
        let size = items.len() as u64;
        let constants: Option<Vec<Constant>> = items
            .iter()
            .map(|item| match &item.value {
                Node::Constant(constant) if !item.optional => Some(constant.clone()),
                _ => None,
            })
            .collect();
        let node = match constants {
            Some(constants) => Node::Constant(Constant::List(constants.into())),
            None => Node::List(items.into()),
        };
        let mut list = checked(node, Type::list(ty.unwrap_or(Type::Dyn)), cost);
        list.operand.size = Some(Range::of(size));
        list
    }

    fn map(&mut self, entries: &[Entry<'_>]) -> Checked {
        let mut key_ty = None;
        let mut value_ty = None;
        let mut cost = Range::of(MAP);
        let mut nodes = Vec::with_capacity(entries.len());
        for entry in entries {
            let key = self.check(&entry.key);
            self.join(entry.key.at, &mut key_ty, key.operand.ty);
            let value = self.check(&entry.value);
            let ty = self.unwrapped(entry.value.at, &value.operand.ty, entry.optional);
            self.join(entry.value.at, &mut value_ty, ty);
            cost = cost.plus(key.operand.cost).plus(value.operand.cost);
            nodes.push(MapEntry { key: key.node, value: value.node, optional: entry.optional });
        }
        let ty = Type::map(key_ty.unwrap_or(Type::Dyn), value_ty.unwrap_or(Type::Dyn));
        let size = nodes.len() as u64;
        let mut map = checked(Node::Map(nodes.into()), ty, cost);
        map.operand.size = Some(Range::of(size));
        map
    }

    fn message(&mut self, at: usize, name: &str, fields: &[Field<'_>]) -> Checked {
        let is_patch = name == "JSONPatch";
        if !self.env.messages || !is_patch && name != "Object" && !name.starts_with("Object.") {
            return self.fail(at, format!("undeclared reference to '{name}' (in container '')"));
        }
        let mut cost = Range::of(MESSAGE);
        let mut nodes = Vec::with_capacity(fields.len());
        for field in fields {
            let value = self.check(&field.value);
            let ty = self.unwrapped(field.value.at, &value.operand.ty, field.optional);
            if is_patch {
                let wanted = match field.name {
                    "op" | "path" | "from" => Type::Text,
                    "value" => Type::Dyn,
                    other => return self.fail(at, format!("undefined field '{other}'")),
                };
                if !wanted.accepts(&ty) {
                    let message = format!(
                        "expected type of field '{}' is '{wanted}' but provided type is '{ty}'",
                        field.name
                    );
                    self.fail(field.value.at, message);
                }
            } else if let Type::Message(found) = element(&ty)
                && **found != *format!("{name}.{}", field.name)
            {
                // The name says where in the object the value belongs.
                let message = format!(
                    "unexpected type name \"{found}\", expected \"{name}.{}\", which matches field name path from root Object type",
                    field.name
                );
                self.fail(field.value.at, message);
            }
            cost = cost.plus(value.operand.cost);
            nodes.push((field.name.into(), value.node, field.optional));
        }
        let name: Arc<str> = name.into();
        let node = MessageNode { name: Arc::clone(&name), fields: nodes.into() };
        checked(Node::Message(Box::new(node)), Type::Message(name), cost)
    }

    /// The type inside an optional, for `?element`.
    fn unwrapped(&mut self, at: usize, ty: &Type, optional: bool) -> Type {
        match ty {
            Type::Optional(inner) if optional => (**inner).clone(),
            Type::Dyn => Type::Dyn,
            other if optional => {
                self.fail(at, format!("expected type 'optional_type' but found '{other}'"));
                Type::Dyn
            }
            other => other.clone(),
        }
    }

    /// All elements of a literal have one type.
    fn join(&mut self, at: usize, known: &mut Option<Type>, next: Type) {
        match known {
            None => *known = Some(next),
            Some(ty) if ty.accepts(&next) => {
                if matches!(next, Type::Dyn) {
                    *ty = Type::Dyn;
                }
            }
            Some(ty) if self.mixes_types => *ty = Type::Dyn,
            Some(ty) => {
                let message = format!("expected type '{ty}' but found '{next}'");
                self.fail(at, message);
            }
        }
    }
}

fn record_field<'t>(fields: &'t [(String, Type)], name: &str) -> Option<&'t Type> {
    let sorted = fields.binary_search_by(|(known, _)| known.as_str().cmp(name)).ok();
    let index = sorted.or_else(|| fields.iter().position(|(known, _)| known == name))?;
    Some(&fields[index].1)
}

fn literal(constant: &Constant) -> Checked {
    let (ty, size) = match constant {
        Constant::Null => (Type::Null, 1),
        Constant::Bool(_) => (Type::Bool, 1),
        Constant::Int(_) => (Type::Int, 1),
        Constant::Uint(_) => (Type::Uint, 1),
        Constant::Double(_) => (Type::Double, 1),
        Constant::Text(text) => (Type::Text, text.chars().count() as u64),
        Constant::Bytes(bytes) => (Type::Bytes, bytes.len() as u64),
        // The parser makes no others.
        _ => (Type::Dyn, 1),
    };
    let mut literal = checked(Node::Constant(constant.clone()), ty, Range::of(0));
    literal.operand.size = Some(Range::of(size));
    if let Constant::Int(value) = constant {
        literal.operand.integer = Some(*value);
    }
    literal
}

/// A computed value.
fn checked(node: Node, ty: Type, cost: Range) -> Checked {
    sized(node, ty, cost, None)
}

fn read(node: Node, ty: Type, decl: Option<Arc<Decl>>) -> Checked {
    sized(node, ty, Range::of(SELECT), decl)
}

/// A value whose size follows from its declaration or its type.
fn sized(node: Node, ty: Type, cost: Range, decl: Option<Arc<Decl>>) -> Checked {
    let mut parts = MAX_TYPE_PARTS;
    let ty = if ty.fits(&mut parts) { ty } else { Type::Dyn };
    let declared = decl.as_ref().map(|decl| Range { min: 0, max: decl.max_size });
    let size = declared.or_else(|| ty.is_scalar().then_some(Range::of(1)));
    Checked { node, operand: Operand { ty, cost, size, decl, integer: None } }
}

/// The type of a list's elements; of another type itself.
fn element(ty: &Type) -> &Type {
    match ty {
        Type::List(inner) => element(inner),
        other => other,
    }
}
