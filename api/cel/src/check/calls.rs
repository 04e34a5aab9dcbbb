//! Checks the types and estimates the cost of calls of functions and operators.

use std::sync::Arc;

use super::{CheckedExpr, TypeChecker, computed_expr, expr_with_estimated_size};
use crate::ast::Expr;
use crate::estimate::{CallEstimate, Operand, Range, SELECT_COST};
use crate::functions::Function;
use crate::pattern::Pattern;
use crate::program::{ExpressionNode, IndexAccess};
use crate::run::Run;
use crate::types::Type;
use crate::value::Constant;

/// The conversion functions. If the argument is a literal, as in `duration('1h')`, the conversion
/// is done at compile time.
const CONVERSIONS: [&str; 8] =
    ["bool", "bytes", "double", "duration", "int", "string", "timestamp", "uint"];

/// How a call is written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CallForm {
    /// `name(args)`, or an operator.
    Global,
    /// `receiver.name(args)`.
    Method,
}

impl TypeChecker<'_> {
    pub(super) fn type_check_function_call(
        &mut self,
        expr: &Expr<'_>,
        function: &str,
        target: Option<&Expr<'_>>,
        args: &[Expr<'_>],
    ) -> CheckedExpr {
        if let Some(expanded) = self.try_type_check_macro_call(expr, function, target, args) {
            return expanded;
        }
        match (function, args) {
            ("_?_:_", [condition, if_true, if_false]) => {
                return self.type_check_ternary_operator(expr.offset, condition, if_true, if_false);
            }
            ("_[_]", [operand, key]) => {
                return self.check_index_access(expr.offset, operand, key, false);
            }
            ("_[?_]", [operand, key]) => {
                return self.check_index_access(expr.offset, operand, key, true);
            }
            _ => {}
        }
        // A function in a namespace, such as `sets.contains(a, b)`, is parsed as a method call on
        // `sets`. So first look for a function with the dotted name.
        if let Some(target) = target
            && !self.starts_with_local_variable(target)
            && let Some(namespace) = target.qualified_name()
        {
            let name = format!("{namespace}.{function}");
            if self.env.functions_named(&name).next().is_some() {
                return self.resolve_overloads(expr.offset, &name, CallForm::Global, args.iter());
            }
        }
        if let Some(target) = target
            && let [other] = args
            && matches!(function, "or" | "orValue")
        {
            return self.type_check_fallback_for_optional(
                expr.offset,
                target,
                other,
                function == "orValue",
            );
        }
        let form = if target.is_some() { CallForm::Method } else { CallForm::Global };
        self.resolve_overloads(expr.offset, function, form, target.into_iter().chain(args))
    }

    /// Checks the arguments of a call, and finds the overloads of the function `name` that accept
    /// them.
    fn resolve_overloads<'x, 's: 'x>(
        &mut self,
        offset: usize,
        name: &str,
        form: CallForm,
        args: impl Iterator<Item = &'x Expr<'s>>,
    ) -> CheckedExpr {
        let mut nodes = Vec::new();
        let mut operands = Vec::new();
        let mut argument_offsets = Vec::new();
        let allowed_mixed_types_before = self.allows_mixed_types;
        self.allows_mixed_types |= name == "format";
        for arg in args {
            let arg_offset = arg.offset;
            let arg = self.check_expr(arg);
            nodes.push(arg.node);
            operands.push(arg.operand);
            argument_offsets.push(arg_offset);
        }
        self.allows_mixed_types = allowed_mixed_types_before;
        let mut candidates: Vec<&'static Function> = Vec::new();
        let mut result_type: Option<Type> = None;
        let mut estimate: Option<CallEstimate> = None;
        let mut is_declared = false;
        for function in self.env.functions_named(name) {
            is_declared = true;
            for overload in function.overloads {
                let Some(ty) = overload.result_type_for_arguments(
                    form == CallForm::Method,
                    operands.iter().map(|arg| &arg.ty),
                ) else {
                    continue;
                };
                if candidates.last().is_none_or(|last| !std::ptr::eq(*last, function)) {
                    candidates.push(function);
                }
                result_type = Some(match result_type {
                    // The matching overloads have different result types, so the type is known only
                    // at run time.
                    Some(other) if other.to_string() != ty.to_string() => Type::Dyn,
                    _ => ty,
                });
                let next = (overload.estimate)(&operands);
                estimate = Some(match estimate {
                    Some(other) => other.union_with(next),
                    None => next,
                });
            }
        }
        if !is_declared {
            let message = format!("undeclared reference to '{name}' (in container '')");
            return self.report_error(offset, message);
        }
        let Some((ty, estimate)) = result_type.zip(estimate) else {
            return self.report_no_matching_overload(offset, name, form, &operands);
        };
        let cost = operands.iter().fold(estimate.cost, |sum, arg| sum.plus(arg.cost));
        let precomputed = self.precompute_literal_arguments(name, &mut nodes, &argument_offsets);
        let node = match (precomputed, &candidates[..]) {
            (Some(constant), _) => ExpressionNode::Constant(constant),
            (None, [function]) => ExpressionNode::Call(function, nodes.into()),
            _ => ExpressionNode::Dispatch(candidates.into(), nodes.into()),
        };
        let mut call = computed_expr(node, ty, cost);
        call.operand.size = estimate.size.or(call.operand.size);
        if name == "dyn" {
            call.operand.size = operands[0].size;
        }
        call
    }

    fn report_no_matching_overload(
        &mut self,
        offset: usize,
        name: &str,
        form: CallForm,
        args: &[Operand],
    ) -> CheckedExpr {
        let types: Vec<String> = args.iter().map(|arg| arg.ty.to_string()).collect();
        let types = match (form, &types[..]) {
            (CallForm::Method, [receiver, args @ ..]) => {
                format!("{receiver}.({})", args.join(", "))
            }
            _ => format!("({})", types.join(", ")),
        };
        self.report_error(
            offset,
            format!("found no matching overload for '{name}' applied to '{types}'"),
        )
    }

    /// Processes the literal arguments of a function call at compile time, so that their errors are
    /// found before any object is validated.
    /// - A regular expression, as in `text.matches('a+')`, is parsed, and the parsed form replaces
    ///   it in `nodes`. The result is `None`.
    /// - A type conversion, such as `duration('1h')`, is computed. Its value is returned.
    fn precompute_literal_arguments(
        &mut self,
        name: &str,
        nodes: &mut [ExpressionNode],
        argument_offsets: &[usize],
    ) -> Option<Constant> {
        if matches!(name, "matches" | "find" | "findAll")
            && let [_, pattern @ ExpressionNode::Constant(Constant::Text(_)), ..] = nodes
            && let ExpressionNode::Constant(Constant::Text(source)) = &*pattern
        {
            match Pattern::parse_without_compiling(source) {
                Ok(parsed) => {
                    *pattern = ExpressionNode::Constant(Constant::Pattern(Arc::new(parsed)))
                }
                Err(err) => {
                    self.report_error(
                        argument_offsets[1],
                        format!("invalid {name} argument: {err}"),
                    );
                }
            }
            return None;
        }
        let [ExpressionNode::Constant(constant)] = nodes else { return None };
        if !CONVERSIONS.contains(&name) {
            return None;
        }
        let function = self.env.functions_named(name).next()?;
        // Compute a type conversion such as `int('42')` at compile time, but with a low cost limit.
        // If the string is too long for this limit, it is converted at run time instead. The
        // conversion then counts towards the expression's cost.
        match (function.body)(&mut Run::new(1_000), &[constant.as_value()]) {
            Ok(value) => Constant::from_value(&value),
            Err(err) if matches!(name, "duration" | "timestamp") && !err.is_limit() => {
                self.report_error(argument_offsets[0], format!("invalid {name} argument"));
                None
            }
            Err(_) => None,
        }
    }

    fn type_check_ternary_operator(
        &mut self,
        offset: usize,
        condition: &Expr<'_>,
        if_true: &Expr<'_>,
        if_false: &Expr<'_>,
    ) -> CheckedExpr {
        let condition = self.check_expr(condition);
        let if_true = self.check_expr(if_true);
        let if_false = self.check_expr(if_false);
        let true_type = &if_true.operand.ty;
        let false_type = &if_false.operand.ty;
        if !Type::Bool.accepts(&condition.operand.ty) || !true_type.accepts(false_type) {
            let operands = [condition.operand, if_true.operand, if_false.operand];
            return self.report_no_matching_overload(offset, "_?_:_", CallForm::Global, &operands);
        }
        let ty = match (true_type, false_type) {
            (Type::Dyn, _) | (_, Type::Dyn) => Type::Dyn,
            (Type::Null, other) => other.clone(),
            // In `condition ? [] : other`, the empty list has no item type. So the result gets the
            // type of `other`.
            (Type::List(item), other) if matches!(**item, Type::Dyn) => other.clone(),
            (ty, _) => ty.clone(),
        };
        let cost =
            condition.operand.cost.plus(if_true.operand.cost.union_with(if_false.operand.cost));
        let size = if_true.operand.estimated_size().union_with(if_false.operand.estimated_size());
        let nodes = [condition.node, if_true.node, if_false.node];
        let mut result = computed_expr(ExpressionNode::If(Box::new(nodes)), ty, cost);
        result.operand.size = Some(size);
        result
    }

    fn check_index_access(
        &mut self,
        offset: usize,
        operand: &Expr<'_>,
        key: &Expr<'_>,
        optional: bool,
    ) -> CheckedExpr {
        let operand = self.check_expr(operand);
        let key = self.check_expr(key);
        let (ty, through_optional) = match &operand.operand.ty {
            Type::Optional(inner) => (&**inner, true),
            ty => (ty, false),
        };
        let element = match ty {
            Type::Dyn => Some(Type::Dyn),
            Type::List(item) if Type::Int.accepts(&key.operand.ty) => Some((**item).clone()),
            Type::Map(map) if map.0.accepts(&key.operand.ty) => Some(map.1.clone()),
            _ => None,
        };
        let Some(element) = element else {
            let name = if optional { "_[?_]" } else { "_[_]" };
            return self.report_no_matching_overload(
                offset,
                name,
                CallForm::Global,
                &[operand.operand, key.operand],
            );
        };
        let ty = if optional || through_optional { Type::optional(element) } else { element };
        let cost = operand.operand.cost.plus(key.operand.cost).plus(Range::exactly(SELECT_COST));
        let decl = operand.operand.decl.as_ref().and_then(|decl| decl.element().cloned());
        let node = IndexAccess { operand: operand.node, key: key.node, optional };
        expr_with_estimated_size(ExpressionNode::Index(Box::new(node)), ty, cost, decl)
    }

    fn type_check_fallback_for_optional(
        &mut self,
        offset: usize,
        target: &Expr<'_>,
        other: &Expr<'_>,
        unwrap: bool,
    ) -> CheckedExpr {
        let target = self.check_expr(target);
        let other = self.check_expr(other);
        let inner = match &target.operand.ty {
            Type::Optional(inner) => (**inner).clone(),
            Type::Dyn => Type::Dyn,
            _ => {
                let name = if unwrap { "orValue" } else { "or" };
                return self.report_no_matching_overload(
                    offset,
                    name,
                    CallForm::Method,
                    &[target.operand, other.operand],
                );
            }
        };
        let wanted = if unwrap { inner.clone() } else { Type::optional(inner.clone()) };
        if !wanted.accepts(&other.operand.ty) {
            let name = if unwrap { "orValue" } else { "or" };
            return self.report_no_matching_overload(
                offset,
                name,
                CallForm::Method,
                &[target.operand, other.operand],
            );
        }
        // `optional.none()` has no known inner type, so the result gets the type of the fallback
        // argument.
        let ty = if matches!(inner, Type::Dyn) { other.operand.ty.clone() } else { wanted };
        let cost = target.operand.cost.plus(other.operand.cost).plus(Range::exactly(1));
        let operands = Box::new([target.node, other.node]);
        computed_expr(ExpressionNode::OptionalOr { operands, unwrap }, ty, cost)
    }
}
