//! Measures how quickly the disk completes synced writes without a server. The result is the
//! baseline for the API server's writes.

use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::load::Measurement;

const BLOCK_BYTES: usize = 4096;

/// Appends blocks to a file for `duration`, and calls `fdatasync` after each block. Returns the
/// rate and the latencies of these writes.
pub(crate) fn measure_synced_writes(dir: &Path, duration: Duration) -> anyhow::Result<Measurement> {
    let mut file = std::fs::File::create(dir.join("syncs"))?;
    let mut micros = Vec::new();
    let begin = Instant::now();
    while begin.elapsed() < duration {
        let before = Instant::now();
        file.write_all(&[7; BLOCK_BYTES])?;
        file.sync_data()?;
        micros.push(u32::try_from(before.elapsed().as_micros()).unwrap_or(u32::MAX));
    }
    Ok(Measurement::from_latencies(micros, begin.elapsed()))
}
