//! List values. A list is a JSON array of the input data, a constant of the program, or a list that
//! an expression has built.

use std::rc::Rc;

use serde_json::Value as Json;

use super::built::{Built, DepthAndBytes};
use super::{Constant, Value};
use crate::types::{ANY, Decl, DeclKind, ListOrder};

static ATOMIC: ListOrder = ListOrder::Atomic;

/// A list value in an expression.
#[derive(Debug, Clone)]
pub enum List<'a> {
    /// A JSON array and its declared type.
    Json(&'a [Json], &'a Decl),
    /// A list literal whose items are all constants.
    #[doc(hidden)]
    Constant(&'a [Constant]),
    /// A list that an expression has built. The result of `a + b` keeps the `ListOrder` of `a`.
    Built(Rc<Built<Vec<Value<'a>>>>, &'a ListOrder),
}

impl<'a> List<'a> {
    pub(crate) fn new(items: Vec<Value<'a>>) -> List<'a> {
        List::with_order(items, &ATOMIC)
    }

    pub(crate) fn with_order(items: Vec<Value<'a>>, order: &'a ListOrder) -> List<'a> {
        List::Built(Built::new(DepthAndBytes::of_container(items.iter()), items), order)
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            List::Json(items, _) => items.len(),
            List::Constant(items) => items.len(),
            List::Built(items, _) => items.len(),
        }
    }

    pub(crate) fn get(&self, index: usize) -> Option<Value<'a>> {
        match self {
            List::Json(items, decl) => {
                Some(Value::json(items.get(index)?, declared_type_of_list_items(decl)))
            }
            List::Constant(items) => Some(items.get(index)?.as_value()),
            List::Built(items, _) => items.get(index).cloned(),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Value<'a>> + '_ {
        (0..self.len()).filter_map(|index| self.get(index))
    }

    /// Returns the list's `x-kubernetes-list-type`, which decides whether the order of its items
    /// matters.
    pub(crate) fn order(&self) -> &'a ListOrder {
        match self {
            List::Json(_, Decl { kind: DeclKind::List(list), .. }) => &list.order,
            List::Built(_, order) => order,
            _ => &ATOMIC,
        }
    }
}

fn declared_type_of_list_items(decl: &Decl) -> &Decl {
    match &decl.kind {
        DeclKind::List(list) => &list.items,
        _ => &ANY,
    }
}
