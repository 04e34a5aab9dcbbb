//! Checks and seeds of the targets that build without the cluster's large crates.

pub mod archive;
pub mod certificates;

/// Calls `seed` with the target and each input. The product accepts them all.
pub fn seeds(mut seed: impl FnMut(&str, &[&[u8]])) {
    archive::seeds().iter().for_each(|input| seed("archive", &[input]));
    certificates::seeds().iter().for_each(|input| seed("certificates", &[input]));
}
