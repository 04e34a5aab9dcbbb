//! Applies and creates patches: JSON patch, merge patch and strategic merge patch. This module also
//! contains the three-way diff, which client-side `apply` uses to compute its patch.
//!
//! Clients are not trusted, so the time and memory that a patch needs are bounded by the size of
//! the input.

mod json;
mod merge;
mod order;
mod strategic;
mod three_way;

pub use json::{MAX_OPERATIONS, apply_json, operations};
pub use merge::{apply_merge, create_merge};
pub use strategic::apply_strategic;
pub use three_way::three_way;

/// An error from applying a patch. The variant decides the HTTP status code of the caller's
/// response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// The patch is malformed (HTTP status 400).
    #[error("{0}")]
    Malformed(String),
    /// The patch is well-formed, but cannot be applied to this object (HTTP status 422).
    #[error("{0}")]
    Unprocessable(String),
    /// A `test` operation of a JSON patch failed (HTTP status 422).
    #[error("{0}")]
    TestFailed(String),
    /// The patch exceeds a limit on size or work (HTTP status 413).
    #[error("{0}")]
    TooLarge(String),
}

/// The special keys, called directives, that control how a strategic merge patch is applied.
mod directive {
    /// The directive that says whether to `merge`, `replace` or `delete` the object or list item
    /// that contains it.
    pub(super) const PATCH: &str = "$patch";
    /// This directive lists the keys that an object keeps. All other keys are removed.
    pub(super) const RETAIN_KEYS: &str = "$retainKeys";
    /// The prefix of the directive `$setElementOrder/LIST`, which sets the order of a list's items.
    pub(super) const SET_ELEMENT_ORDER: &str = "$setElementOrder/";
    /// The prefix of the directive `$deleteFromPrimitiveList/LIST`, which removes values from a
    /// list.
    pub(super) const DELETE_FROM_LIST: &str = "$deleteFromPrimitiveList/";
}
