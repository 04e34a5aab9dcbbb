//! Entry points of the fuzz targets `routes`, `response` and `hop`; no part of the product.

pub use crate::server::fuzzing::{edge, edge_samples};
pub use crate::server::hop_fuzzing::{HOP_SAMPLES, hop};
pub use crate::upstream::http1::fuzzing::{SAMPLES, response};
