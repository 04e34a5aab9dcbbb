//! Contains the JSON decoders, encoders and schemas of Kubernetes' types, so that they are compiled
//! only once.
//!
//! Normally, each crate compiles its own copy of the generic code that it uses. The decoder of a
//! pod takes up to 600 kB. The compiler makes an exception for a function that is never inlined. If
//! a dependency already contains a copy of it, a crate links to that copy. So [`decode`] and
//! [`encode`] are never inlined, and [`TYPES`] instantiates them in this crate. Any other type
//! works too, but each crate that uses it compiles its own copy.

mod pod;
pub mod schemas;
mod types;

pub use pod::{parse_metadata, parse_pod};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Result, Value};
pub use types::TYPES;

/// Converts JSON to a typed value.
#[inline(never)]
pub fn decode<T: DeserializeOwned>(value: &Value) -> Result<T> {
    T::deserialize(value)
}

/// Converts a typed value to JSON.
#[inline(never)]
pub fn encode<T: Serialize + ?Sized>(typed: &T) -> Result<Value> {
    typed.serialize(serde_json::value::Serializer)
}
