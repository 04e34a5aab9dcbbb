//! The syntax tree of an expression, as the parser builds it before type checking.

use crate::value::Constant;

/// One node of the syntax tree, with its position in the expression's source.
#[derive(Debug)]
pub(crate) struct Expr<'s> {
    pub(crate) kind: ExprKind<'s>,
    /// The byte offset of a token. Error messages about this node point at that token.
    pub(crate) offset: usize,
    /// The depth of the subtree that begins at this node. The parser limits the depth, so that
    /// recursion over the tree cannot overflow the stack.
    pub(crate) depth: usize,
}

#[derive(Debug)]
pub(crate) enum ExprKind<'s> {
    Literal(Constant),
    Ident(&'s str),
    /// The selection of a field, written as `operand.field` or `operand.?field`.
    Select {
        operand: Box<Expr<'s>>,
        field: &'s str,
        optional: bool,
    },
    /// A call of a function, of a macro, or of an operator such as `_+_`.
    Call {
        function: &'s str,
        target: Option<Box<Expr<'s>>>,
        args: Vec<Expr<'s>>,
    },
    /// Two or more terms that are joined by `&&`.
    And(Vec<Expr<'s>>),
    /// Two or more terms that are joined by `||`.
    Or(Vec<Expr<'s>>),
    List(Vec<ListElement<'s>>),
    Map(Vec<MapLiteralEntry<'s>>),
    /// The construction of a typed object, written as `Name{field: value}`.
    Message {
        name: String,
        fields: Vec<MessageField<'s>>,
    },
}

/// An element of a list literal. `?element` marks an optional. The list gets the optional's value
/// if there is one.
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
    /// Returns the expression as a dotted name, such as `authorizer.requestResource`. Returns
    /// `None` unless the expression consists only of an identifier and non-optional field
    /// selections.
    pub(crate) fn qualified_name(&self) -> Option<String> {
        match &self.kind {
            ExprKind::Ident(name) => Some((*name).to_owned()),
            ExprKind::Select { operand, field, optional: false } => {
                Some(format!("{}.{field}", operand.qualified_name()?))
            }
            _ => None,
        }
    }

    /// Returns the identifier's name, or `None` if the expression is not a plain identifier.
    pub(crate) fn as_ident(&self) -> Option<&'s str> {
        match self.kind {
            ExprKind::Ident(name) => Some(name),
            _ => None,
        }
    }
}
