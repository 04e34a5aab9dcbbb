//! The compiled form of an expression: a tree of nodes that the evaluator walks.

use std::sync::Arc;

use crate::estimate::Range;
use crate::eval::Evaluator;
use crate::functions::Function;
use crate::run::{Budget, Fault};
use crate::types::Type;
use crate::value::{Constant, Value};

/// An expression that was parsed and type-checked. It can be evaluated by many threads
/// at once.
#[derive(Debug)]
pub struct Program {
    pub(crate) node: ExpressionNode,
    pub(crate) ty: Type,
    pub(crate) cost: Range,
    /// The depth of the expression's syntax tree.
    pub(crate) depth: usize,
    /// Whether the expression reads each variable of the environment. The entries are in the order
    /// of declaration.
    pub(crate) is_variable_read: Box<[bool]>,
}

impl Program {
    /// Returns the type of the expression's result.
    pub fn ty(&self) -> &Type {
        &self.ty
    }

    /// Returns the estimated minimum and maximum cost of one evaluation.
    pub fn cost(&self) -> Range {
        self.cost
    }

    /// Whether the CEL expression reads a given variable. `variable` is an index into the variables
    /// that were declared with `Env::with_variable`.
    pub fn reads(&self, variable: usize) -> bool {
        self.is_variable_read.get(variable).copied().unwrap_or(false)
    }

    /// Evaluates the expression. `inputs` are the values of the environment's variables, in
    /// the order in which they were declared.
    pub fn evaluate<'a>(
        &'a self,
        inputs: &[Value<'a>],
        budget: &mut Budget,
    ) -> Result<Value<'a>, Fault> {
        let mut evaluator = Evaluator::new(inputs, budget.start_evaluation()?);
        let result = evaluator.eval(&self.node);
        budget.subtract_evaluation_usage(&evaluator.run, result)
    }
}

/// One node in the tree of a compiled expression.
#[derive(Debug)]
pub(crate) enum ExpressionNode {
    Constant(Constant),
    Variable(usize),
    /// A variable that a macro declares, such as `x` in `list.all(x, x > 0)`. The number is its
    /// index in the evaluator's stack of local variables.
    Local(usize),
    Select(Box<FieldSelection>),
    /// The macro `has(operand.field)`, which tests whether a field is present.
    Has(Box<FieldSelection>),
    Index(Box<IndexAccess>),
    And(Box<[ExpressionNode]>),
    Or(Box<[ExpressionNode]>),
    If(Box<[ExpressionNode; 3]>),
    List(Box<[ListItem]>),
    Map(Box<[MapEntry]>),
    Message(Box<MessageNode>),
    Call(&'static Function, Box<[ExpressionNode]>),
    /// A call with several candidate functions. The evaluator chooses the function at run time,
    /// when the types of the arguments are known.
    Dispatch(Box<[&'static Function]>, Box<[ExpressionNode]>),
    Loop(Box<LoopMacro>),
    OptionalMap(Box<OptionalMapMacro>),
    /// A call of `optional.or(other)`, or of `optional.orValue(other)` if `unwrap` is true.
    OptionalOr {
        operands: Box<[ExpressionNode; 2]>,
        unwrap: bool,
    },
}

#[derive(Debug)]
pub(crate) struct FieldSelection {
    pub(crate) operand: ExpressionNode,
    pub(crate) field: Box<str>,
    /// Whether the selection is written as `operand.?field`, so that its result is an optional.
    pub(crate) optional: bool,
}

#[derive(Debug)]
pub(crate) struct IndexAccess {
    pub(crate) operand: ExpressionNode,
    pub(crate) key: ExpressionNode,
    /// Whether the access is written as `operand[?key]`, so that its result is an optional.
    pub(crate) optional: bool,
}

#[derive(Debug)]
pub(crate) struct ListItem {
    pub(crate) value: ExpressionNode,
    pub(crate) optional: bool,
}

#[derive(Debug)]
pub(crate) struct MapEntry {
    pub(crate) key: ExpressionNode,
    pub(crate) value: ExpressionNode,
    pub(crate) optional: bool,
}

#[derive(Debug)]
pub(crate) struct MessageNode {
    pub(crate) name: Arc<str>,
    /// The fields of an object literal such as `Object{name: value}`. Each tuple has the field's
    /// name, its value, and whether the name has a leading `?`. With `?name: value`, the value has
    /// CEL's `optional` type, which is like Rust's `Option`. The field is then set only if the
    /// value is present.
    pub(crate) fields: Box<[(Box<str>, ExpressionNode, bool)]>,
}

/// A macro that loops over a list or a map, such as `all`, `filter` or `map`.
#[derive(Debug)]
pub(crate) struct LoopMacro {
    pub(crate) kind: LoopKind,
    /// The list or map that the macro loops over.
    pub(crate) collection: ExpressionNode,
    /// Whether the macro declares two variables: one for the index or key, and one for the value.
    pub(crate) has_two_variables: bool,
    /// An optional condition. The macro skips an element if this condition is false for it.
    pub(crate) filter: Option<ExpressionNode>,
    pub(crate) body: ExpressionNode,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LoopKind {
    All,
    Exists,
    ExistsOne,
    /// The macros `map` and `transformList`, which build a new list.
    Map,
    Filter,
    TransformMap,
    TransformMapEntry,
    SortBy,
}

/// The macro `optional.optMap(name, body)`, or `optional.optFlatMap(name, body)` if `flat` is true.
#[derive(Debug)]
pub(crate) struct OptionalMapMacro {
    pub(crate) optional: ExpressionNode,
    pub(crate) body: ExpressionNode,
    pub(crate) flat: bool,
}

impl ExpressionNode {
    /// Whether this part of a CEL expression only reads variables, fields and elements, and
    /// computes nothing. Kubernetes limits the cost of running an expression. Such a read is free
    /// as the key in `a[key]`, or as a branch of `condition ? a : b`.
    pub(crate) fn only_reads_data(&self) -> bool {
        match self {
            ExpressionNode::Variable(_) | ExpressionNode::Local(_) => true,
            ExpressionNode::Select(select) => select.operand.only_reads_data(),
            ExpressionNode::Index(index) => {
                let key = &index.key;
                index.operand.only_reads_data()
                    && (key.only_reads_data() || matches!(key, ExpressionNode::Constant(_)))
            }
            _ => false,
        }
    }
}
