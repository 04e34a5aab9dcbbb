//! Prints the results of benchmarks as Markdown tables for `bench/README.md`.

/// Prints the header of a result table, with the columns `what`, `measured` and `budget`.
pub fn head() {
    println!("| what | measured | budget |");
    println!("|---|---|---|");
}

/// Prints one row of a result table. `budget` is the target that the measured value should meet.
pub fn row(what: &str, measured: &str, budget: &str) {
    println!("| {what} | {measured} | {budget} |");
}

/// Converts bytes to megabytes (MB, 1,000,000 bytes).
pub fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}

/// Converts bytes to mebibytes (MiB, 1,048,576 bytes).
pub fn mebibytes(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Sorts `values` in place, and returns the minimum, the median and the maximum. Panics if `values`
/// is empty.
pub fn spread(values: &mut [f64]) -> (f64, f64, f64) {
    values.sort_by(f64::total_cmp);
    (values[0], values[values.len() / 2], values[values.len() - 1])
}
