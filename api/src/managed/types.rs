//! The type information for computing field ownership. It covers both built-in and custom kinds.

use crate::custom::{Kind, schema::Schema};
use crate::shape::Struct;

/// The source of the type information for a kind's fields.
#[derive(Debug, Clone)]
pub enum FieldTypes {
    /// The field types come from the Rust description of a built-in kind.
    BuiltIn(&'static Struct),
    /// The field types come from the schema in the CRD of a custom kind.
    Custom(Kind),
}

impl FieldTypes {
    /// Returns the type of a complete object of this kind.
    pub fn object(&self) -> Type<'_> {
        match self {
            Self::BuiltIn(shape) => Type::BuiltIn(shape),
            Self::Custom(kind) => Type::Custom(kind.schema()),
        }
    }
}

/// The type of a complete object: either a built-in type or the schema of a custom kind.
#[derive(Debug, Clone, Copy)]
pub enum Type<'a> {
    /// A built-in type.
    BuiltIn(&'static Struct),
    /// A schema of a custom kind.
    Custom(&'a Schema),
}

impl From<&'static Struct> for Type<'_> {
    fn from(shape: &'static Struct) -> Self {
        Self::BuiltIn(shape)
    }
}
