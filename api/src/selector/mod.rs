//! Parses, validates and matches label selectors and field selectors.
//!
//! The time for parsing is linear in the length of the text. Matching borrows the labels and copies
//! none of them.

mod field;
mod label;
mod parse;

pub use field::{FieldRequirement, FieldSelector};
pub use label::{LabelSelector, Operator, Requirement, SelectorError};
