//! The checks and seeds of those fuzz targets that can be built without the cluster's large crates.

pub mod archive;
pub mod certificates;

/// Calls `seed` once for each seed, with the name of the fuzz target and the input. All of these
/// inputs are valid.
pub fn seeds(mut seed: impl FnMut(&str, &[&[u8]])) {
    archive::seeds().iter().for_each(|input| seed("archive", &[input]));
    certificates::seeds().iter().for_each(|input| seed("certificates", &[input]));
}
