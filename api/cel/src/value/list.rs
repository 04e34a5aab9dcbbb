//! Lists: arrays of an object, literals, and what expressions build.

use std::rc::Rc;

use serde_json::Value as Json;

use super::built::{Built, DepthAndBytes};
use super::{Constant, Value};
use crate::types::{ANY, Decl, DeclKind, ListOrder};

static ATOMIC: ListOrder = ListOrder::Atomic;

/// A list.
#[derive(Debug, Clone)]
pub enum List<'a> {
    /// An array and its declared type.
    Json(&'a [Json], &'a Decl),
    /// A literal without variables.
    #[doc(hidden)]
    Constant(&'a [Constant]),
    /// Built by an expression, with the order of the list that it started from.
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
            List::Json(items, decl) => Some(Value::json(items.get(index)?, item_decl(decl))),
            List::Constant(items) => Some(items.get(index)?.as_value()),
            List::Built(items, _) => items.get(index).cloned(),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Value<'a>> + '_ {
        (0..self.len()).filter_map(|index| self.get(index))
    }

    /// The meaning of the order of the items.
    pub(crate) fn order(&self) -> &'a ListOrder {
        match self {
            List::Json(_, Decl { kind: DeclKind::List(list), .. }) => &list.order,
            List::Built(_, order) => order,
            _ => &ATOMIC,
        }
    }
}

fn item_decl(decl: &Decl) -> &Decl {
    match &decl.kind {
        DeclKind::List(list) => &list.items,
        _ => &ANY,
    }
}
