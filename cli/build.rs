//! Folds identical functions when a release is linked.
//!
//! The decoders of hundreds of Kubernetes types compile to the same machine code under
//! many names; one copy is enough. LLD can do this, and GNU ld cannot.

use std::path::Path;
use std::process::Command;

/// Target for which Rust includes LLD and uses it.
const LLD_TARGET: &str = "x86_64-unknown-linux-gnu";

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let variable = |name| std::env::var(name).unwrap_or_default();
    let is_release = variable("PROFILE") == "release";
    if is_release && variable("TARGET") == LLD_TARGET && includes_lld(&variable("RUSTC")) {
        println!("cargo:rustc-link-arg-bins=-Wl,--icf=all");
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
