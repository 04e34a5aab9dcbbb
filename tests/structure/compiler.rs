//! Checks that all Cargo profiles use optimization levels at which rustc 1.95 generates correct
//! code.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{files_below, repository};

/// A program that rustc miscompiles at optimization levels 2 and 3: the addition in `takes_end` is
/// lost (rust-lang/rust#158206).
const MISCOMPILED_PROGRAM: &str = "
enum Token { Word(u8), Space, End }
fn takes_end(tokens: &[Token], at: &mut usize) -> bool {
    let is_end = matches!(tokens[*at], Token::End);
    *at += usize::from(is_end);
    is_end
}
#[inline(never)]
fn skip(tokens: &[Token], at: &mut usize) {
    while !takes_end(tokens, at) { *at += 1 }
}
fn main() {
    let mut at = 0;
    skip(&std::hint::black_box([Token::Space, Token::Word(1), Token::End]), &mut at);
    assert_eq!(at, 3);
}";

fn optimization_levels(manifest: &str) -> impl Iterator<Item = char> {
    let values = manifest.split("opt-level").skip(1);
    values.map(|rest| rest.chars().find(char::is_ascii_alphanumeric).unwrap())
}

/// Returns the compiler of the toolchain that has built this test. Under `sudo`, that compiler is
/// not in `PATH`.
fn rustc() -> PathBuf {
    let beside_cargo = Path::new(env!("CARGO")).with_file_name("rustc");
    if beside_cargo.exists() { beside_cargo } else { PathBuf::from("rustc") }
}

#[test]
fn no_profile_has_a_level_that_drops_a_comparison() {
    let mut used = BTreeSet::new();
    for file in files_below(repository(), |name| name == "Cargo.toml") {
        let manifest = fs::read_to_string(&file).unwrap();
        used.extend(optimization_levels(&manifest));
        if manifest.contains("[workspace]") {
            let release = manifest.split("\n[").find(|table| table.starts_with("profile.release]"));
            assert_eq!(
                optimization_levels(release.unwrap_or_default()).count(),
                1,
                "{file:?}: the default is 3"
            );
        }
    }
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("main.rs"), MISCOMPILED_PROGRAM).unwrap();
    for level in used {
        assert!("01sz".contains(level), "level {level} is unsafe; see the profiles in Cargo.toml");
        let mut compile = Command::new(rustc());
        compile.args(["-Awarnings", &format!("-Copt-level={level}"), "main.rs"]);
        let compiled = compile.current_dir(&directory).status().expect("cannot start rustc");
        assert!(compiled.success(), "the program does not compile at level {level}");

        let ran = Command::new(directory.path().join("main")).status().unwrap();
        assert!(ran.success(), "the program is miscompiled at level {level}");
    }
}
