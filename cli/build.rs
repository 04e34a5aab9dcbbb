//! Linker flags: keeps the programs within glibc 2.34, and folds identical functions.
//!
//! The decoders of hundreds of Kubernetes types compile to the same machine code under
//! many names; one copy is enough. LLD can do this, and GNU ld cannot. But LLD keeps the
//! exception tables of discarded functions. So `skiffctl`, which discards most, takes GNU ld.

use std::path::Path;
use std::process::Command;

/// Target for which Rust includes LLD and uses it.
const LLD_TARGET: &str = "x86_64-unknown-linux-gnu";

/// Functions newer than glibc 2.34, which Rust's library uses only if they exist. Linking
/// against a glibc that has them would still make its version a requirement.
const OPTIONAL_GLIBC_FUNCTIONS: [&str; 3] =
    ["pidfd_spawnp", "pidfd_getpid", "posix_spawn_file_actions_addchdir"];

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let env_var = |name| std::env::var(name).unwrap_or_default();
    if env_var("TARGET").ends_with("linux-gnu") {
        for function in OPTIONAL_GLIBC_FUNCTIONS {
            // The weak reference goes to `__wrap_NAME`, which nothing defines.
            println!("cargo:rustc-link-arg-bins=-Wl,--wrap={function}");
        }
    }
    let is_release = env_var("PROFILE") == "release";
    if is_release && env_var("TARGET") == LLD_TARGET && includes_lld(&env_var("RUSTC")) {
        println!("cargo:rustc-link-arg-bin=skiff=-Wl,--icf=all");
        if Command::new("ld.bfd").arg("--version").output().is_ok() {
            println!("cargo:rustc-link-arg-bin=skiffctl=-fuse-ld=bfd");
        }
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
