//! JSON patch, merge patch, strategic merge patch, and the three-way diff
//! behind `apply`.
//!
//! Time and memory are bounded by the size of the input, since clients are not
//! trusted.

mod json;
mod merge;
mod order;
mod strategic;
mod three_way;

pub use json::{MAX_OPERATIONS, apply_json, operations};
pub use merge::{apply_merge, create_merge};
pub use strategic::apply_strategic;
pub use three_way::three_way;

/// Errors from applying a patch. Each variant has an HTTP status of its own,
/// which the caller answers with.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// The patch is malformed: 400.
    #[error("{0}")]
    Malformed(String),
    /// The patch does not fit the object: 422.
    #[error("{0}")]
    Unprocessable(String),
    /// A `test` operation of the patch failed: 422.
    #[error("{0}")]
    TestFailed(String),
    /// The patch exceeds a limit: 413.
    #[error("{0}")]
    TooLarge(String),
}

/// Directives of strategic merge patches.
mod directive {
    /// `merge`, `replace` or `delete` the object or list item it stands in.
    pub(super) const PATCH: &str = "$patch";
    /// The keys of the object to keep.
    pub(super) const RETAIN_KEYS: &str = "$retainKeys";
    /// `$setElementOrder/LIST`: the order of a list's items.
    pub(super) const SET_ELEMENT_ORDER: &str = "$setElementOrder/";
    /// `$deleteFromPrimitiveList/LIST`: values to remove from a list.
    pub(super) const DELETE_FROM_LIST: &str = "$deleteFromPrimitiveList/";
}
