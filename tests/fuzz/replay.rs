//! Compiles the fuzz targets as an ordinary test program, and runs them on their seeds.
//!
//! The program stands in for `libfuzzer_sys`, so it needs no build of its own dependencies.

extern crate self as libfuzzer_sys;

mod seeds;

macro_rules! fuzz_target {
    (|$data:ident: &[u8]| $body:expr) => {
        pub(crate) const RUN: crate::Target = |$data| $body;
    };
    (|$text:ident: &str| $body:expr) => {
        pub(crate) const RUN: crate::Target = |data| {
            let Ok($text) = std::str::from_utf8(data) else { return };
            $body
        };
    };
}
use fuzz_target;

type Target = fn(&[u8]);

macro_rules! targets {
    ($($name:ident)*) => {
        mod fuzz_targets {
            $(pub(crate) mod $name;)*
        }
        const TARGETS: &[(&str, Target)] = &[$((stringify!($name), fuzz_targets::$name::RUN)),*];
    };
}

targets! {
    admission_answer aggregated_answer apply body cel cel_functions continue_token
    conversion_answer dns patch quantity record request response routes schema selectors spdy
    update
}

#[test]
fn targets_pass_their_seeds() {
    seeds::each(|target, parts| {
        let (_, run) = TARGETS.iter().find(|(name, _)| *name == target).unwrap();
        run(&parts.concat());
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
