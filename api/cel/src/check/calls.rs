//! Calls of functions and operators.

use std::sync::Arc;

use super::{Checked, Checker, checked, sized};
use crate::ast::Expr;
use crate::estimate::{CallEstimate, Operand, Range, SELECT};
use crate::functions::Function;
use crate::pattern::Pattern;
use crate::program::{Index, Node};
use crate::run::Run;
use crate::types::Type;
use crate::value::Constant;

/// Functions that are computed while compiling if their argument is a literal.
const CONVERSIONS: [&str; 8] =
    ["bool", "bytes", "double", "duration", "int", "string", "timestamp", "uint"];

impl Checker<'_> {
    pub(super) fn call(
        &mut self,
        expr: &Expr<'_>,
        function: &str,
        target: Option<&Expr<'_>>,
        args: &[Expr<'_>],
    ) -> Checked {
        if let Some(expanded) = self.expand(expr, function, target, args) {
            return expanded;
        }
        match (function, args) {
            ("_?_:_", [condition, yes, no]) => {
                return self.conditional(expr.at, condition, yes, no);
            }
            ("_[_]", [operand, key]) => return self.index(expr.at, operand, key, false),
            ("_[?_]", [operand, key]) => return self.index(expr.at, operand, key, true),
            _ => {}
        }
        // `sets.contains(a, b)` looks like a method of `sets`.
        if let Some(target) = target
            && !self.is_local(target)
            && let Some(namespace) = target.qualified_name()
        {
            let name = format!("{namespace}.{function}");
            if self.env.functions(&name).next().is_some() {
                return self.resolve(expr.at, &name, false, args.iter());
            }
        }
        if let (Some(target), [other], "or" | "orValue") = (target, args, function) {
            return self.optional_or(expr.at, target, other, function == "orValue");
        }
        self.resolve(expr.at, function, target.is_some(), target.into_iter().chain(args))
    }

    /// Finds the functions that take these arguments.
    fn resolve<'x, 's: 'x>(
        &mut self,
        at: usize,
        name: &str,
        method: bool,
        args: impl Iterator<Item = &'x Expr<'s>>,
    ) -> Checked {
        let mut nodes = Vec::new();
        let mut operands = Vec::new();
        let mut places = Vec::new();
        let mixed_around = self.mixes_types;
        self.mixes_types |= name == "format";
        for arg in args {
            let arg_at = arg.at;
            let arg = self.check(arg);
            nodes.push(arg.node);
            operands.push(arg.operand);
            places.push(arg_at);
        }
        self.mixes_types = mixed_around;
        let mut found: Vec<&'static Function> = Vec::new();
        let mut result: Option<Type> = None;
        let mut estimate: Option<CallEstimate> = None;
        let mut known = false;
        for function in self.env.functions(name) {
            known = true;
            for overload in function.overloads {
                let Some(ty) = overload.accept(method, operands.iter().map(|arg| &arg.ty)) else {
                    continue;
                };
                if found.last().is_none_or(|last| !std::ptr::eq(*last, function)) {
                    found.push(function);
                }
                result = Some(match result {
                    // Which one it is turns out at run time.
                    Some(other) if other.to_string() != ty.to_string() => Type::Dyn,
                    _ => ty,
                });
                let next = (overload.estimate)(&operands);
                estimate = Some(match estimate {
                    Some(other) => other.or(next),
                    None => next,
                });
            }
        }
        let (Some(ty), Some(estimate)) = (result, estimate) else {
            return self.no_overload(at, name, method, known, &operands);
        };
        let cost = operands.iter().fold(estimate.cost, |sum, arg| sum.plus(arg.cost));
        let literal = self.literal_arguments(name, &mut nodes, &places);
        let node = match (literal, &found[..]) {
            (Some(constant), _) => Node::Constant(constant),
            (None, [function]) => Node::Call(function, nodes.into()),
            _ => Node::Dispatch(found.into(), nodes.into()),
        };
        let mut call = checked(node, ty, cost);
        call.operand.size = estimate.size.or(call.operand.size);
        if name == "dyn" {
            call.operand.size = operands[0].size;
        }
        call
    }

    fn no_overload(
        &mut self,
        at: usize,
        name: &str,
        method: bool,
        known: bool,
        args: &[Operand],
    ) -> Checked {
        if !known {
            return self.fail(at, format!("undeclared reference to '{name}' (in container '')"));
        }
        let types: Vec<String> = args.iter().map(|arg| arg.ty.to_string()).collect();
        let types = match (method, &types[..]) {
            (true, [receiver, args @ ..]) => format!("{receiver}.({})", args.join(", ")),
            _ => format!("({})", types.join(", ")),
        };
        self.fail(at, format!("found no matching overload for '{name}' applied to '{types}'"))
    }

    /// Checks a literal regular expression, and computes conversions of literals. Their
    /// mistakes are found here, not when an object arrives.
    fn literal_arguments(
        &mut self,
        name: &str,
        nodes: &mut [Node],
        places: &[usize],
    ) -> Option<Constant> {
        if matches!(name, "matches" | "find" | "findAll")
            && let [_, pattern @ Node::Constant(Constant::Text(_)), ..] = nodes
            && let Node::Constant(Constant::Text(source)) = &*pattern
        {
            match Pattern::parsed(source) {
                Ok(compiled) => *pattern = Node::Constant(Constant::Pattern(Arc::new(compiled))),
                Err(err) => {
                    self.fail(places[1], format!("invalid {name} argument: {err}"));
                }
            }
            return None;
        }
        let [Node::Constant(constant)] = nodes else { return None };
        if !CONVERSIONS.contains(&name) {
            return None;
        }
        let function = self.env.functions(name).next()?;
        // Long texts are converted when the expression runs, at its cost.
        match (function.body)(&mut Run::new(1_000), &[constant.value()]) {
            Ok(value) => Constant::of(&value),
            Err(err) if matches!(name, "duration" | "timestamp") && !err.is_limit() => {
                self.fail(places[0], format!("invalid {name} argument"));
                None
            }
            Err(_) => None,
        }
    }

    fn conditional(
        &mut self,
        at: usize,
        condition: &Expr<'_>,
        yes: &Expr<'_>,
        no: &Expr<'_>,
    ) -> Checked {
        let condition = self.check(condition);
        let yes = self.check(yes);
        let no = self.check(no);
        let a = &yes.operand.ty;
        let b = &no.operand.ty;
        if !Type::Bool.accepts(&condition.operand.ty) || !a.accepts(b) {
            let operands = [condition.operand, yes.operand, no.operand];
            return self.no_overload(at, "_?_:_", false, true, &operands);
        }
        let ty = match (a, b) {
            (Type::Dyn, _) | (_, Type::Dyn) => Type::Dyn,
            (Type::Null, other) => other.clone(),
            // An empty list has the type of the other one.
            (Type::List(item), other) if matches!(**item, Type::Dyn) => other.clone(),
            (known, _) => known.clone(),
        };
        let cost = condition.operand.cost.plus(yes.operand.cost.or(no.operand.cost));
        let size = yes.operand.size().or(no.operand.size());
        let nodes = [condition.node, yes.node, no.node];
        let mut result = checked(Node::If(Box::new(nodes)), ty, cost);
        result.operand.size = Some(size);
        result
    }

    fn index(&mut self, at: usize, operand: &Expr<'_>, key: &Expr<'_>, optional: bool) -> Checked {
        let operand = self.check(operand);
        let key = self.check(key);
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
            return self.no_overload(at, name, false, true, &[operand.operand, key.operand]);
        };
        let ty = if optional || through_optional { Type::optional(element) } else { element };
        let cost = operand.operand.cost.plus(key.operand.cost).plus(Range::of(SELECT));
        let decl = operand.operand.decl.as_ref().and_then(|decl| decl.element().cloned());
        let node = Index { operand: operand.node, key: key.node, optional };
        sized(Node::Index(Box::new(node)), ty, cost, decl)
    }

    fn optional_or(
        &mut self,
        at: usize,
        target: &Expr<'_>,
        other: &Expr<'_>,
        unwrap: bool,
    ) -> Checked {
        let target = self.check(target);
        let other = self.check(other);
        let inner = match &target.operand.ty {
            Type::Optional(inner) => (**inner).clone(),
            Type::Dyn => Type::Dyn,
            _ => {
                let name = if unwrap { "orValue" } else { "or" };
                return self.no_overload(at, name, true, true, &[target.operand, other.operand]);
            }
        };
        let wanted = if unwrap { inner.clone() } else { Type::optional(inner.clone()) };
        if !wanted.accepts(&other.operand.ty) {
            let name = if unwrap { "orValue" } else { "or" };
            return self.no_overload(at, name, true, true, &[target.operand, other.operand]);
        }
        // `optional.none()` takes the type of what replaces it.
        let ty = if matches!(inner, Type::Dyn) { other.operand.ty.clone() } else { wanted };
        let cost = target.operand.cost.plus(other.operand.cost).plus(Range::of(1));
        let operands = Box::new([target.node, other.node]);
        checked(Node::OptionalOr { operands, unwrap }, ty, cost)
    }
}
