//! Checks the types and estimates the cost of macros: `has`, and the macros that process lists,
//! maps and optionals.
//!
//! Kubernetes expands a macro such as `all` into a loop that collects its result in an accumulator
//! variable. The cost estimates here follow that expansion. Reading the accumulator costs 1. Each
//! operator on the accumulator also costs 1.

use super::{CheckedExpr, LocalVariable, TypeChecker, computed_expr};
use crate::ast::{Expr, ExprKind};
use crate::estimate::{
    LIST_COST, MAP_COST, Operand, Range, SELECT_COST, estimate_pairwise_comparison,
};
use crate::program::{ExpressionNode, FieldSelection, LoopKind, LoopMacro, OptionalMapMacro};
use crate::types::{DeclKind, MAP_KEY_DECL, Type};

impl TypeChecker<'_> {
    /// Checks a call of a macro. Returns `None` if the call refers to an ordinary function instead.
    pub(super) fn try_type_check_macro_call(
        &mut self,
        expr: &Expr<'_>,
        function: &str,
        target: Option<&Expr<'_>>,
        args: &[Expr<'_>],
    ) -> Option<CheckedExpr> {
        let Some(target) = target else {
            return match (function, args) {
                ("has", [arg]) => Some(self.check_has_macro(expr.offset, arg)),
                _ => None,
            };
        };
        let (kind, names, filter, body) = match (function, args) {
            ("all", [name, body]) => (LoopKind::All, [Some(name), None], None, body),
            ("all", [key, value, body]) => (LoopKind::All, [Some(key), Some(value)], None, body),
            ("exists", [name, body]) => (LoopKind::Exists, [Some(name), None], None, body),
            ("exists", [key, value, body]) => {
                (LoopKind::Exists, [Some(key), Some(value)], None, body)
            }
            ("exists_one" | "existsOne", [name, body]) => {
                (LoopKind::ExistsOne, [Some(name), None], None, body)
            }
            ("exists_one" | "existsOne", [key, value, body]) => {
                (LoopKind::ExistsOne, [Some(key), Some(value)], None, body)
            }
            ("filter", [name, body]) => (LoopKind::Filter, [Some(name), None], None, body),
            ("map", [name, body]) => (LoopKind::Map, [Some(name), None], None, body),
            ("map", [name, filter, body]) => {
                (LoopKind::Map, [Some(name), None], Some(filter), body)
            }
            ("sortBy", [name, body]) => (LoopKind::SortBy, [Some(name), None], None, body),
            ("transformList" | "transformMap" | "transformMapEntry", [key, value, rest @ ..]) => {
                let (filter, body) = match rest {
                    [body] => (None, body),
                    [filter, body] => (Some(filter), body),
                    _ => return None,
                };
                let kind = match function {
                    "transformList" => LoopKind::Map,
                    "transformMap" => LoopKind::TransformMap,
                    _ => LoopKind::TransformMapEntry,
                };
                (kind, [Some(key), Some(value)], filter, body)
            }
            ("optMap" | "optFlatMap", [name, body]) => {
                return Some(self.check_optional_map_macro(
                    target,
                    name,
                    body,
                    function == "optFlatMap",
                ));
            }
            _ => return None,
        };
        Some(self.check_loop_macro(kind, target, names, filter, body))
    }

    fn check_has_macro(&mut self, offset: usize, arg: &Expr<'_>) -> CheckedExpr {
        let ExprKind::Select { operand, field, optional: false } = &arg.kind else {
            return self.report_error(offset, "invalid argument to has() macro");
        };
        let operand = self.check_expr(operand);
        self.resolve_field_type(arg.offset, &operand.operand, field);
        let cost = operand.operand.cost;
        let select =
            FieldSelection { operand: operand.node, field: (*field).into(), optional: false };
        computed_expr(ExpressionNode::Has(Box::new(select)), Type::Bool, cost)
    }

    fn check_loop_macro(
        &mut self,
        kind: LoopKind,
        target: &Expr<'_>,
        names: [Option<&Expr<'_>>; 2],
        filter: Option<&Expr<'_>>,
        body: &Expr<'_>,
    ) -> CheckedExpr {
        let collection = self.check_expr(target);
        let outer_local_count = self.locals.len();
        let has_two_variables = names[1].is_some();
        let [key, value] =
            self.loop_variables(target.offset, &collection.operand, has_two_variables);
        let key_ty = key.ty.clone();
        for (name, local) in names.into_iter().flatten().zip([key, value]) {
            let Some(name) = name.as_ident() else {
                return self.report_error(name.offset, "argument is not an identifier");
            };
            self.locals.push(LocalVariable { name: name.to_owned(), ..local });
        }
        let filter = filter.map(|filter| self.check_condition(filter));
        let wants_bool = matches!(
            kind,
            LoopKind::All | LoopKind::Exists | LoopKind::ExistsOne | LoopKind::Filter
        );
        let body_offset = body.offset;
        let body = if wants_bool { self.check_condition(body) } else { self.check_expr(body) };
        self.locals.truncate(outer_local_count);

        let ty = match (kind, &body.operand.ty) {
            (LoopKind::All | LoopKind::Exists | LoopKind::ExistsOne, _) => Type::Bool,
            (LoopKind::Map, ty) => Type::list(ty.clone()),
            // If `filter` is applied to a map, it returns a list of the map's keys.
            (LoopKind::Filter, _) => Type::list(key_ty),
            (LoopKind::SortBy, _) => collection.operand.ty.clone(),
            (LoopKind::TransformMap, ty) => Type::map(key_ty, ty.clone()),
            (LoopKind::TransformMapEntry, ty @ (Type::Map(_) | Type::Dyn)) => ty.clone(),
            (LoopKind::TransformMapEntry, ty) => {
                let message = format!("expected type 'map' but found '{ty}'");
                return self.report_error(body_offset, message);
            }
        };
        let filter_cost = filter.as_ref().map(|filter| filter.operand.cost);
        let (cost, size) =
            estimate_loop_cost_and_size(kind, &collection.operand, filter_cost, &body.operand);
        let filter = filter.map(|filter| filter.node);
        let loop_macro = LoopMacro {
            kind,
            collection: collection.node,
            has_two_variables,
            filter,
            body: body.node,
        };
        let mut result = computed_expr(ExpressionNode::Loop(Box::new(loop_macro)), ty, cost);
        result.operand.size = Some(size);
        result
    }

    /// Checks an expression that is used as a condition, and reports an error if its type is not
    /// `bool`.
    fn check_condition(&mut self, expr: &Expr<'_>) -> CheckedExpr {
        let condition = self.check_expr(expr);
        if !Type::Bool.accepts(&condition.operand.ty) {
            let message = format!("expected type 'bool' but found '{}'", condition.operand.ty);
            self.report_error(expr.offset, message);
        }
        condition
    }

    /// Returns the variables that a macro declares for each element of a list or map. A single
    /// variable is the item of a list, or the key of a map. With two variables, the first is the
    /// index or key, and the second is the value.
    fn loop_variables(
        &mut self,
        offset: usize,
        collection: &Operand,
        has_two_variables: bool,
    ) -> [LocalVariable; 2] {
        // The estimated size of a loop variable comes from the schema of the list or map. If the
        // list or map has no schema, Kubernetes uses the schema of the whole input data instead,
        // and so does Skiff.
        let root = self.env.root_decl.clone();
        let item = collection.decl.as_ref().map_or(root.clone(), |decl| decl.element().cloned());
        let local = |ty, decl| LocalVariable { name: String::new(), ty, decl };
        match &collection.ty {
            Type::List(item_ty) => {
                let value = local((**item_ty).clone(), item);
                if has_two_variables {
                    [local(Type::Int, None), value]
                } else {
                    [value, local(Type::Dyn, None)]
                }
            }
            Type::Map(map) => {
                let declared = collection.decl.as_ref().map(|decl| &decl.kind);
                let key = match declared {
                    Some(DeclKind::Map(_)) => Some(MAP_KEY_DECL.clone()),
                    Some(_) => None,
                    None => root,
                };
                [local(map.0.clone(), key), local(map.1.clone(), item)]
            }
            Type::Dyn => [local(Type::Dyn, None), local(Type::Dyn, None)],
            other => {
                let message = format!(
                    "expression of type '{other}' cannot be range of a comprehension (must be \
                     list, map, or dynamic)"
                );
                self.report_error(offset, message);
                [local(Type::Dyn, None), local(Type::Dyn, None)]
            }
        }
    }

    fn check_optional_map_macro(
        &mut self,
        target: &Expr<'_>,
        name: &Expr<'_>,
        body: &Expr<'_>,
        flat: bool,
    ) -> CheckedExpr {
        let optional = self.check_expr(target);
        let inner = match &optional.operand.ty {
            Type::Optional(inner) => (**inner).clone(),
            Type::Dyn => Type::Dyn,
            other => {
                let message = format!("expected type 'optional_type' but found '{other}'");
                return self.report_error(target.offset, message);
            }
        };
        let Some(variable) = name.as_ident() else {
            return self
                .report_error(name.offset, "optMap() variable name must be a simple identifier");
        };
        let decl = optional.operand.decl.clone().or_else(|| self.env.root_decl.clone());
        self.locals.push(LocalVariable { name: variable.to_owned(), ty: inner, decl });
        let body_offset = body.offset;
        let body = self.check_expr(body);
        self.locals.pop();
        if flat && !Type::optional(Type::Dyn).accepts(&body.operand.ty) {
            let message = format!("expected type 'optional_type' but found '{}'", body.operand.ty);
            return self.report_error(body_offset, message);
        }
        let ty = if flat { body.operand.ty } else { Type::optional(body.operand.ty) };
        // Estimate the cost of `target.optMap(name, body)` as Kubernetes does. Kubernetes rewrites
        // this macro into a longer expression, which reads `target` twice. That expression also has
        // a loop with no iterations, which only assigns the value to `name`.
        let read_cost = optional.operand.cost.plus(Range::exactly(1));
        let cost_if_present = read_cost.plus(body.operand.cost).plus(Range::exactly(LIST_COST + 1));
        let cost = read_cost.plus(Range { min: 1, max: cost_if_present.max });
        let node = OptionalMapMacro { optional: optional.node, body: body.node, flat };
        computed_expr(ExpressionNode::OptionalMap(Box::new(node)), ty, cost)
    }
}

/// Estimates a macro that loops over a collection. Returns the cost of the whole loop, and the size
/// of its result.
fn estimate_loop_cost_and_size(
    kind: LoopKind,
    collection: &Operand,
    filter_cost: Option<Range>,
    body: &Operand,
) -> (Range, Range) {
    let count = collection.estimated_size();
    let accumulator = Range::exactly(SELECT_COST);
    // A macro such as `list.all(x, body)` is a loop. Determine two costs. The cost of one iteration
    // includes evaluating `body`. The fixed cost covers starting and finishing the loop.
    let (cost_per_element, fixed_cost) = match kind {
        LoopKind::All => (Range { min: 3, max: body.cost.max.saturating_add(3) }, 1),
        LoopKind::Exists => (Range { min: 4, max: body.cost.max.saturating_add(4) }, 1),
        LoopKind::ExistsOne => (body.cost.plus(Range { min: 1, max: 2 }), 2),
        LoopKind::Filter => (body.cost.plus(Range { min: 1, max: LIST_COST + 3 }), LIST_COST + 1),
        LoopKind::Map => (body.cost.plus(Range::exactly(LIST_COST + 2)), LIST_COST + 1),
        LoopKind::TransformMap => (body.cost.plus(Range::exactly(3)), MAP_COST + 1),
        LoopKind::TransformMapEntry => (body.cost.plus(Range::exactly(2)), MAP_COST + 1),
        LoopKind::SortBy => (body.cost.plus(Range::exactly(LIST_COST + 2)), 2 * LIST_COST + 3),
    };
    let cost_per_element = match filter_cost {
        Some(filter_cost) => filter_cost.plus(cost_per_element.union_with(accumulator)),
        None => cost_per_element,
    };
    let mut cost =
        collection.cost.plus(count.times(cost_per_element)).plus(Range::exactly(fixed_cost));
    if kind == LoopKind::SortBy {
        let keys = Operand { ty: Type::list(body.ty.clone()), decl: None, ..collection.clone() };
        cost = cost.plus(estimate_pairwise_comparison(&[keys]).cost);
    }
    let is_bool = matches!(kind, LoopKind::All | LoopKind::Exists | LoopKind::ExistsOne);
    (cost, if is_bool { Range::exactly(1) } else { count })
}
