//! Macros: `has`, and those that go through lists, maps and optionals.
//!
//! Upstream expands them to loops over an accumulator. Their cost estimates follow that
//! expansion: reading the accumulator costs 1, as does each operator on it.

use super::{Checked, Checker, Local, checked};
use crate::ast::{Expr, Kind};
use crate::estimate::{LIST, MAP, Operand, Range, SELECT, compare_pairs};
use crate::program::{Fold, FoldKind, Node, OptionalMap, Select};
use crate::types::{DeclKind, KEY, Type};

impl Checker<'_> {
    /// Checks a macro; `None` if this is a call of a function.
    pub(super) fn expand(
        &mut self,
        expr: &Expr<'_>,
        function: &str,
        target: Option<&Expr<'_>>,
        args: &[Expr<'_>],
    ) -> Option<Checked> {
        let Some(target) = target else {
            return match (function, args) {
                ("has", [arg]) => Some(self.has(expr.at, arg)),
                _ => None,
            };
        };
        let (kind, names, filter, body) = match (function, args) {
            ("all", [name, body]) => (FoldKind::All, [Some(name), None], None, body),
            ("all", [key, value, body]) => (FoldKind::All, [Some(key), Some(value)], None, body),
            ("exists", [name, body]) => (FoldKind::Exists, [Some(name), None], None, body),
            ("exists", [key, value, body]) => {
                (FoldKind::Exists, [Some(key), Some(value)], None, body)
            }
            ("exists_one" | "existsOne", [name, body]) => {
                (FoldKind::ExistsOne, [Some(name), None], None, body)
            }
            ("exists_one" | "existsOne", [key, value, body]) => {
                (FoldKind::ExistsOne, [Some(key), Some(value)], None, body)
            }
            ("filter", [name, body]) => (FoldKind::Filter, [Some(name), None], None, body),
            ("map", [name, body]) => (FoldKind::Map, [Some(name), None], None, body),
            ("map", [name, filter, body]) => {
                (FoldKind::Map, [Some(name), None], Some(filter), body)
            }
            ("sortBy", [name, body]) => (FoldKind::SortBy, [Some(name), None], None, body),
            ("transformList" | "transformMap" | "transformMapEntry", [key, value, rest @ ..]) => {
                let (filter, body) = match rest {
                    [body] => (None, body),
                    [filter, body] => (Some(filter), body),
                    _ => return None,
                };
                let kind = match function {
                    "transformList" => FoldKind::Map,
                    "transformMap" => FoldKind::TransformMap,
                    _ => FoldKind::TransformMapEntry,
                };
                (kind, [Some(key), Some(value)], filter, body)
            }
            ("optMap" | "optFlatMap", [name, body]) => {
                return Some(self.optional_map(target, name, body, function == "optFlatMap"));
            }
            _ => return None,
        };
        Some(self.fold(kind, target, names, filter, body))
    }

    fn has(&mut self, at: usize, arg: &Expr<'_>) -> Checked {
        let Kind::Select { operand, field, optional: false } = &arg.kind else {
            return self.fail(at, "invalid argument to has() macro");
        };
        let operand = self.check(operand);
        self.field(arg.at, &operand.operand, field);
        let cost = operand.operand.cost;
        let select = Select { operand: operand.node, field: (*field).into(), optional: false };
        checked(Node::Has(Box::new(select)), Type::Bool, cost)
    }

    fn fold(
        &mut self,
        kind: FoldKind,
        target: &Expr<'_>,
        names: [Option<&Expr<'_>>; 2],
        filter: Option<&Expr<'_>>,
        body: &Expr<'_>,
    ) -> Checked {
        let range = self.check(target);
        let outer = self.locals.len();
        let pairs = names[1].is_some();
        let [key, value] = self.elements(target.at, &range.operand, pairs);
        let key_ty = key.ty.clone();
        for (name, local) in names.into_iter().flatten().zip([key, value]) {
            let Some(name) = name.as_ident() else {
                return self.fail(name.at, "argument is not an identifier");
            };
            self.locals.push(Local { name: name.to_owned(), ..local });
        }
        let filter = filter.map(|filter| self.condition(filter));
        let wants_bool = matches!(
            kind,
            FoldKind::All | FoldKind::Exists | FoldKind::ExistsOne | FoldKind::Filter
        );
        let body_at = body.at;
        let body = if wants_bool { self.condition(body) } else { self.check(body) };
        self.locals.truncate(outer);

        let ty = match (kind, &body.operand.ty) {
            (FoldKind::All | FoldKind::Exists | FoldKind::ExistsOne, _) => Type::Bool,
            (FoldKind::Map, ty) => Type::list(ty.clone()),
            // Of a map, `filter` returns the keys.
            (FoldKind::Filter, _) => Type::list(key_ty),
            (FoldKind::SortBy, _) => range.operand.ty.clone(),
            (FoldKind::TransformMap, ty) => Type::map(key_ty, ty.clone()),
            (FoldKind::TransformMapEntry, ty @ (Type::Map(_) | Type::Dyn)) => ty.clone(),
            (FoldKind::TransformMapEntry, ty) => {
                let message = format!("expected type 'map' but found '{ty}'");
                return self.fail(body_at, message);
            }
        };
        let filter_cost = filter.as_ref().map(|filter| filter.operand.cost);
        let (cost, size) = fold_cost(kind, &range.operand, filter_cost, &body.operand);
        let filter = filter.map(|filter| filter.node);
        let fold = Fold { kind, range: range.node, pairs, filter, body: body.node };
        let mut result = checked(Node::Fold(Box::new(fold)), ty, cost);
        result.operand.size = Some(size);
        result
    }

    /// An expression that has to be true or false.
    fn condition(&mut self, expr: &Expr<'_>) -> Checked {
        let condition = self.check(expr);
        if !Type::Bool.accepts(&condition.operand.ty) {
            let message = format!("expected type 'bool' but found '{}'", condition.operand.ty);
            self.fail(expr.at, message);
        }
        condition
    }

    /// Variables for the elements of a list or map. Alone, the first is the item of a list
    /// or the key of a map; of two, it is the index or the key.
    fn elements(&mut self, at: usize, range: &Operand, pairs: bool) -> [Local; 2] {
        // Without a declared path, upstream takes a name for the root of the data.
        let root = self.env.root.clone();
        let item = range.decl.as_ref().map_or(root.clone(), |decl| decl.element().cloned());
        let local = |ty, decl| Local { name: String::new(), ty, decl };
        match &range.ty {
            Type::List(item_ty) => {
                let value = local((**item_ty).clone(), item);
                if pairs {
                    [local(Type::Int, None), value]
                } else {
                    [value, local(Type::Dyn, None)]
                }
            }
            Type::Map(map) => {
                let declared = range.decl.as_ref().map(|decl| &decl.kind);
                let key = match declared {
                    Some(DeclKind::Map(_)) => Some(KEY.clone()),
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
                self.fail(at, message);
                [local(Type::Dyn, None), local(Type::Dyn, None)]
            }
        }
    }

    fn optional_map(
        &mut self,
        target: &Expr<'_>,
        name: &Expr<'_>,
        body: &Expr<'_>,
        flat: bool,
    ) -> Checked {
        let optional = self.check(target);
        let inner = match &optional.operand.ty {
            Type::Optional(inner) => (**inner).clone(),
            Type::Dyn => Type::Dyn,
            other => {
                let message = format!("expected type 'optional_type' but found '{other}'");
                return self.fail(target.at, message);
            }
        };
        let Some(variable) = name.as_ident() else {
            return self.fail(name.at, "optMap() variable name must be a simple identifier");
        };
        let decl = optional.operand.decl.clone().or_else(|| self.env.root.clone());
        self.locals.push(Local { name: variable.to_owned(), ty: inner, decl });
        let body_at = body.at;
        let body = self.check(body);
        self.locals.pop();
        if flat && !Type::optional(Type::Dyn).accepts(&body.operand.ty) {
            let message = format!("expected type 'optional_type' but found '{}'", body.operand.ty);
            return self.fail(body_at, message);
        }
        let ty = if flat { body.operand.ty } else { Type::optional(body.operand.ty) };
        // The expansion reads the target twice and binds it in a loop that never runs.
        let read = optional.operand.cost.plus(Range::of(1));
        let most = read.plus(body.operand.cost).plus(Range::of(LIST + 1));
        let cost = read.plus(Range { min: 1, max: most.max });
        let node = OptionalMap { optional: optional.node, body: body.node, flat };
        checked(Node::OptionalMap(Box::new(node)), ty, cost)
    }
}

/// Cost of a whole loop, and the size of its result.
fn fold_cost(
    kind: FoldKind,
    range: &Operand,
    filter: Option<Range>,
    body: &Operand,
) -> (Range, Range) {
    let count = range.size();
    let accumulator = Range::of(SELECT);
    // What each element costs beside the body, and what start and end of the loop cost.
    let (each, ends) = match kind {
        FoldKind::All => (Range { min: 3, max: body.cost.max.saturating_add(3) }, 1),
        FoldKind::Exists => (Range { min: 4, max: body.cost.max.saturating_add(4) }, 1),
        FoldKind::ExistsOne => (body.cost.plus(Range { min: 1, max: 2 }), 2),
        FoldKind::Filter => (body.cost.plus(Range { min: 1, max: LIST + 3 }), LIST + 1),
        FoldKind::Map => (body.cost.plus(Range::of(LIST + 2)), LIST + 1),
        FoldKind::TransformMap => (body.cost.plus(Range::of(3)), MAP + 1),
        FoldKind::TransformMapEntry => (body.cost.plus(Range::of(2)), MAP + 1),
        FoldKind::SortBy => (body.cost.plus(Range::of(LIST + 2)), 2 * LIST + 3),
    };
    let each = match filter {
        Some(filter) => filter.plus(each.or(accumulator)),
        None => each,
    };
    let mut cost = range.cost.plus(count.times(each)).plus(Range::of(ends));
    if kind == FoldKind::SortBy {
        let keys = Operand { ty: Type::list(body.ty.clone()), decl: None, ..range.clone() };
        cost = cost.plus(compare_pairs(&[keys]).cost);
    }
    let is_bool = matches!(kind, FoldKind::All | FoldKind::Exists | FoldKind::ExistsOne);
    (cost, if is_bool { Range::of(1) } else { count })
}
