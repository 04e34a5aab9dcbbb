//! Type checker: turns a syntax tree into a program.
//!
//! Each node is visited once. The visit checks its types, estimates its cost and translates it into
//! a program node. A node with an error gets the dynamic type, which fits everywhere. So one
//! mistake causes only one error message.

mod calls;
mod macros;

use std::sync::Arc;

use crate::ast::{Expr, ExprKind, MapLiteralEntry, MessageField};
use crate::env::{Env, MAX_ERRORS};
use crate::estimate::{LIST_COST, MAP_COST, MESSAGE_COST, Operand, Range, SELECT_COST};
use crate::program::{ExpressionNode, FieldSelection, ListItem, MapEntry, MessageNode};
use crate::types::{Decl, Type};
use crate::value::Constant;

pub(crate) struct TypeChecker<'e> {
    env: &'e Env,
    /// The variables that the enclosing macros have declared, such as `x` in `list.all(x, x > 0)`.
    locals: Vec<LocalVariable>,
    /// Whether the type checker is now inside an argument of CEL's `format` function. Only there
    /// may the items of a list literal have different types.
    allows_mixed_types: bool,
    /// The errors found so far. Each error has a byte offset in the source, and a message.
    pub(crate) errors: Vec<(usize, String)>,
    /// Whether the expression reads each variable of the environment. The entries are in the order
    /// of declaration.
    pub(crate) is_variable_read: Vec<bool>,
}

struct LocalVariable {
    name: String,
    ty: Type,
    decl: Option<Arc<Decl>>,
}

/// The result of type-checking a CEL expression. It has the compiled tree for the evaluator, and
/// the expression's type, estimated cost and estimated result size.
pub(crate) struct CheckedExpr {
    pub(crate) node: ExpressionNode,
    pub(crate) operand: Operand,
}

/// The maximum number of parts in a static type. For example, `list(int)` has two parts. A larger
/// type is treated as dynamic, and is checked at run time.
///
/// The limit is needed because each macro or variable can double the size of a type by using it
/// twice. Comparing, printing or dropping a type may then visit all of its parts.
const MAX_TYPE_PARTS: usize = 128;

/// The type names that an expression can use as values, as in `type(x) == int`.
const TYPE_NAMES: [&str; 10] =
    ["bool", "int", "uint", "double", "string", "bytes", "list", "map", "null_type", "type"];

const LIBRARY_TYPES: [&str; 4] =
    ["net.IP", "net.CIDR", "google.protobuf.Duration", "google.protobuf.Timestamp"];

impl<'e> TypeChecker<'e> {
    pub(crate) fn new(env: &'e Env) -> Self {
        let is_variable_read = vec![false; env.variables.len()];
        TypeChecker {
            env,
            locals: Vec::new(),
            allows_mixed_types: false,
            errors: Vec::new(),
            is_variable_read,
        }
    }

    /// Records an error, and returns a placeholder of the dynamic type so that checking can
    /// continue.
    fn report_error(&mut self, offset: usize, message: impl Into<String>) -> CheckedExpr {
        if self.errors.len() < MAX_ERRORS {
            self.errors.push((offset, message.into()));
        }
        computed_expr(ExpressionNode::Constant(Constant::Null), Type::Dyn, Range::exactly(0))
    }

    pub(crate) fn check_expr(&mut self, expr: &Expr<'_>) -> CheckedExpr {
        match &expr.kind {
            ExprKind::Literal(constant) => check_literal(constant),
            ExprKind::Ident(name) => self.check_identifier(expr.offset, name),
            ExprKind::Select { operand, field, optional } => {
                self.check_field_selection(expr, operand, field, *optional)
            }
            ExprKind::Call { function, target, args } => {
                self.type_check_function_call(expr, function, target.as_deref(), args)
            }
            ExprKind::And(terms) => {
                self.check_logical_terms(expr.offset, terms, "_&&_", ExpressionNode::And)
            }
            ExprKind::Or(terms) => {
                self.check_logical_terms(expr.offset, terms, "_||_", ExpressionNode::Or)
            }
            ExprKind::List(_) => self.check_list_literal(expr),
            ExprKind::Map(entries) => self.check_map_literal(entries),
            ExprKind::Message { name, fields } => {
                self.check_message_literal(expr.offset, name, fields)
            }
        }
    }

    fn check_identifier(&mut self, offset: usize, name: &str) -> CheckedExpr {
        if let Some(index) = self.locals.iter().rposition(|local| local.name == name) {
            let local = &self.locals[index];
            return new_expr_for_variable(
                ExpressionNode::Local(index),
                local.ty.clone(),
                local.decl.clone(),
            );
        }
        self.resolve_global_name(name).unwrap_or_else(|| {
            self.report_error(offset, format!("undeclared reference to '{name}' (in container '')"))
        })
    }

    /// Resolves `name` as a variable of the environment or as the name of a type. Returns `None` if
    /// it is neither.
    fn resolve_global_name(&mut self, name: &str) -> Option<CheckedExpr> {
        // Estimate the size of the named value from the schema of the input data, whatever the name
        // refers to. Kubernetes does this for every name, and Skiff must get the same estimates.
        let root = self.env.root_decl.clone();
        if let Some(index) =
            self.env.variables.iter().position(|(declared_name, _)| *declared_name == name)
        {
            self.is_variable_read[index] = true;
            return Some(new_expr_for_variable(
                ExpressionNode::Variable(index),
                self.env.variables[index].1.clone(),
                root,
            ));
        }
        let is_type = TYPE_NAMES.contains(&name) || LIBRARY_TYPES.contains(&name);
        let constant = || ExpressionNode::Constant(Constant::Type(name.into()));
        is_type.then(|| new_expr_for_variable(constant(), Type::Type, root))
    }

    fn check_field_selection(
        &mut self,
        expr: &Expr<'_>,
        operand: &Expr<'_>,
        field: &str,
        optional: bool,
    ) -> CheckedExpr {
        if let Some(name) = expr.qualified_name()
            && !self.starts_with_local_variable(expr)
            && let Some(global) = self.resolve_global_name(&name)
        {
            return global;
        }
        let operand = self.check_expr(operand);
        let Some((ty, decl)) = self.resolve_field_type(expr.offset, &operand.operand, field) else {
            return computed_expr(operand.node, Type::Dyn, Range::exactly(0));
        };
        // If the operand is an optional, the field's type is already optional and must not be
        // wrapped again.
        let needs_wrapping = optional && !matches!(operand.operand.ty, Type::Optional(_));
        let ty = if needs_wrapping { Type::optional(ty) } else { ty };
        let is_charged = matches!(
            operand.operand.ty,
            Type::Map(_) | Type::Object(_) | Type::Record(_) | Type::Message(_) | Type::Optional(_)
        );
        let cost =
            operand.operand.cost.plus(Range::exactly(if is_charged { SELECT_COST } else { 0 }));
        let node = ExpressionNode::Select(Box::new(FieldSelection {
            operand: operand.node,
            field: field.into(),
            optional,
        }));
        expr_with_estimated_size(node, ty, cost, decl)
    }

    /// Whether the first name in an expression such as `a.b.c` is a variable that a macro has
    /// declared.
    fn starts_with_local_variable(&self, expr: &Expr<'_>) -> bool {
        match &expr.kind {
            ExprKind::Ident(name) => self.locals.iter().any(|local| local.name == *name),
            ExprKind::Select { operand, .. } => self.starts_with_local_variable(operand),
            _ => false,
        }
    }

    /// Returns the type of the operand's field, and the field's declaration if it has one. If the
    /// field cannot be selected, this reports an error and returns `None`.
    fn resolve_field_type(
        &mut self,
        offset: usize,
        operand: &Operand,
        field: &str,
    ) -> Option<(Type, Option<Arc<Decl>>)> {
        let (ty, through_optional) = match &operand.ty {
            // If an object is optional, each of its fields is optional too.
            Type::Optional(inner) => (&**inner, true),
            ty => (ty, false),
        };
        let (ty, decl) = match ty {
            Type::Dyn | Type::Message(_) => (Type::Dyn, None),
            Type::Map(map) => (map.1.clone(), None),
            Type::Record(fields) => match record_field_type(fields, field) {
                Some(ty) => (ty.clone(), None),
                None => {
                    self.report_error(offset, format!("undefined field '{field}'"));
                    return None;
                }
            },
            Type::Object(object) => match object.field(field) {
                Some(declared) => (declared.decl.ty(), Some(Arc::clone(&declared.decl))),
                None => {
                    self.report_error(offset, format!("undefined field '{field}'"));
                    return None;
                }
            },
            other => {
                self.report_error(
                    offset,
                    format!("type '{other}' does not support field selection"),
                );
                return None;
            }
        };
        Some((if through_optional { Type::optional(ty) } else { ty }, decl))
    }

    fn check_logical_terms(
        &mut self,
        offset: usize,
        terms: &[Expr<'_>],
        function: &str,
        make_node: fn(Box<[ExpressionNode]>) -> ExpressionNode,
    ) -> CheckedExpr {
        let terms: Vec<CheckedExpr> = terms.iter().map(|term| self.check_expr(term)).collect();
        let mut cost = Range::exactly(0);
        for (index, term) in terms.iter().enumerate() {
            if !Type::Bool.accepts(&term.operand.ty) {
                let ty = &term.operand.ty;
                let types = if index == 0 { format!("{ty}, bool") } else { format!("bool, {ty}") };
                self.report_error(
                    offset,
                    format!("found no matching overload for '{function}' applied to '({types})'"),
                );
            }
            // In `a && b` or `a || b`, evaluation may stop after the first operand. So only the
            // first operand counts for the minimum cost.
            let min_cost = if index == 0 { term.operand.cost.min } else { 0 };
            cost = cost.plus(Range { min: min_cost, max: term.operand.cost.max });
        }
        computed_expr(
            make_node(terms.into_iter().map(|term| term.node).collect()),
            Type::Bool,
            cost,
        )
    }

    fn check_list_literal(&mut self, expr: &Expr<'_>) -> CheckedExpr {
        let ExprKind::List(elements) = &expr.kind else {
            return self
                .report_error(expr.offset, "internal error: the expression is not a list literal");
        };
        let mut ty = None;
        let mut cost = Range::exactly(LIST_COST);
        let mut items = Vec::with_capacity(elements.len());
        for element in elements {
            let item = self.check_expr(&element.value);
            let item_ty =
                self.literal_element_type(element.value.offset, &item.operand.ty, element.optional);
            self.merge_element_type(element.value.offset, &mut ty, item_ty);
            cost = cost.plus(item.operand.cost);
            items.push(ListItem { value: item.node, optional: element.optional });
        }
        let size = items.len() as u64;
        let constants: Option<Vec<Constant>> = items
            .iter()
            .map(|item| match &item.value {
                ExpressionNode::Constant(constant) if !item.optional => Some(constant.clone()),
                _ => None,
            })
            .collect();
        let node = match constants {
            Some(constants) => ExpressionNode::Constant(Constant::List(constants.into())),
            None => ExpressionNode::List(items.into()),
        };
        let mut list = computed_expr(node, Type::list(ty.unwrap_or(Type::Dyn)), cost);
        list.operand.size = Some(Range::exactly(size));
        list
    }

    fn check_map_literal(&mut self, entries: &[MapLiteralEntry<'_>]) -> CheckedExpr {
        let mut key_ty = None;
        let mut value_ty = None;
        let mut cost = Range::exactly(MAP_COST);
        let mut nodes = Vec::with_capacity(entries.len());
        for entry in entries {
            let key = self.check_expr(&entry.key);
            self.merge_element_type(entry.key.offset, &mut key_ty, key.operand.ty);
            let value = self.check_expr(&entry.value);
            let ty =
                self.literal_element_type(entry.value.offset, &value.operand.ty, entry.optional);
            self.merge_element_type(entry.value.offset, &mut value_ty, ty);
            cost = cost.plus(key.operand.cost).plus(value.operand.cost);
            nodes.push(MapEntry { key: key.node, value: value.node, optional: entry.optional });
        }
        let ty = Type::map(key_ty.unwrap_or(Type::Dyn), value_ty.unwrap_or(Type::Dyn));
        let size = nodes.len() as u64;
        let mut map = computed_expr(ExpressionNode::Map(nodes.into()), ty, cost);
        map.operand.size = Some(Range::exactly(size));
        map
    }

    fn check_message_literal(
        &mut self,
        offset: usize,
        name: &str,
        fields: &[MessageField<'_>],
    ) -> CheckedExpr {
        let is_patch = name == "JSONPatch";
        let is_object = name == "Object" || name.starts_with("Object.");
        if !(self.env.allows_messages && (is_patch || is_object)) {
            return self.report_error(
                offset,
                format!("undeclared reference to '{name}' (in container '')"),
            );
        }
        let mut cost = Range::exactly(MESSAGE_COST);
        let mut nodes = Vec::with_capacity(fields.len());
        for field in fields {
            let value = self.check_expr(&field.value);
            let ty =
                self.literal_element_type(field.value.offset, &value.operand.ty, field.optional);
            if is_patch {
                let wanted = match field.name {
                    "op" | "path" | "from" => Type::Text,
                    "value" => Type::Dyn,
                    other => {
                        return self.report_error(offset, format!("undefined field '{other}'"));
                    }
                };
                if !wanted.accepts(&ty) {
                    let message = format!(
                        "expected type of field '{}' is '{wanted}' but provided type is '{ty}'",
                        field.name
                    );
                    self.report_error(field.value.offset, message);
                }
            } else if let Type::Message(found) = innermost_element_type(&ty)
                && **found != *format!("{name}.{}", field.name)
            {
                // The type name of a nested object must be the path of its field, such as
                // `Object.spec`.
                let message = format!(
                    "unexpected type name \"{found}\", expected \"{name}.{}\", which matches \
                     field name path from root Object type",
                    field.name
                );
                self.report_error(field.value.offset, message);
            }
            cost = cost.plus(value.operand.cost);
            nodes.push((field.name.into(), value.node, field.optional));
        }
        let name: Arc<str> = name.into();
        let node = MessageNode { name: Arc::clone(&name), fields: nodes.into() };
        computed_expr(ExpressionNode::Message(Box::new(node)), Type::Message(name), cost)
    }

    /// Returns the type that an element adds to a list, map or message literal. An element marked
    /// with `?` must be an optional. The result is then the type inside that optional.
    fn literal_element_type(&mut self, offset: usize, ty: &Type, optional: bool) -> Type {
        match ty {
            Type::Optional(inner) if optional => (**inner).clone(),
            Type::Dyn => Type::Dyn,
            other if optional => {
                self.report_error(
                    offset,
                    format!("expected type 'optional_type' but found '{other}'"),
                );
                Type::Dyn
            }
            other => other.clone(),
        }
    }

    /// Merges the type of the `next` element of a list or map literal into the `common` type of the
    /// earlier elements. Reports an error if the types differ, unless mixed types are allowed.
    fn merge_element_type(&mut self, offset: usize, common: &mut Option<Type>, next: Type) {
        match common {
            None => *common = Some(next),
            Some(ty) if ty.accepts(&next) => {
                if matches!(next, Type::Dyn) {
                    *ty = Type::Dyn;
                }
            }
            Some(ty) if self.allows_mixed_types => *ty = Type::Dyn,
            Some(ty) => {
                let message = format!("expected type '{ty}' but found '{next}'");
                self.report_error(offset, message);
            }
        }
    }
}

fn record_field_type<'t>(fields: &'t [(String, Type)], name: &str) -> Option<&'t Type> {
    // The fields need not be sorted, so a linear search follows if the binary search fails.
    let sorted_index =
        fields.binary_search_by(|(field_name, _)| field_name.as_str().cmp(name)).ok();
    let index =
        sorted_index.or_else(|| fields.iter().position(|(field_name, _)| field_name == name))?;
    Some(&fields[index].1)
}

fn check_literal(constant: &Constant) -> CheckedExpr {
    let (ty, size) = match constant {
        Constant::Null => (Type::Null, 1),
        Constant::Bool(_) => (Type::Bool, 1),
        Constant::Int(_) => (Type::Int, 1),
        Constant::Uint(_) => (Type::Uint, 1),
        Constant::Double(_) => (Type::Double, 1),
        Constant::Text(text) => (Type::Text, text.chars().count() as u64),
        Constant::Bytes(bytes) => (Type::Bytes, bytes.len() as u64),
        // The parser creates no other kinds of literals.
        _ => (Type::Dyn, 1),
    };
    let mut literal =
        computed_expr(ExpressionNode::Constant(constant.clone()), ty, Range::exactly(0));
    literal.operand.size = Some(Range::exactly(size));
    if let Constant::Int(value) = constant {
        literal.operand.integer_literal = Some(*value);
    }
    literal
}

/// Builds the type checker's result for an expression that computes a new value, such as `a + b`.
/// Such a value is not read from the input data, so no schema gives its maximum size.
fn computed_expr(node: ExpressionNode, ty: Type, cost: Range) -> CheckedExpr {
    expr_with_estimated_size(node, ty, cost, None)
}

fn new_expr_for_variable(node: ExpressionNode, ty: Type, decl: Option<Arc<Decl>>) -> CheckedExpr {
    expr_with_estimated_size(node, ty, Range::exactly(SELECT_COST), decl)
}

/// Builds the type checker's result for an expression, and estimates the size of the expression's
/// value. If a schema describes the value (`decl`), the maximum size comes from there. Otherwise,
/// the size is 1 for a scalar type and unknown for other types.
fn expr_with_estimated_size(
    node: ExpressionNode,
    ty: Type,
    cost: Range,
    decl: Option<Arc<Decl>>,
) -> CheckedExpr {
    let mut parts_left = MAX_TYPE_PARTS;
    let ty = if ty.is_within_type_size_limit(&mut parts_left) { ty } else { Type::Dyn };
    let declared = decl.as_ref().map(|decl| Range { min: 0, max: decl.max_size });
    let size = declared.or_else(|| ty.is_scalar().then_some(Range::exactly(1)));
    CheckedExpr { node, operand: Operand { ty, cost, size, decl, integer_literal: None } }
}

/// Returns the type of the innermost elements of a list, such as `int` for `list(list(int))`. A
/// type that is not a list is returned unchanged.
fn innermost_element_type(ty: &Type) -> &Type {
    match ty {
        Type::List(inner) => innermost_element_type(inner),
        other => other,
    }
}
