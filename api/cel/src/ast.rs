//! Syntax tree of an expression, before type checking.

use crate::value::Constant;

/// One node with its position in the source.
#[derive(Debug)]
pub(crate) struct Expr<'s> {
    pub(crate) kind: ExprKind<'s>,
    /// Byte offset of the token that errors point at.
    pub(crate) offset: usize,
    /// Levels of nodes from here down. Bounded, so that recursion over a tree is.
    pub(crate) depth: usize,
}

#[derive(Debug)]
pub(crate) enum ExprKind<'s> {
    Literal(Constant),
    Ident(&'s str),
    /// `operand.field` or `operand.?field`.
    Select {
        operand: Box<Expr<'s>>,
        field: &'s str,
        optional: bool,
    },
    /// A function, an operator such as `_+_`, or a macro.
    Call {
        function: &'s str,
        target: Option<Box<Expr<'s>>>,
        args: Vec<Expr<'s>>,
    },
    /// Two or more terms of `&&`.
    And(Vec<Expr<'s>>),
    /// Two or more terms of `||`.
    Or(Vec<Expr<'s>>),
    List(Vec<ListElement<'s>>),
    Map(Vec<MapLiteralEntry<'s>>),
    /// `Name{field: value}`.
    Message {
        name: String,
        fields: Vec<MessageField<'s>>,
    },
}

/// An element of a list; `?element` takes the value out of an optional.
#[derive(Debug)]
pub(crate) struct ListElement<'s> {
    pub(crate) value: Expr<'s>,
    pub(crate) optional: bool,
}

#[derive(Debug)]
pub(crate) struct MapLiteralEntry<'s> {
    pub(crate) key: Expr<'s>,
    pub(crate) value: Expr<'s>,
    pub(crate) optional: bool,
}

#[derive(Debug)]
pub(crate) struct MessageField<'s> {
    pub(crate) name: &'s str,
    pub(crate) value: Expr<'s>,
    pub(crate) optional: bool,
}

impl<'s> Expr<'s> {
    /// The dotted name that a chain of plain selections spells, such as
    /// `authorizer.requestResource`.
    pub(crate) fn qualified_name(&self) -> Option<String> {
        match &self.kind {
            ExprKind::Ident(name) => Some((*name).to_owned()),
            ExprKind::Select { operand, field, optional: false } => {
                Some(format!("{}.{field}", operand.qualified_name()?))
            }
            _ => None,
        }
    }

    /// The name of a plain identifier.
    pub(crate) fn as_ident(&self) -> Option<&'s str> {
        match self.kind {
            ExprKind::Ident(name) => Some(name),
            _ => None,
        }
    }
}
