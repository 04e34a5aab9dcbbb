//! Limits the nesting depth of the lists and maps that expressions build.
//!
//! Each macro and each variable can wrap a value in further lists or maps. So a value can be much
//! deeper than any expression. Values are compared, printed and dropped recursively, so a very deep
//! value would overflow the stack. Each list and map therefore records its depth, and the evaluator
//! checks the result of every step.

use std::ops::Deref;
use std::rc::Rc;

use super::{List, Map, Shared, Value};
use crate::run::{Fault, Run};

/// The maximum nesting depth of a value.
pub(super) const MAX_DEPTH: usize = 200;

/// The contents of a list, map or message that an expression has built, together with their depth
/// and size.
#[derive(Debug)]
pub struct Built<T> {
    contents: T,
    depth_and_bytes: DepthAndBytes,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DepthAndBytes {
    /// The nesting depth of lists and maps in this value. It counts only the levels that a CEL
    /// expression has built. Levels inside the expression's JSON input do not count.
    depth: usize,
    /// The total length of the CEL `bytes` values directly inside this value.
    ///
    /// Such values are base64 strings in the input JSON, and each access decodes them into new
    /// memory. The decoding code cannot reach the evaluation's memory counter in [`Run`]. So the
    /// evaluator adds this length to the counter afterwards.
    bytes: usize,
}

impl DepthAndBytes {
    /// Measures a list or map that contains these values. The result has its nesting depth, and the
    /// total length of the allocated byte strings among the values.
    pub(super) fn of_container<'v, 'a: 'v>(
        values: impl Iterator<Item = &'v Value<'a>>,
    ) -> DepthAndBytes {
        let mut container = DepthAndBytes { depth: 1, bytes: 0 };
        for value in values {
            container.depth = container.depth.max(value.depth_and_bytes().depth + 1);
            if let Value::Bytes(Shared::Owned(bytes)) = value {
                container.bytes += bytes.len();
            }
        }
        container
    }

    /// Returns a copy that excludes memory that was already counted. `bytes` is the memory still to
    /// count. It becomes 0 if the value's `Rc` (`owner`) has other references. Such a value is not
    /// new, so its memory was counted when it was created.
    fn exclude_already_counted_memory<T: ?Sized>(self, owner: &Rc<T>) -> DepthAndBytes {
        if Rc::strong_count(owner) == 1 { self } else { DepthAndBytes { bytes: 0, ..self } }
    }
}

impl<T> Built<T> {
    pub(super) fn new(depth_and_bytes: DepthAndBytes, contents: T) -> Rc<Self> {
        Rc::new(Built { contents, depth_and_bytes })
    }
}

impl<T> Deref for Built<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.contents
    }
}

impl Value<'_> {
    /// Checks a value that was just produced by a part of a CEL expression. Fails if the value is
    /// nested too deeply. The size of any newly allocated byte strings in it is added to the
    /// evaluation's memory usage.
    pub(crate) fn check_depth_and_count_memory(&self, run: &mut Run) -> Result<(), Fault> {
        match self.depth_and_bytes() {
            DepthAndBytes { depth, .. } if depth > MAX_DEPTH => Err(nesting_limit_error()),
            DepthAndBytes { depth, bytes: 0 } => run.work(depth),
            DepthAndBytes { bytes, .. } => run.allocate(bytes),
        }
    }

    fn depth_and_bytes(&self) -> DepthAndBytes {
        match self {
            Value::Bytes(Shared::Owned(bytes)) => {
                DepthAndBytes { depth: 0, bytes: bytes.len() }.exclude_already_counted_memory(bytes)
            }
            Value::List(List::Built(built, _)) => {
                built.depth_and_bytes.exclude_already_counted_memory(built)
            }
            Value::Map(Map::Built(built)) => {
                built.depth_and_bytes.exclude_already_counted_memory(built)
            }
            Value::Map(Map::Message(built)) => {
                built.depth_and_bytes.exclude_already_counted_memory(built)
            }
            Value::Optional(Some(inner)) => {
                let inner_size = inner.depth_and_bytes().exclude_already_counted_memory(inner);
                DepthAndBytes { depth: inner_size.depth + 1, ..inner_size }
            }
            _ => DepthAndBytes::default(),
        }
    }
}

pub(super) fn nesting_limit_error() -> Fault {
    Fault::new(format!("a value exceeds the limit of {MAX_DEPTH} nested levels"))
}
