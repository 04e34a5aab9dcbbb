//! Depth of the lists and maps that expressions build.
//!
//! Each macro and each variable can wrap a value once more, so values get far deeper than
//! expressions. They are compared, printed and dropped by recursion. A container therefore
//! knows its depth, and the evaluator checks the result of every step.

use std::ops::Deref;
use std::rc::Rc;

use super::{List, Map, Shared, Value};
use crate::run::{Fault, Run};

/// Levels of a value.
pub(super) const MAX_DEPTH: usize = 200;

/// The contents of a list, a map or a message.
#[derive(Debug)]
pub struct Built<T> {
    contents: T,
    extent: Extent,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Extent {
    /// Levels, without those of borrowed data.
    depth: usize,
    /// Length of the byte sequences directly inside. Declared data is decoded from base64
    /// at each access, where no [`Run`] is at hand.
    bytes: usize,
}

impl Extent {
    /// The extent of a container of these values.
    pub(super) fn around<'v, 'a: 'v>(values: impl Iterator<Item = &'v Value<'a>>) -> Extent {
        values.fold(Extent { depth: 1, bytes: 0 }, |all, value| {
            let own = if let Value::Bytes(Shared::Owned(bytes)) = value { bytes.len() } else { 0 };
            Extent { depth: all.depth.max(value.extent().depth + 1), bytes: all.bytes + own }
        })
    }

    /// Shared contents were charged when they were new.
    fn behind<T: ?Sized>(self, owner: &Rc<T>) -> Extent {
        if Rc::strong_count(owner) == 1 { self } else { Extent { bytes: 0, ..self } }
    }
}

impl<T> Built<T> {
    pub(super) fn new(extent: Extent, contents: T) -> Rc<Self> {
        Rc::new(Built { contents, extent })
    }
}

impl<T> Deref for Built<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.contents
    }
}

impl Value<'_> {
    /// Checks the depth of a step's result, and charges for its new byte sequences.
    pub(crate) fn admit(&self, run: &mut Run) -> Result<(), Fault> {
        match self.extent() {
            Extent { depth, .. } if depth > MAX_DEPTH => Err(too_deep()),
            Extent { depth, bytes: 0 } => run.work(depth),
            Extent { bytes, .. } => run.allocate(bytes),
        }
    }

    fn extent(&self) -> Extent {
        match self {
            Value::Bytes(Shared::Owned(bytes)) => {
                Extent { depth: 0, bytes: bytes.len() }.behind(bytes)
            }
            Value::List(List::Built(built, _)) => built.extent.behind(built),
            Value::Map(Map::Built(built)) => built.extent.behind(built),
            Value::Map(Map::Message(built)) => built.extent.behind(built),
            Value::Optional(Some(inner)) => {
                let extent = inner.extent().behind(inner);
                Extent { depth: extent.depth + 1, ..extent }
            }
            _ => Extent::default(),
        }
    }
}

pub(super) fn too_deep() -> Fault {
    Fault::new(format!("a value exceeds the limit of {MAX_DEPTH} nested levels"))
}
