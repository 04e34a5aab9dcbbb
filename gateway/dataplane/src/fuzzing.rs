//! Entry point of the fuzz target `response`; no part of the product.

pub use crate::upstream::http1::fuzzing::{SAMPLES, response};
