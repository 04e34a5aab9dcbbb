//! Compiles the fuzz targets as an ordinary test program, and runs them on their seeds.
//!
//! This test binary takes the place of the crate `libfuzzer_sys`, so the dependencies need no
//! separate build for fuzzing.

extern crate self as libfuzzer_sys;
extern crate self as skiff_fuzz;

mod seeds;
pub mod standalone;

use standalone::{archive, certificates};

macro_rules! fuzz_target {
    (|$data:ident: &[u8]| $body:expr) => {
        pub(crate) const RUN: crate::FuzzTarget = |$data| $body;
    };
    (|$text:ident: &str| $body:expr) => {
        pub(crate) const RUN: crate::FuzzTarget = |data| {
            let Ok($text) = std::str::from_utf8(data) else { return };
            $body
        };
    };
}
use fuzz_target;

type FuzzTarget = fn(&[u8]);

macro_rules! targets {
    ($($name:ident)*) => {
        mod fuzz_targets {
            $(pub(crate) mod $name;)*
        }
        const TARGETS: &[(&str, FuzzTarget)] = &[$((stringify!($name), fuzz_targets::$name::RUN)),*];
    };
}

targets! {
    admission_answer aggregated_answer apply archive body cel cel_functions certificates
    continue_token conversion_answer dns hop patch quantity record request response routes
    schema selectors spdy update
}

#[test]
fn targets_pass_their_seeds() {
    let replay = |target: &str, parts: &[&[u8]]| {
        let (_, run) = TARGETS.iter().find(|(name, _)| *name == target).unwrap();
        run(&parts.concat());
    };
    seeds::for_each_seed(replay);
    standalone::seeds(replay);
    for sample in skiff_gateway_dataplane::fuzzing::HOP_SAMPLES {
        replay("hop", &[&[0, 1, 2, 7, 30], sample.as_bytes()]);
    }
}

#[test]
fn standalone_seeds_reach_the_invariants_and_pass_them_when_damaged() {
    standalone::seeds(|target, parts| {
        let (check, step): (fn(&[u8]) -> bool, _) =
            if target == "archive" { (archive::check, 257) } else { (certificates::check, 1) };
        let seed = parts.concat();
        assert!(check(&seed), "{target}");
        let refused = (0..seed.len()).step_by(step).filter(|index| {
            let mut damaged = seed.clone();
            damaged[*index] ^= 1;
            !check(&damaged)
        });
        assert_ne!(refused.count(), 0, "{target}");
    });
}

#[test]
fn every_target_is_listed_here_and_in_the_manifest() {
    let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/fuzz/fuzz_targets"));
    assert_eq!(files.unwrap().count(), TARGETS.len());
    for (name, _) in TARGETS {
        assert!(include_str!("Cargo.toml").contains(&format!("fuzz_targets/{name}.rs")), "{name}");
    }
}
