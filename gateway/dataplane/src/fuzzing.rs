//! Exports the functions that the fuzz targets `routes`, `response` and `hop` call. This module is
//! compiled only for tests and fuzzing.

pub use crate::server::fuzzing::{edge, edge_samples};
pub use crate::server::hop_fuzzing::{HOP_SAMPLES, hop};
pub use crate::upstream::http1::fuzzing::{SAMPLES, response};
