//! Linker options for a small program.
//!
//! Packed relocations (`DT_RELR`): a position-independent program of this size
//! has a hundred thousand relocations; packed they take kilobytes instead of
//! megabytes. The C library must understand them: glibc does from 2.36 on, and
//! this script runs with the one that the program is built for.
//!
//! Identical code folding: the decoders of hundreds of Kubernetes types compile
//! to the same machine code under many names; one copy is enough. LLD supports
//! this, and is Rust's linker for this target.
//!
//! Similar functions side by side: `layout.rs` orders the code for compression.
//!
//! No unwinding tables: a release aborts on a panic, so nothing unwinds, and a
//! backtrace without symbols is useless. The compiler writes the tables
//! nevertheless, and no profile setting prevents it.
//!
//! `SKIFF_SYMBOLS=1` keeps the symbols, for a profiler.

mod layout;

use std::ffi::{CStr, c_char};
use std::path::Path;
use std::process::Command;

/// Target for which Rust includes LLD and uses it.
const LLD_TARGET: &str = "x86_64-unknown-linux-gnu";

unsafe extern "C" {
    safe fn gnu_get_libc_version() -> *const c_char;
}

fn main() {
    println!("cargo:rerun-if-changed=build");
    println!("cargo:rerun-if-env-changed=SKIFF_SYMBOLS");
    let variable = |name| std::env::var(name).unwrap_or_default();
    if variable("PROFILE") != "release" {
        return;
    }
    let target = variable("TARGET");
    if variable("HOST") == target && glibc_version() >= (2, 36) {
        println!("cargo:rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
    if target == LLD_TARGET && includes_lld(&variable("RUSTC")) {
        println!("cargo:rustc-link-arg-bins=-Wl,--icf=all,-O2,--bp-compression-sort=both");
        let script = Path::new(&variable("OUT_DIR")).join("layout.ld");
        std::fs::write(&script, layout::script()).expect("Cargo's output directory is writable");
        println!("cargo:rustc-link-arg-bins=-T{}", script.display());
        println!("cargo:rustc-link-arg-bins=-Wl,--no-eh-frame-hdr");
    }
    // The profile requests this too, but its tool does not change programs with
    // packed relocations.
    if variable("SKIFF_SYMBOLS").is_empty() {
        println!("cargo:rustc-link-arg-bins=-Wl,--strip-all");
    }
}

/// A distribution's compiler may come without LLD, and use the system's linker.
fn includes_lld(rustc: &str) -> bool {
    let Ok(output) = Command::new(rustc).args(["--print", "sysroot"]).output() else {
        return false;
    };
    let sysroot = String::from_utf8_lossy(&output.stdout);
    Path::new(sysroot.trim()).join("lib/rustlib").join(LLD_TARGET).join("bin/gcc-ld").exists()
}

/// Major and minor, such as (2, 36); zeros when it cannot be read.
fn glibc_version() -> (u32, u32) {
    // SAFETY: glibc returns a string of its own that lives for ever (gnu_get_libc_version(3)).
    let version = unsafe { CStr::from_ptr(gnu_get_libc_version()) };
    let version = version.to_str().unwrap_or_default();
    let mut numbers = version.split('.').map(|part| part.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}
