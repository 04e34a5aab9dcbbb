//! Compiled expressions.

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
    pub(crate) node: Node,
    pub(crate) ty: Type,
    pub(crate) cost: Range,
    /// Levels of nodes.
    pub(crate) depth: usize,
    /// For each variable of the environment whether the expression reads it.
    pub(crate) is_variable_read: Box<[bool]>,
}

impl Program {
    /// Type of the result.
    pub fn ty(&self) -> &Type {
        &self.ty
    }

    /// Estimated cost.
    pub fn cost(&self) -> Range {
        self.cost
    }

    /// Whether the expression reads the environment's variable with this index.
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
        let mut evaluator = Evaluator::new(inputs, budget.start_run()?);
        let result = evaluator.eval(&self.node);
        budget.charge_finished_run(&evaluator.run, result)
    }
}

/// One step of a program.
#[derive(Debug)]
pub(crate) enum Node {
    Constant(Constant),
    Variable(usize),
    /// A variable of a macro, by its place on the stack.
    Local(usize),
    Select(Box<FieldSelection>),
    /// `has(operand.field)`
    Has(Box<FieldSelection>),
    Index(Box<IndexAccess>),
    And(Box<[Node]>),
    Or(Box<[Node]>),
    If(Box<[Node; 3]>),
    List(Box<[ListItem]>),
    Map(Box<[MapEntry]>),
    Message(Box<MessageNode>),
    Call(&'static Function, Box<[Node]>),
    /// A call whose function depends on the types that the arguments turn out to have.
    Dispatch(Box<[&'static Function]>, Box<[Node]>),
    Loop(Box<LoopMacro>),
    OptionalMap(Box<OptionalMapMacro>),
    /// `optional.or(other)`, or `optional.orValue(other)`.
    OptionalOr {
        operands: Box<[Node; 2]>,
        unwrap: bool,
    },
}

#[derive(Debug)]
pub(crate) struct FieldSelection {
    pub(crate) operand: Node,
    pub(crate) field: Box<str>,
    /// `operand.?field`
    pub(crate) optional: bool,
}

#[derive(Debug)]
pub(crate) struct IndexAccess {
    pub(crate) operand: Node,
    pub(crate) key: Node,
    /// `operand[?key]`
    pub(crate) optional: bool,
}

#[derive(Debug)]
pub(crate) struct ListItem {
    pub(crate) value: Node,
    pub(crate) optional: bool,
}

#[derive(Debug)]
pub(crate) struct MapEntry {
    pub(crate) key: Node,
    pub(crate) value: Node,
    pub(crate) optional: bool,
}

#[derive(Debug)]
pub(crate) struct MessageNode {
    pub(crate) name: Arc<str>,
    /// Name, value, and whether the value is an optional to take it from.
    pub(crate) fields: Box<[(Box<str>, Node, bool)]>,
}

/// A macro that goes through a list or a map.
#[derive(Debug)]
pub(crate) struct LoopMacro {
    pub(crate) kind: LoopKind,
    pub(crate) collection: Node,
    /// Whether there are two variables: index or key, and value.
    pub(crate) has_two_variables: bool,
    /// Only elements for which this is true count.
    pub(crate) filter: Option<Node>,
    pub(crate) body: Node,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LoopKind {
    All,
    Exists,
    ExistsOne,
    /// `map` and `transformList`
    Map,
    Filter,
    TransformMap,
    TransformMapEntry,
    SortBy,
}

/// `optional.optMap(name, body)` and `optional.optFlatMap(name, body)`
#[derive(Debug)]
pub(crate) struct OptionalMapMacro {
    pub(crate) optional: Node,
    pub(crate) body: Node,
    pub(crate) flat: bool,
}

impl Node {
    /// Whether the node only reads variables, fields and elements. Upstream does not charge
    /// for these as a key, or behind `?` and `:`.
    pub(crate) fn only_reads_data(&self) -> bool {
        match self {
            Node::Variable(_) | Node::Local(_) => true,
            Node::Select(select) => select.operand.only_reads_data(),
            Node::Index(index) => {
                let key = &index.key;
                index.operand.only_reads_data()
                    && (key.only_reads_data() || matches!(key, Node::Constant(_)))
            }
            _ => false,
        }
    }
}
