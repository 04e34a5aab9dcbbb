//! Build script that sets linker flags. The flags let the binaries run with glibc 2.34, and make
//! the linker merge identical functions.
//!
//! The decoders of hundreds of Kubernetes types compile to the same machine code under many names,
//! and one copy is enough. The linker LLD can merge such copies, but GNU ld cannot. However, LLD
//! keeps the exception tables of the functions that it discards. Most functions are discarded from
//! `skiffctl`, so that binary is linked with GNU ld.

use std::path::Path;
use std::process::Command;

/// The target for which the Rust toolchain includes the linker LLD and uses it by default.
const LLD_TARGET: &str = "x86_64-unknown-linux-gnu";

/// Functions that are newer than glibc 2.34. Rust's standard library calls them only if they exist.
/// However, a binary that is linked against a glibc with these functions would still require that
/// glibc version.
const OPTIONAL_GLIBC_FUNCTIONS: [&str; 3] =
    ["pidfd_spawnp", "pidfd_getpid", "posix_spawn_file_actions_addchdir"];

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let env_var = |name| std::env::var(name).unwrap_or_default();
    if env_var("TARGET").ends_with("linux-gnu") {
        for function in OPTIONAL_GLIBC_FUNCTIONS {
            // Redirect the weak reference to `__wrap_NAME`. Nothing defines that symbol, so the
            // function appears to be missing.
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

/// Whether the compiler includes LLD. The compiler of a Linux distribution may come without LLD,
/// and use the system's linker instead.
fn includes_lld(rustc: &str) -> bool {
    let Ok(output) = Command::new(rustc).args(["--print", "sysroot"]).output() else {
        return false;
    };
    let sysroot = String::from_utf8_lossy(&output.stdout);
    Path::new(sysroot.trim()).join("lib/rustlib").join(LLD_TARGET).join("bin/gcc-ld").exists()
}
