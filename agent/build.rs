//! Build script that compiles `sandbox/pause.rs`, the only binary in the sandbox image.
//!
//! The pause binary must be a separate, statically linked executable. This script builds it with
//! the same `rustc` that compiles this crate, and needs nothing but `rustc` and its linker.

use std::path::PathBuf;
use std::process::{Command, exit};

const SOURCE: &str = "sandbox/pause.rs";

fn main() {
    println!("cargo:rerun-if-changed={SOURCE}");
    println!("cargo:rerun-if-changed=build.rs");
    let required_variable = |name: &str| match std::env::var(name) {
        Ok(value) => value,
        Err(_) => exit_with_error(&format!("cargo did not set {name}")),
    };
    let out = PathBuf::from(required_variable("OUT_DIR")).join("pause");
    let mut rustc = Command::new(required_variable("RUSTC"));
    rustc
        .args(["--edition=2024", "--crate-type=bin", "--crate-name=pause"])
        .args(["--target", &required_variable("TARGET")])
        .args([
            "-C",
            "opt-level=s",
            "-C",
            "panic=abort",
            "-C",
            "strip=symbols",
            "-C",
            "relocation-model=static",
        ])
        .args([
            "-C",
            "link-arg=-nostartfiles",
            "-C",
            "link-arg=-nostdlib",
            "-C",
            "link-arg=-static",
        ])
        .args(["-C", "link-arg=-Wl,--build-id=none"])
        .arg("-o")
        .arg(&out)
        .arg(SOURCE);
    // Cargo sets `RUSTC_LINKER` if a linker is configured for the target, as in a cross build.
    if let Ok(linker) = std::env::var("RUSTC_LINKER") {
        rustc.arg(format!("-Clinker={linker}"));
    }
    match rustc.status() {
        Ok(status) if status.success() => {}
        Ok(status) => {
            exit_with_error(&format!("cannot compile {SOURCE}: rustc failed with {status}"))
        }
        Err(error) => exit_with_error(&format!("cannot run rustc to compile {SOURCE}: {error}")),
    }
}

fn exit_with_error(message: &str) -> ! {
    eprintln!("{message}");
    exit(1)
}
